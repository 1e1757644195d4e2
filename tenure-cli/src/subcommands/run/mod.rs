//! `tenure run`: acquire the lock, run the command, release the lock. `tenure try` is a form of it that does not wait.
//!
//! ```text
//!   tenure run NAME -- CMD
//!     ├── for a job: is its slot still to be run?     job.rs
//!     ├── acquire the lock and report the wait        shared/locking/
//!     ├── run CMD, and stop it on a loss              shared/supervisor/
//!     └── release the lock, exit with CMD's code
//! ```

mod args;
mod job;
mod probe;

use std::time::Duration;

use tenure::job::internals::{Attempt, Plan, Slot};
use tenure::{ErrorKind, Guard};

use self::args::Options;
pub(crate) use self::args::{Run, Try};
use self::probe::probe;
use crate::shared::clock::{self, ms, unix_ms};
use crate::shared::exit::{End, Failure, LOST, Result};
use crate::shared::identity;
use crate::shared::locking::acquire::{self, Stop, guard, unless_signalled};
use crate::shared::locking::report::{self, Event, Reporter};
use crate::shared::output::Output;
use crate::shared::process::signals::Signals;
use crate::shared::store::Choice;
use crate::shared::supervisor::{Supervision, release, run_command};

/// How long we wait for the store to explain a loss.
const EXPLANATION: Duration = Duration::from_millis(200);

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
    let supervision = options.supervision();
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
    let metadata = identity::metadata(&supervision.command[0], request.purpose.as_deref());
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
        Some(slot) => run_slot(slot, &guard, store, &supervision, reporter, &mut signals).await,
        None => (
            run_command(&guard, store, &supervision, reporter, &mut signals, Vec::new()).await.map_err(Stop::from),
            None,
        ),
    };
    let was_held_to_the_end = guard.is_held();
    if let Some(attempt) = attempt {
        job::end(attempt, &end, reporter, &mut signals).await;
    }
    // A lock that expired while the store refused the job's result has protected the command all the same.
    let was_held = (was_held_to_the_end && !guard.is_held()) || release(&client, guard, &supervision, reporter).await;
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

/// Runs the command as the slot's next attempt, unless another machine has dealt with the slot while we waited.
async fn run_slot<'a>(
    slot: &'a Slot<'_>,
    guard: &Guard,
    store: &Choice,
    supervision: &Supervision,
    reporter: Reporter<'_>,
    signals: &mut Signals,
) -> (Result<End, Stop>, Option<Attempt<'a>>) {
    let attempt = match unless_signalled(signals, job::begin(slot, guard, reporter)).await {
        Ok(Ok(attempt)) => attempt,
        Ok(Err(stop)) | Err(stop) => return (Err(stop), None),
    };
    let environment = vec![("TENURE_SLOT", job::name(slot)), ("TENURE_ATTEMPT", attempt.number().to_string())];
    (run_command(guard, store, supervision, reporter, signals, environment).await.map_err(Stop::from), Some(attempt))
}
