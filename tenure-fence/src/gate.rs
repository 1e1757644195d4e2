//! The check of a fence in the memory of a service.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::{Error, ErrorKind, Fence, Result};

/// Checks fences in the memory of a service. Threads can share it.
///
/// # The check and the write are one step
///
/// If a write only follows a check, an older holder can pass the check and pause; a newer holder writes; then the older
/// one writes too. So [`admit`](Self::admit) runs the write while nobody else can pass the gate. Use it for something
/// quick: changing a map, or sending to the queue from which one task writes. For data in a database, use a
/// [`FenceTable`](crate::FenceTable).
///
/// If a write depends on a value that was read, register the fence before the read, with [`check`](Self::check).
///
/// # Memory
///
/// The gate remembers the newest fence of the resources written to last, as many as its capacity. For all others it
/// keeps one number, the *floor*: the newest fence that it has forgotten. A fence for an unknown resource has to be at
/// least that new. So a stale fence is never accepted. A valid one can be refused, but only if its hold is so long that
/// the gate has forgotten a newer one meanwhile. To avoid this, choose a capacity above the number of resources that
/// are used during your longest hold.
///
/// This compares fences of different locks. Within one store they are comparable, because they come from its clock.
///
/// # Restarts
///
/// A new gate would accept a fence that the old one refused. There are two ways to prevent this:
///
/// * call [`raise_floor`](Self::raise_floor) with the current time in microseconds. This refuses every hold from before
///   the restart, and their holders have to take the lock again;
/// * or store each new fence together with the data, before the write, and pass them to the new gate with
///   [`learn`](Self::learn).
pub struct FenceGate {
    state: Mutex<State>,
    capacity: usize,
}

struct State {
    /// A fence for an unknown resource has to be at least this new.
    floor: Fence,
    known: HashMap<Arc<str>, Known>,
    /// The names of the known resources, by the turn of their last use. The least recently used one comes first.
    by_last_use: BTreeMap<u64, Arc<str>>,
    /// Each use of a resource gets the next number from this counter. That number is the *turn* of the use.
    next_turn: u64,
}

/// The gate's entry for one resource.
struct Known {
    newest: Fence,
    /// The turn of its last use, which is its key in `by_last_use`.
    last_use: u64,
}

const MAX_NAME_BYTES: usize = 1024;

impl FenceGate {
    /// An empty gate that remembers up to `capacity` resources, at least one. Each takes about 150 bytes and its name.
    pub fn new(capacity: usize) -> Self {
        let state = State { floor: Fence::NONE, known: HashMap::new(), by_last_use: BTreeMap::new(), next_turn: 0 };
        Self { state: Mutex::new(state), capacity: capacity.max(1) }
    }

    /// Runs `write` if the fence is at least as new as the newest accepted one for the resource. Nobody else passes the
    /// gate meanwhile.
    ///
    /// `write` gets `true` if the gate did not know this fence yet: a service that stores fences stores it now. It must
    /// not use the gate itself.
    ///
    /// # Errors
    ///
    /// * [`ErrorKind::Stale`]: the fence is older, or [`Fence::NONE`];
    /// * [`ErrorKind::Invalid`]: the resource's name is empty or longer than 1,024 bytes.
    pub fn admit<T>(&self, resource: &str, fence: Fence, write: impl FnOnce(bool) -> T) -> Result<T> {
        if fence == Fence::NONE {
            return Err(no_fence_error(resource));
        }
        if resource.is_empty() || resource.len() > MAX_NAME_BYTES {
            let message = format!("invalid resource name of {} bytes: expected 1 to {MAX_NAME_BYTES}", resource.len());
            return Err(Error::new(ErrorKind::Invalid, message));
        }

        let mut state = self.lock_state();
        let newest = state.known.get(resource).map(|known| known.newest);
        let floor = state.floor;
        match newest {
            Some(newest) if fence < newest => {
                let message =
                    format!("{resource:?} has accepted fence {newest}, so {fence} is too old: take the lock again");
                return Err(Error::new(ErrorKind::Stale, message));
            }
            None if fence < floor => {
                let message = format!(
                    "{resource:?} is unknown or forgotten, and fence {fence} is older than the newest forgotten one, {floor}: take \
                     the lock again. If this happens often, give the gate a larger capacity"
                );
                return Err(Error::new(ErrorKind::Stale, message));
            }
            _ => {}
        }

        state.remember(resource, fence, self.capacity);
        let is_new_fence = newest != Some(fence);
        // `state` is still locked, so nobody else passes the gate during the write.
        Ok(write(is_new_fence))
    }

