//! Chooses the next step of an operation from the lock that it has read. These functions send nothing.
//!
//! Each write has a [`Basis`]: the condition under which etcd accepts it. A write on `Basis::Clock` or `Basis::Folder` may grant the
//! lock, but another client can make it fail. A write on `Basis::Behind` or `Basis::Nothing` grants nothing. It changes the
//! request's own key, and may write the lock's clock and a notification.

use super::plan::{Basis, only_reads};
use super::room::max_requests;
use super::stored::Lock;
use crate::record::{Acquire, Entry, Op, Outcome, RequestId};

/// What an operation does after its first read, which may have returned only a sample of the lock's requests.
pub(super) enum FirstStep {
    /// The read is enough for a write on this basis.
    Write(Basis),
    /// It releases first, and then looks for waiters that fit.
    LeaveThenGrant,
    /// The sample is not enough.
    ReadWholeLock,
}

/// What a request for the lock does after a conflict.
pub(super) enum NextStep {
    Write(Basis),
    /// It is queued and fits, so it writes the grants to all waiters that fit.
    GrantToWaiters,
    /// It has just joined the queue behind another waiter, and has nothing more to write.
    KeepWaiting,
    JoinQueue,
    /// It has joined the queue, but its owner has too many requests.
    LeaveOverOwnerLimit,
}

pub(super) fn first_step(lock: &Lock, op: &Op) -> FirstStep {
    if only_reads(op) {
        return FirstStep::Write(Basis::Nothing);
    }
    if lock.is_whole {
        return FirstStep::Write(Basis::Clock);
    }
    // A renewal never reads more than a sample.
    if matches!(op, Op::Renew(_)) {
        return FirstStep::Write(Basis::Nothing);
    }
    let takes_some_permits = lock.entry(op.id()).is_some_and(|own| own.permits < lock.record.limit);
    let is_reader = lock.is_held_by(op.id()) && takes_some_permits;
    // Many readers confirm their grants at once, and would conflict.
    if is_reader && matches!(op, Op::Acquire(_)) {
        return FirstStep::Write(Basis::Nothing);
    }
    // A waiter that is ahead looks after the grants.
    if may_rely_on_waiter(lock, op)
        && let Some(waiter) = waiter_ahead(lock, op.id())
    {
        return FirstStep::Write(Basis::Behind(waiter));
    }
    // Many readers also release at once. Their searches for waiters can then share one read.
    if is_reader && lock.record.queue.is_empty() {
        return FirstStep::LeaveThenGrant;
    }
    FirstStep::ReadWholeLock
}

/// Whether a sample is enough for the operation, provided that it shows a waiter ahead.
fn may_rely_on_waiter(sample: &Lock, op: &Op) -> bool {
    let is_holder = sample.is_held_by(op.id());
    match op {
        Op::Acquire(_) if is_holder => true,
        Op::Acquire(acquire) => {
            // An owner may hold the lock by a key outside of the sample. A request that does not queue has no second chance.
            let is_plain_waiter = acquire.owner.is_none() && !acquire.queue_ttl.is_zero();
            is_plain_waiter && sample.count < max_requests(acquire)
        }
        Op::Renew(_) => true,
        // A holder that releases has to grant the lock to the next waiters.
        Op::Release(_) => !is_holder,
    }
}

/// The last waiter of a sample that is ahead of the request `id`.
fn waiter_ahead(sample: &Lock, id: RequestId) -> Option<RequestId> {
    let waiters = sample.record.queue.iter().map(|waiter| waiter.id);
    waiters.take_while(|waiter| *waiter != id).last()
}

/// `by_rule` is the rule's answer to the request on the whole lock. `has_joined` says whether this operation has put the request
/// into the queue.
pub(super) fn next_step(lock: &Lock, acquire: &Acquire, by_rule: Outcome, has_joined: bool) -> NextStep {
    // Several requests of one owner may have joined at the same time. The later ones leave.
    if has_joined && is_over_owner_limit(lock, acquire) {
        return NextStep::LeaveOverOwnerLimit;
    }
    if lock.is_held_by(acquire.id) {
        return NextStep::Write(Basis::Nothing);
    }
    // An owner that holds the lock already races again. If it joined the queue instead, the rule could take that for a deadlock.
    let owner_holds_lock = entries_of_owner(lock, acquire).any(|entry| entry.fence > 0);
    if owner_holds_lock {
        return NextStep::Write(Basis::Clock);
    }
    let is_queued = lock.entry(acquire.id).is_some();
    let only_tries = acquire.queue_ttl.is_zero();
    if is_queued {
        match by_rule {
            Outcome::Held { .. } => NextStep::GrantToWaiters,
            Outcome::Busy { ahead, .. } if ahead > 0 && has_joined && !only_tries => NextStep::KeepWaiting,
            _ => NextStep::Write(Basis::Nothing),
        }
    } else {
        match by_rule {
            Outcome::Refused(_) => NextStep::Write(Basis::Nothing),
            Outcome::Busy { .. } if only_tries => NextStep::Write(Basis::Nothing),
            _ => NextStep::JoinQueue,
        }
    }
}

/// Whether the request is in the lock, behind as many other requests of its owner as that owner may have.
fn is_over_owner_limit(lock: &Lock, acquire: &Acquire) -> bool {
    let requests_ahead = entries_of_owner(lock, acquire).position(|entry| entry.id == acquire.id);
    requests_ahead.is_some_and(|ahead| ahead >= acquire.owner_limit as usize)
}

/// The holders and then the waiters that have the request's owner. There are none if the request has no owner.
fn entries_of_owner<'a>(lock: &'a Lock, acquire: &'a Acquire) -> impl Iterator<Item = &'a Entry> {
    let entries = lock.record.holders.iter().chain(&lock.record.queue);
    entries.filter(|entry| entry.owner.is_some() && entry.owner == acquire.owner)
}

/// The basis for the grants to waiters, after so many conflicts.
///
/// `Basis::Clock` keeps failing if another lock with the same clock is busy. `Basis::Folder` keeps failing if many waiters of this
/// lock refresh their keys. So the attempts alternate between them.
pub(super) fn basis_of_grants(lock: &Lock, conflicts: u32) -> Basis {
    let is_turn_of_folder = conflicts % 2 == 1;
    // An owner that holds the lock can overtake the waiters, and `Basis::Folder` might not show that.
    let nobody_can_overtake = lock.record.holders.iter().all(|holder| holder.owner.is_none());
    if is_turn_of_folder && nobody_can_overtake { Basis::Folder } else { Basis::Clock }
}
