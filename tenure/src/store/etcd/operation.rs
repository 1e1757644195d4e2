//! One operation on a lock, from the first read to the reply.
//!
//! It reads the lock, applies the rule, and writes if nobody has changed the holders meanwhile. A slow client would lose that race for
//! ever. So after one conflict it writes only its own key, which cannot conflict: it renews, leaves, or joins the queue. Whoever wins the
//! next race grants the lock to the waiters in their order, and so works for the slow client too.
//!
//! In a crowd most operations read only a sample. If it shows a waiter ahead, that waiter looks after the grants.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::TxnOp;

use super::connection::Connection;
use super::lock::{Keys, Lock, found};
use super::plan::{Basis, MAX_GRANTS, NOBODY, Plan};
use crate::base::backoff::Backoff;
use crate::base::env::{Env, spawn};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Acquire, Inbox, Micros, Op, Outcome, Record, Refusal, Release, Reply, RequestId};

/// How long a request that only tries stays in the queue, if its client dies there. No lease of etcd is shorter.
const TRY_TTL: Duration = Duration::from_secs(2);
/// How long a reply waits for grants to others. The process may end as soon as it has the reply.
const GRANTS_WAIT: Duration = Duration::from_millis(100);

pub(super) struct Operation<'a> {
    connection: &'a Arc<Connection>,
    inbox: &'a Inbox,
    key: &'a Key,
    keys: Keys,
    /// The ttl and the lease of a write that had a conflict. The next attempt uses it.
    spare: Option<(Micros, i64)>,
    /// It has joined the queue after a conflict.
    has_joined: bool,
}

impl<'a> Operation<'a> {
    pub(super) fn new(connection: &'a Arc<Connection>, inbox: &'a Inbox, key: &'a Key) -> Self {
        Self { connection, inbox, key, keys: Keys::new(&connection.prefix, key), spare: None, has_joined: false }
    }

