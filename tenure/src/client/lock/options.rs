//! Lock options: their defaults, their validation, and the setters that both builders share.

use std::time::Duration;

use crate::acquire::request::{Retries, WaiterKind};
use crate::base::duration::check_range;
use crate::base::error::{Result, invalid};
use crate::base::margin::certain_for;
use crate::client::codec::Encoded;
use crate::client::info::META_MAX;
use crate::client::lock::fallback::Handler;
use crate::client::lock::ignored::OwnOptions;
use crate::hold::terms::{Renewal, TTL};
use crate::store::shared::Waiting;

/// The maximum length of a purpose, in bytes.
const PURPOSE_MAX: usize = META_MAX / 4;

/// A lock's options. Each client also has a set, which provides the defaults for its locks.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) ttl: Duration,
    pub(crate) queue_ttl: Duration,
    pub(crate) renewal: Renewal,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) retries: Option<Retries>,
    pub(crate) local_queue: bool,
    /// How many times the owner may hold the lock at once.
    pub(crate) reentrant: Option<u32>,
    /// Only a semaphore's own builder sets this.
    pub(crate) resizable: bool,
    pub(crate) keep_for: Duration,
    pub(crate) op_timeout: Duration,
    pub(crate) purpose: Option<String>,
    /// The user's metadata, or the error from encoding it. Setters can't fail, so `validate` returns the error.
    pub(crate) meta: Option<Encoded>,
    pub(crate) fallback: Option<Handler>,
    pub(crate) waiter: WaiterKind,
    pub(crate) own: OwnOptions,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            ttl: Duration::from_secs(30),
            queue_ttl: Waiting::USUAL.queue_ttl,
            renewal: Renewal::Adaptive,
            max_hold: None,
            retries: None,
            local_queue: true,
            reentrant: None,
            resizable: false,
            keep_for: Duration::ZERO,
            op_timeout: Duration::from_secs(2),
            purpose: None,
            meta: None,
            fallback: None,
            waiter: WaiterKind::Task,
            own: OwnOptions::default(),
        }
    }
}

impl Options {
    /// The minimum and maximum `op_timeout`.
    const OP_TIMEOUT: (Duration, Duration) = (Duration::from_millis(1), Duration::from_secs(600));

    /// Rejects invalid options, with a message that names the option, its value and the valid values.
    pub(crate) fn validate(&self) -> Result<()> {
        check_range("ttl", self.ttl, TTL)?;
        check_range("queue_ttl", self.queue_ttl, Waiting::QUEUE_TTL)?;
        check_range("op_timeout", self.op_timeout, Self::OP_TIMEOUT)?;

        // Zero disables `keep_for`. Otherwise a new hold uses `keep_for` as its TTL until the first renewal, so it has
        // to be a valid TTL that is no longer than `ttl`.
        if !self.keep_for.is_zero() {
            let (shortest_ttl, _) = TTL;
            check_range("keep_for", self.keep_for, (shortest_ttl, self.ttl))?;
        }

        if let Renewal::Every(interval) = self.renewal {
            let shortest = self.ttl / 100;
            // The client trusts a hold for its TTL minus a margin for clock drift, and the renewal has to start within
            // that time.
            let longest = certain_for(self.ttl) - Duration::from_millis(1);
            check_range("watchdog_interval", interval, (shortest, longest))?;
        }

        if let Some(max_hold) = self.max_hold
            && max_hold < Duration::from_millis(1)
        {
            return Err(invalid(format!(
                "max_hold of {max_hold:?} would end every hold immediately: use at least 1ms"
            )));
        }
        if self.reentrant == Some(0) {
            return Err(invalid("reentrant(0) would reject every request: use at least 1"));
        }

        match &self.meta {
            Some(Err(encoding_error)) => return Err(encoding_error.clone()),
            Some(Ok(meta)) if meta.len() > META_MAX => {
                return Err(invalid(format!(
                    "the metadata is {} bytes long, but the maximum is {META_MAX}",
                    meta.len()
                )));
            }
            Some(Ok(_)) | None => {}
        }
        if let Some(purpose) = &self.purpose
            && purpose.len() > PURPOSE_MAX
        {
            return Err(invalid(format!(
                "the purpose is {} bytes long, but the maximum is {PURPOSE_MAX}",
                purpose.len()
            )));
        }
        Ok(())
    }
}

