//! Passing on: the hold of a mutex goes from one task of this process to the next, which accepts or declines it.
//!
//! With the option `keep_for`, a hold is also passed on to a task that has not come yet. Such a *kept* hold is not
//! renewed, and is released as soon as another process wants the lock. The store has it for no longer than `keep_for`
//! (see `Terms::ttl_after`), in case this process dies.

use std::sync::Arc;
use std::time::Duration;

use super::{Holds, renewing};
use crate::base::margin::certain_for;
use crate::hold::hold::Hold;
use crate::hold::state::{Decision, Event, State};
use crate::hold::terms::Terms;
use crate::telemetry::event::EventKind;

/// How long the tasks of a process may pass a lock on, if the store notifies the holder that others want it. Programs
/// without tenure take the same locks by polling, and nobody notifies of them.
pub(crate) const LONGEST_PASSING: Duration = Duration::from_secs(5);
/// The same if the store has no such notifications.
pub(super) const LONGEST_UNNOTIFIED_PASSING: Duration = Duration::from_millis(100);

/// Offers a hold to the next task, which has to [`accept`] it within that time. False if the store has to decide who
/// is next.
pub(crate) fn offer(holds: &Arc<Holds>, hold: &Hold, accept_within: Duration) -> bool {
    pass_on(holds, hold, Event::Offered { accept_within })
}

/// Keeps a hold for a later task, if the lock has the option `keep_for`. False if the hold has to be released.
pub(crate) fn keep(holds: &Arc<Holds>, hold: &Hold) -> bool {
    !hold.shared.terms.keep_for.is_zero() && pass_on(holds, hold, Event::Kept)
}

fn pass_on(holds: &Arc<Holds>, hold: &Hold, event: Event<'_>) -> bool {
    let has_fence = holds.store.properties.max_passes.is_none_or(|most| hold.passes() < most);
    if !has_fence || holds.store.env.now() >= hold.shared.pass_until {
        return false;
    }
    let Some(Decision::PassedOn { fence, since }) = holds.handle(&hold.shared, event) else { return false };
    holds.report(&hold.shared, &hold.shared.end_span(), EventKind::PassedOn { held: since - hold.since, fence });
    true
}

/// Renews a hold that was passed on, if more than a twentieth of its ttl is used up: a guard starts with its whole
/// ttl. If that fails, the hold is declined. With `keep_for`, the user has chosen a shorter start.
pub(crate) async fn restore_ttl(holds: &Arc<Holds>, hold: &Hold) {
    let Terms { ttl, max_hold, keep_for, .. } = *hold.shared.terms;
    let (whole, before) = (certain_for(ttl).min(max_hold.unwrap_or(ttl)), holds.store.env.now());
    let left = hold.remaining(before);
    if left >= whole - whole / 20 || left.is_zero() || !keep_for.is_zero() {
        return;
    }
    // In a task of its own, so that it also serves the next task if this one gives up.
    let (owner, batch) = (holds.clone(), vec![hold.shared.clone()]);
    let renewal = async move { _ = renewing::send(&owner, batch, owner.store.health.estimate()).await };
    if let Some(task) = holds.store.executor().spawn(renewal) {
        let _ = task.await;
    }
    // The renewal may show that the store's clock was set back. The task would have to wait until it has caught up.
    let is_fence_ahead = hold.shared.fence_usable_at() > holds.store.env.now() + whole / 10;
    if is_fence_ahead || hold.remaining(before) < whole - whole / 20 {
        decline(holds, hold);
    }
}

/// Accepts a hold that was passed on. False if that comes too late.
pub(crate) fn accept(holds: &Arc<Holds>, hold: &mut Hold) -> bool {
    let Some(Decision::Taken { since }) = holds.handle(&hold.shared, Event::Accepted) else { return false };
    hold.since = since;
    true
}

/// Declines a hold that was passed on: it is released.
pub(crate) fn decline(holds: &Arc<Holds>, hold: &Hold) {
    holds.handle(&hold.shared, Event::Declined);
}

/// Releases all holds that this process only keeps.
pub(crate) fn release_kept(holds: &Arc<Holds>) {
    let kept: Vec<_> = holds.schedule().holds().filter(|hold| hold.read(State::is_kept)).cloned().collect();
    kept.iter().for_each(|hold| _ = holds.handle(hold, Event::Declined));
}
