//! The tasks of one process that wait for the same lock.
//!
//! ```text
//!                    ┌──────── a mutex's hold, passed on ────────┐
//!                    ▼                                           │
//!   task, task, task ──▶ front ──▶ store, a few requests ──▶ guard
//! ```
//!
//! Only the tasks at the front ask the store, and the others follow in the order in which they came. So a thousand tasks are a few
//! entries in the store's queue. If a task at the front gives up, the next one goes on with its request.
//!
//! A task has to accept its turn, to ask or to hold, within its `queue_ttl`, because its future might never be polled again. After
//! that the turn goes to the next task. If the late task is polled at last, it queues again, ahead of all that came later.

mod queue;

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use tenure_fence::Fence;
use tokio::sync::oneshot;

use self::queue::{Front, Lane, Queue, Waiter};
pub(crate) use self::queue::{Outage, Turn};
use crate::acquire::request::{Queueing, Request};
use crate::acquire::store_request::StoreRequest;
use crate::base::env::Moment;
use crate::base::key::Key;
use crate::base::sync::{Mutex, MutexGuard};
use crate::hold::hold::{Hold, LOCAL_TURN, SharedHold};
use crate::hold::renewal_task::{OnEnd, RenewalTask};

/// How long a lock stays free after the tasks of a process have had it for [`LOCAL_TURN`]: longer than other programs usually
/// wait before they ask again.
const FREE_TIME: Duration = Duration::from_millis(350);

/// The queues of one client.
#[derive(Debug, Default)]
pub(crate) struct LocalQueue(Mutex<Queues>);

#[derive(Debug, Default)]
struct Queues {
    mutexes: HashMap<Key, Queue>,
    others: HashMap<Key, Queue>,
    /// The mutexes that this process leaves free, and until when.
    free: VecDeque<(Moment, Key)>,
    last_number: u64,
}

/// A task's place in a queue. The task has to [leave](LocalQueue::leave) it.
#[derive(Debug)]
pub(crate) struct Place {
    pub(crate) number: u64,
    lane: Lane,
    pub(crate) stage: Stage,
}

#[derive(Debug)]
pub(crate) enum Stage {
    /// It waits for its turn. `ahead` does not count the tasks at the front.
    Waits { turn: oneshot::Receiver<Turn>, ahead: u32 },
    /// It may have the hold of an earlier task, and has not accepted it yet.
    Offered(Hold),
    /// It is at the front, and may ask the store from that time on.
    Front(Moment),
}

impl Place {
    pub(crate) fn is_at_front(&self) -> bool {
        matches!(self.stage, Stage::Front(_))
    }

    /// Whether another task of this process has the whole lock or waits for it.
    pub(crate) fn is_excluded(&self) -> bool {
        self.lane == Lane::Mutex && !self.is_at_front()
    }
}

impl LocalQueue {
    pub(crate) fn join(&self, request: &Arc<Request>, now: Moment) -> Place {
        let mut queues = self.lock();
        while queues.free.front().is_some_and(|(until, _)| *until <= now)
            && let Some((_, key)) = queues.free.pop_front()
        {
            queues.expire(Lane::Mutex, &key, now);
        }
        queues.last_number += 1;
        let number = queues.last_number;
        queues.enter(request, number, now)
    }

    /// Waits for a task's turn, and accepts it. `None` if that was too late: then the task is queued again.
    ///
    /// # Cancel safety
    ///
    /// No turn is lost when the future is dropped.
    pub(crate) async fn turn(
        &self,
        renewals: &Arc<RenewalTask>,
        request: &Arc<Request>,
        place: &mut Place,
    ) -> Option<Turn> {
        let mut turn = match &mut place.stage {
            Stage::Waits { turn, .. } => turn.await.unwrap_or(Turn::Ask(None)),
            Stage::Offered(hold) => Turn::Hold(hold.clone()),
            Stage::Front(_) => return None,
        };
        if let Turn::Hold(hold) = &turn {
            place.stage = Stage::Offered(hold.clone());
            renewals.restore_ttl(hold).await;
        }
        let now = renewals.store.env.now();
        let mut queues = self.lock();
        let ready_at = match &mut turn {
            Turn::Ask(_) => queues.asks_at(request, place, now).map(|queue| queue.free_until),
            Turn::Hold(hold) => renewals.accept(hold).then_some(now),
        };
        match ready_at {
            Some(ready_at) => place.stage = Stage::Front(ready_at),
            None => *place = queues.enter(request, place.number, now),
        }
        drop(queues);
        ready_at.map(|_| turn)
    }

