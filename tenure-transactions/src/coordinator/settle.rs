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

/// The version of a journal's entry after its first write.
const FIRST_VERSION: u64 = 1;

impl Coordinator {
    /// Writes the first record of a transaction.
    ///
    /// # Errors
    ///
    /// When the journal failed. The record may exist, or appear later.
    pub(super) async fn write_first(&self, record: TransactionRecord) -> Result<Snapshot> {
        let id = record.branch.id.to_string();
        let value = record.encode();
        let no_entry_yet = None;
        let write = || self.journal.write(&id, no_entry_yet, &value, Keep::UntilForgotten);
        match retry(&self.env, self.timeout, write).await? {
            Written::Done(version) => Ok(Snapshot { record, version }),
            // An earlier attempt has written the record, but its reply was lost. If somebody has recovered the transaction since,
            // the record has a later version, and our write of a decision will conflict.
            Written::Conflict => Ok(Snapshot { record, version: FIRST_VERSION }),
        }
    }

    /// Writes the decision: to roll back if `reason_to_roll_back` gives a reason, otherwise to commit. Returns the decided record,
    /// which may have somebody else's decision. Returns `None` if the record is gone and all our writes were answered: somebody
    /// has rolled the transaction back some time ago.
    ///
    /// # Errors
    ///
    /// When the journal failed. The error is ambiguous exactly if the decision may have been written, or may yet be.
    pub(super) async fn decide(
        &self,
        mut snapshot: Snapshot,
        reason_to_roll_back: impl Fn() -> Option<Error>,
    ) -> Result<Option<Snapshot>> {
        let id = snapshot.record.branch.id;
        let deadline = self.env.now() + self.timeout;
        let mut backoff = PAUSE;
        // The error of our last write that got no reply. The journal may have carried that write out, or may yet do so.
        let mut unanswered_write = None;
        loop {
            let proposal = with_decision(&snapshot.record, reason_to_roll_back());
            let failure = match self.try_to_decide(id, &mut snapshot, proposal, &mut unanswered_write).await {
                Ok(Some(decided)) => return Ok(Some(decided)),
                // The record is gone. If a write of ours is unanswered, the transaction may have ended with our decision.
                Ok(None) => match unanswered_write {
                    Some(error) => return Err(error),
                    None => return Ok(None),
                },
                Err(error) => error,
            };
            let pause = backoff.failed(&self.env);
            let may_retry = failure.is_transient() && self.env.now() + pause < deadline;
            if !may_retry {
                // An unanswered write takes precedence, because the caller must learn that a decision may have been written.
                return Err(unanswered_write.unwrap_or(failure));
            }
            self.env.sleep(pause).await;
        }
    }

    /// One attempt of [`decide`](Self::decide). Returns the decided record, or `None` if the record is gone. For the next attempt,
    /// it updates `snapshot` and `unanswered_write`.
    async fn try_to_decide(
        &self,
        id: TransactionId,
        snapshot: &mut Snapshot,
        proposal: TransactionRecord,
        unanswered_write: &mut Option<Error>,
    ) -> Result<Option<Snapshot>> {
        match self.replace(snapshot, &proposal, Keep::UntilForgotten).await {
            Ok(Written::Done(version)) => return Ok(Some(Snapshot { record: proposal, version })),
            Ok(Written::Conflict) => {}
            Err(error) if error.is_ambiguous() => *unanswered_write = Some(error),
            // This write has certainly failed, but an earlier one may have succeeded.
            Err(_) if unanswered_write.is_some() => {}
            Err(error) => return Err(error),
        }
        // The journal may have a decision by now, ours or somebody else's.
        let Some(found) = limited(&self.env, self.find(id)).await? else { return Ok(None) };
        if found.record.decision.is_some() {
            return Ok(Some(found));
        }
        *snapshot = found;
        if let Some(error) = unanswered_write {
            return Err(error.clone());
        }
        let message = format!("somebody keeps changing the record of {id} without a decision");
        Err(Error::new(ErrorKind::Unavailable, message))
    }

