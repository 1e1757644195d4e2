//! Chooses the next step of an operation from the lock that it has read. These functions send nothing.
//!
//! A request *fits* if the rule would grant it the lock now.

use super::plan::{Basis, only_reads};
use super::room::max_requests;
use super::stored::Lock;
use crate::record::{Acquire, Entry, Op, Outcome, RequestId};

/// What an operation does after its first read, which may have returned only a sample of the lock's requests.
pub(super) enum FirstStep {
    /// The read is enough. The operation applies the rule, and writes any changes on this basis.
    Apply(Basis),
    /// It releases first, and then looks for waiters that fit.
    LeaveThenGrant,
    /// The sample is not enough.
    ReadWholeLock,
}

/// What a request for the lock does after a conflict.
pub(super) enum NextStep {
    /// It applies the rule, and writes any changes on this basis.
    Apply(Basis),
    /// It is queued and fits, so it writes the grants to all waiters that fit.
    GrantToWaiters,
    /// It has just joined the queue behind another waiter, and has nothing more to write.
    KeepWaiting,
    JoinQueue,
    /// It has joined the queue, but its owner has too many requests.
    LeaveOverOwnerLimit,
}

/// Chooses what an operation does after its first read. If that read is only a sample, it avoids reading the whole lock
/// where it can.
pub(super) fn first_step(lock: &Lock, op: &Op) -> FirstStep {
    // An operation that only asks whether its hold still exists needs no other key than its own.
    if only_reads(op) {
        return FirstStep::Apply(Basis::OwnKeyOnly);
    }
    if lock.is_whole {
        return FirstStep::Apply(Basis::ClockUnchanged);
    }
    // A sample is always enough for a renewal.
    if matches!(op, Op::Renew(_)) {
        return FirstStep::Apply(Basis::OwnKeyOnly);
    }

    let takes_only_some = lock.entry(op.id()).is_some_and(|own| own.permits < lock.record.limit);
    let is_reader = lock.is_held_by(op.id()) && takes_only_some;
    // An `Acquire` of a reader that holds the lock only confirms a grant that it got while it waited. Many readers
    // confirm at once. Their writes would conflict with each other if they relied on more than their own keys.
    if is_reader && matches!(op, Op::Acquire(_)) {
        return FirstStep::Apply(Basis::OwnKeyOnly);
    }

    // The waiter ahead writes any grants that are due.
    if may_rely_on_waiter(lock, op)
        && let Some(waiter) = waiter_ahead(lock, op.id())
    {
        return FirstStep::Apply(Basis::BehindWaiter(waiter));
    }

    // Many readers may release at once, and the sample may have missed a waiter. So each reader first deletes its own
    // key. Afterwards, the readers share one read of the whole lock, in which they look for waiters.
    let is_release_of_reader = is_reader && matches!(op, Op::Release(_));
    let sample_has_no_waiter = lock.record.queue.is_empty();
    if is_release_of_reader && sample_has_no_waiter {
        return FirstStep::LeaveThenGrant;
    }

    FirstStep::ReadWholeLock
}

/// Whether the operation can do without reading the whole lock, provided that the sample shows a waiter ahead of its
/// request.
fn may_rely_on_waiter(sample: &Lock, op: &Op) -> bool {
    let is_holder = sample.is_held_by(op.id());
    match op {
        // The holder only confirms its grant.
        Op::Acquire(_) if is_holder => true,
        Op::Acquire(acquire) => {
            // An owner might already hold the lock with another request, which the sample has missed.
            let has_no_owner = acquire.owner.is_none();
            // If the request does not queue, its first answer is final, and a final answer needs the whole lock.
            let will_queue = !acquire.queue_ttl.is_zero();
            // A refusal needs the whole lock too.
            has_no_owner && will_queue && sample.count < max_requests(acquire)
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

/// Chooses what a request for the lock does after a conflict, once it has read the whole lock.
///
/// `by_rule` is what the rule answers to the request on that lock. `has_joined` says whether this operation has put the
/// request into the queue.
pub(super) fn next_step(lock: &Lock, acquire: &Acquire, by_rule: Outcome, has_joined: bool) -> NextStep {
    // Several requests of one owner may have joined at the same time, unaware of each other. Those beyond the owner's
    // limit leave.
    if has_joined && is_over_owner_limit(lock, acquire) {
        return NextStep::LeaveOverOwnerLimit;
    }
    // The request has been granted already, and only has to confirm that.
    if lock.is_held_by(acquire.id) {
        return NextStep::Apply(Basis::OwnKeyOnly);
    }

    // A waiter has zero as its fence.
    let is_holder = |entry: &Entry| entry.fence > 0;
    let owner_holds_lock = entries_of_owner(lock, acquire).any(is_holder);
    // If this request joined the queue, its owner would both hold the lock and wait for it. If two owners do that, the
    // rule sees a deadlock and refuses one of them. So the request tries again to write its own grant, despite the risk
    // of another conflict.
    if owner_holds_lock {
        return NextStep::Apply(Basis::ClockUnchanged);
    }

    let is_queued = lock.entry(acquire.id).is_some();
    let only_tries = acquire.queue_ttl.is_zero();
    if is_queued {
        match by_rule {
            // The request fits now, but nobody has written its grant yet.
            Outcome::Held { .. } => NextStep::GrantToWaiters,
            Outcome::Busy { ahead, .. } if ahead > 0 && has_joined && !only_tries => NextStep::KeepWaiting,
            // The write refreshes the request's entry, or removes it if the request only tries.
            _ => NextStep::Apply(Basis::OwnKeyOnly),
        }
    } else {
        match by_rule {
            // These two answers are final, and grant nothing.
            Outcome::Refused(_) => NextStep::Apply(Basis::OwnKeyOnly),
            Outcome::Busy { .. } if only_tries => NextStep::Apply(Basis::OwnKeyOnly),
            // Even a request that fits joins the queue. Writing its grant could conflict again, but other clients
            // cannot make a join fail.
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

/// The basis for the grants to waiters, after so many failed attempts.
///
/// `ClockUnchanged` keeps failing if another lock with the same clock is busy. `KeysUnchanged` keeps failing if many
/// waiters of this lock refresh their keys. So the attempts alternate between them.
pub(super) fn basis_of_grants(lock: &Lock, failed_attempts: u32) -> Basis {
    let is_odd_attempt = failed_attempts % 2 == 1;
    // A holder's owner can overtake the waiters with a further request. `Basis::KeysUnchanged` would miss one that came
    // and went.
    let nobody_can_overtake = lock.record.holders.iter().all(|holder| holder.owner.is_none());
    if is_odd_attempt && nobody_can_overtake { Basis::KeysUnchanged } else { Basis::ClockUnchanged }
}
