//! Releasing in the background: holds whose guards were dropped, and requests that nobody waits for any more.
//!
//! A release is repeated until the store has answered it, or until what it releases has expired.

use std::sync::Arc;
use std::time::Duration;

use super::Holds;
use super::first_attempts::FirstAttempt;
use crate::base::backoff::Backoff;
use crate::base::env::{self, Moment, Trace};
use crate::base::error::{Error, Result};
use crate::hold::hold::{Hold, SharedHold};
use crate::hold::terms::Terms;
use crate::record::{Op, Outcome, Release, Reply, Role};
use crate::store::attempt::{self, Plan, Purpose};
use crate::telemetry::event::EventKind;
use crate::telemetry::span;

/// So many releases are begun by their callers. Further ones wait for the renewal task, which sends them in batches.
const AT_ONCE: usize = 1_000;

/// A release that the store has not answered yet.
#[derive(Debug)]
pub(crate) struct PendingRelease {
    pub(crate) terms: Arc<Terms>,
    pub(crate) op: Release,
    /// When the store drops the request by itself.
    pub(crate) expires: Moment,
    /// The same if an operation for the request arrives late. After this time the release is not repeated.
    pub(crate) retry_until: Moment,
    /// For how long the lock was held, if the release is to be reported.
    pub(crate) held: Option<Duration>,
    /// The span that it follows from.
    pub(crate) after: Trace,
    pub(crate) backoff: Backoff,
    /// While this is set, the client's requests for the same lock wait for the release.
    pub(crate) first_attempt: Option<FirstAttempt>,
    /// The hold, whose limit on the exit stays until the store has answered. `None` for a request that has not become one.
    pub(crate) hold: Option<Arc<SharedHold>>,
}

/// Releases a hold that has ended. With `held`, the release is reported.
pub(crate) fn release_hold(holds: &Arc<Holds>, hold: &Hold, held: Option<Duration>, after: Trace) {
    let (terms, op, now) = (hold.shared.terms.clone(), hold.release_op(), holds.store.env.now());
    let (deadline, may_be_renewed) = hold.shared.read(|state| (state.deadline(), state.may_be_renewed()));
    // A renewal that got no reply may have been carried out. The deadline has a margin, and ends with `max_hold`.
    let expires = if may_be_renewed || terms.max_hold.is_some() { now + terms.ttl } else { deadline + terms.ttl / 50 };
    let (retry_until, backoff) = (now.max(deadline) + terms.ttl + terms.op_timeout, Backoff::default());
    let hold = Some(hold.shared.clone());
    release(holds, PendingRelease { terms, op, expires, retry_until, held, after, backoff, first_attempt: None, hold });
}

/// Begins a release. The store has it before this returns, unless many are under way. So the lock is free also if the
/// caller then blocks the runtime of the renewal task.
pub(crate) fn release(holds: &Arc<Holds>, mut release: PendingRelease) {
    if holds.store.process.is_inherited() {
        return;
    }
    release.first_attempt = Some(holds.first_attempts.begin(&release.terms.key, holds.store.executor()));
    let mut schedule = holds.schedule();
    let now = holds.store.env.now();
    schedule.pending_releases += 1;
    // The store may have more of it than the client knows, so each release gets one attempt.
    schedule.releases_expire = schedule.releases_expire.max(release.expires).max(now + release.terms.op_timeout);
    holds.ensure_running(&mut schedule);
    // The task could not start if the present runtime is about to end. Then a request would panic.
    let task = schedule.task.as_ref().filter(|task| !task.handle.is_finished() && env::can_start(task.executor));
    let Some(runtime) = task.filter(|_| schedule.pending_releases <= AT_ONCE).map(|task| task.runtime.clone()) else {
        schedule.add_release(now, release);
        return holds.wake_at(schedule, now);
    };
    drop(schedule);
    // The reply comes in the task's runtime: the present one may be blocked, or end before.
    let _entered = runtime.enter();
    let (holds, span) = (holds.clone(), span::releases([release.after.clone()].into_iter()));
    let sending = async move {
        send(&holds, vec![release]).await;
        // If it failed, it is planned again.
        let schedule = holds.schedule();
        let due = schedule.next_due();
        holds.wake_at(schedule, due);
    };
    env::start(span.around(sending));
}

