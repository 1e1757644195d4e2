//! `tenure run`: acquire the lock, run the command, release the lock. `tenure try` is a form of it that does not wait.
//!
//! ```text
//!   tenure run NAME -- CMD
//!     ├── for a job: is its slot still to be run?     job.rs
//!     ├── acquire the lock and report the wait        shared/locking/
//!     ├── run CMD, and stop it on a loss              shared/supervisor/
//!     ├── for a job: record the result                job.rs, tail.rs
//!     ├── release the lock
//!     └── after a failure, run --on-failure           alerts.rs
//! ```

mod alerts;
mod args;
mod job;
mod probe;
mod tail;

use std::rc::Rc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant, SystemTime};

use nix::sys::signal::Signal;
use nix::unistd::setsid;
use tenure::job::internals::{Attempt, Plan, Schedule, Slot};
use tenure::{Client, ErrorKind, Guard, Lock};

use self::alerts::{Hook, OwnFailure};
use self::args::Options;
pub(crate) use self::args::{Run, Try};
use self::job::Due;
use self::probe::probe;
use self::tail::Tail;
use crate::shared::clock::{self, ms, unix_ms};
use crate::shared::exit::{End, Failure, LOST, Result};
use crate::shared::identity;
use crate::shared::locking::acquire::{self, Stop, lasting_guard, unless_signalled};
use crate::shared::locking::report::{self, Event, Reporter};
use crate::shared::locking::waiting::refuse_own_name;
use crate::shared::output::Output;
use crate::shared::process::child::{Setup, Streams, cannot_start};
use crate::shared::process::signals::{OnLost, Signals};
use crate::shared::store::Choice;
use crate::shared::supervisor::{Ending, KnownLoss, Supervision, Verdict, release, run_command};

/// How long we wait for the store to explain a loss.
const EXPLANATION: Duration = Duration::from_millis(200);

/// How long a job that has not got its lock tries to record who has it.
const LAST_CAUSE: Duration = Duration::from_secs(2);

/// Runs the command under the lock.
pub(crate) async fn run(store: &Choice, Run { options }: &Run, out: Output) -> Result<End> {
    lock_and_run(store, options, out).await.or_else(Stop::end)
}

/// Runs the command if the lock is free. Without a command, it only says whether the lock is free.
pub(crate) async fn try_run(store: &Choice, Try { mut options }: Try, out: Output) -> Result<End> {
    options.request.no_wait = true;
    if options.command().is_empty() {
        return probe(store, &options.request, out).await.map(End::Code);
    }
    lock_and_run(store, &options, out).await.or_else(Stop::end)
}

/// Prepares the steps of the run, and runs the hook of `--on-failure` beside them.
async fn lock_and_run(store: &Choice, options: &Options, out: Output) -> Result<End, Stop> {
    options.check()?;
    let timing = Timing::of(options)?;
    let signals = listen_for_signals(options)?;
    let (writer, writer_thread) =
        report::start_writer().map_err(|error| Failure::system("cannot start a thread", error))?;
    let reporter = Reporter::new(&options.request, out);
    let name = &options.request.name;
    let hook =
        options.job.on_failure.as_ref().map(|script| Hook::new(name, script, store, reporter.with_writer(&writer)));
    let mut steps = Steps {
        store,
        options,
        supervision: options.supervision(),
        timing,
        reporter,
        writer: &writer,
        signals,
        hook: hook.as_ref(),
        duties: Duties::default(),
    };

    let run = async {
        let end = steps.work().await;
        steps.finish(end).await
    };
    let end = tokio::select! {
        biased;
        end = run => end,
        never = Hook::serve(hook.as_ref()) => match never {},
    };

    // The thread prints its last lines and ends when `writer` is dropped. The hook borrows `writer`, so it goes first.
    drop(hook);
    drop(writer);
    let _ = writer_thread.join();
    end
}

/// Under `tenure cron`, this also leaves the terminal.
fn listen_for_signals(options: &Options) -> Result<Signals> {
    let signals = if options.job.from_cron {
        // As under cron, a job has no terminal. A prompt there would suspend us, and Ctrl-C would end the job without its grace.
        setsid().map_err(|error| Failure::system("cannot leave the terminal", error))?;
        Signals::listen_under_cron()
    } else {
        Signals::listen()
    };
    signals.map_err(|error| Failure::system("cannot listen for signals", error))
}

/// When the run was started, and how long it may wait.
struct Timing {
    /// `None` if the command is no job.
    schedule: Option<Schedule>,
    /// The start on the wall clock, which chooses the slot of a job.
    started: SystemTime,
    /// The start on the monotonic clock, from which we measure the wait.
    start: Instant,
    /// How long we wait for the lock.
    wait: Option<Duration>,
    /// How long we wait for a store that is down at the start.
    outage: Option<Duration>,
}

