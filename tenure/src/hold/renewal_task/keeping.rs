//! A special case: with the option `keep_for`, the process keeps a released mutex for a later task.
//!
//! A kept hold is passed on to a task that has not come yet. It is not renewed, and is released as soon as another
//! process wants the lock. The store has such a lock for no longer than `keep_for` (see `Terms::ttl_after`), in case
//! this process dies.

use std::sync::Arc;

use crate::hold::hold::{Hold, User};
use crate::hold::renewal_task::RenewalTask;

impl RenewalTask {
    /// Keeps a released hold for a later task of this process, if the lock has the option `keep_for`. False if others
    /// may want the lock, or if the store would have it for too long after a crash.
    pub(crate) fn keep(self: &Arc<Self>, hold: &Hold) -> bool {
        let keep_for = hold.shared.terms.keep_for;
        if keep_for.is_zero() {
            return false;
        }
        let left = hold.remaining(self.store.env.now());
        // The next task needs the last third to renew the hold.
        let time = left.checked_sub(keep_for / 3).filter(|_| left <= keep_for);
        time.is_some_and(|time| self.pass(hold, |now| User::Kept { until: now + time }))
    }

    /// Releases all holds that this process only keeps.
    pub(crate) fn release_kept(self: &Arc<Self>) {
        let kept: Vec<_> = self.schedule().holds().filter(|hold| hold.lock_state().user.is_kept()).cloned().collect();
        kept.iter().for_each(|hold| self.decline(&hold.current()));
    }
}
