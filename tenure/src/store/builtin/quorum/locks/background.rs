//! Releasing in the background, and finishing that before the process ends.
//!
//! A release or a refusal returns when a majority has answered, so a minority may still have the request. One such entry blocks
//! nothing. But the entries of two requests at different nodes can leave no majority free, and they last for a whole ttl.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::base::env::Moment;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::sync::{Mutex, MutexGuard};
use crate::record::{Op, Release, RequestId};
use crate::store::builtin::quorum::Inner;

/// The operations and releases that are still under way, and that would be lost if the process ended now.
#[derive(Default)]
pub(crate) struct Background {
    /// It has one receiver for each operation that waits for the answer of a node.
    under_way: watch::Sender<()>,
    releases: Mutex<Releases>,
}

/// The releases that their nodes have not confirmed yet.
#[derive(Default)]
struct Releases {
    by_place: BTreeMap<Place, (Key, Op)>,
    last_number: u64,
}

/// The node, the request without the number of its attempt, and a serial number. In this order, the releases of one request at one
/// node are neighbours.
type Place = (usize, RequestId, u64);

impl Releases {
    /// The releases of all attempts of a request at that node.
    fn of_request(&self, node: usize, id: RequestId) -> impl Iterator<Item = (&Place, &(Key, Op))> {
        let request = id.without_attempt();
        self.by_place.range((node, request, 0)..=(node, request, u64::MAX))
    }
}

impl Background {
    /// An operation counts as under way until the result is dropped.
    pub(super) fn begin(&self) -> watch::Receiver<()> {
        self.under_way.subscribe()
    }

    /// Adds a release for that node, and returns its place.
    fn add(&self, node: usize, key: &Key, release: Release) -> Place {
        let mut releases = self.releases();
        releases.last_number += 1;
        let place = (node, release.id.without_attempt(), releases.last_number);
        releases.by_place.insert(place, (key.clone(), Op::Release(release)));
        place
    }

    /// The unconfirmed releases at that node of the same request's other attempts.
    fn other_attempts(&self, node: usize, id: RequestId) -> Vec<Place> {
        self.releases().of_request(node, id).filter(|(_, (_, op))| op.id() != id).map(|(place, _)| *place).collect()
    }

    /// Whether this very release is already being repeated at that node.
    pub(super) fn repeats(&self, node: usize, key: &Key, release: &Op) -> bool {
        self.releases().of_request(node, release.id()).any(|(_, (its_key, op))| its_key == key && op == release)
    }

    fn releases(&self) -> MutexGuard<'_, Releases> {
        self.releases.lock()
    }
}

impl Inner {
    /// Releases what those nodes may have, in the background, until each answer is certain or everything has expired.
    /// The returned task ends when each node has been asked once.
    pub(crate) fn release_later(
        self: &Arc<Self>,
        key: &Key,
        releases: Vec<(usize, Release)>,
    ) -> Option<JoinHandle<()>> {
        if releases.is_empty() {
            return None;
        }
        let add = |(node, release)| self.background.add(node, key, release);
        let (inner, places) = (self.clone(), releases.into_iter().map(add).collect::<Vec<_>>());
        self.executor.spawn(async move {
            join_all(places.into_iter().map(|place| inner.begin_release(place))).await;
        })
    }

    /// Sends the unconfirmed releases of a request's attempts before `id` at that node now. Such an attempt may hold the lock there,
    /// and the later one was then let in beside it, because both have the same owner.
    pub(super) async fn release_earlier_attempts(&self, node: usize, id: RequestId) -> Result<()> {
        for place in self.background.other_attempts(node, id) {
            Box::pin(self.try_release(place)).await?;
        }
        Ok(())
    }

    /// Waits for the answers that are still to come, and then sends each unconfirmed release once more. It does not retry,
    /// because a node that is down must not keep the process from ending.
    pub(crate) async fn flush(&self) {
        // A late answer may need a release. The limit only matters if the nodes are slow, or other clients keep them busy.
        self.env.timeout(2 * self.node_timeout, self.background.under_way.closed()).await;
        let places: Vec<Place> = self.background.releases().by_place.keys().copied().collect();
        for (node, ..) in &places {
            // Ask a node that has failed recently, too: it may be back, and this is the last attempt.
            self.node(*node).end_rest();
        }
        join_all(places.into_iter().map(|place| self.try_release(place))).await;
        // The stores of the nodes may have background work of their own, also for those releases.
        let stores = self.opened((0..self.node_count()).collect());
        join_all(stores.iter().map(|store| store.flush())).await;
    }

    async fn begin_release(self: &Arc<Self>, place: Place) {
        let give_up_at = self.env.now() + self.longest_ttl;
        if self.try_release(place).await.is_err() {
            self.executor.spawn(self.clone().repeat_release(place, give_up_at));
        }
    }

    async fn repeat_release(self: Arc<Self>, place: Place, give_up_at: Moment) {
        loop {
            self.env.sleep(self.env.jitter(2 * self.node_timeout)).await;
            if self.env.now() >= give_up_at || self.try_release(place).await.is_ok() {
                break;
            }
        }
        self.background.releases().by_place.remove(&place);
    }

    /// Sends a release, unless it is confirmed already. It fails only if sending it again may help.
    async fn try_release(&self, place @ (node, ..): Place) -> Result<()> {
        let Some((key, op)) = self.background.releases().by_place.get(&place).cloned() else { return Ok(()) };
        match self.apply_at(node, &key, &op).await {
            Err(error) if error.is_transient() => return Err(error),
            _ => self.background.releases().by_place.remove(&place),
        };
        Ok(())
    }
}
