//! A job's command, as the work of an attempt.

use std::io::{Write, stdout};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::getppid;
use tenure::internals::job::{Attempt, AttemptEnd, EndedBy, Recorded, Work, Worked};
use tenure::{Client, Guard};
use tokio::sync::mpsc::unbounded_channel;

use super::alerts::{self, Hook, OwnFailure};
use super::args::Job;
use super::live::Live;
use super::result;
use super::session::{CommandEnd, Session};
use super::tail::Tail;
use crate::shared::attempt::{Began, FAILURE_RECORDED, slot_name};
use crate::shared::exit::{End, Failure, Result};
use crate::shared::job_options::KeepOutput;
use crate::shared::locking::acquire::Stop;
use crate::shared::locking::report::{Event, Reporter};
use crate::shared::process::child::{Setup, Streams};
use crate::shared::supervisor::{AttemptLink, Ending};
use crate::shared::{clock, output};

/// The retry interval for recording the failure of a command whose processes still hold the lock.
const RECORD_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// If `tenure cron` has died, nothing else would end our wait for a store that never comes back.
const RECORD_WITHOUT_DAEMON_FOR: Duration = Duration::from_secs(3_600);

pub(super) struct CommandWork<'w, 'a> {
    session: &'w mut Session<'a>,
    client: &'w Client,
    guard: &'w Guard,
    hook: Option<&'w Hook<'a>>,
    /// With `--keep-output`, the output copier and the pipes that the command must write to.
    tail_and_pipes: &'w mut Option<(Tail, Streams)>,
    /// Printed for a first attempt. Later ones are expected to be late.
    lateness_warning: Option<Event>,
    ran: Option<Ran>,
}

/// What a command that has run leaves for the rest of the process.
pub(super) struct Ran {
    pub(super) ending: Result<Ending>,
    pub(super) command_end: CommandEnd,
    /// The failure to run `--on-failure` for.
    pub(super) failure: Option<OwnFailure>,
    /// With `--keep-output`, the threads that may still be copying the command's output to ours.
    pub(super) unfinished_tail: Option<Tail>,
    has_reported_log_error: bool,
}

struct Supervised {
    ending: Result<Ending>,
    command_end: CommandEnd,
    /// Whether the failure is already in the store, because the command has left processes behind.
    is_recorded: bool,
}

impl<'w, 'a> CommandWork<'w, 'a> {
    pub(super) fn new(
        session: &'w mut Session<'a>,
        client: &'w Client,
        guard: &'w Guard,
        hook: Option<&'w Hook<'a>>,
        tail_and_pipes: &'w mut Option<(Tail, Streams)>,
        lateness_warning: Option<Event>,
    ) -> Self {
        Self { session, client, guard, hook, tail_and_pipes, lateness_warning, ran: None }
    }

    /// Call this once the command has run. `log_error` says why its final output wasn't stored.
    pub(super) fn finish(self, log_error: Option<String>) -> Ran {
        let ran = self.ran.expect("the command has run");
        if !ran.has_reported_log_error
            && let Some(error) = log_error
        {
            self.session.reporter.say(&Event::NoLog { error });
        }
        ran
    }

    fn announce(&self, attempt: &Attempt) {
        let reporter = self.session.reporter;
        if attempt.number() == 1
            && let Some(warning) = &self.lateness_warning
        {
            reporter.say(warning);
        }
        reporter.say(&Event::Began { slot: slot_name(attempt.slot()), attempt: attempt.number() });

        // The attempt continues even if the daemon has died.
        if self.session.options.job.from_cron {
            let attempts = attempt.last_number();
            let began = Began {
                slot: attempt.slot(),
                attempt: attempt.number(),
                attempts,
                delay: attempt.delay(),
                is_rerun: attempt.is_rerun(),
            };
            let _ = writeln!(stdout(), "{}", output::json(&began));
        }
    }

