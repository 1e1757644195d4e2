//! Renewing: what is sent together, how long its reply may take, and what the reply means.
//!
//! ```text
//!   time left ├─ attempt, a third ─┤ delay ├─ attempt ─┤ delay ├─ attempt ─┤ deadline
//!               up to 100 together           up to 10             alone
//! ```
//!
//! Three attempts fit in even if each one times out. Attempts that fail sooner are repeated until the deadline. An
//! answer that comes after its time limit still counts, because the new deadline is measured from when the attempt was
//! sent.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either};

use super::{BATCH, Holds};
use crate::base::backoff::Backoff;
use crate::base::env::{Env, Moment};
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::health::Estimate;
use crate::hold::hold::SharedHold;
use crate::hold::state::{Answer, ClockReading, Decision, Event, RenewalAttempt, RenewalKind, State};
use crate::record::{Op, Outcome, Renew, Reply};
use crate::store::ClientStore;
use crate::store::attempt::{self, Ending, Late, Plan, Purpose};
use crate::telemetry::event::EventKind;

/// How many attempts of one hold await their late answers at once. One is not enough: it may have gone to a dead
/// connection.
const LATE_ATTEMPTS: u8 = 2;
/// The wait for a late answer keeps a connection open. So it checks at least this often whether a hold still needs the
/// answer.
const LONGEST_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The delays after attempts without an answer. They are no longer than a quorum waits for its nodes, so that a renewal
/// is usually under way when the store answers again.
const AFTER_SILENCE: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));
/// How many renewals are sent together after one failure.
const RETRY_BATCH: usize = 10;

/// A renewal that has begun.
struct Renewal {
    attempt: RenewalAttempt,
    hold: Arc<SharedHold>,
}

/// The reply to each renewal of a batch, in the same order.
type Replies = Vec<Result<Reply>>;

/// Renews holds for which the renewal is due. It fails if none of them was renewed in time.
pub(super) async fn send(holds: &Arc<Holds>, due: Vec<Arc<SharedHold>>, estimate: Estimate) -> Result<()> {
    let limit = time_limit_of_batch(holds, &due, estimate);
    let mut batch = Vec::with_capacity(due.len());
    for hold in due {
        let attempt = begin(holds, &hold, RenewalKind::Automatic);
        batch.push(Renewal { attempt, hold });
    }
    renew(holds.clone(), batch, limit).await
}

/// How long the answer to these renewals may take before they count as failed and are repeated.
fn time_limit_of_batch(holds: &Holds, batch: &[Arc<SharedHold>], estimate: Estimate) -> Duration {
    let now = holds.store.env.now();
    let usual_limit = batch.iter().map(|hold| time_limit_of_hold(hold, estimate, now)).min().unwrap_or_default();
    let time_left = batch.iter().map(|hold| hold.deadline() - now).min().unwrap_or_default();

    // On a store that is known to be slow, an early second attempt would only get in the way of the first. So the limit
    // grows there, up to half of the time that is left.
    let grown_limit = holds.store.health.grown_limit(usual_limit, now).min(time_left / 2);
    grown_limit.max(usual_limit)
}

/// Renews a hold for a whole ttl, because the program has asked for that.
///
/// # Errors
///
/// Those of the store. Without an error, the hold may still have been lost.
pub(crate) async fn refresh(holds: &Arc<Holds>, hold: &Arc<SharedHold>) -> Result<()> {
    let store = &holds.store;
    let limit = store.health.grown_limit(hold.terms.op_timeout, store.env.now());
    let attempt = begin(holds, hold, RenewalKind::Manual);
    let batch = vec![Renewal { attempt, hold: hold.clone() }];
    store.executor().start(|| renew(holds.clone(), batch, limit)).await
}

