//! A *loan* leaves work of tenure's thread to one of the program's runtimes, so that a reply wakes one thread instead of
//! two. During a loan:
//!
//! * The operations that start on that runtime are *direct*: their callers run all of their steps. They are the same
//!   futures as ever, and only the thread that polls them differs.
//! * A task on that runtime reads and writes each Redis connection that a direct operation has used.
//!
//! The runtime may be blocked or gone at any moment, so tenure's thread checks on the loan at every [tick](TICK), and
//! never needs its help to end it. `lender.rs` decides when a loan begins.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use async_task::Runnable;
use slab::Slab;
use tokio::runtime::Handle;

use crate::base::process::Process;
use crate::base::sync::modelled::{Mutex, MutexGuard};

/// tenure's thread takes back whatever has waited for one to two of these.
pub(crate) const TICK: Duration = Duration::from_millis(2);
/// With more operations in flight, tenure's thread rarely sleeps anyway, and it's better to let it share the work.
const MAX_OPERATIONS: usize = 32;

#[derive(Debug)]
pub(crate) struct Loan {
    pub(crate) runtime: Handle,
    process: Process,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// An operation is direct for as long as it has an entry here.
    entries: Slab<Entry>,
    next_serial: u64,
    /// The operations with a lower serial number started before the last tick.
    serial_at_tick: u64,
    is_over: bool,
}

#[derive(Debug)]
struct Entry {
    /// The slab reuses its keys.
    serial: u64,
    ready_step: Option<Runnable>,
    caller: Option<Waker>,
}

/// Refers to one operation's entry, which may be gone.
#[derive(Clone)]
pub(super) struct EntryRef {
    loan: Arc<Loan>,
    key: usize,
    serial: u64,
}

/// The caller's handle to a direct operation. Dropping it leaves the operation to tenure's thread.
pub(crate) struct Direct(EntryRef);

pub(super) enum NextStep {
    Ready(Runnable),
    /// The caller will be woken.
    NotYet,
    TakenBack,
}

tokio::task_local! {
    static LOAN: Arc<Loan>;
}

/// Calls `inspect` if this is a step of a direct operation.
pub(crate) fn with_current_loan<T>(inspect: impl FnOnce(&Arc<Loan>) -> T) -> Option<T> {
    LOAN.try_with(inspect).ok()
}

impl Loan {
    pub(super) fn new(runtime: Handle) -> Self {
        Self { runtime, process: Process::current(), state: Mutex::default() }
    }

    /// Makes an operation direct, unless the loan is over. One operation too many ends it.
    pub(super) fn add_operation(self: Arc<Self>) -> Option<Direct> {
        let mut state = self.lock_unless_forked()?;
        state.is_over |= state.entries.len() >= MAX_OPERATIONS;
        if state.is_over {
            return None;
        }

        let serial = state.next_serial;
        state.next_serial += 1;
        let key = state.entries.insert(Entry { serial, ready_step: None, caller: None });
        drop(state);
        Some(Direct(EntryRef { loan: self, key, serial }))
    }

    /// Stops new operations from being direct. tenure's thread takes back the rest at its next tick.
    pub(crate) fn end(&self) {
        self.state.lock().is_over = true;
    }

    #[cfg(feature = "redis")]
    pub(crate) fn is_over(&self) -> bool {
        self.state.lock().is_over
    }

    /// Takes back the operations that started before the previous tick. If none has started since, this ends the loan.
    /// Returns `false` once there's no need for another tick.
    pub(super) fn tick(&self) -> bool {
        let mut state = self.state.lock();
        let State { entries, next_serial, serial_at_tick, is_over } = &mut *state;
        *is_over |= *next_serial == *serial_at_tick;
        let is_due = |entry: &Entry| *is_over || entry.serial < *serial_at_tick;
        let due_keys: Vec<usize> = entries.iter().filter(|(_, entry)| is_due(entry)).map(|(key, _)| key).collect();
        let due_entries: Vec<Entry> = due_keys.into_iter().map(|key| entries.remove(key)).collect();
        *serial_at_tick = *next_serial;
        let needs_another_tick = !*is_over;
        drop(state);

        for entry in due_entries {
            if let Some(step) = entry.ready_step {
                step.schedule();
            }
            // The caller has been waiting for a step, and must now wait for the result instead.
            if let Some(caller) = entry.caller {
                caller.wake();
            }
        }
        needs_another_tick
    }

    /// In a forked child, the mutex may be locked forever.
    fn lock_unless_forked(&self) -> Option<MutexGuard<'_, State>> {
        (!self.process.has_forked()).then(|| self.state.lock())
    }
}

impl EntryRef {
    /// Leaves a step that has become ready to the caller. Returns the step if the operation is no longer direct.
    pub(super) fn offer(&self, step: Runnable) -> Option<Runnable> {
        let Some(mut state) = self.loan.lock_unless_forked() else { return Some(step) };
        let Some(entry) = self.find(&mut state) else { return Some(step) };
        entry.ready_step = Some(step);
        let caller = entry.caller.take();
        drop(state);

        if let Some(caller) = caller {
            caller.wake();
        }
        None
    }

    fn find<'a>(&self, state: &'a mut State) -> Option<&'a mut Entry> {
        state.entries.get_mut(self.key).filter(|entry| entry.serial == self.serial)
    }

    fn remove(&self) -> Option<Entry> {
        let mut state = self.loan.lock_unless_forked()?;
        self.find(&mut state)?;
        Some(state.entries.remove(self.key))
    }
}

impl Direct {
    pub(super) fn entry(&self) -> EntryRef {
        self.0.clone()
    }

    /// Unless the operation was taken back, `caller` is woken when that happens or when a further step is ready.
    pub(super) fn next_step(&self, caller: &Waker) -> NextStep {
        let Some(mut state) = self.0.loan.lock_unless_forked() else { return NextStep::TakenBack };
        let Some(entry) = self.0.find(&mut state) else { return NextStep::TakenBack };
        if !entry.caller.as_ref().is_some_and(|known| known.will_wake(caller)) {
            entry.caller = Some(caller.clone());
        }
        entry.ready_step.take().map_or(NextStep::NotYet, NextStep::Ready)
    }

    /// Calls `run_step`, which can find the loan through [`with_current_loan`].
    pub(super) fn in_loan(&self, run_step: impl FnOnce()) {
        LOAN.sync_scope(self.0.loan.clone(), run_step);
    }
}

impl Drop for Direct {
    fn drop(&mut self) {
        if let Some(step) = self.0.remove().and_then(|entry| entry.ready_step) {
            step.schedule();
        }
    }
}

#[cfg(all(test, loom))]
#[path = "../../loom/loan.rs"]
mod model;
