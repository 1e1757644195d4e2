//! The store's latest replies to the tasks that want a lock: an answer, or failures since the last one.
//!
//! A task that waits goes on asking through an outage. The failures decide which error ends its wait (`verdict.rs`),
//! when a fallback handler is called, and whether a try asks the store although another task is ahead.

use std::sync::Arc;
use std::time::Duration;

use crate::base::env::Moment;
use crate::base::error::{Cause, Error};
use crate::telemetry::event::EventKind;

/// An outage that lasts for so long is reported.
pub(crate) const LONG_OUTAGE: Duration = Duration::from_secs(10);
/// A busy lock still counts as busy if the store has only been silent for less than this.
const BRIEF_STALL: Duration = Duration::from_secs(1);

/// The store's last answer about a lock, and its failures since then. The default is a store that works.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecentReplies {
    failures: Option<Arc<Failures>>,
    /// The last answer was that the lock is busy, and since then the store has only been silent. The grant of a mutex to
    /// another task of this client counts as such an answer.
    follows_busy_answer: bool,
}

#[derive(Debug)]
struct Failures {
    /// When the first request was sent that failed.
    since: Moment,
    /// When the last request failed.
    last_at: Moment,
    last_error: Error,
}

impl RecentReplies {
    /// A store that works, and has just found the lock busy.
    pub(crate) fn after_busy_answer() -> Self {
        Self { failures: None, follows_busy_answer: true }
    }

    /// Whether the holder is probably still at work, so that a fallback must not begin beside it.
    pub(crate) fn is_brief_stall(&self, now: Moment) -> bool {
        self.follows_busy_answer && self.failed_for(now) < BRIEF_STALL
    }

    /// For how long the store has failed; zero if it works.
    pub(crate) fn failed_for(&self, now: Moment) -> Duration {
        self.failures.as_ref().map_or(Duration::ZERO, |failures| now - failures.since)
    }

    /// The error of the last request; `None` if the store works.
    pub(crate) fn last_error(&self) -> Option<&Error> {
        self.failures.as_ref().map(|failures| &failures.last_error)
    }

    /// Continues the outage that other tasks have met, unless this task has met one itself.
    pub(crate) fn inherit(&mut self, of_others: Self) {
        let has_news = of_others.failures.is_some() || of_others.follows_busy_answer;
        if self.failures.is_none() && has_news {
            *self = of_others;
        }
    }

    /// Adds the failure of a request that was sent at `sent`. Returns an event if the outage has just become a long
    /// one.
    pub(crate) fn add_failure(&mut self, error: &Error, sent: Moment, now: Moment) -> Option<EventKind> {
        // The nodes of a quorum have a limit of their own, which passes within a brief stall.
        self.follows_busy_answer &= error.cause() == Cause::Silent;
        self.add(error, sent, now)
    }

    /// The same for a request that the task's timeout has cut off. Its error only says that no answer came, so an
    /// earlier error of the outage says more about the cause.
    pub(crate) fn add_cut_off(&mut self, error: &Error, sent: Moment, now: Moment) -> Option<EventKind> {
        let cause = self.last_error().unwrap_or(error).clone();
        self.add(&cause, sent, now)
    }

    fn add(&mut self, error: &Error, sent: Moment, now: Moment) -> Option<EventKind> {
        let since = self.failures.as_ref().map_or(sent, |failures| failures.since.min(sent));
        let was_long = self.failures.as_ref().is_some_and(|failures| failures.last_at - failures.since >= LONG_OUTAGE);
        self.failures = Some(Arc::new(Failures { since, last_at: now, last_error: error.clone() }));

        let lasted = now - since;
        if lasted >= LONG_OUTAGE && !was_long {
            return Some(EventKind::Unavailable { lasted, error: error.to_string() });
        }
        None
    }
}
