//! Keeps a job's schedule in a program: waits, by the store's clock, until a slot is to be run.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports some of this"))]

use std::convert::Infallible;
use std::time::Duration;

use super::alert::{Alert, Alerts};
use super::clock::{Clock, MAX_SKEW, micros};
use super::companion::hash;
use super::gaps::GapReason;
use super::next::Skip;
use super::plan::Plan;
use super::slot::Slot;
use super::source::Source;
use super::state::State;
use super::wake::Sleeper;
use super::zone_data;
use crate::base::backoff::Backoff;
use crate::base::env::Moment;
use crate::base::error::{Error, ErrorKind, Result};
use crate::leader::work::{Denials, pause_after};
use crate::record::Micros;

/// How often the store is read between two slots. Its clock may be set, a run may be interrupted, and we may miss an operator's change.
const LONGEST_SLEEP: Duration = Duration::from_secs(60);

/// Something that the user of a [`Scheduler`] should report.
#[derive(Debug)]
pub enum Notice {
    /// The scheduler waits until this error has passed. It says so once for each series of errors.
    Waits(Error),
    /// The store had another schedule, or other times for ours. It says so once for each slot.
    OtherSchedule(String),
    /// The job is overdue or was interrupted, and no other machine reports that.
    Alert(Alert),
}

/// Finds the slots of a job that are to be run. It takes no lock.
#[derive(Debug)]
pub struct Scheduler<'a> {
    plan: &'a Plan,
    /// Slots up to this time are skipped, unless an operator asks for a retry. `None` before the store was reached.
    done: Option<Micros>,
    /// When the caller got this schedule, if that was before it made the scheduler.
    wanted_since: Option<Moment>,
    /// The slot of our last attempt that did not succeed, and the number of such attempts at it.
    failures: (Micros, u32),
    /// The slot in which we last reported another schedule.
    warned: Option<Micros>,
    /// The last thing that has kept us from starting the job.
    obstacle: GapReason,
    /// The job's source, and whether it is stored.
    source: Option<(Source, bool)>,
    alerts: Alerts<'a>,
    sleeper: Sleeper,
    pause: Duration,
    backoff: Backoff,
    pub(super) denials: Denials,
}

impl<'a> Scheduler<'a> {
    /// It does nothing before [`due`](Self::due).
    pub fn new(plan: &'a Plan) -> Self {
        let (done, failures, warned, obstacle, source, sleeper, pause, backoff, denials) = Default::default();
        let alerts = Alerts::new(plan);
        Self {
            plan,
            done,
            wanted_since: None,
            failures,
            warned,
            obstacle,
            source,
            alerts,
            sleeper,
            pause,
            backoff,
            denials,
        }
    }

    /// Says that the caller got this schedule some time ago, during a run of the old one. Its slots count from then.
    #[cfg(feature = "internals")]
    pub fn backdate(&mut self, age: Duration) {
        self.wanted_since = Some(Moment(self.plan.env().now().0.saturating_sub(age.as_micros() as u64)));
    }

    /// Sets the job's [`Source`], which [`due`](Self::due) stores.
    #[cfg(feature = "internals")]
    pub fn describe(&mut self, file: &str, line: u32, command: &str) {
        let source = Source { file: file.to_owned(), line, command: command.to_owned() };
        self.source = self.source.take().filter(|(old, _)| *old == source).or(Some((source, false)));
    }

