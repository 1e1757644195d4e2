//! The local queue: the tasks of one process that want the same lock.
//!
//! Only a few tasks ask the store, so a thousand tasks are a few entries in the store's queue. If one of them gives up,
//! the next task *inherits* its request, and with it the position in the store's queue. The holder of a mutex may *pass
//! on* its hold: the next task gets it with a later fence, and the store is not asked.
//!
//! [`queue`] decides who is next, and has the diagram of all states. This file carries those decisions out: it wakes
//! the tasks.
//!
//! A lock has up to two local queues. The exclusive requests that may pass a hold to each other are in the *mutex*
//! queue. All other requests are in the second one.

mod pause;
mod queue;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use tokio::sync::oneshot;

use self::pause::Pauses;
use self::queue::{Action, Queue, Task};
use crate::acquire::outage::Outage;
use crate::acquire::request::Request;
use crate::acquire::sharing::FEW_READERS;
use crate::acquire::store_request::StoreRequest;
use crate::base::env::Moment;
use crate::base::key::Key;
use crate::base::sync::modelled::{Mutex, MutexGuard};
use crate::hold::hold::{Hold, SharedHold};
use crate::hold::holds::{Holds, OnEnd, passing};
use crate::record::Permits;

type Event = queue::Event<Arc<SharedHold>>;

/// The local queues of one client. No [`StoreRequest`] is dropped while they are locked, because that calls the store.
#[derive(Debug, Default)]
pub(crate) struct LocalQueue(Mutex<Queues>);

#[derive(Debug, Default)]
struct Queues {
    mutexes: HashMap<Key, LockQueue>,
    others: HashMap<Key, LockQueue>,
    /// The tasks behind the front of all queues.
    waiters: BTreeMap<Task, Waiter>,
    pauses: Pauses,
    last_task: Task,
}

/// Which of a lock's two queues is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Mutex,
    Others,
}

/// A queue, and what its tasks know in common.
#[derive(Debug)]
struct LockQueue {
    queue: Queue<Arc<SharedHold>>,
    /// The request of its first task.
    request: Arc<Request>,
    /// The store has queued a request, and no grant has found the store's queue empty since.
    was_busy: bool,
    outage: Outage,
    /// Since this time, its tasks have had the lock one after the other, without waiting for the store.
    streak_began: Moment,
}

#[derive(Debug)]
struct Waiter {
    request: Arc<Request>,
    next: oneshot::Sender<Next>,
}

/// The next step of a task that has reached the front.
#[derive(Debug)]
pub(crate) enum Next {
    /// It asks the store, with the inherited request if there is one.
    Ask(Option<Box<StoreRequest>>),
    /// It takes the hold that an earlier task has passed on.
    Take(Hold),
}

/// A task's position in a queue. It ends with [`LocalQueue::granted`] or [`LocalQueue::leave`].
#[derive(Debug)]
pub(crate) struct Position {
    task: Task,
    kind: Kind,
    stage: Stage,
}

/// The state of a task in [`queue`], as far as the task has learned of it.
#[derive(Debug)]
enum Stage {
    /// `ahead` does not count the tasks at the front.
    Waiting { next: oneshot::Receiver<Next>, ahead: u32 },
    /// The task has not accepted the hold yet.
    Offered(Hold),
    /// The task has accepted its step. Unless it has taken a hold, it may ask the store from that time on.
    AtFront { asks_from: Moment },
}

impl Position {
    /// From when on the task may ask the store; `None` while it has to wait for other tasks.
    pub(crate) fn asks_from(&self) -> Option<Moment> {
        if let Stage::AtFront { asks_from } = self.stage { Some(asks_from) } else { None }
    }

    /// How many tasks waited before this one when it joined; `None` at the front.
    pub(crate) fn ahead(&self) -> Option<u32> {
        if let Stage::Waiting { ahead, .. } = self.stage { Some(ahead) } else { None }
    }

    /// Whether [`LocalQueue::next`] has a hold for the task.
    pub(crate) fn is_offered_a_hold(&self) -> bool {
        matches!(self.stage, Stage::Offered(_))
    }