/// Sends a batch, and gives each of its holds the result. `limit` is the time limit for the answer.
fn renew(holds: Arc<Holds>, batch: Vec<Renewal>, limit: Duration) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move {
        let store = &holds.store;
        // Renewals never wait for room, so they need no key, and the whole batch is sent.
        let plan = Plan { purpose: Purpose::Renewal, key: None, operations: batch.len(), limit };
        let send = |_allowed_count| call_store(store, &batch);

        match attempt::carry_out(store, plan, send).await {
            Ending::Answered(answer) => {
                if answer.first_send_error.is_some() {
                    count_as_sent_twice(&holds, &batch);
                }
                for (renewal, reply) in batch.iter().zip(answer.value) {
                    handle_reply(&holds, &renewal.hold, renewal.attempt, &reply);
                }
                Ok(())
            }
            Ending::Failed(error) => {
                fail_all(&holds, &batch, &error);
                Err(error)
            }
            Ending::Overdue { error, late } => {
                fail_all(&holds, &batch, &error);
                // The holds now plan their retries. But the late answer could still extend them, so a task waits for
                // it.
                if batch.iter().any(Renewal::may_await_late_answer) {
                    let overdue = Overdue::new(batch);
                    store.executor().spawn(overdue.use_late_answer(holds.clone(), late, limit));
                }
                Err(error)
            }
        }
    })
}

fn call_store(store: &ClientStore, batch: &[Renewal]) -> impl Future<Output = Result<Replies>> + use<> {
    // With `apply`, the store may batch a single renewal with the operations of other callers.
    if let [renewal] = batch {
        let store = store.inner.clone();
        let key = renewal.hold.terms.key.clone();
        let op = renewal.op();
        return Either::Left(async move {
            let reply = store.apply(&key, &op).await?;
            Ok(vec![Ok(reply)])
        });
    }

    let ops = batch.iter().map(|renewal| (renewal.hold.terms.key.clone(), renewal.op())).collect();
    Either::Right(store.apply_many(ops))
}

/// Notes that a first copy of the batch may still reach the store. Each hold counts one more open renewal, which is
/// never answered. So the hold knows from now on that the store may have it for longer than its deadline says. Nothing
/// is sent here.
fn count_as_sent_twice(holds: &Arc<Holds>, batch: &[Renewal]) {
    for renewal in batch {
        begin(holds, &renewal.hold, RenewalKind::Automatic);
    }
}

fn fail_all(holds: &Arc<Holds>, batch: &[Renewal], error: &Error) {
    let reply = Err(error.clone());
    for renewal in batch {
        handle_reply(holds, &renewal.hold, renewal.attempt, &reply);
    }
}

impl Renewal {
    fn op(&self) -> Op {
        Op::Renew(Renew { id: self.hold.id, ttl: self.attempt.ttl, fence: self.attempt.fence.get() })
    }

    /// False if its hold awaits [enough](LATE_ATTEMPTS) late answers already.
    fn may_await_late_answer(&self) -> bool {
        self.hold.late_attempts.load(Relaxed) < LATE_ATTEMPTS
    }

    /// Whether its answer could still save the hold.
    fn is_needed(&self, env: &Env) -> bool {
        self.hold.read(|state| state.needs_answer_to(&self.attempt, env.now()))
    }
}

/// Renewals that have counted as failures, and whose answers may still come. Each counts as a late attempt of its hold
/// until this is dropped.
struct Overdue {
    batch: Vec<Renewal>,
}

impl Overdue {
    fn new(batch: Vec<Renewal>) -> Self {
        for renewal in &batch {
            renewal.hold.late_attempts.fetch_add(1, Relaxed);
        }
        Self { batch }
    }

    /// Waits for the answer for as long as it could save a hold. `limit` is the time limit that the batch has missed.
    async fn use_late_answer(self, holds: Arc<Holds>, mut late: Late<Replies>, limit: Duration) {
        let env = &holds.store.env;
        let check_interval = limit.clamp(Duration::from_millis(1), LONGEST_CHECK_INTERVAL);
        let answer = loop {
            let is_needed = self.batch.iter().any(|renewal| renewal.is_needed(env));
            if !is_needed {
                return;
            }
            match env.timeout(check_interval, &mut late).await {
                Some(Ok(answer)) => break answer,
                // The holds have counted these renewals as failures already.
                Some(Err(_)) => return,
                None => {}
            }
        };

        if answer.first_send_error.is_some() {
            count_as_sent_twice(&holds, &self.batch);
        }
        for (renewal, reply) in self.batch.iter().zip(answer.value) {
            // An error is skipped, because the hold has counted this renewal as failed already.
            if reply.is_ok() {
                handle_reply(&holds, &renewal.hold, renewal.attempt, &reply);
            }
        }
    }
}

