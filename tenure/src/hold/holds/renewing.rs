//! Renewing: what is sent together, how long its reply may take, and what the reply means.
//!
//! ```text
//!   time left ├─ attempt, a third ─┤ delay ├─ attempt ─┤ delay ├─ attempt ─┤ deadline
//!               up to 100 together           up to 10             alone
//! ```
//!
//! Three attempts fit in even if each one times out. Attempts that fail sooner are repeated until the deadline. An answer that
//! comes after its time limit still counts, because the new deadline is measured from when the attempt was sent.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::{BATCH, Holds};
use crate::base::backoff::Backoff;
use crate::base::env::Moment;
use crate::base::error::{ErrorKind, Result};
use crate::base::health::Estimate;
use crate::base::lateness::patiently;
use crate::hold::hold::SharedHold;
use crate::hold::state::{Answer, Attempt, ClockReading, Decision, Event, State};
use crate::record::{Op, Outcome, Renew, Reply};
use crate::store::again_after_hang_up;
use crate::telemetry::event::EventKind;

/// For so many attempts of one hold, a late answer is awaited at the same time. The first may have gone to a dead connection.
const LATE_ATTEMPTS: u8 = 2;

/// Renews holds for which the renewal is due. It fails if none of them was renewed in time.
pub(super) async fn send(holds: &Arc<Holds>, batch: Vec<Arc<SharedHold>>, estimate: Estimate) -> Result<()> {
    let now = holds.store.env.now();
    let limit = batch.iter().map(|hold| limit(hold, estimate, now)).min().unwrap_or_default();
    // On a store that is known to be slow, an early second attempt would only get in the way of the first.
    let left = batch.iter().map(|hold| hold.deadline() - now).min().unwrap_or_default();
    let limit = holds.store.patience(limit).min(left / 2).max(limit);
    renew(holds.clone(), batch.into_iter().map(|hold| (begin(holds, &hold, false), hold)).collect(), limit).await
}

/// Renews a hold for a whole ttl, because the program has asked for that.
///
/// # Errors
///
/// Those of the store. Without an error, the hold may still have been lost.
pub(crate) async fn refresh(holds: &Arc<Holds>, hold: &Arc<SharedHold>) -> Result<()> {
    let (store, end) = (&holds.store, holds.store.env.now() + holds.store.patience(hold.terms.op_timeout));
    let attempt = || vec![(begin(holds, hold, true), hold.clone())];
    let limit = || Duration::from_millis((end - store.env.now()).as_micros().div_ceil(1_000) as u64);
    again_after_hang_up(|| store.start(renew(holds.clone(), attempt(), limit()).boxed())).await
}

async fn renew(holds: Arc<Holds>, batch: Batch, limit: Duration) -> Result<()> {
    let (store, sent) = (holds.store.clone(), holds.store.env.now());
    let ops: Vec<_> = batch.iter().map(|(attempt, hold)| (hold.terms.key.clone(), op(hold, attempt))).collect();
    let mut answers: Answers = Box::pin(patiently(true, async move {
        match &ops[..] {
            // A store may send it together with other operations, and answer it alone.
            [(key, op)] => store.answer(key, op).await.map(|reply| vec![Ok(reply)]),
            _ => store.answers(&ops).await,
        }
    }));
    let in_time = holds.store.env.timeout(limit, &mut answers).await;
    let is_overdue = in_time.is_none();
    let result = in_time.unwrap_or_else(|| Err(holds.store.timed_out(sent, limit)));
    let replies = result.clone().unwrap_or_else(|error| vec![Err(error); batch.len()]);
    batch.iter().zip(&replies).for_each(|((attempt, hold), reply)| answered(&holds, hold, *attempt, reply));
    if is_overdue && batch.iter().any(|(_, hold)| hold.late_attempts.load(Relaxed) < LATE_ATTEMPTS) {
        batch.iter().for_each(|(_, hold)| _ = hold.late_attempts.fetch_add(1, Relaxed));
        holds.store.executor().spawn(Late(batch).listen(holds, answers, limit));
    }
    result.map(drop)
}

type Batch = Vec<(Attempt, Arc<SharedHold>)>;
type Answers = BoxFuture<'static, Result<Vec<Result<Reply>>>>;

