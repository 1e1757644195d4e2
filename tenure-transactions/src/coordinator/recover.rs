//! Recovery: settling the transactions that other coordinators have left unfinished.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use tenure::{Error, ErrorKind, Guard, Result};

use super::record::{Records, TransactionRecord};
use super::settle::Snapshot;
use super::{Coordinator, Recovered, TransactionOutcome};
use crate::journal::Entry;
use crate::participant::{Branch, Participant, Share, ShareState};
use crate::report::report;
use crate::retry::{limited, retry};
use crate::running::Running;
use crate::{TransactionId, invalid, micros};

/// The transactions that a recovery settles.
#[derive(Clone, Copy)]
enum Scope<'a> {
    /// Those that were left unfinished under the lock that this guard holds.
    LockOf(&'a Guard),
    /// Those of any lock that began at this time or earlier, in microseconds since the Unix epoch.
    BegunBy(u64),
}

impl<'a> Scope<'a> {
    fn guard(self) -> Option<&'a Guard> {
        match self {
            Self::LockOf(guard) => Some(guard),
            Self::BegunBy(_) => None,
        }
    }

    /// Whether the recovery concerns this transaction, whose record may be missing.
    fn includes(self, branch: &Branch, record: Option<&TransactionRecord>) -> bool {
        match self {
            Self::LockOf(guard) => {
                if branch.lock != guard.name() {
                    return false;
                }
                // A process that takes over a hold, as the same owner or by a ticket, has the fence of the process before it. So a
                // transaction with our own fence is included too, unless this process is still running it.
                if branch.fence == guard.fence() {
                    return !Running::includes(guard, branch.id.to_string());
                }
                branch.fence < guard.fence()
            }
            Self::BegunBy(time) => record.is_none_or(|record| record.since <= time),
        }
    }

    /// Whether the recovery may concern the transaction in an entry that cannot be read. Only another lock rules that out.
    fn may_include_unreadable(self, entry: &Entry) -> bool {
        match (self.guard(), entry.lock()) {
            (Some(guard), Some(lock_of_entry)) => guard.name() == lock_of_entry,
            _ => true,
        }
    }
}

impl Coordinator {
    /// Settles what earlier holders of this lock left unfinished, and has the participants refuse their transactions from now
    /// on. Call it once for each hold, before you use what the lock protects.
    ///
    /// # Errors
    ///
    /// When the journal cannot be read. If a participant is not available, the result says so.
    ///
    /// # Cancel safety
    ///
    /// Some transactions may be settled. Call it again for the rest.
    pub async fn recover(&self, guard: &Guard) -> Result<Recovered> {
        self.recover_in(Scope::LockOf(guard)).await
    }

    /// Settles everything that began more than `age` ago, under any lock: for operators. It also rolls back a
    /// transaction that is still running, unless that is decided.
    ///
    /// # Errors
    ///
    /// As [`recover`](Self::recover).
    ///
    /// # Cancel safety
    ///
    /// As [`recover`](Self::recover).
    pub async fn recover_older(&self, age: Duration) -> Result<Recovered> {
        let time = self.env.wall().saturating_sub(micros(age));
        self.recover_in(Scope::BegunBy(time)).await
    }

    async fn recover_in(&self, scope: Scope<'_>) -> Result<Recovered> {
        let mut recovered = Recovered::default();
        // A coordinator writes the record before it stages work. So the participants are read before the journal: then the journal
        // has the record of everything that they list.
        let shares_of_each = self.list_shares(scope.guard()).await;
        let entries = retry(&self.env, self.timeout, || self.journal.unsettled()).await?;
        let records = Records::read(&entries);

        for (entry, error) in records.unreadable {
            if scope.may_include_unreadable(entry) {
                recovered.unreadable.push((entry.id.clone(), error));
            }
        }
        for record in &records.readable {
            if record.done || !scope.includes(&record.branch, Some(record)) {
                continue;
            }
            match self.settle(record.branch.id, scope.guard()).await {
                Ok(outcome) => recovered.outcomes.push(outcome),
                // Somebody else has settled it meanwhile.
                Err(error) if error.kind() == ErrorKind::Missing => {}
                Err(error) => return Err(error),
            }
        }
        for (participant, listed) in self.participants.iter().zip(shares_of_each) {
            match listed {
                Ok(shares) => {
                    for share in shares {
                        self.recover_share(participant.as_ref(), share, scope, &mut recovered).await?;
                    }
                }
                Err(error) => recovered.away.push((participant.name().to_owned(), error)),
            }
        }
        for (id, error) in &recovered.unreadable {
            report(scope.guard(), id, "unreadable", format!("the journal record cannot be read: {error}"));
        }
        Ok(recovered)
    }

    /// Asks all participants at once for their shares, and returns the answers in the order of the participants.
    ///
    /// With a guard, each participant first learns its fence, and lists only the shares of its lock.
    async fn list_shares(&self, guard: Option<&Guard>) -> Vec<Result<Vec<Share>>> {
        let lock = guard.map(Guard::name);
        let mut calls: Vec<BoxFuture<'_, _>> = Vec::new();
        for participant in &self.participants {
            let list = move || async move {
                if let Some(guard) = guard {
                    participant.learn_fence(guard.name(), guard.fence()).await?;
                }
                participant.list(lock).await
            };
            calls.push(Box::pin(retry(&self.env, self.timeout, list)));
        }
        join_all(calls).await
    }

