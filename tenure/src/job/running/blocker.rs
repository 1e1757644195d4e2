//! Another job that a slot has to wait for: a [predecessor](super::predecessors), or an earlier line that is being
//! [caught up](super::catch_up).

use std::future::pending;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::obstacle::Obstacle;
use crate::base::env::Moment;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::job::plan::Plan;
use crate::job::stored::bell::Bell;
use crate::job::stored::companion::{Part, try_write_history};
use crate::job::stored::gaps::{Entry, GapReason, Gaps};
use crate::job::stored::notes::poll_note;
use crate::job::stored::state::{State, Waiting};
use crate::job::stored::wake::MAX_SLEEP;
use crate::job::time::clock::Clock;
use crate::record::{Micros, micros};
use crate::store::NoteWatch;

/// How often a client reads a blocker that is running, however many of its jobs wait for it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the store shows a wait, unless a machine confirms it.
const SHOWN_FOR: Duration = Duration::from_secs(300);
/// The minimum interval between such confirmations.
const CONFIRM_AFTER: Duration = Duration::from_secs(120);

/// The slot that has to wait.
pub(super) struct Waiter<'a> {
    pub(super) plan: &'a Plan,
    pub(super) clock: &'a Clock,
    /// From the slot to the next one.
    pub(super) period: Range<Micros>,
}

/// A job whose changes we hear of. Create this before reading the job's state, or a change in between would be missed.
#[derive(Debug)]
pub(super) struct Watched {
    pub(super) job: Key,
    /// Gets the states that this client reads or writes.
    states: Arc<NoteWatch>,
    bell: Bell,
}

impl Watched {
    pub(super) fn new(client: &Client, job: &Key) -> Self {
        Self { job: job.clone(), states: client.core.store.job_watches.of(job), bell: Bell::of(client, job) }
    }
}

#[derive(Debug)]
pub(super) struct Blocker {
    pub(super) watched: Watched,
    /// The version of its state when we read it.
    pub(super) version: u128,
    /// Whether it's running, or about to start.
    pub(super) is_active: bool,
    /// Check again after this time, even if its state is the same.
    pub(super) check_in: Duration,
    /// What is wrong with it, if waiting is unlikely to help.
    pub(super) fault: Option<&'static str>,
}

impl Blocker {
    pub(super) fn new(watched: Watched, state: &State, is_active: bool) -> Self {
        Self { watched, version: state.version(), is_active, check_in: MAX_SLEEP, fault: None }
    }

    /// `fault` continues the phrase "it was waiting for JOB, which".
    pub(super) fn faulty(watched: Watched, state: Option<&State>, fault: &'static str) -> Self {
        Self { fault: Some(fault), ..Self::new(watched, state.unwrap_or(&State::default()), false) }
    }

    pub(super) fn name(&self) -> &str {
        self.watched.job.as_str()
    }

    /// The cause of the slot's gap, should it be missed.
    pub(super) fn cause(&self) -> String {
        format!("it was waiting for {:?}, which {}", self.watched.job, self.fault.unwrap_or("had not succeeded"))
    }

    /// A fault makes the slot count as missed after a few minutes, like any other obstacle that started at `since`.
    pub(super) fn as_obstacle(&self, plan: &Plan, since: Moment) -> Option<Obstacle> {
        self.fault?;
        Some(Obstacle::new(plan, since, GapReason::NotStarted, Some(self.cause())))
    }

    /// How long a slot with this `time_left` may sleep, unless the blocker changes.
    pub(super) fn sleep_time(&self, time_left: Duration) -> Duration {
        // Look more often towards the slot's end, or a success shortly before it would go unnoticed.
        let until_next_look = (time_left / 2).max(POLL_INTERVAL);
        // A slot is only too late once its limit has passed.
        self.check_in.min(until_next_look).min(time_left + Duration::from_millis(1))
    }

    /// Waits until the blocker's bell rings, or the client has read a later state of it. This only polls while the blocker
    /// is active, and otherwise relies on the client's other reads, such as those of the blocker's own scheduler.
    ///
    /// This is cancel safe.
    pub(super) async fn until_changed(&mut self, plan: &Plan) {
        let client = &plan.client;
        let Watched { job, states, bell } = &mut self.watched;
        let poll = async {
            if !self.is_active {
                pending::<!>().await;
            }
            states.keep_reading(plan.env(), POLL_INTERVAL, Duration::ZERO, || poll_note(client, job)).await
        };

        let mut latest = states.subscribe();
        tokio::select! {
            biased;
            _ = latest.wait_for(|note| note.as_ref().is_some_and(|note| note.version > self.version)) => {}
            () = bell.until_rung() => {}
            never = poll => never,
        }
    }

    /// Stores what the `waiter` is waiting for, and keeps the job from looking overdue in the meantime.
    pub(super) async fn record(&self, waiter: &Waiter<'_>, state: &State) -> Result<()> {
        let Plan { client, key, rules, alerts, .. } = waiter.plan;
        let slot = waiter.period.start;
        if state.timetable.schedule.is_empty() {
            // The job was forgotten.
            return Ok(());
        }
        let last_start = rules.last_start(&waiter.period);
        let until: Micros = last_start.min(waiter.clock.now() + micros(SHOWN_FOR));
        let stored = state.timetable.waiting.as_ref().filter(|stored| stored.job == self.name());
        let is_recent =
            |stored: &Waiting| stored.until > waiter.clock.now() && stored.until + micros(CONFIRM_AFTER) > until;
        if stored.is_some_and(|stored| stored.until == last_start || (until < last_start && is_recent(stored))) {
            return Ok(());
        }

        let cause = Entry::cause(waiter.period.clone(), GapReason::NotStarted, Some(&self.cause()));
        let set_cause = |gaps: &mut Gaps| gaps.replace_cause(cause.clone());
        try_write_history(client, key, || alerts.gaps.change(client, key, Part::Gaps, set_cause)).await?;

        let mut state = state.clone();
        let timetable = &mut state.timetable;
        timetable.waiting = Some(Waiting { job: self.name().to_owned(), until });
        // After a pause, or in a caller's very first slot, the state doesn't expect this slot, so nobody would miss it.
        let was_excused = timetable.next > slot;
        if was_excused {
            timetable.next = slot;
            timetable.overdue = until;
        } else if timetable.next == slot && self.fault.is_none() {
            timetable.overdue = timetable.overdue.max(until);
        }
        let written = state.write_revision(client, key).await?;

        if was_excused && written.timetable.next == slot {
            let reopen = |gaps: &mut Gaps| gaps.remove_slot(slot);
            try_write_history(client, key, || alerts.gaps.change(client, key, Part::Gaps, reopen)).await?;
        }
        Ok(())
    }
}
