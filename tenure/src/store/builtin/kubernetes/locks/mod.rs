//! Applies the lock rule to a Lease, without doing any I/O. Our record is stored in an annotation on the Lease, whereas
//! other libraries only use its `spec`.
//!
//! The current time comes from the read's `Date` header, which is rounded down to a second and varies between API
//! servers. To allow for that, every duration is stored with *padding*, and every expiry is reported without it.

use std::time::Duration;

use super::api::Decision;
use super::lease::{HOUR, Kind, Lease};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Entry, Inbox, Micros, Op, Outcome, Permits, Record, Reply, Role, micros};
use crate::store::shared::Snapshot;

mod spec;

/// The maximum number of holders and waiters per lock, combined.
const MAX_REQUESTS: usize = super::driver::DRIVER.properties.max_holders as usize;
/// The record size beyond which new requests are refused. Annotations are limited to 256 KiB, and base64 adds a third.
const MAX_BYTES: usize = 180 * 1024;
/// How long a Lease is kept after its record expires. By then, every server's clock has passed the last fencing token.
const RETENTION: Micros = HOUR;

enum State {
    /// No other library holds the Lease, so our record is authoritative.
    Ours(Record),
    Foreign(Entry),
}

/// Applies an operation to our copy of the Lease, and returns the reply along with whether the Lease must be written.
pub(super) fn apply(lease: &mut Lease, key: &Key, op: &Op, padding: Duration) -> Result<Decision<Reply>> {
    let now = lease.now;
    let before = match load(lease, padding)? {
        State::Ours(record) => with_last_fence_protected(record, now, padding),
        State::Foreign(holder) => {
            let outcome = foreign_outcome(&holder, lease, op)?;
            return Ok(Decision::Keep(Reply { outcome, now }));
        }
    };

    let mut record = before.clone();
    let (mut reply, _notifications) = record.apply(&padded(op, padding), now, &Inbox::default());
    if let Outcome::Held { until, .. } = &mut reply.outcome {
        // The holder must not count on the padding.
        *until = until.saturating_sub(micros(padding)).max(now);
    }

    // Only a successful write proves that the Lease hadn't changed since our read, so `Held` always needs one.
    let is_held = matches!(reply.outcome, Outcome::Held { .. });
    if !is_held && !is_worth_writing(&before, &record, op) {
        return Ok(Decision::Keep(reply));
    }

    let bytes = record.to_bytes();
    let has_new_request = count_requests(&record) > count_requests(&before);
    let is_too_large = count_requests(&record) > MAX_REQUESTS || bytes.len() > MAX_BYTES;
    // Only refuse new requests, so that existing ones can always renew and release.
    if has_new_request && is_too_large {
        return Err(full(key));
    }

    lease.set_data(Kind::Lock, key, &bytes);
    spec::write_holders(lease, &record);
    Ok(Decision::Write(reply))
}

/// Ensures that the record's next fencing token is higher than all earlier ones. Tokens are timestamps, and this
/// server's clock may be behind the one that issued the last token.
fn with_last_fence_protected(mut record: Record, now: Micros, padding: Duration) -> Record {
    // The rule forgets an expired record's last token and takes the next from the clock, so don't let it expire.
    record.expires = record.expires.max(now + 1);
    if record.fence == 0 {
        // An earlier Lease for this lock may have just been deleted, and our tokens must exceed its last one. No
        // server's clock is more than the padding ahead of `now`.
        record.fence = now + micros(padding);
    }
    record
}

fn count_requests(record: &Record) -> usize {
    record.holders.len() + record.queue.len()
}

fn full(key: &Key) -> Error {
    let message = format!(
        "the lock {key:?} is full: a Kubernetes Lease can store {MAX_REQUESTS} holders and waiters, with {} KiB in \
         total. Use fewer processes, or switch to Redis, Postgres or etcd",
        MAX_BYTES / 1024
    );
    Error::new(ErrorKind::Overloaded, message)
}

/// Returns a snapshot of the lock, with the padding removed from its expiries.
pub(super) fn read(lease: &Lease, padding: Duration) -> Result<Snapshot> {
    let mut record = match load(lease, padding)? {
        State::Ours(record) => record.snapshot_at(lease.now),
        State::Foreign(holder) => {
            Record { limit: Permits::ALL, expires: holder.until, holders: vec![holder], ..Record::default() }
        }
    };

    for entry in record.holders.iter_mut().chain(&mut record.queue) {
        entry.until = entry.until.saturating_sub(micros(padding));
    }
    for tombstone in &mut record.tombstones {
        tombstone.until = tombstone.until.saturating_sub(micros(padding));
    }
    Ok(Snapshot { record, now: lease.now })
}

