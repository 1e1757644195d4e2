//! What the renewal task has to do, by time, and what is under way at each node of the store.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::base::env::Moment;
use crate::base::key::Key;
use crate::hold::hold::{NEVER, Renewal, SharedHold, State};
use crate::hold::renewal_task::pending_release::PendingRelease;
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
    /// How many releases are not answered yet, waiting or under way.
    pub(crate) pending_releases: usize,
    /// When the store has dropped all that they release by itself.
    pub(crate) releases_expire: Moment,
    /// When the task looks at the schedule next.
    pub(crate) wakes_at: Moment,
    pub(crate) task: Option<JoinHandle<()>>,
    /// Where the task runs.
    pub(crate) runtime: Option<Handle>,
    pub(crate) client_is_gone: bool,
}

#[derive(Debug, Default)]
struct Node {
    /// The renewals that are due: first those of holds that are suspect, then by deadline.
    renewals: BTreeMap<(bool, Moment, u64), Arc<SharedHold>>,
    releases: VecDeque<PendingRelease>,
    /// How many operations are under way, except those that take too long.
    under_way: usize,
    /// When an operation ended last.
    heard_at: Moment,
}

/// What to send to one node now.
pub(crate) struct Work {
    pub(crate) node: usize,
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
        self.update(hold, |_new| ()).1
    }

    /// Changes a hold, and moves it to where it belongs then. Returns that time as well.
    pub(crate) fn update<T>(&mut self, hold: &Arc<SharedHold>, change: impl FnOnce(&mut State) -> T) -> (T, Moment) {
        let mut state = hold.lock_state();
        self.holds.remove(&(state.look_at, hold.serial));
        let result = change(&mut state);
        state.look_at = state.next_look().unwrap_or(NEVER);
        if state.end.is_none() {
            self.holds.insert((state.look_at, hold.serial), hold.clone());
        } else {
            self.by_request.remove(&hold.id.without_attempt());
        }
        (result, state.look_at)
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
        let due: Vec<_> = soon.filter(|((at, _), hold)| *at <= now || may_be_early(hold, *at - now)).collect();
        let due: Vec<_> = due.into_iter().map(|(_, hold)| hold.clone()).collect();
        let mut over = Vec::new();
        for hold in due {
            let (is_suspect, deadline) = {
                let state = hold.lock_state();
                if state.user.accept_by().is_some() || state.deadline <= now {
                    drop(state);
                    over.push(hold);
                    continue;
                }
                (state.backoff.failures > 0, state.deadline)
            };
            self.update(&hold, |state| state.renew_at = NEVER);
            let node = self.nodes.entry(node_of(&hold.terms.key)).or_default();
            node.renewals.insert((!is_suspect, deadline, hold.serial), hold);
        }
        over
    }

    /// Takes the most urgent operations that are due at each node, until `window` operations are under way there.
    /// They count as under way from here on.
    pub(crate) fn next_work(&mut self, window: usize) -> Vec<Work> {
        self.nodes.retain(|_, node| node.under_way > 0 || !node.is_idle());
        let work = self.nodes.iter_mut().map(|(number, node)| node.next_work(*number, window));
        work.filter(|work| !work.renewals.is_empty() || !work.releases.is_empty()).collect()
    }

    /// Operations at a node are no longer under way, or have been for too long to count. `ended`: when they ended.
    pub(crate) fn make_room(&mut self, node: usize, operations: usize, ended: Option<Moment>) {
        let Some(node) = self.nodes.get_mut(&node) else { return };
        node.under_way -= operations;
        node.heard_at = ended.unwrap_or(node.heard_at);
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

    pub(crate) fn is_empty(&self) -> bool {
        self.holds.is_empty() && self.releases.is_empty() && self.nodes.values().all(Node::is_idle)
    }

    pub(crate) fn holds(&self) -> impl Iterator<Item = &Arc<SharedHold>> {
        self.holds.values()
    }

    pub(crate) fn find(&self, id: RequestId) -> Option<Arc<SharedHold>> {
        self.by_request.get(&id.without_attempt()).cloned()
    }

    /// Makes every renewal due that was under way: the runtime that would have seen the replies has ended.
    pub(crate) fn resume(&mut self, now: Moment) {
        let holds: Vec<_> = self.holds.values().cloned().collect();
        for hold in holds.iter().filter(|hold| hold.terms.renewal != Renewal::Off) {
            self.update(hold, |state| {
                if state.renew_at == NEVER && state.deadline < hold.terms.end(state.since) {
                    state.renew_at = now;
                }
            });
        }
    }

    /// How many holds there are, and the soonest of their deadlines.
    pub(crate) fn census(&self) -> (usize, Option<Moment>) {
        (self.holds.len(), self.holds.values().map(|hold| hold.lock_state().deadline).min())
    }
}

impl Node {
    fn is_idle(&self) -> bool {
        self.renewals.is_empty() && self.releases.is_empty()
    }

    fn next_work(&mut self, number: usize, window: usize) -> Work {
        let room = window.saturating_sub(self.under_way);
        let due = std::iter::from_fn(|| self.renewals.pop_first()).map(|(_, hold)| hold);
        // The others have ended meanwhile, or their users have renewed them.
        let is_due = |hold: &Arc<SharedHold>| {
            let state = hold.lock_state();
            state.end.is_none() && state.renew_at == NEVER
        };
        let renewals: Vec<_> = due.filter(is_due).take(room).collect();
        let releases: Vec<_> = self.releases.drain(..(room - renewals.len()).min(self.releases.len())).collect();
        self.under_way += renewals.len() + releases.len();
        Work { node: number, renewals, releases }
    }
}

/// Whether a hold may be renewed so much sooner than planned. A retry may not.
fn may_be_early(hold: &SharedHold, early: Duration) -> bool {
    let state = hold.lock_state();
    let is_renewal = state.user.accept_by().is_none() && state.look_at < state.deadline;
    is_renewal && state.backoff.failures == 0 && early <= hold.terms.renewed_early()
}
