//! The steps of one slot: choose it, check whether it is still to do, and record that an attempt began.
//!
//! The caller takes the job's lock after the check, and holds it until the [attempt](super::attempt) has recorded its end.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports some of this"))]

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use super::account::{Obstacle, Visit};
use super::attempt::Attempt;
use super::clock::{Clock, MAX_SKEW, micros};
use super::companion::Purpose;
use super::gaps::GapReason;
use super::history::Pages;
use super::holder::SLOW_START;
use super::next::{Next, Skip};
use super::pause::{Pause, PauseInfo};
use super::plan::{Plan, repeat};
use super::state::{Record, State, Timetable};
use super::{retry, zone_data};
use crate::base::error::{Error, ErrorKind, Result};
use crate::client::guard::Guard;
use crate::client::info::Meta;
use crate::record::Micros;

/// A caller that starts at most this long before a slot, and at most a tenth of the period, gets that slot.
const EARLY: Duration = Duration::from_secs(5);

/// A [`Skip`], with what the store said about it.
#[derive(Debug)]
pub struct Skipped {
    /// The reason.
    pub skip: Skip,
    /// The pause, if that is the reason.
    pub pause: Option<PauseInfo>,
    #[cfg_attr(not(feature = "internals"), expect(dead_code, reason = "only the command asks for the failure"))]
    state: Box<State>,
}

/// One scheduled time of a job.
#[derive(Debug)]
pub struct Slot<'a> {
    pub(super) plan: &'a Plan,
    pub(super) at: Micros,
    pub(super) next: Micros,
    pub(super) clock: Clock,
    /// How far the caller's clock is behind the store's. The caller is expected to start the next slot that much later.
    pub(super) behind: Duration,
    /// Why the caller could not run the slots before this one.
    pub(super) obstacle: Option<Obstacle>,
    /// Whether the caller has come for a trigger, and not for this slot.
    pub is_triggered: bool,
}

