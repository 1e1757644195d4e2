//! Briefly delays process exit so that dropped guards can finish releasing their locks on tenure's thread.
//!
//! The program's other threads keep running during that delay too, and the program may be exiting precisely to stop
//! their work, which must not continue without its lock. So an exiting process never waits past a hold's deadline,
//! doesn't wait at all once it has lost a hold, and can't acquire any more locks.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError, TryLockError};
use std::time::Duration;

use slab::Slab;

use super::{Env, Executor, Moment, NEVER};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::{PerProcess, Process};

const MAX_WAIT: Duration = Duration::from_secs(1);

static EXIT: PerProcess<Exit> = PerProcess::new();

#[derive(Debug, Default)]
struct Exit {
    process: Process,
    has_begun: AtomicBool,
    /// The number of live [`DelaysExit`] values.
    unfinished_releases: AtomicUsize,
    /// Never reset, because we can't tell whether the program has stopped the work that a lost hold protected.
    has_lost_a_hold: AtomicBool,
    /// One per [`ExitLimit`]. This uses the std mutex because the exit hook needs to see poisoning.
    deadlines: Mutex<Slab<Moment>>,
    drop_guards: OnceLock<fn()>,
}

/// Delays process exit until dropped, but never beyond [`MAX_WAIT`] or any [`ExitLimit`].
#[derive(Debug)]
pub(crate) struct DelaysExit(&'static Exit);

impl DelaysExit {
    /// The first call also registers the exit hook.
    pub(crate) fn new() -> Self {
        register_hook();
        let exit = EXIT.get();
        exit.unfinished_releases.fetch_add(1, Relaxed);
        Self(exit)
    }
}

impl Drop for DelaysExit {
    fn drop(&mut self) {
        self.0.unfinished_releases.fetch_sub(1, Relaxed);
    }
}

fn register_hook() {
    static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
    let was_registered = IS_REGISTERED.swap(true, Relaxed);
    if !was_registered {
        shutdown_hooks::add_shutdown_hook(wait_at_exit);
    }
}

/// Makes this process call `drop_guards` on tenure's thread when it exits, and wait for the releases.
///
/// This is for a language whose runtime has ended by then, and hasn't dropped its guards. Only the first call counts.
#[cfg(feature = "internals")]
pub fn drop_guards_at_exit(drop_guards: fn()) {
    register_hook();
    let _ = EXIT.get().drop_guards.set(drop_guards);
}

/// A hold's deadline, past which an exiting process won't wait. The default value sets no limit and records no loss.
///
/// [Remove the deadline](Self::remove_deadline) when the hold ends normally. Otherwise, dropping this near or after the
/// deadline counts as a loss, since that may be why the program is about to exit.
#[derive(Debug, Default)]
pub(crate) struct ExitLimit(Option<Entry>);

#[derive(Debug)]
struct Entry {
    exit: &'static Exit,
    key: usize,
}

impl ExitLimit {
    pub(crate) fn new(env: &Env, deadline: Moment) -> Self {
        // Simulated deadlines can't be compared with the real clock.
        if env.is_simulated() {
            return Self::default();
        }

        let exit = EXIT.get();
        let key = exit.deadlines().insert(deadline);
        Self(Some(Entry { exit, key }))
    }

    pub(crate) fn set_deadline(&self, deadline: Moment) {
        if let Some(entry) = self.entry() {
            entry.exit.deadlines()[entry.key] = deadline;
        }
    }

    /// Removes the limit, so that it neither cuts the exit delay short nor counts as a loss when dropped.
    pub(crate) fn remove_deadline(&self) {
        self.set_deadline(NEVER);
    }

    /// Records that the hold was lost, which disables the exit delay for good.
    pub(crate) fn note_loss(&self) {
        if let Some(entry) = self.entry() {
            entry.exit.has_lost_a_hold.store(true, SeqCst);
        }
    }

    /// Returns `None` for the default value, and in a forked child, where the entry belongs to the parent and its mutex
    /// may be locked forever.
    fn entry(&self) -> Option<&Entry> {
        self.0.as_ref().filter(|entry| !entry.exit.process.has_forked())
    }
}

impl Drop for ExitLimit {
    fn drop(&mut self) {
        let Some(entry) = self.entry() else { return };
        let mut deadlines = entry.exit.deadlines();
        let deadline = deadlines.remove(entry.key);

        let counts_as_lost = deadline <= Env::system().now() + MAX_WAIT;
        if counts_as_lost {
            // Do this while holding the mutex, so that `may_wait_until` sees either the deadline or the loss.
            self.note_loss();
        }
    }
}

pub(crate) fn is_exiting() -> bool {
    EXIT.get().has_begun.load(SeqCst)
}

/// Returns `granted`, a newly acquired lock, unless the process is exiting.
///
/// In that case, this drops the lock and waits for the process to terminate. Returning an error right away could make
/// one of the program's threads panic and change the exit code.
///
/// # Errors
///
/// Returns [`ErrorKind::Closed`] if the process outlives that wait. The wait is bounded because one of the program's
/// exit hooks may be waiting for the caller, which would otherwise deadlock.
pub(crate) async fn keep_unless_process_exits<T>(granted: T) -> Result<T> {
    if !is_exiting() {
        return Ok(granted);
    }
    drop(granted);

    // The process normally terminates during this sleep. It runs on tenure's thread so that it doesn't depend on the
    // caller's timers. Awaiting only the task's handle keeps every acquisition future small and `Sync`.
    let sleep = Executor::OwnThread.spawn(async { Env::system().sleep(2 * MAX_WAIT).await });
    if let Some(sleep) = sleep {
        let _ = sleep.await;
    }
    Err(exiting_error())
}

pub(crate) fn exiting_error() -> Error {
    Error::new(ErrorKind::Closed, "this process is exiting, so it cannot acquire any more locks")
}

impl Exit {
    fn deadlines(&self) -> MutexGuard<'_, Slab<Moment>> {
        self.deadlines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `true` if no hold has been lost and every deadline is later than `time`.
    fn may_wait_until(&self, time: Moment) -> bool {
        let are_deadlines_later = match self.deadlines.try_lock() {
            Ok(deadlines) => deadlines.iter().all(|(_, deadline)| *deadline > time),
            // Blocking could deadlock, because a signal handler may have called `exit` on the thread that holds the
            // mutex. The caller checks again after its next sleep.
            Err(TryLockError::WouldBlock) => true,
            // The deadlines can't be trusted after a panic.
            Err(TryLockError::Poisoned(_)) => false,
        };

        // The loss flag must be read after the deadlines. Dropping an `ExitLimit` sets it under the mutex, so if we
        // missed its deadline, we'll see the loss here.
        are_deadlines_later && !self.has_lost_a_hold.load(SeqCst)
    }
}

/// The exit hook. Waits for every [`DelaysExit`] to be dropped, for as long as the limits allow.
///
/// The exiting thread's thread-locals have already been destroyed, so this must not enter a runtime.
extern "C" fn wait_at_exit() {
    const PAUSE: Duration = Duration::from_millis(1);
    let exit = EXIT.get();
    exit.has_begun.store(true, SeqCst);
    if let Some(drop_guards) = exit.drop_guards.get()
        && let Some(runtime) = Executor::OwnThread.runtime()
    {
        let delay = DelaysExit::new();
        runtime.spawn(async move {
            drop_guards();
            drop(delay);
        });
    }

    let give_up_at = Env::system().now() + MAX_WAIT;
    while exit.unfinished_releases.load(Relaxed) > 0 {
        let pause_ends_at = Env::system().now() + PAUSE;
        if pause_ends_at > give_up_at || !exit.may_wait_until(pause_ends_at) {
            return;
        }
        std::thread::sleep(PAUSE);
    }
}

#[cfg(test)]
#[test]
fn the_wait_ends_at_the_earliest_deadline_and_at_a_loss() {
    let exit = Exit::default();
    exit.deadlines().insert(Moment(900));
    exit.deadlines().insert(Moment(500));
    assert!(exit.may_wait_until(Moment(499)));
    assert!(!exit.may_wait_until(Moment(500)));
    exit.has_lost_a_hold.store(true, SeqCst);
    assert!(!exit.may_wait_until(Moment(0)));
}
