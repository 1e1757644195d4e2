//! A hold between two tasks of this process: passed on, and then accepted or declined.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::base::env::{self, Moment};
use crate::base::margin::certain_for;
use crate::hold::hold::{Hold, Terms, User};
use crate::hold::renewal_task::RenewalTask;
use crate::telemetry::event::EventKind;

impl RenewalTask {
    /// Passes a hold on to the next task of this process, which has to [accept](Self::accept) it within that time.
    /// False if the store has to decide who is next.
    pub(crate) fn pass_on(self: &Arc<Self>, hold: &Hold, accept_within: Duration) -> bool {
        self.pass(hold, |now| User::Offered { until: now + accept_within })
    }

    pub(super) fn pass(self: &Arc<Self>, hold: &Hold, next: impl FnOnce(Moment) -> User) -> bool {
        let shared = &hold.shared;
        let passed = self.update(shared, |state, now| {
            let passes = state.fence.get() - shared.granted.get();
            let has_fence = self.store.properties.max_passes.is_none_or(|most| passes < most);
            let may_pass =
                has_fence && !self.is_closed.load(Ordering::Acquire) && !shared.has_been_passed_on_for_long(now);
            let is_passed = may_pass && state.pass_on(&shared.terms, now, next(now));
            is_passed.then(|| (state.fence, state.since, state.end_span()))
        });
        let Some((fence, since, span)) = passed else { return false };
        self.report(shared, &span, EventKind::PassedOn { held: since - hold.since, fence });
        true
    }

    /// Renews a hold that was passed on, if more than a twentieth of its ttl is used up: a guard starts with its whole
    /// ttl. If that fails, the hold is declined. With `keep_for`, the user has chosen a shorter start.
    pub(crate) async fn restore_ttl(self: &Arc<Self>, hold: &Hold) {
        let Terms { ttl, max_hold, keep_for, .. } = *hold.shared.terms;
        let whole = certain_for(ttl).min(max_hold.unwrap_or(ttl));
        let (before, left) = (self.store.env.now(), hold.remaining(self.store.env.now()));
        if left >= whole - whole / 20 || left.is_zero() || !keep_for.is_zero() {
            return;
        }
        // In a task of its own, so that it also serves the next task if this one gives up.
        let (task, shared) = (self.clone(), hold.shared.clone());
        if let Some(renewal) = env::spawn(async move { task.renew(vec![shared], task.store.health.estimate()).await }) {
            let _ = renewal.await;
        }
        if hold.remaining(before) < whole - whole / 20 {
            self.decline(hold);
        }
    }

    /// Accepts a hold that was passed on. False if that comes too late.
    pub(crate) fn accept(self: &Arc<Self>, hold: &mut Hold) -> bool {
        let accepted = self.update(&hold.shared, |state, now| {
            let is_in_time = state.end.is_none() && now < state.deadline;
            is_in_time.then(|| {
                // Nobody held it while it was only kept.
                if std::mem::replace(&mut state.user, User::Task).is_kept() {
                    state.since = now;
                }
                state.since
            })
        });
        hold.since = accepted.unwrap_or(hold.since);
        accepted.is_some()
    }

    /// Declines a hold that was passed on: it is released.
    pub(crate) fn decline(self: &Arc<Self>, hold: &Hold) {
        self.update(&hold.shared, |state, now| state.user.withdraw(now));
        self.expire(&hold.shared);
    }
}
