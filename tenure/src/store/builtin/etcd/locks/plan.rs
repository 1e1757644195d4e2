//! What an operation changes in a lock, and the transaction that writes this if what it relied on is still true.

use bytes::Bytes;
use etcd_client::{Compare, CompareOp, KeyValue, PutOptions, Txn, TxnOp};

use super::stored::{Keys, LeaseTime, Lock, STEP, seconds, value_of_key};
use crate::record::{
    Entry, Inbox, Micros, Notification, NotificationKind, Op, Outcome, Record, Reply, RequestId, micros,
};

/// How many waiters a transaction grants the lock to. It must have less than 128 changes.
const MAX_GRANTS: usize = 50;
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

/// The role of a request in a lock.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Absent,
    Waiter,
    Holder { fence: u64 },
}

impl Role {
    fn of(entry: Option<&Entry>) -> Self {
        match entry {
            None => Self::Absent,
            Some(Entry { fence: 0, .. }) => Self::Waiter,
            Some(holder) => Self::Holder { fence: holder.fence },
        }
    }

    fn is_holder(self) -> bool {
        matches!(self, Self::Holder { .. })
    }
}

pub(super) struct Plan<'a> {
    /// The lock as it was read.
    lock: &'a Lock,
    /// The request of the operation.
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
    /// The notifications for the other waiters that this plan grants the lock to.
    grants: Vec<Notification>,
    /// The notification for the holder that somebody wants its lock.
    pub(super) wanted: Option<Notification>,
}

impl<'a> Plan<'a> {
    /// Applies the rule to a copy of the lock's record.
    pub(crate) fn new(lock: &'a Lock, op: &Op, basis: Basis, inbox: &Inbox) -> Self {
        let id = op.id();
        let mut record = lock.record.clone();
        if matches!(basis, Basis::Behind(_) | Basis::Nothing) {
            prevent_grants(&mut record, op, lock.now);
        }
        let (reply, mut notifications) = record.apply(op, lock.now, inbox);

        // The rule lists the grants first. It may add a notification for the holder, who may be the one from `prevent_grants`.
        let for_holder = notifications.pop_if(|last| last.kind == NotificationKind::Wanted);
        let wanted = for_holder.filter(|notification| notification.id != NOBODY);
        let mut grants = notifications;
        grants.truncate(MAX_GRANTS);

        let ttl = ttl_of_key(lock, op, reply.outcome);
        // When a waiter confirms its grant, it stays on its lease if that is longer than the hold's ttl.
        let outlasts_hold = matches!(op, Op::Acquire(acquire) if seconds(ttl) > seconds(micros(acquire.ttl)));
        Self {
            lock,
            id,
            basis,
            record,
            reply,
            ttl,
            only_reads: only_reads(op),
            keeps_lease: false,
            may_carry_hold: lock.is_held_by(id) || outlasts_hold,
            grants,
            wanted,
        }
    }

    /// Whether the transaction has as many grants as it can take, so that further waiters may fit.
    pub(super) fn may_leave_out_grants(&self) -> bool {
        self.grants.len() == MAX_GRANTS
    }

    /// The request's lease, if it might outlast a new one. Only etcd knows how much of it is left: pass its answer to
    /// [`keep_or_replace_lease`](Self::keep_or_replace_lease).
    pub(super) fn lease_that_may_last(&self) -> Option<i64> {
        let own = self.lock.requests.get(&self.id)?;
        let has_lease = own.lease != 0;
        let needs_key = self.ttl > 0;
        let may_last = self.only_reads || seconds(self.ttl) < seconds(own.ttl);
        (has_lease && needs_key && may_last).then_some(own.lease)
    }

