//! Decides which slots were missed or skipped, and why, and adds them to the job's [gaps](super::gaps).
//!
//! A cause needs evidence: the pause, the latest run, or the [obstacle](super::obstacle) of a machine that has tried. A slot gets
//! the first cause that covers its time.

use super::clock::{Clock, MAX_SKEW};
use super::companion::{Part, write_history};
use super::gaps::{Entry, Fallback, GapReason, Gaps};
use super::info::is_running;
use super::obstacle::Obstacle;
use super::pause::Pause;
use super::plan::Plan;
use super::schedule::Schedule;
use super::state::State;
use crate::base::error::Result;
use crate::record::Micros;

const LATE_AGAIN: &str = "the latest slot was already older than the job allows";

/// A machine has come to a job at one of its slots, and decides which earlier slots were missed or skipped.
pub(super) struct Visit<'a> {
    pub(super) plan: &'a Plan,
    /// The machine's slot, by its own schedule.
    pub(super) at: Micros,
    pub(super) clock: &'a Clock,
    pub(super) obstacle: Option<&'a Obstacle>,
    pub(super) state: &'a State,
    pub(super) pause: &'a Pause,
    /// Why the machine leaves out its own slot, if it does.
    pub(super) skipped: Option<GapReason>,
}

/// The slots that matter for a visit. They are slots of the stored schedule, unless the field says otherwise.
struct Slots<'a> {
    schedule: &'a Schedule,
    /// Whether the store has another schedule than this machine.
    is_other_schedule: bool,
    now: Micros,
    /// The first slot that has not begun. It is before `present` if slots were left out.
    expected: Micros,
    /// The latest slot that is due.
    present: Micros,
    /// The slot after `present`.
    next: Micros,
    /// The slot before that of the visit, by this machine's schedule.
    our_previous: Micros,
}

impl Slots<'_> {
    /// The slot in which that time lies. A time in the future counts as now.
    fn containing(&self, time: Micros) -> Result<Micros> {
        self.schedule.slot_at(time.min(self.now))
    }

    /// Whether the state still expects a slot that is not after our previous one.
    fn is_our_previous_left_out(&self) -> bool {
        self.expected <= self.our_previous
    }
}

/// What a visit adds to the gaps.
struct Findings {
    /// The slots from the expected one up to this time did not run. The time itself is not included.
    end: Micros,
    causes: Vec<Entry>,
    /// Why this machine cannot start the present slot, while that slot is not missed yet.
    tried: Option<Entry>,
}

