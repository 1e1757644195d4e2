//! Waits, by the store's clock, until a slot should run. [`follow`](super::follow::follow) drives this.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::blocker::Blocker;
use super::catch_up::{Delay, Finding, Place};
use super::decide::{Decision, Skip, Wait};
use super::head_start::{Mode, OwnFailure, lock_poll_interval};
use super::memory::{Memory, Now};
use super::notice::Notices;
use super::obstacle::Obstacle;
use super::reader::Reader;
use super::slot::{Slot, Verdict};
use super::trouble::Trouble;
use crate::base::env::Moment;
use crate::base::error::{Error, Result};
use crate::job::plan::Plan;
use crate::job::stored::bell::Bell;
use crate::job::stored::companion::hash;
use crate::job::stored::gaps::GapReason;
use crate::job::stored::source::Source;
use crate::job::stored::state::State;
use crate::job::stored::wake::{MAX_SLEEP, OnFailure, Sleeper};
use crate::job::time::clock::{Clock, micros};
use crate::leader::work::{Severity, pause_after};

/// Bounds on the interval between reads in [`Scheduler::watch`].
const SHORTEST_WATCH_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_WATCH_PAUSE: Duration = Duration::from_secs(10);
/// This close to a slot, the store's clock is read again rather than taken from a recent reading.
const EXACT_TIME_WITHIN: Duration = Duration::from_secs(10);

/// The job that a scheduler follows.
#[derive(Clone, Debug)]
pub struct Order {
    plan: Arc<Plan>,
    source: Option<Source>,
    place: Option<Arc<Place>>,
}

impl Order {
    /// A scheduler only starts over if this is another plan than in its previous order.
    pub fn new(plan: Arc<Plan>) -> Self {
        Self { plan, source: None, place: None }
    }

    /// Sets the job's [`Source`]. Jobs with the same `line_hash` do the same work.
    #[must_use]
    pub fn with_source(self, file: &str, line: u32, command: &str, line_hash: Option<u32>) -> Self {
        Self { source: Some(Source::new(file, line, command, line_hash)), ..self }
    }

    /// Makes the job catch up in order with the other lines of its daemon.
    #[must_use]
    pub fn with_place(self, place: Arc<Place>) -> Self {
        Self { place: Some(place), ..self }
    }
}

/// What became of a slot that was due.
#[derive(Debug)]
pub enum Launch {
    /// Our attempt has succeeded.
    Succeeded,
    /// Our attempt has failed, or has lost its lock.
    Failed,
    /// The slot no longer needed an attempt.
    Skipped(Skip),
    /// Another machine's attempt has failed in the meantime, so the next one has to wait.
    Delayed,
    /// A process made no attempt, probably because another machine was faster.
    Overtaken,
    /// The store failed before the attempt had started.
    StoreFailed(Error),
    /// A process couldn't make an attempt.
    NotStarted {
        /// The reason for the gap, in case the slot is missed.
        reason: GapReason,
        /// The details for that gap.
        detail: String,
    },
}

#[derive(Debug)]
pub(super) struct Scheduler {
    plan: Arc<Plan>,
    mode: Mode,
    memory: Memory,
    reader: Reader,
    trouble: Trouble,
    sleeper: Sleeper,
    place: Option<Arc<Place>>,
    /// The job that our latest read found us waiting for.
    blocker: Option<Blocker>,
    /// How long [`due`](Self::due) sleeps before its next read of the store.
    next_sleep: Duration,
}

impl Scheduler {
    pub(super) fn new(Order { plan, .. }: Order, mode: Mode, notices: Notices) -> Self {
        // For all we know, an outage has only just ended.
        plan.alerts.late_results.expect();
        Self {
            plan,
            mode,
            memory: Memory::default(),
            reader: Reader::new(notices.clone()),
            trouble: Trouble::new(mode, notices),
            sleeper: Sleeper::default(),
            place: None,
            blocker: None,
            next_sleep: Duration::ZERO,
        }
    }

    /// The backup and an ongoing outage carry over to a new plan, but what we remember about slots doesn't.
    pub(super) fn obey(&mut self, Order { plan, source, place }: Order) {
        self.place = place;
        self.reader.set_source(source);
        if !Arc::ptr_eq(&plan, &self.plan) {
            self.plan = plan;
            self.memory = Memory::default();
            self.reader.start_over();
            self.trouble.obstacle.take_if(|obstacle| obstacle.reason != GapReason::StoreFailed);
            self.next_sleep = Duration::ZERO;
        }
    }

