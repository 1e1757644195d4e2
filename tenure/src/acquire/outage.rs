//! A special case: the store fails while a task waits.
//!
//! The task goes on asking. An outage only decides which error ends the wait, and when a fallback handler is called.

use std::sync::Arc;
use std::time::Duration;

use crate::base::env::Moment;
use crate::base::error::Error;
use crate::telemetry::event::EventKind;

/// An outage that lasts for so long is reported.
pub(crate) const LONG_OUTAGE: Duration = Duration::from_secs(10);

/// How the store has failed the requests for a lock since its last answer. The default is a store that works.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outage {
    failures: Option<Arc<Failures>>,
}

#[derive(Debug)]
struct Failures {
    /// When the first request was sent that failed.
    since: Moment,
    /// When the last request failed.
    last_at: Moment,
    last_error: Error,
}

impl Outage {
    /// For how long the store has failed; zero if it works.
    pub(crate) fn lasted(&self, now: Moment) -> Duration {
        self.failures.as_ref().map_or(Duration::ZERO, |failures| now - failures.since)
    }

    /// The error of the last request; `None` if the store works.
    pub(crate) fn last_error(&self) -> Option<&Error> {
        self.failures.as_ref().map(|failures| &failures.last_error)
    }

    /// Continues the outage that other tasks have met, unless this task has met one itself.
    pub(crate) fn inherit(&mut self, of_others: Self) {
        if self.failures.is_none() {
            *self = of_others;
        }
    }

    /// Adds the failure of a request that was sent at `sent`. Returns an event if the outage has just become a long
    /// one.
    pub(crate) fn add(&mut self, error: &Error, sent: Moment, now: Moment) -> Option<EventKind> {
        let since = self.failures.as_ref().map_or(sent, |failures| failures.since);
        let was_long = self.failures.as_ref().is_some_and(|failures| failures.last_at - since >= LONG_OUTAGE);
        self.failures = Some(Arc::new(Failures { since, last_at: now, last_error: error.clone() }));

        let lasted = now - since;
        if lasted >= LONG_OUTAGE && !was_long {
            return Some(EventKind::Unavailable { lasted, error: error.to_string() });
        }
        None
    }
}
