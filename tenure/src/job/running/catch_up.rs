//! Keeps a crontab's order while its lines catch up after downtime, an outage or a pause.
//!
//! A *late* slot waits for the daemon's earlier late slots, until each has ended or has run for as long as lay between
//! the two. Under cron it would have had that head start. All waiting ends halfway to the next slot of any of those
//! lines, so that it never loses a slot. For the same reason, a line never waits if another one runs after it.
//!
//! The schedulers of one daemon tell each other about their slots in memory. Whether a slot has started is read from the
//! store, because it may run on another machine.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::blocker::{Blocker, Watched};
use super::slot::Slot;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::sync::Mutex;
use crate::job::stored::info::is_running;
use crate::job::stored::notes::is_unreadable;
use crate::job::stored::state::State;
use crate::record::{Micros, micros};

/// Only slots that last longer than this take part.
const MIN_PERIOD: Duration = Duration::from_secs(3_600);
/// A slot is late if we first find it due this long after it should have started.
const LATE_AFTER: Duration = Duration::from_secs(5);
/// How long a late slot waits for the other schedulers to read their jobs.
const TIME_TO_READ: Duration = Duration::from_secs(10);
/// How long it waits for them to notice that their jobs were resumed along with ours.
const TIME_TO_RESUME: Duration = Duration::from_secs(1);
/// How often it checks on those schedulers.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The lines of one daemon.
#[derive(Clone, Debug, Default)]
pub struct CatchUp(Arc<Mutex<BTreeMap<String, Line>>>);

#[derive(Debug)]
struct Line {
    standing: Standing,
    /// The jobs that it runs after.
    predecessors: Vec<Key>,
}

/// What a line's scheduler has found at its latest read. Each range runs from its slot to the next.
#[derive(Clone, Debug, PartialEq)]
enum Standing {
    Unread,
    /// Its slots are too short to take part.
    Frequent,
    /// Its slot is late, and is either running or free to start.
    Late(Range<Micros>),
    Paused(Range<Micros>),
    /// Nobody has to wait for its slot.
    Settled(Range<Micros>),
}

/// One line's place among the others, which ends when this is dropped.
#[derive(Debug)]
pub struct Place {
    lines: CatchUp,
    name: String,
    /// The latest slot that we have found due, and when we first did.
    first_sight: Mutex<Option<Sight>>,
}

#[derive(Clone, Copy, Debug)]
struct Sight {
    slot: Micros,
    at: Micros,
}

/// What a scheduler has decided about its slot.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Finding {
    /// Its first attempt may start.
    Due,
    Paused,
    Other,
}

/// Why a late slot can't start yet.
pub(super) enum Delay {
    Behind(Blocker),
    /// We don't know about another line yet. Check again after this time.
    Unsure(Duration),
}

impl CatchUp {
    /// Adds a line. Do so for all lines before any of them reads its job.
    pub fn join(&self, name: &str) -> Arc<Place> {
        self.0.lock().insert(name.to_owned(), Line { standing: Standing::Unread, predecessors: Vec::new() });
        Arc::new(Place { lines: self.clone(), name: name.to_owned(), first_sight: Mutex::new(None) })
    }
}

impl Place {
    /// Tells the other lines about the current `slot`.
    pub(super) fn report(&self, slot: &Slot, state: &State, finding: Finding) {
        let period = slot.period();
        let late_from = slot.first_start() + micros(LATE_AFTER);
        let is_late = match finding {
            Finding::Due => self.first_due_at(slot) > late_from && !slot.is_obstructed(),
            Finding::Paused => false,
            Finding::Other => {
                let unfinished = state.run.as_ref().filter(|run| !run.has_ended() && !run.is_triggered());
                unfinished.is_some_and(|run| run.slot == slot.at && run.attempt == 1 && run.started > late_from)
            }
        };

        let standing = if period.end - period.start <= micros(MIN_PERIOD) {
            Standing::Frequent
        } else if is_late {
            Standing::Late(period)
        } else if finding == Finding::Paused {
            Standing::Paused(period)
        } else {
            Standing::Settled(period)
        };
        self.lines.0.lock().insert(self.name.clone(), Line { standing, predecessors: slot.plan.after.clone() });
    }

