//! One local queue as a state machine: an [`Event`] goes in, and [`Action`]s come out. It has no channels, and reads no
//! clock.
//!
//! A *mutex* is an exclusive lock without an owner and without a policy for retries. Only its hold can be passed on,
//! and each hold that is passed on goes through the state *idle*: for a moment, or with `keep_for` until a task comes.
//!
//! The *front* is the few tasks that deal with the store. All other tasks wait behind them, in the order in which they
//! came.
//!
//! ```text
//!               Joined, and the front has room
//!      ┌───────────────────────────────────────────────┐
//!      │       ┌─────────┐   the front has room    ┌────▼───┐   Granted    ┌─────────┐   HoldStays   ┌──────┐
//!   ───┴──────▶│ waiting │────────────────────────▶│ asking │─────────────▶│ holding │──────────────▶│ idle │
//!    Joined    └────┬────┘      Action::Ask        └────────┘  (a mutex)   └────▲────┘               └──┬───┘
//!                   │                                                           │     Action::Take      │
//!                   └───────────────────────────────────────────────────────────┴───────────────────────┘
//!                                                              the first task that waits or joins takes an idle hold
//!
//!   waiting  ends with Left
//!   asking   ends with Left, with Granted if the lock is no mutex, and with TimePassed if the task is abandoned
//!   holding  ends with Left and HoldEnded
//!   idle     ends with HoldEnded
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use smallvec::{SmallVec, smallvec};

use crate::base::env::Moment;

/// The width of the front while the lock is busy. More waiters in the store would make each of its operations slower.
const NARROW: u16 = 4;
/// The greatest width of an open front.
const WIDEST: u16 = 256;

/// The number of a task. A task that came later has a higher one.
pub(super) type Task = u64;

/// Which of a lock's two queues is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// It has one task at the front, which stays there while it holds the lock.
    Mutex,
    /// It has several tasks at the front, and each leaves with its grant.
    Others,
}

/// The actions that one event causes.
pub(super) type Actions<H> = SmallVec<[Action<H>; 1]>;

/// The tasks of one process that want the same lock. `H` stands for a hold, which the queue only hands from task to
/// task.
#[derive(Debug)]
pub(super) struct Queue<H> {
    kind: Kind,
    width: Width,
    front: SmallVec<[Front<H>; 1]>,
    /// The tasks behind the front, each with the time within which it has to accept an action.
    waiting: BTreeMap<Task, Duration>,
}

/// How many tasks may be at the front, unless the lock is a mutex.
#[derive(Clone, Copy, Debug)]
enum Width {
    Narrow,
    /// The store's queue was empty at the last grant. So as many tasks ask as the lock has room for, and a crowd gets a
    /// free lock in a few round trips. Each held mutex has a queue, so a wider type would cost memory.
    Open(u16),
}

#[derive(Debug)]
enum Front<H> {
    Asking { task: Task, abandoned_at: Moment },
    Holding { task: Task, hold: H },
    Idle(H),
}

/// `abandoned_at` is the time by which a task has to be heard of again, because its future might never be polled again.
#[derive(Debug)]
pub(super) enum Event<H> {
    /// A task wants the lock. `abandoned_at` applies if it may ask the store at once.
    Joined {
        task: Task,
        accepts_within: Duration,
        abandoned_at: Moment,
    },
    /// A task has accepted [`Action::Ask`].
    Accepted {
        task: Task,
        abandoned_at: Moment,
    },
    /// A task did not get the lock, and will ask again.
    NotGranted {
        task: Task,
        abandoned_at: Moment,
    },
    /// A task got the lock. `new_width` is only set if nobody is queued in the store. It says how many such tasks can
    /// hold the lock together.
    Granted {
        task: Task,
        hold: H,
        new_width: Option<u32>,
    },
    /// The holder of a mutex has finished, and the next task of this process may have its hold.
    HoldStays(H),
    /// A task gave up, or released the lock in the store.
    Left(Task),
    /// The hold at the front was lost, or no task accepted it in time.
    HoldEnded,
    TimePassed,
}

/// The next step of a task that has reached the front.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action<H> {
    /// It asks the store.
    Ask(Task),
    /// It takes the hold of an earlier task.
    Take(Task, H),
}

impl<H: Clone> Queue<H> {
    pub(super) fn new(kind: Kind) -> Self {
        Self { kind, width: Width::Narrow, front: SmallVec::new(), waiting: BTreeMap::new() }
    }

