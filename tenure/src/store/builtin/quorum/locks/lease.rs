//! Leases, and other holds of which this process cannot know that they last: only a majority vouches for them.
//!
//! A guard knows that its hold has not expired, so one node that still has the hold is enough to restore it at the others. A ticket
//! has no deadline, and anybody who has it may have released the lease. So each operation on a lease begins by reading the nodes.
//!
//! | the nodes that have a vote | the lease | the operation |
//! | --- | --- | --- |
//! | a majority has it | lasts | goes on, and the other nodes take the lease in |
//! | so many lack it that the rest is no majority | has ended, if a second survey agrees | says so, and changes nothing |
//! | neither | may last | fails, and can be repeated |
//!
//! A survey is no snapshot. Each node answers at another moment, and others with the ticket work on the lease meanwhile. So only
//! a caller who asks for a release removes a lease from a node.
//!
//! While the members change, the old ones vouch, because the new ones have not heard of earlier leases.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use super::acquire::SLOW;
use super::requests::State;
use super::votes::Vote;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Acquire, Entry, Micros, Op, Outcome, Permits, Renew, Reply, RequestId, Role};
use crate::store::builtin::quorum::Inner;
use crate::store::builtin::quorum::members::View;
use crate::store::builtin::quorum::node::{Trust, too_few, with_reasons};
use crate::store::builtin::quorum::voters::Voters;
use crate::store::shared::Snapshot;

/// What the nodes have of one request.
pub(super) struct Survey {
    /// The members that were asked.
    pub(crate) view: Arc<View>,
    /// The nodes that vouch.
    voters: Voters,
    /// By the number of each node that answered.
    pub(super) seen: BTreeMap<usize, Seen>,
    errors: Vec<(usize, Error)>,
}

/// What one node has of it.
pub(super) struct Seen {
    /// The request's attempts there, the latest one last. An earlier one stays until its release arrives.
    pub(super) entries: Vec<Entry>,
    /// For how long the node holds the lock for it, if it does.
    pub(super) left: Option<Micros>,
    has_vote: bool,
    limit: u32,
    now: Micros,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// A majority holds the lock for so long.
    Lasts(Duration),
    Ended,
    Unknown,
}

impl Survey {
    pub(super) fn verdict(&self) -> Verdict {
        self.verdict_of(&self.voters)
    }

    fn verdict_of(&self, voters: &Voters) -> Verdict {
        let voter = |node: usize| self.seen.get(&node).filter(|seen| seen.has_vote);
        if let Some(left) = voters.agreed_value(|node| voter(node)?.left) {
            return Verdict::Lasts(Duration::from_micros(left));
        }
        // A node without a vote may have forgotten the lease. That makes no difference if no other node has it either.
        let is_nowhere = voters.nodes().iter().all(|node| self.lacks(*node));
        let may_last = voters.agree(|node| voter(node).is_none_or(|seen| seen.left.is_some()));
        if may_last && !is_nowhere { Verdict::Unknown } else { Verdict::Ended }
    }

    /// Whether the request holds the lock or waits for it.
    pub(super) fn role(&self) -> Role {
        match self.verdict() {
            Verdict::Lasts(_) => Role::Holder,
            _ if self.entries().any(|entry| entry.fence == 0) => Role::Waiter,
            _ => Role::None,
        }
    }

    /// Takes in the answers to a release, which are later than the survey.
    pub(super) fn update(&mut self, votes: &[Vote]) {
        let had_ended = self.verdict() == Verdict::Ended;
        self.seen.retain(|node, seen| {
            match votes[*node].was() {
                Some(Role::Holder) => seen.left = seen.left.or(Some(0)),
                // It has expired since, or somebody else has released it.
                Some(_) => seen.left = None,
                // A node that lacked the lease may have taken it in since.
                None => return had_ended || seen.left.is_some(),
            }
            true
        });
    }

    fn lacks(&self, node: usize) -> bool {
        self.seen.get(&node).is_some_and(|seen| seen.left.is_none())
    }

    /// The longest time for which any node holds the lock for it.
    pub(super) fn longest(&self) -> Duration {
        Duration::from_micros(self.seen.values().filter_map(|seen| seen.left).max().unwrap_or(0))
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.seen.values().flat_map(|seen| &seen.entries)
    }

    /// The number of permits that the request's lock has.
    fn limit(&self) -> u32 {
        self.seen.values().find(|seen| !seen.entries.is_empty()).map_or(Permits::ALL, |seen| seen.limit)
    }
}

