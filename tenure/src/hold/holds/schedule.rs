//! What the renewal task has to do, by time, and what is under way at each node of the store.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::releasing::PendingRelease;
use crate::base::env::{Executor, Moment, NEVER};
use crate::base::key::Key;
use crate::hold::hold::SharedHold;
use crate::hold::state::{Decision, Event, State};
use crate::record::RequestId;

/// What is due within this time may be done together with what is due now.
const TOGETHER: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct Schedule {
    /// Every hold, by when to look at it.
    holds: BTreeMap<(Moment, u64), Arc<SharedHold>>,
    /// The same holds by request. The nodes of a quorum know a request by ids that differ in the first bytes.
    by_request: HashMap<RequestId, Arc<SharedHold>>,
    releases: BTreeMap<(Moment, u64), PendingRelease>,
    /// What is due at each node, by [`Store::node_of`](crate::store::Store::node_of).
    nodes: BTreeMap<usize, Node>,
    last_serial: u64,
    /// The last request that was wanted before its hold was known here: the notification can overtake the grant.
    pub(super) wanted_early: Option<RequestId>,
    /// How many releases are not answered yet, waiting or under way.
    pub(crate) pending_releases: usize,
    /// When the store has dropped all that they release by itself.
    pub(crate) releases_expire: Moment,
    /// When the task looks at the schedule next.
    pub(crate) wakes_at: Moment,
    pub(super) task: Option<Running>,
    pub(super) client_is_gone: bool,
}

/// The renewal task, and where it runs.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) handle: JoinHandle<()>,
    pub(super) executor: Executor,
    pub(super) runtime: Handle,
}

#[derive(Debug, Default)]
struct Node {
    /// The retries and the other renewals that are due, by deadline.
    renewals: [BTreeMap<(Moment, u64), Arc<SharedHold>>; 2],
    releases: VecDeque<PendingRelease>,
    /// How many operations of each [`Kind`] are under way, except those that take too long.
    under_way: [usize; 3],
    /// When an operation ended last.
    heard_at: Moment,
}

/// Each kind of operation has a window of its own, so that releases and retries never keep renewals from being sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The renewals of holds that are suspect.
    Retries,
    Renewals,
    Releases,
}

/// What to send to one node now.
pub(crate) struct Work {
    pub(crate) node: usize,
    pub(crate) retries: Vec<Arc<SharedHold>>,
    pub(crate) renewals: Vec<Arc<SharedHold>>,
    pub(crate) releases: Vec<PendingRelease>,
}

impl Schedule {
    pub(crate) fn next_serial(&mut self) -> u64 {
        self.last_serial += 1;
        self.last_serial
    }

    /// Adds a new hold. Returns when to look at it.
    pub(crate) fn add(&mut self, hold: &Arc<SharedHold>) -> Moment {
        self.by_request.insert(hold.id.without_attempt(), hold.clone());
        let look = hold.read(State::next_look).unwrap_or(NEVER);
        self.holds.insert((look, hold.serial), hold.clone());
        look
    }

    /// Has a hold handle an event, and moves it to where it belongs then. Returns that time with the decision.
    pub(super) fn handle(
        &mut self,
        hold: &Arc<SharedHold>,
        event: Event<'_>,
        now: Moment,
    ) -> (Option<Decision>, Moment) {
        let (before, decision, after) =
            hold.change(|state| (state.next_look(), state.handle(event, &hold.terms, now), state.next_look()));
        // A guard without a lock has no entry.
        let entry = before.filter(|_| before != after).and_then(|look| self.holds.remove(&(look, hold.serial)));
        match (entry, after) {
            (Some(entry), Some(look)) => _ = self.holds.insert((look, hold.serial), entry),
            (Some(_), None) => _ = self.by_request.remove(&hold.id.without_attempt()),
            (None, _) => {}
        }
        (decision, after.unwrap_or(NEVER))
    }

    pub(crate) fn add_release(&mut self, due: Moment, release: PendingRelease) {
        let serial = self.next_serial();
        self.releases.insert((due, serial), release);
    }

    /// Moves what is due to its node. Returns the holds whose time has passed.
    ///
    /// A renewal that is due soon waits until another one is due. Otherwise renewals would be sent in ones and twos,
    /// whenever the task wakes.
    pub(crate) fn take_due(&mut self, now: Moment, node_of: impl Fn(&Key) -> usize) -> Vec<Arc<SharedHold>> {
        while let Some(entry) = self.releases.first_entry().filter(|entry| entry.key().0 <= now) {
            let release = entry.remove();
            self.nodes.entry(node_of(&release.terms.key)).or_default().releases.push_back(release);
        }
        if self.holds.first_key_value().is_none_or(|((at, _), _)| *at > now) {
            return Vec::new();
        }
        let soon = self.holds.range(..=(now + TOGETHER, u64::MAX));
        let due = soon.filter(|((at, _), hold)| *at <= now || may_be_early(hold, *at, now));
        let due: Vec<_> = due.map(|(_, hold)| hold.clone()).collect();
        let mut over = Vec::new();
        for hold in due {
            if !hold.read(|state| state.is_renewed_at(now)) {
                over.push(hold);
                continue;
            }
            self.handle(&hold, Event::RenewalDue, now);
            let (is_suspect, deadline) = hold.read(|state| (state.failures() > 0, state.deadline()));
            let node = self.nodes.entry(node_of(&hold.terms.key)).or_default();
            let kind = if is_suspect { Kind::Retries } else { Kind::Renewals };
            node.renewals[kind as usize].insert((deadline, hold.serial), hold);
        }
        over
    }

