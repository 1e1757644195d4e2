//! The steps of one slot: choose it, check whether it is still to do, and record that an attempt began.
//!
//! The caller takes the job's lock after the check, and holds it until the [attempt](super::attempt) has recorded its end.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports some of this"))]

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use super::account::Visit;
use super::attempt::Attempt;
use super::clock::{Clock, MAX_SKEW, micros};
use super::companion::Purpose;
use super::gaps::GapReason;
use super::history::Pages;
use super::holder::SLOW_START;
use super::next::{Next, NextAttempt, Skip};
use super::obstacle::Obstacle;
use super::pause::{Pause, PauseInfo, UNTIL_RESUMED};
use super::plan::{Plan, repeat};
use super::state::{Record, State, Timetable};
use super::{retry, zone_data};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::system::host_name;
use crate::client::guard::Guard;
use crate::record::Micros;

/// A caller that starts at most this long before a slot, and at most a tenth of the period, gets that slot.
const EARLY: Duration = Duration::from_secs(5);
/// The shortest and the longest pause between two records of who keeps a caller waiting for the lock.
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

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

impl Skipped {
    fn new(skip: Skip, state: &State) -> Self {
        Self { skip, pause: None, state: Box::new(state.clone()) }
    }

    fn paused(pause: PauseInfo, state: &State) -> Self {
        Self { pause: Some(pause), ..Self::new(Skip::Paused, state) }
    }
}

/// Whether a slot is to be run. `T` is the attempt that may begin, or the one that has begun.
pub(super) enum Decision<T> {
    Run(T),
    Skip(Skipped),
}