impl Inner {
    /// Makes a hold of this process a lease, and waits until the other nodes were asked for it: the process may end right away.
    pub(crate) async fn hand_over(&self, id: RequestId) {
        self.requests().get(id).into_iter().for_each(|request| request.is_lease = true);
        self.completed(id).await;
    }

    /// Waits a moment for the nodes that take a hold in after its grant or renewal.
    pub(super) async fn completed(&self, id: RequestId) {
        let completing =
            self.requests().get(id).and_then(|request| Some((request.completing.take()?, request.held_until)));
        if let Some((completing, until)) = completing {
            self.env.timeout(self.wait_for_others(until - self.env.now()), completing).await;
        }
    }

    /// How long an operation waits for nodes that it can do without, if the lease has that much time left.
    fn wait_for_others(&self, left: Duration) -> Duration {
        (left / 20).max(SLOW).min(2 * self.node_timeout)
    }

    /// The members, if a majority vouches for the hold. If it has ended, the reply that says so. `fence` is the one that the
    /// caller has.
    pub(super) async fn vouch(
        self: &Arc<Self>,
        key: &Key,
        id: RequestId,
        fence: u64,
    ) -> Result<Result<Arc<View>, Reply>> {
        let survey = self.survey(key, id).await?;
        match survey.verdict() {
            Verdict::Lasts(_) => {
                // A node that took the lease in after other grants has it under a later fence. In the end all nodes may.
                let is_earlier = survey.entries().any(|entry| entry.fence > fence);
                let is_known = survey.entries().any(|entry| entry.fence == fence);
                if let Some(request) = self.requests().get(id).filter(|one| is_known || (is_earlier && one.fence == 0))
                {
                    request.fence = request.fence.max(fence);
                }
                Ok(Ok(survey.view))
            }
            Verdict::Ended => {
                // What is left of a lease has to expire. A copy that is still under way may give it a majority again, and a
                // release from here would then end a lease that somebody has just extended.
                let is_guard = self.requests().get(id).is_some_and(|request| !request.is_lease);
                if is_guard {
                    self.requests().get(id).into_iter().for_each(|request| request.is_over = true);
                    self.give_up_now(key, id).await;
                    self.requests().remove(id);
                }
                let now = self.agreed_clock(survey.seen.values().map(|seen| seen.now));
                Ok(Err(Reply { outcome: Outcome::NotHeld { was: survey.role() }, now }))
            }
            Verdict::Unknown => {
                let what = "too few nodes of the quorum can say whether the lock is still held. Try again when more of them are up";
                Err(with_reasons(what, &self.doubts(&survey)))
            }
        }
    }

    /// Why each node does not vouch.
    pub(super) fn doubts(&self, survey: &Survey) -> Vec<Error> {
        let doubt = |(node, seen): (&usize, &Seen)| match seen {
            Seen { has_vote: false, .. } => Some(self.has_no_vote(*node)),
            Seen { left: None, .. } => Some(self.node(*node).objection("does not hold it")),
            _ => None,
        };
        survey.errors.iter().map(|(_, error)| error.clone()).chain(survey.seen.iter().filter_map(doubt)).collect()
    }

    /// For how long a majority vouches for a lease that those nodes lack; `None` also while none of them answers.
    pub(super) async fn vouch_to(self: &Arc<Self>, key: &Key, id: RequestId, lacking: &[usize]) -> Option<Duration> {
        join_all(lacking.iter().map(|node| self.record_at(*node, key))).await.into_iter().find_map(Result::ok)?;
        let asked = self.env.now();
        let Verdict::Lasts(left) = self.survey_once(key, id).await.ok()?.verdict() else { return None };
        left.checked_sub(self.env.now() - asked)
    }

    /// Reads what the nodes have of a request, and notes it for the next operations.
    ///
    /// A lease can move while the nodes are read: a node that has answered takes it in, and it expires at a node that answers
    /// later. Both seem to lack it, although a majority had it all the time. So a node only counts against the lease if it lacks
    /// it in two surveys, one after the other. Such nodes all lacked it at the moment between the two.
    pub(super) async fn survey(self: &Arc<Self>, key: &Key, id: RequestId) -> Result<Survey> {
        let first = self.survey_once(key, id).await?;
        if first.verdict() != Verdict::Ended {
            return Ok(first);
        }
        let mut second = self.survey_once(key, id).await?;
        if second.verdict() == Verdict::Ended {
            second.seen.retain(|node, seen| seen.left.is_some() || first.lacks(*node));
        }
        Ok(second)
    }