    pub(super) async fn apply(mut self, op: &Op) -> Result<Reply> {
        if let Some(reply) = self.first_attempt(op).await? {
            return Ok(reply);
        }
        let (env, mut backoff) = (Env::system(), Backoff::default());
        loop {
            match self.after_conflict(op, backoff.failures).await {
                Ok(Some(reply)) => return Ok(reply),
                Ok(None) => env.sleep(backoff.failed(&env) / 8).await,
                // The client has to release what may be in the queue.
                Err(error) if self.has_joined => {
                    return Err(Error::with_source(ErrorKind::NoReply, error.to_string(), error));
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// `None` after a conflict.
    async fn first_attempt(&mut self, op: &Op) -> Result<Option<Reply>> {
        let (mut lock, mut basis) = (self.load(self.keys.sample(op.id())).await?, Basis::Clock);
        if !lock.is_whole {
            let shares = lock.entry(op.id()).is_some_and(|own| own.fence > 0 && own.permits < lock.record.limit);
            match waiter_ahead(&lock, op) {
                // Many readers confirm their grants at once. Their first renewal looks for waiters.
                _ if shares && matches!(op, Op::Acquire(_)) => basis = Basis::Nothing,
                Some(waiter) => basis = Basis::Behind(waiter),
                None => lock = self.load(self.keys.read()).await?,
            }
        }
        let mut plan = self.plan(&lock, op, basis);
        if !self.write(&plan).await? {
            return Ok(None);
        }
        if plan.grants.len() == MAX_GRANTS {
            self.grant_waiters().await;
        }
        if let Outcome::Held { waiting: number, .. } | Outcome::Busy { ahead: number, .. } = &mut plan.reply.outcome {
            // From the sample to the whole.
            *number = (*number as usize * lock.count / lock.requests.len().max(1)) as u32;
        }
        Ok(Some(plan.reply))
    }

    /// `None` if it takes another round.
    async fn after_conflict(&mut self, op: &Op, round: u8) -> Result<Option<Reply>> {
        let lock = self.load(self.keys.read()).await?;
        let (own, whole) = (lock.entry(op.id()), self.plan(&lock, op, Basis::Clock).reply);
        let Op::Acquire(acquire) = op else { return self.finish(&lock, op, Basis::Nothing).await };
        let of_owner = || {
            let entries = lock.record.holders.iter().chain(&lock.record.queue);
            entries.filter(|entry| entry.owner.is_some() && entry.owner == acquire.owner)
        };
        // Requests of one owner may have joined at the same time. The later ones leave.
        let place = of_owner().position(|entry| entry.id == acquire.id);
        if self.has_joined && place.is_some_and(|place| place >= acquire.owner_limit as usize) {
            let left = self.finish(&lock, &release(acquire.id), Basis::Nothing).await?;
            return Ok(left.map(|reply| Reply { outcome: Outcome::Refused(Refusal::OwnerLimit), ..reply }));
        }
        let is_reentry = of_owner().any(|entry| entry.fence > 0);
        let basis = match (own, whole.outcome) {
            (Some(own), _) if own.fence > 0 => Basis::Nothing,
            // In the queue it could look like a deadlock.
            _ if is_reentry => Basis::Clock,
            (Some(_), Outcome::Held { .. }) => basis_of_grants(&lock, round),
            (Some(_), Outcome::Busy { ahead: 1.., .. }) if self.has_joined && !acquire.queue_ttl.is_zero() => {
                return Ok(Some(whole));
            }
            (Some(_), _) | (None, Outcome::Refused(_)) => Basis::Nothing,
            (None, Outcome::Busy { .. }) if acquire.queue_ttl.is_zero() => Basis::Nothing,
            (None, _) => {
                let queue_ttl = if acquire.queue_ttl.is_zero() { TRY_TTL.min(acquire.ttl) } else { acquire.queue_ttl };
                let join = self.plan(&lock, &Op::Acquire(Acquire { queue_ttl, ..acquire.clone() }), Basis::Nothing);
                if let Outcome::Refused(_) = join.reply.outcome {
                    return Ok(Some(join.reply));
                }
                self.has_joined |= self.write(&join).await?;
                return Ok(None);
            }
        };
        self.finish(&lock, op, basis).await
    }

    /// Writes the operation, and then the grants that it may have left out.
    async fn finish(&mut self, lock: &Lock, op: &Op, basis: Basis) -> Result<Option<Reply>> {
        let plan = self.plan(lock, op, basis);
        if !self.write(&plan).await? {
            return Ok(None);
        }
        // Only the one that made room does this. A crowd that helped would only conflict.
        let has_left = lock.entry(op.id()).is_some() && (plan.ttl == 0 || matches!(op, Op::Release(_)));
        if has_left || plan.grants.len() == MAX_GRANTS {
            self.grant_waiters().await;
        }
        Ok(Some(plan.reply))
    }

    /// Grants the lock to all waiters that fit. Best effort: they also ask for themselves.
    async fn grant_waiters(&self) {
        let (connection, inbox, key) = (self.connection.clone(), self.inbox.clone(), self.key.clone());
        if let Some(task) = spawn(async move { Operation::new(&connection, &inbox, &key).write_grants().await }) {
            Env::system().timeout(GRANTS_WAIT, task).await;
        }
    }

    async fn write_grants(&mut self) {
        let mut conflicts = 0;
        while conflicts < 2
            && let Ok(lock) = self.load(self.keys.read()).await
        {
            let plan = self.plan(&lock, &release(NOBODY), basis_of_grants(&lock, conflicts));
            match self.write(&plan).await {
                Ok(false) => conflicts += 1,
                Ok(true) if plan.grants.len() == MAX_GRANTS => {}
                _ => return,
            }
        }
    }

    async fn load(&self, requests: Vec<TxnOp>) -> Result<Lock> {
        Lock::new(found(&self.connection.read(requests).await?), Env::system().wall())
    }

    fn plan<'l>(&self, lock: &'l Lock, op: &Op, basis: Basis) -> Plan<'l> {
        let mut plan = Plan::new(lock, op, basis, self.inbox);
        // A holder knows already that an earlier waiter wants the lock.
        if lock.requests.contains_key(&op.id()) && !self.has_joined {
            plan.wanted = None;
        }
        plan
    }

    /// Returns whether there was no conflict.
    async fn write(&mut self, plan: &Plan<'_>) -> Result<bool> {
        let lease = match self.spare.take_if(|(ttl, _)| *ttl == plan.ttl) {
            Some((_, lease)) => Some(lease),
            None if plan.ttl > 0 => Some(self.connection.lease(plan.ttl).await?),
            None => None,
        };
        let Some(transaction) = plan.transaction(&self.connection.prefix, &self.keys, lease) else { return Ok(true) };
        let is_written = self.connection.write(transaction).await?.succeeded();
        let unused = match is_written {
            true => plan.old_lease(),
            false => lease.and_then(|lease| self.spare.replace((plan.ttl, lease))).map(|(_, lease)| lease),
        };
        unused.into_iter().for_each(|lease| self.connection.revoke(lease));
        Ok(is_written)
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        self.spare.iter().for_each(|(_, lease)| self.connection.revoke(*lease));
    }
}

/// The last waiter of a sample that is ahead of the request, if the operation then needs no more than the sample.
fn waiter_ahead(sample: &Lock, op: &Op) -> Option<RequestId> {
    let holds = sample.entry(op.id()).is_some_and(|own| own.fence > 0);
    let is_enough = match op {
        // An owner may hold the lock already, and a request that only tries has no second chance.
        Op::Acquire(op) => {
            holds || (op.owner.is_none() && !op.queue_ttl.is_zero() && sample.count < Record::MAX_REQUESTS)
        }
        Op::Renew(_) => true,
        Op::Release(_) => !holds,
    };
    sample.record.queue.iter().map(|waiter| waiter.id).take_while(|id| *id != op.id()).last().filter(|_| is_enough)
}

/// A busy lock with the same clock defeats one basis, and a crowd of waiters the other. So they take turns.
fn basis_of_grants(lock: &Lock, round: u8) -> Basis {
    // An owner that holds the lock can overtake.
    let is_in_order = lock.record.holders.iter().all(|holder| holder.owner.is_none());
    if round % 2 == 1 && is_in_order { Basis::Folder } else { Basis::Clock }
}

fn release(id: RequestId) -> Op {
    Op::Release(Release { id, tombstone: Duration::ZERO, fence: 0 })
}
