//! A request, from the call to its end. Its grant must be valid, in turn, and in time.

use std::sync::Arc;
use std::time::Duration;

use tenure::Fence;
use tokio::time::Instant;

use crate::history::{History, State, log};
use crate::hold_view::HoldView;
use crate::lock::{Held, Lock, Method, Requester, Wait};
use crate::scenario::Weather;
use crate::task::TICKS;

/// So many tasks of a process are queued in the store for a busy lock that is not a plain mutex.
const NARROW_FRONT: usize = 4;
/// The longest pause of a client after an attempt has timed out.
const LONGEST_BACKOFF: Duration = Duration::from_secs(1);

/// A request that is under way until this is dropped.
pub(crate) struct Pending {
    history: Arc<History>,
    call: u64,
    who: Requester,
    since: Instant,
}

impl Pending {
    pub(crate) fn new(history: &Arc<History>, who: Requester) -> Self {
        let mut state = history.state();
        let lock = &mut state.locks[who.lock];
        lock.calls += 1;
        if who.method == Method::LockAll {
            (lock.unseen, lock.idle_since) = (lock.unseen + 1, None);
        }
        let (call, since) = (lock.calls, Instant::now());
        let is_local = history.scenario.locks[who.lock].local_queue && who.is_local();
        // A task that waits goes on with the place of the one before.
        let before = lock.waiting.iter().filter(|wait| is_local && wait.process == who.process);
        let place_since = is_local.then(|| before.filter_map(|wait| wait.place_since).min().unwrap_or(since));
        let ahead_in_process = lock.waiting.iter().filter(|wait| wait.process == who.process).count();
        let ordered_from = match who.owner {
            _ if is_local => Some(since),
            _ if history.scenario.locks[who.lock].local_queue && ahead_in_process >= NARROW_FRONT => None,
            // An owner first waits for the answer to its client's last release.
            Some(_) => Some(since + 2 * history.scenario.trip()),
            None => Some(since),
        };
        lock.waiting.push(Wait { call, process: who.process, ordered_from, place_since, overtaken: Vec::new() });
        Self { history: history.clone(), call, who, since }
    }

    /// The request was granted just now. Returns its number.
    pub(crate) fn granted(self, view: HoldView, fence: Fence) -> u64 {
        let Requester { process, task, owner, permits, limit, .. } = self.who;
        let fence = fence.get();
        let history = self.history.clone();
        log!(history, "p{process} t{task} holds lock {} with fence {fence}, owner {owner:?}", self.who.lock);
        history.check_holds();
        let may_overlap = history.scenario.may_overlap();
        let mut state = history.state();
        let State { locks, counts, .. } = &mut *state;
        let lock = &mut locks[self.who.lock];
        counts.holds += 1;
        let mut broken = Vec::new();
        if !view.is_held() {
            broken.push("a hold was lost when its guard was returned".to_owned());
        }

        // A broken hold may be granted late, or be passed on until its process learns of the break.
        let broken_at = lock.broken.filter(|(_, later)| fence < *later).map(|(at, _)| at);
        // An owner that takes its lock again shares the hold that it has.
        let is_shared =
            |held: &&Held| !held.over && owner.is_some() && (held.who.process, held.who.owner) == (process, owner);
        let shared = lock.holds.iter().filter(is_shared).find_map(|held| held.over_by);
        let over_by =
            broken_at.map(|at| shared.unwrap_or_else(|| at + history.learns_within(&self.who, self.since > at)));
        lock.holds.push(Held { call: self.call, view, who: self.who, over: false, over_by });
        let weight = lock.weight();
        counts.together += u64::from(self.who.method == Method::LockAll);
        if weight > u64::from(limit) {
            counts.overlaps += 1;
            if !may_overlap {
                broken.push(format!("holds overlap: {weight} permits of {limit} are held"));
            }
        }

        // A lease is no guard, and may be in another process by now.
        let guards = lock.holds.iter().filter(is_shared).filter(|held| held.who.method != Method::Lease).count();
        let max = history.scenario.locks[self.who.lock].max;
        if guards > max as usize {
            broken.push(format!("an owner has {guards} guards in one process, and a limit of {max}"));
        }

        let was_passed_on = lock.given.contains_key(&(fence - 1));
        let is_kept = lock.idle_since.is_some() && was_passed_on;
        let is_exclusive = permits == limit;
        let another = |other: &Option<u8>| owner.is_none() || owner != *other;
        if lock.given.get(&fence).is_some_and(|(other, _)| another(other)) {
            broken.push(format!("two holds have fence {fence}"));
        }
        let mut newer = lock
            .given
            .range(fence + 1..)
            .filter(|(_, (other, other_is_exclusive))| another(other) && (is_exclusive || *other_is_exclusive));
        let newer = newer.next().map(|(fence, _)| *fence);
        if let Some(newer) = newer.filter(|_| !may_overlap && over_by.is_none()) {
            broken.push(format!("a hold got fence {fence} after another one, which excludes it, got {newer}"));
        }
        let entry = lock.given.entry(fence).or_insert((owner, is_exclusive));
        entry.1 |= is_exclusive;
        // In a disaster, a process may pass on a hold that the store has granted to others since. That is no later grant.
        if over_by.is_none() && !(was_passed_on && newer.is_some()) {
            let place = lock.order.len();
            lock.order.entry(fence).or_insert(place);
        }

        broken.extend(self.in_turn(lock));
        broken.extend(self.in_time(lock));
        (lock.idle_since, lock.abandoned) = (None, false);
        counts.waits += u64::from(self.since < Instant::now());
        counts.kept += u64::from(is_kept);
        drop(state);
        broken.into_iter().for_each(|broken| history.fail(broken));
        self.call
    }

