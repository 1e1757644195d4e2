//! One candidate between its terms: it pauses, and waits for the lock through outages.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports this"))]

use std::time::Duration;

use super::work::{Denials, exclusive, pause_after, rest};
use super::{Election, observe};
use crate::base::error::{ErrorKind, Result};
use crate::client::guard::Guard;
use crate::client::lock::Lock;

/// One candidate. Its caller runs the work of each term, and releases the lock afterwards.
#[derive(Debug)]
pub struct Campaign<'a> {
    election: &'a Election,
    lock: Lock,
    /// The pause before the next campaign.
    pause: Duration,
    /// The number of short terms in a row whose work has failed.
    failures: u32,
}

/// Why a term ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TermEnd {
    /// A request, a shutdown, or the loss of the lock stopped the work.
    Stopped,
    /// The work returned by itself.
    Returned,
    /// The work returned an error.
    Failed,
}

impl<'a> Campaign<'a> {
    /// A candidate whose metadata also has the fields in `details`.
    ///
    /// # Errors
    ///
    /// If the name or an option of the election is invalid.
    pub fn new(election: &'a Election, details: &[(&str, String)]) -> Result<Self> {
        let Election { client, name, address, ttl, .. } = election;
        let meta = observe::metadata(client.options.purpose.clone(), address.clone(), details)?;
        let lock = exclusive(client, name, *ttl, None).meta(meta).build()?;
        Ok(Self { election, lock, pause: Duration::ZERO, failures: 0 })
    }

    /// Waits for the lock, after the pause that [`end_term`](Self::end_term) has chosen.
    ///
    /// # Errors
    ///
    /// As [`Election::run`].
    ///
    /// # Cancel safety
    ///
    /// The candidate leaves the queue in the background.
    pub async fn win(&self) -> Result<Guard> {
        let Election { client, ttl, .. } = self.election;
        let (env, mut pause, mut denials) = (&client.client.store.env, self.pause, Denials::default());
        loop {
            rest(client, pause).await;
            let (asked, result) = (env.now(), self.lock.lock().await);
            // A refusal comes within one operation, so the store has not refused a longer wait all the time.
            if env.now() - asked > client.options.op_timeout {
                denials.end();
            }
            match result {
                // After a slow reply or a pause of this process, the term would end as it begins.
                Ok(guard) if guard.remaining() > *ttl / 2 || guard.refresh().await.is_ok() => return Ok(guard),
                Ok(_) => pause = Duration::ZERO,
                Err(error) if error.is_transient() || error.kind() == ErrorKind::Overloaded => pause = pause_after(1),
                Err(error) if denials.may_pass(client, &error) => pause = pause_after(1),
                Err(error) => return Err(error),
            }
        }
    }

    /// Counts a term that has `lasted` this long, and returns the pause before the next campaign.
    pub fn end_term(&mut self, end: TermEnd, lasted: Duration) -> Duration {
        // A term that outlasts the longest pause starts the count again.
        if end != TermEnd::Failed || lasted > pause_after(u32::MAX) {
            self.failures = 0;
        }
        self.failures = self.failures.saturating_add(u32::from(end == TermEnd::Failed));
        let env = &self.election.client.client.store.env;
        self.pause = if end == TermEnd::Stopped { Duration::ZERO } else { env.jitter(pause_after(self.failures)) };
        self.pause
    }
}
