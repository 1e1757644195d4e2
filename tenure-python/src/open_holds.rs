//! The locks that this process holds. The list keeps their guards from the garbage collector, watches them for a loss,
//! and releases them when the process exits.

use std::collections::HashMap;
use std::io::Write;
use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use pyo3::prelude::*;
use tenure::internals::{Env, Mutex, PerProcess, drop_guards_at_exit, spawn, spawn_thread, view};
use tenure::{Fence, Guard, Loss};
use tokio::sync::Notify;

use crate::hold::Hold;
use crate::notices::post_loss;
use crate::request::{OnLost, Stopping};

/// Most locks are released sooner than this, and are never watched. That saves waking tenure's thread twice for each.
const WATCH_AFTER: Duration = Duration::from_millis(1);
/// The status with which the CLI also reports a lost lock.
const EXIT_STATUS: i32 = 76;

static OPEN: PerProcess<OpenHolds> = PerProcess::new();

struct OpenHolds {
    by_name: Mutex<HashMap<Arc<str>, Vec<Entry>>>,
    unwatched: Mutex<Vec<Weak<Grant>>>,
    added: Notify,
    start: Once,
}

impl Default for OpenHolds {
    fn default() -> Self {
        Self { by_name: Mutex::default(), unwatched: Mutex::default(), added: Notify::new(), start: Once::new() }
    }
}

/// Only Python threads drop an entry.
struct Entry {
    grant: Arc<Grant>,
    /// `None` until the thread that has acquired the lock gets the GIL back.
    claim: Option<Claim>,
}

struct Claim {
    guard: Py<Hold>,
    /// The `tenure._actor.Actor` that is using the guard.
    actor: Py<PyAny>,
}

/// A lock that the store has granted. Once it's closed, it has no Python object, so any thread may drop it.
pub(crate) struct Grant {
    pub(crate) name: Arc<str>,
    pub(crate) fence: Fence,
    stopping: Stopping,
    state: Mutex<State>,
    closed: Notify,
}

struct State {
    /// `None` once it's closed.
    guard: Option<Guard>,
    /// Why the lock is lost. This is final, even if a renewal succeeds during the grace period.
    loss: Option<String>,
    /// For telling Python about the loss. It's taken when the lock is lost or closed.
    unreported: Option<Py<Hold>>,
}

impl Grant {
    /// Adds a lock to the list. Must be called within tenure's runtime.
    pub(crate) fn open(guard: Guard, stopping: Stopping) -> Arc<Self> {
        let grant = Arc::new(Self {
            name: Arc::from(guard.name()),
            fence: guard.fence(),
            stopping,
            state: Mutex::new(State { guard: Some(guard), loss: None, unreported: None }),
            closed: Notify::new(),
        });

        let open = OPEN.get();
        open.start.call_once(|| {
            drop_guards_at_exit(drop_guards);
            spawn(watch_new_holds(open));
        });
        open.by_name.lock().entry(grant.name.clone()).or_default().push(Entry { grant: grant.clone(), claim: None });
        grant
    }

    /// Gives the lock to `guard`, and starts watching it.
    pub(crate) fn claim(self: &Arc<Self>, guard: &Bound<'_, Hold>, actor: Py<PyAny>) {
        self.state.lock().unreported = Some(guard.clone().unbind());
        self.set_actor(guard, actor);
        let open = OPEN.get();
        open.unwatched.lock().push(Arc::downgrade(self));
        open.added.notify_one();
    }

    pub(crate) fn set_actor(self: &Arc<Self>, guard: &Bound<'_, Hold>, actor: Py<PyAny>) {
        let mut claim = Some(Claim { guard: guard.clone().unbind(), actor });
        let mut by_name = OPEN.get().by_name.lock();
        let mut entries = by_name.get_mut(&self.name).into_iter().flatten();
        if let Some(entry) = entries.rfind(|entry| Arc::ptr_eq(&entry.grant, self)) {
            std::mem::swap(&mut entry.claim, &mut claim);
        }
        // Dropping the earlier claim can run any Python code.
        drop(by_name);
    }

    /// Removes the lock from the list, and returns the guard that releases it. Returns `None` if it's already closed.
    pub(crate) fn close(self: &Arc<Self>) -> Option<Guard> {
        let (guard, unreported) = {
            let mut state = self.state.lock();
            (state.guard.take()?, state.unreported.take())
        };
        self.closed.notify_one();

        let entry = {
            let mut by_name = OPEN.get().by_name.lock();
            let entries = by_name.get_mut(&self.name)?;
            let entry = entries.swap_remove(entries.iter().position(|entry| Arc::ptr_eq(&entry.grant, self))?);
            if entries.is_empty() {
                by_name.remove(&self.name);
            }
            entry
        };
        if unreported.is_none()
            && let Some(claim) = entry.claim
        {
            post_loss(claim.guard);
        }
        Some(guard)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.state.lock().guard.is_some()
    }

