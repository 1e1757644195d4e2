//! Recovery: settling the transactions that other coordinators have left unfinished.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use tenure::{Error, ErrorKind, Guard, Result};

use super::record::{Records, TransactionRecord};
use super::settle::{Snapshot, Told};
use super::{Coordinator, Recovered, TransactionOutcome};
use crate::journal::{Entry, SAGA_PREFIX, unexplained_conflict};
use crate::participant::{Branch, Participant, Share, ShareState};
use crate::report::report_event;
use crate::retry::{retry, retry_with_limit, with_call_timeout};
use crate::running::Running;
use crate::{TransactionId, invalid, micros};

/// The transactions that a recovery settles.
#[derive(Clone, Copy)]
enum Scope<'a> {
    /// Those that were left unfinished under the lock that this guard holds.
    LockOf(&'a Guard),
    /// Those of any lock that started no later than this, in microseconds since the Unix epoch.
    BegunBy(u64),
}

impl<'a> Scope<'a> {
    fn guard(self) -> Option<&'a Guard> {
        match self {
            Self::LockOf(guard) => Some(guard),
            Self::BegunBy(_) => None,
        }
    }

    /// `record` is `None` if the transaction has no readable record.
    fn includes(self, branch: &Branch, record: Option<&TransactionRecord>) -> bool {
        match self {
            Self::LockOf(guard) => {
                if branch.lock != guard.name() {
                    return false;
                }
                // A hold keeps its token when it's handed to another process, so that process may have left a
                // transaction with our own token. Include it, unless this process is running it right now.
                if branch.fence == guard.fence() {
                    let is_running_here = Running::is_marked(guard, branch.id.to_string());
                    return !is_running_here;
                }
                branch.fence < guard.fence()
            }
            Self::BegunBy(time) => match record {
                Some(record) => record.since <= time,
                // Without a record, the age of the transaction is unknown, so it is included.
                None => true,
            },
        }
    }

    /// An unreadable entry is only excluded if we're recovering one lock and the entry names another.
    fn may_include_unreadable(self, entry: &Entry) -> bool {
        match (self.guard(), entry.lock()) {
            (Some(guard), Some(lock_of_entry)) => guard.name() == lock_of_entry,
            _ => true,
        }
    }
}

impl Coordinator {
    /// Settles the transactions that earlier holders of this lock left unfinished.
    ///
    /// From then on, the participants reject transactions from those holders. Call this once per hold, before you use
    /// the data that the lock protects.
    ///
    /// # Errors
    ///
    /// Fails if the journal can't be read. An unavailable participant, or a record that the journal doesn't allow this
    /// user to close, is reported in the returned [`Recovered`] instead.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, some transactions may already be settled. Call this again to settle the rest.
    pub async fn recover(&self, guard: &Guard) -> Result<Recovered> {
        self.recover_in(Scope::LockOf(guard)).await
    }

    /// Settles every transaction that started more than `age` ago, under any lock.
    ///
    /// This is intended for operators. It also rolls back a transaction that is still running, unless that transaction
    /// has already been decided.
    ///
    /// # Errors
    ///
    /// The same as for [`recover`](Self::recover).
    ///
    /// # Cancel safety
    ///
    /// The same as for [`recover`](Self::recover).
    pub async fn recover_older(&self, age: Duration) -> Result<Recovered> {
        let time = self.env.wall().saturating_sub(micros(age));
        self.recover_in(Scope::BegunBy(time)).await
    }

