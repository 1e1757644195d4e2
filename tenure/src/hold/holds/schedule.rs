//! The renewal task's schedule, and its in-flight operations for each of the store's nodes.
//!
//! A due operation waits in its [`Node`] until it fits within the concurrency limit for its [`Kind`].

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::pending_release::PendingRelease;
use crate::base::env::{Executor, Moment, NEVER};
use crate::base::key::{Key, KnownHash};
use crate::hold::hold::SharedHold;
use crate::hold::state::{Decision, Event, State};
use crate::record::RequestId;

/// Renewals that are due within this time may be batched with those that are due now.
const TOGETHER: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct Schedule {
    /// Every hold, ordered by its next look.
    holds: BTreeMap<ByTime, Arc<SharedHold>>,
    /// The same holds, by request.
    by_request: HashMap<OwnId, Arc<SharedHold>, BuildHasherDefault<KnownHash>>,
    /// The releases waiting for the renewal task, ordered by when they're due.
    releases: BTreeMap<ByTime, PendingRelease>,
    /// The operations that are due at each node, by [`Store::node_of`](crate::store::Store::node_of).
    nodes: BTreeMap<usize, Node>,
    last_serial: u64,
    /// The last request that was wanted before its hold was registered, since a notification can overtake the grant.
    pub(super) wanted_early: Option<RequestId>,
    /// The number of unanswered releases, whether waiting or in flight.
    pub(crate) pending_releases: usize,
    /// By this time, everything that those releases are for has expired in the store anyway.
    pub(crate) wait_for_releases_until: Moment,
    /// When the task next checks the schedule.
    pub(crate) wakes_at: Moment,
    pub(super) task: Option<Running>,
    pub(super) client_is_gone: bool,
    was_overloaded: bool,
}

/// A map key that sorts by time. The serial number breaks ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ByTime {
    time: Moment,
    serial: u64,
}

/// The renewal task, and where it runs.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) handle: JoinHandle<()>,
    pub(super) executor: Executor,
    pub(super) runtime: Handle,
}

/// The operations that are due at one node and waiting for capacity.
#[derive(Debug, Default)]
struct Node {
    /// Suspect holds, by deadline.
    retries: BTreeMap<ByTime, Arc<SharedHold>>,
    /// The other holds whose renewal is due, by deadline.
    renewals: BTreeMap<ByTime, Arc<SharedHold>>,
    releases: VecDeque<PendingRelease>,
    under_way: UnderWay,
    /// When the last operation finished.
    last_ended_at: Moment,
    /// Since when the node has been continuously [behind](Self::is_behind), with no failures.
    behind_since: Option<Moment>,
}

/// The number of in-flight operations of each [`Kind`] at a node, excluding those that are taking too long.
#[derive(Debug, Default)]
struct UnderWay {
    retries: usize,
    renewals: usize,
    releases: usize,
}

/// Each kind has its own concurrency limit, so that releases and retries never starve renewals.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Renewals of suspect holds.
    Retries,
    Renewals,
    Releases,
}

/// The operations to send to one node now.
pub(crate) struct Work {
    pub(crate) node: usize,
    pub(crate) retries: Vec<Arc<SharedHold>>,
    pub(crate) renewals: Vec<Arc<SharedHold>>,
    pub(crate) releases: Vec<PendingRelease>,
}

pub(super) struct Handled {
    pub(super) decision: Option<Decision>,
    /// When the renewal task has to look at the hold next; [`NEVER`] if the hold has ended.
    pub(super) due: Moment,
}

/// What the renewal task does once it has sent everything that's due.
pub(crate) enum NextStep {
    SleepUntil(Moment),
    /// There will never be any more work.
    End,
}

/// The ID of one of this client's requests. It's random, so it needs no hashing.
#[derive(Debug, PartialEq, Eq)]
struct OwnId(RequestId);

impl OwnId {
    /// A request's IDs on the nodes of a quorum differ in their first bytes.
    fn of(id: RequestId) -> Self {
        Self(id.without_attempt())
    }
}

impl Hash for OwnId {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.0.bits() as u64);
    }
}

impl Schedule {
    pub(crate) fn next_serial(&mut self) -> u64 {
        self.last_serial += 1;
        self.last_serial
    }

    /// Adds a new hold, and returns the time of its first look.
    pub(crate) fn add(&mut self, hold: &Arc<SharedHold>) -> Moment {
        self.by_request.insert(OwnId::of(hold.id), hold.clone());
        let look = hold.read(State::next_look).unwrap_or(NEVER);
        self.holds.insert(ByTime { time: look, serial: hold.serial }, hold.clone());
        look
    }

