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

use std::process::Stdio;
use std::rc::Rc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant, SystemTime};

use nix::sys::signal::Signal;
use nix::unistd::setsid;
use tenure::job::internals::{Attempt, Plan, Schedule};
use tenure::{Client, ErrorKind, Guard, Lock};

use self::alerts::Hook;
use self::args::Options;
pub(crate) use self::args::{Run, Try};
use self::job::Due;
use self::probe::probe;
use self::tail::Tail;
use crate::shared::clock::{self, ms, unix_ms};
use crate::shared::exit::{End, Failure, LOST, Result};
use crate::shared::hook::FailedAttempt;
use crate::shared::identity;
use crate::shared::locking::acquire::{self, Stop, guard, unless_signalled};
use crate::shared::locking::report::{self, Event, Reporter};
use crate::shared::locking::waiting::refuse_own_name;
use crate::shared::output::Output;
use crate::shared::process::child::cannot_start;
use crate::shared::process::signals::Signals;
use crate::shared::store::Choice;
use crate::shared::supervisor::{Ending, Supervision, release, run_command};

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

async fn lock_and_run(store: &Choice, options: &Options, out: Output) -> Result<End, Stop> {
    options.check()?;
    let timing = Timing::of(options)?;
    let signals = if options.job.from_cron {
        // As under cron, a job has no terminal. A prompt there would suspend us, and Ctrl-C would end the job without its grace.
        setsid().map_err(|error| Failure::system("cannot leave the terminal", error))?;
        Signals::listen_under_cron()
    } else {
        Signals::listen()
    };
    let signals = signals.map_err(|error| Failure::system("cannot listen for signals", error))?;
    let (sender, writer) = report::start_writer().map_err(|error| Failure::system("cannot start a thread", error))?;
    let (supervision, reporter) = (options.supervision(), Reporter::new(&options.request, out));
    let mut of_hook = reporter;
    of_hook.writer = Some(&sender);
    let hook = options.job.on_failure.as_ref().map(|script| Hook::new(&options.request.name, script, store, of_hook));
    let mut steps = Steps {
        store,
        options,
        supervision,
        timing,
        reporter,
        writer: &sender,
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

    drop(hook);
    drop(sender);
    let _ = writer.join();
    end
}

/// When the run was started, and how long it may wait.
struct Timing {
    /// `None` if the command is no job.
    schedule: Option<Schedule>,
    started: SystemTime,
    start: Instant,
    /// How long we wait for the lock.
    wait: Option<Duration>,
    /// How long we wait for a store that is down at the start.
    outage: Option<Duration>,
}

impl Timing {
    fn of(options: &Options) -> Result<Self> {
        let (started, schedule) = (clock::wall(), options.job.schedule()?);
        // A job waits for one period at most, so that waiters do not pile up.
        let period = schedule.as_ref().map(|schedule| schedule.period_at(started)).transpose()?;
        let given = options.request.wait();
        let outage = given.or(period.map(|period| period.min(job::OUTAGE)));
        Ok(Self { schedule, started, start: clock::now(), wait: given.or(period), outage })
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
    held: Option<(Client, Guard)>,
    /// Whether the lock was still held when the command ended.
    was_held_to_the_end: bool,
    has_ended_by_itself: bool,
    /// `tenure cron` knows that the attempt has begun.
    has_announced: bool,
    /// The attempt to run `--on-failure` for, and whether the store has its result.
    failed: Option<(FailedAttempt, bool)>,
    /// The output to pass on.
    tail: Option<Tail>,
}

impl Steps<'_> {
    async fn work(&mut self) -> Result<End, Stop> {
        let client = self.connect().await?;
        let (lock, plan) = self.describe(&client)?;
        if let Some(plan) = &plan {
            let name = self.options.request.name.as_str();
            unless_signalled(&mut self.signals, refuse_own_name(&client, name)).await??;
            self.hook.inspect(|hook| hook.follow(plan.clone(), client.job(name)));
        }
        let due = self.find_slot(plan.as_deref()).await?;
        let output = self.options.job.keep_output.then(Tail::start).transpose().map_err(cannot_start)?;
        let guard = self.acquire(&client, &lock, due.as_ref()).await?;
        let ending = match due {
            Some(due) => self.run_attempt(&client, &guard, due, output).await,
            None => self.run_plain(&client, &guard).await,
        };
        self.duties.held = Some((client, guard));
        Ok(ending?.end())
    }

    async fn finish(mut self, mut end: Result<End, Stop>) -> Result<End, Stop> {
        if let (Err(Stop::Failure(failure)), true) = (&end, self.options.job.from_cron && !self.duties.has_announced) {
            job::announce(Err(&failure.message));
        }
        let was_held = self.release().await;
        if let Some(hook) = self.hook {
            if self.duties.failed.is_some() {
                hook.look(self.duties.failed.take());
            }
            let signal =
                if let Err(Stop::End(End::Signal(signal))) = end { Signal::try_from(signal).ok() } else { None };
            hook.finish(signal.or(self.signals.told_to_end), &mut self.signals).await;
        }
        if let Some(tail) = self.duties.tail.filter(|tail| !tail.is_passed_on()) {
            end = unless_signalled(&mut self.signals, tail.passed_on()).await.and(end);
        }
        end.map(|end| if was_held { end } else { End::Code(LOST) })
    }

    async fn connect(&mut self) -> Result<Client, Stop> {
        if let Some(schedule) = self.timing.schedule.as_ref().filter(|_| self.options.job.exact_slot.is_none()) {
            job::warn(schedule, self.reporter);
        }
        let open = acquire::open(self.store, self.timing.outage, self.reporter);
        let client = unless_signalled(&mut self.signals, open).await??;
        self.timing.wait = acquire::left(self.timing.wait, clock::now() - self.timing.start);
        Ok(client)
    }

    /// The lock, and the plan of a job.
    fn describe(&self, client: &Client) -> Result<(Lock, Option<Rc<Plan>>)> {
        let Options { request, ttl, job, .. } = self.options;
        let metadata = identity::metadata(&self.supervision.command[0], request.purpose.as_deref());
        let lock = acquire::lock(client, request, *ttl).meta(metadata).build()?;
        let plan = |schedule| Plan::new(client, &request.name, schedule, job.attempts, job.late);
        let plan = self.timing.schedule.clone().map(plan).transpose()?;
        Ok((lock, plan.map(|plan| plan.with_hook(job.on_failure.is_some()).into())))
    }

    async fn find_slot<'p>(&mut self, plan: Option<&'p Plan>) -> Result<Option<Due<'p>>, Stop> {
        let Some(plan) = plan else { return Ok(None) };
        let job = &self.options.job;
        let retry_for = self.timing.outage.unwrap_or_default();
        let mut due =
            unless_signalled(&mut self.signals, Due::find(plan, job, self.timing.started, retry_for)).await??;
        let checked = unless_signalled(&mut self.signals, due.check(retry_for, self.reporter)).await?;
        self.hook.inspect(|hook| hook.look(None));
        checked?;
        Ok(Some(due))
    }

    async fn acquire(&mut self, client: &Client, lock: &Lock, due: Option<&Due<'_>>) -> Result<Guard, Stop> {
        let (request, ttl, start) = (&self.options.request, self.options.ttl, self.timing.start);
        let guard = if self.options.job.exact_slot.is_some() {
            // The scheduler that has started us waits for a busy lock.
            acquire::if_free(lock, client, ttl, self.reporter, &mut self.signals).await?
        } else {
            let guard = guard(lock, self.timing.wait, ttl / 2);
            let guard = async {
                let Some(Due { slot, .. }) = due else { return guard.await };
                let guard = tokio::select! {
                    biased;
                    guard = guard => guard,
                    never = slot.wait_for_lock() => match never {},
                };
                if guard.as_ref().map_or_else(tenure::Error::is_timeout, Option::is_none) {
                    clock::timeout(LAST_CAUSE, slot.give_up(None)).await;
                }
                guard
            };
            acquire::wait_for(guard, client, request, ttl, self.reporter, &mut self.signals).await?
        };
        self.reporter.writer = Some(self.writer);
        let (waited_ms, deadline_ms) = (ms(clock::now() - start), unix_ms(clock::wall() + guard.remaining()));
        self.reporter.say(&Event::Acquired { fence: guard.fence().get(), waited_ms, deadline_ms });
        Ok(guard)
    }

    /// Runs a command that is no job.
    async fn run_plain(&mut self, client: &Client, guard: &Guard) -> Result<Ending, Stop> {
        let ending = self.supervise(client, guard, Vec::new(), None).await?;
        report_kill(&ending, &self.supervision, self.reporter);
        Ok(ending)
    }

    /// Begins an attempt, runs the command, and records its result.
    async fn run_attempt(
        &mut self,
        client: &Client,
        guard: &Guard,
        mut due: Due<'_>,
        output: Option<(Tail, [Stdio; 2])>,
    ) -> Result<Ending, Stop> {
        let attempt = unless_signalled(&mut self.signals, due.begin(guard, self.reporter)).await??;
        if self.options.job.from_cron {
            job::announce(Ok(&attempt));
            self.duties.has_announced = true;
        }
        let (tail, streams) = output.unzip();
        let mut ending = match self.report_interrupted(&attempt).await {
            Some(signal) => Ok(Ending::Signalled { signal: signal as i32, is_passed_on: true }),
            None => self.supervise(client, guard, job::environment(&attempt), streams).await,
        };
        let output = self.collect_output(tail, &mut ending).await;
        self.duties.failed = job::end(attempt, &ending, output, self.reporter, &mut self.signals).await;
        Ok(ending?)
    }

    /// Runs the hook for the attempt before ours, if that was interrupted. This comes before the command, which may kill us as it
    /// has killed that attempt. Returns the signal that has told us to end meanwhile.
    async fn report_interrupted(&mut self, attempt: &Attempt<'_>) -> Option<Signal> {
        let run = attempt.interrupted().filter(|_| !self.options.job.from_cron)?;
        let Some(hook) = self.hook else {
            self.reporter.say(&alerts::interrupted(run));
            return None;
        };
        hook.look(None);
        tokio::select! {
            signal = self.signals.next_fatal() => Some(signal),
            _ = clock::timeout(alerts::ROUND, hook.until_idle()) => None,
        }
    }

    async fn supervise(
        &mut self,
        client: &Client,
        guard: &Guard,
        environment: Vec<(&str, String)>,
        streams: Option<[Stdio; 2]>,
    ) -> Result<Ending> {
        let Self { store, supervision, reporter, signals, .. } = self;
        let ending = run_command((client, guard), store, supervision, *reporter, signals, environment, streams).await;
        self.duties.was_held_to_the_end = guard.is_held();
        self.duties.has_ended_by_itself = matches!(ending, Ok(Ending::Exited(_) | Ending::Signalled { .. }));
        ending
    }

    /// The end of the command's output. If some output could not be written, a success becomes a failure.
    async fn collect_output(&mut self, tail: Option<Tail>, ending: &mut Result<Ending>) -> Option<String> {
        let tail = tail?;
        // After a signal or --max-hold, the run must end even if nobody reads its output.
        let is_awaited = matches!(ending, Ok(Ending::Exited(_) | Ending::Signalled { is_passed_on: false, .. }));
        let text = tail.text().await;
        if let (Ok(Ending::Exited(0)), Some(error)) = (&ending, tail.write_error()) {
            *ending = Err(Failure::system("cannot write the command's output", error));
        }
        self.duties.tail = is_awaited.then_some(tail);
        Some(text)
    }

    /// Releases the lock, if we have it; `false` if it had been lost before and that is to fail the command.
    async fn release(&mut self) -> bool {
        let Some((client, guard)) = self.duties.held.take() else { return true };
        // A lock that expired while the store refused the job's result has protected the command all the same.
        if self.duties.was_held_to_the_end && !guard.is_held() && guard.broken_by().is_none() {
            return true;
        }
        let was_held = release(&client, guard, self.duties.has_ended_by_itself, &self.supervision, self.reporter).await;
        // The store may know why it has lost the lock, as SQLite does after its files were removed.
        if !was_held
            && let Some(Err(error)) = clock::timeout(EXPLANATION, client.info(&self.options.request.name)).await
            && error.kind() == ErrorKind::Foreign
        {
            self.reporter.say(&Event::Lost { reason: error.to_string() });
        }
        was_held
    }
}

/// A command that the system has killed says nothing itself. As in a shell, Ctrl-C and a closed pipe need no word.
fn report_kill(ending: &Ending, supervision: &Supervision, reporter: Reporter<'_>) {
    if let Ending::Signalled { signal, is_passed_on: false } = ending
        && ![Signal::SIGINT as i32, Signal::SIGPIPE as i32].contains(signal)
    {
        let command = supervision.command[0].to_string_lossy().into_owned();
        reporter.say(&Event::Killed { command, cause: ending.to_string() });
    }
}