    /// Whether another task of this process has the whole lock or waits for it.
    pub(crate) fn is_excluded(&self) -> bool {
        self.kind == Kind::Mutex && self.asks_from().is_none()
    }
}

impl LocalQueue {
    pub(crate) fn join(&self, request: &Arc<Request>, now: Moment) -> Position {
        let mut queues = self.lock();
        queues.last_task += 1;
        let task = queues.last_task;
        queues.join(request, task, now)
    }

    /// Waits until the task reaches the front, and accepts what it is to do there.
    ///
    /// A task has to accept within its `queue_ttl`, because its future might never be polled again. If it is too late,
    /// this returns `None`, and the task is queued again, ahead of all tasks that came later.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost when the future is dropped.
    pub(crate) async fn next(
        &self,
        holds: &Arc<Holds>,
        request: &Arc<Request>,
        position: &mut Position,
    ) -> Option<Next> {
        let mut next = match &mut position.stage {
            Stage::Waiting { next, .. } => next.await.unwrap_or(Next::Ask(None)),
            Stage::Offered(hold) => Next::Take(hold.clone()),
            Stage::AtFront { .. } => return None,
        };
        if let Next::Take(hold) = &next {
            position.stage = Stage::Offered(hold.clone());
            passing::restore_ttl(holds, hold).await;
        }
        let (now, task) = (holds.store.env.now(), position.task);
        let mut queues = self.lock();
        let is_in_time = match &mut next {
            Next::Take(hold) => passing::accept(holds, hold),
            Next::Ask(_) => {
                let accepted = Event::Accepted { task, until: request.asks_until(now) };
                queues.asks_at(request.key(), position, now, accepted).is_some()
            }
        };
        match is_in_time {
            true => position.stage = Stage::AtFront { asks_from: queues.pause_end(request.key(), position.kind) },
            false => *position = queues.join(request, task, now),
        }
        drop(queues);
        is_in_time.then_some(next)
    }

    /// A task at the front did not get the lock, and asks the store again at `then`.
    pub(crate) fn not_granted(&self, position: &Position, asking: &StoreRequest, then: Moment, outage: &Outage) {
        let event = Event::NotGranted { task: position.task, until: asking.request.asks_until(then) };
        if let Some(lock) = self.lock().asks_at(asking.request.key(), position, then, event) {
            lock.was_busy |= asking.is_queued();
            lock.outage = outage.clone();
        }
    }

    /// A task got the lock. For a mutex, this returns the number with which the task has to call
    /// [`release`](Self::release).
    ///
    /// If the task has shared a hold, it may have an `unused` request for the next task.
    pub(crate) fn granted(
        &self,
        position: Position,
        request: &Request,
        hold: &Hold,
        unused: &mut Option<Box<StoreRequest>>,
        now: Moment,
    ) -> Option<u64> {
        let Position { task, kind, stage } = position;
        let _dropped_after_unlocking;
        let mut queues = self.lock();
        if let Some(Next::Ask(Some(inherited))) = queues.stop_waiting(task, stage) {
            _dropped_after_unlocking = unused.replace(inherited);
        }
        let room = (kind == Kind::Others && !hold.shared.is_wanted()).then(|| room_for(request));
        queues.change(hold.key(), kind, now, unused, |lock| {
            lock.outage = Outage::default();
            lock.was_busy &= room.is_none() || !lock.queue.is_at_front(task);
            Some(Event::Granted { task, hold: hold.shared.clone(), room })
        });
        (kind == Kind::Mutex).then_some(task)
    }

