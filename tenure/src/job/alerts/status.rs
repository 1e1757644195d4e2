//! The note that records the last report to a job's change hook, and whether it succeeded.
//!
//! It holds one [condition](super::condition) rather than a queue of reports, so a retry can't deliver an outdated one.
//! Nothing here reads the store or a clock.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::condition::Condition;
use super::marks::{Claim, LONGEST_TRY, OTHERS_FIRST, RETRIES, TryEnd};
use crate::job::time::clock::MAX_SKEW;
use crate::record::Micros;

/// A failed report is repeated at this interval for as long as it's true, because no later report would make up for it.
pub(super) const LONGEST_PAUSE: Duration = RETRIES[RETRIES.len() - 1];

/// The default, which stands for a missing note, is a healthy job with nothing to report.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Status {
    /// What the latest try reported. This counts even if the try failed, since the hook may have paged someone first.
    #[serde(rename = "failing")]
    is_failing: bool,
    /// The job's latest success when it was last seen failing. It takes another one to recover.
    success: Option<Micros>,
    /// Set until a try has succeeded.
    pending: Option<Pending>,
    /// The application whose hook got the report. It has to [resolve the incident](super::closing) of a forgotten job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) app: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Pending {
    tries: usize,
    /// When the next try is due. During a try, this is when it counts as dead.
    due: Micros,
    #[serde(rename = "running")]
    is_running: bool,
}

impl Status {
    /// Whether the hook may believe that the job is failing.
    pub(super) fn is_open(&self) -> bool {
        self.is_failing || self.pending.is_some()
    }

    /// Starts a try if the hook hasn't yet received the job's `condition`.
    ///
    /// `has_failed` says whether this machine's latest try failed. `random_delay` makes the claim unique, as in
    /// [`Marks::claim`](super::marks::Marks::claim).
    pub(super) fn claim(&mut self, condition: Condition, has_failed: bool, now: Micros, random_delay: Micros) -> Claim {
        // Without this limit, a machine whose clock is far ahead could hold back all reports.
        let horizon = now + (LONGEST_PAUSE + MAX_SKEW).as_micros() as Micros;
        let due_of = |pending: Pending| if pending.due > horizon { now } else { pending.due };
        let wait_until = |time: Micros| Claim::DueIn(Duration::from_micros(time - now));

        // Even a new condition has to wait for a running hook, or it could overtake that hook's report.
        if let Some(pending) = self.pending
            && pending.is_running
            && now < due_of(pending)
        {
            return wait_until(pending.due);
        }

        let has_new_success = condition.success.is_some() && condition.success != self.success;
        let is_failing = condition.failing.is_some();
        let alert = match condition.failing {
            Some(failing) => {
                self.success = condition.success;
                failing
            }
            // The slot is being caught up or retried, or the history is gone. None of that is a recovery.
            None if self.is_failing && !has_new_success => return Claim::Nothing,
            None => condition.recovered,
        };

        let mut tries = 0;
        if is_failing == self.is_failing {
            let Some(pending) = self.pending else { return Claim::Nothing };
            let due = due_of(pending) + if has_failed { OTHERS_FIRST } else { 0 };
            if now < due {
                return wait_until(due);
            }
            tries = pending.tries;
        }

        self.is_failing = is_failing;
        let due = now + LONGEST_TRY + random_delay;
        self.pending = Some(Pending { tries: tries.saturating_add(1), due, is_running: true });
        Claim::Due(Box::new(alert))
    }

    /// Ends the try that stored `claim`.
    pub(super) fn settle(&mut self, claim: &Self, end: TryEnd) {
        if self.pending != claim.pending {
            // We took so long that another machine gave up on us. If it has reported the opposite, ours may have been
            // the last word, so its report is repeated. Resetting `tries` keeps a running try from settling it.
            if self.is_failing != claim.is_failing {
                self.pending = Some(Pending { tries: 0, ..self.pending.unwrap_or_default() });
            }
            return;
        }

        self.pending = match (self.pending, end) {
            (Some(Pending { tries, .. }), TryEnd::FailedAt(failed_at)) => {
                let pause = RETRIES.get(tries.saturating_sub(1)).unwrap_or(&LONGEST_PAUSE);
                Some(Pending { tries, due: failed_at + pause.as_micros() as Micros, is_running: false })
            }
            _ => None,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_keeps_its_stored_form() {
        let pending = Some(Pending { tries: 2, due: 9, is_running: true });
        let status = Status { is_failing: true, success: Some(7), pending, app: None };
        let stored = r#"{"failing":true,"success":7,"pending":{"tries":2,"due":9,"running":true}}"#;
        assert_eq!(serde_json::to_string(&status).unwrap(), stored);
        assert_eq!(serde_json::from_str::<Status>(stored).unwrap(), status);
    }
}
