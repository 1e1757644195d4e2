//! Keeps a job's schedule in a program: waits, by the store's clock, until a slot is to be run.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports some of this"))]

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use super::account::Obstacle;
use super::clock::{Clock, MAX_SKEW, micros};
use super::companion::hash;
use super::gaps::GapReason;
use super::next::Skip;
use super::plan::Plan;
use super::schedule::Schedule;
use super::slot::Slot;
use super::source::Source;
use super::state::State;
use super::wake::{OnFailure, Sleeper};
use super::zone_data;
use crate::base::backoff::Backoff;
use crate::base::env::Moment;
use crate::base::error::{Error, ErrorKind, Result};
use crate::client::info::time;
use crate::leader::work::{Denials, pause_after};
use crate::record::Micros;

/// How often the store is read between two slots. Its clock may be set, a run may be interrupted, and we may miss an operator's change.
pub(super) const LONGEST_SLEEP: Duration = Duration::from_secs(60);

/// Something that the user of a [`Scheduler`] should report.
#[derive(Debug)]
pub enum Notice {
    /// The scheduler waits until this error has passed. It says so once for each series of errors.
    Waits(Error),
    /// The store had another schedule, or other times for ours. It says so once for each slot.
    OtherSchedule(String),
    /// The store has kept failing with this error for the [`longest_outage`]. It says so once for each outage.
    Outage(String),
    /// That outage has ended.
    Recovered,
}

/// Finds the slots of a job that are to be run. It takes no lock.
#[derive(Debug)]
pub struct Scheduler<'a> {
    plan: &'a Plan,
    /// Slots up to this time are skipped, unless an operator asks for a retry. `None` before the store was reached.
    done: Option<Micros>,
    /// The slot of our last attempt that did not succeed, and the number of such attempts at it.
    failures: (Micros, u32),
    /// The slot in which we last reported another schedule.
    warned: Option<Micros>,
    /// The last thing that has kept us from starting the job.
    obstacle: Option<Obstacle>,
    is_in_outage: bool,
    /// When we last began to read the store.
    asked: Moment,
    /// The job's source, and whether it is stored.
    source: Option<(Source, bool)>,
    /// The state's version and the moment at which we last had the history read.
    looked: Option<(u128, Moment)>,
    sleeper: Sleeper,
    pause: Duration,
    backoff: Backoff,
    pub(super) denials: Denials,
}

