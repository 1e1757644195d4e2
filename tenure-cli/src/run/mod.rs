//! `tenure run`: acquire the lock, run the command, release the lock.
//!
//! ```text
//!   tenure run NAME -- CMD
//!     ├── for a job: is its slot still to be run?     job.rs
//!     ├── acquire the lock and report the wait        acquire.rs, waiting.rs
//!     ├── tenure __exec … CMD ──exec──▶ CMD           child.rs, exec.rs: dies with us
//!     │                                               processes.rs: all processes that it has started
//!     ├── tenure __watchdog                           watchdog.rs: kills them and releases if we cannot
//!     ├── forward signals, stop CMD on a loss         supervise.rs, deadline.rs, signals.rs
//!     └── release the lock, exit with CMD's code
//! ```

pub(crate) mod acquire;
mod child;
mod deadline;
pub(crate) mod exec;
mod job;
pub(crate) mod probe;
mod processes;
pub(crate) mod report;
pub(crate) mod signals;
mod supervise;
mod waiting;
pub(crate) mod watchdog;

use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use tenure::job::internals::{Attempt, Plan, Slot};
use tenure::{Client, Error, ErrorKind, Guard, Lock};

use self::acquire::{Stop, unless_signalled};
use self::child::Child;
use self::report::{Event, Level, Reporter};
use self::signals::{OnLost, Signals};
use self::supervise::Supervisor;
use self::watchdog::Watchdog;
use crate::args::Run;
use crate::clock::{self, ms, unix_ms};
use crate::exit::{End, Failure, LOST, Result};
use crate::identity;
use crate::output::Output;
use crate::store::Choice;

/// How long we try to release the lock again.
const RELEASE: Duration = Duration::from_secs(10);
/// How long we wait for the store to explain a loss.
const EXPLANATION: Duration = Duration::from_millis(200);

/// Runs the command under the lock.
pub(crate) async fn run(store: &Choice, options: &Run, out: Output) -> Result<End> {
    lock_and_run(store, options, out).await.or_else(Stop::end)
}

async fn lock_and_run(store: &Choice, options: &Run, out: Output) -> Result<End, Stop> {
    options.check()?;
    let (request, ttl, started) = (&options.request, options.ttl, clock::wall());
    let schedule = options.job.schedule()?;
    // A job waits for one period at most, so that waiters do not pile up.
    let period = schedule.as_ref().map(|schedule| schedule.period_at(started)).transpose()?;
    let outage = request.wait().or(period.map(|period| period.min(job::OUTAGE)));
    let mut reporter = Reporter::new(request, out);
    let mut signals = Signals::listen().map_err(|error| Failure::system("cannot listen for signals", error))?;
    let (sender, writer) = report::start_writer().map_err(|error| Failure::system("cannot start a thread", error))?;
    let start = clock::now();

    let client = unless_signalled(&mut signals, acquire::open(store, outage, reporter)).await??;
    let wait = acquire::left(request.wait().or(period), clock::now() - start);
    let metadata = identity::metadata(&options.command()[0], request.purpose.as_deref());
    let lock = acquire::lock(&client, request, ttl).meta(metadata).build()?;
    let plan = |schedule| Plan::new(&client, &request.name, schedule, options.job.attempts, options.job.late);
    let plan = schedule.map(plan).transpose()?;
    let slot = match plan.as_ref().map(|plan| job::due(plan, started, outage.unwrap_or_default(), reporter)) {
        Some(due) => Some(unless_signalled(&mut signals, due).await??),
        None => None,
    };
    let guard = acquire::wait_for(guard(&lock, wait, ttl / 2), &client, request, ttl, reporter, &mut signals).await?;
    reporter.writer = Some(&sender);
    let (waited_ms, deadline_ms) = (ms(clock::now() - start), unix_ms(clock::wall() + guard.remaining()));
    reporter.say(&Event::Acquired { fence: guard.fence().get(), waited_ms, deadline_ms });

    let (end, attempt) = match &slot {
        Some(slot) => run_slot(slot, &guard, store, options, reporter, &mut signals).await,
        None => {
            (run_command(&guard, store, options, reporter, &mut signals, Vec::new()).await.map_err(Stop::from), None)
        }
    };
    let was_held_to_the_end = guard.is_held();
    if let Some(attempt) = attempt {
        job::end(attempt, &end, reporter, &mut signals).await;
    }
    // A lock that expired while the store refused the job's result has protected the command all the same.
    let was_held = (was_held_to_the_end && !guard.is_held()) || release(&client, guard, options, reporter).await;
    // The store may know why it has lost the lock, as SQLite does after its files were removed.
    if !was_held
        && let Some(Err(error)) = clock::timeout(EXPLANATION, client.info(&request.name)).await
        && error.kind() == ErrorKind::Foreign
    {
        reporter.say(&Event::Lost { reason: error.to_string() });
    }
    drop(sender);
    let _ = writer.join();
    end.map(|end| if was_held { end } else { End::Code(LOST) })
}

