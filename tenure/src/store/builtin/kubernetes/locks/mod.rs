//! The rule of locks on a Lease, as pure functions.
//!
//! The time is the `Date` of the read. It is rounded down to a second, and API servers differ. So each duration is stored with
//! a *padding*, and each expiry is reported without it.

use std::time::Duration;

use super::api::Decision;
use super::lease::{HOUR, Kind, Lease};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Entry, Inbox, Micros, Op, Outcome, Permits, Record, Reply, Role, micros};
use crate::store::shared::Snapshot;

mod spec;

/// How many holders and waiters a lock can have together.
const MAX_REQUESTS: usize = 100;
/// The largest record that takes a new request. Annotations may have 256 KiB, and base64 adds a third.
const MAX_BYTES: usize = 180 * 1024;
/// A Lease stays for so long after its record has expired. By then each server's clock has passed the lock's last fence.
const RETENTION: Micros = HOUR;

/// Who decides about a Lease.
enum State {
    /// No other library holds it, so our record counts.
    Ours(Record),
    /// Another library holds it.
    Foreign(Entry),
}

/// Carries out an operation on the Lease.
pub(super) fn apply(lease: &mut Lease, key: &Key, op: &Op, padding: Duration) -> Result<Decision<Reply>> {
    let now = lease.now;
    let mut before = match load(lease, padding)? {
        State::Ours(record) => record,
        State::Foreign(holder) => {
            let outcome = outcome_beside_foreign(&holder, lease, op)?;
            return Ok(Decision::Keep(Reply { outcome, now }));
        }
    };
    // The rule would empty an expired record. But it must keep its fence, because this server's clock may be behind that fence.
    before.expires = before.expires.max(now + 1);
    if before.fence == 0 {
        // Somebody may just have deleted the Lease, with its last fence. So fences begin at a time that no server has reached yet.
        before.fence = now + micros(padding);
    }
    let mut record = before.clone();
    let (mut reply, _notifications) = record.apply(&padded(op, padding), now, &Inbox::default());
    if let Outcome::Held { until, .. } = &mut reply.outcome {
        *until = until.saturating_sub(micros(padding)).max(now);
    }
    // A hold is only confirmed by a write.
    let is_held = matches!(reply.outcome, Outcome::Held { .. });
    if !is_held && !is_worth_writing(&before, &record, op) {
        return Ok(Decision::Keep(reply));
    }
    let bytes = record.to_bytes();
    let has_new_request = count_requests(&record) > count_requests(&before);
    let is_too_large = count_requests(&record) > MAX_REQUESTS || bytes.len() > MAX_BYTES;
    if has_new_request && is_too_large {
        return Err(full(key));
    }
    lease.set_data(Kind::Lock, key, &bytes);
    spec::mirror(lease, &record);
    Ok(Decision::Write(reply))
}

fn count_requests(record: &Record) -> usize {
    record.holders.len() + record.queue.len()
}

fn full(key: &Key) -> Error {
    let message = format!(
        "the lock {key:?} is full: a Kubernetes Lease takes {MAX_REQUESTS} holders and waiters, with {} KiB in all. Let \
         fewer processes ask for it, or use Redis, Postgres or etcd",
        MAX_BYTES / 1024
    );
    Error::new(ErrorKind::Overloaded, message)
}

/// The lock in the Lease, with its expiries without the padding.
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

/// Whether the Lease is ours, and nobody has used it for long.
pub(super) fn is_abandoned(lease: &Lease) -> bool {
    let Ok(Some(record)) = lease.data(Record::from_bytes) else { return false };
    let is_ours = lease.was_created_by_us() && lease.key(Kind::Lock).is_some() && spec::is_ours(lease, &record);
    is_ours && record.expires.saturating_add(RETENTION) < lease.now
}

/// Compares our record with the `spec`, to learn whether another library has taken the Lease.
fn load(lease: &Lease, padding: Duration) -> Result<State> {
    let mut record = lease.data(Record::from_bytes)?.unwrap_or_default();
    let spec_names_our_holder = spec::names_holder_of(lease, &record);
    // A manifest that is applied again may put any name into the `spec`, or none. Our holders survive that.
    let is_held = record.holders.iter().any(|holder| holder.until > lease.now);
    let is_still_held_by_us = is_held && !spec::was_taken_over(lease, &record);
    if spec_names_our_holder || is_still_held_by_us {
        return Ok(State::Ours(record));
    }
    if let Some(holder) = spec::foreign_holder(lease, padding) {
        return Ok(State::Foreign(holder));
    }
    // Our holders have expired, or another library has had the Lease since. It has left our annotations as they were.
    record.holders.clear();
    Ok(State::Ours(record))
}

/// The answer while another library holds the Lease. Any write would disturb its renewals.
fn outcome_beside_foreign(holder: &Entry, lease: &Lease, op: &Op) -> Result<Outcome> {
    match op {
        Op::Acquire(_) => Ok(Outcome::Busy { ahead: 0, retry_in: Duration::from_micros(holder.until - lease.now) }),
        // Somebody tries to break the lock.
        Op::Release(release) if release.id == holder.id => {
            let message = format!(
                "a program without tenure holds the Lease {}, and would go on working if it were broken. Stop that program",
                lease.name()
            );
            Err(Error::new(ErrorKind::Foreign, message))
        }
        _ => Ok(Outcome::NotHeld { was: Role::None }),
    }
}

/// The operation with the padding added to each of its durations.
fn padded(op: &Op, padding: Duration) -> Op {
    // Zero stays, because it means no entry in the queue, or no tombstone.
    let pad = |time: Duration| if time.is_zero() { time } else { time.saturating_add(padding) };
    let mut op = op.clone();
    match &mut op {
        Op::Acquire(acquire) => {
            acquire.ttl = pad(acquire.ttl);
            acquire.queue_ttl = pad(acquire.queue_ttl);
        }
        // Such a renewal only asks whether the lock is held, and must not prolong the hold.
        Op::Renew(renew) if renew.ttl <= Duration::from_micros(1) => {}
        Op::Renew(renew) => renew.ttl = pad(renew.ttl),
        Op::Release(release) => release.tombstone = pad(release.tombstone),
    }
    op
}

/// Any change is worth a write, except that a waiter only refreshes its entry once half of its `queue_ttl` has passed.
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
        let needs_refresh = new.until > old.until.saturating_add(half_queue_ttl);
        let new_with_old_expiry = Entry { until: old.until, ..new.clone() };
        if needs_refresh || new_with_old_expiry != *old {
            return true;
        }
    }
    false
}
