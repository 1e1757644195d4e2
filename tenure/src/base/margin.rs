//! The safety margin that makes a hold expire on the client before it does in the store.

use std::time::Duration;

use crate::base::env::Moment;

/// Returns the local deadline for a hold of length `time` that was requested at `sent`.
pub(crate) fn certain_until(sent: Moment, time: Duration) -> Moment {
    sent + certain_for(time)
}

/// Returns how long a hold is guaranteed to last, counting from when the request was sent. The store counts from when
/// it ran the request, which is later. The margin is Redlock's allowance for clock drift: 1% plus 2 ms.
pub(crate) fn certain_for(time: Duration) -> Duration {
    time.saturating_sub(time / 100 + Duration::from_millis(2))
}

/// Returns how much of `time` a guard needs in order to start without asking the store. With less, an outage that its
/// TTL is meant to outlast would cost the lock.
pub(crate) fn nearly_all_of(time: Duration) -> Duration {
    time - time / 20
}
