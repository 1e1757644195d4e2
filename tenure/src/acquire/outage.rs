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
pub(crate) struct Outage(Option<Arc<Failures>>);

#[derive(Debug)]
struct Failures {
    since: Moment,
    last: Moment,
    error: Error,
}

impl Outage {
    /// For how long the store has failed, and its last error; `None` if it works.
    pub(crate) fn lasted(&self, now: Moment) -> Option<(Duration, &Error)> {
        self.0.as_ref().map(|failures| (now - failures.since, &failures.error))
    }

    /// Continues the outage that other tasks have met, unless this task has met one itself.
    pub(crate) fn inherit(&mut self, of_others: Self) {
        self.0 = self.0.take().or(of_others.0);
    }

    /// Adds the failure of a request that was sent at `sent`. Returns an event if the outage has just become a long
    /// one.
    pub(crate) fn add(&mut self, error: &Error, sent: Moment, now: Moment) -> Option<EventKind> {
        let (since, last) = self.0.as_ref().map_or((sent, sent), |failures| (failures.since, failures.last));
        self.0 = Some(Arc::new(Failures { since, last: now, error: error.clone() }));
        let has_become_long = now - since >= LONG_OUTAGE && last - since < LONG_OUTAGE;
        has_become_long.then(|| EventKind::Unavailable { lasted: now - since, error: error.to_string() })
    }
}