impl Timing {
    fn of(options: &Options) -> Result<Self> {
        let started = clock::wall();
        let schedule = options.job.schedule()?;
        let period = match &schedule {
            Some(schedule) => Some(schedule.period_at(started)?),
            None => None,
        };
        // Unless the user says otherwise, a job waits for one period at most, so that waiters do not pile up.
        let wait_of_user = options.request.wait();
        let wait = wait_of_user.or(period);
        let default_outage = period.map(|period| period.min(job::OUTAGE));
        let outage = wait_of_user.or(default_outage);
        Ok(Self { schedule, started, start: clock::now(), wait, outage })
    }
}

/// One run. Each step of [`work`](Self::work) may stop it, and [`finish`](Self::finish) is the only way out.
struct Steps<'a> {
    store: &'a Choice,
    options: &'a Options,
    supervision: Supervision,
    timing: Timing,
    reporter: Reporter<'a>,
    /// Takes our messages once we hold the lock, because a blocked stderr must not stop us then.
    writer: &'a Sender<String>,
    signals: Signals,
    hook: Option<&'a Hook<'a>>,
    duties: Duties,
}

/// The things that the steps leave for [`Steps::finish`].
#[derive(Default)]
struct Duties {
    /// The lock to release.
    held: Option<HeldLock>,
    /// Whether the lock was still held when the command ended.
    was_held_to_the_end: bool,
    /// Whether the command has ended although we have not stopped it.
    has_ended_by_itself: bool,
    /// `tenure cron` knows that the attempt has begun.
    has_announced: bool,
    /// The failure to run `--on-failure` for.
    failure: Option<OwnFailure>,
    /// The output to pass on.
    tail: Option<Tail>,
}

struct HeldLock {
    client: Client,
    guard: Guard,
}

