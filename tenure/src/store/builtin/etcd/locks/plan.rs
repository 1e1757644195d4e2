//! What an operation changes in a lock, and the transaction that writes this if what it relied on is still true.

use std::time::Duration;

use etcd_client::{Compare, CompareOp, KeyValue, PutOptions, Txn, TxnOp};

use super::stored::{Keys, LeaseTime, Lock, STEP, part, seconds};
use crate::record::{
    Entry, Inbox, Micros, Notification, NotificationKind, Op, Outcome, Record, Reply, RequestId, micros,
};

/// How many waiters a transaction grants the lock to. It must have less than 128 changes.
pub(super) const MAX_GRANTS: usize = 50;
/// The id of no request.
pub(super) const NOBODY: RequestId = RequestId::new(u128::MAX);

/// Whether the operation only asks how a hold stands. `resume` does that with the shortest renewal.
pub(super) fn only_reads(op: &Op) -> bool {
    matches!(op, Op::Renew(op) if micros(op.ttl) <= 1)
}

/// What a write relies on, besides the keys that it changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Basis {
    /// The lock's clock is unchanged. Each change of the holders writes it, also in other locks with the same clock.
    Clock,
    /// None of the lock's keys was written. This does not show a holder that came and went. So it is only enough for grants to
    /// waiters that nobody can overtake.
    Folder,
    /// The lock was not read. It has no keys, and its clock is early enough.
    Free,
    /// This waiter is still in the lock. The operation grants nothing.
    Behind(RequestId),
    /// Nothing, so that no other client can make it fail. The operation grants nothing.
    Nothing,
}

pub(super) struct Plan<'a> {
    lock: &'a Lock,
    pub(super) id: RequestId,
    basis: Basis,
    /// The record afterwards.
    record: Record,
    pub(super) reply: Reply,
    /// How long the request's key has to stay from now on. Zero: it needs no new lease.
    pub(crate) ttl: Micros,
    only_reads: bool,
    /// The lease that the key has lasts long enough.
    keeps_lease: bool,
    /// The request holds the lock, or its new lease is so long that a later hold would stay on it.
    may_carry_hold: bool,
    pub(super) grants: Vec<Notification>,
    pub(super) wanted: Option<Notification>,
}

impl<'a> Plan<'a> {
    pub(crate) fn new(lock: &'a Lock, op: &Op, basis: Basis, inbox: &Inbox) -> Self {
        let (id, mut record) = (op.id(), lock.record.clone());
        if matches!(basis, Basis::Behind(_) | Basis::Nothing) {
            block(&mut record, op, lock.now);
        }
        let (reply, mut grants) = record.apply(op, lock.now, inbox);
        let wanted = grants.pop_if(|last| last.kind == NotificationKind::Wanted).filter(|one| one.id != NOBODY);
        grants.truncate(MAX_GRANTS);
        let ttl = match (op, reply.outcome) {
            (Op::Acquire(op), Outcome::Held { .. }) => op.ttl,
            (Op::Acquire(op), Outcome::Busy { .. }) => op.queue_ttl,
            (Op::Renew(op), Outcome::Held { .. }) => op.ttl,
            (Op::Release(op), _) => op.tombstone,
            _ => Duration::ZERO,
        };
        let ttl = match lock.requests.get(&id) {
            // A tombstone may last too long, which harms nobody and saves a round trip.
            Some(own) if matches!(op, Op::Release(_)) && !ttl.is_zero() => micros(ttl).max(own.ttl),
            _ => micros(ttl),
        };
        let is_holder = lock.entry(id).is_some_and(|own| own.fence > 0);
        // When a waiter confirms its grant, it gets a new lease, unless the one that it has is longer.
        let outlasts_hold = matches!(op, Op::Acquire(op) if seconds(ttl) > seconds(micros(op.ttl)));
        let may_carry_hold = is_holder || outlasts_hold;
        Self {
            lock,
            id,
            basis,
            record,
            reply,
            ttl,
            only_reads: only_reads(op),
            keeps_lease: false,
            may_carry_hold,
            grants,
            wanted,
        }
    }

    /// The request's lease, if a new one might end sooner. Only etcd knows that: pass its answer to [`compare`](Self::compare).
    pub(super) fn doubtful_lease(&self) -> Option<i64> {
        let own = self.lock.requests.get(&self.id).filter(|own| self.ttl > 0 && own.lease != 0)?;
        (self.only_reads || seconds(self.ttl) < seconds(own.ttl)).then_some(own.lease)
    }

