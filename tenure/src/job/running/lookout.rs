//! Notices that a job has stopped, from a machine that doesn't run it.
//!
//! Unlike a scheduler, a lookout only changes an existing job's state to restore it after a loss. It leaves the job's alerts alone until the job
//! is stuck, so that it doesn't take them from the hooks of the job's own machines.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::Mutex;

use super::restore::{Backup, Repair};
use super::slot::Slot;
use crate::base::env::Moment;
use crate::base::error::Result;
use crate::job::plan::Plan;
use crate::job::stored::companion::{Part, ReadFor};
use crate::job::stored::gaps::{Entry, Fallback, GapReason, Gaps};
use crate::job::stored::holder::lock_info;
use crate::job::stored::info::{Observed, observe_run};
use crate::job::stored::pause::Pause;
use crate::job::stored::state::{State, Timetable};
use crate::job::stored::wake::{MAX_SLEEP, Sleeper};
use crate::job::time::clock::{Clock, MAX_SKEW, possible_skew};
use crate::job::time::schedule::Schedule;
use crate::record::Micros;

/// A cause that one of the job's own machines has stored takes priority over this.
const NO_MACHINE: Fallback =
    Fallback { reason: GapReason::NotStarted, detail: Some("none of its machines started it. See `tenure machines`") };
/// Bounds on how long the job's own machines get to store it, start it or report it.
const MIN_PATIENCE: Duration = Duration::from_secs(5);
const MAX_PATIENCE: Duration = Duration::from_secs(30);
/// How long it usually takes them to record the start of a slot.
const TIME_TO_START: Duration = Duration::from_secs(2);
/// After an outage, they get this long to reconnect.
const AFTER_OUTAGE: Duration = Duration::from_secs(60);
/// Other requests may keep failing, as on a ring with a dead node. That only delays an alert for this long.
const MAX_OUTAGE_DELAY: Duration = Duration::from_secs(180);
/// How often we read a job whose alert has been raised.
const AFTER_ALERT: Duration = Duration::from_secs(300);

/// What a [`Lookout`] does about a job that the store doesn't have.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum IfMissing {
    /// Stores it, so that it becomes overdue if no machine ever runs it.
    Create,
    /// Like `Create`, but doesn't bring the job back once it has been deleted.
    CreateOnce,
    /// Nothing, because only the job's own host may create it.
    Ignore,
    /// Stops watching, because no other host would create it.
    Stop,
}

/// Something that we only act on if the next look finds it unchanged.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Finding {
    Missing,
    Interrupted { version: u128 },
    Overdue { version: u128, is_locked: bool },
}

/// Watches one job that only other machines run.
#[derive(Debug)]
pub struct Lookout {
    plan: Arc<Plan>,
    /// Why the job has no machine, if we know.
    cause: Option<String>,
    backup: Backup,
    /// Whether the job is worth restoring. One that we [create once](IfMissing::CreateOnce) never runs.
    keeps_backup: bool,
    if_missing: IfMissing,
    suspected: Option<Finding>,
    /// The start of the current streak of successful looks that all made the `suspected` finding.
    suspected_since: Moment,
    reported: Option<Finding>,
    /// When the reported gap has to be recorded again, because all of its slots are older than the latest success.
    extend_gap_at: Option<Micros>,
}

impl Lookout {
    /// Does nothing until [`look`](Self::look) is called.
    pub fn new(plan: &Arc<Plan>, if_missing: IfMissing) -> Self {
        Self {
            plan: plan.clone(),
            cause: None,
            backup: Backup::default(),
            keeps_backup: if_missing != IfMissing::CreateOnce,
            if_missing,
            suspected: None,
            suspected_since: Moment::default(),
            reported: None,
            extend_gap_at: None,
        }
    }

    /// Sets the cause for the slots that the job misses.
    #[must_use]
    pub fn with_cause(self, cause: String) -> Self {
        Self { cause: Some(cause), ..self }
    }