    /// The holder of a mutex has finished. Returns `true` if the hold stays in this process: the next task gets it, or
    /// the process keeps it. Otherwise the next task asks the store, and the caller has to release the hold there.
    ///
    /// This locks three mutexes, in the order of `hold/holds.rs`: the local queues, the schedule, and the hold. The queues
    /// stay locked until the hold is passed on, so that the next task cannot leave in between.
    pub(crate) fn release(&self, holds: &Arc<Holds>, task: u64, hold: &Hold) -> bool {
        let (mut queues, now) = (self.lock(), holds.store.env.now());
        let (mut stays, mut shared_since) = (false, None);
        queues.change(hold.key(), Kind::Mutex, now, &mut None, |lock| {
            if !lock.queue.is_at_front(task) {
                return None;
            }
            stays = match lock.queue.next_accepts_within() {
                Some(time) => passing::offer(holds, hold, time),
                None => passing::keep(holds, hold),
            };
            // The pause lets other libraries find the lock free. It is only needed if several tasks follow each other,
            // because a task that is alone releases the lock in the store each time.
            shared_since = (lock.queue.waiting() > 0 || hold.passes() > 0).then_some(lock.streak_began);
            Some(if stays { Event::PassedOn(hold.shared.clone()) } else { Event::Left(task) })
        });
        if let Some(since) = shared_since.filter(|_| !stays && holds.store.inner.capabilities().polled) {
            queues.pauses.begin_if_due(hold.key(), since, now);
        }
        stays
    }

    /// A task gives up. The next task gets its `unused` request, and the hold that it was just offered.
    pub(crate) fn leave(
        &self,
        holds: &Arc<Holds>,
        key: &Key,
        position: Position,
        unused: &mut Option<Box<StoreRequest>>,
    ) {
        let Position { task, kind, stage } = position;
        let _dropped_after_unlocking;
        let mut queues = self.lock();
        match queues.stop_waiting(task, stage) {
            Some(Next::Take(hold)) => {
                drop(queues);
                if !self.release(holds, task, &hold) {
                    passing::decline(holds, &hold);
                }
                return;
            }
            Some(Next::Ask(Some(inherited))) => _dropped_after_unlocking = unused.replace(inherited),
            Some(Next::Ask(None)) | None => {}
        }
        queues.change(key, kind, holds.store.env.now(), unused, |_| Some(Event::Left(task)));
    }

    /// Removes the tasks from the front that nobody seems to poll, or whose hold has expired.
    pub(crate) fn expire(&self, key: &Key, now: Moment) {
        self.lock().expire(key, now);
    }

    /// Whether a task of this process holds the mutex, or `false` if the process only keeps it. `None` if the store has
    /// to tell.
    pub(crate) fn is_held(&self, key: &Key, now: Moment) -> Option<bool> {
        let queues = self.lock();
        let queue = &queues.mutexes.get(key)?.queue;
        queue.hold()?.current().is_held(now).then_some(!queue.is_idle())
    }

    /// Whether a task waits for another holder, and not only for the store's answers to the tasks before it.
    pub(crate) fn is_busy(&self, key: &Key, position: &Position) -> bool {
        self.lock().of(position.kind).get(key).is_some_and(|lock| lock.was_busy || lock.queue.hold().is_some())
    }

    /// The outage that the tasks at the front have met.
    pub(crate) fn outage(&self, key: &Key, position: &Position) -> Outage {
        self.lock().of(position.kind).get(key).map(|lock| lock.outage.clone()).unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, Queues> {
        self.0.lock()
    }
}

impl OnEnd for LocalQueue {
    fn ended(&self, hold: &SharedHold, now: Moment) {
        self.lock().change(&hold.terms.key, Kind::Mutex, now, &mut None, |lock| {
            lock.queue.hold().is_some_and(|held| std::ptr::eq(&**held, hold)).then_some(Event::HoldEnded)
        });
    }
}

impl Queues {
    fn of(&mut self, kind: Kind) -> &mut HashMap<Key, LockQueue> {
        if kind == Kind::Mutex { &mut self.mutexes } else { &mut self.others }
    }