/// Acquires the lock for at least `least`; `None` if it is busy.
async fn guard(lock: &Lock, wait: Option<Duration>, least: Duration) -> tenure::Result<Option<Guard>> {
    let start = clock::now();
    loop {
        let acquired = match wait {
            Some(Duration::ZERO) => lock.try_lock().await,
            Some(limit) => lock.lock().timeout(limit.saturating_sub(clock::now() - start)).await.map(Some),
            None => lock.lock().await.map(Some),
        };
        let Some(guard) = acquired? else { return Ok(None) };
        // A slow reply, or a pause of this process, may have used up most of the ttl.
        if guard.remaining() >= least {
            return Ok(Some(guard));
        }
        match guard.refresh().await {
            // It expired before we could renew it: try again.
            Err(error) if error.is_lost() => {}
            _ => return Ok(Some(guard)),
        }
    }
}

/// Runs the command as the slot's next attempt, unless another machine has dealt with the slot while we waited.
async fn run_slot<'a>(
    slot: &'a Slot<'_>,
    guard: &Guard,
    store: &Choice,
    options: &Run,
    reporter: Reporter<'_>,
    signals: &mut Signals,
) -> (Result<End, Stop>, Option<Attempt<'a>>) {
    let attempt = match unless_signalled(signals, job::begin(slot, guard, reporter)).await {
        Ok(Ok(attempt)) => attempt,
        Ok(Err(stop)) | Err(stop) => return (Err(stop), None),
    };
    let environment = vec![("TENURE_SLOT", job::name(slot)), ("TENURE_ATTEMPT", attempt.number().to_string())];
    (run_command(guard, store, options, reporter, signals, environment).await.map_err(Stop::from), Some(attempt))
}

/// Runs the command until it ends. It gets the variables of the lock besides `environment`.
async fn run_command(
    guard: &Guard,
    store: &Choice,
    options: &Run,
    reporter: Reporter<'_>,
    signals: &mut Signals,
    mut environment: Vec<(&str, String)>,
) -> Result<End> {
    let cannot_start = |error| Failure::system("cannot start the command", error);
    // We may have inherited it blocked, and would not notice the command's end.
    SigSet::from(Signal::SIGCHLD).thread_unblock().map_err(|error| cannot_start(error.into()))?;
    let fences = waiting::inherited_fences().into_iter().chain([guard.fence().get()]);
    environment.extend([
        ("TENURE_NAME", guard.name().to_owned()),
        ("TENURE_FENCE", guard.fence().to_string()),
        ("TENURE_DEADLINE", unix_ms(clock::wall() + guard.remaining()).to_string()),
        ("TENURE_OWNER", format!("{}:{}", identity::host(), std::process::id())),
        (waiting::FENCES, fences.map(|fence| fence.to_string()).collect::<Vec<_>>().join(" ")),
    ]);
    environment.extend(store.url_for_command().map(|url| ("TENURE_STORE", url)));
    // Before the command, which could start other processes and be killed at once.
    let watchdog = if options.on_lost == OnLost::Kill { Watchdog::start(store, guard).ok() } else { None };
    // A Ctrl-C from before the command starts does not reach it.
    if let Some(signal) = clock::timeout(Duration::ZERO, signals.next_fatal()).await {
        return Ok(End::Signal(signal as i32));
    }
    // This process may have been paused since it got the lock.
    if !guard.is_held() {
        return Err(Failure::new(LOST, format!("lost the lock {:?} before the command was started", guard.name())));
    }
    let child = Child::spawn(&options.command(), guard.id(), environment, reporter.out).map_err(cannot_start)?;
    Supervisor::new(child, watchdog, guard, options, reporter).run(signals).await
}

/// Releases the lock; `false` if it had been lost before and that is to fail the command.
async fn release(client: &Client, guard: Guard, options: &Run, reporter: Reporter<'_>) -> bool {
    let (held_ms, was_known_lost) = (ms(guard.held_for()), !guard.is_held());
    // If the store does not answer, the lock expires by itself.
    let limit = guard.remaining().max(Duration::from_millis(200));
    let released = clock::timeout(limit, guard.release()).await;
    let silent = || Err(Error::new(ErrorKind::Unavailable, "the store does not answer"));
    let was_held = match released.unwrap_or_else(silent) {
        Ok(()) => true,
        Err(error) if error.is_lost() => false,
        Err(error) => {
            // The client tries again, for as long as a restart of the store may take.
            if clock::timeout(limit.min(RELEASE), client.close()).await.is_none() {
                reporter.say(&Event::ReleaseFailed { error: Failure::from(error).message });
            }
            return true;
        }
    };
    let event = Event::Released { held_ms, was_held, was_ours: was_held };
    // A loss that was noticed earlier was reported then.
    if was_known_lost {
        reporter.say_at(Level::Info, &event)
    } else {
        reporter.say(&event)
    }
    was_held || options.on_lost != OnLost::Kill
}