/// Waits until everything that was dropped is released, or has expired.
pub(crate) async fn all_released(holds: &Arc<Holds>) {
    loop {
        let released = holds.all_released.notified();
        let left = {
            let mut schedule = holds.schedule();
            let left = schedule.releases_expire - holds.store.env.now();
            if schedule.pending_releases == 0 || left.is_zero() {
                return;
            }
            holds.ensure_running(&mut schedule);
            left
        };
        // If the task's runtime ends meanwhile, the task has to run in this one.
        holds.store.env.timeout(left.min(Duration::from_secs(1)), released).await;
    }
}

/// Sends releases of one node, as many at a time as the node has room for.
pub(super) async fn send(holds: &Holds, batch: Vec<PendingRelease>) {
    let limit = batch.iter().map(|release| release.terms.op_timeout).max().unwrap_or_default();
    let store = &holds.store;
    let mut unanswered = Unanswered { holds, batch };
    while let Some(first) = unanswered.batch.first() {
        let operations = unanswered.batch.len();
        let plan = Plan { purpose: Purpose::Release, key: Some(&first.terms.key), operations, limit };
        let mut sent = operations;
        let send = |room: usize| {
            sent = room;
            let op = |release: &PendingRelease| (release.terms.key.clone(), Op::Release(release.op.clone()));
            store.apply_many(unanswered.batch[..room].iter().map(op).collect())
        };
        let replies = match attempt::carry_out(store, plan, send).await.in_time(store) {
            Ok(answer) => answer.value,
            Err(error) => vec![Err(error); sent],
        };
        for (release, reply) in unanswered.batch.drain(..sent).zip(replies) {
            answered(holds, release, reply);
        }
    }
    // A task may leave the queue, or drop its guard, after `close`. Its release has then opened a connection again.
    if holds.is_closed() && holds.schedule().pending_releases == 0 {
        Box::pin(store.close()).await;
    }
}

pub(super) fn answered(holds: &Holds, mut release: PendingRelease, reply: Result<Reply>) {
    let (store, now) = (&holds.store, holds.store.env.now());
    release.first_attempt = None;
    // A missing right may be given back, and a certificate corrected.
    let may_succeed = |error: &Error| error.is_transient() || error.is_denial();
    if reply.as_ref().is_err_and(may_succeed) && now < release.retry_until {
        let retry_at = now + release.backoff.failed(&store.env);
        return holds.schedule().add_release(retry_at, release);
    }
    let was_ours = reply.is_ok_and(|reply| reply.outcome == Outcome::NotHeld { was: Role::Holder });
    // It is no loss if the store lacked the hold, because an earlier attempt may have released it.
    if let Some(hold) = &release.hold {
        hold.exit_limit.lift();
    }
    if let Some(held) = release.held {
        let (terms, event) = (&release.terms, EventKind::Released { held, was_ours });
        store.telemetry.report(&terms.key, terms.permits, &release.after, event);
    }
    let mut schedule = holds.schedule();
    schedule.pending_releases -= 1;
    if schedule.pending_releases == 0 {
        schedule.releases_expire = now;
        holds.all_released.notify_waiters();
    }
}

/// Releases that were sent. If the runtime ends before the replies come, the next one sends them again.
struct Unanswered<'a> {
    holds: &'a Holds,
    batch: Vec<PendingRelease>,
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        for release in self.batch.drain(..) {
            self.holds.schedule().add_release(self.holds.store.env.now(), release);
            self.holds.wake.notify_one();
        }
    }
}
