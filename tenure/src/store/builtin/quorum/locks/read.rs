//! Reading a quorum: a lock as a majority has it, all names, and how the nodes are.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use serde::Serialize;

use super::acquire::SLOW;
use crate::base::error::{Cause, Result};
use crate::base::key::Key;
use crate::record::{Entry, Permits, Record, RequestId};
use crate::store::builtin::quorum::members::View;
use crate::store::builtin::quorum::members::stored::is_reserved;
use crate::store::builtin::quorum::node::{Trust, too_few};
use crate::store::builtin::quorum::voters::Voters;
use crate::store::builtin::quorum::{Inner, Quorum};
use crate::store::shared::{Snapshot, Store};

/// One node of a quorum, as this client sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct NodeStatus {
    /// Its name as a member.
    pub name: String,
    /// Whether it answers now.
    pub up: bool,
    /// Why it does not answer.
    pub error: Option<String>,
    /// Whether it has a vote. A node that was started or lost its data less than `longest_ttl` ago has none.
    pub votes: bool,
    #[serde(skip)]
    pub(crate) is_silent: bool,
}

impl Quorum {
    /// Asks each node whether it is there.
    ///
    /// # Cancel safety
    ///
    /// Nothing is left behind.
    pub async fn status(&self) -> Vec<NodeStatus> {
        let (inner, now) = (&self.0, self.0.env.wall());
        join_all(inner.view().nodes().into_iter().map(|node| async move {
            let error = inner.query(node, |store| async move { store.ping().await }).await.err();
            let is_silent = error.as_ref().is_some_and(|error| error.cause() == Cause::Silent);
            let error = error.map(|error| error.to_string());
            let votes = inner.trust(node, now, Duration::ZERO) > Trust::None;
            NodeStatus { name: inner.node(node).name.to_string(), up: error.is_none(), error, votes, is_silent }
        }))
        .await
    }
}

/// How long a node may take to list its locks. Redis looks at all its keys for that.
pub(crate) const SCAN_TIMEOUT: Duration = Duration::from_secs(20);

impl Inner {
    /// Asks all voters, and returns the answers if enough of them gave one. A node that failed lately is awaited for a moment
    /// only, once the others are enough.
    pub(crate) async fn ask_all<T, F: Future<Output = Result<T>>>(
        &self,
        voters: &Voters,
        query: impl Fn(Arc<dyn Store>) -> F,
    ) -> Result<Vec<(usize, T)>> {
        self.ask_all_within(self.node_timeout, voters, query).await
    }

    pub(crate) async fn ask_all_within<T, F: Future<Output = Result<T>>>(
        &self,
        node_timeout: Duration,
        voters: &Voters,
        query: impl Fn(Arc<dyn Store>) -> F,
    ) -> Result<Vec<(usize, T)>> {
        let query = &query;
        self.gather(voters, |node| async move {
            let limit = node_timeout.max(self.limit_at(node, || Permits::ALL));
            self.node(node).query(&self.env, limit, query).await
        })
        .await
    }

    /// The same for any way to ask a node that has a time limit.
    async fn gather<T, F: Future<Output = Result<T>>>(
        &self,
        voters: &Voters,
        ask: impl Fn(usize) -> F,
    ) -> Result<Vec<(usize, T)>> {
        let (answers, enough) = self.gather_any(voters, ask).await;
        enough.map(|()| answers)
    }

    /// The answers, however few, and an error if they are too few.
    pub(crate) async fn gather_any<T, F: Future<Output = Result<T>>>(
        &self,
        voters: &Voters,
        ask: impl Fn(usize) -> F,
    ) -> (Vec<(usize, T)>, Result<()>) {
        let nodes = voters.nodes();
        let mut awaited: BTreeSet<usize> = nodes.iter().copied().filter(|node| self.node(*node).is_well()).collect();
        let ask = |node: usize| {
            let answer = ask(node);
            async move { (node, answer.await) }
        };
        let mut pending: FuturesUnordered<_> = nodes.into_iter().map(ask).collect();
        let (mut answers, mut errors) = (Vec::new(), Vec::new());
        let are_enough = |answers: &[(usize, T)]| voters.agree(|node| answers.iter().any(|(other, _)| *other == node));
        loop {
            let next = match are_enough(&answers) {
                true if awaited.is_empty() => self.env.timeout(SLOW, pending.next()).await.flatten(),
                true => self.env.timeout(2 * self.node_timeout, pending.next()).await.flatten(),
                false => pending.next().await,
            };
            let Some((node, answer)) = next else { break };
            awaited.remove(&node);
            match answer {
                Ok(answer) => answers.push((node, answer)),
                Err(error) => errors.push((node, error)),
            }
        }
        answers.sort_by_key(|(node, _)| *node);
        let enough = if are_enough(&answers) { Ok(()) } else { Err(too_few("answered", voters, &errors)) };
        (answers, enough)
    }

    pub(crate) async fn read(&self, key: &Key) -> Result<Snapshot> {
        let (view, read) = (self.view(), |store: Arc<dyn Store>| async move { store.read(key).await });
        let voters = self.voters(&view, key, Permits::ALL);
        let snapshots =
            self.gather(&voters, |node| self.inspect(node, self.limit_at(node, || Permits::ALL), read)).await?;
        Ok(self.merge(&view, key, &snapshots))
    }

