//! Lets the end of the process wait a moment for the releases of dropped guards. tenure's thread runs until then.
//!
//! The program's other threads also run until then, and the program may exit in order to stop their work. So the process never waits
//! beyond the deadline of a hold, it does not wait once it has lost a hold, and it gets no further lock.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use slab::Slab;

use super::{Env, Moment};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::{PerProcess, Process};

const LONGEST_WAIT: Duration = Duration::from_secs(1);

static EXIT: PerProcess<Exit> = PerProcess::new();

#[derive(Debug, Default)]
struct Exit {
    process: Process,
    has_begun: AtomicBool,
    /// How many [`DelaysExit`] there are.
    unfinished: AtomicUsize,
    /// We cannot know whether the program has stopped the work of a lost hold, so this is never reset.
    has_lost_a_hold: AtomicBool,
    /// One for each [`ExitLimit`]. Only this file runs while the mutex is locked, so it cannot hang the exiting thread.
    deadlines: Mutex<Slab<Moment>>,
}

/// A process that exits waits until this is dropped, but no longer than [`LONGEST_WAIT`] and each [`ExitLimit`].
#[derive(Debug)]
pub(crate) struct DelaysExit(&'static Exit);

impl DelaysExit {
    pub(crate) fn new() -> Self {
        static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
        if !IS_REGISTERED.swap(true, Relaxed) {
            shutdown_hooks::add_shutdown_hook(wait);
        }
        let exit = EXIT.get();
        exit.unfinished.fetch_add(1, Relaxed);
        Self(exit)
    }
}

impl Drop for DelaysExit {
    fn drop(&mut self) {
        self.0.unfinished.fetch_sub(1, Relaxed);
    }
}

/// The deadline of a hold, beyond which a process that exits does not wait. The default is no limit, and stays none.
///
/// If it is dropped after its deadline, the hold counts as lost.
#[derive(Debug, Default)]
pub(crate) struct ExitLimit(Option<Entry>);

#[derive(Debug)]
struct Entry {
    exit: &'static Exit,
    key: usize,
}

impl ExitLimit {
    pub(crate) fn new(env: &Env, deadline: Moment) -> Self {
        // A simulated clock says nothing about the time of the process.
        if env.is_simulated() {
            return Self::default();
        }
        let exit = EXIT.get();
        Self(Some(Entry { exit, key: exit.deadlines().insert(deadline) }))
    }

    pub(crate) fn move_to(&self, deadline: Moment) {
        if let Some(entry) = self.entry() {
            entry.exit.deadlines()[entry.key] = deadline;
        }
    }

    /// Notes that the hold was lost. The process no longer waits when it exits.
    pub(crate) fn note_loss(&self) {
        if let Some(entry) = self.entry() {
            entry.exit.has_lost_a_hold.store(true, SeqCst);
        }
    }

    /// After a fork, the entry is the parent's, and its mutex may be locked for ever.
    fn entry(&self) -> Option<&Entry> {
        self.0.as_ref().filter(|entry| !entry.exit.process.is_inherited())
    }
}

impl Drop for ExitLimit {
    fn drop(&mut self) {
        let Some(entry) = self.entry() else { return };
        let mut deadlines = entry.exit.deadlines();
        if deadlines.remove(entry.key) <= Env::system().now() {
            self.note_loss();
        }
    }
}

/// # Errors
///
/// [`ErrorKind::Closed`] once the process has begun to exit.
pub(crate) fn check_not_exiting() -> Result<()> {
    if EXIT.get().has_begun.load(SeqCst) {
        return Err(Error::new(ErrorKind::Closed, "this process is exiting, so it gets no further lock"));
    }
    Ok(())
}

impl Exit {
    fn deadlines(&self) -> MutexGuard<'_, Slab<Moment>> {
        self.deadlines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether all holds of the process last until that time.
    fn are_held_until(&self, time: Moment) -> bool {
        // A limit that is dropped notes its loss before it unlocks the mutex, so the loss is read last.
        let are_in_time = self.deadlines().iter().all(|(_, deadline)| *deadline > time);
        are_in_time && !self.has_lost_a_hold.load(SeqCst)
    }
}

/// The thread-local values of the exiting thread are gone by now, so this uses nothing of tokio.
extern "C" fn wait() {
    const PAUSE: Duration = Duration::from_millis(1);
    let exit = EXIT.get();
    exit.has_begun.store(true, SeqCst);
    let give_up_at = Env::system().now() + LONGEST_WAIT;
    while exit.unfinished.load(Relaxed) > 0 {
        let next_look = Env::system().now() + PAUSE;
        if next_look > give_up_at || !exit.are_held_until(next_look) {
            return;
        }
        std::thread::sleep(PAUSE);
    }
}