    /// Tells the decision to all participants, and closes the record when all have acknowledged it.
    pub(super) async fn carry_out(&self, decided: Snapshot) -> TransactionOutcome {
        let TransactionRecord { branch, participants, mut heuristics, reason, decision, done, .. } =
            decided.record.clone();
        let decision = decision.expect("only decided transactions are driven");
        let mut pending = Vec::new();
        if !done {
            let mut calls: Vec<BoxFuture<'_, _>> = Vec::new();
            for (name, location) in &participants {
                calls.push(Box::pin(self.tell(name, location, &branch, decision)));
            }
            let answers = join_all(calls).await;
            for (name, answer) in participants.keys().zip(answers) {
                match answer {
                    Ok(Ack::Done) => {}
                    // The participant has done something else than what was decided.
                    Ok(Ack::Heuristic(action)) => {
                        heuristics.insert(name.clone(), action);
                    }
                    Err(error) => {
                        tracing::warn!(id = %branch.id, ?decision, participant = name, %error, "left to recovery");
                        pending.push((name.clone(), error));
                    }
                }
            }
            let all_acknowledged = pending.is_empty();
            match self.close(decided, &heuristics, all_acknowledged).await {
                Ok(record) => {
                    // The record also has the heuristics that other coordinators have found.
                    heuristics = record.heuristics;
                    if record.done {
                        self.let_participants_forget(&participants, &branch).await;
                    }
                }
                // Recovery will find the record, and do all this again.
                Err(error) => {
                    tracing::warn!(id = %branch.id, %error, "the record of a transaction could not be closed")
                }
            }
        }
        let id = branch.id;
        match decision {
            Decision::Commit => TransactionOutcome::Committed { id, pending, heuristics },
            Decision::RollBack => {
                let reason = Error::new(ErrorKind::RolledBack, reason.unwrap_or_default());
                TransactionOutcome::RolledBack { id, reason, pending, heuristics }
            }
        }
    }

    /// Tells the decision to one participant, until it acknowledges. `location` is where the transaction's record says it is.
    pub(super) async fn tell(&self, name: &str, location: &str, branch: &Branch, decision: Decision) -> Result<Ack> {
        let Some(participant) = self.participant_named(name) else {
            let message =
                format!("this coordinator has no participant {name:?} ({location}): recover where there is one");
            return Err(Error::new(ErrorKind::Missing, message));
        };
        let here = participant.location();
        let is_same_participant = here == location || self.has_moved(name, location);
        if !is_same_participant {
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
        mut snapshot: Snapshot,
        heuristics: &BTreeMap<String, HeuristicAction>,
        all_acknowledged: bool,
    ) -> Result<TransactionRecord> {
        while !snapshot.record.done {
            let mut next = snapshot.record.clone();
            next.heuristics.extend(heuristics.clone());
            next.done = all_acknowledged;
            if next == snapshot.record {
                break;
            }
            // Somebody has to look at heuristics, so their record does not expire.
            let may_expire = next.done && next.heuristics.is_empty();
            let keep = if may_expire { Keep::For(self.retention) } else { Keep::UntilForgotten };
            let replace = || self.replace(&snapshot, &next, keep).boxed();
            let written = retry(&self.env, self.timeout, replace).await?;
            if let Written::Done(_) = written {
                log_new_heuristics(&snapshot.record, &next);
                return Ok(next);
            }
            // The write has conflicted: another coordinator carries the decision out too, or an earlier attempt has succeeded.
            let find = || self.find(next.branch.id).boxed();
            match retry(&self.env, self.timeout, find).await? {
                Some(found) => snapshot = found,
                // The record is gone. It is returned as not done, so that the caller does not tell the participants to forget.
                None => {
                    next.done = false;
                    return Ok(next);
                }
            }
        }
        Ok(snapshot.record)
    }

    /// Tells the participants that nobody will ask about the transaction any more. The next recovery repeats what fails here.
    async fn let_participants_forget(&self, participants: &BTreeMap<String, String>, branch: &Branch) {
        let mut calls: Vec<BoxFuture<'_, _>> = Vec::new();
        for participant in participants.keys().filter_map(|name| self.participant_named(name)) {
            calls.push(Box::pin(limited(&self.env, participant.forget(branch))));
        }
        join_all(calls).await;
    }

    /// Writes `next` if the journal still has the version of `snapshot`.
    async fn replace(&self, snapshot: &Snapshot, next: &TransactionRecord, keep: Keep) -> Result<Written> {
        let id = next.branch.id.to_string();
        let value = next.encode();
        let write = self.journal.write(&id, Some(snapshot.version), &value, keep);
        limited(&self.env, write).await
    }

    /// Reads the record of a transaction from the journal.
    pub(super) async fn find(&self, id: TransactionId) -> Result<Option<Snapshot>> {
        let Some(entry) = self.journal.load(&id.to_string()).await? else { return Ok(None) };
        let record = TransactionRecord::read(&entry)?;
        Ok(record.map(|record| Snapshot { record, version: entry.version }))
    }
}

/// A copy of the record with a decision: to roll back if there is a reason, otherwise to commit.
fn with_decision(record: &TransactionRecord, reason_to_roll_back: Option<Error>) -> TransactionRecord {
    let mut decided = record.clone();
    decided.decision = match reason_to_roll_back {
        Some(_) => Some(Decision::RollBack),
        None => Some(Decision::Commit),
    };
    decided.reason = reason_to_roll_back.map(|reason| reason.to_string());
    decided
}

fn log_new_heuristics(before: &TransactionRecord, after: &TransactionRecord) {
    let id = after.branch.id;
    let decision = after.decision;
    for (participant, did) in &after.heuristics {
        if !before.heuristics.contains_key(participant) {
            tracing::error!(%id, participant, ?decision, %did, "a participant did not follow the decision");
        }
    }
}
