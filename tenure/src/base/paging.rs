//! Timeouts for listings that arrive in pages.
//!
//! A listing can take any amount of time: Redis has to scan all of its keys, one round trip per page. Its timeout
//! therefore restarts with each page. Stores report pages through a task-local, because the user may have put a wrapper
//! between the client and the store.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::base::env::{Env, Moment};

tokio::task_local! {
    static LISTING: Option<Arc<Listing>>;
}

struct Listing {
    env: Env,
    /// The [`Moment`] at which the latest page arrived, or the listing started.
    progressed_at: AtomicU64,
    /// The listing that this one is part of, such as a quorum's if this is one node's.
    outer: Option<Arc<Listing>>,
}

impl Listing {
    fn start(env: &Env) -> Arc<Self> {
        Arc::new(Self { env: env.clone(), progressed_at: AtomicU64::new(env.now().0), outer: current() })
    }

    fn progressed_at(&self) -> Moment {
        Moment(self.progressed_at.load(Relaxed))
    }
}

fn current() -> Option<Arc<Listing>> {
    LISTING.try_with(Option::clone).unwrap_or(None)
}

/// Restarts the timeouts of the current listing, if there is one.
#[cfg_attr(not(any(feature = "redis", feature = "etcd", feature = "kubernetes")), allow(dead_code))]
pub(crate) fn report_page() {
    for listing in std::iter::successors(current(), |listing| listing.outer.clone()) {
        listing.progressed_at.store(listing.env.now().0, Relaxed);
    }
}

/// Runs `work` as a listing, so that it can call [`progressed_at`].
pub(crate) fn track<F: Future>(env: &Env, work: F) -> impl Future<Output = F::Output> + use<F> {
    LISTING.scope(Some(Listing::start(env)), work)
}

/// Carries the current listing, if any, over to `work` that runs in another task.
#[cfg(feature = "kubernetes")]
pub(crate) fn in_same_listing<F: Future>(work: F) -> impl Future<Output = F::Output> {
    LISTING.scope(current(), work)
}

/// Returns when the current listing last received a page or, failing that, when it started.
pub(crate) fn progressed_at() -> Option<Moment> {
    current().map(|listing| listing.progressed_at())
}

/// Like [`Env::timeout`], but `limit` restarts whenever `work` receives a page of a listing.
///
/// # Cancel safety
///
/// Dropping the returned future drops `work`.
pub async fn timeout_per_page<F: Future>(env: &Env, limit: Duration, work: F) -> Option<F::Output> {
    let listing = Listing::start(env);
    let mut work = pin!(LISTING.scope(Some(listing.clone()), work));
    let mut counted_from = listing.progressed_at();
    let mut time_left = limit;
    loop {
        if let Some(output) = env.timeout(time_left, &mut work).await {
            return Some(output);
        }

        let progressed_at = listing.progressed_at();
        if progressed_at == counted_from {
            return None;
        }
        counted_from = progressed_at;
        time_left = (progressed_at + limit) - env.now();
    }
}