/// Attempts that have counted as failures, and whose answers may still come.
struct Late(Batch);

impl Late {
    /// Waits for the answers while they can save a hold. It looks at that after each `pause`.
    async fn listen(self, holds: Arc<Holds>, mut answers: Answers, pause: Duration) {
        let (env, pause) = (&holds.store.env, pause.max(Duration::from_millis(1)));
        while self.0.iter().any(|(attempt, hold)| hold.read(|state| state.needs(attempt, env.now()))) {
            let Some(replies) = env.timeout(pause, &mut answers).await else { continue };
            let replies = self.0.iter().zip(replies.unwrap_or_default()).filter(|(_, reply)| reply.is_ok());
            return replies.for_each(|((attempt, hold), reply)| answered(&holds, hold, *attempt, &reply));
        }
    }
}

impl Drop for Late {
    fn drop(&mut self) {
        self.0.iter().for_each(|(_, hold)| _ = hold.late_attempts.fetch_sub(1, Relaxed));
    }
}

pub(crate) fn begin(holds: &Arc<Holds>, hold: &Arc<SharedHold>, is_manual: bool) -> Attempt {
    match holds.handle(hold, Event::RenewalBegun { is_manual }) {
        Some(Decision::SendRenewal(attempt)) => attempt,
        other => unreachable!("a hold allows a renewal in every state, but decided {other:?}"),
    }
}

fn op(hold: &SharedHold, attempt: &Attempt) -> Op {
    Op::Renew(Renew { id: hold.id, ttl: attempt.ttl, fence: attempt.fence.get() })
}

/// Passes the reply to a renewal on to its hold, and reports the result.
pub(crate) fn answered(holds: &Arc<Holds>, hold: &Arc<SharedHold>, attempt: Attempt, reply: &Result<Reply>) {
    let store = &holds.store;
    let answer = match reply {
        Ok(reply @ Reply { outcome: Outcome::Held { waiting, .. }, .. }) => Answer::Held {
            store_clock: ClockReading::of(reply, store.env.now()),
            is_wanted: *waiting > 0,
            estimate: store.health.estimate(),
        },
        Ok(_) => Answer::Gone,
        // Somebody has replaced the record.
        Err(error) if error.kind() == ErrorKind::Foreign => Answer::Gone,
        Err(error) => {
            let backoff = Backoff::default().after(hold.read(State::failures).into()).failed(&store.env);
            Answer::Failed { may_reach_store: error.is_ambiguous(), backoff }
        }
    };
    let event = match (holds.handle(hold, Event::RenewalAnswered(attempt, answer)), reply) {
        (Some(Decision::Renewed(remaining)), _) => EventKind::Renewed { remaining },
        (Some(Decision::Suspect(remaining)), Err(error)) => EventKind::Suspect { remaining, error: error.to_string() },
        _ => return,
    };
    holds.report(hold, &hold.span(), event);
}

/// After what time the next renewal is repeated.
fn limit(hold: &SharedHold, estimate: Estimate, now: Moment) -> Duration {
    hold.read(|state| estimate.limit(state.deadline() - now, state.failures(), hold.terms.op_timeout))
}

/// Groups renewals into batches with one time limit: up to a hundred, none of which has twice the limit of
/// another. A renewal that failed is tried again with up to ten, and then alone, because another one of the batch may
/// be the reason.
pub(super) fn batches(holds: Vec<Arc<SharedHold>>, estimate: Estimate, now: Moment) -> Vec<Vec<Arc<SharedHold>>> {
    let mut batches: Vec<Vec<Arc<SharedHold>>> = Vec::new();
    let (mut size, mut longest) = (0, Duration::ZERO);
    for hold in holds {
        let most = [BATCH, 10, 1][usize::from(hold.read(State::failures).min(2))];
        let limit = limit(&hold, estimate, now);
        match batches.last_mut() {
            Some(batch) if most == size && batch.len() < size && limit <= longest => batch.push(hold),
            _ => {
                (size, longest) = (most, 2 * limit);
                batches.push(vec![hold]);
            }
        }
    }
    batches
}