    /// Waits, even through outages, until the latest slot may get an attempt. If this is cancelled, the next call reads
    /// the store at once.
    pub(super) async fn due(&mut self) -> Result<Slot> {
        let mut on_failure = OnFailure::Sleep;
        loop {
            let sleep_for = std::mem::take(&mut self.next_sleep);
            self.sleep(sleep_for, on_failure).await;
            if let Some(slot) = self.look().await? {
                return Ok(slot);
            }
            // An idle job's next read may be a minute away, so it wakes on a store error to notice an outage sooner. That
            // must not cut a backoff short.
            on_failure = if self.trouble.is_backing_off() { OnFailure::Sleep } else { OnFailure::Wake };
        }
    }

    /// Reads the job once, and returns the current slot if the job should run now. Otherwise sets the next sleep.
    pub(super) fn look(&mut self) -> BoxFuture<'_, Result<Option<Slot>>> {
        Box::pin(async move {
            let asked_at = self.plan.env().now();
            let found = self.find_due_slot().await.or_else(|error| self.back_off(error, asked_at).map(|()| None))?;
            let Some(mut slot) = found else { return Ok(None) };

            slot.due_since = asked_at;
            // If another machine wins the slot, we may not read the job again for a minute.
            self.plan.alerts.expect_attempt(Duration::ZERO);
            Ok(Some(slot))
        })
    }

    /// Sleeps for `time`, or until the job or its blocker is changed, or its server has restarted.
    async fn sleep(&mut self, time: Duration, on_failure: OnFailure) {
        let end = self.plan.env().now() + time;
        let mut blocker = self.blocker.take();
        loop {
            let plan = &*self.plan;
            let until_blocker_changes = async {
                match &mut blocker {
                    Some(blocker) => Box::pin(blocker.until_changed(plan)).await,
                    None => pending().await,
                }
            };
            let until_rung = async { Bell::of(&plan.client, &plan.key).until_rung().await };
            tokio::select! {
                biased;
                () = self.sleeper.sleep(&plan.client, &plan.key, end - plan.env().now(), on_failure) => {}
                () = self.reader.backup.until_restart(plan) => {}
                () = until_blocker_changes => {}
                () = until_rung => {}
            }
            // The next read stores a forgotten job again. Don't hurry that, as the operator may be about to stop us.
            if !self.was_just_forgotten().await {
                return;
            }
        }
    }

    async fn was_just_forgotten(&mut self) -> bool {
        self.sleeper.take_change() && Box::pin(self.reader.backup.discard_if_forgotten(&self.plan)).await
    }

    async fn find_due_slot(&mut self) -> Result<Option<Slot>> {
        let (mut slot, state) = self.read_job().await?;
        let mut sleep_for = time_to_regular_read(&slot);
        let mut is_idle = true;

        let verdict = match slot.decide(&state, false) {
            // There's no gap to record, and the pause is read again under the lock.
            Decision::Start(next) if next.attempt == 1 && self.is_on_time(&slot, &state) => Verdict::Start(next),
            _ => slot.decide_and_record_gaps(&state).await?,
        };
        match self.keep_order(verdict, &slot, &state).await? {
            Verdict::Start(next) => {
                self.reader.warn_of_repeat(&slot, &state);
                slot.due_attempt = next.attempt;
                slot.memory = self.memory.for_attempt(&state);
                return Ok(Some(slot));
            }
            Verdict::Wait { time, why } => {
                sleep_for = sleep_for.min(time);
                // The store may still be refusing writes, which is why we wait.
                is_idle = why != Wait::LateResult;
                if !is_idle {
                    // If the result is a failure, the next attempt is ours.
                    sleep_for = sleep_for.min(SHORTEST_WATCH_PAUSE);
                }
            }
            Verdict::Behind(blocker) => {
                sleep_for = sleep_for.min(blocker.sleep_time(slot.time_left()));
                if let Some(obstacle) = blocker.as_obstacle(&self.plan, slot.due_since) {
                    self.trouble.end_error_series();
                    self.trouble.note_obstacle(&self.plan, obstacle);
                    is_idle = false;
                }
                self.blocker = Some(blocker);
            }
            Verdict::Skip(skipped) => {
                self.finish_slot(&slot, skipped.skip);
                if let Some(paused_until) = skipped.pause.and_then(|paused| paused.until) {
                    sleep_for = sleep_for.min(slot.clock.until(micros(paused_until)));
                }
            }
        }

        if state.has_trigger_at(slot.clock.now()) || state.rerun_at(slot.clock.now()).is_some() {
            slot.is_triggered = true;
            slot.memory = Memory::default();
            if let Verdict::Start(_) = slot.decide_and_record_gaps(&state).await? {
                return Ok(Some(slot));
            }
        }

        // The requests above took time, so make sure that we don't sleep past the next slot.
        self.next_sleep = sleep_for.min(slot.until_next());
        if is_idle {
            self.trouble.drop_obstacle();
            self.trouble.end_error_series();
        }
        Ok(None)
    }

    /// Holds back a late slot while earlier lines of the daemon are [catching up](super::catch_up).
    async fn keep_order(&self, verdict: Verdict, slot: &Slot, state: &State) -> Result<Verdict> {
        let Some(place) = &self.place else { return Ok(verdict) };
        let finding = match &verdict {
            Verdict::Start(next) if next.is_regular_start(state) => Finding::Due,
            Verdict::Skip(skipped) if skipped.skip == Skip::Paused => Finding::Paused,
            _ => Finding::Other,
        };
        place.report(slot, state, finding);
        if finding != Finding::Due {
            return Ok(verdict);
        }

        Ok(match Box::pin(place.delay(slot)).await? {
            None => verdict,
            Some(Delay::Unsure(time)) => Verdict::Wait { time, why: Wait::Delay },
            Some(Delay::Behind(blocker)) => {
                Box::pin(blocker.record(&slot.as_waiter(), state)).await?;
                Verdict::Behind(blocker)
            }
        })
    }

    /// Whether the state expects this very slot, and we know of nothing that could hold it back.
    fn is_on_time(&self, slot: &Slot, state: &State) -> bool {
        let may_be_paused = state.paused_until.is_some()
            || self.plan.paused_with.is_some()
            || self.reader.backup.may_be_paused(slot.clock.now());
        state.timetable.next == slot.at
            && self.plan.rules.has_same_schedule(state)
            && self.plan.after.is_empty()
            && slot.obstacle.is_none()
            && !may_be_paused
    }

    /// Returns the current slot and the job's state.
    async fn read_job(&mut self) -> Result<(Slot, State)> {
        self.plan.client.core.check_open()?;
        let mut slot = self.present_slot().await?;
        slot.obstacle.clone_from(&self.trouble.obstacle);
        let state = self.reader.read(&slot, &mut self.memory).await?;

        self.trouble.drop_obstacle_if_overcome(&state, &slot.clock);
        slot.obstacle.clone_from(&self.trouble.obstacle);
        self.memory.observe(&state, Now::of(&slot.clock));
        slot.memory = self.memory;
        Ok((slot, state))
    }

    /// The latest slot that is due by the store's clock.
    async fn present_slot(&self) -> Result<Slot> {
        let Plan { client, key, .. } = &*self.plan;
        // Save a request by reusing a recent reading of the store's clock from any of this client's jobs. That's only
        // safe if the exact time doesn't matter: the current slot is done, and we'll read the clock again for the next.
        if let Some(clock) = Clock::recent(client)
            && let Ok(slot) = Slot::containing(&self.plan, clock.now(), clock)
            && self.memory.is_latest_done_slot(slot.at)
            && slot.until_next() > EXACT_TIME_WITHIN
        {
            return Ok(slot);
        }

        let clock = Clock::of_store(client, key).await?;
        Slot::containing(&self.plan, clock.now(), clock)
    }

    /// If the job's lock is held or the store fails, this sets the next sleep, and records the holder or the error as an
    /// obstacle that started at `since`.
    pub(super) async fn is_lock_free(&mut self, slot: &Slot, since: Moment) -> Result<bool> {
        let holder = match Obstacle::read_holder(&self.plan, since).await {
            Ok(holder) => holder,
            Err(error) => return self.back_off(error, since).map(|()| false),
        };

        self.trouble.end_error_series();
        let Some(holder) = holder else { return Ok(true) };
        self.trouble.note_obstacle(&self.plan, holder);
        self.set_sleep_for_busy_lock(slot);
        Ok(false)
    }

    /// Call this after a wait in the lock's queue that began at `since`.
    pub(super) fn note_wait_for_lock(&mut self, since: Moment) {
        // A denial would have ended the wait within `op_timeout`, so a longer wait shows that the store has accepted us.
        if self.plan.env().now() - since > self.plan.client.options.op_timeout {
            self.trouble.end_denials();
        }
    }

    /// Handles the error of a request that started at `since`, and sets the next sleep.
    pub(super) fn back_off(&mut self, error: Error, since: Moment) -> Result<()> {
        self.next_sleep = self.trouble.note_error(&self.plan, error, since)?;
        Ok(())
    }

    /// Keeps recording the slots as gaps while the caller can start none of them for that `reason`. It first sleeps for
    /// `delay`.
    pub(super) async fn watch(&mut self, delay: Duration, reason: GapReason) -> ! {
        let plan = self.plan.clone();
        let since = plan.env().now();
        let is_lock_busy = reason == GapReason::Busy;
        // We don't look at the store's health during the delay, so two outages with a recovery in between would look like
        // one. Skip the delay during an outage.
        let mut pause = if self.trouble.is_in_outage { Duration::ZERO } else { delay };

        loop {
            tokio::select! {
                biased;
                () = plan.env().sleep(pause.max(SHORTEST_WATCH_PAUSE)) => {}
                never = Box::pin(self.keep_backup_current()) => never,
            }
            if !is_lock_busy {
                let detail = None;
                self.trouble.note_obstacle(&plan, Obstacle::new(&plan, since, reason, detail));
            }

            // `due` records the gaps. We've just slept, so it doesn't have to.
            self.next_sleep = Duration::ZERO;
            let Ok(slot) = self.due().await else {
                // We can't return the error, so just retry later.
                pause = LONGEST_WATCH_PAUSE;
                continue;
            };

            if is_lock_busy {
                let _ = self.is_lock_free(&slot, plan.env().now()).await;
            }
            pause = slot.time_left().min(LONGEST_WATCH_PAUSE);
        }
    }

    /// Reads the job once a run has had time to record its start, and again after each change or restart. A loss of data
    /// in the middle of a long run would otherwise leave its slot looking as if it had never started.
    async fn keep_backup_current(&mut self) -> ! {
        let plan = self.plan.clone();
        let mut pause = SHORTEST_WATCH_PAUSE;
        plan.env().sleep(pause).await;
        while !self.was_just_forgotten().await {
            // The next regular read reports an error.
            let has_failed = self.update_backup().await.is_err();
            let may_still_start = !self.reader.backup.has_unfinished_run() && pause < LONGEST_WATCH_PAUSE;
            if has_failed || may_still_start {
                pause = (pause * 2).min(LONGEST_WATCH_PAUSE);
                plan.env().sleep(pause).await;
                continue;
            }
            while !self.sleeper.has_change() {
                tokio::select! {
                    biased;
                    () = self.sleeper.sleep_during_run(&plan.client, &plan.key) => {}
                    () = self.reader.backup.until_restart(&plan) => break,
                }
            }
        }
        pending().await
    }

    async fn update_backup(&mut self) -> Result<()> {
        let Plan { client, key, .. } = &*self.plan;
        let clock = match Clock::recent(client) {
            Some(clock) => clock,
            None => Clock::of_store(client, key).await?,
        };
        let slot = Slot::containing(&self.plan, clock.now(), clock)?;
        self.reader.update_backup(&slot, &mut self.memory).await
    }

    /// Decides from the result of a launch when to read the job again. Only returns permanent errors.
    pub(super) fn note_launch(&mut self, slot: &Slot, launch: Launch) -> Result<()> {
        let alerts = &self.plan.alerts;
        // Unless a check is still due, we know whether the job was failing.
        let may_recover = alerts.has_open_incident() || (alerts.changes.is_some() && self.reader.news.is_check_due);
        match launch {
            Launch::Failed => alerts.look_again(),
            Launch::Succeeded if may_recover => alerts.look_again(),
            _ => {}
        }
        if !Arc::ptr_eq(&slot.plan, &self.plan) {
            // The slot belongs to an earlier order.
            self.next_sleep = Duration::ZERO;
            return Ok(());
        }
        if !matches!(launch, Launch::StoreFailed(_) | Launch::NotStarted { .. }) {
            self.trouble.end_error_series();
        }

        match launch {
            Launch::Succeeded => {
                self.count_attempt(slot);
                self.finish_slot(slot, Skip::Done);
                // Another process has made a daemon's attempt, so the jobs that wait for it learn of it from our next read.
                if self.mode == Mode::Daemon && self.plan.client.core.store.job_watches.has_waiters(&self.plan.key) {
                    self.next_sleep = Duration::ZERO;
                }
            }
            Launch::Failed => {
                self.count_attempt(slot);
                self.let_others_go_first(slot);
            }
            Launch::Skipped(skip) => self.finish_slot(slot, skip),
            Launch::Delayed => self.next_sleep = Duration::ZERO,
            Launch::Overtaken => self.set_sleep_for_busy_lock(slot),
            Launch::StoreFailed(error) if self.trouble.severity_of(&self.plan, &error) == Severity::Lasting => {
                self.back_off(error, slot.due_since)?;
            }
            Launch::StoreFailed(error) => self.note_not_started(slot, GapReason::StoreFailed, error.to_string()),
            Launch::NotStarted { reason, detail } => self.note_not_started(slot, reason, detail),
        }
        Ok(())
    }

    /// Delays the next read, to give a transient fault time to clear.
    fn count_try(&mut self, slot: &Slot) {
        self.memory.count_try(slot.at);
        self.next_sleep = slot.until_next().min(pause_after(self.memory.tries.count));
    }

    fn count_attempt(&mut self, slot: &Slot) {
        self.count_try(slot);
        self.memory.tries.has_worked |= !slot.is_triggered;
    }

    fn note_not_started(&mut self, slot: &Slot, reason: GapReason, detail: String) {
        self.count_try(slot);
        self.trouble.note_obstacle(&self.plan, Obstacle::new(&self.plan, slot.due_since, reason, Some(detail)));
    }

    /// After our own failure, because this machine may be broken.
    fn let_others_go_first(&mut self, slot: &Slot) {
        let now = self.plan.env().now();
        let rules = &self.plan.rules;
        let tries = &mut self.memory.tries;
        tries.slowest = tries.slowest.max(now - slot.due_since);

        let failure = OwnFailure {
            delay: &rules.delay,
            mode: self.mode,
            attempt: slot.due_attempt,
            attempts: rules.attempts,
            failures: tries.count,
            slowest: tries.slowest,
            busy_for: busy_for(slot),
            time_left: slot.time_left(),
        };
        self.memory.others_first_until = now + failure.wait().min(slot.until_next());
        // After the next read of the job, `due` sleeps for the rest of the wait.
        self.next_sleep = self.next_sleep.min(rules.delay.after_own(failure.attempt, failure.time_left));
    }

    fn set_sleep_for_busy_lock(&mut self, slot: &Slot) {
        self.next_sleep = slot.until_next().min(lock_poll_interval(busy_for(slot)));
    }

    /// A paused job's slot isn't finished, because it's caught up after the pause.
    fn finish_slot(&mut self, slot: &Slot, skip: Skip) {
        if skip != Skip::Paused && !slot.is_triggered {
            self.memory.finish(slot.at);
        }
        // Read again soon, in case a trigger arrived together with the slot.
        self.next_sleep = slot.until_next().min(Duration::from_secs(1));
    }
}

/// How long the job may have been busy with the slot.
fn busy_for(slot: &Slot) -> Duration {
    if slot.is_triggered { Duration::ZERO } else { slot.clock.since(slot.at) }
}

/// Returns the time until the job's once-a-minute read. Each job has its own offset in the minute, or the reads for a
/// large crontab would all coincide and delay a slot. The read for a slot counts too.
fn time_to_regular_read(slot: &Slot) -> Duration {
    if slot.until_next() <= MAX_SLEEP {
        return MAX_SLEEP;
    }
    // Halve the hash so that adding the time can't overflow.
    let offset = hash(&slot.plan.key) / 2;
    let since_last_read = (offset + u128::from(slot.clock.now())) % MAX_SLEEP.as_micros();
    MAX_SLEEP - Duration::from_micros(since_last_read as u64)
}