    fn join(&mut self, request: &Arc<Request>, task: Task, now: Moment) -> Position {
        let key = request.key();
        self.expire(key, now);
        let is_like = |lock: &LockQueue| lock.request.is_like(request);
        let is_mutex = request.may_pass_on && self.mutexes.get(key).is_none_or(is_like);
        let kind = if is_mutex { Kind::Mutex } else { Kind::Others };
        let pause_end = self.pause_end(key, kind);
        let start = now.max(pause_end);
        let lock = self.of(kind).entry(key.clone()).or_insert_with(|| LockQueue {
            queue: Queue::new(is_mutex),
            request: request.clone(),
            was_busy: false,
            outage: Outage::default(),
            streak_began: start,
        });
        let ahead = lock.queue.waiting() as u32;
        let joined = Event::Joined { task, accepts_within: request.queue_ttl, until: request.asks_until(start) };
        let stage = match lock.queue.handle(joined, now).pop() {
            Some(Action::Ask(_)) => Stage::AtFront { asks_from: pause_end },
            Some(Action::Take(_, hold)) => Stage::Offered(hold.current()),
            None => {
                let (sender, next) = oneshot::channel();
                self.waiters.insert(task, Waiter { request: request.clone(), next: sender });
                Stage::Waiting { next, ahead }
            }
        };
        Position { task, kind, stage }
    }

    /// Has a queue handle the event that `decide` gives, and wakes the tasks that reach its front. The first one that
    /// asks for the same inherits the `unused` request.
    fn change(
        &mut self,
        key: &Key,
        kind: Kind,
        now: Moment,
        unused: &mut Option<Box<StoreRequest>>,
        decide: impl FnOnce(&mut LockQueue) -> Option<Event>,
    ) {
        let Some(lock) = self.of(kind).get_mut(key) else { return };
        let Some(event) = decide(lock) else { return };
        let actions = lock.queue.handle(event, now);
        if lock.queue.is_empty() {
            self.of(kind).remove(key);
        }
        for action in actions {
            let (Action::Ask(task) | Action::Take(task, _)) = action;
            let Some(waiter) = self.waiters.remove(&task) else { continue };
            let next = match action {
                Action::Ask(_) => Next::Ask(unused.take_if(|unused| unused.request.asks_the_same(&waiter.request))),
                Action::Take(_, hold) => Next::Take(hold.current()),
            };
            // This cannot fail: a task leaves `waiters` before it drops its receiver.
            _ = waiter.next.send(next);
        }
    }

    /// Sends a task nothing more. Returns what it was sent and has not accepted.
    fn stop_waiting(&mut self, task: Task, stage: Stage) -> Option<Next> {
        match stage {
            Stage::Waiting { mut next, .. } => {
                self.waiters.remove(&task);
                next.try_recv().ok()
            }
            Stage::Offered(hold) => Some(Next::Take(hold)),
            Stage::AtFront { .. } => None,
        }
    }

    /// Handles an event of a task that asks the store at `then`. `None` if the task has lost its position at the front.
    fn asks_at(&mut self, key: &Key, position: &Position, then: Moment, event: Event) -> Option<&mut LockQueue> {
        let lock = self.of(position.kind).get_mut(key).filter(|lock| lock.queue.is_at_front(position.task))?;
        // The task stays at the front, so no other one gets there.
        lock.queue.handle(event, then);
        lock.streak_began = then;
        Some(lock)
    }

    fn expire(&mut self, key: &Key, now: Moment) {
        // The renewal task reports the end of a hold, but its runtime may have ended.
        self.change(key, Kind::Mutex, now, &mut None, |lock| match lock.queue.hold() {
            Some(hold) => (hold.deadline() <= now).then_some(Event::HoldEnded),
            None => Some(Event::TimePassed),
        });
        self.change(key, Kind::Others, now, &mut None, |_| Some(Event::TimePassed));
    }

    fn pause_end(&self, key: &Key, kind: Kind) -> Moment {
        if kind == Kind::Mutex { self.pauses.end(key) } else { Moment::default() }
    }
}

/// How many tasks with this request need a grant of their own before the lock is full.
fn room_for(request: &Request) -> u32 {
    let permits = request.terms.permits;
    // Further readers share the holds of the first ones.
    let share_holds = permits == Permits::SHARED && request.owner.is_none() && request.can_be_shared();
    if share_holds { FEW_READERS as u32 } else { permits.limit() / permits.count() }
}

#[cfg(all(test, loom))]
#[path = "../../loom/local_queue.rs"]
mod model;
