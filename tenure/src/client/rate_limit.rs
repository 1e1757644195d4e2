//! [`RateLimit`]: each call holds its share of a resizable semaphore for one window, and nothing releases it.

use std::sync::Arc;
use std::time::Duration;

use crate::acquire::held_lock::HeldLock;
use crate::acquire::request::WaiterKind;
use crate::acquire::wait::{self, Tried};
use crate::base::duration::check_range;
use crate::base::error::{Error, ErrorKind, Result, invalid};
use crate::client::client::Client;
use crate::client::info::{Meta, Rate};
use crate::client::lock::options::Options;
use crate::client::lock::{Lock, LockBuilder};
use crate::client::wait::Wait;
use crate::hold::terms::{Renewal, TTL};

/// A grant has to arrive within its window, so the shortest one allows for a slow store.
const WINDOW: (Duration, Duration) = (Duration::from_secs(1), TTL.1);

/// A limit on calls that all machines share. See [`Client::rate_limit`].
///
/// It's cheap to clone.
#[derive(Clone, Debug)]
pub struct RateLimit {
    semaphore: LockBuilder,
    rate: Rate,
}

/// The result of [`RateLimit::try_acquire`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "the call may have been refused"]
pub enum Admission {
    /// The call fits within the limit, and has been counted.
    Admitted,
    /// The call doesn't fit, and hasn't been counted.
    Refused {
        /// When to try again. That attempt can be refused too, if it costs more than has expired by then or if other
        /// callers come first. If the window holds as many calls as the store allows, this is just a hundredth of the window.
        retry_after: Duration,
    },
}

impl Admission {
    /// Returns `true` if the call may go ahead.
    pub fn is_admitted(self) -> bool {
        self == Self::Admitted
    }
}

impl Client {
    /// Returns a rate limit that admits calls with a total cost of up to `limit` in any `window`, across all machines.
    ///
    /// The window slides, so there's no burst at its edge. Clients may disagree about the limit and the window, as in a
    /// rolling deployment: each call takes `cost / limit` of the capacity for its own caller's window.
    ///
    /// The store keeps one entry per call, so the limit can be at most 10,000, or 1,000 on etcd and 100 on Kubernetes. The
    /// window must be between a second and 7 days. A rate limit uses the client's `queue_ttl` and `op_timeout`, and ignores
    /// its other options and its owner.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> tenure::Result<()> {
    /// # let client = tenure::open("memory:").await?;
    /// use std::time::Duration;
    /// use tenure::Admission;
    ///
    /// let sms = client.rate_limit("sms", 100, Duration::from_secs(60));
    /// sms.acquire(99).await?;
    /// let Admission::Refused { retry_after } = sms.try_acquire(2).await? else { panic!("only one is left") };
    /// println!("try again in {retry_after:?}");
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias("get_rate_limiter", "throttle"))]
    pub fn rate_limit(&self, name: impl AsRef<str>, limit: u32, window: Duration) -> RateLimit {
        let rate = Rate { limit, window };
        let options = Options {
            ttl: window,
            renewal: Renewal::Off,
            resizable: true,
            queue_ttl: self.options.queue_ttl,
            op_timeout: self.options.op_timeout,
            meta: Some(Ok(Meta::encode_for_rate_limit(rate))),
            waiter: WaiterKind::RateLimit,
            ..Options::default()
        };
        // An owner's calls would all share one entry.
        let semaphore = LockBuilder { owner: None, options: Arc::new(options), ..self.semaphore(name, limit) };
        RateLimit { semaphore, rate }
    }
}

impl RateLimit {
    /// Returns the rate limit's name.
    pub fn name(&self) -> &str {
        &self.semaphore.name
    }

    /// Admits a call if its `cost` fits within the limit right now, and nobody is waiting.
    ///
    /// This takes one request to the store, whatever the result.
    ///
    /// # Errors
    ///
    /// * [`ErrorKind::Invalid`] if the cost is zero or above the limit, or the name, limit or window is invalid.
    /// * [`ErrorKind::Mismatch`] if the name is in use as a lock or as a semaphore that isn't resizable.
    /// * Another error if the store fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call may count for a moment, until it's withdrawn in the background.
    pub async fn try_acquire(&self, cost: u32) -> Result<Admission> {
        let lock = self.lock_for(cost)?;
        Ok(match wait::try_once(&lock.client, &lock.request).await? {
            Tried::Held(held) => {
                keep_for_window(held);
                Admission::Admitted
            }
            Tried::Busy { retry_in } => Admission::Refused { retry_after: retry_in },
        })
    }

    /// Waits until a call with this `cost` is admitted.
    ///
    /// Callers are admitted in order, so cheap calls can't starve an expensive one. If the window holds as many calls
    /// as the store allows, there's no room to queue, so callers poll and can overtake each other.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`try_acquire`](Self::try_acquire), but waits through an outage. With a
    /// [timeout](Wait::timeout), it can also fail with [`ErrorKind::Timeout`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call leaves the queue and doesn't count.
    pub fn acquire(&self, cost: u32) -> Wait<()> {
        let lock_or_error = self.lock_for(cost);
        Wait::new(async move |timeout| {
            let lock = lock_or_error?;
            match lock.wait(lock.give_up_at(timeout), None).await {
                Ok(held) => {
                    keep_for_window(held);
                    Ok(())
                }
                Err(error) if error.is_timeout() => {
                    let message = format!("the rate limit {:?} didn't admit the call before its timeout", lock.name());
                    Err(Error::with_source(ErrorKind::Timeout, message, error))
                }
                Err(error) => Err(error),
            }
        })
    }

    fn lock_for(&self, cost: u32) -> Result<Lock> {
        let name = self.name();
        let Rate { limit, window } = self.rate;
        let store = &self.semaphore.client.store;
        let max_limit = store.properties.max_holders;
        if !(1..=max_limit).contains(&limit) {
            return Err(invalid(format!(
                "the rate limit {name:?} has a limit of {limit}, but this {} store allows 1 to {max_limit} per window. For \
                 a higher rate, use a shorter window",
                store.kind
            )));
        }
        if !(1..=limit).contains(&cost) {
            return Err(invalid(format!(
                "the rate limit {name:?} can never admit a call that costs {cost}. Use a cost from 1 to its limit of {limit}"
            )));
        }
        check_range("window", window, WINDOW)?;
        self.semaphore.clone().permits(cost).build()
    }
}

/// Leaves the hold in the store until it expires.
fn keep_for_window(held: HeldLock) {
    drop(held.into_hold());
}
