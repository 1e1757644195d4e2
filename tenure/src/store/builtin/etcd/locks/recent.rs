//! The free locks that a connection has taken in the last second, and their leases. `docs/design/etcd.md` says how they save requests.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use super::stored::{Lock, seconds};
use crate::base::env::{Env, Moment};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::{Micros, RequestId};

/// An operation allows guesses for so long from its beginning. So nobody guesses on a slow store, or over an idle connection.
const FRESH: Duration = Duration::from_millis(900);
/// A [`Lease`] is at least so much longer than the ttl. It serves new holds until it is only longer by the margin.
const EXTRA: Micros = 500_000;
const MARGIN: Micros = 100_000;
/// How many holds are remembered.
const HOLDS: usize = 256;

#[derive(Default)]
pub(crate) struct Recent(Mutex<State>);

#[derive(Default)]
struct State {
    held: VecDeque<Held>,
    unused: Vec<Lease>,
    /// Until this time, a request expects its lock to be free.
    expects_free: Moment,
}

/// A lease for one hold after another. It never has two at once, because a client that ends a hold revokes its lease.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Lease {
    pub(super) id: i64,
    ttl: Micros,
    fresh_until: Moment,
}

impl Lease {
    /// `grant` gets the term, and asks etcd for a new lease.
    pub(super) async fn new<F: Future<Output = Result<i64>>>(
        ttl: Micros,
        grant: impl FnOnce(Micros) -> F,
    ) -> Result<Self> {
        let term = seconds(ttl + EXTRA) * 1_000_000;
        let fresh_until = Env::system().now() + Duration::from_micros(term - ttl - MARGIN);
        Ok(Self { id: grant(term).await?, ttl, fresh_until })
    }
}

struct Held {
    request: (RequestId, Key),
    fresh_until: Moment,
    lock: Lock,
    lease: Option<Lease>,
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
    pub(super) fn remember(&self, request: (RequestId, Key), lock: Lock, lease: Option<Lease>, begun: Moment) {
        let (mut state, now) = (self.state(), Env::system().now());
        while state.held.len() >= HOLDS || state.held.front().is_some_and(|held| held.fresh_until < now) {
            state.held.pop_front();
        }
        state.held.push_back(Held { request, fresh_until: begun + FRESH, lock, lease });
    }

    pub(super) fn take(&self, request: &(RequestId, Key)) -> Option<(Lock, Option<Lease>)> {
        let held = &mut self.state().held;
        let held = held.remove(held.iter().position(|held| held.request == *request)?)?;
        (Env::system().now() < held.fresh_until).then_some((held.lock, held.lease))
    }

    /// A lease without a hold, which lasts for `ttl` from now on.
    pub(super) fn lease(&self, ttl: Micros) -> Option<Lease> {
        self.take_unused(|lease| lease.ttl == ttl && Env::system().now() < lease.fresh_until)
    }

    /// Waits until the lease is too old for a new hold. Returns whether it is unused then, so that the caller has to revoke it.
    pub(super) async fn retire(recent: Weak<Self>, lease: Lease) -> bool {
        Env::system().sleep_until(lease.fresh_until).await;
        recent.upgrade().is_some_and(|recent| recent.take_unused(|unused| *unused == lease).is_some())
    }

    /// Keeps a lease that certainly has no hold. Returns `false` if it is too old for another one.
    pub(super) fn keep(&self, lease: Lease) -> bool {
        let mut state = self.state();
        let is_fresh = Env::system().now() < lease.fresh_until;
        state.unused.extend(is_fresh.then_some(lease));
        is_fresh
    }

    fn take_unused(&self, fits: impl Fn(&Lease) -> bool) -> Option<Lease> {
        let unused = &mut self.state().unused;
        Some(unused.remove(unused.iter().rposition(fits)?))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
