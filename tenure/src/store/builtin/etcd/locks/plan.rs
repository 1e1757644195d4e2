//! The changes that an operation makes to a lock, and the transaction that writes them if their [`Basis`] still holds.
//!
//! The *own* request is the one that the operation is about.

use bytes::Bytes;
use etcd_client::{Compare, CompareOp, KeyValue, PutOptions, Txn, TxnOp};

use super::stored::{Keys, LeaseTime, Lock, MIN_TIME_STEP, lease_seconds, value_of_key};
use crate::record::{
    Entry, Inbox, Micros, Notification, NotificationKind, Op, Outcome, Record, Reply, RequestId, micros,
};

/// How many waiters a transaction grants the lock to. It must have less than 128 changes.
const MAX_GRANTS: usize = 50;
/// The id of no request.
pub(super) const NO_REQUEST: RequestId = RequestId::new(u128::MAX);

/// Whether the operation only asks how a hold stands. A client that resumes a hold asks that by a renewal for one
/// microsecond.
pub(super) fn only_reads(op: &Op) -> bool {
    matches!(op, Op::Renew(op) if micros(op.ttl) <= 1)
}

/// The condition under which etcd accepts a write, besides the keys that it changes.
///
/// A write that grants nothing may still write the clock and a notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Basis {
    /// The lock's clock is unchanged. Each change of the holders writes it, also in other locks with the same clock.
    ClockUnchanged,
    /// None of the lock's keys was written. This does not show a holder that came and went. So it is only enough for
    /// grants to waiters that nobody can overtake.
    KeysUnchanged,
    /// The lock was not read. It has no keys, and its clock is early enough.
    LockIsFree,
    /// This waiter is still in the lock. The operation grants nothing.
    BehindWaiter(RequestId),
    /// The write relies on nothing but the request's own key, so the other requests cannot make it fail. The operation
    /// grants nothing.
    OwnKeyOnly,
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

/// The rule's result on a lock as it was read, with the changes that have to be written.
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
    /// A hold may come to depend on the new lease: the request holds the lock, or the lease is so long that a later
    /// hold stays on it.
    new_lease_may_carry_hold: bool,
    /// The notifications for the other waiters that this plan grants the lock to.
    grants: Vec<Notification>,
    /// The notification for the holder that somebody wants its lock.
    pub(super) wanted: Option<Notification>,
}

impl<'a> Plan<'a> {
    /// Applies the rule to a copy of the lock's record. This writes nothing. `inbox` is where this client receives
    /// notifications.
    pub(crate) fn new(lock: &'a Lock, op: &Op, basis: Basis, inbox: &Inbox) -> Self {
        let id = op.id();
        let mut record = lock.record.clone();
        // These bases do not check that the holders are unchanged, so a grant on them would be unsafe.
        if matches!(basis, Basis::BehindWaiter(_) | Basis::OwnKeyOnly) {
            prevent_grants(&mut record, op, lock.now);
        }
        let (reply, mut notifications) = record.apply(op, lock.now, inbox);

        // The rule's notifications are grants. Only the last one may instead tell a holder that somebody wants its
        // lock.
        let for_holder = notifications.pop_if(|last| last.kind == NotificationKind::Wanted);
        // The made-up holder of `prevent_grants` needs no notification.
        let wanted = for_holder.filter(|notification| notification.id != NO_REQUEST);
        let mut grants = notifications;
        // The remaining grants are left to a later transaction.
        grants.truncate(MAX_GRANTS);

        let ttl = ttl_of_key(lock, op, reply.outcome);
        // A waiter's lease lasts for its `queue_ttl`. If that is longer than the ttl of its hold, a later grant needs
        // no new lease.
        let lease_outlasts_hold = match op {
            Op::Acquire(acquire) => lease_seconds(ttl) > lease_seconds(micros(acquire.ttl)),
            _ => false,
        };

        Self {
            lock,
            id,
            basis,
            record,
            reply,
            ttl,
            only_reads: only_reads(op),
            keeps_lease: false,
            new_lease_may_carry_hold: lock.is_held_by(id) || lease_outlasts_hold,
            grants,
            wanted,
        }
    }

    /// Whether the transaction has as many grants as it can take, so that further waiters may fit.
    pub(super) fn may_leave_out_grants(&self) -> bool {
        self.grants.len() == MAX_GRANTS
    }