    /// Waits, also through outages, until the latest slot may get an attempt. Make the attempt, and call [`ended`](Self::ended).
    ///
    /// # Errors
    ///
    /// Those that waiting cannot help with, as for [`Job::run`](super::Job::run).
    ///
    /// # Cancel safety
    ///
    /// The schedule may have been stored. The next call reads the store at once.
    pub async fn due(&mut self, mut notify: impl FnMut(Notice)) -> Result<Slot<'a>> {
        loop {
            self.sleeper.sleep(&self.plan.client, &self.plan.key, std::mem::take(&mut self.pause)).await;
            match self.step(&mut notify).await {
                Ok(Some(due)) => return Ok(due),
                Ok(None) => self.was_served(),
                Err(error) => self.wait_out(error, &mut notify)?,
            }
        }
    }

    /// The same, and it also waits until nobody holds the job's lock. That is for a caller who does not queue for the lock.
    ///
    /// # Errors
    ///
    /// As [`due`](Self::due).
    ///
    /// # Cancel safety
    ///
    /// As [`due`](Self::due).
    #[cfg(feature = "internals")]
    pub async fn due_and_free(&mut self, mut notify: impl FnMut(Notice)) -> Result<Slot<'a>> {
        let Plan { client, key, .. } = self.plan;
        loop {
            let slot = self.due(&mut notify).await?;
            match super::holder::lock_info(client, key).await.inspect(|_| self.was_served()) {
                Ok(lock) if !lock.is_locked() => return Ok(slot),
                Ok(_) => self.busy(&slot),
                Err(error) => self.wait_out(error, &mut notify)?,
            }
        }
    }

    /// Reports the job if it becomes overdue while the caller runs it, or waits for something else. `obstacle` says which.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost: the next call of this or of [`due`](Self::due) reports an alert that was being claimed.
    pub async fn watch(&mut self, slot: &Slot<'_>, obstacle: GapReason, mut notify: impl FnMut(Notice)) -> Infallible {
        let plan @ Plan { client, key, .. } = self.plan;
        // Most waits end before the first read.
        let mut pause = slot.until_next();
        loop {
            plan.env().sleep(pause.clamp(Duration::from_secs(1), LONGEST_SLEEP)).await;
            let look = async {
                let Some(state) = State::read(client, key).await? else { return Ok(None) };
                self.obstacle = obstacle;
                self.alerts.overdue(&state, &slot.clock, obstacle).await?.map(Notice::Alert).map(&mut notify);
                self.alerts.time_of(&state).map(Some)
            };
            let left = look.await.ok().flatten().map(|time| slot.clock.until(time));
            pause = left.filter(|left| !left.is_zero()).unwrap_or(LONGEST_SLEEP / 6);
        }
    }

    async fn step(&mut self, notify: &mut impl FnMut(Notice)) -> Result<Option<Slot<'a>>> {
        let plan @ Plan { client, key, .. } = self.plan;
        client.client.check_open()?;
        // Only an outage extends the excuse of `late`. A store that answers reads may refuse each start for good.
        let read =
            async { Ok((Clock::shared(client, key, Clock::own(client)).await?, State::read(client, key).await?)) };
        let (clock, stored) = read.await.inspect_err(|_: &Error| self.alerts.seen_overdue = None)?;
        let mut slot = Slot { obstacle: self.obstacle, ..Slot::containing(plan, clock.now(), clock)? };
        // During a roll-out, the last machine with the stored schedule may be gone. Then only our own slots can be overdue.
        let is_rollout =
            self.done.is_some() && stored.as_ref().is_some_and(|stored| plan.disagreement(stored).is_some());
        if let Some(stored) = &stored {
            self.report_other_schedule(&slot, stored, notify);
        }
        if let Some(stored) = stored.as_ref().filter(|_| !is_rollout || self.obstacle == GapReason::StoreFailed) {
            self.report_overdue(&slot, stored, notify).await?;
        }
        let state = self.store_job(&slot, stored).await?;
        if is_rollout {
            self.report_overdue(&slot, &state, notify).await?;
        }
        let mut pause = slot.until_next().min(until_next_look(&slot));
        if Some(slot.at) > self.done || state.retry {
            let Err(skipped) = slot.decide(&state).await? else { return Ok(Some(slot)) };
            self.skipped(&slot, skipped.skip);
            if let Some(until) = skipped.pause.and_then(|pause| pause.until) {
                pause = pause.min(slot.clock.until(micros(until)));
            }
        }
        slot.is_triggered = true;
        if state.trigger > Some(slot.clock.now()) && slot.decide(&state).await?.is_ok() {
            return Ok(Some(slot));
        }
        // No attempt follows that could report this.
        self.alerts.interrupted(state).await?.map(Notice::Alert).map(notify);
        (self.pause, self.obstacle) = (pause.min(slot.until_next()), GapReason::default());
        Ok(None)
    }

    fn report_other_schedule(&mut self, slot: &Slot<'_>, stored: &State, notify: &mut impl FnMut(Notice)) {
        let warning = self.plan.disagreement(stored).or_else(|| zone_data::warning(self.plan, stored));
        if let Some(message) = warning.filter(|_| self.warned != Some(slot.at)) {
            self.warned = Some(slot.at);
            notify(Notice::OtherSchedule(message));
        }
    }

    async fn report_overdue(&mut self, slot: &Slot<'_>, state: &State, notify: &mut impl FnMut(Notice)) -> Result<()> {
        self.alerts.overdue(state, &slot.clock, self.obstacle).await?.map(Notice::Alert).map(notify);
        Ok(())
    }

    /// Stores our schedule and source unless the store has them, and sets the slots that are `done`.
    async fn store_job(&mut self, slot: &Slot<'a>, stored: Option<State>) -> Result<State> {
        let plan @ Plan { client, key, .. } = self.plan;
        // A new or changed schedule begins with the next slot, so that a deployment starts no job by surprise. Otherwise the
        // present slot is caught up.
        let known = stored.as_ref().filter(|stored| plan.disagreement(stored).is_none());
        let ours = self.done.filter(|done| slot.clock.until(*done) <= MAX_SKEW);
        let first = match self.wanted_since.filter(|_| self.done.is_none()).map(|since| plan.env().now() - since) {
            Some(age) => plan.schedule.around(slot.clock.now().saturating_sub(age.as_micros() as Micros))?.0,
            None => slot.at,
        };
        let mut done = ours.or(known.map(|known| known.timetable.since.min(slot.at))).unwrap_or(first);
        done = done.max(known.and_then(|known| zone_data::since(plan, known)).map_or(0, |since| since.min(slot.at)));
        // The store has lost or forgotten the attempt that we made.
        if self.failures.0 == slot.at && stored.is_none() {
            done = slot.at;
        }
        // A machine with another schedule may have overwritten ours, and may have been shut down since. If the job was forgotten,
        // an old `done` would make it overdue at once.
        let (is_new, since) =
            (stored.is_none(), if stored.is_some() { done } else { done.max(slot.at.saturating_sub(1)) });
        let state = slot.store_schedule(stored, since, Duration::ZERO).await?;
        self.done = Some(done);
        if let Some((source, is_stored)) = self.source.as_mut().filter(|(_, is_stored)| is_new || !is_stored) {
            *is_stored = source.store(client, key).await.is_ok();
        }
        Ok(state)
    }

    /// Reports that an attempt at the slot has ended in any way, or could not be made. The store says whether another one follows.
    /// That one comes after a pause, so that another machine can get it, and a passing fault has time to pass.
    pub fn ended(&mut self, slot: &Slot<'_>) {
        let earlier = if self.failures.0 == slot.at { self.failures.1 } else { 0 };
        (self.failures, self.backoff) = ((slot.at, earlier.saturating_add(1)), Backoff::default());
        (self.pause, self.obstacle) = (slot.until_next().min(pause_after(self.failures.1)), GapReason::default());
    }

    /// The same for a caller of [`due_and_free`](Self::due_and_free) whose attempt has failed. This machine may be broken, so it
    /// waits until the others have seen that the lock is free.
    #[cfg(feature = "internals")]
    pub fn failed(&mut self, slot: &Slot<'_>) {
        self.ended(slot);
        let late = self.plan.late.map_or(Duration::MAX, |late| late.saturating_sub(slot.clock.since(slot.at)));
        self.pause = self.pause.max((2 * lock_poll(slot)).min(slot.until_next().min(late) / 2));
    }

    /// Reports that another machine has the job's lock, or has taken the attempt.
    pub fn busy(&mut self, slot: &Slot<'_>) {
        (self.pause, self.obstacle) = (slot.until_next().min(lock_poll(slot)), GapReason::Busy);
        self.was_served();
    }

    /// Leaves the slot alone from now on, even if the store forgets it. The slot of a paused job is caught up after the pause.
    pub(super) fn skipped(&mut self, slot: &Slot<'_>, skip: Skip) {
        if skip != Skip::Paused && !slot.is_triggered {
            self.done = self.done.max(Some(slot.at));
        }
        // The next read finds a trigger that has come together with the slot.
        (self.pause, self.backoff) = (slot.until_next().min(Duration::from_secs(1)), Backoff::default());
    }

    /// Ends a series of errors. A read alone does not show that, because the store may only refuse the writes of a due slot.
    pub(super) fn was_served(&mut self) {
        self.backoff = Backoff::default();
        self.denials.end();
    }

    /// Pauses before the next request, or returns an error that ends the schedule.
    pub(super) fn wait_out(&mut self, error: Error, mut notify: impl FnMut(Notice)) -> Result<()> {
        if !self.may_pass(&error) {
            return Err(error);
        }
        if error.kind() != ErrorKind::Mismatch {
            self.obstacle = GapReason::StoreFailed;
        }
        if self.backoff.failures == 0 {
            notify(Notice::Waits(error));
        }
        self.pause = self.backoff.failed(self.plan.env());
        Ok(())
    }

    /// Whether the schedule goes on after this error.
    pub(super) fn may_pass(&mut self, error: &Error) -> bool {
        error.is_transient()
            || matches!(error.kind(), ErrorKind::Lost | ErrorKind::Overloaded | ErrorKind::Mismatch)
            || self.denials.may_pass(&self.plan.client, error)
    }
}

/// The pause between two reads of a busy lock. The longer a run takes, the less often we ask whether it has ended.
fn lock_poll(slot: &Slot<'_>) -> Duration {
    let busy = if slot.is_triggered { Duration::ZERO } else { slot.clock.since(slot.at) };
    (busy / 10).clamp(Duration::from_millis(500), Duration::from_secs(4))
}

/// Each job is read at its own moment of the minute. The reads of a large crontab would otherwise come together, and delay a slot.
fn until_next_look(slot: &Slot<'_>) -> Duration {
    let passed = (hash(&slot.plan.key) / 2 + u128::from(slot.clock.now())) % LONGEST_SLEEP.as_micros();
    LONGEST_SLEEP - Duration::from_micros(passed as u64)
}