    /// Keeps the request's lease if that lasts for the ttl. Otherwise a new one ends no sooner, because both count whole seconds.
    /// The reply promises only what etcd is certain to keep, even if the clients' clocks are wrong.
    pub(super) fn keep_or_replace_lease(&mut self, lease: LeaseTime) {
        let Some(own) = self.lock.requests.get(&self.id) else { return };
        let mut entries = self.record.holders.iter_mut().chain(&mut self.record.queue);
        let Some(entry) = entries.find(|entry| entry.id == self.id) else { return };
        let now = self.lock.now;
        self.keeps_lease = self.only_reads || self.ttl <= lease.left;
        let promised = if self.keeps_lease {
            // etcd has rounded the earlier ttl up. So the entry may end before its lease, but only by so much.
            let rounded_up_by = lease.whole.saturating_sub(own.ttl);
            let least_left = lease.left.saturating_sub(rounded_up_by);
            // The clients' clocks may be wrong, so they only decide within these bounds.
            let left_by_clocks = entry.until - now;
            let left = left_by_clocks.clamp(least_left, lease.left);
            // The reply promises no more than the earlier ttl, but at least the ttl of this operation.
            now + left.min(own.ttl).max(self.ttl)
        } else {
            entry.until = now + self.ttl;
            entry.until
        };
        if let Outcome::Held { until, .. } = &mut self.reply.outcome {
            *until = promised;
        }
    }

    pub(super) fn needs_new_lease(&self) -> bool {
        self.ttl > 0 && !self.keeps_lease
    }

    /// The lease that the request has before the plan is written.
    fn lease_before(&self) -> Option<i64> {
        self.lock.requests.get(&self.id).map(|own| own.lease)
    }

    /// The lease that the request no longer needs once the plan is written.
    pub(super) fn old_lease(&self) -> Option<i64> {
        let lease = self.lease_before()?;
        let key_leaves_lease = self.needs_new_lease() || self.deletes_key();
        key_leaves_lease.then_some(lease)
    }

    pub(super) fn deletes_key(&self) -> bool {
        let has_key = self.lock.requests.contains_key(&self.id);
        has_key && value_of_key(&self.record, self.id, self.ttl).is_none()
    }

    /// Whether a late copy of the refused transaction could still put a hold on the new lease, which must then be left to expire.
    /// `own` is the request's key at the refusal. No copy is written over a key that has changed.
    pub(super) fn late_copy_may_move_hold(&self, own: Option<&KeyValue>) -> bool {
        let revision_at_read = self.lock.requests.get(&self.id).map(|request| request.mod_revision);
        let revision_at_refusal = own.map(KeyValue::mod_revision);
        self.may_carry_hold && revision_at_refusal == revision_at_read
    }

    /// The lock after the plan was written at that revision, if it has granted a lock without any keys.
    pub(super) fn taken_alone(&self, revision: i64, lease: i64) -> Option<Lock> {
        let is_alone = self.lock.count == 0 && matches!(self.reply.outcome, Outcome::Held { .. });
        is_alone.then(|| Lock::alone(self.record.clone(), self.lock.now, revision, lease, self.ttl))
    }

    fn entry_before(&self) -> Option<&Entry> {
        self.lock.entry(self.id)
    }

    fn entry_after(&self) -> Option<&Entry> {
        self.record.holders.iter().chain(&self.record.queue).find(|entry| entry.id == self.id)
    }

    /// `None` if there is nothing to write. `new_lease` lasts for [`ttl`](Self::ttl).
    pub(crate) fn transaction(&self, prefix: &str, keys: &Keys, new_lease: Option<i64>) -> Option<Txn> {
        let mut conditions = vec![self.key_is_unchanged(keys, self.id)];
        let mut changes = Vec::new();
        if let Some(change) = self.change_of_own_key(keys, new_lease) {
            changes.push(change);
        }

        // A notification needs a lease. The receiver's lease ends each time that it asks or renews, and a write to an ended lease
        // would make the whole transaction fail.
        let own_lease = new_lease.or(self.lease_before());
        let notify = |notification: &Notification, lease_of_receiver: i64| match own_lease {
            Some(own_lease) => put_into_inbox(prefix, notification, own_lease),
            None => {
                let has_same_lease = self.key_is_unchanged(keys, notification.id);
                let put = put_into_inbox(prefix, notification, lease_of_receiver);
                TxnOp::txn(Txn::new().when([has_same_lease]).and_then([put]))
            }
        };
        for grant in &self.grants {
            let Some(waiter) = self.lock.requests.get(&grant.id) else { continue };
            if let Some(value) = value_of_key(&self.record, grant.id, waiter.ttl) {
                changes.push(put_on_same_lease(keys.request(grant.id), value));
            }
            changes.push(notify(grant, waiter.lease));
            // The waiter may have asked again since the read, but it must not have left.
            conditions.push(Compare::create_revision(keys.request(grant.id), CompareOp::Equal, waiter.create_revision));
        }
        if let Some(wanted) = &self.wanted
            && let Some(holder) = self.lock.requests.get(&wanted.id)
        {
            changes.push(notify(wanted, holder.lease));
        }
        if changes.is_empty() {
            return None;
        }

        // A holder or a waiter that only stays in the lock relies on nothing else, and must not make others try again.
        let only_stays = self.grants.is_empty() && Role::of(self.entry_before()) == Role::of(self.entry_after());
        if !only_stays {
            self.add_conditions_of_basis(keys, &mut conditions);
            if self.must_write_clock() {
                changes.push(self.write_of_clock(keys));
            }
        }
        Some(Txn::new().when(conditions).and_then(changes))
    }

