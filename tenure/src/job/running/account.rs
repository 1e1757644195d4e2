//! Decides which slots were missed or skipped, and why, and adds them to the job's [gaps](crate::job::stored::gaps).
//!
//! A slot gets the first cause that covers its time, or else a fallback. A cause needs evidence: the job's pause, its
//! latest run, or an [obstacle](super::obstacle) that has kept a machine from starting it.

use std::time::Duration;

use super::obstacle::Obstacle;
use crate::base::error::Result;
use crate::job::plan::Plan;
use crate::job::stored::companion::{Part, try_write_history};
use crate::job::stored::gaps::{Entry, Fallback, GapReason, Gaps};
use crate::job::stored::info::is_running;
use crate::job::stored::pause::Pause;
use crate::job::stored::state::State;
use crate::job::time::clock::{Clock, MAX_SKEW};
use crate::job::time::schedule::Schedule;
use crate::record::Micros;

/// The detail for a slot that is too late when the previous slot didn't run either.
const LATE_AGAIN: &str = "the latest slot was already older than the job allows";
/// How long a machine tries to start the current slot before it counts as missed.
const MISSED_AFTER: Duration = MAX_SKEW;

/// One machine's check of a job at one of its slots, which determines the earlier slots that were missed or skipped.
pub(super) struct Visit<'a> {
    pub(super) plan: &'a Plan,
    /// The machine's slot, according to its own schedule.
    pub(super) at: Micros,
    pub(super) clock: &'a Clock,
    pub(super) obstacle: Option<&'a Obstacle>,
    pub(super) state: &'a State,
    pub(super) pause: &'a Pause,
    /// Why the machine is skipping its own slot, if it does.
    pub(super) skip_reason: Option<GapReason>,
}

/// The slots relevant to a visit. Unless noted otherwise, they belong to the stored schedule.
struct Slots<'a> {
    schedule: &'a Schedule,
    is_other_schedule: bool,
    now: Micros,
    /// The first slot that hasn't started. It's before `present` if slots were left out.
    expected: Micros,
    /// The latest slot that is due.
    present: Micros,
    next: Micros,
    /// The slot before the visit's, according to this machine's schedule.
    our_previous_slot: Micros,
}

impl Slots<'_> {
    /// Returns the slot that contains `time`. A future time counts as now.
    fn containing(&self, time: Micros) -> Result<Micros> {
        self.schedule.slot_at(time.min(self.now))
    }

    /// Whether the state still expects our previous slot or an earlier one.
    fn is_our_previous_slot_left_out(&self) -> bool {
        self.expected <= self.our_previous_slot
    }
}

/// What a visit adds to the gaps.
struct Findings {
    /// The exclusive end of the slots that didn't run, starting from the expected one.
    left_out_until: Micros,
    causes: Vec<Entry>,
    /// Why this machine can't start the current slot, if that slot doesn't count as missed yet.
    present_cause: Option<Entry>,
}

