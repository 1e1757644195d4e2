//! The free locks that a connection has taken in the last second. `docs/design/etcd.md` says how they save requests.

use std::collections::VecDeque;
use std::time::Duration;

use super::stored::Lock;
use crate::base::env::{Env, Moment};
use crate::base::key::Key;
use crate::base::sync::{Mutex, MutexGuard};
use crate::record::RequestId;

/// An operation allows guesses for so long from its beginning. So nobody guesses on a slow store, or over an idle connection.
const FRESH: Duration = Duration::from_millis(900);
/// How many holds are remembered.
const HOLDS: usize = 256;

#[derive(Default)]
pub(crate) struct Recent(Mutex<State>);

#[derive(Default)]
struct State {
    held: VecDeque<Held>,
    /// Until this time, a request expects its lock to be free.
    expects_free: Moment,
}

struct Held {
    request: (RequestId, Key),
    fresh_until: Moment,
    lock: Lock,
}

impl Recent {
    pub(super) fn expects_free(&self) -> bool {
        Env::system().now() < self.state().expects_free
    }

    /// Notes whether a lock was as expected.
    pub(super) fn guessed(&self, was_right: bool, begun: Moment) {
        self.state().expects_free = if was_right { begun + FRESH } else { Moment(0) };
    }

    /// Remembers a lock as a grant has left it.
    pub(super) fn remember(&self, request: (RequestId, Key), lock: Lock, begun: Moment) {
        let (mut state, now) = (self.state(), Env::system().now());
        while state.held.len() >= HOLDS || state.held.front().is_some_and(|held| held.fresh_until < now) {
            state.held.pop_front();
        }
        state.held.push_back(Held { request, fresh_until: begun + FRESH, lock });
    }

    pub(super) fn take(&self, request: &(RequestId, Key)) -> Option<Lock> {
        let held = &mut self.state().held;
        let held = held.remove(held.iter().position(|held| held.request == *request)?)?;
        (Env::system().now() < held.fresh_until).then_some(held.lock)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}
