//! Decides which slots were missed or skipped, and why. A cause needs evidence: the pause, the latest run, or a machine that has tried.

use std::ops::Range;
use std::time::Duration;

use super::clock::{Clock, MAX_SKEW, text};
use super::companion::{Part, write_history};
use super::gaps::{Entry, GapReason, Gaps};
use super::holder::lock_info;
use super::info::is_running;
use super::pause::Pause;
use super::plan::Plan;
use super::schedule::Schedule;
use super::state::{Record, State};
use crate::base::env::Moment;
use crate::base::error::Result;
use crate::record::{Micros, RequestId};

/// A machine tries again within this time, unless it is frozen. So an obstacle explains nothing after that.
const NEXT_TRY: Duration = Duration::from_secs(70);

/// A run releases its lock within this time after its end, unless the store fails.
const RELEASE: Duration = Duration::from_secs(2);

const LATE: &str = "the latest slot was already older than the job allows";

/// Something that keeps this machine from starting the job.
#[derive(Clone, Debug)]
pub(super) struct Obstacle {
    pub(super) time: Range<Moment>,
    pub(super) reason: GapReason,
    pub(super) detail: Option<String>,
    /// The request that holds the job's lock, and when we saw it.
    holder: Option<(RequestId, Moment)>,
}

impl Obstacle {
    pub(super) fn new(plan: &Plan, since: Moment, reason: GapReason, detail: Option<String>) -> Self {
        Self { time: since..plan.env().now() + NEXT_TRY, reason, detail, holder: None }
    }

    /// The holder of the job's lock, if it has one.
    pub(super) async fn holder(plan: &Plan, since: Moment) -> Result<Option<Self>> {
        let asked = plan.env().now();
        let Some(holder) = lock_info(&plan.client, &plan.key).await?.holders.pop() else { return Ok(None) };
        let seen = Some((holder.id.without_attempt(), asked));
        let detail = holder.pid.zip(holder.host).map(|(pid, host)| format!("the process {pid} on {host:?}"));
        Ok(Some(Self { holder: seen, ..Self::new(plan, since, GapReason::Busy, detail) }))
    }

    /// Its cause for the slots of that time. `run` is the latest attempt.
    fn cause(&self, time: Range<Micros>, run: Option<&Record>, clock: &Clock) -> Entry {
        let Some(run) = run.filter(|run| self.is_left_by(run, clock)) else {
            return Entry::cause(time, self.reason, self.detail.as_deref());
        };
        let detail = format!("{} has ended, but could not release the job's lock", describe(run));
        Entry::cause(time, GapReason::StoreFailed, Some(&detail))
    }

    /// Whether it is the lock of that run, which should have been released by then.
    fn is_left_by(&self, run: &Record, clock: &Clock) -> bool {
        let (Some((holder, seen)), Some(ended)) = (self.holder, run.ended) else { return false };
        run.holder() == Some(holder) && clock.time_of(seen) > ended.saturating_add(RELEASE.as_micros() as Micros)
    }
}

fn describe(run: &Record) -> String {
    format!("the run that began at {:.0} on {:?}", text(run.started), run.host)
}

/// The facts from which a machine decides, at the slot `at`, which earlier slots were missed or skipped.
pub(super) struct Visit<'a> {
    pub(super) plan: &'a Plan,
    pub(super) at: Micros,
    pub(super) clock: &'a Clock,
    pub(super) obstacle: Option<&'a Obstacle>,
}

impl Visit<'_> {
    /// Records the slots that the state expects in vain. `skipped` says why the machine leaves out its own slot, if it does.
    pub(super) async fn record(&self, state: &State, pause: &Pause, skipped: Option<GapReason>) -> Result<()> {
        let Self { plan: plan @ Plan { client, key, alerts, .. }, at, clock, obstacle } = *self;
        if state.timetable.schedule.is_empty() {
            return Ok(());
        }
        let other = plan.disagreement(state).map(|_| Schedule::of_text(&state.timetable.schedule));
        let (schedule, now) = (other.iter().flatten().next().unwrap_or(&plan.schedule), clock.now());
        let (first, (present, next)) =
            (schedule.nearest(state.timetable.next)?, schedule.around(if other.is_some() { now } else { at })?);
        let slot_of = |time: Micros| schedule.around(time.min(now)).map(|(slot, _)| slot);
        let before = plan.schedule.around(at.saturating_sub(1))?.0;

        let mut causes = vec![Entry::cause(pause.span(), GapReason::Paused, None)];
        let is_late = skipped == Some(GapReason::TooLate);
        causes.extend(skipped.filter(|_| !is_late).map(|reason| Entry::cause(present..next, reason, None)));
        // Nobody knows when the schedule was edited. So a slot of the old one is only missed if ours has missed a later one too.
        if other.is_some() && (first > before || obstacle.is_none()) {
            causes.push(Entry::cause(before + 1..next, GapReason::ScheduleChanged, None));
        }
        if let Some(run) = state.run.as_ref().filter(|_| first < present || is_late || obstacle.is_some()) {
            // The slot in which a run has ended could still have been caught up, unless that was too late.
            let ended = run.ended.unwrap_or(run.started);
            let end = plan.late.map_or(0, |late| ended.saturating_sub(late.as_micros() as Micros)).max(slot_of(ended)?);
            let end = if is_running(client, key, run).await? { next } else { end };
            causes.push(Entry::cause(run.started..end, GapReason::Busy, Some(&describe(run))));
        }
        let (mut end, mut tried) = (if other.is_some() || skipped.is_some() { next } else { present }, None);
        if let Some(obstacle @ Obstacle { time, reason, .. }) = obstacle {
            let (since, until) = (clock.time_of(time.start), clock.time_of(time.end));
            causes.push(obstacle.cause(slot_of(since)?..until + 1, state.run.as_ref(), clock));
            // A daily job must not wait a day for its alert. After an outage, the slot is about to start.
            let is_stuck =
                until >= now && clock.since(since.max(present)) >= MAX_SKEW && pause.leaves_overdue(state, now);
            end = if is_stuck && *reason != GapReason::StoreFailed { next } else { end };
            tried = (first.max(end) <= present && until >= now)
                .then(|| obstacle.cause(present..next, state.run.as_ref(), clock));
        }

        let complete = |gaps: &mut Gaps| {
            *gaps = std::mem::take(gaps).without(state.run.as_ref());
            gaps.cut_at(next.max(now).saturating_add(MAX_SKEW.as_micros() as Micros));
            // The calendar has answered for both ends of the range.
            let _ = gaps.add(schedule, first..present, state.run.as_ref(), &causes, None);
            // `late` excuses no slot after one that was left out. Otherwise a job could be too late for ever, and nobody would know.
            let late = is_late.then(|| match gaps.latest_reason() {
                _ if first > before => (GapReason::TooLate, None),
                Some(GapReason::Paused) => (GapReason::TooLate, None),
                Some(GapReason::NotStarted) => (GapReason::NotStarted, None),
                _ => (GapReason::CannotStart, Some(LATE)),
            });
            let _ = gaps.add(schedule, first..end, state.run.as_ref(), &causes, late);
            tried.iter().for_each(|cause| gaps.keep_cause(cause.clone()));
        };
        let known = alerts.gaps.get();
        let written = write_history(client, key, || alerts.gaps.change(client, key, Part::Gaps, complete)).await;
        if first < end && alerts.gaps.get() != known {
            alerts.look_again();
        }
        written.map(drop)
    }
}