impl Visit<'_> {
    /// Adds the expected slots that didn't run to the stored gaps, and requests an alert check if that changes them.
    pub(super) async fn record_gaps(&self) -> Result<()> {
        let Plan { client, key, alerts, .. } = self.plan;
        let stored_text = &self.state.timetable.schedule;
        if stored_text.is_empty() {
            // The job is new, so no slot was expected.
            return Ok(());
        }

        // Gaps refer to the stored schedule. Use ours if it's the same, or if the stored one can't be parsed.
        let parsed_schedule =
            if self.plan.rules.has_same_schedule(self.state) { None } else { Schedule::from_stored(stored_text) };
        let schedule = parsed_schedule.as_ref().unwrap_or(&self.plan.rules.schedule);
        let slots = self.slots(schedule)?;
        let findings = self.findings(&slots).await?;

        let gaps_before = alerts.gaps.local_copy();
        let add_findings = |gaps: &mut Gaps| self.add_to(gaps, &slots, &findings);
        let write_gaps = || alerts.gaps.change(client, key, Part::Gaps, add_findings);
        let written = try_write_history(client, key, write_gaps).await;

        // The local copy has the change even if the write failed, so request the check before returning the error.
        let has_left_out_slots = slots.expected < findings.left_out_until;
        if has_left_out_slots && alerts.gaps.local_copy() != gaps_before {
            alerts.look_again();
        }
        written?;
        Ok(())
    }

    fn slots<'s>(&self, schedule: &'s Schedule) -> Result<Slots<'s>> {
        let is_other_schedule = !self.plan.rules.has_same_schedule(self.state);
        let now = self.clock.now();
        // Round to the nearest slot, because the stored time may come from a machine with different time zone data.
        let expected = schedule.nearest(self.state.timetable.next)?;
        // `self.at` is a slot of our own schedule, and need not be one of the stored schedule.
        let present_time = if is_other_schedule { now } else { self.at };
        let (present, next) = schedule.around(present_time)?;
        let our_previous_slot = self.plan.rules.schedule.slot_before(self.at)?;
        Ok(Slots { schedule, is_other_schedule, now, expected, present, next, our_previous_slot })
    }

    /// Collects the causes in priority order, and determines the last slot that didn't run.
    async fn findings(&self, slots: &Slots<'_>) -> Result<Findings> {
        let mut causes = self.intended_causes(slots);
        if let Some(cause) = self.latest_run_as_cause(slots).await? {
            causes.push(cause);
        }

        // The current slot won't run if we skip it, or if it belongs to a schedule that ours replaces.
        let is_present_left_out = slots.is_other_schedule || self.skip_reason.is_some();
        let left_out_until = if is_present_left_out { slots.next } else { slots.present };
        let mut findings = Findings { left_out_until, causes, present_cause: None };
        if let Some(obstacle) = self.obstacle {
            self.add_obstacle(&mut findings, obstacle, slots)?;
        }
        Ok(findings)
    }

    /// Returns the intentional causes: a pause and a schedule change.
    fn intended_causes(&self, slots: &Slots<'_>) -> Vec<Entry> {
        let mut paused = self.pause.span();
        if self.state.timetable.waiting.is_some() {
            // The expected slot has waited for another job since the pause, so the pause didn't lose it.
            paused.start = paused.start.max(slots.expected + 1);
        }
        let mut causes = vec![Entry::cause_without_detail(paused, GapReason::Paused)];

        // If we skip the current slot, our reason is its cause. Lateness is the exception: it only counts if nothing
        // else explains the slot, so `fallback_for_present` handles it.
        if let Some(reason) = self.skip_reason
            && !self.is_late()
        {
            causes.push(Entry::cause_without_detail(slots.present..slots.next, reason));
        }

        // If an obstacle blocked our previous slot, the job is stuck and its slots must count as missed.
        // `ScheduleChanged` would make them count as skipped, so don't add it.
        let was_kept_from_running = slots.is_our_previous_slot_left_out() && self.obstacle.is_some();
        if slots.is_other_schedule && !was_kept_from_running {
            // We can't know when the schedule was edited. Assume it was right after our previous slot, so the old
            // schedule's later slots count as skipped.
            let after_our_previous = slots.our_previous_slot + 1;
            causes.push(Entry::cause_without_detail(after_our_previous..slots.next, GapReason::ScheduleChanged));
        }
        causes
    }

    /// Returns the latest run as the cause of the slots it blocked, or `None` if there's no run or nothing to explain.
    async fn latest_run_as_cause(&self, slots: &Slots<'_>) -> Result<Option<Entry>> {
        let Some(run) = &self.state.run else { return Ok(None) };
        let has_left_out_slots = slots.expected < slots.present;
        let may_miss_present_slot = self.is_late() || self.obstacle.is_some();
        let needs_cause = has_left_out_slots || may_miss_present_slot;
        if !needs_cause {
            return Ok(None);
        }

        // For a run without a recorded end, we only know that it has started.
        let ended = run.ended().unwrap_or(run.started);
        // The slot in which the run ended could still have started afterwards, so only earlier slots were blocked.
        let mut blocked_until = slots.containing(ended)?;
        if let Some(allowed_delay) = self.plan.rules.late {
            // Slots that had exceeded `late` by the time the run ended could no longer start.
            let oldest_startable_time = ended.saturating_sub(allowed_delay.as_micros() as Micros);
            blocked_until = blocked_until.max(oldest_startable_time);
        }
        if is_running(&self.plan.client, &self.plan.key, run).await? {
            blocked_until = slots.next;
        }

        Ok(Some(Entry::cause(run.started..blocked_until, GapReason::Busy, Some(&run.describe()))))
    }

    /// Adds the obstacle as a cause. If it persists, this also decides whether the current slot is already missed.
    fn add_obstacle(&self, findings: &mut Findings, obstacle: &Obstacle, slots: &Slots<'_>) -> Result<()> {
        let run = self.state.run.as_ref();
        let obstacle_began = self.clock.wall_time_of(obstacle.span.start);
        // An ongoing obstacle ends in the future, which `wall_time_of` caps at the current time. So `until` is only in
        // the past if the obstacle is gone.
        let until = self.clock.wall_time_of(obstacle.span.end);
        let is_over = until < slots.now;

        let first_blocked = slots.containing(obstacle_began)?;
        let just_after_obstacle = until + 1;
        findings.causes.push(obstacle.cause(first_blocked..just_after_obstacle, run, self.clock));
        if is_over {
            return Ok(());
        }

        // A daily job must not wait a day for its alert, so the current slot may count as missed before the next one is
        // due.
        let present_blocked_since = obstacle_began.max(slots.present);
        let tried_for = self.clock.since(present_blocked_since);
        // A job is not overdue during a pause or shortly after it.
        let is_stuck = tried_for >= MISSED_AFTER && self.pause.is_job_overdue(self.state, slots.now);
        // The store has just replied, so if the obstacle is an outage, it's over and the slot is about to start.
        let is_present_missed = is_stuck && obstacle.reason != GapReason::StoreFailed;
        if is_present_missed {
            findings.left_out_until = slots.next;
        }

        // The current slot may still run. If it's missed later, this machine may be gone by then, so store our obstacle
        // now for whichever machine records the gap.
        let is_present_expected = slots.expected <= slots.present;
        let is_present_left_out = findings.left_out_until > slots.present;
        if is_present_expected && !is_present_left_out {
            findings.present_cause = Some(obstacle.cause(slots.present..slots.next, run, self.clock));
        }
        Ok(())
    }

    /// Corrects the gaps, and adds the findings to them.
    fn add_to(&self, gaps: &mut Gaps, slots: &Slots<'_>, findings: &Findings) {
        let run = self.state.run.as_ref();
        gaps.remove_slot_of(run);
        // With a correct clock, no gap can be later than both the next slot and the current time.
        let clock_difference = MAX_SKEW.as_micros() as Micros;
        let horizon = slots.next.max(slots.now).saturating_add(clock_difference);
        gaps.drop_after(horizon);

        // `add` only fails for times outside the calendar's range, and the calendar has already handled these, so
        // ignore its errors.
        let before_present = slots.expected..slots.present;
        let _ = gaps.add(slots.schedule, before_present, run, &findings.causes, Fallback::UNKNOWN);

        // The current slot needs its own `add`, because its fallback depends on the gaps we just added.
        let fallback = self.fallback_for_present(gaps, slots);
        let all_left_out = slots.expected..findings.left_out_until;
        let _ = gaps.add(slots.schedule, all_left_out, run, &findings.causes, fallback);

        if let Some(cause) = &findings.present_cause {
            gaps.keep_cause(cause.clone());
        }
    }

    /// Returns the reason for the current slot if no cause covers it. `gaps` must include the earlier slots.
    fn fallback_for_present(&self, gaps: &Gaps, slots: &Slots<'_>) -> Fallback {
        if !self.is_late() {
            return Fallback::UNKNOWN;
        }

        // An excused slot counts as skipped rather than missed.
        let excused = Fallback { reason: GapReason::TooLate, detail: None };
        if !slots.is_our_previous_slot_left_out() {
            return excused;
        }

        // The previous slot didn't run either, so `late` only excuses this one if the job was paused at the time.
        // Otherwise a job could be late forever without anyone noticing.
        match gaps.latest_reason() {
            Some(GapReason::Paused) => excused,
            // The previous slot's cause is unknown, and this slot joins its gap.
            Some(reason) if reason == Fallback::UNKNOWN.reason => Fallback::UNKNOWN,
            _ => Fallback { reason: GapReason::CannotStart, detail: Some(LATE_AGAIN) },
        }
    }

    /// Whether the machine is skipping its slot because it's older than `late` allows.
    fn is_late(&self) -> bool {
        self.skip_reason == Some(GapReason::TooLate)
    }
}