impl<'a> Scheduler<'a> {
    /// It does nothing before [`due`](Self::due).
    pub fn new(plan: &'a Plan) -> Self {
        let (done, failures, warned, obstacle, is_in_outage, asked, source, looked, sleeper, pause, backoff, denials) =
            Default::default();
        Self {
            plan,
            done,
            failures,
            warned,
            obstacle,
            is_in_outage,
            asked,
            source,
            looked,
            sleeper,
            pause,
            backoff,
            denials,
        }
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
        let mut on_failure = OnFailure::Sleep;
        loop {
            let pause = std::mem::take(&mut self.pause);
            self.sleeper.sleep(&self.plan.client, &self.plan.key, pause, on_failure).await;
            self.asked = self.plan.env().now();
            let step = Box::pin(self.step(&mut notify)).await;
            if self.obstacle.is_none() {
                self.end_outage(&mut notify);
            }
            // An idle job would notice an outage only at its next look, which may be a minute away.
            on_failure = if matches!(step, Ok(None)) { OnFailure::Wake } else { OnFailure::Sleep };
            match step {
                Ok(Some(due)) => return Ok(due),
                Ok(None) => self.was_served(),
                Err(error) => self.wait_out(error, self.asked, &mut notify)?,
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
        loop {
            let slot = self.due(&mut notify).await?;
            if self.is_free(&slot, self.plan.env().now(), &mut notify).await? {
                return Ok(slot);
            }
        }
    }

    /// Whether the job's lock is free. Otherwise its holder has been in our way `since` that moment.
    pub(super) async fn is_free(&mut self, slot: &Slot<'_>, since: Moment, notify: impl FnMut(Notice)) -> Result<bool> {
        match Obstacle::holder(self.plan, since).await.inspect(|_| self.was_served()) {
            Ok(None) => return Ok(true),
            Ok(Some(holder)) => {
                self.meet(holder, notify);
                self.busy(slot);
            }
            Err(error) => self.wait_out(error, since, notify)?,
        }
        Ok(false)
    }

    /// Goes on accounting for the slots while the caller can start none for that reason. It begins `after` that time.
    ///
    /// # Cancel safety
    ///
    /// As [`due`](Self::due).
    pub async fn watch(&mut self, after: Duration, reason: GapReason, mut notify: impl FnMut(Notice)) -> Infallible {
        let plan = self.plan;
        let since = plan.env().now();
        // We have to see that the outage has ended, or we would take the next one for a part of it.
        let mut pause = if self.is_in_outage { Duration::ZERO } else { after };
        loop {
            plan.env().sleep(pause.max(Duration::from_secs(1))).await;
            if reason != GapReason::Busy {
                self.meet(Obstacle::new(plan, since, reason, None), &mut notify);
            }
            (pause, self.pause) = (LONGEST_SLEEP / 6, Duration::ZERO);
            let Ok(slot) = self.due(&mut notify).await else { continue };
            if reason == GapReason::Busy {
                let _ = self.is_free(&slot, plan.env().now(), &mut notify).await;
            }
            pause = pause.min(slot.time_left());
        }
    }

    async fn step(&mut self, notify: &mut impl FnMut(Notice)) -> Result<Option<Slot<'a>>> {
        let plan @ Plan { client, key, .. } = self.plan;
        client.client.check_open()?;
        // The slot comes before the state. With an older state, slots that have run would look missed.
        let (mut slot, stored) = (self.present_slot().await?, State::read(client, key).await?);
        let started = stored.as_ref().and_then(|stored| Some(stored.run.as_ref()?.started));
        self.obstacle.take_if(|obstacle| started > Some(slot.clock.time_of(obstacle.time.start)));
        slot.obstacle = self.obstacle.clone();
        if let Some(stored) = &stored {
            self.report_other_schedule(&slot, stored, notify);
        }
        let (is_new, state) = (stored.is_none(), self.store_job(&slot, stored).await?);
        if is_new || self.looked.is_none() {
            plan.alerts.marks(&state).await;
        }
        self.look_for_alerts(&state);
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
        (self.pause, self.obstacle) = (pause.min(slot.until_next()), None);
        Ok(None)
    }

    /// Far from their slots, the jobs of a client share a reading of the store's clock.
    async fn present_slot(&self) -> Result<Slot<'a>> {
        let plan @ Plan { client, key, .. } = self.plan;
        let of = |clock: Clock| Slot::containing(plan, clock.now(), clock);
        match Clock::recent(client).map(of) {
            Some(Ok(slot)) if Some(slot.at) == self.done && slot.until_next() > 2 * LONGEST_SLEEP => Ok(slot),
            _ => of(Clock::shared(client, key, Clock::own(client)).await?),
        }
    }

    /// Has the history read if the job has changed, or its run may have died. A job with a short period changes all the time.
    fn look_for_alerts(&mut self, state: &State) {
        let (now, is_open) = (self.plan.env().now(), state.run.as_ref().is_some_and(|run| run.ended.is_none()));
        if self
            .looked
            .is_none_or(|(version, time)| (is_open || version != state.version()) && now - time >= LONGEST_SLEEP / 2)
        {
            self.looked = Some((state.version(), now));
            self.plan.alerts.look_again();
        }
    }

    fn report_other_schedule(&mut self, slot: &Slot<'_>, stored: &State, notify: &mut impl FnMut(Notice)) {
        let warning = self.plan.disagreement(stored).or_else(|| zone_data::warning(self.plan, stored));
        if let Some(message) = warning.filter(|_| self.warned != Some(slot.at)) {
            self.warned = Some(slot.at);
            notify(Notice::OtherSchedule(message));
        }
    }

