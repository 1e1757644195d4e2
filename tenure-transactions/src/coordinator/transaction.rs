use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use futures_util::future::{BoxFuture, join_all};
use tenure::{Error, ErrorKind, Guard, Result};

use super::record::TransactionRecord;
use super::{Coordinator, TransactionOutcome, order};
use crate::participant::{Branch, Vote};
use crate::retry::retry;
use crate::running::Running;
use crate::{TransactionId, invalid, report};

/// A transaction that is being built; see [`Coordinator::begin`]. Dropping it does nothing.
#[must_use = "a transaction does nothing until it is committed"]
pub struct TwoPhase<'a> {
    coordinator: &'a Coordinator,
    guard: &'a Guard,
    id: TransactionId,
    work: Vec<(String, Vec<u8>)>,
}

impl<'a> TwoPhase<'a> {
    pub(super) fn new(coordinator: &'a Coordinator, guard: &'a Guard, id: TransactionId) -> Self {
        Self { coordinator, guard, id, work: Vec::new() }
    }

    /// Its id. Store it if you must be able to [resolve](Coordinator::resolve) the transaction after a crash.
    pub fn id(&self) -> TransactionId {
        self.id
    }

    /// Adds work for a participant, in the form that this participant expects.
    pub fn work(mut self, participant: &str, work: impl Into<Vec<u8>>) -> Self {
        self.work.push((participant.to_owned(), work.into()));
        self
    }

    /// Commits the work of all participants, or of none.
    ///
    /// The transactions of one hold take effect in order. This one waits for those that the process is running at the same
    /// participants, and settles those that were left staged there. If one of them cannot be settled, this one is rolled back.
    ///
    /// A participant that is still `pending` afterwards shows the old data. [Resolve](Coordinator::resolve) the transaction
    /// before you read from it.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if a participant is unknown or has work twice, [`ErrorKind::Unsupported`] if the guard is
    /// [degraded](Guard::is_degraded). Nothing was done then. Later failures are part of the [`TransactionOutcome`].
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped, the transaction stops where it is, committed or not, as if the process had crashed.
    /// [Resolve](Coordinator::resolve) it by its [id](Self::id), or leave it to recovery.
    pub async fn commit(self) -> Result<TransactionOutcome> {
        self.check()?;
        let (guard, span) = (self.guard, report::transaction_span(self.id, self.guard, self.work.len()));
        let outcome = span.clone().around(self.run()).await;
        let error = matches!(outcome, TransactionOutcome::Unknown { .. }).then_some("unknown");
        report::end(&span, outcome.state(), error);
        span.in_scope(|| outcome.report(Some(guard), ""));
        Ok(outcome)
    }

    fn check(&self) -> Result<()> {
        if self.work.is_empty() {
            return Err(invalid("the transaction has no work for any participant: add some"));
        }
        let mut seen = BTreeSet::new();
        for (name, _) in &self.work {
            if self.coordinator.named(name).is_none() {
                return Err(invalid(format!("{name:?} is not a participant of this coordinator")));
            }
            if !seen.insert(name) {
                return Err(invalid(format!("the participant {name:?} has work twice: add all its work at once")));
            }
        }
        if self.guard.is_degraded() {
            let lock = self.guard.name();
            let message =
                format!("the hold on {lock:?} is degraded and has no fence, so it cannot protect a transaction");
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        Ok(())
    }

    async fn run(self) -> TransactionOutcome {
        let Self { coordinator, guard, id, .. } = self;
        let rolled_back =
            |reason| TransactionOutcome::RolledBack { id, reason, pending: Vec::new(), heuristics: BTreeMap::new() };
        let lost = || Error::new(ErrorKind::Lost, "the lock may have been lost");
        let journal = |error: Error| Error::with_source(error.kind(), format!("the journal failed: {error}"), error);
        let names = self.work.iter().map(|(name, _)| name.as_str()).collect();
        let _turn = tokio::select! {
            biased;
            turn = order::turn(guard, names) => turn,
            _ = guard.lost() => return rolled_back(lost()),
        };
        if !guard.is_held() {
            return rolled_back(lost());
        }
        let branch = Branch { id, lock: guard.name().to_owned(), fence: guard.fence() };
        let _running = Running::new(guard, id.to_string());
        let location = |(name, _): &(String, _)| {
            (name.clone(), coordinator.named(name).map(|participant| participant.location()).unwrap_or_default())
        };
        let participants = self.work.iter().map(location).collect();
        let record = TransactionRecord::new(branch.clone(), coordinator.env.wall(), participants);
        let seen = match coordinator.write_first(record).await {
            Ok(seen) => seen,
            // Nobody has prepared. If the record arrives late, recovery aborts it.
            Err(error) => return rolled_back(journal(error)),
        };
        // Participants refuse a prepare that arrives after the decision.
        let refused = tokio::select! {
            biased;
            _ = guard.lost() => Some(lost()),
            refused = self.prepare(&branch) => refused,
        };
        let why_not = || refused.clone().or_else(|| (!guard.is_held()).then(lost));
        match coordinator.decide(seen, why_not).await {
            Ok(Some(decided)) => {
                let mut outcome = coordinator.drive(decided).await;
                if let TransactionOutcome::RolledBack { reason, .. } = &mut outcome {
                    let ours = refused.clone().unwrap_or_else(lost);
                    // The record has only the text. If that is ours, this coordinator decided, and knows the kind.
                    if ours.to_string() == reason.to_string() {
                        *reason = ours;
                    }
                }
                outcome
            }
            Ok(None) => rolled_back(Error::new(ErrorKind::RolledBack, "recovered by somebody else some time ago")),
            Err(error) if error.is_ambiguous() => TransactionOutcome::Unknown { id, error },
            // The decision was certainly not written, so recovery rolls it back.
            Err(error) => rolled_back(journal(error)),
        }
    }

    /// Prepares all participants at once. Returns the first failure.
    async fn prepare(&self, branch: &Branch) -> Option<Error> {
        let mut all: Vec<BoxFuture<'_, _>> = Vec::new();
        for (name, work) in &self.work {
            all.push(Box::pin(self.prepare_one(name, branch, work)));
        }
        join_all(all).await.into_iter().find_map(|one| one.err())
    }

    async fn prepare_one(&self, name: &str, branch: &Branch, work: &[u8]) -> Result<()> {
        let Coordinator { env, timeout, .. } = self.coordinator;
        let participant = self.coordinator.named(name).expect("`check` has found it");
        let failed = |error: Error| Error::with_source(error.kind(), format!("{name} failed: {error}"), error);
        self.coordinator.settle_earlier(&**participant, branch, self.guard).await.map_err(failed)?;
        let refusal = match retry(env, *timeout, || participant.prepare(branch, work)).await {
            Ok(Vote::Prepared) => return Ok(()),
            Ok(refusal) => refusal,
            Err(error) => return Err(failed(error)),
        };
        if let Vote::InDoubt { id } = refusal {
            // The next transaction can begin. This one cannot go on, because it may depend on data that changes now.
            let settled = self.coordinator.settle(id, Some(self.guard)).await;
            tracing::info!(%id, ?settled, participant = name, "settled a transaction of an earlier hold");
        }
        Err(Error::new(ErrorKind::RolledBack, format!("{name} refused: {refusal}")))
    }
}

/// Omits the work: it belongs to the user.
impl fmt::Debug for TwoPhase<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.work.iter().map(|(name, _)| name.as_str()).collect();
        f.debug_struct("TwoPhase").field("id", &self.id).field("participants", &names).finish_non_exhaustive()
    }
}