    /// A task holds the lock. Returns whether it stays at the front until it [passes the hold on](Self::pass_on). Otherwise it has
    /// to leave now.
    pub(crate) fn holds(&self, request: &Request, place: &Place, hold: &Hold) -> bool {
        if let Some(queue) = self.lock().lane(place.lane).get_mut(hold.key()) {
            queue.holds(place.number, request, hold);
        }
        place.lane == Lane::Mutex
    }

    /// A task at the front got no lock, and asks the store again at `then`.
    pub(crate) fn asks_at(&self, asking: &StoreRequest, place: &Place, then: Moment, outage: Option<&Arc<Outage>>) {
        if let Some(queue) = self.lock().asks_at(&asking.request, place, then) {
            queue.not_granted(asking.is_queued(), outage.cloned());
        }
    }

    /// Leaves the queue with a hold. It passes to the next task, or that task asks the store. Returns whether it passed on.
    pub(crate) fn pass_on(&self, renewals: &Arc<RenewalTask>, number: u64, hold: &Hold) -> bool {
        let mut queues = self.lock();
        let Some(queue) = queues.mutexes.get_mut(hold.key()).filter(|queue| queue.is_at_front(number)) else {
            return false;
        };
        if let Some(waiter) = queue.next_waiter()
            && let Some(next) = renewals.pass_on(hold, waiter.get().request.queue_ttl)
        {
            let (number, waiter) = waiter.remove_entry();
            queue.front[0] = Front::Holds { number, hold: next.shared.clone() };
            let unclaimed = waiter.turn.send(Turn::Hold(next));
            drop(queues);
            if let Err(Turn::Hold(hold)) = unclaimed {
                // The task went away in this very moment.
                renewals.decline(&hold);
            }
            return true;
        }
        let keeps = queue.waiting.is_empty() && !hold.shared.terms.keep_for.is_zero();
        if keeps && let Some(kept) = renewals.keep(hold) {
            queue.front[0] = Front::Kept(kept.shared);
            return true;
        }
        let now = renewals.store.env.now();
        // A single task leaves the lock free anyway between two holds.
        let is_shared = !queue.waiting.is_empty() || hold.local_fence() != Fence::NONE;
        if is_shared && now - queue.busy_since >= LOCAL_TURN && renewals.store.inner.capabilities().polled {
            (queue.free_until, queue.busy_since) = (now + FREE_TIME, now + FREE_TIME);
            queues.free.push_back((now + FREE_TIME, hold.key().clone()));
        }
        queues.change(Lane::Mutex, hold.key(), now, &mut None, |queue| queue.front.clear());
        false
    }

    /// Leaves the queue without a hold to pass on. If the task was just given one, that goes to the next task, as does its request.
    pub(crate) fn leave(
        &self,
        renewals: &Arc<RenewalTask>,
        key: &Key,
        place: Place,
        mut open: Option<Box<StoreRequest>>,
    ) {
        let Place { number, lane, stage } = place;
        let turn = match stage {
            Stage::Waits { mut turn, .. } => {
                // From here on nothing more is sent.
                turn.close();
                turn.try_recv().ok()
            }
            Stage::Offered(hold) => Some(Turn::Hold(hold)),
            Stage::Front(_) => None,
        };
        match turn {
            Some(Turn::Hold(hold)) if !self.pass_on(renewals, number, &hold) => renewals.decline(&hold),
            Some(Turn::Ask(of_the_task_before)) => open = of_the_task_before,
            _ => {}
        }
        self.lock().change(lane, key, renewals.store.env.now(), &mut open, |queue| queue.remove(number));
    }

    /// Removes the tasks from the front that nobody seems to poll, or whose hold has expired.
    pub(crate) fn expire(&self, key: &Key, now: Moment) {
        let mut queues = self.lock();
        queues.expire(Lane::Mutex, key, now);
        queues.expire(Lane::Others, key, now);
    }

