//! Deciding a transaction in the journal, and telling the decision to its participants.

use std::collections::BTreeMap;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use tenure::{Error, ErrorKind, Result};

use super::record::{Decision, TransactionRecord};
use super::{Coordinator, TransactionOutcome};
use crate::TransactionId;
use crate::journal::{Keep, Written};
use crate::participant::{Ack, Branch, HeuristicAction};
use crate::retry::{PAUSE, limited, retry};

/// A record as it was read from the journal.
#[derive(Clone, Debug)]
pub(super) struct Snapshot {
    pub(super) record: TransactionRecord,
    pub(super) version: u64,
}

impl Coordinator {
    /// Writes the first record of a transaction.
    ///
    /// # Errors
    ///
    /// When the journal failed. The record may exist, or appear later.
    pub(super) async fn write_first(&self, record: TransactionRecord) -> Result<Snapshot> {
        let (id, value) = (record.branch.id.to_string(), record.encode());
        let write = || self.journal.write(&id, None, &value, Keep::UntilForgotten);
        match retry(&self.env, self.timeout, write).await? {
            Written::Done(version) => Ok(Snapshot { record, version }),
            // An earlier attempt, whose reply was lost. If somebody has recovered since, the version has changed, and
            // the decision will fail.
            Written::Conflict => Ok(Snapshot { record, version: 1 }),
        }
    }

    /// Writes the decision: to roll back if `why_not` gives a reason, otherwise to commit. If there is already another
    /// decision, returns that. Returns `None` if the record is gone and no write of ours is in doubt: somebody has rolled
    /// the transaction back some time ago.
    ///
    /// # Errors
    ///
    /// When the journal failed. The error is ambiguous exactly if the decision may have been written, or may yet be.
    pub(super) async fn decide(
        &self,
        mut seen: Snapshot,
        why_not: impl Fn() -> Option<Error>,
    ) -> Result<Option<Snapshot>> {
        let (id, deadline) = (seen.record.branch.id, self.env.now() + self.timeout);
        let mut backoff = PAUSE;
        let mut doubt = None;
        loop {
            let mut decided = seen.record.clone();
            decided.reason = why_not().map(|reason| reason.to_string());
            decided.decision = Some(if decided.reason.is_none() { Decision::Commit } else { Decision::RollBack });
            let failure = match self.replace(&seen, &decided, Keep::UntilForgotten).await {
                Ok(Written::Done(version)) => return Ok(Some(Snapshot { record: decided, version })),
                Ok(Written::Conflict) => None,
                Err(error) => Some(error),
            };
            if let Some(error) = failure.as_ref().filter(|error| error.is_ambiguous()) {
                doubt = Some(error.clone());
            }
            let failure = match (failure, &doubt) {
                (Some(error), None) => error,
                // Read what is there now.
                _ => match limited(&self.env, self.find(id)).await {
                    Ok(Some(found)) if found.record.decision.is_some() => return Ok(Some(found)),
                    // It may be our decision that was carried out and deleted since.
                    Ok(None) => return doubt.map_or(Ok(None), Err),
                    Ok(Some(found)) => {
                        seen = found;
                        doubt.clone().unwrap_or_else(|| {
                            let message = format!("somebody keeps changing the record of {id} without a decision");
                            Error::new(ErrorKind::Unavailable, message)
                        })
                    }
                    Err(error) => error,
                },
            };
            let wait = backoff.failed(&self.env);
            if !failure.is_transient() || self.env.now() + wait >= deadline {
                return Err(doubt.unwrap_or(failure));
            }
            self.env.sleep(wait).await;
        }
    }