    /// Keeps the request's lease if that lasts for the ttl. Otherwise a new one ends no sooner, because both count whole seconds.
    /// The reply promises only what etcd is certain to keep, even if the clients' clocks are wrong.
    pub(super) fn compare(&mut self, lease: LeaseTime) {
        let Self { lock, id, record, ttl, .. } = self;
        let mut entries = record.holders.iter_mut().chain(&mut record.queue);
        let (Some(entry), Some(own)) = (entries.find(|entry| entry.id == *id), lock.requests.get(id)) else { return };
        self.keeps_lease = self.only_reads || *ttl <= lease.left;
        let until = if self.keeps_lease {
            // The lease is longer than the term by what etcd has rounded up. The clocks only decide within that.
            let least = lease.left.saturating_sub(lease.whole.saturating_sub(own.ttl));
            lock.now + (entry.until - lock.now).clamp(least, lease.left).min(own.ttl).max(*ttl)
        } else {
            entry.until = lock.now + *ttl;
            entry.until
        };
        if let Outcome::Held { until: promised, .. } = &mut self.reply.outcome {
            *promised = until;
        }
    }

    pub(super) fn needs_lease(&self) -> bool {
        self.ttl > 0 && !self.keeps_lease
    }

    /// The lease that the request has before the plan is written.
    fn lease_before(&self) -> Option<i64> {
        self.lock.requests.get(&self.id).map(|own| own.lease)
    }

    /// The lease that the request no longer needs once the plan is written.
    pub(super) fn old_lease(&self) -> Option<i64> {
        self.lease_before().filter(|_| self.needs_lease() || self.deletes_key())
    }

    pub(super) fn deletes_key(&self) -> bool {
        self.lock.requests.contains_key(&self.id) && part(&self.record, self.id, 0).is_none()
    }

    /// Whether a late copy of the refused transaction could still put a hold on the new lease, which must then be left to expire.
    /// `own` is the request's key at the refusal. No copy is written over a key that has changed.
    pub(super) fn late_copy_may_move_hold(&self, own: Option<&KeyValue>) -> bool {
        let expected = self.lock.requests.get(&self.id).map(|own| own.revision);
        self.may_carry_hold && own.map(KeyValue::mod_revision) == expected
    }

    /// The lock after the plan was written at that revision, if it has granted a lock without any keys.
    pub(super) fn taken_alone(&self, revision: i64, lease: i64) -> Option<Lock> {
        let is_alone = self.lock.count == 0 && matches!(self.reply.outcome, Outcome::Held { .. });
        is_alone.then(|| Lock::alone(self.record.clone(), self.lock.now, revision, lease, self.ttl))
    }

    /// The request's entry afterwards.
    fn entry(&self) -> Option<&Entry> {
        self.record.holders.iter().chain(&self.record.queue).find(|entry| entry.id == self.id)
    }

    /// `None` if there is nothing to write. `lease` is a new one for [`ttl`](Self::ttl).
    pub(crate) fn transaction(&self, prefix: &str, keys: &Keys, lease: Option<i64>) -> Option<Txn> {
        let Self { lock, id, record, .. } = self;
        let unchanged = |id: RequestId| {
            let revision = lock.requests.get(&id).map_or(0, |request| request.revision);
            Compare::mod_revision(keys.request(id), CompareOp::Equal, revision)
        };
        // Another request's lease ends each time that it asks or renews. That must not make this write fail.
        let own_lease = lease.or(self.lease_before());
        let notify = |one: &Notification, their_lease| match own_lease {
            Some(lease) => deposit(prefix, one, lease),
            None => TxnOp::txn(Txn::new().when([unchanged(one.id)]).and_then([deposit(prefix, one, their_lease)])),
        };
        let (mut conditions, mut changes) = (vec![unchanged(*id)], Vec::new());
        let same_lease = || Some(PutOptions::new().with_ignore_lease());
        let ttl = lock.requests.get(id).filter(|_| self.keeps_lease).map_or(self.ttl, |own| own.ttl);
        match (part(record, *id, ttl), lease) {
            (Some(part), Some(lease)) => {
                changes.push(TxnOp::put(keys.request(*id), part, Some(PutOptions::new().with_lease(lease))))
            }
            (Some(part), None) if self.keeps_lease && self.entry() != lock.entry(*id) => {
                changes.push(TxnOp::put(keys.request(*id), part, same_lease()))
            }
            (None, _) if lock.requests.contains_key(id) => changes.push(TxnOp::delete(keys.request(*id), None)),
            _ => {}
        }
        for grant in &self.grants {
            let Some(request) = lock.requests.get(&grant.id) else { continue };
            changes.extend(
                part(record, grant.id, request.ttl).map(|part| TxnOp::put(keys.request(grant.id), part, same_lease())),
            );
            changes.push(notify(grant, request.lease));
            conditions.push(Compare::create_revision(keys.request(grant.id), CompareOp::Equal, request.created));
        }
        if let Some(wanted) = &self.wanted
            && let Some(holder) = lock.requests.get(&wanted.id)
        {
            changes.push(notify(wanted, holder.lease));
        }
        if changes.is_empty() {
            return None;
        }
        self.guard(keys, &mut conditions, &mut changes);
        Some(Txn::new().when(conditions).and_then(changes))
    }