    /// Reads the keys that have the same nodes together.
    pub(crate) async fn read_many(&self, keys: &[Key]) -> Vec<Result<Snapshot>> {
        let (view, mut batches) = (self.view(), BTreeMap::<Vec<usize>, Vec<usize>>::new());
        for (place, key) in keys.iter().enumerate() {
            batches.entry(self.voters(&view, key, Permits::ALL).nodes()).or_default().push(place);
        }
        let batch =
            |places: &Vec<usize>| self.read_batch(&view, places.iter().map(|place| keys[*place].clone()).collect());
        let reads: Vec<_> = batches.values().map(batch).collect();
        let snapshots = join_all(reads).await.into_iter().flatten();
        batches.values().flatten().zip(snapshots).collect::<BTreeMap<_, _>>().into_values().collect()
    }

    async fn read_batch(&self, view: &View, keys: Vec<Key>) -> Vec<Result<Snapshot>> {
        let (voters, keys) = (self.voters(view, &keys[0], Permits::ALL), &keys);
        let read = |store: Arc<dyn Store>| async move {
            let snapshots = store.read_many(keys).await;
            // Other errors concern one lock, and not the node.
            let failure = snapshots.iter().find_map(|one| one.as_ref().err().filter(|error| error.is_transient()));
            failure.cloned().map_or(Ok(snapshots.into_iter()), Err)
        };
        let mut answers = match self.gather(&voters, |node| self.inspect(node, SCAN_TIMEOUT, read)).await {
            Ok(answers) => answers,
            Err(error) => return vec![Err(error); keys.len()],
        };
        let merge = |key: &Key| {
            let (mut snapshots, mut errors) = (Vec::new(), Vec::new());
            for (node, answer) in answers.iter_mut().filter_map(|(node, answers)| Some((*node, answers.next()?))) {
                match answer {
                    Ok(snapshot) => snapshots.push((node, snapshot)),
                    Err(error) => errors.push((node, error)),
                }
            }
            match voters.agree(|node| snapshots.iter().any(|(other, _)| *other == node)) {
                true => Ok(self.merge(view, key, &snapshots)),
                false => Err(too_few("answered", &voters, &errors)),
            }
        };
        keys.iter().map(merge).collect()
    }

    /// The record as the nodes have it together: holders that a majority has, and every waiter.
    fn merge(&self, view: &View, key: &Key, snapshots: &[(usize, Snapshot)]) -> Snapshot {
        let now = self.agreed_clock(snapshots.iter().map(|(_, snapshot)| snapshot.now));
        // A time on the agreed clock, from one on the clock of a node that said `then`.
        let moved = |time: u64, then: u64| {
            now.saturating_add(time.saturating_sub(then)).saturating_sub(then.saturating_sub(time))
        };
        let waiter = |entry: &Entry, then: u64| Entry {
            since: moved(entry.since, then),
            until: moved(entry.until, then),
            fence: 0,
            ..entry.clone()
        };
        let mut record = Record::default();
        let mut holders: BTreeMap<RequestId, Vec<(usize, &Entry, u64)>> = BTreeMap::new();
        let mut queue: BTreeMap<RequestId, Entry> = BTreeMap::new();
        for (node, Snapshot { record: one, now }) in snapshots {
            record.fence = record.fence.max(one.fence);
            record.expires = record.expires.max(if one.expires == 0 { 0 } else { moved(one.expires, *now) });
            if !one.is_empty() {
                record.limit = one.limit;
            }
            for entry in &one.holders {
                holders.entry(entry.id.without_attempt()).or_default().push((*node, entry, *now));
            }
            for entry in &one.queue {
                queue.entry(entry.id.without_attempt()).or_insert_with(|| waiter(entry, *now));
            }
        }
        let voters =
            self.voters(view, key, if record.limit == 0 { Permits::ALL } else { record.limit }).before_change();
        for (id, entries) in holders {
            let agreed = |value: fn(&Entry, u64) -> u64| {
                voters.agreed_value(|node| match entries.iter().find(|(other, ..)| *other == node) {
                    Some((_, entry, now)) => Some(value(entry, *now)),
                    // A node that did not answer may have it as well.
                    None => snapshots.iter().all(|(other, _)| *other != node).then_some(u64::MAX),
                })
            };
            let left = agreed(|entry, now| entry.until.saturating_sub(now));
            let held = agreed(|entry, now| now.saturating_sub(entry.since));
            let Some((_, entry, then)) = entries.iter().min_by_key(|(_, entry, _)| entry.fence) else { continue };
            if let (Some(left), Some(held)) = (left, held) {
                queue.remove(&id);
                let (since, until) = (now.saturating_sub(held), now.saturating_add(left));
                record.holders.push(Entry { since, until, ..(*entry).clone() });
            } else {
                // Too few nodes have granted it so far.
                queue.entry(id).or_insert_with(|| waiter(entry, *then));
            }
        }
        record.holders.sort_by_key(|entry| (entry.since, entry.fence));
        record.queue = queue.into_values().collect();
        record.queue.sort_by_key(|entry| entry.since);
        Snapshot { record, now }
    }

    pub(crate) async fn scan(&self) -> Result<Vec<Key>> {
        let scan = |store: Arc<dyn Store>| async move { store.scan().await };
        let names = self.gather(&self.voters_for_all_keys(), |node| self.inspect(node, SCAN_TIMEOUT, scan)).await?;
        let names: BTreeSet<Key> = names.into_iter().flat_map(|(_, names)| names).collect();
        Ok(names.into_iter().filter(|name| !is_reserved(name)).collect())
    }

    /// The names of the locks at each node.
    pub(crate) async fn scan_all(&self, voters: &Voters) -> Result<Vec<(usize, Vec<Key>)>> {
        self.ask_all_within(SCAN_TIMEOUT, voters, |store| async move { store.scan().await }).await
    }

    pub(crate) async fn ping(&self) -> Result<()> {
        self.ask_all(&self.voters_for_all_keys(), |store| async move { store.ping().await }).await.map(drop)
    }
}
