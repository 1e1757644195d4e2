//! Hand-offs: a mutex's hold passes from one task in this process to the next, which accepts or declines it.
//!
//! A kept hold isn't renewed, and is released as soon as another process wants the lock. In case this process dies, it
//! expires within `keep_for` (see `Terms::ttl_at_age`).

use std::sync::Arc;
use std::time::Duration;

use super::{Holds, renewing};
use crate::base::margin::{certain_for, nearly_all_of};
use crate::hold::hold::{Hold, SharedHold};
use crate::hold::state::{Decision, Event, State};
use crate::hold::terms::Terms;
use crate::telemetry::event::EventKind;

/// How long a process may keep handing off a lock if the store notifies it when others want it. Programs that don't use
/// tenure poll for the same locks, and trigger no notification.
pub(crate) const LONGEST_PASSING: Duration = Duration::from_secs(5);
/// The same limit, for stores without those notifications.
pub(super) const LONGEST_UNNOTIFIED_PASSING: Duration = Duration::from_millis(100);

/// Offers a hold to the next task, which must [accept](try_accept) it in time. Returns `false` if the store has to
/// decide who is next.
pub(crate) fn try_offer(holds: &Arc<Holds>, hold: &Hold, accept_within: Duration) -> bool {
    pass_on(holds, hold, Event::Offered { accept_within })
}

/// Keeps a hold for a later task if `keep_for` is set. Returns `false` if the hold must be released instead.
pub(crate) fn try_keep(holds: &Arc<Holds>, hold: &Hold) -> bool {
    if hold.shared.terms.keep_for().is_zero() {
        return false;
    }
    pass_on(holds, hold, Event::Kept)
}

/// Hands off the hold with `Event::Offered` or `Event::Kept`. Returns `false` if it must be released instead.
fn pass_on(holds: &Arc<Holds>, hold: &Hold, event: Event<'_>) -> bool {
    // Each hand-off increments the fencing token. Some stores can only guarantee a higher token for their next grant
    // for up to `max_passes` hand-offs.
    let are_passes_used_up = holds.store.properties.max_passes.is_some_and(|max_passes| hold.passes() >= max_passes);
    // After `pass_until` the hold goes back to the store, so that other processes get a chance.
    if are_passes_used_up || holds.store.env.now() >= hold.shared.pass_until {
        return false;
    }

    let decision = holds.handle(&hold.shared, event);
    let Some(Decision::PassedOn { fence, since: passed_at }) = decision else { return false };
    holds.report(&hold.shared, &hold.shared.end_span(), EventKind::PassedOn { held: passed_at - hold.since, fence });
    true
}

/// Renews a handed-off hold, so that the next guard starts with almost a full TTL. If that fails, the hold is declined,
/// which releases it.
pub(crate) async fn restore_ttl(holds: &Arc<Holds>, hold: &Hold) {
    let Terms { ttl, max_hold, .. } = *hold.shared.terms;
    let whole_time = certain_for(ttl).min(max_hold.unwrap_or(ttl));
    let enough_time = nearly_all_of(whole_time);

    let before_renewal = holds.store.env.now();
    let time_left = hold.remaining(before_renewal);
    // A hold with no time left has ended, and can't be renewed.
    let needs_renewal = Duration::ZERO < time_left && time_left < enough_time;
    // By setting `keep_for`, the user accepts that a guard may start with less than its TTL.
    let may_start_short = !hold.shared.terms.keep_for().is_zero();
    if !needs_renewal || may_start_short {
        return;
    }

    // Spawn the renewal so that it keeps running if the caller gives up, and benefits the next task instead.
    let renewal = renew(holds.clone(), vec![hold.shared.clone()]);
    if let Some(task) = holds.store.executor().spawn(renewal) {
        let _ = task.await;
    }

    // The next task must wait until the store's clock has passed the fencing token. If the renewal showed that the
    // clock was set back, that wait could use up much of the hold's time.
    let longest_wait_for_clock = whole_time / 10;
    let is_fence_far_ahead = hold.shared.fence_usable_at() > holds.store.env.now() + longest_wait_for_clock;
    // The time is measured from before the renewal, so that its round trip does not count against the hold.
    if is_fence_far_ahead || hold.remaining(before_renewal) < enough_time {
        decline(holds, hold);
    }
}

async fn renew(holds: Arc<Holds>, batch: Vec<Arc<SharedHold>>) {
    // The hold's deadline shows whether the renewal has succeeded.
    let _ = renewing::send(&holds, batch, holds.store.health.estimate()).await;
}

/// Accepts a handed-off hold. Returns `false` if it's too late.
pub(crate) fn try_accept(holds: &Arc<Holds>, hold: &mut Hold) -> bool {
    let decision = holds.handle(&hold.shared, Event::Accepted);
    let Some(Decision::Taken { since }) = decision else { return false };
    hold.since = since;
    true
}

/// Declines a handed-off hold, which releases it.
pub(crate) fn decline(holds: &Arc<Holds>, hold: &Hold) {
    holds.handle(&hold.shared, Event::Declined);
}

pub(crate) fn release_kept(holds: &Arc<Holds>) {
    let kept: Vec<_> = holds.schedule().holds().filter(|hold| hold.read(State::is_kept)).cloned().collect();
    for hold in &kept {
        holds.handle(hold, Event::Declined);
    }
}