    /// Takes the most urgent operations that are due at each node, until `window` of each kind are under way there.
    /// They count as under way from here on.
    pub(crate) fn next_work(&mut self, window: usize) -> Vec<Work> {
        self.nodes.retain(|_, node| node.under_way != [0; 3] || !node.is_idle());
        let work = self.nodes.iter_mut().map(|(number, node)| node.next_work(*number, window));
        work.filter(|work| work.retries.len() + work.renewals.len() + work.releases.len() > 0).collect()
    }

    /// Operations at a node are no longer under way, or have been for too long to count. `ended`: when they ended.
    pub(super) fn make_room(&mut self, node: usize, kind: Kind, operations: usize, ended: Option<Moment>) {
        let Some(node) = self.nodes.get_mut(&node) else { return };
        // A task that was replaced ends its operations after `resume` has forgotten them.
        node.under_way[kind as usize] = node.under_way[kind as usize].saturating_sub(operations);
        node.heard_at = ended.unwrap_or(node.heard_at);
    }

    /// The nodes at which a renewal still waits for room, although two fifths of its ttl have passed.
    pub(super) fn behind(&self, now: Moment) -> Vec<usize> {
        let is_behind = |node: &Node| {
            let first = node.renewals[Kind::Renewals as usize].first_key_value();
            first.is_some_and(|((deadline, _), hold)| *deadline - now < hold.terms.ttl * 3 / 5)
        };
        self.nodes.iter().filter(|(_, node)| is_behind(node)).map(|(number, _)| *number).collect()
    }

    pub(crate) fn heard_at(&self, node: usize) -> Moment {
        self.nodes.get(&node).map_or(Moment::default(), |node| node.heard_at)
    }

    /// When something is due next.
    pub(crate) fn next_due(&self) -> Moment {
        let (hold, release) = (self.holds.first_key_value(), self.releases.first_key_value());
        let (hold, release) = (hold.map_or(NEVER, |((at, _), _)| *at), release.map_or(NEVER, |((at, _), _)| *at));
        hold.min(release)
    }

    /// Until when the renewal task has nothing to do. `None` if it never will have, and ends.
    pub(crate) fn plan_sleep(&mut self, is_idle: bool, now: Moment) -> Option<Moment> {
        let is_empty = self.holds.is_empty() && self.releases.is_empty() && self.nodes.values().all(Node::is_idle);
        if self.client_is_gone && is_empty && is_idle {
            self.task = None;
            return None;
        }
        // If a hold ended before its renewal, the time planned for that stays. Then the next hold, which is renewed
        // later, does not have to wake the task.
        let due = self.next_due();
        self.wakes_at = if self.wakes_at > now { due.min(self.wakes_at) } else { due };
        Some(self.wakes_at)
    }

    pub(crate) fn holds(&self) -> impl ExactSizeIterator<Item = &Arc<SharedHold>> {
        self.holds.values()
    }

    pub(crate) fn find(&self, id: RequestId) -> Option<Arc<SharedHold>> {
        self.by_request.get(&id.without_attempt()).cloned()
    }

    /// Makes every renewal due that was under way: the task that would have seen the replies has ended.
    pub(crate) fn resume(&mut self, now: Moment) {
        self.nodes.values_mut().for_each(|node| node.under_way = [0; 3]);
        let holds: Vec<_> = self.holds.values().cloned().collect();
        holds.iter().for_each(|hold| _ = self.handle(hold, Event::Interrupted, now));
    }
}

impl Node {
    fn is_idle(&self) -> bool {
        self.renewals.iter().all(BTreeMap::is_empty) && self.releases.is_empty()
    }

    fn next_work(&mut self, number: usize, window: usize) -> Work {
        let room = self.under_way.map(|count| window.saturating_sub(count));
        let [retries, renewals] = [Kind::Retries as usize, Kind::Renewals as usize].map(|kind| {
            let due = std::iter::from_fn(|| self.renewals[kind].pop_first()).map(|(_, hold)| hold);
            let due: Vec<_> = due.filter(|hold| hold.read(State::awaits_renewal)).take(room[kind]).collect();
            self.under_way[kind] += due.len();
            due
        });
        let releases: Vec<_> = self.releases.drain(..room[Kind::Releases as usize].min(self.releases.len())).collect();
        self.under_way[Kind::Releases as usize] += releases.len();
        Work { node: number, retries, renewals, releases }
    }
}

/// Whether a renewal that is planned for `look` may be sent now already. A retry may not.
fn may_be_early(hold: &SharedHold, look: Moment, now: Moment) -> bool {
    look - now <= hold.terms.renewed_early() && hold.read(|state| state.is_renewed_at(look) && state.failures() == 0)
}