impl Steps<'_> {
    /// Opens the store, acquires the lock, and runs the command.
    async fn work(&mut self) -> Result<End, Stop> {
        let client = self.connect().await?;
        let lock = self.build_lock(&client)?;
        let plan = self.build_plan(&client)?;
        // Only a job has a plan, and a slot that is due.
        let mut due = None;
        if let Some(plan) = &plan {
            let name = self.options.request.name.as_str();
            unless_signalled(&mut self.signals, refuse_own_name(&client, name)).await??;
            if let Some(hook) = self.hook {
                hook.follow(plan.clone(), client.job(name));
            }
            due = Some(self.find_slot(plan).await?);
        }
        let kept_output = if self.options.job.keep_output { Some(Tail::start().map_err(cannot_start)?) } else { None };
        let guard = self.acquire(&client, &lock, due.as_ref()).await?;
        let ending = match due {
            Some(due) => self.run_attempt(&client, &guard, due, kept_output).await,
            None => self.run_plain(&client, &guard).await,
        };
        // `finish` releases the lock, also after an error.
        self.duties.held = Some(HeldLock { client, guard });
        Ok(ending?.end())
    }

    /// Does the duties that the steps have left, and returns how our process ends. `end` is the result of [`work`](Self::work).
    async fn finish(mut self, end: Result<End, Stop>) -> Result<End, Stop> {
        let owes_announcement = self.options.job.from_cron && !self.duties.has_announced;
        if owes_announcement && let Err(Stop::Failure(failure)) = &end {
            job::announce_failure(failure);
        }
        let verdict = self.release().await;
        if let Some(hook) = self.hook {
            if let Some(failure) = self.duties.failure.take() {
                hook.report_own_failure(failure);
            }
            let signal_that_stopped_us = match end {
                Err(Stop::End(End::Signal(number))) => Signal::try_from(number).ok(),
                _ => None,
            };
            let earlier_signal = signal_that_stopped_us.or(self.signals.told_to_end);
            hook.finish(earlier_signal, &mut self.signals).await;
        }
        if let Some(tail) = &self.duties.tail
            && !tail.is_passed_on()
        {
            unless_signalled(&mut self.signals, tail.passed_on()).await?;
        }
        let end = end?;
        match verdict {
            Verdict::KeepExitCode => Ok(end),
            Verdict::FailAsLost => Ok(End::Code(LOST)),
        }
    }

    /// Opens the store. The time that this takes is deducted from the wait for the lock.
    async fn connect(&mut self) -> Result<Client, Stop> {
        // If `tenure cron` has chosen the slot, it gives the warnings itself.
        if self.options.job.exact_slot.is_none()
            && let Some(schedule) = &self.timing.schedule
        {
            job::warn(schedule, self.reporter);
        }
        let open = acquire::open(self.store, self.timing.outage, self.reporter);
        let client = unless_signalled(&mut self.signals, open).await??;
        let spent = clock::now() - self.timing.start;
        self.timing.wait = acquire::left(self.timing.wait, spent);
        Ok(client)
    }

    fn build_lock(&self, client: &Client) -> Result<Lock> {
        let request = &self.options.request;
        let program = &self.supervision.command[0];
        let metadata = identity::metadata(program, request.purpose.as_deref());
        Ok(acquire::lock(client, request, self.options.ttl).meta(metadata).build()?)
    }

    /// `None` if the command is no job.
    fn build_plan(&self, client: &Client) -> Result<Option<Rc<Plan>>> {
        let Some(schedule) = self.timing.schedule.clone() else { return Ok(None) };
        let Options { request, job, .. } = self.options;
        let plan = Plan::new(client, &request.name, schedule, job.attempts, job.late)?;
        Ok(Some(Rc::new(plan.with_hook(job.on_failure.is_some()))))
    }

    /// Chooses the job's slot, and stops the run unless that is still to be run.
    async fn find_slot<'p>(&mut self, plan: &'p Plan) -> Result<Due<'p>, Stop> {
        let job = &self.options.job;
        let retry_for = self.timing.outage.unwrap_or_default();
        let mut due =
            unless_signalled(&mut self.signals, Due::find(plan, job, self.timing.started, retry_for)).await??;
        let checked = unless_signalled(&mut self.signals, due.check(retry_for, self.reporter)).await?;
        // The hook also looks for alerts if the check stops the run.
        if let Some(hook) = self.hook {
            hook.request_round();
        }
        checked?;
        Ok(due)
    }

    /// Acquires the lock, and reports that. `due` is the slot of a job.
    async fn acquire(&mut self, client: &Client, lock: &Lock, due: Option<&Due<'_>>) -> Result<Guard, Stop> {
        let ttl = self.options.ttl;
        let guard = if self.options.job.exact_slot.is_some() {
            // `tenure cron` has started us. If the lock is busy, it waits for the lock itself.
            acquire::if_free(lock, client, ttl, self.reporter, &mut self.signals).await?
        } else {
            let wait = self.timing.wait;
            let least_remaining = ttl / 2;
            let acquiring = async {
                match due {
                    Some(due) => acquire_for_slot(lock, wait, least_remaining, &due.slot).await,
                    None => lasting_guard(lock, wait, least_remaining).await,
                }
            };
            acquire::wait_for(acquiring, client, &self.options.request, ttl, self.reporter, &mut self.signals).await?
        };
        // While we hold the lock, a blocked stderr must not stop us.
        self.reporter.writer = Some(self.writer);
        self.reporter.say(&Event::Acquired {
            fence: guard.fence().get(),
            waited_ms: ms(clock::now() - self.timing.start),
            deadline_ms: unix_ms(clock::wall() + guard.remaining()),
        });
        Ok(guard)
    }

    /// Runs a command that is no job.
    async fn run_plain(&mut self, client: &Client, guard: &Guard) -> Result<Ending, Stop> {
        let ending = self.supervise(client, guard, Setup::default()).await?;
        report_kill(&ending, &self.supervision, self.reporter);
        Ok(ending)
    }

    /// Begins an attempt, runs the command, and records its result.
    async fn run_attempt(
        &mut self,
        client: &Client,
        guard: &Guard,
        mut due: Due<'_>,
        kept_output: Option<(Tail, Streams)>,
    ) -> Result<Ending, Stop> {
        let attempt = unless_signalled(&mut self.signals, due.begin(guard, self.reporter)).await??;
        if self.options.job.from_cron {
            job::announce_attempt(&attempt);
            self.duties.has_announced = true;
        }
        let (tail, streams) = kept_output.unzip();
        let signal_before_start = self.report_interrupted(&attempt).await;
        let mut ending = match signal_before_start {
            Some(signal) => Ok(Ending::Signalled { signal: signal as i32, is_passed_on: true }),
            None => self.supervise(client, guard, Setup { environment: job::environment(&attempt), streams }).await,
        };
        let output = match tail {
            Some(tail) => Some(self.collect_output(tail, &mut ending).await),
            None => None,
        };
        self.duties.failure = job::end(attempt, &ending, output, self.reporter, &mut self.signals).await;
        Ok(ending?)
    }

    /// Reports the attempt before ours if that was interrupted, and runs the hook for it. This comes before the command, which may
    /// kill us as it has killed that attempt. Returns the signal that has told us to end meanwhile.
    async fn report_interrupted(&mut self, attempt: &Attempt<'_>) -> Option<Signal> {
        let interrupted_run = attempt.interrupted()?;
        if self.options.job.from_cron {
            // `tenure cron` reports it.
            return None;
        }
        let Some(hook) = self.hook else {
            self.reporter.say(&alerts::interrupted(interrupted_run));
            return None;
        };
        // The round finds the interrupted attempt among the job's alerts.
        hook.request_round();
        tokio::select! {
            signal = self.signals.next_fatal() => Some(signal),
            _ = clock::timeout(alerts::ROUND, hook.until_idle()) => None,
        }
    }

    /// Runs the command, and keeps the facts that [`release`](Self::release) needs.
    async fn supervise(&mut self, client: &Client, guard: &Guard, setup: Setup) -> Result<Ending> {
        let ending =
            run_command(client, guard, self.store, &self.supervision, self.reporter, &mut self.signals, setup).await;
        self.duties.was_held_to_the_end = guard.is_held();
        self.duties.has_ended_by_itself = matches!(ending, Ok(Ending::Exited(_) | Ending::Signalled { .. }));
        ending
    }

    /// The end of the command's output. If some output could not be written, a success in `ending` becomes a failure.
    async fn collect_output(&mut self, tail: Tail, ending: &mut Result<Ending>) -> String {
        // After a signal to us or after --max-hold, the run must end even if nobody reads its output.
        let must_pass_on_all = matches!(ending, Ok(Ending::Exited(_) | Ending::Signalled { is_passed_on: false, .. }));
        let text = tail.text().await;
        let has_succeeded = matches!(ending, Ok(Ending::Exited(0)));
        if has_succeeded && let Some(error) = tail.write_error() {
            *ending = Err(Failure::system("cannot write the command's output", error));
        }
        if must_pass_on_all {
            self.duties.tail = Some(tail);
        }
        text
    }

    /// Releases the lock, if we have it.
    async fn release(&mut self) -> Verdict {
        let Some(HeldLock { client, guard }) = self.duties.held.take() else { return Verdict::KeepExitCode };
        // The lock may expire after the command's end, while the store refuses the job's result. It has still protected the command.
        let has_expired_afterwards = self.duties.was_held_to_the_end && !guard.is_held() && guard.broken_by().is_none();
        if has_expired_afterwards {
            return Verdict::KeepExitCode;
        }
        // The supervisor reports each loss that it notices. But if a loss should have killed the command, and the command has ended
        // by itself, the supervisor has noticed none.
        let has_escaped_kill = self.duties.has_ended_by_itself && self.supervision.on_lost == OnLost::Kill;
        let known_loss = if has_escaped_kill { KnownLoss::ReportAsError } else { KnownLoss::ReportIfVerbose };
        let verdict = release(&client, guard, known_loss, &self.supervision, self.reporter).await;
        if verdict == Verdict::FailAsLost {
            self.explain_loss(&client).await;
        }
        verdict
    }

    /// The store may know why it has lost the lock, as SQLite does after its files were removed. It then fails to read the lock.
    async fn explain_loss(&self, client: &Client) {
        let answer = clock::timeout(EXPLANATION, client.info(&self.options.request.name)).await;
        if let Some(Err(error)) = answer
            && error.kind() == ErrorKind::Foreign
        {
            self.reporter.say(&Event::Lost { reason: error.to_string() });
        }
    }
}