    /// The request's present lease, if it may last long enough that the plan needs no new one. Only etcd knows how much
    /// of it is left. So the caller asks etcd, and passes the answer to
    /// [`keep_or_replace_lease`](Self::keep_or_replace_lease).
    pub(super) fn lease_that_may_last(&self) -> Option<i64> {
        let own = self.lock.requests.get(&self.id)?;
        // etcd gives zero as the lease of a key that has none.
        let has_lease = own.lease != 0;
        let needs_key = self.ttl > 0;
        let may_last = self.only_reads || lease_seconds(self.ttl) < lease_seconds(own.ttl);
        (has_lease && needs_key && may_last).then_some(own.lease)
    }

    /// Decides whether the request keeps its present lease, of which etcd has said how much is left. The request keeps
    /// it if that is enough for the plan's ttl. Otherwise it gets a new lease. The new lease ends no sooner than the
    /// old one: etcd rounds the time left down to whole seconds, but we round the longer ttl up to whole seconds.
    ///
    /// This also corrects the expiry in the reply, so that it promises only what etcd will keep even if the clients'
    /// clocks are wrong.
    pub(super) fn keep_or_replace_lease(&mut self, lease: LeaseTime) {
        let Some(own) = self.lock.requests.get(&self.id) else { return };
        let mut entries = self.record.holders.iter_mut().chain(&mut self.record.queue);
        let Some(entry) = entries.find(|entry| entry.id == self.id) else { return };

        let now = self.lock.now;
        self.keeps_lease = self.only_reads || self.ttl <= lease.left;
        let promised_until = if self.keeps_lease {
            let left_by_clocks = entry.until - now;
            let time_left = time_left_of_entry(lease, own.ttl, left_by_clocks);
            // The lease was kept because it lasts for `self.ttl`, so the reply never promises less.
            now + time_left.max(self.ttl)
        } else {
            entry.until = now + self.ttl;
            entry.until
        };

        if let Outcome::Held { until, .. } = &mut self.reply.outcome {
            *until = promised_until;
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

    /// Whether a late copy of the refused transaction, which a proxy may have sent, could still put a hold on the new
    /// lease. That lease must then be left to expire. `own` is the request's key at the refusal. If that key has
    /// changed, etcd refuses each copy too.
    pub(super) fn late_copy_may_move_hold(&self, own: Option<&KeyValue>) -> bool {
        let revision_at_read = self.lock.requests.get(&self.id).map(|request| request.mod_revision);
        let revision_at_refusal = own.map(KeyValue::mod_revision);
        self.new_lease_may_carry_hold && revision_at_refusal == revision_at_read
    }

    /// The lock after the plan was written at that revision, if it has granted a lock without any keys.
    pub(super) fn lock_if_taken_free(&self, revision: i64, lease: i64) -> Option<Lock> {
        let took_free_lock = self.lock.count == 0 && matches!(self.reply.outcome, Outcome::Held { .. });
        took_free_lock.then(|| Lock::with_only_holder(self.record.clone(), self.lock.now, revision, lease, self.ttl))
    }

    fn entry_before(&self) -> Option<&Entry> {
        self.lock.entry(self.id)
    }

    fn entry_after(&self) -> Option<&Entry> {
        self.record.holders.iter().chain(&self.record.queue).find(|entry| entry.id == self.id)
    }

    /// Builds the transaction that writes the plan: the own key, the grants to waiters, the notifications, and the
    /// clock if needed. `None` if there is nothing to write.
    ///
    /// `new_lease` is given if the plan [needs one](Self::needs_new_lease), and lasts for [`ttl`](Self::ttl).
    pub(crate) fn transaction(&self, prefix: &str, keys: &Keys, new_lease: Option<i64>) -> Option<Txn> {
        let mut conditions = vec![self.key_is_unchanged(keys, self.id)];
        let mut changes = Vec::new();
        if let Some(change) = self.change_of_own_key(keys, new_lease) {
            changes.push(change);
        }

        // A notification is a key too, and needs a lease so that it goes away. It can use our own request's lease or
        // the receiver's. The receiver may replace its lease whenever it asks or renews, and a write to an ended lease
        // makes the whole transaction fail. So we prefer our own lease.
        let own_lease = new_lease.or(self.lease_before());
        let notify = |notification: &Notification, lease_of_receiver: i64| match own_lease {
            Some(own_lease) => put_into_inbox(prefix, notification, own_lease),
            None => {
                // If the receiver's key has changed since our read, its lease may have been replaced.
                let receiver_is_unchanged = self.key_is_unchanged(keys, notification.id);
                let put = put_into_inbox(prefix, notification, lease_of_receiver);
                TxnOp::txn(Txn::new().when([receiver_is_unchanged]).and_then([put]))
            }
        };

        for grant in &self.grants {
            let Some(waiter) = self.lock.requests.get(&grant.id) else { continue };
            if let Some(value) = value_of_key(&self.record, grant.id, waiter.ttl) {
                changes.push(put_on_same_lease(keys.request(grant.id), value));
            }
            changes.push(notify(grant, waiter.lease));
            // The waiter must not have left since our read. A waiter writes its key again each time that it asks, and
            // that must cause no conflict. So we compare the revision at which its key was created, and not that of the
            // last write.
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

        // A plan that grants nothing, and leaves the own request in its role, needs no further conditions. It does not
        // write the clock either, because that would make other operations try again.
        let keeps_all_roles = self.grants.is_empty() && Role::of(self.entry_before()) == Role::of(self.entry_after());
        if !keeps_all_roles {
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
        // The key's value has the ttl of the lease that the key will be on.
        let ttl_of_lease = match own {
            Some(own) if self.keeps_lease => own.ttl,
            _ => self.ttl,
        };
        let Some(value) = value_of_key(&self.record, self.id, ttl_of_lease) else {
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

    /// Adds the conditions by which etcd checks the plan's [`Basis`]. A condition `with_prefix` must hold for all keys
    /// of the lock.
    fn add_conditions_of_basis(&self, keys: &Keys, conditions: &mut Vec<Compare>) {
        let folder = &*keys.folder;
        // etcd has no comparison "less or equal".
        let after_read = self.lock.revision + 1;
        match self.basis {
            Basis::ClockUnchanged => {
                conditions.push(Compare::mod_revision(&*keys.clock, CompareOp::Equal, self.lock.clock_revision));
                if self.depends_on_new_waiters() {
                    let no_new_key = Compare::create_revision(folder, CompareOp::Less, after_read).with_prefix();
                    conditions.push(no_new_key);
                }
            }
            Basis::LockIsFree => {
                // The time of this plan becomes the new fence, and fences must rise. So the lock's last change must be
                // at least one `MIN_TIME_STEP` before this plan. The clock has the time of that change, or a later one.
                let latest_allowed_change = self.lock.now - MIN_TIME_STEP;
                let earliest_forbidden_change = latest_allowed_change + 1;
                // The clock's value is a time in microseconds, which has 16 digits, and etcd compares it as text. If
                // this machine's time is so far behind that it has fewer digits, only leading zeros keep the comparison
                // right.
                let too_late_as_text = format!("{earliest_forbidden_change:016}");
                // This condition also fails if the clock has no key yet.
                conditions.push(Compare::value(&*keys.clock, CompareOp::Less, too_late_as_text));

                // In etcd, a missing key has the revision zero.
                let has_no_keys = Compare::create_revision(folder, CompareOp::Equal, 0).with_prefix();
                conditions.push(has_no_keys);
            }
            Basis::KeysUnchanged => {
                let no_key_was_written = Compare::mod_revision(folder, CompareOp::Less, after_read).with_prefix();
                conditions.push(no_key_was_written);
            }
            Basis::BehindWaiter(waiter) => {
                let waiter_has_key = Compare::create_revision(keys.request(waiter), CompareOp::Greater, 0);
                conditions.push(waiter_has_key);
            }
            Basis::OwnKeyOnly => {}
        }
    }

    /// Whether a waiter that has joined since the read could make the plan wrong. Such a waiter does not write the
    /// clock.
    fn depends_on_new_waiters(&self) -> bool {
        // The plan would overtake or overlook a waiter at the head of the queue. Behind other waiters, it makes no
        // difference. If the transaction has as many grants as it can take, the caller reads again and finds the new
        // waiter. So it need not fail. Otherwise a steady stream of new readers could stop all grants.
        let would_be_first = self.record.queue.is_empty() && !self.may_leave_out_grants();

        // The rule's answer to a new request of an owner depends on all other requests of that owner.
        let is_new_request = self.entry_before().is_none();
        let has_owner = self.entry_after().is_some_and(|own| own.owner.is_some());
        would_be_first || (is_new_request && has_owner)
    }

    /// Whether the plan has to write the clock, so that other operations notice its change. Those that rely on
    /// [`Basis::ClockUnchanged`] then have a conflict, and read again.
    fn must_write_clock(&self) -> bool {
        let before = Role::of(self.entry_before());
        let after = Role::of(self.entry_after());
        let changes_own_hold = before != after && (before.is_holder() || after.is_holder());
        let changes_holders = changes_own_hold || !self.grants.is_empty();

        // A waiter's tombstone replaces its entry in the same key. Another client may be about to grant the lock to
        // this waiter, and its check that the key still exists would pass. Unless we write the clock, that client would
        // overwrite the tombstone.
        let creates_tombstone = after == Role::Absent && self.ttl > 0;

        // Another client may have read the lock while it had a waiter. That client then joins the queue, even if enough
        // permits are free. If the queue is empty by then, that client would wait behind nobody. Our write of the clock
        // gives it a conflict, after which it reads again and takes the lock.
        let is_queue_empty_afterwards = self.record.queue.is_empty();
        changes_holders || creates_tombstone || is_queue_empty_afterwards
    }

    /// Sets the clock to the time of this plan, or to its last fence if that is later. It never sets the clock back.
    fn write_of_clock(&self, keys: &Keys) -> TxnOp {
        let clock = &*keys.clock;
        let time = self.record.fence.max(self.lock.now).to_string();
        // On these bases, the transaction has checked the clock already, so we know that it is earlier than `time`.
        if matches!(self.basis, Basis::ClockUnchanged | Basis::LockIsFree) {
            return TxnOp::put(clock, time, None);
        }

        // A later clock keeps its value, but still gets a new revision, so that others notice our change. etcd compares
        // text, which works because all times have the same number of digits.
        let clock_is_later = Compare::value(clock, CompareOp::Greater, &*time);
        let only_give_new_revision = TxnOp::put(clock, "", Some(PutOptions::new().with_ignore_value()));
        let set_time = TxnOp::put(clock, time, None);
        TxnOp::txn(Txn::new().when([clock_is_later]).and_then([only_give_new_revision]).or_else([set_time]))
    }
}

/// How much time an entry has left if it stays on its `lease`, which was granted for `old_ttl`. `left_by_clocks` is the
/// time until the entry's own expiry.
fn time_left_of_entry(lease: LeaseTime, old_ttl: Micros, left_by_clocks: Micros) -> Micros {
    // etcd has rounded `old_ttl` up for the lease. So the entry ends before its lease, but at most by that difference.
    let rounded_up_by = lease.full_length.saturating_sub(old_ttl);
    let entry_lasts_at_least = lease.left.saturating_sub(rounded_up_by);
    let entry_lasts_at_most = lease.left;

    // The entry's own expiry is more exact, but the clients' clocks may be wrong. So it only counts within the bounds
    // from etcd.
    let time_left = left_by_clocks.clamp(entry_lasts_at_least, entry_lasts_at_most);
    // The time that etcd has added by rounding does not belong to the entry.
    time_left.min(old_ttl)
}

/// How long the request's key has to stay after an operation with that outcome. Zero if the key needs no new lease.
fn ttl_of_key(lock: &Lock, op: &Op, outcome: Outcome) -> Micros {
    match (op, outcome) {
        (Op::Acquire(acquire), Outcome::Held { .. }) => micros(acquire.ttl),
        (Op::Acquire(acquire), Outcome::Busy { .. }) => micros(acquire.queue_ttl),
        (Op::Renew(renew), Outcome::Held { .. }) => micros(renew.ttl),
        (Op::Release(release), _) if !release.tombstone.is_zero() => {
            // A ttl below the old one would cost a round trip (`Plan::lease_that_may_last`). A tombstone that lasts too
            // long does no harm.
            let old_ttl = lock.requests.get(&release.id).map_or(0, |own| own.ttl);
            micros(release.tombstone).max(old_ttl)
        }
        _ => 0,
    }
}

/// Adds a made-up holder that takes all permits, so that the rule grants nothing. This holder is never stored.
fn prevent_grants(record: &mut Record, op: &Op, now: Micros) {
    const MINUTE: Micros = 60_000_000;

    // An empty record has no valid limit yet. Once it has a holder, the rule refuses each request that names another
    // limit.
    if record.is_empty()
        && let Op::Acquire(acquire) = op
    {
        record.limit = acquire.permits.limit();
    }

    record.holders.push(Entry {
        id: NO_REQUEST,
        owner: None,
        permits: record.limit,
        since: now,
        // Any time in the future will do.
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