    /// The condition that the key of a request is as it was read. In etcd, a missing key has the revision zero.
    fn key_is_unchanged(&self, keys: &Keys, id: RequestId) -> Compare {
        let revision = self.lock.requests.get(&id).map_or(0, |request| request.mod_revision);
        Compare::mod_revision(keys.request(id), CompareOp::Equal, revision)
    }

    /// Writes or deletes the key of the operation's request. `None` if that key stays as it is.
    fn change_of_own_key(&self, keys: &Keys, new_lease: Option<i64>) -> Option<TxnOp> {
        let own = self.lock.requests.get(&self.id);
        let ttl_of_lease = match own {
            Some(own) if self.keeps_lease => own.ttl,
            _ => self.ttl,
        };
        let Some(value) = value_of_key(&self.record, self.id, ttl_of_lease) else {
            // The request needs no key.
            return if own.is_some() { Some(TxnOp::delete(keys.request(self.id), None)) } else { None };
        };
        if let Some(new_lease) = new_lease {
            return Some(TxnOp::put(keys.request(self.id), value, Some(PutOptions::new().with_lease(new_lease))));
        }
        if self.keeps_lease && self.entry_after() != self.entry_before() {
            return Some(put_on_same_lease(keys.request(self.id), value));
        }
        None
    }

    /// Adds the conditions by which etcd checks the plan's [`Basis`]. A condition `with_prefix` must hold for all keys of the lock.
    fn add_conditions_of_basis(&self, keys: &Keys, conditions: &mut Vec<Compare>) {
        let folder = &*keys.folder;
        let after_read = self.lock.revision + 1;
        match self.basis {
            Basis::Clock => {
                conditions.push(Compare::mod_revision(&*keys.clock, CompareOp::Equal, self.lock.clock_revision));
                if self.depends_on_new_waiters() {
                    let no_new_key = Compare::create_revision(folder, CompareOp::Less, after_read).with_prefix();
                    conditions.push(no_new_key);
                }
            }
            Basis::Free => {
                let latest_allowed_change = self.lock.now - STEP;
                // etcd compares text, so the time needs all 16 digits, even if this client's clock is far behind.
                let too_late = format!("{:016}", latest_allowed_change + 1);
                // This condition also fails if the clock has no key yet.
                conditions.push(Compare::value(&*keys.clock, CompareOp::Less, too_late));
                // In etcd, a missing key has the revision zero.
                let has_no_keys = Compare::create_revision(folder, CompareOp::Equal, 0).with_prefix();
                conditions.push(has_no_keys);
            }
            Basis::Folder => {
                let no_key_was_written = Compare::mod_revision(folder, CompareOp::Less, after_read).with_prefix();
                conditions.push(no_key_was_written);
            }
            Basis::Behind(waiter) => {
                let waiter_has_key = Compare::create_revision(keys.request(waiter), CompareOp::Greater, 0);
                conditions.push(waiter_has_key);
            }
            Basis::Nothing => {}
        }
    }