    /// Settles the journal's unfinished records, then reconciles the participants' shares with the journal.
    async fn recover_in(&self, scope: Scope<'_>) -> Result<Recovered> {
        let mut recovered = Recovered::default();
        // List the shares before reading the journal. A coordinator writes its record before staging any work, so every
        // listed share's record has been written by the time we read.
        let shares_per_participant = self.announce_fence_and_list_shares(scope.guard()).await;
        // Unfinished records never have an expiry, so all of them are among these entries.
        let entries = retry(&self.env, self.timeout, || self.journal.unsettled_except(SAGA_PREFIX)).await?;
        let records = Records::read(&entries);

        for (entry, error) in records.unreadable {
            if scope.may_include_unreadable(entry) {
                recovered.unreadable.push((entry.id.clone(), error));
            }
        }

        for record in &records.readable {
            if !scope.includes(&record.branch, Some(record)) {
                continue;
            }
            recovered.note_heuristics(record.branch.id, &record.heuristics);
            // A record with a heuristic decision is kept for an operator and never expires, so `unsettled` can return
            // one that is done.
            if record.done {
                continue;
            }

            match self.settle(record.branch.id, scope.guard()).await {
                Ok(Told { outcome, denial }) => {
                    if let Some(error) = denial {
                        recovered.unclosed.push((outcome.id(), error));
                    }
                    if let TransactionOutcome::Committed { id, heuristics, .. }
                    | TransactionOutcome::RolledBack { id, heuristics, .. } = &outcome
                    {
                        recovered.note_heuristics(*id, heuristics);
                    }
                    recovered.outcomes.push(outcome);
                }
                // The record is gone, so someone else settled the transaction in the meantime.
                Err(error) if error.kind() == ErrorKind::Missing => {}
                Err(error) => return Err(error),
            }
        }

        for (participant, listed) in self.participants.iter().zip(shares_per_participant) {
            match listed {
                Ok(shares) => {
                    for share in shares {
                        self.reconcile_share(participant.as_ref(), share, scope, &mut recovered).await?;
                    }
                }
                Err(error) => recovered.away.push((participant.name().to_owned(), error)),
            }
        }

        for (id, error) in &recovered.unreadable {
            report_event(scope.guard(), id, "unreadable", format!("the journal record cannot be read: {error}"));
        }
        Ok(recovered)
    }

    /// Lists the shares of all participants concurrently, and returns the results in participant order.
    ///
    /// With a guard, each participant first stores its token, so that it rejects prepares from earlier holds, and only
    /// lists that lock's shares. Without one, it lists the shares of all locks.
    async fn announce_fence_and_list_shares(&self, guard: Option<&Guard>) -> Vec<Result<Vec<Share>>> {
        let lock = guard.map(Guard::name);
        // Listing all locks takes many round trips, and a retry would start over.
        let call_limit = if lock.is_some() { self.timeout / 2 } else { self.timeout.saturating_mul(6) };

        let mut calls: Vec<BoxFuture<'_, _>> = Vec::new();
        for participant in &self.participants {
            let list = move || async move {
                if let Some(guard) = guard {
                    participant.learn_fence(guard.name(), guard.fence()).await?;
                }
                participant.list(lock).await
            };
            calls.push(Box::pin(retry_with_limit(&self.env, self.timeout, call_limit, list)));
        }
        join_all(calls).await
    }