    /// In calm weather, requests are granted in their order.
    ///
    /// * Exclusive requests of one process are granted in their order. As the process has one of them in the store's queue at a
    ///   time, others may be granted in between: each as often as there are tasks in that process. If that one gives up, the next
    ///   one has its place.
    /// * The first few other requests of a process are in the store's queue themselves. Nothing overtakes them, except tasks that pass a hold on
    ///   within their process, until it is notified that others want the lock.
    fn in_turn(&self, lock: &mut Lock) -> Option<String> {
        let scenario = &self.history.scenario;
        let (now, trip) = (Instant::now(), scenario.trip());
        let local_queue = scenario.locks[self.who.lock].local_queue;
        let is_local = |who: &Requester| local_queue && who.is_local();
        // `lock_all` requests the lock without `max_hold`, and the local queue is only for requests with the same options.
        let has_max_hold = scenario.locks[self.who.lock].max_hold.is_some();
        let is_of_all = |who: &Requester| who.method == Method::LockAll;
        let shares_queue = |who: &Requester| !has_max_hold || is_of_all(who) == is_of_all(&self.who);
        let wait = lock.waiting.iter().find(|wait| wait.call == self.call)?;
        // Of requests that were granted together, one may learn of it a round trip after the others, or when it is polled next.
        let earlier = wait.overtaken.iter().filter(|(_, at)| *at + 2 * trip + TICKS < now);
        // The holder's process is notified two trips after the request has left, which for an owner is later than its call.
        let notified_by = wait.ordered_from.unwrap_or(self.since) + 2 * trip + TICKS;
        // `lock_all` may have had this lock for long when it has the last one.
        let excused = |who: &Requester, at: Instant| is_local(who) && (is_of_all(who) || at <= notified_by);
        let times = |who: &Requester| {
            wait.overtaken.iter().filter(|(other, _)| other.process == who.process && other.task == who.task).count()
        };
        let unfair = |(who, at): &(Requester, Instant)| match (is_local(&self.who), is_local(who)) {
            (true, true) if who.process == self.who.process && shares_queue(who) => true,
            (true, _) => !excused(who, *at) && times(who) > scenario.processes[self.who.process].tasks.len(),
            (false, _) => !excused(who, *at),
        };
        let unfair = earlier.filter(|one| unfair(one)).map(|(who, _)| *who).next();
        let (process, since) = (self.who.process, self.since);
        let (had_place, place_since) =
            (wait.place_since.is_some(), wait.place_since.map_or(since, |place| place.min(since)));
        for wait in &mut lock.waiting {
            let shares_place = wait.process == process && wait.place_since.is_some();
            let is_earlier =
                wait.ordered_from.is_some_and(|from| from < if shares_place { since } else { place_since });
            if is_earlier && self.who.owner.is_none() {
                wait.overtaken.push((self.who, now));
            }
            // The others of this process begin at the end of the queue.
            if had_place && shares_place {
                wait.place_since = Some(now);
            }
        }
        let unfair = unfair.filter(|_| self.who.waits && scenario.weather == Weather::Calm)?;
        Some(format!("{:?} was overtaken by {unfair:?}", self.who))
    }

    /// A free lock is granted as soon as the release and the notification have arrived.
    fn in_time(&self, lock: &Lock) -> Option<String> {
        let scenario = &self.history.scenario;
        // The first request finds the lock free.
        let is_first = lock.given.len() == 1 && (scenario.is_only_slow || scenario.late_requests > 0);
        let idle = if is_first && self.call == 1 { self.since } else { self.since.max(lock.idle_since?) };
        let mut bound = 6 * scenario.trip() + Duration::from_millis(8);
        if scenario.is_only_slow {
            let round_trips = match (scenario.is_quorum(), is_first) {
                (false, _) => 4,
                // A quorum or a ring must first learn that its nodes are slow, and undo the attempt that has timed out.
                (true, false) => 8,
                // Before its first grant, it also stores its members and its options.
                (true, true) => 16,
            };
            bound += round_trips * scenario.slowest() + LONGEST_BACKOFF;
        } else if scenario.is_quorum() || self.history.is_troubled(idle) {
            return None;
        }
        if scenario.holders_miss > 0 {
            // Another process may keep the lock, and not learn that it is wanted.
            bound += scenario.locks[self.who.lock].keep_for;
        }
        if lock.abandoned {
            let (ttl, queue_ttl) = (scenario.longest(|lock| lock.ttl), scenario.longest(|lock| lock.queue_ttl));
            bound += ttl / 33 + queue_ttl / 3;
        }
        if scenario.processes[self.who.process].breaker.is_some() {
            // The breaker may refuse the request until a trial has succeeded.
            bound += 4 * scenario.trip() + Duration::from_millis(50);
        }
        let waited = idle.elapsed();
        (self.who.waits && waited > bound)
            .then(|| format!("{:?} waited {waited:?} for a free lock, longer than {bound:?}", self.who))
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        let mut state = self.history.state();
        let lock = &mut state.locks[self.who.lock];
        lock.waiting.retain(|wait| wait.call != self.call);
        // A waiter that gave up must first leave the queue.
        lock.idle_since = lock.idle_since.map(|_| Instant::now());
        if self.who.method == Method::LockAll {
            lock.unseen -= 1;
            lock.set_idle();
        }
    }
}
