//! Releases in the background: of holds whose guards were dropped, and of requests that nobody waits for any more.
//!
//! A release is repeated until the store has answered it, or until what it releases has expired.

use std::sync::Arc;
use std::time::Duration;

use tracing::Span;

use crate::base::backoff::Backoff;
use crate::base::env::Moment;
use crate::base::error::{Error, ErrorKind, Result};
use crate::hold::hold::{Hold, Terms};
use crate::hold::renewal_task::RenewalTask;
use crate::hold::renewal_task::releasing::FirstAttempt;
use crate::record::{Op, Outcome, Release, Reply, RequestId, Role};
use crate::telemetry::event::EventKind;
use tenure_fence::Fence;

/// A release that the store has not answered yet.
#[derive(Debug)]
pub(crate) struct PendingRelease {
    pub(crate) terms: Arc<Terms>,
    pub(crate) id: RequestId,
    /// The latest fence of the hold, if the store may not know it.
    pub(crate) fence: Fence,
    /// How long the store refuses the id from then on; zero if no request for it can be under way.
    pub(crate) tombstone: Duration,
    /// When the store drops the request by itself.
    pub(crate) expires: Moment,
    /// The same if an operation for it arrives late.
    pub(crate) give_up: Moment,
    /// For how long it was held, if the release is to be reported.
    pub(crate) held: Option<Duration>,
    /// The span that it follows from.
    pub(crate) after: Span,
    pub(crate) backoff: Backoff,
    /// While this is set, the client's requests for the same lock wait for the release.
    pub(crate) first_attempt: Option<FirstAttempt>,
}

impl Hold {
    /// The operation that releases it.
    pub(crate) fn release_op(&self) -> Op {
        Op::Release(Release { id: self.shared.id, tombstone: self.tombstone(), fence: self.local_fence().get() })
    }

    fn tombstone(&self) -> Duration {
        if self.shared.ambiguous { self.shared.terms.ttl } else { Duration::ZERO }
    }
}

impl RenewalTask {
    /// Releases a hold in the background that has ended. With `held`, the release is reported.
    pub(crate) fn release_hold(self: &Arc<Self>, hold: &Hold, held: Option<Duration>, after: Span) {
        let (terms, now) = (hold.shared.terms.clone(), self.store.env.now());
        let (deadline, renewals) = {
            let state = hold.shared.lock_state();
            (state.deadline, state.renewals)
        };
        // A renewal that got no reply may have been carried out. The deadline has a margin, and ends with `max_hold`.
        let expires =
            if renewals > 0 || terms.max_hold.is_some() { now + terms.ttl } else { deadline + terms.ttl / 50 };
        self.release(PendingRelease {
            id: hold.shared.id,
            fence: hold.local_fence(),
            tombstone: hold.tombstone(),
            expires,
            give_up: now.max(deadline) + terms.ttl + terms.op_timeout,
            terms,
            held,
            after,
            backoff: Backoff::default(),
            first_attempt: None,
        });
    }

    pub(crate) async fn send_releases(&self, batch: Vec<PendingRelease>) {
        let ops: Vec<_> = batch.iter().map(|release| (release.terms.key.clone(), release.op())).collect();
        let limit = batch.iter().map(|release| release.terms.op_timeout).max().unwrap_or_default();
        let mut unanswered = Unanswered { task: self, batch };
        let replies = self.store.apply_many(&ops, limit).await;
        for (release, reply) in std::mem::take(&mut unanswered.batch).into_iter().zip(replies) {
            self.released(release, reply);
        }
    }

    pub(crate) fn released(&self, mut release: PendingRelease, reply: Result<Reply>) {
        let now = self.store.env.now();
        release.first_attempt = None;
        // A missing right may be given back.
        let may_succeed = |error: &Error| error.is_transient() || error.kind() == ErrorKind::Denied;
        if reply.as_ref().is_err_and(may_succeed) && now < release.give_up {
            let retry_at = now + release.backoff.failed(&self.store.env);
            return self.schedule().add_release(retry_at, release);
        }
        let was_ours = reply.is_ok_and(|reply| reply.outcome == Outcome::NotHeld { was: Role::Holder });
        if let Some(held) = release.held {
            let (terms, event) = (&release.terms, EventKind::Released { held, was_ours });
            self.store.telemetry.report(&terms.key, terms.permits, &release.after, event);
        }
        let mut schedule = self.schedule();
        schedule.pending_releases -= 1;
        if schedule.pending_releases == 0 {
            schedule.releases_expire = now;
            self.all_released.notify_waiters();
        }
    }
}

impl PendingRelease {
    fn op(&self) -> Op {
        Op::Release(Release { id: self.id, tombstone: self.tombstone, fence: self.fence.get() })
    }
}

/// Releases that were sent. If the runtime ends before the replies come, the next one sends them again.
struct Unanswered<'a> {
    task: &'a RenewalTask,
    batch: Vec<PendingRelease>,
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        for release in self.batch.drain(..) {
            self.task.schedule().add_release(self.task.store.env.now(), release);
            self.task.wake.notify_one();
        }
    }
}