    /// Keeps [looking](Self::look), each time while holding `turn`. This only returns with [`IfMissing::Stop`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn keep_watching(&mut self, turn: &Mutex<()>) {
        let plan = self.plan.clone();
        let mut sleeper = Sleeper::default();
        loop {
            let own_turn = turn.lock().await;
            let wait = self.look().await;
            drop(own_turn);
            if wait == Duration::MAX {
                return;
            }

            // Either event may mean that the job is lost. A finding has to last for the whole wait, though.
            let may_wake = self.suspected.is_none();
            tokio::select! {
                biased;
                () = plan.env().sleep(wait) => {}
                () = sleeper.until_changed(&plan.client, &plan.key), if may_wake => {}
                () = self.backup.until_restart(&plan), if may_wake => {}
            }
            if sleeper.take_change() {
                self.backup.discard_if_forgotten(&plan).await;
            }
        }
    }

    /// Reads the job, and returns how long to wait before the next call.
    ///
    /// A job is briefly overdue after a long run, until its own machine starts it. So its slots only count as missed if
    /// two consecutive calls find it overdue in the same state. The plan's alerts are then due for a check.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn look(&mut self) -> Duration {
        // The daemon's own jobs report a failing store.
        self.try_look().await.unwrap_or(MAX_SLEEP)
    }

    fn try_look(&mut self) -> BoxFuture<'_, Result<Duration>> {
        Box::pin(async move {
            let plan = self.plan.clone();
            let Plan { client, key, alerts, .. } = &*plan;
            let earlier = self.suspected.take();
            // The time comes first. Otherwise a slot could start between the two reads, and look missed.
            let clock = match Clock::recent(client) {
                Some(clock) => clock,
                None => Clock::of_store(client, key).await?,
            };
            let now = clock.now();
            let stored = State::peek(client, key).await?;
            let (state, was_lost) = match self.backup.repair(&plan, stored, now).await? {
                Repair::Done { state, was_lost } => (state, was_lost),
                Repair::RetryIn(time) => return Ok(time),
            };
            let Some(state) = state else { return self.on_missing(earlier, clock).await };
            if self.keeps_backup {
                self.backup.save(&plan, &state, now).await?;
            }
            if was_lost {
                // The gap is probably gone too.
                self.reported = None;
            }
            if self.if_missing == IfMissing::CreateOnce {
                self.if_missing = IfMissing::Ignore;
            }
            if self.extend_gap_at.take_if(|time| now > *time).is_some() {
                self.reported = None;
            }
            if self.reported == Some(Finding::Overdue { version: state.version(), is_locked: false }) {
                return Ok(if self.if_missing == IfMissing::Ignore { AFTER_ALERT } else { MAX_SLEEP });
            }

            let Some(observed) = observe_run(client, key, state).await? else { return Ok(MAX_SLEEP) };
            let state = &observed.state;
            let pause = if now > state.timetable.overdue {
                Pause::read(client, key, state, ReadFor::Decision).await?
            } else {
                Pause::default()
            };
            let Some(finding) = self.examine(&observed, &pause, now).await? else {
                alerts.leave_incident_to_others();
                // A backup from before the slot would make it run again, so read the job as soon as it has started.
                let Timetable { next, overdue, .. } = state.timetable;
                let mut time_left =
                    if now < next { clock.until(next) + TIME_TO_START } else { clock.until(overdue + 1) };
                // One from the middle of an attempt would make it look interrupted.
                if let Some(run) = state.run.as_ref().filter(|run| !run.has_ended()) {
                    time_left = time_left.min(clock.since(run.started));
                }
                let is_paused = now > overdue;
                return Ok(if is_paused { MAX_SLEEP } else { time_left.clamp(MIN_PATIENCE, MAX_SLEEP) });
            };

            if self.reported == Some(finding) {
                return Ok(MAX_SLEEP);
            }
            if earlier != Some(finding) {
                self.suspected_since = self.plan.env().now();
            }
            if earlier != Some(finding) || self.may_be_due_to_outage() {
                self.suspected = Some(finding);
                return Ok(self.patience(state, finding));
            }
            if let Finding::Overdue { is_locked, .. } = finding {
                self.extend_gap_at = self.record_gap(state, &pause, now, is_locked).await?;
            }
            self.reported = Some(finding);
            alerts.look_again();
            Ok(MAX_SLEEP)
        })
    }

    async fn on_missing(&mut self, earlier: Option<Finding>, clock: Clock) -> Result<Duration> {
        self.reported = None;
        match self.if_missing {
            IfMissing::Ignore => return Ok(AFTER_ALERT),
            IfMissing::Stop => return Ok(Duration::MAX),
            IfMissing::Create | IfMissing::CreateOnce => {}
        }
        // The job's own machine goes first, since it may choose the time zone, or restore what the store has lost.
        if earlier == Some(Finding::Missing) {
            let slot = Slot::containing(&self.plan, clock.now(), clock)?;
            let lag = Duration::ZERO;
            slot.ensure_schedule_stored(None, slot.at, lag).await?;
        } else {
            self.suspected = Some(Finding::Missing);
        }
        Ok(MIN_PATIENCE)
    }

    async fn examine(&self, observed: &Observed, pause: &Pause, now: Micros) -> Result<Option<Finding>> {
        let version = observed.state.version();
        if pause.is_job_overdue(&observed.state, now) {
            let is_locked = lock_info(&self.plan.client, &self.plan.key).await?.is_locked();
            return Ok(Some(Finding::Overdue { version, is_locked }));
        }
        Ok(observed.is_interrupted.then_some(Finding::Interrupted { version }))
    }

    fn may_be_due_to_outage(&self) -> bool {
        let now = self.plan.env().now();
        let recovered_at = self.plan.client.core.store.health.recovered_at();
        now - self.suspected_since < MAX_OUTAGE_DELAY && recovered_at.is_some_and(|moment| now - moment < AFTER_OUTAGE)
    }

    /// How long a finding must last.
    fn patience(&self, state: &State, finding: Finding) -> Duration {
        let tolerance = Duration::from_micros(state.timetable.overdue.saturating_sub(state.timetable.next));
        // If our clock is further ahead than the job's tolerance, it always looks overdue. Its state must then stay
        // the same for a whole period, which is what the tolerance of such a frequent job amounts to.
        let may_be_our_clock = tolerance < MAX_SKEW && !possible_skew(&self.plan.client).is_zero();
        let for_skew = if may_be_our_clock { tolerance } else { Duration::ZERO };
        // If the holder has just died, its lock should expire first, or we would report two gaps with different causes.
        let for_holder =
            if matches!(finding, Finding::Overdue { is_locked: true, .. }) { MAX_SLEEP } else { Duration::ZERO };
        tolerance.clamp(MIN_PATIENCE, MAX_PATIENCE) + for_skew + for_holder
    }

    /// The job's own machine extends the gap when it returns, which raises no second alert.
    ///
    /// If a success has followed even the latest slot, as after a long run, the gap doesn't make the job fail. This then
    /// returns the next slot, which will.
    async fn record_gap(&self, state: &State, pause: &Pause, now: Micros, is_locked: bool) -> Result<Option<Micros>> {
        let Plan { client, key, alerts, .. } = &*self.plan;
        let Some(schedule) = Schedule::from_stored(&state.timetable.schedule) else { return Ok(None) };
        let slots = schedule.nearest(state.timetable.next)?..now;
        let (latest_slot, next_slot) = schedule.around(now.saturating_sub(1))?;
        let run = state.run.as_ref();

        let mut causes = vec![Entry::cause_without_detail(pause.span(), GapReason::Paused)];
        if let Some(run) = run {
            let blocked_until = schedule.slot_at(run.ended().unwrap_or(run.started).min(now))?;
            causes.push(Entry::cause(run.started..blocked_until, GapReason::Busy, Some(&run.describe())));
        }
        if !is_locked && let Some(cause) = &self.cause {
            causes.push(Entry::cause(slots.clone(), GapReason::NotStarted, Some(cause)));
        }
        let fallback = if is_locked { Fallback { reason: GapReason::Busy, detail: None } } else { NO_MACHINE };
        let add_slots = |gaps: &mut Gaps| {
            gaps.remove_slot_of(run);
            // This only fails for a time that the calendar doesn't reach, and it has already answered for these.
            let _ = gaps.add(&schedule, slots.clone(), run, &causes, fallback);
        };
        alerts.gaps.change(client, key, Part::Gaps, add_slots).await?;
        Ok((Some(latest_slot) <= state.success).then_some(next_slot))
    }
}