impl<'a> Slot<'a> {
    /// The slot of a caller that was `started` by its own clock, which says `now` meanwhile. It waits until the store's clock
    /// has reached the slot. A caller that was started a few seconds before a slot gets that slot.
    ///
    /// The caller's clock chooses, because cron reads the same one. By the store's clock, a machine that is a second ahead would
    /// get the slot before.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Mismatch`] if the clocks are too far apart. Another kind if the store fails for longer than `retry_for`.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn of_caller(plan: &'a Plan, started: SystemTime, now: SystemTime, retry_for: Duration) -> Result<Self> {
        let own = Clock::at(plan.env(), micros(now));
        let clock = repeat(&plan.client, retry_for, || Clock::shared(&plan.client, &plan.key, own.clone())).await?;
        let (ours, theirs) = (own.now() / 1_000_000, clock.now() / 1_000_000);
        if ours.abs_diff(theirs) > MAX_SKEW.as_secs() {
            let (key, skew, side) =
                (&plan.key, ours.abs_diff(theirs), if ours > theirs { "ahead of" } else { "behind" });
            let message = format!(
                "the job {key:?} was not started: this machine's clock (Unix time {ours}) is {skew}s {side} the store's \
                 ({theirs}). Set the wrong one: they may differ by {MAX_SKEW:?}"
            );
            return Err(Error::new(ErrorKind::Mismatch, message));
        }
        let (early, behind) = (EARLY.min(plan.schedule.period_at(started)? / 10), clock.since(own.now()));
        let slot = Self { behind, ..Self::containing(plan, micros(started + early), clock)? };
        plan.env().sleep(slot.clock.until(slot.at)).await;
        Ok(slot)
    }

    /// The slot that a [`Scheduler`](super::scheduler::Scheduler) in another process has found due.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the time is no slot, or is far in the future. Another kind if the store fails for longer than
    /// `retry_for`.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    #[cfg(feature = "internals")]
    pub async fn exact(plan: &'a Plan, time: SystemTime, retry_for: Duration) -> Result<Self> {
        let Plan { client, key, schedule, .. } = plan;
        let clock = repeat(client, retry_for, || Clock::shared(client, key, Clock::own(client))).await?;
        let slot = Self::containing(plan, micros(time), clock)?;
        if slot.at != micros(time) || slot.clock.until(slot.at) > MAX_SKEW {
            return Err(crate::base::error::invalid(format!(
                "the given time is no past slot of \"{schedule}\". If the time zone data was just updated, `tenure cron` reads it again now"
            )));
        }
        plan.env().sleep(slot.clock.until(slot.at)).await;
        Ok(slot)
    }

    pub(super) fn containing(plan: &'a Plan, time: Micros, clock: Clock) -> Result<Self> {
        let (at, next) = plan.schedule.around(time)?;
        Ok(Self { plan, at, next, clock, behind: Duration::ZERO, obstacle: None, is_triggered: false })
    }

    /// The scheduled time.
    #[cfg(feature = "internals")]
    pub fn time(&self) -> SystemTime {
        crate::client::info::time(self.at)
    }

    /// Whether the schedule names times of the day, and not only a period.
    #[cfg(feature = "internals")]
    pub fn is_fixed(&self) -> bool {
        !self.plan.schedule.is_period()
    }

    /// The time until the next slot, by the store's clock.
    pub fn until_next(&self) -> Duration {
        self.clock.until(self.next)
    }

    /// The time for which it can still begin.
    pub(super) fn time_left(&self) -> Duration {
        let late = self.plan.late.and_then(|late| late.checked_sub(self.clock.since(self.at)));
        self.until_next().min(late.unwrap_or(Duration::MAX))
    }

    /// Moves on to the latest slot, if its time has come while the caller waited for the lock. Otherwise callers that have queued
    /// up would run their old slots back to back. `now` is the time on the caller's clock.
    ///
    /// # Errors
    ///
    /// If the calendar does not reach that far.
    pub fn catch_up(&mut self, now: SystemTime) -> Result<()> {
        let now = micros(now).min(self.clock.now());
        if now >= self.next {
            (self.at, self.next) = self.plan.schedule.around(now)?;
        }
        Ok(())
    }

    /// Why the slot is not to be run, if so. If the store has another schedule, ours replaces it, and `warn` gets a message.
    ///
    /// # Errors
    ///
    /// If the store fails for longer than `retry_for`, or the job's state is damaged or from the future.
    ///
    /// # Cancel safety
    ///
    /// The schedule may have been stored.
    pub async fn check(&self, retry_for: Duration, warn: impl FnOnce(String)) -> Result<Option<Skipped>> {
        let plan @ Plan { client, key, .. } = self.plan;
        let stored = repeat(client, retry_for, || State::read(client, key)).await?;
        if let Some(message) =
            stored.as_ref().and_then(|stored| plan.disagreement(stored).or_else(|| zone_data::warning(plan, stored)))
        {
            warn(message);
        }
        let state = repeat(client, retry_for, || self.store_schedule(stored.clone(), self.at, self.lag())).await?;
        if plan.alerts.by_hook {
            plan.alerts.marks(&state).await;
        }
        Ok(repeat(client, retry_for, || self.decide(&state)).await?.err())
    }

    /// Records from time to time who keeps the caller waiting for the job's lock, and the slots that are missed meanwhile.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost.
    pub async fn wait_for_lock(&self) -> Infallible {
        let (since, mut pause) = (self.plan.env().now(), Duration::from_secs(1));
        loop {
            self.plan.env().sleep(pause).await;
            let _ = async { self.record_obstacle(Obstacle::holder(self.plan, since).await?).await }.await;
            pause = Duration::from_micros(self.next - self.at).clamp(Duration::from_secs(1), Duration::from_secs(60));
        }
    }

    /// Records why the caller gives up, in case the slot is missed: this machine's `error`, or else the holder of the job's lock.
    ///
    /// # Cancel safety
    ///
    /// The cause may stay unknown.
    #[cfg(feature = "internals")]
    pub async fn give_up(&self, error: Option<&str>) {
        let (plan, now) = (self.plan, self.plan.env().now());
        let obstacle = match error {
            Some(error) => Some(Obstacle::new(plan, now, GapReason::CannotStart, Some(error.to_owned()))),
            None => Obstacle::holder(plan, now).await.unwrap_or_default(),
        };
        let _ = self.record_obstacle(obstacle).await;
    }

    async fn record_obstacle(&self, obstacle: Option<Obstacle>) -> Result<()> {
        let now = self.at.max(self.clock.now() - self.behind.as_micros() as Micros);
        let latest = Slot { obstacle, behind: self.behind, ..Self::containing(self.plan, now, self.clock.clone())? };
        let Some(state) = State::read(&self.plan.client, &self.plan.key).await? else { return Ok(()) };
        Box::pin(latest.decide(&state)).await.map(drop)
    }

    fn visit(&self) -> Visit<'_> {
        Visit { plan: self.plan, at: self.at, clock: &self.clock, obstacle: self.obstacle.as_ref() }
    }

    /// Stores our schedule, whose slots count after `since`, unless the store has it. A job that is always too late, or never gets
    /// its lock, must still become overdue. The next slot is expected to begin with that `lag`.
    pub(super) async fn store_schedule(&self, stored: Option<State>, since: Micros, lag: Duration) -> Result<State> {
        let plan @ Plan { client, key, .. } = self.plan;
        // A schedule that was stored with a wrong clock would never become overdue.
        let is_ours =
            |state: &State| plan.disagreement(state).is_none() && self.clock.until(state.timetable.since) <= MAX_SKEW;
        let state = match stored {
            Some(state) if is_ours(&state) => return Ok(state),
            stored => stored.unwrap_or_default(),
        };
        if (1..=self.clock.now()).contains(&state.timetable.next) {
            self.visit().record(&state, &Pause::read(client, key, &state, Purpose::Decide).await?, None).await?;
        }
        let ran = state.run.as_ref().map_or(0, Record::slot).min(self.at);
        let last = Slot { behind: self.behind, ..Self::containing(plan, since.max(ran), self.clock.clone())? };
        State { timetable: last.timetable(since.max(1), lag), ..state }.revise(client, key).await
    }

    /// Whether the slot is to be run. It also records the slots that will not run, as gaps.
    pub(super) async fn decide(&self, state: &State) -> Result<Result<Next, Skipped>> {
        let plan @ Plan { client, key, .. } = self.plan;
        let skipped = |skip, pause| Ok(Err(Skipped { skip, pause, state: Box::new(state.clone()) }));
        let choose = if self.is_triggered { Next::for_trigger } else { Next::for_slot };
        let next = match choose(plan, state, self.at..self.next, &self.clock)? {
            Ok(next) => Some(next),
            Err(Skip::TooLate) => None,
            Err(skip) => return skipped(skip, None),
        };
        let stored_pause = Pause::read(client, key, state, Purpose::Decide).await?;
        let pause = stored_pause.at(self.clock.now());
        let reason = pause.as_ref().map(|_| GapReason::Paused).or(next.is_none().then_some(GapReason::TooLate));
        self.visit().record(state, &stored_pause, reason).await?;
        let Some(pause) = pause else {
            // A slot that `late` has skipped does not make the job overdue.
            let timetable = Timetable { next: self.at, ..self.timetable(state.timetable.since, Duration::ZERO) };
            if next.is_none()
                && plan.alerts.gaps.get().latest_reason() == Some(GapReason::TooLate)
                && state.timetable.next == self.at
                && state.timetable.overdue < timetable.overdue - self.behind.as_micros() as Micros
            {
                let _ = State { timetable, ..state.clone() }.revise(client, key).await;
            }
            return next.map_or_else(|| skipped(Skip::TooLate, None), |next| Ok(Ok(next)));
        };
        // The job's next slot moves on, so that the skipped slot does not make the job overdue when the pause ends.
        if state.timetable.next <= self.at {
            let paused_until = Some(pause.until.map_or(Micros::MAX, micros));
            let timetable = self.timetable(state.timetable.since, self.lag());
            State { timetable, paused_until, ..state.clone() }.revise(client, key).await?;
        }
        if next.is_some() { skipped(Skip::Paused, Some(pause)) } else { skipped(Skip::TooLate, None) }
    }

    /// The last attempt of a slot that was skipped because it has failed for good.
    ///
    /// # Errors
    ///
    /// If the store cannot say whether that attempt still runs.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    #[cfg(feature = "internals")]
    pub async fn final_failure(&self, skipped: Skipped) -> Result<Option<super::info::RunInfo>> {
        if skipped.skip != Skip::NoAttemptsLeft {
            return Ok(None);
        }
        let seen = super::info::observe_run(&self.plan.client, &self.plan.key, *skipped.state).await?;
        let run = seen.and_then(|(state, is_interrupted)| Some(super::info::RunInfo::new(state.run?, is_interrupted)));
        Ok(run.filter(|run| run.cause().is_some() && !run.triggered))
    }

    /// Records that the next attempt begins, unless the slot is no longer to be run.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`] if the lock is lost meanwhile, and those of [`check`](Self::check). The attempt may be used up then.
    ///
    /// # Cancel safety
    ///
    /// The attempt may be used up.
    pub async fn begin(&self, guard: &Guard) -> Result<Result<Attempt<'a>, Skipped>> {
        let plan @ Plan { client, key, .. } = self.plan;
        let retry_for = guard.remaining();
        let begin = async {
            let asked = plan.env().now();
            let attempt = match self.win(guard).await? {
                Ok(attempt) => attempt,
                Err(skipped) => return Ok(Err(skipped)),
            };
            // An operator who has paused the job meanwhile no longer waits for us, and may have seen the job idle.
            if plan.env().now() - asked > SLOW_START {
                let read = || Pause::read(client, key, &attempt.state, Purpose::Decide);
                if let pause @ Some(_) = repeat(client, retry_for, read).await?.at(self.clock.now()) {
                    let (state, is_triggered) = (Box::new(attempt.state.clone()), attempt.run.is_triggered());
                    attempt.end(Some("not started, because the job was paused at that moment"), None, None).await?;
                    if !is_triggered {
                        retry::retry(client, key, Some(guard.fence())).await?;
                    }
                    return Ok(Err(Skipped { skip: Skip::Paused, pause, state }));
                }
            }
            Ok(Ok(attempt))
        };
        guard.protect(begin).await?
    }

    /// Writes the next attempt into the job's state, until that write comes first or the slot is no longer to be run.
    async fn win(&self, guard: &Guard) -> Result<Result<Attempt<'a>, Skipped>> {
        let plan @ Plan { client, key, .. } = self.plan;
        let retry_for = guard.remaining();
        let mut stored = repeat(client, retry_for, || State::read(client, key)).await?.unwrap_or_default();
        let mut history = Pages::default();
        loop {
            let next = match repeat(client, retry_for, || self.decide(&stored)).await? {
                Ok(next) => next,
                Err(skipped) => return Ok(Err(skipped)),
            };
            if let Some(previous) = &stored.run {
                history = repeat(client, retry_for, || Pages::with_previous(client, key, previous)).await?;
            }
            let run = self.record(&next, guard);
            let since = if next.retries > 0 { stored.timetable.since } else { 0 };
            let state = State {
                // A triggered run uses up no slot.
                timetable: if run.is_triggered() { stored.timetable } else { self.timetable(since, self.lag()) },
                run: Some(run.clone()),
                success: stored.success,
                previous_failure: stored.run.as_ref().and_then(Record::failure),
                trigger: stored.trigger.filter(|until| !run.answers_trigger() && *until > run.started),
                ..State::default()
            };
            let interrupted = stored.run.filter(|previous| previous.ended.is_none());
            // After a lost reply, the same write finds out whether the attempt is ours.
            stored = repeat(client, retry_for, || state.raise(client, key)).await?;
            if stored.run.as_ref().is_some_and(|won| (&won.request, won.id()) == (&run.request, run.id())) {
                return Ok(Ok(Attempt { plan, clock: self.clock.clone(), run, state, history, interrupted }));
            }
        }
    }

    fn record(&self, next: &Next, guard: &Guard) -> Record {
        let Meta { host, pid, .. } = Meta::here(None);
        Record {
            position: next.slot + next.retries,
            retries: next.retries,
            attempt: next.attempt,
            attempts: next.attempts,
            request: guard.id().to_string(),
            fence: guard.fence().get(),
            host,
            pid,
            started: self.clock.now(),
            ..Record::default()
        }
    }

    /// How late in its period the caller has come. A daily job that cron starts at 03:00 is not overdue at 00:05.
    fn lag(&self) -> Duration {
        let lag = self.clock.since(self.at).saturating_sub(self.behind);
        if self.plan.schedule.is_period() { lag } else { Duration::ZERO }
    }

    /// When the slot after this one is due, and when it is overdue.
    fn timetable(&self, since: Micros, lag: Duration) -> Timetable {
        let period = Duration::from_micros(self.next - self.at);
        let tolerance = self.plan.late.unwrap_or(lag).min(period) + period.min(MAX_SKEW) + self.behind;
        let overdue = self.next + tolerance.as_micros() as Micros;
        Timetable { schedule: self.plan.schedule.to_string(), since, next: self.next, overdue }
    }
}