    /// Adds the conditions of the basis, and writes the clock if others have to notice the change.
    fn guard(&self, keys: &Keys, conditions: &mut Vec<Compare>, changes: &mut Vec<TxnOp>) {
        let Self { lock, record, .. } = self;
        let own = self.entry();
        // A waiter has zero as its fence.
        let [before, after] = [lock.entry(self.id), own].map(|entry| entry.map(|entry| entry.fence));
        if self.grants.is_empty() && before == after {
            return;
        }
        let changes_holders = !self.grants.is_empty() || before.unwrap_or(0) != after.unwrap_or(0);
        let folder = &*keys.folder;
        match self.basis {
            Basis::Clock => {
                conditions.push(Compare::mod_revision(&*keys.clock, CompareOp::Equal, lock.clock));
                // A new waiter must not be overtaken or overlooked. Behind other waiters it makes no difference.
                if record.queue.is_empty() || (before.is_none() && own.is_some_and(|own| own.owner.is_some())) {
                    conditions.push(Compare::create_revision(folder, CompareOp::Less, lock.revision + 1).with_prefix());
                }
            }
            Basis::Free => {
                // etcd compares text, so a wrong clock must not have fewer digits. Without the key, the condition fails.
                conditions.push(Compare::value(&*keys.clock, CompareOp::Less, format!("{:016}", lock.now - STEP + 1)));
                conditions.push(Compare::create_revision(folder, CompareOp::Equal, 0).with_prefix());
            }
            Basis::Folder => {
                conditions.push(Compare::mod_revision(folder, CompareOp::Less, lock.revision + 1).with_prefix())
            }
            Basis::Behind(waiter) => {
                conditions.push(Compare::create_revision(keys.request(waiter), CompareOp::Greater, 0))
            }
            Basis::Nothing => {}
        }
        // A tombstone keeps the waiter's key, so a grant that is under way would overwrite it.
        let leaves_tombstone = after.is_none() && self.ttl > 0;
        // A waiter that leaves an empty queue may have been the only reason for another one to join it.
        if changes_holders || leaves_tombstone || record.queue.is_empty() {
            // Times have the same number of digits. A later one stays, but gets a new revision.
            let (clock, time) = (&*keys.clock, record.fence.max(lock.now).to_string());
            let raise = Txn::new()
                .when([Compare::value(clock, CompareOp::Greater, &*time)])
                .and_then([TxnOp::put(clock, "", Some(PutOptions::new().with_ignore_value()))])
                .or_else([TxnOp::put(clock, &*time, None)]);
            changes.push(if matches!(self.basis, Basis::Clock | Basis::Free) {
                TxnOp::put(clock, time, None)
            } else {
                TxnOp::txn(raise)
            });
        }
    }
}

/// Adds a holder of all permits, which is never stored. So the rule grants nothing.
fn block(record: &mut Record, op: &Op, now: Micros) {
    if let (true, Op::Acquire(acquire)) = (record.is_empty(), op) {
        record.limit = acquire.permits.limit();
    }
    let (permits, inbox, meta) = (record.limit, "".into(), Default::default());
    record.holders.push(Entry {
        id: NOBODY,
        owner: None,
        permits,
        since: now,
        until: now + 60_000_000,
        fence: 0,
        inbox,
        meta,
    });
}

/// Puts a notification into its inbox, until the lease ends.
pub(crate) fn deposit(prefix: &str, notification: &Notification, lease: i64) -> TxnOp {
    let text = notification.to_string();
    TxnOp::put(format!("{prefix}/inbox/{}/{text}", notification.inbox), text, Some(PutOptions::new().with_lease(lease)))
}