    /// Tells the decision to all participants, and closes the record when all have acknowledged it.
    pub(super) async fn drive(&self, seen: Snapshot) -> TransactionOutcome {
        let TransactionRecord { branch, participants, mut heuristics, reason, decision, done, .. } =
            seen.record.clone();
        let decision = decision.expect("only decided transactions are driven");
        let mut pending = Vec::new();
        if !done {
            let mut calls: Vec<BoxFuture<'_, _>> = Vec::new();
            for (name, location) in &participants {
                calls.push(Box::pin(self.tell(name, location, &branch, decision)));
            }
            for (name, answer) in participants.keys().zip(join_all(calls).await) {
                match answer {
                    Ok(Ack::Done) => {}
                    Ok(Ack::Heuristic(did)) => _ = heuristics.insert(name.clone(), did),
                    Err(error) => {
                        tracing::warn!(id = %branch.id, ?decision, participant = name, %error, "left to recovery");
                        pending.push((name.clone(), error));
                    }
                }
            }
            match self.close(seen, &heuristics, pending.is_empty()).await {
                Ok(record) => {
                    heuristics = record.heuristics;
                    if record.done {
                        self.forget(&participants, &branch).await;
                    }
                }
                // Recovery will find the record, and do all this again.
                Err(error) => {
                    tracing::warn!(id = %branch.id, %error, "the record of a transaction could not be closed")
                }
            }
        }
        let (id, reason) = (branch.id, Error::new(ErrorKind::RolledBack, reason.unwrap_or_default()));
        match decision {
            Decision::Commit => TransactionOutcome::Committed { id, pending, heuristics },
            Decision::RollBack => TransactionOutcome::RolledBack { id, reason, pending, heuristics },
        }
    }

    /// Tells the decision to one participant, until it acknowledges.
    pub(super) async fn tell(&self, name: &str, location: &str, branch: &Branch, decision: Decision) -> Result<Ack> {
        let Some(participant) = self.named(name) else {
            let message =
                format!("this coordinator has no participant {name:?} ({location}): recover where there is one");
            return Err(Error::new(ErrorKind::Missing, message));
        };
        let here = participant.location();
        if here != location && !self.moved.iter().any(|(moved, from)| (&**moved, &**from) == (name, location)) {
            let message = format!(
                "the participant {name:?} of this transaction is at {location}, but this coordinator's is at {here}: recover with \
                 the right one, or declare that it has moved"
            );
            return Err(Error::new(ErrorKind::Mismatch, message));
        }
        let tell = || match decision {
            Decision::Commit => participant.commit(branch),
            Decision::RollBack => participant.rollback(branch),
        };
        retry(&self.env, self.timeout, tell).await
    }

    /// Writes down new heuristics, and that the transaction is done if all participants have acknowledged it. Returns
    /// the record as it is then.
    async fn close(
        &self,
        mut seen: Snapshot,
        heuristics: &BTreeMap<String, HeuristicAction>,
        all_acknowledged: bool,
    ) -> Result<TransactionRecord> {
        while !seen.record.done {
            let mut next = seen.record.clone();
            next.heuristics.extend(heuristics.clone());
            next.done = all_acknowledged;
            if next == seen.record {
                break;
            }
            // Somebody has to look at heuristics, so their record does not expire.
            let keep = match next.done && next.heuristics.is_empty() {
                true => Keep::For(self.retention),
                false => Keep::UntilForgotten,
            };
            let replace = || self.replace(&seen, &next, keep).boxed();
            let written = retry(&self.env, self.timeout, replace).await?;
            if let Written::Done(_) = written {
                let new = next.heuristics.iter().filter(|(name, _)| !seen.record.heuristics.contains_key(*name));
                for (participant, did) in new {
                    let (id, decision) = (next.branch.id, next.decision);
                    tracing::error!(%id, participant, ?decision, %did, "a participant did not follow the decision");
                }
                return Ok(next);
            }
            // Somebody else drives it too, or an earlier attempt has succeeded.
            match retry(&self.env, self.timeout, || self.find(next.branch.id).boxed()).await? {
                Some(found) => seen = found,
                None => {
                    next.done = false;
                    return Ok(next);
                }
            }
        }
        Ok(seen.record)
    }

    /// Tells the participants that nobody will ask about the transaction any more. The next recovery repeats what fails here.
    async fn forget(&self, participants: &BTreeMap<String, String>, branch: &Branch) {
        let mut calls: Vec<BoxFuture<'_, _>> = Vec::new();
        for participant in participants.keys().filter_map(|name| self.named(name)) {
            calls.push(Box::pin(limited(&self.env, participant.forget(branch))));
        }
        join_all(calls).await;
    }

    async fn replace(&self, seen: &Snapshot, next: &TransactionRecord, keep: Keep) -> Result<Written> {
        let (id, value) = (next.branch.id.to_string(), next.encode());
        let write = self.journal.write(&id, Some(seen.version), &value, keep);
        limited(&self.env, write).await
    }

    pub(super) async fn find(&self, id: TransactionId) -> Result<Option<Snapshot>> {
        let Some(entry) = self.journal.load(&id.to_string()).await? else { return Ok(None) };
        let record = TransactionRecord::read(&entry)?;
        Ok(record.map(|record| Snapshot { record, version: entry.version }))
    }
}
