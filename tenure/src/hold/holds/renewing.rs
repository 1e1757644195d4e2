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

use super::{BATCH, Holds};
use crate::base::backoff::Backoff;
use crate::base::env::Moment;
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::health::Estimate;
use crate::hold::hold::SharedHold;
use crate::hold::state::{Answer, Attempt, ClockReading, Decision, Event, State};
use crate::record::{Op, Outcome, Renew, Reply};
use crate::store::attempt::{self, Ending, Late, Plan, Purpose};
use crate::telemetry::event::EventKind;

/// For so many attempts of one hold, a late answer is awaited at the same time. The first may have gone to a dead connection.
const LATE_ATTEMPTS: u8 = 2;
/// An answer that no hold needs any more keeps its connection open for no longer than this.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);
/// The delays after attempts without an answer. They are no longer than a quorum waits for its nodes, so that a renewal is usually under
/// way when the store answers again.
const AFTER_SILENCE: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));

/// Renews holds for which the renewal is due. It fails if none of them was renewed in time.
pub(super) async fn send(holds: &Arc<Holds>, batch: Vec<Arc<SharedHold>>, estimate: Estimate) -> Result<()> {
    let now = holds.store.env.now();
    let limit = batch.iter().map(|hold| limit(hold, estimate, now)).min().unwrap_or_default();
    // On a store that is known to be slow, an early second attempt would only get in the way of the first.
    let left = batch.iter().map(|hold| hold.deadline() - now).min().unwrap_or_default();
    let limit = holds.store.health.limit(limit, now).min(left / 2).max(limit);
    renew(holds.clone(), batch.into_iter().map(|hold| (begin(holds, &hold, false), hold)).collect(), limit).await
}

/// Renews a hold for a whole ttl, because the program has asked for that.
///
/// # Errors
///
/// Those of the store. Without an error, the hold may still have been lost.
pub(crate) async fn refresh(holds: &Arc<Holds>, hold: &Arc<SharedHold>) -> Result<()> {
    let store = &holds.store;
    let limit = store.health.limit(hold.terms.op_timeout, store.env.now());
    let batch = vec![(begin(holds, hold, true), hold.clone())];
    store.start(renew(holds.clone(), batch, limit).boxed()).await
}

type Batch = Vec<(Attempt, Arc<SharedHold>)>;
type Replies = Vec<Result<Reply>>;

async fn renew(holds: Arc<Holds>, batch: Batch, limit: Duration) -> Result<()> {
    let store = &holds.store;
    let plan = Plan { purpose: Purpose::Renewal, key: None, operations: batch.len(), limit };
    let send = |_| match &batch[..] {
        // A store may send it together with other operations, and answer it alone.
        [(attempt, hold)] => {
            let (store, key, op) = (store.inner.clone(), hold.terms.key.clone(), op(hold, attempt));
            async move { Ok(vec![Ok(store.apply(&key, &op).await?)]) }.left_future()
        }
        _ => {
            let ops = batch.iter().map(|(attempt, hold)| (hold.terms.key.clone(), op(hold, attempt)));
            store.apply_many(ops.collect()).right_future()
        }
    };
    match attempt::carry_out(store, plan, send).await {
        Ending::Answered(answer) => {
            for ((attempt, hold), reply) in batch.iter().zip(replies(&holds, &batch, answer)) {
                answered(&holds, hold, *attempt, &reply);
            }
            Ok(())
        }
        Ending::Failed(error) => Err(failed(&holds, &batch, error)),
        Ending::Overdue { error, late } => {
            let error = failed(&holds, &batch, error);
            if let Some(overdue) = Overdue::new(batch) {
                store.executor().spawn(overdue.use_late_answer(holds.clone(), late, limit));
            }
            Err(error)
        }
    }
}

/// The reply to each renewal of the batch.
fn replies(holds: &Arc<Holds>, batch: &Batch, answer: attempt::Answer<Replies>) -> Replies {
    // The renewals were sent twice, and the first ones may still arrive. So each hold begins one more, which never ends. Its release
    // then leaves a tombstone.
    if answer.unanswered.is_some() {
        for (_, hold) in batch {
            begin(holds, hold, false);
        }
    }
    answer.value
}

/// Passes the error on to each hold, and returns it.
fn failed(holds: &Arc<Holds>, batch: &Batch, error: Error) -> Error {
    let reply = Err(error.clone());
    for (attempt, hold) in batch {
        answered(holds, hold, *attempt, &reply);
    }
    error
}

/// Renewals that have counted as failures, and whose answers may still come.
struct Overdue(Batch);

impl Overdue {
    /// `None` if each of the holds awaits [enough](LATE_ATTEMPTS) late answers already.
    fn new(batch: Batch) -> Option<Self> {
        if batch.iter().all(|(_, hold)| hold.late_attempts.load(Relaxed) >= LATE_ATTEMPTS) {
            return None;
        }
        for (_, hold) in &batch {
            hold.late_attempts.fetch_add(1, Relaxed);
        }
        Some(Self(batch))
    }

    /// Waits for the answer while it can save a hold. It looks at that after each `pause`.
    async fn use_late_answer(self, holds: Arc<Holds>, mut late: Late<Replies>, pause: Duration) {
        let env = &holds.store.env;
        let pause = pause.clamp(Duration::from_millis(1), LONGEST_PAUSE);
        let answer = loop {
            if !self.0.iter().any(|(attempt, hold)| hold.read(|state| state.needs(attempt, env.now()))) {
                return;
            }
            match env.timeout(pause, &mut late).await {
                Some(Ok(answer)) => break answer,
                Some(Err(_)) => return,
                None => {}
            }
        };
        for ((attempt, hold), reply) in self.0.iter().zip(replies(&holds, &self.0, answer)) {
            if reply.is_ok() {
                answered(&holds, hold, *attempt, &reply);
            }
        }
    }
}

impl Drop for Overdue {
    fn drop(&mut self) {
        for (_, hold) in &self.0 {
            hold.late_attempts.fetch_sub(1, Relaxed);
        }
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
            let delays = if error.cause() == Cause::Silent { AFTER_SILENCE } else { Backoff::default() };
            let backoff = delays.after(hold.read(State::failures).into()).failed(&store.env);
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
