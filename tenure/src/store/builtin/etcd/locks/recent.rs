//! The free locks that a connection has taken in the last second. With them, an operation can guess the state of a lock
//! and write without reading first. etcd refuses the write if the guess is wrong. `docs/design/etcd.md` has the
//! details.

use std::collections::VecDeque;
use std::time::Duration;

use super::stored::Lock;
use crate::base::env::{Env, Moment};
use crate::base::key::Key;
use crate::base::sync::Mutex;
use crate::record::RequestId;

/// For so long after an operation began, others may base guesses on it. So nobody guesses on a slow store, or over an
/// idle connection.
const FRESH: Duration = Duration::from_millis(900);
/// How many holds are remembered.
const MAX_HOLDS: usize = 256;

#[derive(Default)]
pub(crate) struct Recent(Mutex<State>);

#[derive(Default)]
struct State {
    /// The oldest comes first.
    holds: VecDeque<Hold>,
    /// Until this time, a request expects its lock to be free.
    expects_free_until: Moment,
}

struct Hold {
    id: RequestId,
    key: Key,
    fresh_until: Moment,
    /// The lock as the grant has left it.
    lock: Lock,
}

impl Recent {
    pub(super) fn expects_free(&self) -> bool {
        Env::system().now() < self.0.lock().expects_free_until
    }

    /// After a right guess, the next requests expect free locks. A wrong one ends that. The guessing operation began at
    /// `begun`.
    pub(super) fn record_guess(&self, was_right: bool, begun: Moment) {
        let long_ago = Moment(0);
        self.0.lock().expects_free_until = if was_right { begun + FRESH } else { long_ago };
    }

    /// Remembers a lock as a grant has left it. The operation of that grant began at `begun`.
    pub(super) fn remember(&self, id: RequestId, key: Key, lock: Lock, begun: Moment) {
        let mut state = self.0.lock();
        let now = Env::system().now();
        let is_stale = |hold: &Hold| hold.fresh_until < now;
        while state.holds.len() >= MAX_HOLDS || state.holds.front().is_some_and(is_stale) {
            state.holds.pop_front();
        }

        state.holds.push_back(Hold { id, key, fresh_until: begun + FRESH, lock });
    }

    /// Forgets the hold of a request, and returns its lock if that is still fresh.
    pub(super) fn take(&self, id: RequestId, key: &Key) -> Option<Lock> {
        let mut state = self.0.lock();
        let index = state.holds.iter().position(|hold| hold.id == id && hold.key == *key)?;
        let hold = state.holds.remove(index)?;
        let is_fresh = Env::system().now() < hold.fresh_until;
        is_fresh.then_some(hold.lock)
    }
}
