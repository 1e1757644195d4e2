//! When a task gives up, and with which error.

use std::time::Duration;

use crate::acquire::outage::Outage;
use crate::acquire::request::{Delays, Request};
use crate::base::env::{Moment, NEVER};
use crate::base::error::{Error, ErrorKind};
use crate::base::key::Key;

/// The limits of one wait: a timeout, the length of an outage, and the user's policy for retries.
pub(crate) struct WaitLimits {
    pub(crate) give_up_at: Moment,
    longest_outage: Option<Duration>,
    delays: Option<Delays>,
    retry_at: Moment,
}

impl WaitLimits {
    pub(crate) fn new(request: &Request, give_up_at: Moment, longest_outage: Option<Duration>) -> Self {
        let delays = request.retries.as_ref().map(|retries| retries.0());
        Self { give_up_at, longest_outage, delays, retry_at: Moment::default() }
    }

    /// Whether the time has passed, or the store has failed for too long.
    pub(crate) fn is_over(&self, outage: &Outage, now: Moment) -> bool {
        let lasted = outage.lasted(now).map_or(Duration::ZERO, |(lasted, _)| lasted);
        now >= self.give_up_at || self.longest_outage.is_some_and(|longest| lasted >= longest)
    }

    /// When the user's policy asks again: [`NEVER`] without a policy, and `None` if its retries are used up.
    pub(crate) fn next_retry(&mut self, now: Moment) -> Option<Moment> {
        let Some(delays) = &mut self.delays else { return Some(NEVER) };
        if self.retry_at <= now {
            // Without any delay it would ask as fast as the store answers.
            self.retry_at = now + delays.next()?.max(Duration::from_millis(1));
        }
        Some(self.retry_at)
    }
}

/// The error of a task that gives up: the store failed in the end, the lock was busy, or the time was too short for an
/// answer.
pub(crate) fn gave_up(key: &Key, waited: Duration, outage: Option<(Duration, &Error)>, was_busy: bool) -> Error {
    let whole_ms = |time: Duration| Duration::from_millis(time.as_millis() as u64);
    if let Some((lasted, error)) = outage {
        let lasted = whole_ms(lasted);
        let message =
            format!("the lock {key:?} could not be taken, because the store has failed for {lasted:?}: {error}");
        return Error::with_source(ErrorKind::Unavailable, message, error.clone());
    }
    let waited = whole_ms(waited);
    let message = match was_busy {
        true => format!("the lock {key:?} was busy for all of {waited:?}"),
        false => {
            format!("the lock {key:?} may be free, but the store had not answered after {waited:?}. Allow more time")
        }
    };
    Error::new(ErrorKind::Timeout, message)
}