    /// Delivers an event to a hold, and reschedules the hold for its next look.
    pub(super) fn handle(&mut self, hold: &Arc<SharedHold>, event: Event<'_>, now: Moment) -> Handled {
        let (old_look, decision, new_look) = hold.change(|state| {
            let old_look = state.next_look();
            let decision = state.handle(event, &hold.terms, now);
            (old_look, decision, state.next_look())
        });

        // With no `old_look`, the hold had already ended and left the schedule.
        if old_look != new_look
            && let Some(old_look) = old_look
        {
            self.move_hold(hold, old_look, new_look);
        }
        Handled { decision, due: new_look.unwrap_or(NEVER) }
    }

    /// Reschedules a hold, or removes it if there's no `new_look` because it has ended.
    fn move_hold(&mut self, hold: &SharedHold, old_look: Moment, new_look: Option<Moment>) {
        let entry = self.holds.remove(&ByTime { time: old_look, serial: hold.serial });
        // An unlocked guard's hold isn't in the schedule.
        let Some(entry) = entry else { return };
        if let Some(new_look) = new_look {
            self.holds.insert(ByTime { time: new_look, serial: hold.serial }, entry);
        } else {
            self.by_request.remove(&OwnId::of(hold.id));
        }
    }

    pub(crate) fn add_release(&mut self, due: Moment, release: PendingRelease) {
        let serial = self.next_serial();
        self.releases.insert(ByTime { time: due, serial }, release);
    }

    /// Queues due releases and renewals at their nodes. Returns the expired holds, which the caller must end.
    pub(crate) fn queue_due_work_and_take_expired(
        &mut self,
        now: Moment,
        node_of: impl Fn(&Key) -> usize,
    ) -> Vec<Arc<SharedHold>> {
        while let Some(first) = self.releases.first_entry()
            && first.key().time <= now
        {
            let release = first.remove();
            let node = self.nodes.entry(node_of(&release.terms.key)).or_default();
            node.releases.push_back(release);
        }

        let mut expired = Vec::new();
        for hold in self.due_holds(now) {
            let is_time_over = !hold.read(|state| state.is_renewable_at(now));
            if is_time_over {
                expired.push(hold);
                continue;
            }

            // The hold stays in `holds`, and this event moves its next look to its deadline.
            self.handle(&hold, Event::RenewalDue, now);
            let (failures, deadline) = hold.read(|state| (state.failures(), state.deadline()));
            let node = self.nodes.entry(node_of(&hold.terms.key)).or_default();
            let is_suspect = failures > 0;
            let waiting = if is_suspect { &mut node.retries } else { &mut node.renewals };
            waiting.insert(ByTime { time: deadline, serial: hold.serial }, hold);
        }
        expired
    }

    /// Returns the holds that are due. If there are any, adds those that will be due soon, to make larger batches.
    fn due_holds(&self, now: Moment) -> Vec<Arc<SharedHold>> {
        let mut due = Vec::new();
        // Without this check, the task would send a tiny batch whenever it wakes, for example for a reply.
        let is_any_hold_due = first_time(&self.holds) <= now;
        if !is_any_hold_due {
            return due;
        }

        let soon = ByTime { time: now + TOGETHER, serial: u64::MAX };
        for (look, hold) in self.holds.range(..=soon) {
            if look.time <= now || may_be_early(hold, look.time, now) {
                due.push(hold.clone());
            }
        }
        due
    }

    /// Takes each node's most urgent operations and counts them as in flight, up to `window` of each kind.
    pub(crate) fn take_work_and_reserve_room(&mut self, window: usize) -> Vec<Work> {
        self.nodes.retain(|_, node| node.has_work_under_way() || node.has_work_due());

        let mut all_work = Vec::new();
        for (number, node) in &mut self.nodes {
            let work = node.take_work(*number, window);
            if !work.is_empty() {
                all_work.push(work);
            }
        }
        all_work
    }

    /// Stops counting operations as in flight, because they have finished or are taking too long.
    pub(super) fn free_room(&mut self, node: usize, kind: Kind, operations: usize) {
        let Some(node) = self.nodes.get_mut(&node) else { return };
        let under_way = match kind {
            Kind::Retries => &mut node.under_way.retries,
            Kind::Renewals => &mut node.under_way.renewals,
            Kind::Releases => &mut node.under_way.releases,
        };
        // The count may be lower than `operations`: `recover_from_ended_task` resets it, and the old task's operations
        // may end later.
        *under_way = under_way.saturating_sub(operations);
    }

    /// Returns the nodes where a renewal is still waiting for capacity after two fifths of its TTL.
    pub(super) fn nodes_behind(&self, now: Moment) -> Vec<usize> {
        self.nodes.iter().filter(|(_, node)| node.is_behind(now)).map(|(number, _)| *number).collect()
    }

    /// Returns `true` the first time that a node stays behind for a fifth of a TTL even though it's still responding.
    pub(super) fn note_first_overload(&mut self, has_store_failed: bool, now: Moment) -> bool {
        if self.was_overloaded {
            return false;
        }
        for node in self.nodes.values_mut() {
            match node.renewals.first_key_value() {
                Some((_, hold)) if node.is_behind(now) && !has_store_failed => {
                    let behind_since = *node.behind_since.get_or_insert(now);
                    self.was_overloaded |= node.last_ended_at >= behind_since + hold.terms.ttl / 5;
                }
                _ => node.behind_since = None,
            }
        }
        self.was_overloaded
    }

