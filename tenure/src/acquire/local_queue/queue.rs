//! One local queue: the tasks at its front, and those behind them.

use std::collections::BTreeMap;
use std::collections::btree_map::OccupiedEntry;
use std::sync::Arc;

use smallvec::SmallVec;
use tokio::sync::oneshot;

use crate::acquire::request::Request;
use crate::acquire::sharing::FEW_READERS;
use crate::acquire::store_request::StoreRequest;
use crate::base::env::Moment;
use crate::base::error::Error;
use crate::hold::hold::{Hold, SharedHold};
use crate::record::Permits;

/// How many tasks of [`Lane::Others`] ask the store at once while the lock is busy. More waiters in the store make each of its
/// operations dearer.
const NARROW: u32 = 4;
/// After a grant with nobody queued in the store, as many tasks ask as the lock has room for, up to this number. So a crowd gets a
/// free lock in a few round trips.
const OPEN: u32 = 256;

/// A lock has up to two local queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    /// Exclusive requests with the same options. One task is at the front. It stays there while it holds the lock, and may pass
    /// its hold on.
    Mutex,
    /// All other requests. Several tasks are at the front, and each leaves with its grant.
    Others,
}

#[derive(Debug)]
pub(super) struct Queue {
    lane: Lane,
    /// How many tasks may be at the front.
    width: u32,
    /// The store has queued a request, and not granted one since that found the queue empty.
    was_busy: bool,
    /// The request of its first task.
    pub(super) request: Arc<Request>,
    pub(super) front: SmallVec<[Front; 1]>,
    /// By their numbers.
    pub(super) waiting: BTreeMap<u64, Waiter>,
    /// Since when the tasks of this process have had the lock without a pause.
    pub(super) busy_since: Moment,
    /// Until then no task asks the store, so that others can take the lock.
    pub(super) free_until: Moment,
    pub(super) outage: Option<Arc<Outage>>,
}

#[derive(Debug)]
pub(super) enum Front {
    /// The task asks the store. It counts as abandoned if it does not ask again by `until`.
    Asks { number: u64, until: Moment },
    /// The task has this hold, or was offered it.
    Holds { number: u64, hold: Arc<SharedHold> },
    /// The process keeps this hold for its next task.
    Kept(Arc<SharedHold>),
}

#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) request: Arc<Request>,
    pub(super) turn: oneshot::Sender<Turn>,
}

/// What a task gets when it is next.
#[derive(Debug)]
pub(crate) enum Turn {
    /// It asks the store, and goes on with the request of the task before, if there is one.
    Ask(Option<Box<StoreRequest>>),
    /// It gets the hold of the task before.
    Hold(Hold),
}

/// Since when the store has failed the requests for a lock, and how.
#[derive(Clone, Debug)]
pub(crate) struct Outage {
    pub(crate) since: Moment,
    /// When the last request failed.
    pub(crate) last: Moment,
    pub(crate) error: Error,
}

impl Queue {
    pub(super) fn new(lane: Lane, request: Arc<Request>, now: Moment) -> Self {
        let width = if lane == Lane::Mutex { 1 } else { NARROW };
        let (front, waiting) = (SmallVec::new(), BTreeMap::new());
        let free_until = Moment::default();
        Self { lane, width, was_busy: false, request, front, waiting, busy_since: now, free_until, outage: None }
    }

    pub(super) fn has_room(&self) -> bool {
        self.front.len() < self.width as usize
    }

    pub(super) fn is_at_front(&self, number: u64) -> bool {
        self.front.iter().any(|front| front.is(number))
    }

    pub(super) fn front_of(&mut self, number: u64) -> Option<&mut Front> {
        self.front.iter_mut().find(|front| front.is(number))
    }

    /// A task got the lock.
    pub(super) fn holds(&mut self, number: u64, request: &Request, hold: &Hold) {
        self.outage = None;
        match (self.lane, self.front_of(number)) {
            (Lane::Mutex, Some(front)) => *front = Front::Holds { number, hold: hold.shared.clone() },
            (Lane::Others, Some(_)) if !hold.shared.lock_state().is_wanted => {
                (self.width, self.was_busy) = (open_width(request), false);
            }
            _ => {}
        }
    }

    /// A task did not get the lock: the store has queued its request, or has that outage, or has not answered in time.
    pub(super) fn not_granted(&mut self, is_queued: bool, outage: Option<Arc<Outage>>) {
        self.width = self.width.min(NARROW);
        self.was_busy |= is_queued;
        self.outage = outage;
    }

    /// Whether its tasks wait for another holder, and not only for the store's answers.
    pub(super) fn is_busy(&self) -> bool {
        self.was_busy || self.front.iter().any(|front| front.hold().is_some())
    }

    pub(super) fn remove(&mut self, number: u64) {
        self.front.retain(|front| !front.is(number));
        self.waiting.remove(&number);
    }

    /// The first waiter that has not gone away.
    pub(super) fn next_waiter(&mut self) -> Option<OccupiedEntry<'_, u64, Waiter>> {
        while let Some(gone) = self.waiting.first_entry().filter(|next| next.get().turn.is_closed()) {
            gone.remove();
        }
        self.waiting.first_entry()
    }

    /// Sends the next tasks to the front while it has room. The first that asks for the same takes the `open` request.
    pub(super) fn advance(&mut self, now: Moment, open: &mut Option<Box<StoreRequest>>) {
        while self.has_room()
            && let Some((number, Waiter { request, turn })) = self.waiting.pop_first()
        {
            match turn.send(Turn::Ask(open.take_if(|open| open.request.asks_the_same(&request)))) {
                Ok(()) => self.front.push(Front::Asks { number, until: now + request.queue_ttl }),
                Err(Turn::Ask(Some(unclaimed))) => *open = Some(unclaimed),
                Err(_) => {}
            }
        }
    }
}

fn open_width(request: &Request) -> u32 {
    let permits = request.terms.permits;
    // Further readers share the holds of the first ones.
    let share_holds = permits == Permits::SHARED && request.owner.is_none() && request.can_be_shared();
    let room = if share_holds { FEW_READERS as u32 } else { permits.limit() / permits.count() };
    room.clamp(NARROW, OPEN)
}

impl Front {
    fn is(&self, task: u64) -> bool {
        matches!(self, Self::Asks { number, .. } | Self::Holds { number, .. } if *number == task)
    }

    pub(super) fn hold(&self) -> Option<&Arc<SharedHold>> {
        match self {
            Self::Asks { .. } => None,
            Self::Holds { hold, .. } | Self::Kept(hold) => Some(hold),
        }
    }

    /// Until when it may stay at the front.
    pub(super) fn until(&self) -> Moment {
        match self {
            Self::Asks { until, .. } => *until,
            Self::Holds { hold, .. } | Self::Kept(hold) => hold.lock_state().deadline,
        }
    }
}
