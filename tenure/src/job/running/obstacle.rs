//! The evidence for the cause of a [gap](crate::job::stored::gaps).

use std::ops::Range;
use std::time::Duration;

use crate::base::env::Moment;
use crate::base::error::Result;
use crate::job::plan::Plan;
use crate::job::stored::gaps::{Entry, GapReason};
use crate::job::stored::holder::lock_info;
use crate::job::stored::run_record::RunRecord;
use crate::job::time::clock::Clock;
use crate::record::{Micros, RequestId};

/// A machine retries within this time unless it's frozen, so an obstacle explains nothing beyond it.
const NEXT_TRY: Duration = Duration::from_secs(70);

/// A run releases its lock within this time after its end, unless the store fails.
const MAX_RELEASE_TIME: Duration = Duration::from_secs(2);

/// Something that keeps this machine from starting the job.
#[derive(Clone, Debug)]
pub(super) struct Obstacle {
    /// The period during which this explains why the job didn't start.
    pub(super) span: Range<Moment>,
    pub(super) reason: GapReason,
    pub(super) detail: Option<String>,
    holder: Option<SeenHolder>,
}

/// The request that holds the job's lock, and when we saw it.
#[derive(Clone, Copy, Debug)]
struct SeenHolder {
    request: RequestId,
    seen_at: Moment,
}

impl Obstacle {
    /// An ongoing obstacle that started at `since`.
    pub(super) fn new(plan: &Plan, since: Moment, reason: GapReason, detail: Option<String>) -> Self {
        let until = plan.env().now() + NEXT_TRY;
        Self { span: since..until, reason, detail, holder: None }
    }

    /// Returns the holder of the job's lock as an obstacle that started at `since`, or `None` if the lock is free.
    pub(super) async fn read_holder(plan: &Plan, since: Moment) -> Result<Option<Self>> {
        let asked_at = plan.env().now();
        let mut holders = lock_info(&plan.client, &plan.key).await?.holders;
        // A job's lock is exclusive, so there's normally at most one holder.
        let Some(holder) = holders.pop() else { return Ok(None) };

        // A quorum assigns a new id each time it retries a request.
        let seen = SeenHolder { request: holder.id.without_attempt(), seen_at: asked_at };
        let detail = match (holder.pid, holder.host) {
            (Some(pid), Some(host)) => Some(format!("the process {pid} on {host:?}")),
            _ => None,
        };
        Ok(Some(Self { holder: Some(seen), ..Self::new(plan, since, GapReason::Busy, detail) }))
    }

    /// Whether it has the same reason as an earlier obstacle, and began before that one ended.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        self.reason == earlier.reason && self.span.start <= earlier.span.end
    }

    /// Returns this obstacle as the cause for the slots in `time`. If the obstacle is a lock that `run`, the latest
    /// attempt, failed to release, the cause blames the store.
    pub(super) fn cause(&self, time: Range<Micros>, run: Option<&RunRecord>, clock: &Clock) -> Entry {
        if let Some(run) = run
            && self.is_unreleased_lock_of(run, clock)
        {
            let detail = format!("{} has ended, but could not release the job's lock", run.describe());
            return Entry::cause(time, GapReason::StoreFailed, Some(&detail));
        }
        Entry::cause(time, self.reason, self.detail.as_deref())
    }

    /// Whether this is the lock of `run`, and should have been released by the time we saw it.
    fn is_unreleased_lock_of(&self, run: &RunRecord, clock: &Clock) -> bool {
        let Some(holder) = self.holder else { return false };
        let Some(ended) = run.ended() else { return false };
        if run.has_leftovers() {
            return false;
        }
        let released_by = ended.saturating_add(MAX_RELEASE_TIME.as_micros() as Micros);
        run.holder() == Some(holder.request) && clock.wall_time_of(holder.seen_at) > released_by
    }
}