    /// Changes the queue. Returns the actions of the tasks that reach the front.
    pub(super) fn handle(&mut self, event: Event<H>, now: Moment) -> Actions<H> {
        match event {
            Event::Joined { task, accepts_within, abandoned_at } => {
                if self.front_has_room() {
                    self.front.push(Front::Asking { task, abandoned_at });
                    return smallvec![Action::Ask(task)];
                }
                self.waiting.insert(task, accepts_within);
            }
            Event::Accepted { task, abandoned_at } => self.set_if_at_front(task, Front::Asking { task, abandoned_at }),
            Event::NotGranted { task, abandoned_at } => {
                if self.is_at_front(task) {
                    self.set_if_at_front(task, Front::Asking { task, abandoned_at });
                    // The lock is busy or the store fails, so only a few tasks should ask.
                    self.width = Width::Narrow;
                }
            }
            Event::Granted { task, hold, new_width } => match self.kind {
                Kind::Mutex => self.set_if_at_front(task, Front::Holding { task, hold }),
                Kind::Others => {
                    // Only a task at the front has seen the store's queue. Any other one has got the lock by sharing a
                    // hold of this process.
                    if let Some(width) = new_width
                        && self.is_at_front(task)
                    {
                        self.width = Width::Open(u16::try_from(width).unwrap_or(WIDEST));
                    }
                    self.remove(task);
                }
            },
            Event::HoldStays(hold) => self.front = smallvec![Front::Idle(hold)],
            Event::Left(task) => self.remove(task),
            Event::HoldEnded => self.front.retain(|front| front.hold().is_none()),
            Event::TimePassed => self.front.retain(|front| !front.is_abandoned(now)),
        }

        self.advance(now)
    }

    /// Moves the next tasks to the front, and returns what each of them is to do there.
    fn advance(&mut self, now: Moment) -> Actions<H> {
        let mut actions = Actions::new();
        // No task asks the store while the process has an idle hold.
        if let [Front::Idle(hold)] = &self.front[..] {
            if let Some((task, _)) = self.waiting.pop_first() {
                let hold = hold.clone();
                self.front[0] = Front::Holding { task, hold: hold.clone() };
                actions.push(Action::Take(task, hold));
            }
            return actions;
        }

        while self.front_has_room() {
            let Some((task, accepts_within)) = self.waiting.pop_first() else { break };
            self.front.push(Front::Asking { task, abandoned_at: now + accepts_within });
            actions.push(Action::Ask(task));
        }
        actions
    }

    /// Tasks only wait while the front is full. So a queue without a front is empty.
    pub(super) fn is_empty(&self) -> bool {
        self.front.is_empty()
    }

    pub(super) fn is_at_front(&self, task: Task) -> bool {
        self.front.iter().any(|front| front.is_of(task))
    }

    /// How many tasks wait behind the front.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// The time within which the first waiting task has to accept a hold; `None` if no task waits.
    pub(super) fn first_waiters_time_to_accept(&self) -> Option<Duration> {
        self.waiting.values().next().copied()
    }

    /// The hold at the front, which a task has or the process keeps.
    pub(super) fn hold(&self) -> Option<&H> {
        self.front.first()?.hold()
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(self.front[..], [Front::Idle(_)])
    }

    fn front_has_room(&self) -> bool {
        if self.kind == Kind::Mutex {
            return self.front.is_empty();
        }

        let width = match self.width {
            Width::Narrow => NARROW,
            Width::Open(width) => width.clamp(NARROW, WIDEST),
        };
        self.front.len() < width as usize
    }

    /// Changes the state of a task, unless it has lost its position at the front.
    fn set_if_at_front(&mut self, task: Task, state: Front<H>) {
        if let Some(front) = self.front.iter_mut().find(|front| front.is_of(task)) {
            *front = state;
        }
    }

    fn remove(&mut self, task: Task) {
        self.front.retain(|front| !front.is_of(task));
        self.waiting.remove(&task);
    }
}

impl<H> Action<H> {
    pub(super) fn task(&self) -> Task {
        match self {
            Self::Ask(task) | Self::Take(task, _) => *task,
        }
    }
}

impl<H> Front<H> {
    fn is_of(&self, other: Task) -> bool {
        matches!(self, Self::Asking { task, .. } | Self::Holding { task, .. } if *task == other)
    }

    /// Whether this is a task that asks the store and has not been heard of in time.
    fn is_abandoned(&self, now: Moment) -> bool {
        matches!(self, Self::Asking { abandoned_at, .. } if *abandoned_at <= now)
    }

    fn hold(&self) -> Option<&H> {
        match self {
            Self::Asking { .. } => None,
            Self::Holding { hold, .. } | Self::Idle(hold) => Some(hold),
        }
    }
}

#[cfg(test)]
mod tests;