impl Drop for Overdue {
    fn drop(&mut self) {
        for renewal in &self.batch {
            renewal.hold.late_attempts.fetch_sub(1, Relaxed);
        }
    }
}

/// Tells a hold that a renewal is about to be sent.
pub(crate) fn begin(holds: &Arc<Holds>, hold: &Arc<SharedHold>, kind: RenewalKind) -> RenewalAttempt {
    match holds.handle(hold, Event::RenewalBegun(kind)) {
        Some(Decision::SendRenewal(attempt)) => attempt,
        other => unreachable!("a hold allows a renewal in every state, but decided {other:?}"),
    }
}

/// Gives a hold the reply to its renewal, which may extend or end the hold. Reports if the hold was renewed or became
/// suspect.
pub(crate) fn handle_reply(holds: &Arc<Holds>, hold: &Arc<SharedHold>, attempt: RenewalAttempt, reply: &Result<Reply>) {
    let answer = answer_from(reply, hold, &holds.store);
    let decision = holds.handle(hold, Event::RenewalAnswered(attempt, answer));

    let event = match (decision, reply) {
        (Some(Decision::Renewed(remaining)), _) => EventKind::Renewed { remaining },
        (Some(Decision::Suspect(remaining)), Err(error)) => EventKind::Suspect { remaining, error: error.to_string() },
        _ => return,
    };
    holds.report(hold, &hold.span(), event);
}

/// Translates the reply to a renewal for its hold.
fn answer_from(reply: &Result<Reply>, hold: &SharedHold, store: &ClientStore) -> Answer {
    match reply {
        Ok(reply) => match reply.outcome {
            Outcome::Held { waiting, .. } => Answer::Held {
                store_clock: ClockReading::of(reply, store.env.now()),
                is_wanted: waiting > 0,
                estimate: store.health.estimate(),
            },
            _ => Answer::Gone,
        },
        // Another program has overwritten the lock's record with its own data.
        Err(error) if error.kind() == ErrorKind::Foreign => Answer::Gone,
        Err(error) => {
            let usual_retry_delays = Backoff::default();
            let backoff = if error.cause() == Cause::Silent { AFTER_SILENCE } else { usual_retry_delays };
            let earlier_failures = u32::from(hold.read(State::failures));
            let delay = backoff.after_failures(earlier_failures).next_jittered_delay(&store.env);
            Answer::Failed { may_reach_store: error.is_ambiguous(), backoff: delay }
        }
    }
}

/// How long the answer to the next renewal of this hold may take before the renewal counts as failed and is repeated.
fn time_limit_of_hold(hold: &SharedHold, estimate: Estimate, now: Moment) -> Duration {
    hold.read(|state| estimate.attempt_limit(state.deadline() - now, state.failures(), hold.terms.op_timeout))
}

/// Groups renewals into batches, and keeps their order. The renewals of a batch share its shortest time limit. So a
/// renewal starts a new batch if its own limit is more than twice that of the batch's first renewal, or if it needs
/// another batch size.
pub(super) fn batches(holds: Vec<Arc<SharedHold>>, estimate: Estimate, now: Moment) -> Vec<Vec<Arc<SharedHold>>> {
    let mut batches: Vec<Vec<Arc<SharedHold>>> = Vec::new();
    let mut batch_max_size = 0;
    let mut batch_max_limit = Duration::ZERO;
    for hold in holds {
        let max_size_for_hold = batch_size(hold.read(State::failures));
        let limit_of_hold = time_limit_of_hold(&hold, estimate, now);
        let suits_last_batch = max_size_for_hold == batch_max_size && limit_of_hold <= batch_max_limit;
        match batches.last_mut() {
            Some(batch) if suits_last_batch && batch.len() < batch_max_size => batch.push(hold),
            _ => {
                batch_max_size = max_size_for_hold;
                batch_max_limit = 2 * limit_of_hold;
                batches.push(vec![hold]);
            }
        }
    }
    batches
}

/// How many renewals may be sent together after so many failures in a row. The batches shrink, because another renewal
/// of the batch may be the reason for the failure.
fn batch_size(failures: u8) -> usize {
    match failures {
        0 => BATCH,
        1 => RETRY_BATCH,
        _ => 1,
    }
}
