//! Renewing: what is sent together, how long its reply may take, and what the reply means.
//!
//! ```text
//!   time left ├─ attempt, a third ─┤ delay ├─ attempt ─┤ delay ├─ attempt ─┤ deadline
//!               up to 100 together           up to 10             alone
//! ```
//!
//! Three attempts fit in even if each one times out. Attempts that fail sooner are repeated until the deadline.

use std::sync::Arc;
use std::time::Duration;

use super::{BATCH, Holds};
use crate::base::backoff::Backoff;
use crate::base::env::Moment;
use crate::base::error::{ErrorKind, Result};
use crate::base::health::Estimate;
use crate::hold::hold::SharedHold;
use crate::hold::state::{Answer, Attempt, ClockReading, Decision, Event, State};
use crate::record::{Op, Outcome, Renew, Reply};
use crate::telemetry::event::EventKind;

/// Renews holds for which the renewal is due.
pub(super) async fn send(holds: &Arc<Holds>, batch: Vec<Arc<SharedHold>>, estimate: Estimate) {
    let (store, now) = (&holds.store, holds.store.env.now());
    let limit = batch.iter().map(|hold| limit(hold, estimate, now)).min().unwrap_or_default();
    let attempts: Vec<_> = batch.iter().map(|hold| begin(holds, hold, false)).collect();
    let replies = if let ([hold], [attempt]) = (&batch[..], &attempts[..]) {
        // A store may send it together with other operations, and answer it alone.
        vec![store.apply(&hold.terms.key, &op(hold, attempt), limit).await]
    } else {
        let ops = batch.iter().zip(&attempts).map(|(hold, attempt)| (hold.terms.key.clone(), op(hold, attempt)));
        store.apply_many(&ops.collect::<Vec<_>>(), limit).await
    };
    for ((hold, attempt), reply) in batch.iter().zip(attempts).zip(replies) {
        answered(holds, hold, attempt, &reply);
    }
}

/// Renews a hold for a whole ttl, because the program has asked for that.
///
/// # Errors
///
/// Those of the store. Without an error, the hold may still have been lost.
pub(crate) async fn refresh(holds: &Arc<Holds>, hold: &Arc<SharedHold>) -> Result<()> {
    let attempt = begin(holds, hold, true);
    let reply = holds.store.apply(&hold.terms.key, &op(hold, &attempt), hold.terms.op_timeout).await;
    answered(holds, hold, attempt, &reply);
    reply.map(drop)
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
            let backoff = Backoff { failures: hold.read(State::failures) }.failed(&store.env);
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

/// How long the reply to the next renewal may take.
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