    /// Stores our schedule and source unless the store has them, and sets the slots that are `done`.
    async fn store_job(&mut self, slot: &Slot<'a>, stored: Option<State>) -> Result<State> {
        let plan @ Plan { client, key, .. } = self.plan;
        // A new or changed schedule begins with the next slot, so that a deployment starts no job by surprise. Otherwise the
        // present slot is caught up.
        let known = stored.as_ref().filter(|stored| plan.disagreement(stored).is_none());
        let ours = self.done.filter(|done| slot.clock.until(*done) <= MAX_SKEW);
        let mut done = ours.or(known.map(|known| known.timetable.since.min(slot.at))).unwrap_or(slot.at);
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
        self.pause = slot.until_next().min(pause_after(self.failures.1));
    }

    /// The same for a caller of [`due_and_free`](Self::due_and_free) whose attempt has failed. This machine may be broken, so it
    /// waits until the others have seen that the lock is free.
    #[cfg(feature = "internals")]
    pub fn failed(&mut self, slot: &Slot<'_>) {
        self.ended(slot);
        self.pause = self.pause.max((2 * lock_poll(slot)).min(slot.time_left() / 2));
        self.plan.alerts.look_again();
    }

    /// Reports that no attempt could be made for that reason.
    pub fn not_started(&mut self, slot: &Slot<'_>, reason: GapReason, detail: &str, notify: impl FnMut(Notice)) {
        self.ended(slot);
        self.meet(Obstacle::new(self.plan, self.asked, reason, Some(detail.to_owned())), notify);
    }

    /// Notes an obstacle, which may continue the last one.
    fn meet(&mut self, mut new: Obstacle, mut notify: impl FnMut(Notice)) {
        if let Some(old) = self.obstacle.take().filter(|old| old.reason == new.reason && old.time.end >= new.time.start)
        {
            new.time.start = old.time.start;
        }
        let lasted = self.plan.env().now() - new.time.start;
        match new.reason {
            GapReason::StoreFailed => {
                if !self.is_in_outage && lasted >= longest_outage(&self.plan.schedule, time(self.plan.env().wall())) {
                    self.is_in_outage = true;
                    notify(Notice::Outage(new.detail.clone().unwrap_or_default()));
                }
            }
            // A machine finds that it has no room without an answer from the store, so the outage may still go on.
            GapReason::NoRoom => {}
            _ => self.end_outage(notify),
        }
        self.obstacle = Some(new);
    }

    fn end_outage(&mut self, mut notify: impl FnMut(Notice)) {
        if self.is_in_outage {
            self.is_in_outage = false;
            notify(Notice::Recovered);
        }
    }

    /// Reports that another machine has the job's lock, or has taken the attempt.
    pub fn busy(&mut self, slot: &Slot<'_>) {
        self.pause = slot.until_next().min(lock_poll(slot));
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
    pub(super) fn wait_out(&mut self, error: Error, since: Moment, mut notify: impl FnMut(Notice)) -> Result<()> {
        if !self.may_pass(&error) {
            return Err(error);
        }
        if error.kind() == ErrorKind::Mismatch {
            // The store has answered.
            self.obstacle.take_if(|obstacle| obstacle.reason == GapReason::StoreFailed);
            self.end_outage(&mut notify);
        } else {
            self.meet(Obstacle::new(self.plan, since, GapReason::StoreFailed, Some(error.to_string())), &mut notify);
        }
        if self.backoff.failures() == 0 {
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

/// After this time, a scheduler reports that the store fails. A short failover that costs no slot should wake nobody.
pub fn longest_outage(schedule: &Schedule, now: SystemTime) -> Duration {
    schedule.period_at(now).unwrap_or_default().clamp(LONGEST_SLEEP / 6, LONGEST_SLEEP)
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
