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
/// So long after its record has expired, each server's clock has passed a lock's last fence.
const KEPT: Micros = HOUR;

/// Carries out an operation on the Lease.
pub(super) fn apply(lease: &mut Lease, key: &Key, op: &Op, padding: Duration) -> Result<Decision<Reply>> {
    let now = lease.now;
    let (mut before, foreign) = load(lease, padding)?;
    if let Some(holder) = foreign {
        return Ok(Decision::Keep(Reply { outcome: beside(&holder, lease, op)?, now }));
    }
    // The record must not forget its fence, because this server's clock may be behind the one that gave it out.
    before.expires = before.expires.max(now + 1);
    if before.fence == 0 {
        // Somebody may just have deleted the Lease. No server's clock has reached this fence yet.
        before.fence = now + micros(padding);
    }
    let mut record = before.clone();
    let (mut reply, _) = record.apply(&padded(op, padding), now, &Inbox::default());
    if let Outcome::Held { until, .. } = &mut reply.outcome {
        *until = until.saturating_sub(micros(padding)).max(now);
    } else if !has_changed(&before, &record, op) {
        return Ok(Decision::Keep(reply));
    }
    let (bytes, requests) = (record.to_bytes(), |record: &Record| record.holders.len() + record.queue.len());
    if requests(&record) > requests(&before) && (requests(&record) > MAX_REQUESTS || bytes.len() > MAX_BYTES) {
        let message = format!(
            "the lock {key:?} is full: a Kubernetes Lease takes {MAX_REQUESTS} holders and waiters, with {} KiB in all. Let \
             fewer processes ask for it, or use Redis, Postgres or etcd",
            MAX_BYTES / 1024
        );
        return Err(Error::new(ErrorKind::Overloaded, message));
    }
    lease.set_data(Kind::Lock, key, &bytes);
    spec::mirror(lease, &record);
    Ok(Decision::Write(reply))
}

pub(super) fn read(lease: &Lease, padding: Duration) -> Result<Snapshot> {
    let mut record = match load(lease, padding)? {
        (_, Some(holder)) => {
            Record { limit: Permits::ALL, expires: holder.until, holders: vec![holder], ..Record::default() }
        }
        (record, None) => record.snapshot_at(lease.now),
    };
    let entries = record.holders.iter_mut().chain(&mut record.queue).map(|entry| &mut entry.until);
    for until in entries.chain(record.tombstones.iter_mut().map(|tombstone| &mut tombstone.until)) {
        *until = until.saturating_sub(micros(padding));
    }
    Ok(Snapshot { record, now: lease.now })
}

/// Whether the Lease is ours, and nobody has used it for long.
pub(super) fn is_abandoned(lease: &Lease) -> bool {
    let Ok(Some(record)) = lease.data(Record::from_bytes) else { return false };
    lease.was_created_by_us()
        && lease.key(Kind::Lock).is_some()
        && spec::is_ours(lease, &record)
        && record.expires.saturating_add(KEPT) < lease.now
}

/// The record, and the holder of another library if the Lease has one.
fn load(lease: &Lease, padding: Duration) -> Result<(Record, Option<Entry>)> {
    let mut record = lease.data(Record::from_bytes)?.unwrap_or_default();
    // A manifest that is applied again may put any name into the `spec`, or none.
    let is_held = record.holders.iter().any(|holder| holder.until > lease.now);
    if spec::names_holder_of(lease, &record) || (is_held && !spec::was_taken_over(lease, &record)) {
        return Ok((record, None));
    }
    // Another library has left our annotations as they were.
    record.holders.clear();
    Ok((record, spec::foreign_holder(lease, padding)))
}

/// The answer while another library holds the Lease. Any write would disturb its renewals.
fn beside(holder: &Entry, lease: &Lease, op: &Op) -> Result<Outcome> {
    match op {
        Op::Acquire(_) => Ok(Outcome::Busy { ahead: 0, retry_in: Duration::from_micros(holder.until - lease.now) }),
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

fn padded(op: &Op, padding: Duration) -> Op {
    let pad = |time: &mut Duration| *time = if time.is_zero() { *time } else { time.saturating_add(padding) };
    let mut op = op.clone();
    match &mut op {
        Op::Acquire(acquire) => [&mut acquire.ttl, &mut acquire.queue_ttl].into_iter().for_each(pad),
        // Such a renewal only asks whether the lock is held, and must not prolong the hold.
        Op::Renew(renew) if renew.ttl <= Duration::from_micros(1) => {}
        Op::Renew(renew) => pad(&mut renew.ttl),
        Op::Release(release) => pad(&mut release.tombstone),
    }
    op
}

/// Whether the difference is worth a write. A waiter's refresh is, once half of its `queue_ttl` has passed.
fn has_changed(before: &Record, after: &Record, op: &Op) -> bool {
    let slack = if let Op::Acquire(acquire) = op { micros(acquire.queue_ttl) / 2 } else { 0 };
    let is_same = |(old, new): (&Entry, &Entry)| {
        new.until <= old.until.saturating_add(slack) && *old == Entry { until: old.until, ..new.clone() }
    };
    (before.fence, &before.holders, &before.tombstones) != (after.fence, &after.holders, &after.tombstones)
        || before.queue.len() != after.queue.len()
        || !before.queue.iter().zip(&after.queue).all(is_same)
}
