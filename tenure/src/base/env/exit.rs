//! Lets the end of the process wait a moment for the releases of dropped guards. tenure's thread runs until then.
//!
//! The program's other threads also run until then. But the program may exit in order to stop their work, which must
//! not go on without its lock. So an exiting process never waits beyond the deadline of a hold, it does not wait once
//! it has lost a hold, and it gets no further lock.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::Duration;

use slab::Slab;

use super::{Env, Executor, Moment, NEVER};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::{PerProcess, Process};

/// How long an exiting process waits at most.
const LONGEST_WAIT: Duration = Duration::from_secs(1);

static EXIT: PerProcess<Exit> = PerProcess::new();

#[derive(Debug, Default)]
struct Exit {
    process: Process,
    has_begun: AtomicBool,
    /// How many [`DelaysExit`] there are.
    unfinished_releases: AtomicUsize,
    /// We cannot know whether the program has stopped the work of a lost hold, so this is never reset.
    has_lost_a_hold: AtomicBool,
    /// One for each [`ExitLimit`]. This is the mutex of the standard library, because the exit does not wait if it is
    /// poisoned.
    deadlines: Mutex<Slab<Moment>>,
}

/// A process that exits waits until this is dropped, but no longer than [`LONGEST_WAIT`] and each [`ExitLimit`].
#[derive(Debug)]
pub(crate) struct DelaysExit(&'static Exit);

impl DelaysExit {
    /// The first call also registers the hook that waits when the process exits.
    pub(crate) fn new() -> Self {
        static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
        let was_registered = IS_REGISTERED.swap(true, Relaxed);
        if !was_registered {
            shutdown_hooks::add_shutdown_hook(wait_at_exit);
        }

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

/// The deadline of a hold, beyond which a process that exits does not wait. The default value sets no limit and notes
/// no loss.
///
/// [Remove the deadline](Self::remove_deadline) when the hold has ended well. Otherwise a drop near its deadline or
/// after it counts as a loss, because the program may be about to exit for that reason.
#[derive(Debug, Default)]
pub(crate) struct ExitLimit(Option<Entry>);

#[derive(Debug)]
struct Entry {
    exit: &'static Exit,
    /// The position of the deadline in `exit.deadlines`.
    key: usize,
}

impl ExitLimit {
    pub(crate) fn new(env: &Env, deadline: Moment) -> Self {
        // A simulated clock says nothing about the time of the process.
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

    /// Removes the limit, so that it neither ends the wait of an exit nor counts as a loss when it is dropped.
    pub(crate) fn remove_deadline(&self) {
        self.set_deadline(NEVER);
    }

    /// Notes that the hold was lost. The process no longer waits when it exits.
    pub(crate) fn note_loss(&self) {
        if let Some(entry) = self.entry() {
            entry.exit.has_lost_a_hold.store(true, SeqCst);
        }
    }

    /// `None` for the default value, and in the child of a fork. The entry is the parent's there, and its mutex may be
    /// locked for ever.
    fn entry(&self) -> Option<&Entry> {
        self.0.as_ref().filter(|entry| !entry.exit.process.has_forked())
    }
}

impl Drop for ExitLimit {
    fn drop(&mut self) {
        let Some(entry) = self.entry() else { return };
        let mut deadlines = entry.exit.deadlines();
        let deadline = deadlines.remove(entry.key);

        let counts_as_lost = deadline <= Env::system().now() + LONGEST_WAIT;
        if counts_as_lost {
            // The mutex is still locked, so that `may_wait_until` sees either the deadline or the loss.
            self.note_loss();
        }
    }
}

/// Returns `granted`, which holds a lock that was just granted.
///
/// If the process has begun to exit, this drops `granted` instead, and waits for the end of the process. It waits
/// because an immediate error could make a thread of the program panic, and so change the exit code.
///
/// # Errors
///
/// [`ErrorKind::Closed`] if the process is still there after that wait. The wait has a limit, because an exit hook of
/// the program may be waiting for the caller, and the process would then never end.
pub(crate) async fn keep_unless_process_exits<T>(granted: T) -> Result<T> {
    if !EXIT.get().has_begun.load(SeqCst) {
        return Ok(granted);
    }
    drop(granted);

    // The process normally ends during this sleep. On tenure's thread, it does not depend on the timers of the caller's
    // runtime.
    // Only the task's handle is awaited, so the future of each acquisition stays small and `Sync`.
    let sleep = Executor::OwnThread.spawn(async { Env::system().sleep(2 * LONGEST_WAIT).await });
    if let Some(sleep) = sleep {
        let _ = sleep.await;
    }
    Err(Error::new(ErrorKind::Closed, "this process is exiting, so it gets no further lock"))
}

impl Exit {
    fn deadlines(&self) -> MutexGuard<'_, Slab<Moment>> {
        self.deadlines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the exit may wait until `time`: no hold was lost, and all deadlines are later.
    fn may_wait_until(&self, time: Moment) -> bool {
        let are_deadlines_later = match self.deadlines.try_lock() {
            Ok(deadlines) => deadlines.iter().all(|(_, deadline)| *deadline > time),
            // Waiting could hang: a signal handler may have called `exit` on the very thread that has the mutex. The
            // caller asks again after its next pause.
            Err(TryLockError::WouldBlock) => true,
            // After a panic the deadlines may be wrong, so the exit does not wait.
            Err(TryLockError::Poisoned(_)) => false,
        };

        // The loss must be read after the deadlines. A dropped `ExitLimit` notes its loss under the mutex, so if its
        // deadline was gone, we see the loss here.
        are_deadlines_later && !self.has_lost_a_hold.load(SeqCst)
    }
}

/// The hook that runs when the process exits. It waits until no [`DelaysExit`] is left, for as long as the limits
/// allow.
///
/// The thread-local values of the exiting thread are gone by now, so this uses nothing of tokio.
extern "C" fn wait_at_exit() {
    const PAUSE: Duration = Duration::from_millis(1);
    let exit = EXIT.get();
    exit.has_begun.store(true, SeqCst);

    let give_up_at = Env::system().now() + LONGEST_WAIT;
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