    /// If the previous attempt never recorded a result, reports it as interrupted and runs the hook. Returns any fatal
    /// signal that arrives while we wait for the hook.
    ///
    /// This happens before our command starts, since the command may have killed the previous run and could kill us
    /// too.
    async fn report_interrupted(&mut self, attempt: &Attempt) -> Option<Signal> {
        let interrupted_run = attempt.interrupted()?;
        if self.session.options.job.from_cron {
            // `tenure cron` reports it.
            return None;
        }
        let Some(hook) = self.hook else {
            self.session.reporter.say(&alerts::interrupted(interrupted_run));
            return None;
        };

        // The interrupted attempt is one of the due alerts.
        hook.request_round();
        tokio::select! {
            signal = self.session.signals.next_fatal() => Some(signal),
            _ = clock::timeout(alerts::ROUND_LIMIT, hook.until_idle()) => None,
        }
    }

    /// Runs the command. If it fails and its processes still hold the lock, records and reports the failure while
    /// continuing to wait for them.
    async fn supervise(
        &mut self,
        attempt: &mut Attempt,
        live: &mut Live<'_>,
        tail: Option<&Tail>,
        streams: Option<Streams>,
    ) -> Supervised {
        let environment =
            vec![("TENURE_SLOT", slot_name(attempt.slot())), ("TENURE_ATTEMPT", attempt.number().to_string())];
        let (sender, mut receiver) = unbounded_channel();
        self.session.supervision.attempt = Some(AttemptLink { leftovers: sender, stop_orders: live.stop_orders() });

        let Session { options, reporter, .. } = *self.session;
        let hook = if options.job.from_cron { None } else { self.hook };
        let mut is_recorded = false;
        let talk_to_store = async {
            // `live` pauses while the failure is recorded. If it accepted a stop meanwhile, it could overwrite that record.
            let leftovers = tokio::select! {
                biased;
                Some(leftovers) = receiver.recv() => leftovers,
                never = live.serve() => never,
            };
            let end = AttemptEnd { output: tail.map(Tail::text_so_far), ..result::of_leftovers(&leftovers) };
            record_leftovers(attempt, &end, &options.job, reporter).await;
            is_recorded = true;
            if let Some((hook, failure)) = hook.zip(result::for_hook(attempt, &end)) {
                hook.report_own_failure(OwnFailure { attempt: failure, is_recorded });
                hook.look_for_change();
            }
            live.serve().await
        };

        let (ending, command_end) = tokio::select! {
            biased;
            ended = self.session.supervise(self.client, self.guard, Setup { environment, streams }) => ended,
            never = talk_to_store => never,
        };
        Supervised { ending, command_end, is_recorded }
    }
}

impl Work for CommandWork<'_, '_> {
    type Error = Stop;

    async fn until_cancelled(&mut self) -> Stop {
        Stop::End(End::Signal(self.session.signals.next_fatal().await as i32))
    }

    async fn run(&mut self, attempt: &mut Attempt) -> Worked {
        self.announce(attempt);
        let options = &self.session.options.job;
        let (tail, streams) = self.tail_and_pipes.take().unzip();
        let tail_to_store = if options.keep_output == Some(KeepOutput::All) { tail.as_ref() } else { None };
        let mut live = Live::new(attempt, self.session.supervision.grace, tail_to_store, self.session.reporter);
        let Supervised { mut ending, command_end, is_recorded } = match self.report_interrupted(attempt).await {
            // Skip the command, and record the attempt as if the signal had killed it.
            Some(signal) => {
                let ending = Ok(Ending::Signalled { signal: signal as i32, was_sent_to_us: true });
                Supervised { ending, command_end: CommandEnd::default(), is_recorded: false }
            }
            None => self.supervise(attempt, &mut live, tail.as_ref(), streams).await,
        };

        // If the command ended on its own, all its output must be copied before we exit. If it was stopped (by a signal
        // to us or --max-hold, say), we must exit even if nobody is reading. Decide now, since `ending` may change below.
        let must_copy_all_output =
            matches!(ending, Ok(Ending::Exited(_) | Ending::Signalled { was_sent_to_us: false, .. }));
        let output = match &tail {
            Some(tail) => Some(collect_output(tail, &mut ending).await),
            None => None,
        };

        let end = AttemptEnd { output, ..result::of_command(&ending, &self.session.signals, options) };
        let log = tail_to_store.map(Tail::log_so_far);
        let Live { log_writer, has_reported_error: has_reported_log_error, .. } = live;
        let unfinished_tail = if must_copy_all_output { tail } else { None };
        self.ran = Some(Ran { ending, command_end, failure: None, unfinished_tail, has_reported_log_error });
        Worked { end, has_outlasted_leftovers: is_recorded.then_some(command_end.was_lock_held), log_writer, log }
    }