    /// Checks and registers a fence without a write: before a read that a write depends on. Returns what `write` gets
    /// in [`admit`](Self::admit).
    ///
    /// # Errors
    ///
    /// As [`admit`](Self::admit).
    pub fn check(&self, resource: &str, fence: Fence) -> Result<bool> {
        self.admit(resource, fence, |is_new| is_new)
    }

    /// Registers a fence that was accepted elsewhere or before. Older ones are refused from now on.
    pub fn learn(&self, resource: &str, fence: Fence) {
        let mut state = self.lock_state();
        // An unknown resource is protected by the floor. Remembering an older fence for it would let the gate accept
        // more.
        if state.known.contains_key(resource) || fence >= state.floor {
            state.remember(resource, fence, self.capacity);
        }
    }

    /// Refuses fences older than `floor` for unknown resources. The floor never gets lower.
    pub fn raise_floor(&self, floor: Fence) {
        self.lock_state().raise_floor(floor);
    }

    /// Locks the state, even if a write has panicked. The fence of that write then counts as accepted, which is safe.
    fn lock_state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Marks the resource as the most recently used one, and stores `fence` for it if that is newer. If the gate then
    /// has more than `capacity` resources, this forgets the least recently used ones.
    fn remember(&mut self, resource: &str, fence: Fence, capacity: usize) {
        let this_turn = self.next_turn;
        self.next_turn += 1;

        // `known` and `by_last_use` share one allocation of the name.
        let name = match self.known.get_mut(resource) {
            Some(known) => {
                let previous_turn = known.last_use;
                known.newest = known.newest.max(fence);
                known.last_use = this_turn;
                let removed_name = self.by_last_use.remove(&previous_turn);
                removed_name.expect("each known resource has a turn")
            }
            None => {
                let name: Arc<str> = Arc::from(resource);
                self.known.insert(name.clone(), Known { newest: fence, last_use: this_turn });
                name
            }
        };

        self.by_last_use.insert(this_turn, name);
        self.shrink_to(capacity);
    }

    /// Forgets the resources that were unused for the longest time. The floor rises to their fences, so older ones stay
    /// refused.
    fn shrink_to(&mut self, capacity: usize) {
        while self.by_last_use.len() > capacity {
            let (_, resource) = self.by_last_use.pop_first().expect("there are more than `capacity`");
            let forgotten = self.known.remove(&resource).expect("each turn has a known resource");
            self.raise_floor(forgotten.newest);
        }
    }

    fn raise_floor(&mut self, floor: Fence) {
        self.floor = self.floor.max(floor);
    }
}

/// The error for `Fence::NONE`. A hold has no fence if it is *degraded*: its holder has chosen to go on without the
/// store.
pub(crate) fn no_fence_error(resource: &str) -> Error {
    let message = format!("{resource:?} cannot be written without a fence: the hold is degraded, or has none");
    Error::new(ErrorKind::Stale, message)
}

impl fmt::Debug for FenceGate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.lock_state();
        let mut debug = f.debug_struct("FenceGate");
        debug.field("resources", &state.by_last_use.len()).field("capacity", &self.capacity);
        debug.field("floor", &state.floor).finish()
    }
}