impl Visit<'_> {
    /// Adds the slots to the gaps that the state expects, but that did not run.
    pub(super) async fn record_gaps(&self) -> Result<()> {
        let Plan { client, key, alerts, .. } = self.plan;
        let stored_text = &self.state.timetable.schedule;
        if stored_text.is_empty() {
            // The job is new, so no slot was expected.
            return Ok(());
        }
        // The slots of the stored schedule count. If this program cannot read that schedule, ours count.
        let other_schedule = if self.plan.agrees_with(self.state) { None } else { Schedule::of_text(stored_text) };
        let slots = self.slots(other_schedule.as_ref().unwrap_or(&self.plan.schedule))?;
        let findings = self.findings(&slots).await?;

        let gaps_before = alerts.gaps.get();
        let add_findings = |gaps: &mut Gaps| self.add_to(gaps, &slots, &findings);
        let written = write_history(client, key, || alerts.gaps.change(client, key, Part::Gaps, add_findings)).await;
        let has_left_out_slots = slots.expected < findings.end;
        if has_left_out_slots && alerts.gaps.get() != gaps_before {
            alerts.look_again();
        }
        written?;
        Ok(())
    }

    fn slots<'s>(&self, schedule: &'s Schedule) -> Result<Slots<'s>> {
        let is_other_schedule = !self.plan.agrees_with(self.state);
        let now = self.clock.now();
        // The stored time may be none of our slots, if the machines have different data for the time zone.
        let expected = schedule.nearest(self.state.timetable.next)?;
        // The slot of the visit belongs to our schedule, so the clock chooses the present slot of another one.
        let present_time = if is_other_schedule { now } else { self.at };
        let (present, next) = schedule.around(present_time)?;
        let our_previous = self.plan.schedule.slot_before(self.at)?;
        Ok(Slots { schedule, is_other_schedule, now, expected, present, next, our_previous })
    }

    async fn findings(&self, slots: &Slots<'_>) -> Result<Findings> {
        let mut causes = self.intended_causes(slots);
        if let Some(cause) = self.latest_run_as_cause(slots).await? {
            causes.push(cause);
        }
        let is_present_left_out = slots.is_other_schedule || self.skipped.is_some();
        let end = if is_present_left_out { slots.next } else { slots.present };
        let mut findings = Findings { end, causes, tried: None };
        if let Some(obstacle) = self.obstacle {
            self.add_obstacle(&mut findings, obstacle, slots)?;
        }
        Ok(findings)
    }

    /// The causes that the user has asked for: a pause, and a new schedule.
    fn intended_causes(&self, slots: &Slots<'_>) -> Vec<Entry> {
        let mut causes = vec![Entry::plain_cause(self.pause.span(), GapReason::Paused)];
        // Lateness only counts if nothing else explains the slot, so `fallback_for_present` deals with it.
        if let Some(reason) = self.skipped
            && !self.is_late()
        {
            causes.push(Entry::plain_cause(slots.present..slots.next, reason));
        }
        // Nobody knows when the schedule was edited. So a slot of the old one is only missed if ours has missed a later one too.
        let was_kept_from_running = slots.is_our_previous_left_out() && self.obstacle.is_some();
        if slots.is_other_schedule && !was_kept_from_running {
            let after_our_previous = slots.our_previous + 1;
            causes.push(Entry::plain_cause(after_our_previous..slots.next, GapReason::ScheduleChanged));
        }
        causes
    }

    /// The latest run as the cause for the slots that it has blocked. `None` if there is no run, or nothing needs a cause.
    async fn latest_run_as_cause(&self, slots: &Slots<'_>) -> Result<Option<Entry>> {
        let Some(run) = &self.state.run else { return Ok(None) };
        let needs_cause = slots.expected < slots.present || self.is_late() || self.obstacle.is_some();
        if !needs_cause {
            return Ok(None);
        }
        // The slot in which a run has ended could still have been caught up, unless that was too late.
        let ended = run.ended.unwrap_or(run.started);
        let mut blocked_until = slots.containing(ended)?;
        if let Some(late) = self.plan.late {
            let oldest_allowed = ended.saturating_sub(late.as_micros() as Micros);
            blocked_until = blocked_until.max(oldest_allowed);
        }
        if is_running(&self.plan.client, &self.plan.key, run).await? {
            blocked_until = slots.next;
        }
        Ok(Some(Entry::cause(run.started..blocked_until, GapReason::Busy, Some(&run.describe()))))
    }

    /// Adds the obstacle as a cause. If it is still there, it also decides whether the present slot is missed already.
    fn add_obstacle(&self, findings: &mut Findings, obstacle: &Obstacle, slots: &Slots<'_>) -> Result<()> {
        let run = self.state.run.as_ref();
        let since = self.clock.time_of(obstacle.time.start);
        let until = self.clock.time_of(obstacle.time.end);
        let first_blocked = slots.containing(since)?;
        findings.causes.push(obstacle.cause(first_blocked..until + 1, run, self.clock));
        let is_over = until < slots.now;
        if is_over {
            return Ok(());
        }

        // A daily job must not wait a day for its alert, so the present slot is missed once we have tried it for long enough.
        // An outage is the exception: we have reached the store again, so the slot is about to start.
        let tried_for = self.clock.since(since.max(slots.present));
        let is_stuck = tried_for >= MAX_SKEW && self.pause.leaves_overdue(self.state, slots.now);
        if is_stuck && obstacle.reason != GapReason::StoreFailed {
            findings.end = slots.next;
        }

        let is_present_expected = slots.expected <= slots.present;
        let is_present_left_out = findings.end > slots.present;
        if is_present_expected && !is_present_left_out {
            findings.tried = Some(obstacle.cause(slots.present..slots.next, run, self.clock));
        }
        Ok(())
    }

    fn add_to(&self, gaps: &mut Gaps, slots: &Slots<'_>, findings: &Findings) {
        let run = self.state.run.as_ref();
        gaps.remove_slot_of(run);
        let horizon = slots.next.max(slots.now).saturating_add(MAX_SKEW.as_micros() as Micros);
        gaps.drop_after(horizon);

        // The earlier slots come first, because the fallback for the present slot depends on their reason.
        // `add` only fails if the calendar does not reach a time, and the calendar has answered for both ends of the range.
        let _ = gaps.add(slots.schedule, slots.expected..slots.present, run, &findings.causes, Fallback::UNKNOWN);
        let fallback = self.fallback_for_present(gaps, slots);
        let _ = gaps.add(slots.schedule, slots.expected..findings.end, run, &findings.causes, fallback);

        if let Some(cause) = &findings.tried {
            gaps.keep_cause(cause.clone());
        }
    }

    /// The reason for the present slot, in case no cause covers it. `gaps` has the slots before it.
    fn fallback_for_present(&self, gaps: &Gaps, slots: &Slots<'_>) -> Fallback {
        if !self.is_late() {
            return Fallback::UNKNOWN;
        }
        let excused = Fallback { reason: GapReason::TooLate, detail: None };
        if !slots.is_our_previous_left_out() {
            return excused;
        }
        // The option `late` excuses no slot after one that was left out, unless the job was paused then. Otherwise a job could be
        // too late for ever, and nobody would know.
        match gaps.latest_reason() {
            Some(GapReason::Paused) => excused,
            Some(GapReason::NotStarted) => Fallback::UNKNOWN,
            _ => Fallback { reason: GapReason::CannotStart, detail: Some(LATE_AGAIN) },
        }
    }

    /// Whether the machine leaves out its slot because that is older than the option `late` allows.
    fn is_late(&self) -> bool {
        self.skipped == Some(GapReason::TooLate)
    }
}