    /// Compares a participant's share of a transaction with the journal, whose unfinished records are settled already.
    async fn recover_share(
        &self,
        participant: &dyn Participant,
        Share { branch, state }: Share,
        scope: Scope<'_>,
        recovered: &mut Recovered,
    ) -> Result<()> {
        let find = || self.find(branch.id).boxed();
        let record = match retry(&self.env, self.timeout, find).await {
            Ok(found) => found.map(|snapshot| snapshot.record),
            // The record is damaged, or a later version has written it.
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Unsupported) => {
                let id = branch.id.to_string();
                let is_listed = recovered.unreadable.iter().any(|(listed, _)| *listed == id);
                let no_record = None;
                if scope.includes(&branch, no_record) && !is_listed {
                    recovered.unreadable.push((id, error));
                }
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if !scope.includes(&branch, record.as_ref()) {
            return Ok(());
        }
        let name = participant.name();
        // A share without a record stays as it is. It may belong to another journal, whose recovery will ask for it.
        let Some(record) = record else {
            if state == ShareState::Staged {
                recovered.orphans.push((name.to_owned(), branch));
            }
            return Ok(());
        };
        if !record.done {
            return Ok(());
        }
        match state {
            // The work is staged although the transaction is done. The participant was restored from a backup, for example.
            ShareState::Staged => {
                let Some(location) = record.participants.get(name) else { return Ok(()) };
                let Some(decision) = record.decision else { return Ok(()) };
                let told = self.tell(name, location, &branch, decision).await;
                if let Err(error) = told {
                    recovered.away.push((name.to_owned(), error));
                }
            }
            // A coordinator died before it could tell the participant to forget. If this call fails, the next recovery repeats it.
            ShareState::Committed | ShareState::RolledBack => {
                let _ = limited(&self.env, participant.forget(&branch)).await;
            }
        }
        Ok(())
    }

    /// Returns the final outcome of a transaction, and settles it if necessary. If it is not decided yet, this rolls it
    /// back.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Missing`] if the journal has no record: the transaction never began, or it ended before the
    /// [retention](Self::retention). Other kinds if the journal failed.
    ///
    /// # Cancel safety
    ///
    /// The transaction may be settled or not. Call it again.
    pub async fn resolve(&self, id: TransactionId) -> Result<TransactionOutcome> {
        let no_guard = None;
        match self.settle(id, no_guard).await? {
            TransactionOutcome::Unknown { error, .. } => Err(error),
            outcome => Ok(outcome),
        }
    }

    /// Settles a transaction, and reports its outcome: as an event of the guard's client if the guard has the transaction's lock,
    /// otherwise in the log.
    pub(super) async fn settle(&self, id: TransactionId, guard: Option<&Guard>) -> Result<TransactionOutcome> {
        let missing = || {
            let journal = self.journal.location();
            let message = format!("{journal} has no record of the transaction {id}: it never began, or ended long ago");
            Error::new(ErrorKind::Missing, message)
        };
        let find = || self.find(id).boxed();
        let snapshot = retry(&self.env, self.timeout, find).await?.ok_or_else(missing)?;
        let guard_of_its_lock = guard.filter(|guard| guard.name() == snapshot.record.branch.lock);
        let outcome = match self.roll_back_if_undecided(snapshot).await {
            Ok(Some(decided)) => self.carry_out(decided).await,
            Ok(None) => return Err(missing()),
            Err(error) => TransactionOutcome::Unknown { id, error },
        };
        outcome.report(guard_of_its_lock, "recovered: ");
        Ok(outcome)
    }

    /// Decides to roll a transaction back, unless it is decided. Returns the decided record, or `None` if the record is gone.
    async fn roll_back_if_undecided(&self, snapshot: Snapshot) -> Result<Option<Snapshot>> {
        if snapshot.record.decision.is_some() {
            return Ok(Some(snapshot));
        }
        let reason_to_roll_back = || Some(Error::new(ErrorKind::RolledBack, "recovered before it was decided"));
        self.decide(snapshot, reason_to_roll_back).await
    }

    /// Deletes the record of a finished transaction before its time, for example after somebody has looked at its
    /// heuristics.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the transaction is not finished, [`ErrorKind::Missing`] if there is no record,
    /// otherwise the journal's.
    ///
    /// # Cancel safety
    ///
    /// It may be deleted or not. Call it again.
    pub async fn remove(&self, id: TransactionId) -> Result<()> {
        let Some(snapshot) = limited(&self.env, self.find(id)).await? else {
            return Err(Error::new(ErrorKind::Missing, format!("there is no record of the transaction {id}")));
        };
        if !snapshot.record.done {
            return Err(invalid(format!(
                "the transaction {id} is not finished at every participant: recover it first"
            )));
        }
        let entry_id = id.to_string();
        limited(&self.env, self.journal.forget(&entry_id, snapshot.version)).await?;
        Ok(())
    }
}
