//! One candidate between its terms: it pauses, and waits for the lock through outages.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports this"))]

use std::time::Duration;

use super::work::{Denials, LONGEST_PAUSE, exclusive, pause_after, rest};
use super::{Election, observe};
use crate::base::error::{ErrorKind, Result};
use crate::client::guard::Guard;
use crate::client::lock::Lock;

/// The pause after a request for the lock has failed.
const AFTER_ERROR: Duration = Duration::from_secs(1);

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
        let max_hold = None;
        let lock = exclusive(client, name, *ttl, max_hold).meta(meta).build()?;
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
        let env = &client.client.store.env;
        let mut pause = self.pause;
        let mut denials = Denials::default();
        loop {
            rest(client, pause).await;
            let asked_at = env.now();
            let locked = self.lock.lock().await;
            // A denial comes within one operation. If we have waited for longer, the store has served us in between.
            if env.now() - asked_at > client.options.op_timeout {
                denials.end();
            }
            match locked {
                Ok(guard) if guard.remaining() > *ttl / 2 => return Ok(guard),
                // After a slow reply or a pause of this process, the term would end as it begins. So we renew the lock first.
                Ok(guard) => match guard.refresh().await {
                    Ok(()) => return Ok(guard),
                    Err(_) => pause = Duration::ZERO,
                },
                Err(error) if error.is_transient() || error.kind() == ErrorKind::Overloaded => pause = AFTER_ERROR,
                Err(error) => {
                    let may_pass = denials.tolerate(client, &error);
                    if !may_pass {
                        return Err(error);
                    }
                    pause = AFTER_ERROR;
                }
            }
        }
    }

    /// Counts a term that has `lasted` this long, and returns the pause before the next campaign.
    pub fn end_term(&mut self, end: TermEnd, lasted: Duration) -> Duration {
        self.failures = match end {
            TermEnd::Stopped | TermEnd::Returned => 0,
            // A term that outlasts the longest pause starts the count again.
            TermEnd::Failed if lasted > LONGEST_PAUSE => 1,
            TermEnd::Failed => self.failures.saturating_add(1),
        };
        let env = &self.election.client.client.store.env;
        self.pause = if end == TermEnd::Stopped { Duration::ZERO } else { env.jitter(pause_after(self.failures)) };
        self.pause
    }
}