    fn first_due_at(&self, slot: &Slot) -> Micros {
        let mut first_sight = self.first_sight.lock();
        first_sight.take_if(|sight| sight.slot != slot.at);
        first_sight.get_or_insert(Sight { slot: slot.at, at: slot.clock.now() }).at
    }

    fn may_wait(&self, slot: &Slot) -> bool {
        let lines = self.lines.0.lock();
        let is_late = lines.get(&self.name).is_some_and(|line| matches!(line.standing, Standing::Late(_)));
        let is_followed = || lines.values().any(|line| line.predecessors.contains(&slot.plan.key));
        // `late` limits the delay, and a pipeline has an explicit order.
        is_late && slot.plan.rules.late.is_none() && slot.plan.after.is_empty() && !is_followed()
    }

    /// Call this after [`report`](Self::report) with a slot that is due.
    pub(super) async fn delay(&self, slot: &Slot) -> Result<Option<Delay>> {
        if !self.may_wait(slot) {
            return Ok(None);
        }

        let since = self.first_due_at(slot);
        let waited = slot.clock.since(since);
        let mut earlier = Vec::new();
        let mut next_slot = slot.next;
        for (name, line) in self.lines.0.lock().iter() {
            match &line.standing {
                Standing::Unread if waited < TIME_TO_READ => return Ok(Some(Delay::Unsure(CHECK_INTERVAL))),
                Standing::Late(period) | Standing::Paused(period) | Standing::Settled(period)
                    if period.end <= slot.at && waited < TIME_TO_READ =>
                {
                    return Ok(Some(Delay::Unsure(CHECK_INTERVAL)));
                }
                Standing::Paused(period) if period.start < slot.at && waited < TIME_TO_RESUME => {
                    return Ok(Some(Delay::Unsure(TIME_TO_RESUME)));
                }
                Standing::Late(period) if period.end > since => {
                    next_slot = next_slot.min(period.end);
                    if period.start < slot.at {
                        earlier.push((period.start, name.clone()));
                    }
                }
                _ => {}
            }
        }

        let time_left = slot.clock.until(since + next_slot.saturating_sub(since) / 2);
        if time_left.is_zero() {
            return Ok(None);
        }
        // The latest slot is the most likely to hold us back, because it waits for the others.
        earlier.sort();
        for (their_slot, name) in earlier.into_iter().rev() {
            if let Some(mut blocker) = check(slot, &Key::new(name)?, their_slot).await? {
                blocker.check_in = blocker.check_in.min(time_left);
                return Ok(Some(Delay::Behind(blocker)));
            }
        }
        Ok(None)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.lines.0.lock().remove(&self.name);
    }
}

/// Returns the `job` if its earlier slot still holds ours back.
async fn check(slot: &Slot, job: &Key, their_slot: Micros) -> Result<Option<Blocker>> {
    let client = &slot.plan.client;
    let watched = Watched::new(client, job);
    let state = match State::read(client, job).await {
        Ok(Some(state)) => state,
        Err(error) if !is_unreadable(&error) => return Err(error),
        Ok(None) | Err(_) => return Ok(None),
    };
    let Some(run) = state.run.as_ref().filter(|run| run.slot >= their_slot) else {
        // Its scheduler reads the state when it starts, which wakes us.
        return Ok(Some(Blocker::new(watched, &state, false)));
    };

    let head_start_left = slot.clock.until(run.started + (slot.at - their_slot));
    if head_start_left.is_zero() || run.has_ended() || !is_running(client, job, run).await? {
        return Ok(None);
    }
    let blocker = Blocker::new(watched, &state, true);
    Ok(Some(Blocker { check_in: blocker.check_in.min(head_start_left), ..blocker }))
}