    /// Whether a task of this process holds the lock, or `false` if the process only keeps it. `None` if the store has to tell.
    pub(crate) fn is_held(&self, key: &Key, now: Moment) -> Option<bool> {
        let queues = self.lock();
        let front = queues.mutexes.get(key)?.front.first()?;
        front.hold()?.current().is_held(now).then_some(!matches!(front, Front::Kept(_)))
    }

    /// Whether a task waits for another holder, and not only for the store's answers to the tasks before it.
    pub(crate) fn is_busy(&self, key: &Key, place: &Place) -> bool {
        self.lock().lane(place.lane).get(key).is_some_and(Queue::is_busy)
    }

    pub(crate) fn outage(&self, key: &Key, place: &Place) -> Option<Arc<Outage>> {
        self.lock().lane(place.lane).get(key)?.outage.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Queues> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl OnEnd for LocalQueue {
    fn ended(&self, hold: &SharedHold, now: Moment) {
        let is_another = |front: &Front| front.hold().is_none_or(|held| !std::ptr::eq(&**held, hold));
        self.lock().change(Lane::Mutex, &hold.terms.key, now, &mut None, |queue| {
            queue.front.retain(|front| is_another(front))
        });
    }
}

impl Queues {
    fn lane(&mut self, lane: Lane) -> &mut HashMap<Key, Queue> {
        match lane {
            Lane::Mutex => &mut self.mutexes,
            Lane::Others => &mut self.others,
        }
    }

    /// Queues a task in the order of numbers. If the front has room, it gets the kept hold or may ask the store.
    fn enter(&mut self, request: &Arc<Request>, number: u64, now: Moment) -> Place {
        let key = request.key();
        self.expire(Lane::Mutex, key, now);
        self.expire(Lane::Others, key, now);
        let is_like = || self.mutexes.get(key).is_none_or(|queue| queue.request.is_like(request));
        let lane = if request.queueing == Queueing::PassOn && is_like() { Lane::Mutex } else { Lane::Others };
        let queue = self.lane(lane).entry(key.clone()).or_insert_with(|| Queue::new(lane, request.clone(), now));
        let stage = if let [Front::Kept(kept)] = &queue.front[..] {
            let hold = kept.current();
            queue.front[0] = Front::Holds { number, hold: hold.shared.clone() };
            Stage::Offered(hold)
        } else if queue.has_room() {
            queue.front.push(Front::Asks { number, until: request.asks_until(queue.free_until.max(now)) });
            Stage::Front(queue.free_until)
        } else {
            let ((sender, turn), ahead) = (oneshot::channel(), queue.waiting.len() as u32);
            queue.waiting.insert(number, Waiter { request: request.clone(), turn: sender });
            Stage::Waits { turn, ahead }
        };
        Place { number, lane, stage }
    }

    /// The queue of a task that asks the store at `then`, if the task is still at its front.
    fn asks_at(&mut self, request: &Request, place: &Place, then: Moment) -> Option<&mut Queue> {
        let (queue, number) = (self.lane(place.lane).get_mut(request.key())?, place.number);
        *queue.front_of(number)? = Front::Asks { number, until: request.asks_until(then) };
        // This process does not have the lock now.
        queue.busy_since = then;
        Some(queue)
    }

    fn expire(&mut self, lane: Lane, key: &Key, now: Moment) {
        self.change(lane, key, now, &mut None, |queue| queue.front.retain(|front| now < front.until()));
    }

    /// Changes a queue, and then sends the next tasks to its front. One of them may take the `open` request.
    fn change(
        &mut self,
        lane: Lane,
        key: &Key,
        now: Moment,
        open: &mut Option<Box<StoreRequest>>,
        change: impl FnOnce(&mut Queue),
    ) {
        let Some(queue) = self.lane(lane).get_mut(key) else { return };
        change(queue);
        queue.advance(now, open);
        // While the lock is left free, the next task has to know that.
        if queue.front.is_empty() && queue.free_until <= now {
            self.lane(lane).remove(key);
        }
    }
}

#[cfg(all(test, loom))]
#[path = "../loom/local_queue.rs"]
mod model;