/// One scheduled time of a job.
#[derive(Debug)]
pub struct Slot<'a> {
    pub(super) plan: &'a Plan,
    /// The scheduled time.
    pub(super) at: Micros,
    /// The time of the slot after this one.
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
    /// The slot in which the caller was `started`. That time and `now` are on the caller's own clock. It waits until the store's
    /// clock has reached the slot. A caller that was started a few seconds before a slot gets that slot.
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
        check_skew(plan, &own, &clock)?;
        let early = EARLY.min(plan.schedule.period_at(started)? / 10);
        let behind = clock.since(own.now());
        let mut slot = Self::containing(plan, micros(started + early), clock)?;
        slot.behind = behind;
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

    /// The latest slot that is not after that time.
    pub(super) fn containing(plan: &'a Plan, time: Micros, clock: Clock) -> Result<Self> {
        let (at, next) = plan.schedule.around(time)?;
        Ok(Self { plan, at, next, clock, behind: Duration::ZERO, obstacle: None, is_triggered: false })
    }

    /// The slot of the same caller that contains another time.
    fn moved_to(&self, time: Micros) -> Result<Self> {
        Ok(Self { behind: self.behind, ..Self::containing(self.plan, time, self.clock.clone())? })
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

    /// The time from this slot to the next one.
    fn period(&self) -> Duration {
        Duration::from_micros(self.next - self.at)
    }

    /// The time for which it can still begin: until the next slot, or until it is too late.
    ///
    /// If it is too late already, only the next slot counts, because a retry or a trigger may still begin.
    pub(super) fn time_left(&self) -> Duration {
        let until_too_late = self.plan.late.and_then(|late| late.checked_sub(self.clock.since(self.at)));
        match until_too_late {
            Some(until_too_late) => self.until_next().min(until_too_late),
            None => self.until_next(),
        }
    }

    /// Moves on to the latest slot, if its time has come while the caller waited for the lock. Otherwise callers that have queued
    /// up would run their old slots back to back. `now` is the time on the caller's clock.
    ///
    /// # Errors
    ///
    /// If the calendar does not reach that far.
    pub fn catch_up(&mut self, now: SystemTime) -> Result<()> {
        let reached_by_both_clocks = micros(now).min(self.clock.now());
        if reached_by_both_clocks >= self.next {
            let (at, next) = self.plan.schedule.around(reached_by_both_clocks)?;
            self.at = at;
            self.next = next;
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
        let plan = self.plan;
        let Plan { client, key, .. } = plan;
        let stored = repeat(client, retry_for, || State::read(client, key)).await?;
        if let Some(stored) = &stored
            && let Some(message) = plan.disagreement(stored).or_else(|| zone_data::warning(plan, stored))
        {
            warn(message);
        }
        let state = repeat(client, retry_for, || self.store_schedule(stored.clone(), self.at, self.lag())).await?;
        if plan.alerts.by_hook {
            // The marks must exist before our attempt, because new marks count everything that has ended as reported.
            plan.alerts.ensure_marks(&state).await;
        }
        match repeat(client, retry_for, || self.decide(&state)).await? {
            Decision::Run(_) => Ok(None),
            Decision::Skip(skipped) => Ok(Some(skipped)),
        }
    }

    /// Records from time to time who keeps the caller waiting for the job's lock, and the slots that are missed meanwhile.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost.
    pub async fn wait_for_lock(&self) -> Infallible {
        let env = self.plan.env();
        let since = env.now();
        let mut pause = SHORTEST_PAUSE;
        loop {
            env.sleep(pause).await;
            // If the store fails, we try again after the next pause.
            if let Ok(holder) = Obstacle::read_holder(self.plan, since).await {
                let _ = self.record_obstacle(holder).await;
            }
            pause = self.period().clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
        }
    }

    /// Records why the caller gives up, in case the slot is missed: this machine's `error`, or else the holder of the job's lock.
    ///
    /// # Cancel safety
    ///
    /// The cause may stay unknown.
    #[cfg(feature = "internals")]
    pub async fn give_up(&self, error: Option<&str>) {
        let now = self.plan.env().now();
        let obstacle = match error {
            Some(error) => Some(Obstacle::new(self.plan, now, GapReason::CannotStart, Some(error.to_owned()))),
            None => Obstacle::read_holder(self.plan, now).await.unwrap_or_default(),
        };
        let _ = self.record_obstacle(obstacle).await;
    }

    /// Records the slots that the caller has missed up to now, with that obstacle as their cause.
    async fn record_obstacle(&self, obstacle: Option<Obstacle>) -> Result<()> {
        let callers_now = self.clock.now() - self.behind.as_micros() as Micros;
        let mut latest = self.moved_to(callers_now.max(self.at))?;
        latest.obstacle = obstacle;
        let Some(state) = State::read(&self.plan.client, &self.plan.key).await? else { return Ok(()) };
        // We only need the gaps that `decide` records, and not its decision.
        Box::pin(latest.decide(&state)).await?;
        Ok(())
    }

    /// Records the slots up to this one that did not run. `skipped` says why the caller leaves out this one, if it does.
    async fn record_gaps(&self, state: &State, pause: &Pause, skipped: Option<GapReason>) -> Result<()> {
        let obstacle = self.obstacle.as_ref();
        let visit = Visit { plan: self.plan, at: self.at, clock: &self.clock, obstacle, state, pause, skipped };
        visit.record_gaps().await
    }

    /// Stores our schedule, unless the store has it, and returns the job's state. The schedule is stored before any attempt,
    /// because a job that is always too late, or never gets its lock, must still become overdue.
    ///
    /// The schedule begins with the first slot after `since`. The caller is expected to start that slot with that `lag`.
    pub(super) async fn store_schedule(&self, stored: Option<State>, since: Micros, lag: Duration) -> Result<State> {
        let Plan { client, key, .. } = self.plan;
        let state = match stored {
            Some(state) if self.has_our_schedule(&state) => return Ok(state),
            Some(state) => state,
            None => State::default(),
        };
        // The slots that the old schedule has left out are recorded before we replace it. A new job expects no slot.
        let expected = state.timetable.next;
        let is_slot_due = expected <= self.clock.now() && expected != 0;
        if is_slot_due {
            let pause = Pause::read(client, key, &state, Purpose::Decide).await?;
            let skipped = None;
            self.record_gaps(&state, &pause, skipped).await?;
        }
        // The new timetable must expect no slot that has run already. If the latest run is in the future, our own slot counts.
        let latest_run_slot = state.run.as_ref().map_or(0, Record::slot).min(self.at);
        let before_first = self.moved_to(since.max(latest_run_slot))?;
        // A stored `since` of 0 would mean that a slot of this schedule has begun.
        let timetable = before_first.timetable(since.max(1), lag);
        State { timetable, ..state }.revise(client, key).await
    }

    /// A schedule that begins in the future does not count. It was stored with a wrong clock, and would never become overdue.
    fn has_our_schedule(&self, state: &State) -> bool {
        self.plan.agrees_with(state) && self.clock.until(state.timetable.since) <= MAX_SKEW
    }

    /// Whether the slot is to be run. It also records the slots that will not run, as gaps.
    pub(super) async fn decide(&self, state: &State) -> Result<Decision<NextAttempt>> {
        let period = self.at..self.next;
        let next = if self.is_triggered {
            Next::for_trigger(self.plan, state, period, &self.clock)?
        } else {
            Next::for_slot(self.plan, state, period, &self.clock)?
        };
        let is_late = match next {
            Next::Begin(_) => false,
            Next::Skip(Skip::TooLate) => true,
            // The slot or a later one has run, or the trigger has expired. That leaves no gap to record.
            Next::Skip(skip) => return Ok(Decision::Skip(Skipped::new(skip, state))),
        };

        let latest_pause = Pause::read(&self.plan.client, &self.plan.key, state, Purpose::Decide).await?;
        let active_pause = latest_pause.at(self.clock.now());
        let skipped = match active_pause {
            Some(_) => Some(GapReason::Paused),
            None if is_late => Some(GapReason::TooLate),
            None => None,
        };
        self.record_gaps(state, &latest_pause, skipped).await?;
        if let Some(pause) = &active_pause {
            self.excuse_paused_slot(state, pause).await?;
        } else if is_late {
            self.excuse_late_slot(state).await;
        }

        Ok(match (next, active_pause) {
            (Next::Skip(skip), _) => Decision::Skip(Skipped::new(skip, state)),
            (Next::Begin(_), Some(pause)) => Decision::Skip(Skipped::paused(pause, state)),
            (Next::Begin(attempt), None) => Decision::Run(attempt),
        })
    }

    /// Lets the state expect the next slot, so that this one does not make the job overdue when the pause ends.
    async fn excuse_paused_slot(&self, state: &State, pause: &PauseInfo) -> Result<()> {
        let expects_later_slot = state.timetable.next > self.at;
        if expects_later_slot {
            return Ok(());
        }
        let paused_until = Some(pause.until.map_or(UNTIL_RESUMED, micros));
        let timetable = self.timetable(state.timetable.since, self.lag());
        State { timetable, paused_until, ..state.clone() }.revise(&self.plan.client, &self.plan.key).await?;
        Ok(())
    }

    /// A slot that the option `late` has skipped does not make the job overdue. The state still expects this slot, but the job
    /// only becomes overdue with the next one.
    async fn excuse_late_slot(&self, state: &State) {
        // A late slot can also be missed, and then its gap has another reason.
        let is_skipped = self.plan.alerts.gaps.get().latest_reason() == Some(GapReason::TooLate);
        let is_expected = state.timetable.next == self.at;
        if !(is_skipped && is_expected) {
            return;
        }
        let lag = Duration::ZERO;
        let timetable = Timetable { next: self.at, ..self.timetable(state.timetable.since, lag) };
        // We only write if that postpones the time by more than our clock is behind.
        let overdue_without_skew = timetable.overdue - self.behind.as_micros() as Micros;
        if overdue_without_skew > state.timetable.overdue {
            let _ = State { timetable, ..state.clone() }.revise(&self.plan.client, &self.plan.key).await;
        }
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
        let observed = super::info::observe_run(&self.plan.client, &self.plan.key, *skipped.state).await?;
        let run = observed.and_then(|observed| observed.into_latest_run());
        Ok(run.filter(|run| run.cause().is_some() && !run.triggered))
    }

    /// Records that the next attempt begins, unless the slot is no longer to be run. The inner `Err` says why it is skipped then.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`] if the lock is lost meanwhile, and those of [`check`](Self::check). The attempt may be used up then.
    ///
    /// # Cancel safety
    ///
    /// The attempt may be used up.
    pub async fn begin(&self, guard: &Guard) -> Result<Result<Attempt<'a>, Skipped>> {
        let retry_for = guard.remaining();
        let unless_lost = guard.protect(self.begin_unless_paused(guard, retry_for)).await?;
        match unless_lost? {
            Decision::Run(attempt) => Ok(Ok(attempt)),
            Decision::Skip(skipped) => Ok(Err(skipped)),
        }
    }

    /// Records that the next attempt begins. If that was slow, and the job was paused meanwhile, it ends the attempt at once.
    async fn begin_unless_paused(&self, guard: &Guard, retry_for: Duration) -> Result<Decision<Attempt<'a>>> {
        let Plan { client, key, .. } = self.plan;
        let asked_at = self.plan.env().now();
        let attempt = match self.win(guard).await? {
            Decision::Run(attempt) => attempt,
            skip @ Decision::Skip(_) => return Ok(skip),
        };
        let took = self.plan.env().now() - asked_at;
        if took <= SLOW_START {
            return Ok(Decision::Run(attempt));
        }

        // An operator who has paused the job meanwhile no longer waits for us, and may have seen the job idle.
        let read_pause = || Pause::read(client, key, &attempt.state, Purpose::Decide);
        let Some(pause) = repeat(client, retry_for, read_pause).await?.at(self.clock.now()) else {
            return Ok(Decision::Run(attempt));
        };
        let skipped = Skipped::paused(pause, &attempt.state);
        let is_triggered = attempt.run.is_triggered();
        attempt.end_work(Some("not started, because the job was paused at that moment")).await?;
        if !is_triggered {
            // The slot gets its attempt back.
            retry::retry(client, key, Some(guard.fence())).await?;
        }
        Ok(Decision::Skip(skipped))
    }

    /// Writes the next attempt into the job's state, until that write comes first or the slot is no longer to be run.
    async fn win(&self, guard: &Guard) -> Result<Decision<Attempt<'a>>> {
        let plan = self.plan;
        let Plan { client, key, .. } = plan;
        let retry_for = guard.remaining();
        let mut stored = repeat(client, retry_for, || State::read(client, key)).await?.unwrap_or_default();
        let mut history = Pages::default();
        loop {
            let next = match repeat(client, retry_for, || self.decide(&stored)).await? {
                Decision::Run(next) => next,
                Decision::Skip(skipped) => return Ok(Decision::Skip(skipped)),
            };
            if let Some(previous) = &stored.run {
                history = repeat(client, retry_for, || Pages::add_previous(client, key, previous)).await?;
            }
            let run = self.new_record(&next, guard);
            let state = self.state_with(&run, &stored);
            let interrupted = stored.run.filter(|previous| previous.ended.is_none());
            // After a lost reply, the same write finds out whether the attempt is ours.
            stored = repeat(client, retry_for, || state.raise(client, key)).await?;
            let is_ours = stored.run.as_ref().is_some_and(|won| won.request == run.request && won.id() == run.id());
            if is_ours {
                let clock = self.clock.clone();
                return Ok(Decision::Run(Attempt { plan, clock, run, state, history, interrupted }));
            }
        }
    }

    /// The record of an attempt that begins now, in this process.
    fn new_record(&self, next: &NextAttempt, guard: &Guard) -> Record {
        Record {
            // Each retry adds a microsecond to the slot, so that the note gets a higher version.
            position: next.slot + next.retries,
            retries: next.retries,
            attempt: next.attempt,
            attempts: next.attempts,
            request: guard.id().to_string(),
            fence: guard.fence().get(),
            host: host_name(),
            pid: std::process::id(),
            started: self.clock.now(),
            ..Record::default()
        }
    }

    /// The state that follows the stored one when that attempt begins.
    fn state_with(&self, run: &Record, stored: &State) -> State {
        let timetable = if run.is_triggered() {
            // A triggered run uses up no slot.
            stored.timetable.clone()
        } else {
            // A `since` of 0 says that a slot of this schedule has begun. A retry may repeat a slot of an earlier schedule.
            let is_retry = run.retries > 0;
            let since = if is_retry { stored.timetable.since } else { 0 };
            self.timetable(since, self.lag())
        };
        let still_waits = !run.answers_trigger() && stored.has_trigger_at(run.started);
        State {
            timetable,
            run: Some(run.clone()),
            success: stored.success,
            previous_failure: stored.run.as_ref().and_then(Record::failure),
            trigger: if still_waits { stored.trigger } else { None },
            ..State::default()
        }
    }

    /// How late in its period the caller has come. A daily job that cron starts at 03:00 is not overdue at 00:05.
    fn lag(&self) -> Duration {
        let lag = self.clock.since(self.at).saturating_sub(self.behind);
        if self.plan.schedule.is_period() { lag } else { Duration::ZERO }
    }

    /// When the slot after this one is due, and when it is overdue.
    fn timetable(&self, since: Micros, lag: Duration) -> Timetable {
        let period = self.period();
        let allowed_delay = self.plan.late.unwrap_or(lag).min(period);
        let margin = MAX_SKEW.min(period);
        let tolerance = allowed_delay + margin + self.behind;
        let overdue = self.next + tolerance.as_micros() as Micros;
        Timetable { schedule: self.plan.schedule.to_string(), since, next: self.next, overdue }
    }
}

/// Refuses to start the job if this machine's clock and the store's are too far apart.
fn check_skew(plan: &Plan, own: &Clock, of_store: &Clock) -> Result<()> {
    let ours = Duration::from_micros(own.now()).as_secs();
    let theirs = Duration::from_micros(of_store.now()).as_secs();
    let skew = ours.abs_diff(theirs);
    if skew <= MAX_SKEW.as_secs() {
        return Ok(());
    }
    let key = &plan.key;
    let side = if ours > theirs { "ahead of" } else { "behind" };
    let message = format!(
        "the job {key:?} was not started: this machine's clock (Unix time {ours}) is {skew}s {side} the store's \
         ({theirs}). Set the wrong one: they may differ by {MAX_SKEW:?}"
    );
    Err(Error::new(ErrorKind::Mismatch, message))
}