    async fn until_given_up(&mut self, end: &AttemptEnd) -> String {
        let ending = end.error.clone().unwrap_or_else(|| Ending::Exited(0).to_string());
        self.session.reporter.say(&Event::Recording { ending });
        let outlive_daemon = async {
            clock::sleep(RECORD_WITHOUT_DAEMON_FOR).await;
            while !result::has_stdout_lost_its_reader() {
                clock::sleep(RECORD_WITHOUT_DAEMON_FOR).await;
            }
        };
        tokio::select! {
            _ = self.session.signals.next_fatal() => "a signal ended the wait for the store".to_owned(),
            () = outlive_daemon => "the store is still down, and `tenure cron` has died".to_owned(),
        }
    }

    fn report(&mut self, attempt: &Attempt, end: &AttemptEnd, recorded: &Result<Recorded, String>) {
        let reporter = self.session.reporter;
        result::report_failure(attempt, end, reporter);
        match recorded {
            Ok(recorded) => result::report_missing_history(recorded, reporter),
            Err(error) => reporter.say(&Event::NotRecorded { error: error.clone() }),
        }

        // A hook could page someone or retry the slot, which the operator who stopped the attempt doesn't want. But an
        // attempt without a recorded result counts as interrupted.
        let is_recorded = recorded.is_ok();
        let is_failure_for_hook = end.by != EndedBy::Stop || !is_recorded;
        if is_failure_for_hook && let Some(ran) = &mut self.ran {
            ran.failure = result::for_hook(attempt, end).map(|attempt| OwnFailure { attempt, is_recorded });
        }
    }
}

/// Prints and records the failure of a command whose processes still hold the lock. Retries until it's stored, because
/// those processes may live forever, and the job would appear to be running.
///
/// A forgotten job has no record to raise an alert from. So unless this process runs the hook itself, we keep retrying
/// until a scheduler has stored the job again.
async fn record_leftovers(attempt: &mut Attempt, end: &AttemptEnd, options: &Job, reporter: Reporter<'_>) {
    result::report_failure(attempt, end, reporter);
    let has_own_hook = options.on_failure.is_some() && !options.from_cron;
    loop {
        if let Ok(recorded) = attempt.record_end(end).await {
            // This makes `tenure cron` read the job, although our process is still running.
            if options.from_cron {
                let _ = kill(getppid(), FAILURE_RECORDED);
            }
            if has_own_hook || !matches!(recorded, Recorded::JobIsGone) {
                return result::report_missing_history(&recorded, reporter);
            }
        }
        clock::sleep(RECORD_AGAIN_AFTER).await;
    }
}

/// Returns the tail of the command's output for the job's history. If any output couldn't be written, also turns a
/// successful `ending` into a failure.
async fn collect_output(tail: &Tail, ending: &mut Result<Ending>) -> String {
    let text = tail.finish_and_get_text().await;
    let has_succeeded = matches!(ending, Ok(Ending::Exited(0)));
    if has_succeeded && let Some(error) = tail.write_error() {
        *ending = Err(Failure::system("cannot write the command's output", error));
    }
    text
}