    pub(crate) fn last_ended_at(&self, node: usize) -> Moment {
        self.nodes.get(&node).map_or(Moment::default(), |node| node.last_ended_at)
    }

    pub(super) fn set_last_ended_at(&mut self, node: usize, now: Moment) {
        if let Some(node) = self.nodes.get_mut(&node) {
            node.last_ended_at = now;
        }
    }

    pub(crate) fn next_due(&self) -> Moment {
        first_time(&self.holds).min(first_time(&self.releases))
    }

    /// Decides whether the renewal task sleeps or exits. `is_task_idle` means that it isn't awaiting any replies.
    pub(crate) fn plan_sleep(&mut self, is_task_idle: bool, now: Moment) -> NextStep {
        if self.client_is_gone && is_task_idle && self.is_empty() {
            self.task = None;
            return NextStep::End;
        }

        let due = self.next_due();
        // Never postpone a future `wakes_at`: the earlier it is, the fewer new holds have to wake the task.
        let is_planned_time_ahead = self.wakes_at > now;
        self.wakes_at = if is_planned_time_ahead { due.min(self.wakes_at) } else { due };
        NextStep::SleepUntil(self.wakes_at)
    }

    fn is_empty(&self) -> bool {
        let has_work_due = self.nodes.values().any(Node::has_work_due);
        self.holds.is_empty() && self.releases.is_empty() && !has_work_due
    }

    pub(crate) fn holds(&self) -> impl ExactSizeIterator<Item = &Arc<SharedHold>> {
        self.holds.values()
    }

    pub(crate) fn find(&self, id: RequestId) -> Option<Arc<SharedHold>> {
        self.by_request.get(&OwnId::of(id)).cloned()
    }

    /// Forgets the in-flight operations and makes their renewals due again. Call this when the renewal task that would
    /// have received the replies has stopped or panicked.
    pub(crate) fn recover_from_ended_task(&mut self, now: Moment) {
        for node in self.nodes.values_mut() {
            node.under_way = UnderWay::default();
        }

        let holds: Vec<_> = self.holds.values().cloned().collect();
        for hold in &holds {
            self.handle(hold, Event::Interrupted, now);
        }
    }
}

impl Node {
    fn has_work_due(&self) -> bool {
        self.retries.len() + self.renewals.len() + self.releases.len() > 0
    }

    fn has_work_under_way(&self) -> bool {
        self.under_way.retries + self.under_way.renewals + self.under_way.releases > 0
    }

    /// Whether the most urgent renewal has less than three fifths of its TTL left.
    fn is_behind(&self, now: Moment) -> bool {
        let Some((deadline, hold)) = self.renewals.first_key_value() else { return false };
        let time_left = deadline.time - now;
        time_left < hold.terms.ttl * 3 / 5
    }

    /// Takes as many operations of each kind as fit in `window`, and counts them as in flight. `number` identifies this
    /// node.
    fn take_work(&mut self, number: usize, window: usize) -> Work {
        let retries = take_most_urgent(&mut self.retries, window.saturating_sub(self.under_way.retries));
        self.under_way.retries += retries.len();

        let renewals = take_most_urgent(&mut self.renewals, window.saturating_sub(self.under_way.renewals));
        self.under_way.renewals += renewals.len();

        let room_for_releases = window.saturating_sub(self.under_way.releases);
        let count = room_for_releases.min(self.releases.len());
        let releases = self.releases.drain(..count).collect();
        self.under_way.releases += count;

        Work { node: number, retries, renewals, releases }
    }
}

impl Work {
    fn is_empty(&self) -> bool {
        self.retries.is_empty() && self.renewals.is_empty() && self.releases.is_empty()
    }
}

/// Takes up to `room` holds, earliest deadline first, discarding those that no longer need renewing.
fn take_most_urgent(due: &mut BTreeMap<ByTime, Arc<SharedHold>>, room: usize) -> Vec<Arc<SharedHold>> {
    let mut taken = Vec::new();
    while taken.len() < room {
        let Some((_, hold)) = due.pop_first() else { break };
        if hold.read(State::awaits_renewal) {
            taken.push(hold);
        }
    }
    taken
}

fn first_time<T>(map: &BTreeMap<ByTime, T>) -> Moment {
    map.first_key_value().map_or(NEVER, |(key, _)| key.time)
}

/// Whether a renewal scheduled for `look` may be sent early. Retries never are.
fn may_be_early(hold: &SharedHold, look: Moment, now: Moment) -> bool {
    let is_due_soon = look - now <= hold.terms.renewal_leeway();
    is_due_soon && hold.read(|state| state.is_renewable_at(look) && state.failures() == 0)
}
