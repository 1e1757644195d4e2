//! Runs a command while a lock is held, and releases the lock afterwards.
//!
//! ```text
//!   tenure
//!     ├── tenure __exec … CMD ──exec──▶ CMD       process/child.rs, exec.rs: dies with us
//!     │                                           process/processes.rs: all processes that it has started
//!     ├── tenure __watchdog                       watchdog.rs: kills them and releases if we cannot
//!     └── forward signals, stop CMD on a loss     supervise.rs, deadline.rs, process/signals.rs
//! ```

mod deadline;
mod ending;
mod supervise;
pub(crate) mod watchdog;

use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use tenure::{Client, Error, ErrorKind, Guard};

pub(crate) use self::ending::Ending;
pub(crate) use self::supervise::Supervision;
use self::supervise::Supervisor;
use self::watchdog::Watchdog;
use crate::shared::clock::{self, ms, unix_ms};
use crate::shared::exit::{Failure, LOST, Result};
use crate::shared::identity;
use crate::shared::locking::acquire::RELEASE;
use crate::shared::locking::report::{Event, Level, Reporter};
use crate::shared::locking::waiting;
use crate::shared::process::child::{Child, cannot_start};
use crate::shared::process::exec::explain_own_start;
use crate::shared::process::signals::{OnLost, Signals};
use crate::shared::store::Choice;

/// Runs the command until it ends. It gets the variables of the lock besides `environment`. `streams` replace its
/// stdout and stderr. A process may call this any number of times, one after the other.
pub(crate) async fn run_command(
    (client, guard): (&Client, &Guard),
    store: &Choice,
    options: &Supervision,
    reporter: Reporter<'_>,
    signals: &mut Signals,
    mut environment: Vec<(&str, String)>,
    streams: Option<[Stdio; 2]>,
) -> Result<Ending> {
    // We may have inherited it blocked, and would not notice the command's end.
    SigSet::from(Signal::SIGCHLD).thread_unblock().map_err(|error| cannot_start(error.into()))?;
    let fences = waiting::inherited_fences().into_iter().chain([guard.fence().get()]);
    let owner = format!("{}:{}", identity::host(), std::process::id());
    environment.extend([
        ("TENURE_NAME", guard.name().to_owned()),
        ("TENURE_FENCE", guard.fence().to_string()),
        ("TENURE_DEADLINE", unix_ms(clock::wall() + guard.remaining()).to_string()),
        (waiting::OWNERS, std::env::var(waiting::OWNERS).map_or(owner.clone(), |outer| format!("{outer}\n{owner}"))),
        ("TENURE_OWNER", owner),
        (waiting::FENCES, fences.map(|fence| fence.to_string()).collect::<Vec<_>>().join(" ")),
    ]);
    environment.extend(store.variables());
    // Before the command, which could start other processes and be killed at once.
    let watchdog = (options.on_lost == OnLost::Kill).then(|| Watchdog::start(store, guard, options.is_daemon));
    let watchdog = watchdog.transpose().unwrap_or_else(|error| {
        reporter.say(&Event::NoWatchdog { error: explain_own_start(error).to_string() });
        None
    });
    // A Ctrl-C from before the command starts does not reach it.
    if let Some(signal) = clock::timeout(Duration::ZERO, signals.next_fatal()).await {
        return Ok(Ending::Signalled { signal: signal as i32, is_passed_on: true });
    }
    // This process may have been paused since it got the lock.
    if !guard.is_held() {
        return Err(Failure::new(LOST, format!("lost the lock {:?} before the command was started", guard.name())));
    }
    let child = Child::spawn(&options.command, guard.id(), options.is_daemon, environment, streams, reporter.out)
        .map_err(cannot_start)?;
    Supervisor::new(child, watchdog, guard, options, reporter).run(client.events(), signals).await
}

/// Releases the lock; `false` if it had been lost before and that is to fail the command. If the store fails, it closes the
/// client, unless the command is a daemon, whose client goes on releasing in the background.
pub(crate) async fn release(
    client: &Client,
    guard: Guard,
    has_ended_by_itself: bool,
    options: &Supervision,
    reporter: Reporter<'_>,
) -> bool {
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
            if options.is_daemon || clock::timeout(limit.min(RELEASE), client.close()).await.is_none() {
                reporter.say(&Event::ReleaseFailed { error: Failure::from(error).message });
            }
            return true;
        }
    };
    let event = Event::Released { held_ms, was_held, was_ours: was_held };
    // A loss that was noticed earlier was reported then. But if the command was to be killed and was not, nobody has noticed it.
    if was_known_lost && !(has_ended_by_itself && options.on_lost == OnLost::Kill) {
        reporter.say_at(Level::Info, &event)
    } else {
        reporter.say(&event)
    }
    was_held || options.on_lost != OnLost::Kill
}
