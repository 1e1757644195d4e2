//! What keeps a scheduler from starting its job, and when that is worth reporting.

use std::time::{Duration, SystemTime};

use super::head_start::Mode;
use super::notice::{Notice, Notices};
use super::obstacle::Obstacle;
use crate::base::backoff::Backoff;
use crate::base::env::Moment;
use crate::base::error::{Error, ErrorKind, Result};
use crate::client::info::to_system_time;
use crate::job::plan::Plan;
use crate::job::stored::gaps::GapReason;
use crate::job::stored::state::State;
use crate::job::stored::wake::MAX_SLEEP;
use crate::job::time::clock::Clock;
use crate::job::time::schedule::Schedule;
use crate::leader::work::{Denials, Severity};

/// The minimum time that the store must be failing before a scheduler reports an outage.
const SHORTEST_OUTAGE: Duration = Duration::from_secs(10);
/// How long a daemon's job pauses after an error that needs an operator.
const PAUSE_WHEN_STUCK: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Trouble {
    mode: Mode,
    notices: Notices,
    /// The last thing that has kept us from starting the job.
    pub(super) obstacle: Option<Obstacle>,
    /// Whether we have reported an outage, but not its end.
    pub(super) is_in_outage: bool,
    /// The permanent error that we have reported, if it hasn't cleared yet.
    stuck_on: Option<String>,
    backoff: Backoff,
    denials: Denials,
}

impl Trouble {
    pub(super) fn new(mode: Mode, notices: Notices) -> Self {
        Self {
            mode,
            notices,
            obstacle: None,
            is_in_outage: false,
            stuck_on: None,
            backoff: Backoff::default(),
            denials: Denials::default(),
        }
    }

    /// Replaces our obstacle, keeping the earlier start if the new one continues it. Also reports an outage once the
    /// store has been failing for long enough, and the recovery afterwards.
    pub(super) fn note_obstacle(&mut self, plan: &Plan, mut new: Obstacle) {
        if let Some(earlier) = self.obstacle.take()
            && new.continues(&earlier)
        {
            new.span.start = earlier.span.start;
        }

        let env = plan.env();
        let lasted = env.now() - new.span.start;
        match new.reason {
            GapReason::StoreFailed if self.is_in_outage => {}
            GapReason::StoreFailed => {
                if lasted >= longest_outage(&plan.rules.schedule, to_system_time(env.wall())) {
                    self.is_in_outage = true;
                    self.notices.send(Notice::Outage(new.detail.clone().unwrap_or_default()));
                }
            }
            // This machine is running too many other jobs. That's known without asking the store, so the outage may not
            // be over.
            GapReason::NoRoom => {}
            // Any other obstacle shows that the store has answered.
            _ => self.end_outage(),
        }
        self.obstacle = Some(new);
    }

    /// Drops our obstacle if any machine has started an attempt since it appeared, as it can't explain any later slot.
    pub(super) fn drop_obstacle_if_overcome(&mut self, state: &State, clock: &Clock) {
        let Some((obstacle, run)) = self.obstacle.as_ref().zip(state.run.as_ref()) else { return };
        if run.started > clock.wall_time_of(obstacle.span.start) {
            self.drop_obstacle();
        }
    }

    /// Call this when the job is idle or has started, because either shows that the store works.
    pub(super) fn drop_obstacle(&mut self) {
        self.obstacle = None;
        self.end_outage();
    }

    fn end_outage(&mut self) {
        if std::mem::take(&mut self.is_in_outage) {
            self.notices.send(Notice::Recovered);
        }
    }

    /// A successful read isn't enough for this, because the store may be refusing only the writes.
    pub(super) fn end_error_series(&mut self) {
        self.backoff = Backoff::default();
        self.denials.end_series();
        if self.stuck_on.take().is_some() {
            self.notices.send(Notice::Unstuck);
        }
    }

    pub(super) fn is_backing_off(&self) -> bool {
        self.backoff.failures() > 0 || self.stuck_on.is_some()
    }

    /// Call this when the store has accepted a request.
    pub(super) fn end_denials(&mut self) {
        self.denials.end_series();
    }

    /// Handles the error of a request that started at `since`, and returns how long to pause. In a program, this fails if
    /// waiting can't help.
    pub(super) fn note_error(&mut self, plan: &Plan, error: Error, since: Moment) -> Result<Duration> {
        let is_permanent = self.severity_of(plan, &error) == Severity::Lasting;
        if is_permanent && self.mode == Mode::Program {
            return Err(error);
        }

        if error.kind() == ErrorKind::Mismatch || (is_permanent && !error.is_denial()) {
            // The store replied with something that we can't accept, so the store itself is up.
            self.obstacle.take_if(|obstacle| obstacle.reason == GapReason::StoreFailed);
            self.end_outage();
        } else {
            // The other machines' attempts may have been cut off too.
            plan.alerts.late_results.expect();
            self.note_obstacle(plan, Obstacle::new(plan, since, GapReason::StoreFailed, Some(error.to_string())));
        }

        if is_permanent {
            // A store that has forgotten our login may have forgotten the job too, so that can't wait for long.
            let pause = if error.is_denial() { SHORTEST_OUTAGE } else { PAUSE_WHEN_STUCK };
            if self.stuck_on.replace(error.to_string()) != self.stuck_on {
                self.notices.send(Notice::Stuck(error));
            }
            return Ok(pause);
        }
        if self.backoff.failures() == 0 {
            self.notices.send(Notice::Waits(error));
        }
        Ok(self.backoff.next_jittered_delay(plan.env()))
    }

    /// Denials are recorded, because only a short series of them is temporary.
    pub(super) fn severity_of(&mut self, plan: &Plan, error: &Error) -> Severity {
        if error.is_transient() || matches!(error.kind(), ErrorKind::Lost | ErrorKind::Overloaded | ErrorKind::Mismatch)
        {
            return Severity::Temporary;
        }
        self.denials.record_error(&plan.client, error)
    }
}

/// How long the store must be failing before a scheduler reports it. A brief failover that costs no slot shouldn't page
/// anyone.
pub fn longest_outage(schedule: &Schedule, now: SystemTime) -> Duration {
    schedule.period_at(now).unwrap_or_default().clamp(SHORTEST_OUTAGE, MAX_SLEEP)
}