    /// Reads each node once. That can show that a lease lasts, but not that it has ended.
    async fn survey_once(self: &Arc<Self>, key: &Key, id: RequestId) -> Result<Survey> {
        let mut view = self.fresh_view().await?;
        loop {
            let survey = self.read_entries(view, key, id).await;
            // If the change has ended, others renew and release the lease without the old members.
            let is_agreed = |survey: &Survey| {
                let all = self.voters(&survey.view, key, survey.limit());
                matches!(survey.verdict_of(&all), Verdict::Lasts(_))
            };
            if survey.view.is_changing() && !is_agreed(&survey) {
                view = self.read_members(Duration::ZERO).await?;
                if view.membership != survey.view.membership {
                    continue;
                }
            }
            let voters = self.voters(&survey.view, key, Permits::ALL).before_change();
            if !voters.agree(|node| survey.seen.contains_key(&node)) {
                return Err(too_few("answered", &voters, &survey.errors));
            }
            self.take_over(id, &survey);
            return Ok(survey);
        }
    }

    async fn read_entries(&self, view: Arc<View>, key: &Key, id: RequestId) -> Survey {
        let voters = self.voters(&view, key, self.limit_of(id));
        self.insist(&voters);
        let mut silent = voters.nodes();
        let read = |node: usize| async move { (node, self.readable_record_at(node, key, id).await) };
        let mut pending: FuturesUnordered<_> = silent.iter().copied().map(read).collect();
        let mut survey = Survey { view, voters: voters.before_change(), seen: BTreeMap::new(), errors: Vec::new() };
        loop {
            let limit = match survey.verdict() {
                _ if !voters.agree(|node| survey.seen.contains_key(&node)) => None,
                Verdict::Unknown => None,
                _ if !silent.iter().any(|node| self.node(*node).is_well()) => Some(SLOW),
                Verdict::Lasts(left) => Some(self.wait_for_others(left)),
                Verdict::Ended => None,
            };
            let answer = match limit {
                Some(limit) => self.env.timeout(limit, pending.next()).await.flatten(),
                None => pending.next().await,
            };
            let Some((node, snapshot)) = answer else { return survey };
            silent.retain(|other| *other != node);
            match snapshot {
                Ok(snapshot) => _ = survey.seen.insert(node, self.seen(node, id, snapshot)),
                Err(error) => survey.errors.push((node, error)),
            }
            survey.voters = self.voters(&survey.view, key, survey.limit()).before_change();
        }
    }

    /// After an older `tenure migrate`, Postgres cannot read a lock with several holders until its next operation. So this makes one
    /// that changes nothing.
    async fn readable_record_at(&self, node: usize, key: &Key, id: RequestId) -> Result<Snapshot> {
        match self.record_at(node, key).await {
            Err(error) if error.kind() == ErrorKind::Missing => {
                self.apply_at(node, key, &Op::Renew(Renew { id, ttl: Duration::from_micros(1), fence: 0 })).await?;
                self.record_at(node, key).await
            }
            read => read,
        }
    }

    fn seen(&self, node: usize, id: RequestId, Snapshot { record, now }: Snapshot) -> Seen {
        let is_same = |entry: &Entry| entry.id.without_attempt() == id.without_attempt();
        let mut entries: Vec<Entry> = record.holders.into_iter().chain(record.queue).filter(is_same).collect();
        entries.sort_by_key(|entry| entry.id.attempts_after(id));
        let left = entries.last().filter(|entry| entry.fence > 0).map(|entry| entry.until.saturating_sub(now));
        Seen { entries, left, has_vote: self.trust(node, now, Duration::ZERO) > Trust::None, limit: record.limit, now }
    }

    /// Notes what a request asked for, and its id at each node. Other processes may have made it, or asked nodes for it.
    fn take_over(&self, id: RequestId, survey: &Survey) {
        let mut requests = self.requests();
        let request = requests.entry(id, self.env.now(), self.longest_ttl);
        request.is_lease |= request.acquire.is_none();
        for (node, seen) in &survey.seen {
            let Some(entry) = seen.entries.last() else {
                request.mark_absent(*node);
                continue;
            };
            request.take_over(*node, entry.id, if entry.fence > 0 { State::Holder } else { State::Waiter });
            let Ok(permits) = Permits::new(entry.permits, seen.limit) else { continue };
            request.acquire.get_or_insert_with(|| Acquire {
                id,
                permits,
                ttl: survey.longest(),
                queue_ttl: Duration::ZERO,
                owner: entry.owner.clone(),
                // It was granted before.
                owner_limit: u32::MAX,
                retention: self.retention,
                meta: entry.meta.clone(),
                fence: 0,
            });
        }
    }
}