/// Defines the setters that `ClientBuilder` and `LockBuilder` share.
macro_rules! option_setters {
    () => {
        fn options_mut(&mut self) -> &mut $crate::client::lock::options::Options {
            std::sync::Arc::make_mut(&mut self.options)
        }

        /// Sets the lock's time to live (TTL), which is how long the store keeps the lock without a renewal.
        ///
        /// Defaults to 30 s, and must be between 10 ms and 7 days.
        ///
        /// This is how long others have to wait if the holder crashes. It's also how long a holder can be cut off from
        /// the store before it loses the lock.
        #[doc(alias("expiry", "with_expiry", "with_ttl", "lease_time"))]
        pub fn ttl(mut self, ttl: Duration) -> Self {
            self.options_mut().ttl = ttl;
            self
        }

        /// Sets how long a waiter stays in the queue without refreshing its entry.
        ///
        /// Defaults to 3 s (15 s on Kubernetes), and must be between 10 ms and 1 h. If the [`ttl`](Self::ttl) is
        /// shorter, that's used instead.
        ///
        /// Waiters refresh their entries after a third of this time. If the waiter at the head of the queue dies, it
        /// holds up the others for at most this long. A waiter that is paused for longer rejoins the queue at the back.
        ///
        /// A waiter with 16 or more others ahead of it polls less often the longer it waits, and its entry lasts up to
        /// four times as long.
        ///
        /// On Redis, a waiter whose entry still covers 95% of its TTL can start as soon as it's notified, which saves a
        /// round trip.
        pub fn queue_ttl(mut self, queue_ttl: Duration) -> Self {
            self.options_mut().queue_ttl = queue_ttl;
            self
        }

        /// Enables or disables the watchdog, which renews the lock in the background while its guard is alive.
        ///
        /// The watchdog is on by default, with an adaptive interval. If you turn it off, renew the lock yourself with
        /// [`Guard::refresh`](crate::Guard::refresh).
        ///
        /// This method and [`watchdog_interval`](Self::watchdog_interval) override each other, so `watchdog(true)`
        /// discards an interval that you set earlier.
        pub fn watchdog(mut self, on: bool) -> Self {
            use $crate::client::lock::ignored::Ignorable;
            use $crate::hold::terms::Renewal;
            let options = self.options_mut();
            if on {
                options.own.insert(Ignorable::Watchdog);
                options.renewal = Renewal::Adaptive;
            } else {
                options.own.remove(Ignorable::Watchdog);
                options.renewal = Renewal::Off;
            }
            self
        }

        /// Makes the watchdog renew the lock at a fixed interval.
        ///
        /// The interval must be at least 1% of the TTL, and less than the TTL. This overrides an earlier
        /// [`watchdog(false)`](Self::watchdog).
        ///
        /// By default, the interval adapts to the store. It's a third of the TTL, or less if the store is slow or often
        /// fails, so that there's always time left for three attempts:
        ///
        /// ```text
        /// interval = min(ttl/3, ttl − margin − 5·attempt) · (1 − failures), and at least ttl/10
        /// attempt  = SRTT + 4·RTTVAR, the smoothed round trip and its deviation as in RFC 6298
        /// failures = the share of recent requests that failed
        /// ```
        ///
        /// [`Client::health`](crate::Client::health) reports the measured values. If a single attempt takes more than a
        /// sixth of the TTL, three no longer fit, which means that the TTL is too short for this store.
        pub fn watchdog_interval(mut self, interval: Duration) -> Self {
            self.options_mut().own.insert($crate::client::lock::ignored::Ignorable::Watchdog);
            self.options_mut().renewal = $crate::hold::terms::Renewal::Every(interval);
            self
        }

        /// Limits the total time that the lock can be held.
        ///
        /// By default there's no limit, so a program that hangs or leaks its guard keeps the lock: renewals continue
        /// whether or not the program is making progress.
        ///
        /// Once the limit is reached, the hold ends even if every renewal has succeeded.
        /// [`Guard::lost`](crate::Guard::lost) completes with [`Loss::MaxHold`](crate::Loss::MaxHold), and the lock is
        /// released in the background.
        pub fn max_hold(mut self, limit: Duration) -> Self {
            self.options_mut().own.insert($crate::client::lock::ignored::Ignorable::MaxHold);
            self.options_mut().max_hold = Some(limit);
            self
        }

        /// Retries after each of the given delays, and gives up when they run out.
        ///
        /// By default, the client retries as often as it needs to and never gives up.
        ///
        /// A notification from the store still wakes the waiter immediately, and every delay lasts at least a
        /// millisecond. The closure is called to produce the delays for each wait, for example with the `backon` crate:
        ///
        /// ```
        /// # #[tokio::main(flavor = "current_thread")]
        /// # async fn main() -> tenure::Result<()> {
        /// use std::time::Duration;
        ///
        /// use backon::{BackoffBuilder, ExponentialBuilder};
        ///
        /// let client = tenure::open("memory:").await?;
        /// let guard = client.lock("invoice-42").retry(|| [Duration::from_millis(200); 3]).await?;
        /// guard.release().await?;
        /// let guard = client.lock("invoice-42").retry(|| ExponentialBuilder::default().with_jitter().build()).await?;
        /// # assert!(guard.is_held());
        /// # Ok(())
        /// # }
        /// ```
        pub fn retry<I>(mut self, delays: impl Fn() -> I + Send + Sync + 'static) -> Self
        where
            I: IntoIterator<Item = Duration, IntoIter: Send + 'static>,
        {
            use $crate::acquire::request::{Delays, Retries};
            let boxed_delays = move || -> Delays { Box::new(delays().into_iter()) };
            self.options_mut().own.insert($crate::client::lock::ignored::Ignorable::Retry);
            self.options_mut().retries = Some(Retries(std::sync::Arc::new(boxed_delays)));
            self
        }

        /// Retries up to `times` times, `interval` apart, and then gives up.
        ///
        /// This is a simpler form of [`retry`](Self::retry).
        #[doc(alias("set_retry", "with_tries", "with_retry_delay"))]
        pub fn retry_every(self, times: u32, interval: Duration) -> Self {
            self.retry(move || std::iter::repeat_n(interval, times as usize))
        }

        /// Enables or disables the local queue, which is on by default.
        ///
        /// With the local queue, tasks in this process that want the same lock line up in memory, and only a few of
        /// them contact the store.
        ///
        /// Tasks can then hand an exclusive lock to each other without going through the store, each time with a higher
        /// fencing token, until another process requests it. If the notification about that request is lost, the other
        /// process waits up to 5 s longer. These hand-offs don't happen on a quorum, a ring or Kubernetes, or if you
        /// use an [owner](crate::Client::owner) or [`retry`](Self::retry).
        ///
        /// Once a process has more than eight readers, additional readers may share a hold and its fencing token.
        ///
        /// A task has to be polled when its turn comes. If it isn't, the turn passes to the next task after
        /// [`queue_ttl`](Self::queue_ttl).
        pub fn local_queue(mut self, on: bool) -> Self {
            self.options_mut().local_queue = on;
            self
        }

        /// Makes the lock reentrant, so that its owner can hold it up to `max` times at once.
        ///
        /// Identify the owner with [`Client::owner`](crate::Client::owner), using a separate ID for each request or
        /// job. Otherwise, the owner is the built [`Lock`](crate::Lock) together with its clones, and never the task or
        /// the thread. That has two consequences:
        ///
        /// * **Tasks that share a built reentrant lock don't exclude each other.** Up to `max` of them run
        ///   concurrently.
        /// * `client.lock("a").reentrant(3)` creates a new owner on every call, so a nested call deadlocks.
        ///
        /// If this client already holds the lock for the same owner, with the same permits and options, it re-enters
        /// without contacting the store, and the guards share one hold.
        ///
        /// The limit applies to two separate counts, and a request fails with
        /// [`ReentryLimit`](crate::ErrorKind::ReentryLimit) if either of them has reached `max`:
        ///
        /// * The owner's guards on *this client*.
        /// * The owner's holds and waiters in the store, across all clients. Guards that share a hold count as one.
        ///
        /// An owner that uses two clients can therefore have `max` guards on each. If only some of a quorum's nodes
        /// find that the owner is at its limit, the lock is reported as busy.
        pub fn reentrant(mut self, max: u32) -> Self {
            self.options_mut().reentrant = Some(max);
            self
        }

        /// Caches the lock for `time` after it's released, so that this process can reacquire it without contacting the
        /// store.
        ///
        /// Defaults to zero, and can be as long as the [`ttl`](Self::ttl).
        ///
        /// A lock is only cached if it's exclusive, has a watchdog, and can be [handed off](Self::local_queue) between
        /// tasks. In particular, this option has no effect without the local queue.
        ///
        /// If another process requests a cached lock, the client releases it immediately. Programs that use another
        /// lock library have to wait, though, and so does everyone else if the store doesn't support notifications.
        ///
        /// A new hold starts with `time` as its TTL, and only gets the full TTL once it's renewed. So choose a time
        /// that exceeds the store's longest stall: a second rather than 100 ms. If this process crashes while the lock
        /// is cached, others wait for at most `time` or the [`queue_ttl`](Self::queue_ttl), whichever is longer.
        ///
        /// Use the same value in every process. With this option set, [`try_lock`](crate::Lock::try_lock) tries twice,
        /// because a cached lock may be free a moment later.
        pub fn keep_for(mut self, time: Duration) -> Self {
            self.options_mut().keep_for = time;
            self
        }

        /// Sets how long to wait for a single reply from the store.
        ///
        /// Defaults to 2 s, and must be between 1 ms and 10 min.
        ///
        /// A `try_lock` call or a read fails when this timeout elapses. A renewal or a waiter's request is sent again
        /// instead, and a late reply to the original still counts. Releases, `refresh` calls and jobs are given more
        /// time while the store is known to be slow.
        pub fn op_timeout(mut self, timeout: Duration) -> Self {
            self.options_mut().op_timeout = timeout;
            self
        }

        /// Sets a short description of why the lock is held, up to 256 bytes.
        ///
        /// Other clients see it alongside the host name and process ID.
        pub fn purpose(mut self, purpose: impl Into<String>) -> Self {
            self.options_mut().own.insert($crate::client::lock::ignored::Ignorable::Purpose);
            self.options_mut().purpose = Some(purpose.into());
            self
        }

        /// Attaches up to 1 KiB of custom metadata to the lock.
        ///
        /// Other clients see it instead of the host name, process ID and purpose.
        pub fn meta(mut self, meta: impl Into<bytes::Bytes>) -> Self {
            self.options_mut().meta = Some(Ok(meta.into()));
            self
        }

        /// Like [`meta`](Self::meta), but serializes `value` with `codec`.
        ///
        /// A value that can't be encoded is reported as an invalid option.
        pub fn meta_as<T: serde::Serialize>(mut self, codec: &impl $crate::Codec, value: &T) -> Self {
            self.options_mut().meta = Some(codec.encode(value).map(bytes::Bytes::from));
            self
        }

        /// Sets a handler that decides what to do when a store failure prevents acquiring the lock, after any retries.
        ///
        /// The handler receives the lock's name and the error. It can return a [`Fallback`](crate::Fallback), to
        /// continue without the lock or to acquire a different one. It can also return an error, which becomes the
        /// [source](std::error::Error::source) of the acquisition's error. If it returns the error it was given, the
        /// acquisition fails with that error unchanged.
        ///
        /// During an outage, the error is [transient](crate::Error::is_transient), and a wait doesn't call the handler
        /// until its timeout elapses or the outage has lasted for the TTL (and at least 10 s). `Denied`, `Unsupported`,
        /// `Foreign` and `Corrupt` errors reach the handler immediately, and usually need an operator's attention. A wait
        /// that times out while a restarted Redis holds its grant back reaches the handler as `Unavailable`.
        ///
        /// The handler isn't called if the lock was busy or the request was rejected, and it's never called for a
        /// [lease](crate::Lock::lease). It's allowed to run past the timeout. If it chooses to continue, the client
        /// emits [`EventKind::Degraded`](crate::EventKind::Degraded), and
        /// [`Guard::is_degraded`](crate::Guard::is_degraded) returns `true`. The next acquisition tries the store
        /// again.
        ///
        /// The substitute lock in this example has no owner, so an owner that re-enters its lock during an outage would
        /// deadlock.
        ///
        /// ```
        /// # #[tokio::main(flavor = "current_thread")]
        /// # async fn main() -> tenure::Result<()> {
        /// use std::sync::Arc;
        /// use tenure::Fallback;
        /// use tenure::store::Memory;
        ///
        /// let local = tenure::open("memory:").await?;
        /// let client = tenure::Client::builder(Arc::new(Memory::new()))
        ///     .fallback(move |name, error| {
        ///         let local = local.clone();
        ///         async move {
        ///             if !error.is_transient() {
        ///                 return Err(error.into()); // not an outage: a wrong password, for example
        ///             }
        ///             Ok(Fallback::Lock(local.lock(name).build()?))
        ///         }
        ///     })
        ///     .build()?;
        /// # let guard = client.lock("a").await?;
        /// # assert!(!guard.is_degraded());
        /// # Ok(())
        /// # }
        /// ```
        pub fn fallback<F>(mut self, handler: impl Fn(String, $crate::Error) -> F + Send + Sync + 'static) -> Self
        where
            F: Future<Output = $crate::Result<$crate::Fallback, Box<dyn std::error::Error + Send + Sync>>>
                + Send
                + 'static,
        {
            use futures_util::future::BoxFuture;
            use $crate::client::lock::fallback::Handler;
            let boxed_handler = move |name, error| -> BoxFuture<'static, _> { Box::pin(handler(name, error)) };
            self.options_mut().own.insert($crate::client::lock::ignored::Ignorable::Fallback);
            self.options_mut().fallback = Some(Handler(std::sync::Arc::new(boxed_handler)));
            self
        }
    };
}
pub(crate) use option_setters;

#[cfg(test)]
mod tests;
