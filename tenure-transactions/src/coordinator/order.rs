//! The order of the transactions under one hold. They have the same fence, so a participant cannot tell which is the later one.
//!
//! The coordinator therefore prepares nothing at a participant while another transaction of the hold is staged there. It waits
//! for those that this process is running, and settles those that were left unfinished.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use futures_util::FutureExt;
use tenure::internals::Mutex;
use tenure::internals::client_address;
use tenure::{Error, ErrorKind, Fence, Guard, Result};
use tokio::sync::OwnedMutexGuard;

use super::{Coordinator, TransactionOutcome};
use crate::TransactionId;
use crate::participant::{Branch, Participant, Share, ShareState};
use crate::retry::retry;

/// The address of a client, a lock, a fence, and the name of a participant.
type Place = (usize, String, Fence, String);

/// The participants at which this process is running a transaction.
static RUNNING: Mutex<BTreeMap<Place, Weak<tokio::sync::Mutex<()>>>> = Mutex::new(BTreeMap::new());

/// Waits for the hold's other transactions at those participants. Later ones wait until the result is dropped.
pub(super) async fn turn(guard: &Guard, participants: BTreeSet<&str>) -> Vec<OwnedMutexGuard<()>> {
    let mut turns = Vec::new();
    // The names are sorted, so two transactions never wait for each other.
    for name in participants {
        let place = (client_address(guard), guard.name().to_owned(), guard.fence(), name.to_owned());
        turns.push(mutex_of(place).lock_owned().await);
    }
    turns
}

fn mutex_of(place: Place) -> Arc<tokio::sync::Mutex<()>> {
    let mut running = RUNNING.lock();
    running.retain(|_, mutex| mutex.strong_count() > 0);
    let mutex = running.get(&place).and_then(Weak::upgrade).unwrap_or_default();
    running.insert(place, Arc::downgrade(&mutex));
    mutex
}

impl Coordinator {
    /// Settles the other transactions that the hold has staged at the participant. It fails if one of them stays staged.
    pub(super) async fn settle_earlier(
        &self,
        participant: &dyn Participant,
        branch: &Branch,
        guard: &Guard,
    ) -> Result<()> {
        let name = participant.name();
        for id in self.staged_beside(participant, branch).await? {
            let cause = match self.settle(id, Some(guard)).await {
                Ok(TransactionOutcome::Committed { pending, .. } | TransactionOutcome::RolledBack { pending, .. }) => {
                    pending.into_iter().find(|(other, _)| other == name).map(|(_, error)| error)
                }
                Ok(TransactionOutcome::Unknown { error, .. }) | Err(error) => Some(error),
            };
            if self.staged_beside(participant, branch).await?.contains(&id) {
                let cause = cause.map(|error| format!(": {error}")).unwrap_or_default();
                let message = format!(
                    "the earlier transaction {id} of this hold is not settled there{cause}. Recover, and begin again"
                );
                return Err(Error::new(ErrorKind::RolledBack, message));
            }
        }
        Ok(())
    }

    async fn staged_beside(&self, participant: &dyn Participant, branch: &Branch) -> Result<Vec<TransactionId>> {
        if !retry(&self.env, self.timeout, || participant.may_have_staged(&branch.lock)).boxed().await? {
            return Ok(Vec::new());
        }
        let shares = retry(&self.env, self.timeout, || participant.list(Some(&branch.lock))).boxed().await?;
        let is_beside = |share: &Share| {
            share.state == ShareState::Staged && share.branch.fence == branch.fence && share.branch.id != branch.id
        };
        Ok(shares.into_iter().filter(is_beside).map(|share| share.branch.id).collect())
    }
}