    /// Reconciles one share with its transaction's record, once the unfinished records have been settled.
    /// - An unreadable record, or a staged share without a record, is reported in `recovered`.
    /// - If the record is done but the share is still staged, the decision is resent.
    /// - If both are done, the participant may forget the share.
    async fn reconcile_share(
        &self,
        participant: &dyn Participant,
        Share { branch, state }: Share,
        scope: Scope<'_>,
        recovered: &mut Recovered,
    ) -> Result<()> {
        let find = || self.load_record(branch.id).boxed();
        let record = match retry(&self.env, self.timeout, find).await {
            Ok(found) => found.map(|snapshot| snapshot.record),
            // The record is corrupt, or was written by a later version of this crate.
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Unsupported) => {
                let id = branch.id.to_string();
                let is_already_noted = recovered.unreadable.iter().any(|(noted_id, _)| *noted_id == id);
                let no_record = None;
                if scope.includes(&branch, no_record) && !is_already_noted {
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
        // A share without a record is not touched, because its record may be in another journal.
        let Some(record) = record else {
            if state == ShareState::Staged {
                recovered.orphans.push((name.to_owned(), branch));
            }
            return Ok(());
        };
        // `recover_in` has just tried to settle the records that are not done.
        if !record.done {
            return Ok(());
        }

        match state {
            // The list is older than this outcome.
            ShareState::Staged if recovered.outcomes.iter().any(|outcome| outcome.id() == branch.id) => {}
            // Still staged although the transaction is done, for example after a restore from backup.
            ShareState::Staged => {
                // The decision can be repeated only if the record names this participant and has a decision.
                let Some(location) = record.participants.get(name) else { return Ok(()) };
                let Some(decision) = record.decision else { return Ok(()) };
                let told = self.tell_decision(name, location, &record, decision).await;
                if let Err(error) = told
                    && !self.was_settled_meanwhile(participant, &branch).await
                {
                    recovered.away.push((name.to_owned(), error));
                }
            }
            // The share's coordinator never told the participant to forget it. Errors are ignored, because the next
            // recovery retries.
            ShareState::Committed | ShareState::RolledBack => {
                let _ = with_call_timeout(&self.env, participant.forget(&branch)).await;
            }
        }
        Ok(())
    }

    /// Lists the shares again to check whether this one is no longer staged. The application may have settled and
    /// forgotten it since the first listing, which a participant can't always distinguish from lost work.
    async fn was_settled_meanwhile(&self, participant: &dyn Participant, branch: &Branch) -> bool {
        let Ok(shares) = with_call_timeout(&self.env, participant.list(Some(&branch.lock))).await else { return false };
        !shares.iter().any(|share| share.branch.id == branch.id && share.state == ShareState::Staged)
    }

    /// Returns the final outcome of a transaction, settling it first if necessary.
    ///
    /// A transaction that hasn't been decided yet is rolled back.
    ///
    /// # Errors
    ///
    /// * [`ErrorKind::Missing`] if the journal has no record of the transaction. Either it never started, or its
    ///   [retention period](Self::retention) has passed.
    /// * [`ErrorKind::Denied`] if the journal doesn't allow this user to close the record. The message includes the
    ///   outcome.
    /// * Other kinds if the journal fails.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the transaction may or may not be settled. Call this again.
    pub async fn resolve(&self, id: TransactionId) -> Result<TransactionOutcome> {
        let no_guard = None;
        match self.settle(id, no_guard).await? {
            Told { outcome: TransactionOutcome::Unknown { error, .. }, .. } => Err(error),
            Told { outcome, denial: Some(error) } => Err(unclosed_error(&outcome, error)),
            Told { outcome, denial: None } => Ok(outcome),
        }
    }

    /// Rolls a transaction back if it's undecided, sends the decision to its participants, and reports the outcome.
    ///
    /// The report is an event on `guard`'s client if `guard` holds the transaction's lock, and a log line otherwise.
    pub(super) async fn settle(&self, id: TransactionId, guard: Option<&Guard>) -> Result<Told> {
        let missing = || {
            let journal = self.journal.location();
            let message =
                format!("{journal} has no record of the transaction {id}: it never started, or ended long ago");
            Error::new(ErrorKind::Missing, message)
        };
        let find = || self.load_record(id).boxed();
        let snapshot = retry(&self.env, self.timeout, find).await?.ok_or_else(missing)?;

        let guard_of_its_lock = guard.filter(|guard| guard.name() == snapshot.record.branch.lock);
        let told = match self.roll_back_if_undecided(snapshot).await {
            Ok(Some(decided)) => self.tell_all_and_finish(decided).await,
            // The record was deleted after it was read.
            Ok(None) => return Err(missing()),
            Err(error) => Told { outcome: TransactionOutcome::Unknown { id, error }, denial: None },
        };
        told.outcome.report_as_recovered(guard_of_its_lock);
        Ok(told)
    }

    /// Returns the decided record, or `None` if the record is gone.
    async fn roll_back_if_undecided(&self, snapshot: Snapshot) -> Result<Option<Snapshot>> {
        if snapshot.record.decision.is_some() {
            return Ok(Some(snapshot));
        }
        let reason_to_roll_back = || Some(Error::new(ErrorKind::RolledBack, "recovered before it was decided"));
        self.decide(snapshot, reason_to_roll_back).await
    }

    /// Deletes the record of a finished transaction without waiting for its [retention period](Self::retention) to
    /// pass.
    ///
    /// A record never expires if it has [heuristics](TransactionRecord::heuristics), meaning that a participant didn't
    /// follow the decision. Use this method to delete such a record once someone has looked into it.
    ///
    /// # Errors
    ///
    /// * [`ErrorKind::Invalid`] if the transaction isn't finished.
    /// * [`ErrorKind::Missing`] if there is no record.
    /// * [`ErrorKind::Unavailable`] if a coordinator changed the record concurrently.
    /// * [`ErrorKind::Denied`] if the journal ignores the deletion.
    /// * Any error from the journal.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the record may or may not be deleted. Call this again.
    pub async fn remove(&self, id: TransactionId) -> Result<()> {
        let Some(snapshot) = with_call_timeout(&self.env, self.load_record(id)).await? else {
            return Err(Error::new(ErrorKind::Missing, format!("there is no record of the transaction {id}")));
        };
        if !snapshot.record.done {
            return Err(invalid(format!(
                "the transaction {id} is not finished at every participant: recover it first"
            )));
        }

        let entry_id = id.to_string();
        let is_deleted = with_call_timeout(&self.env, self.journal.forget(&entry_id, snapshot.version)).await?;
        if is_deleted {
            return Ok(());
        }

        match with_call_timeout(&self.env, self.journal.load(&entry_id)).await? {
            // Someone else already deleted it.
            None => Ok(()),
            Some(found) if found.version == snapshot.version => {
                let error = unexplained_conflict(&*self.journal, &entry_id);
                Err(Error::new(error.kind(), format!("the record was not deleted: {error}")))
            }
            Some(_) => {
                let message = format!(
                    "the record of {id} was not deleted, because a coordinator has just changed it. Check it again"
                );
                Err(Error::new(ErrorKind::Unavailable, message))
            }
        }
    }

    /// Settles work that's still staged although its record is done, as after restoring a participant's backup.
    ///
    /// Returns the participants that failed, each with its error.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, only some participants may have applied the decision. It's safe to call this again.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    pub async fn repeat_decision(&self, record: &TransactionRecord) -> Vec<(String, Error)> {
        let mut failures = Vec::new();
        for participant in &self.participants {
            let repeat = async {
                let shares = participant.list(Some(&record.branch.lock)).await?;
                let is_staged =
                    shares.iter().any(|share| share.branch == record.branch && share.state == ShareState::Staged);
                if is_staged && let Some(decision) = record.decision {
                    let site = record.sites.get(participant.name()).cloned().unwrap_or_default();
                    participant.settle_at(&site, &record.branch, decision).await?;
                }
                Ok(())
            };
            if let Err(error) = repeat.await {
                failures.push((participant.name().to_owned(), error));
            }
        }
        failures
    }
}

fn unclosed_error(outcome: &TransactionOutcome, denial: Error) -> Error {
    let mut message = format!("the transaction {} is {}", outcome.id(), outcome.event_message());
    if let TransactionOutcome::Committed { heuristics, .. } | TransactionOutcome::RolledBack { heuristics, .. } =
        outcome
    {
        for (name, action) in heuristics {
            message += &format!("; but {name} has {action}");
        }
    }
    Error::with_source(ErrorKind::Denied, format!("{message}. Its record stays unfinished: {denial}"), denial)
}