    /// Returns a guard that doesn't own the lock, unless it's closed.
    pub(crate) fn view(&self) -> Option<Guard> {
        self.state.lock().guard.as_ref().map(view)
    }

    /// Returns how long the holder may keep working without another renewal.
    pub(crate) fn remaining(&self) -> Duration {
        let state = self.state.lock();
        match &state.guard {
            Some(guard) if state.loss.is_none() => guard.remaining().saturating_sub(self.stopping.grace),
            _ => Duration::ZERO,
        }
    }

    /// Returns why the lock was lost, even if the watcher hasn't noticed yet.
    pub(crate) fn loss(&self) -> Option<String> {
        if self.remaining().is_zero()
            && let Some(guard) = self.view()
            && let Ok(runtime) = tenure::internals::own_runtime()
        {
            let _timers = runtime.enter();
            if let Some(loss) = guard.ending(self.stopping.grace).now_or_never() {
                self.lose(&guard, loss);
            }
        }
        self.state.lock().loss.clone()
    }

    fn lose(&self, guard: &Guard, loss: Loss) {
        let broken_by = guard.broken_by().map(|by| format!(" (broken by {by:?})")).unwrap_or_default();
        let message = format!("the lock {:?} was lost: {loss}{broken_by}", self.name);
        // The library only logs a loss once the grace period is over.
        let is_unlogged = guard.is_held();
        if self.record_loss(message.clone()) && is_unlogged {
            tracing::warn!(target: "tenure", "{message}. Stopping its holder before the lock expires");
        }
    }

    /// Stops the holder if its guard is still open. Returns `true` if that's news.
    pub(crate) fn record_loss(&self, message: String) -> bool {
        let mut state = self.state.lock();
        let unreported = state.unreported.take();
        if unreported.is_some() && self.stopping.on_lost == OnLost::Exit {
            exit(message.clone());
        }
        state.loss.get_or_insert(message);
        drop(state);

        let Some(guard) = unreported else { return false };
        post_loss(guard);
        true
    }
}

async fn watch_new_holds(open: &OpenHolds) {
    loop {
        open.added.notified().await;
        Env::system().sleep(WATCH_AFTER).await;
        let unwatched = std::mem::take(&mut *open.unwatched.lock());
        for grant in unwatched.iter().filter_map(Weak::upgrade) {
            if let Some(guard) = grant.view() {
                spawn(watch(grant, guard));
            }
        }
    }
}

async fn watch(grant: Arc<Grant>, guard: Guard) {
    tokio::select! {
        biased;
        () = grant.closed.notified() => {}
        loss = guard.ending(grant.stopping.grace) => grant.lose(&guard, loss),
    }
}

/// Ends the process without running its exit hooks, which could wait for the GIL.
fn exit(message: String) -> ! {
    const TIME_FOR_MESSAGE: Duration = Duration::from_millis(10);
    // Writing blocks if nobody reads the output.
    let (written, is_written) = std::sync::mpsc::channel();
    let _ = spawn_thread("tenure-exit", move || {
        let _ = writeln!(std::io::stderr(), "tenure: {message}. Exiting with status {EXIT_STATUS}");
        let _ = written.send(());
    });
    let _ = is_written.recv_timeout(TIME_FOR_MESSAGE);
    signal_hook::low_level::exit(EXIT_STATUS)
}

/// Runs after the interpreter has ended, so it leaves all Python objects alone.
fn drop_guards() {
    let grants: Vec<_> = OPEN.get().by_name.lock().values().flatten().map(|entry| entry.grant.clone()).collect();
    for grant in grants {
        let guard = grant.state.lock().guard.take();
        drop(guard);
    }
}

/// Returns the open guards of the locks with this name, or only those of `actor`.
#[pyfunction]
pub(crate) fn open_guards(py: Python<'_>, name: &str, actor: Option<&Bound<'_, PyAny>>) -> Vec<Py<Hold>> {
    let by_name = OPEN.get().by_name.lock();
    let claims = by_name.get(name).into_iter().flatten().filter_map(|entry| entry.claim.as_ref());
    let wanted = claims.filter(|claim| actor.is_none_or(|actor| claim.actor.is(actor)));
    wanted.map(|claim| claim.guard.clone_ref(py)).collect()
}
