//! One renewal: what is sent together, how long its reply may take, and what follows from the reply.
//!
//! ```text
//!   time left ├─ attempt, a third ─┤ delay ├─ attempt ─┤ delay ├─ attempt ─┤ deadline
//!               up to 100 together           up to 10             alone
//! ```
//!
//! Three attempts fit in even if each one times out. Attempts that fail sooner are repeated until the deadline.

use std::sync::Arc;
use std::time::Duration;

use crate::base::env::Moment;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::health::Estimate;
use crate::base::margin::certain_until;
use crate::hold::hold::{ClockReading, NEVER, Renewal, SharedHold};
use crate::hold::renewal_task::{BATCH, RenewalTask};
use crate::record::{Op, Outcome, Renew, Reply};
use crate::telemetry::event::EventKind;

/// A renewal that was sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    sent: Moment,
    fence: u64,
    /// The ttl that it asks for.
    ttl: Duration,
    /// The deadline of the hold before.
    deadline: Moment,
}

/// What a reply says about a hold.
enum News {
    Renewed { remaining: Duration },
    Suspect { remaining: Duration, error: Error },
    Gone,
}

impl Attempt {
    /// One for a whole ttl.
    pub(crate) fn new(hold: &SharedHold, sent: Moment) -> Self {
        let mut state = hold.lock_state();
        state.renewals += 1;
        // Ask only for the time until `max_hold`, plus the margin for clocks that drift apart.
        let left = hold.terms.end(state.since) - sent;
        let ttl = hold.terms.ttl.min(left.saturating_add(left / 50).saturating_add(Duration::from_millis(4)));
        Self { sent, fence: state.fence.get(), ttl, deadline: state.deadline }
    }

    /// One that the user did not ask for. With renewals off, it only checks that the hold still exists.
    fn in_background(hold: &SharedHold, sent: Moment) -> Self {
        let attempt = Self::new(hold, sent);
        let most = match hold.terms.renewal {
            Renewal::Off => Duration::from_micros(1),
            _ => hold.terms.ttl_after(sent - hold.lock_state().since),
        };
        Self { ttl: attempt.ttl.min(most), ..attempt }
    }

    pub(crate) fn op(self, hold: &SharedHold) -> Op {
        Op::Renew(Renew { id: hold.id, ttl: self.ttl, fence: self.fence })
    }
}

impl RenewalTask {
    pub(crate) async fn renew(self: &Arc<Self>, batch: Vec<Arc<SharedHold>>, estimate: Estimate) {
        let sent = self.store.env.now();
        let limit = batch.iter().map(|hold| limit(hold, estimate, sent)).min().unwrap_or_default();
        let attempts: Vec<_> = batch.iter().map(|hold| Attempt::in_background(hold, sent)).collect();
        let replies = if let ([hold], [attempt]) = (&batch[..], &attempts[..]) {
            // A store may send it together with other operations, and answer it alone.
            vec![self.store.apply(&hold.terms.key, &attempt.op(hold), limit).await]
        } else {
            let op = |(hold, attempt): (&Arc<SharedHold>, &Attempt)| (hold.terms.key.clone(), attempt.op(hold));
            let ops: Vec<_> = batch.iter().zip(&attempts).map(op).collect();
            self.store.apply_many(&ops, limit).await
        };
        for ((hold, attempt), reply) in batch.iter().zip(attempts).zip(replies) {
            self.renewed(hold, attempt, reply);
        }
    }

    /// What follows from the reply to a renewal.
    pub(crate) fn renewed(self: &Arc<Self>, hold: &Arc<SharedHold>, attempt: Attempt, reply: Result<Reply>) {
        let (estimate, env) = (self.store.health.estimate(), &self.store.env);
        let may_reach_store = reply.as_ref().is_err_and(Error::is_ambiguous);
        hold.lock_state().renewals -= u32::from(!may_reach_store);
        let news = self.update(hold, |state, now| match reply {
            _ if state.end.is_some() => None,
            Ok(reply @ Reply { outcome: Outcome::Held { waiting, .. }, .. }) => {
                state.store_clock = ClockReading::of(&reply, now).or(state.store_clock);
                state.is_wanted |= waiting > 0;
                let is_in_time = state.extend(certain_until(attempt.sent, attempt.ttl), &hold.terms, now);
                is_in_time.then(|| {
                    // The lock may have been broken after this one was sent. Then the next one is due already.
                    if state.renew_at > now {
                        state.plan_renewal(&hold.terms, attempt.sent, estimate);
                    }
                    News::Renewed { remaining: state.deadline - now }
                })
            }
            // The store no longer has the hold, or somebody replaced the record.
            Ok(_) => Some(News::Gone),
            Err(error) if error.kind() == ErrorKind::Foreign => Some(News::Gone),
            // Another renewal succeeded meanwhile.
            Err(_) if state.deadline > attempt.deadline => None,
            Err(error) => {
                let (remaining, was_suspect) = (state.deadline - now, state.backoff.failures > 0);
                let delay = state.backoff.failed(env).min(remaining / 4).max(Duration::from_millis(1));
                state.renew_at = if hold.terms.renewal == Renewal::Off { NEVER } else { now + delay };
                (!was_suspect).then_some(News::Suspect { remaining, error })
            }
        });
        match news {
            Some(News::Renewed { remaining }) => {
                self.report(hold, &hold.span(), EventKind::Renewed { remaining });
            }
            Some(News::Suspect { remaining, error }) => {
                self.report(hold, &hold.span(), EventKind::Suspect { remaining, error: error.to_string() });
            }
            Some(News::Gone) => self.lose(hold),
            None => {}
        }
    }
}

fn limit(hold: &SharedHold, estimate: Estimate, now: Moment) -> Duration {
    let state = hold.lock_state();
    estimate.limit(state.deadline - now, state.backoff.failures, hold.terms.op_timeout)
}

/// Groups renewals into batches with one time limit: up to a hundred, none of which has twice the limit of
/// another. A renewal that failed is tried again with up to ten, and then alone, because another one of the batch may
/// be the reason.
pub(crate) fn batches(holds: Vec<Arc<SharedHold>>, estimate: Estimate, now: Moment) -> Vec<Vec<Arc<SharedHold>>> {
    let mut batches: Vec<Vec<Arc<SharedHold>>> = Vec::new();
    let (mut size, mut longest) = (0, Duration::ZERO);
    for hold in holds {
        let most = [BATCH, 10, 1][usize::from(hold.lock_state().backoff.failures.min(2))];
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