/// Acquires a job's lock; `None` if it is busy. The store gets a record of who keeps us waiting, in case the slot is missed.
async fn acquire_for_slot(
    lock: &Lock,
    wait: Option<Duration>,
    least_remaining: Duration,
    slot: &Slot<'_>,
) -> tenure::Result<Option<Guard>> {
    let acquired = tokio::select! {
        biased;
        acquired = lasting_guard(lock, wait, least_remaining) => acquired,
        // This only writes the record from time to time. It acquires nothing.
        never = slot.wait_for_lock() => match never {},
    };
    let is_busy = match &acquired {
        Ok(guard) => guard.is_none(),
        Err(error) => error.is_timeout(),
    };
    if is_busy {
        // Without an error of our own, it records the lock's holder as the cause.
        clock::timeout(LAST_CAUSE, slot.give_up(None)).await;
    }
    acquired
}

/// Reports that a signal has killed the command, unless it came through us. Such a command says nothing itself.
fn report_kill(ending: &Ending, supervision: &Supervision, reporter: Reporter<'_>) {
    let Ending::Signalled { signal, is_passed_on: false } = *ending else { return };
    // As in a shell, Ctrl-C and a closed pipe need no message.
    if signal == Signal::SIGINT as i32 || signal == Signal::SIGPIPE as i32 {
        return;
    }
    let command = supervision.command[0].to_string_lossy().into_owned();
    reporter.say(&Event::Killed { command, cause: ending.to_string() });
}