/// Returns `true` if the Lease is ours and hasn't been used for a long time.
pub(super) fn is_abandoned(lease: &Lease) -> bool {
    let Ok(Some(record)) = lease.data(Record::from_bytes) else { return false };
    let is_ours = lease.was_created_by_us() && lease.key(Kind::Lock).is_some() && spec::is_ours(lease, &record);
    is_ours && record.expires.saturating_add(RETENTION) < lease.now
}

/// Reads our record from the Lease, and compares it with the `spec` to see whether another library has taken over.
fn load(lease: &Lease, padding: Duration) -> Result<State> {
    let mut record = lease.data(Record::from_bytes)?.unwrap_or_default();
    let spec_names_our_holder = spec::names_first_holder(lease, &record);
    // The `spec` may not name our holder even though we hold the lock, because reapplying a manifest can overwrite or
    // remove it. So our holders keep the lock unless the `spec` shows that another library really has taken over.
    let has_unexpired_holder = record.holders.iter().any(|holder| holder.until > lease.now);
    let is_still_held_by_us = has_unexpired_holder && !spec::was_taken_over(lease, &record);
    if spec_names_our_holder || is_still_held_by_us {
        return Ok(State::Ours(record));
    }

    if let Some(holder) = spec::foreign_holder(lease, padding) {
        return Ok(State::Foreign(holder));
    }

    // Nobody holds the lock. Any holders still in our record have either expired or lost the Lease to another library,
    // which would have left our annotations untouched.
    record.holders.clear();
    Ok(State::Ours(record))
}

/// Returns the outcome while another library holds the Lease. We don't write, since that would disrupt its renewals.
fn foreign_outcome(holder: &Entry, lease: &Lease, op: &Op) -> Result<Outcome> {
    match op {
        Op::Acquire(_) => Ok(Outcome::Busy { ahead: 0, retry_in: Duration::from_micros(holder.until - lease.now) }),
        // A release with the foreign holder's ID means that a user is trying to break the lock.
        Op::Release(release) if release.id == holder.id => {
            let message = format!(
                "a program that doesn't use tenure holds the Lease {}, and would keep running if the lock were broken. \
                 Stop that program",
                lease.name()
            );
            Err(Error::new(ErrorKind::Foreign, message))
        }
        _ => Ok(Outcome::NotHeld { was: Role::None }),
    }
}

fn padded(op: &Op, padding: Duration) -> Op {
    // Zero means no queue entry or no tombstone, so it must stay zero.
    let pad = |time: Duration| if time.is_zero() { time } else { time.saturating_add(padding) };
    let mut op = op.clone();
    match &mut op {
        Op::Acquire(acquire) => {
            acquire.ttl = pad(acquire.ttl);
            acquire.queue_ttl = pad(acquire.queue_ttl);
        }
        // A 1 µs renewal only checks whether the lock is held, and must not extend the hold.
        Op::Renew(renew) if renew.ttl <= Duration::from_micros(1) => {}
        Op::Renew(renew) => renew.ttl = pad(renew.ttl),
        Op::Release(release) => release.tombstone = pad(release.tombstone),
    }
    op
}

/// Returns `true` if the change from `before` to `after` must be written. The one exception is a waiter's refreshed
/// expiry, which is only written once half of its `queue_ttl` has passed, because every write can make the holder's
/// renewal conflict.
fn is_worth_writing(before: &Record, after: &Record, op: &Op) -> bool {
    let has_changed = before.fence != after.fence
        || before.holders != after.holders
        || before.tombstones != after.tombstones
        || before.queue.len() != after.queue.len();
    if has_changed {
        return true;
    }

    let half_queue_ttl = match op {
        Op::Acquire(acquire) => micros(acquire.queue_ttl) / 2,
        Op::Renew(_) | Op::Release(_) => 0,
    };
    for (old, new) in before.queue.iter().zip(&after.queue) {
        // Each refresh sets the expiry to the current time plus the `queue_ttl`.
        let since_last_write = new.until.saturating_sub(old.until);
        let needs_refresh = since_last_write > half_queue_ttl;
        let new_with_old_expiry = Entry { until: old.until, ..new.clone() };
        let has_other_change = new_with_old_expiry != *old;
        if needs_refresh || has_other_change {
            return true;
        }
    }
    false
}
