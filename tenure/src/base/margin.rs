//! The margin by which a holder regards its hold as over before the store does.

use std::time::Duration;

use crate::base::env::Moment;

/// The local deadline of a hold that was requested at `sent`, and is to last for `time`.
pub(crate) fn certain_until(sent: Moment, time: Duration) -> Moment {
    sent + certain_for(time)
}

/// How long a hold is certain, counted from its request. The store counts from when it carried out the request, which
/// is later. The margin is that of Redlock, for two clocks that drift apart: a hundredth, and two milliseconds.
pub(crate) fn certain_for(time: Duration) -> Duration {
    time.saturating_sub(time / 100 + Duration::from_millis(2))
}