    /// Whether a waiter that has joined since the read could make the plan wrong. Such a waiter does not write the clock.
    fn depends_on_new_waiters(&self) -> bool {
        // The plan would overtake or overlook a waiter at the head of the queue. Behind other waiters, it makes no difference.
        let would_be_first = self.record.queue.is_empty();
        // The rule's answer to a new request of an owner depends on all other requests of that owner.
        let is_new_request = self.entry_before().is_none();
        let has_owner = self.entry_after().is_some_and(|own| own.owner.is_some());
        would_be_first || (is_new_request && has_owner)
    }

    /// Whether other operations have to notice this change. A write of the clock makes those on [`Basis::Clock`] read again.
    fn must_write_clock(&self) -> bool {
        let before = Role::of(self.entry_before());
        let after = Role::of(self.entry_after());
        let changes_own_hold = before != after && (before.is_holder() || after.is_holder());
        let changes_holders = changes_own_hold || !self.grants.is_empty();
        // A tombstone stays in the waiter's key. A grant that is under way would still find that key, and overwrite the tombstone.
        let leaves_tombstone = after == Role::Absent && self.ttl > 0;
        // If the last waiter leaves, another request may be about to join the queue only because it has seen that waiter.
        let leaves_queue_empty = self.record.queue.is_empty();
        changes_holders || leaves_tombstone || leaves_queue_empty
    }

    /// Sets the clock to the time of this plan, or to its last fence if that is later. It never sets the clock back.
    fn write_of_clock(&self, keys: &Keys) -> TxnOp {
        let clock = &*keys.clock;
        let time = self.record.fence.max(self.lock.now).to_string();
        // The conditions of these bases show that the clock is earlier.
        if matches!(self.basis, Basis::Clock | Basis::Free) {
            return TxnOp::put(clock, time, None);
        }
        // etcd compares text, but all times have the same number of digits.
        let clock_is_later = Compare::value(clock, CompareOp::Greater, &*time);
        let only_give_new_revision = TxnOp::put(clock, "", Some(PutOptions::new().with_ignore_value()));
        let set_time = TxnOp::put(clock, time, None);
        TxnOp::txn(Txn::new().when([clock_is_later]).and_then([only_give_new_revision]).or_else([set_time]))
    }
}

/// How long the request's key has to stay after an operation with that outcome.
fn ttl_of_key(lock: &Lock, op: &Op, outcome: Outcome) -> Micros {
    match (op, outcome) {
        (Op::Acquire(acquire), Outcome::Held { .. }) => micros(acquire.ttl),
        (Op::Acquire(acquire), Outcome::Busy { .. }) => micros(acquire.queue_ttl),
        (Op::Renew(renew), Outcome::Held { .. }) => micros(renew.ttl),
        (Op::Release(release), _) if !release.tombstone.is_zero() => {
            // With a ttl below that of the old lease, the operation would have to ask etcd how much of that lease is left.
            // A tombstone that lasts too long harms nobody, and saves that round trip.
            let old_ttl = lock.requests.get(&release.id).map_or(0, |own| own.ttl);
            micros(release.tombstone).max(old_ttl)
        }
        _ => 0,
    }
}

/// Adds a holder of all permits, which is never stored. So the rule grants nothing.
fn prevent_grants(record: &mut Record, op: &Op, now: Micros) {
    const MINUTE: Micros = 60_000_000;
    // The rule would refuse a request whose limit differs from that of the added holder.
    if record.is_empty()
        && let Op::Acquire(acquire) = op
    {
        record.limit = acquire.permits.limit();
    }
    record.holders.push(Entry {
        id: NOBODY,
        owner: None,
        permits: record.limit,
        since: now,
        until: now + MINUTE,
        fence: 0,
        inbox: Inbox::from(""),
        meta: Bytes::new(),
    });
}

fn put_on_same_lease(key: String, value: Vec<u8>) -> TxnOp {
    TxnOp::put(key, value, Some(PutOptions::new().with_ignore_lease()))
}

/// Puts a notification into its inbox, until the lease ends.
pub(crate) fn put_into_inbox(prefix: &str, notification: &Notification, lease: i64) -> TxnOp {
    let text = notification.to_string();
    TxnOp::put(format!("{prefix}/inbox/{}/{text}", notification.inbox), text, Some(PutOptions::new().with_lease(lease)))
}
