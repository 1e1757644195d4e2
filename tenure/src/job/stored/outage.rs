//! Retries a request during an outage, and afterwards gives the other machines time for their retries.

use std::time::Duration;

use crate::base::backoff::Backoff;
use crate::base::env::Moment;
use crate::base::error::Result;
use crate::base::sync::Mutex;
use crate::client::client::Client;

/// How long an attempt that has ended during an outage gets to record its result afterwards.
const TIME_FOR_RESULTS: Duration = Duration::from_secs(15);
/// The same for a process that makes a single attempt, and so has to raise its alerts before it exits.
const TIME_BEFORE_EXIT: Duration = Duration::from_millis(2_500);
/// Some requests may keep failing, as on a ring with a dead node. One wait then can't follow another sooner than this.
const MIN_TIME_BETWEEN_WAITS: Duration = Duration::from_secs(5);

/// An attempt can't record its result during an outage, so right after one it looks interrupted even if it has
/// succeeded. This is the time during which a machine draws no conclusion from that.
#[derive(Debug)]
pub(in crate::job) struct LateResults {
    /// `None` while we're out of contact with the store.
    due_by: Mutex<Option<Moment>>,
    /// Whether we follow the job's schedule, and so will still be there to raise an alert later.
    pub(in crate::job) can_defer_alerts: bool,
}

impl Default for LateResults {
    fn default() -> Self {
        Self { due_by: Mutex::new(Some(Moment::default())), can_defer_alerts: false }
    }
}

impl LateResults {
    /// Starts a wait at the next contact with the store.
    pub(in crate::job) fn expect(&self) {
        *self.due_by.lock() = None;
    }

    /// Returns how much longer to wait. Call this after a successful read.
    pub(in crate::job) fn time_left(&self, client: &Client) -> Duration {
        let store = &client.core.store;
        let now = store.env.now();
        let recovered_at = store.health.recovered_at();

        let mut due_by = self.due_by.lock();
        let due_by = due_by.get_or_insert(now + TIME_FOR_RESULTS);
        let has_never_waited = *due_by == Moment::default();
        if let Some(recovered_at) = recovered_at
            && (has_never_waited || now > *due_by + MIN_TIME_BETWEEN_WAITS)
        {
            *due_by = (recovered_at + TIME_FOR_RESULTS).max(*due_by);
        }
        *due_by - now
    }

    /// Call this before raising an alert about an attempt that looks interrupted.
    pub(in crate::job) async fn before_alert(&self, client: &Client) -> BeforeAlert {
        if self.can_defer_alerts {
            let time_left = self.time_left(client);
            return if time_left.is_zero() { BeforeAlert::Proceed } else { BeforeAlert::DeferBy(time_left) };
        }

        let store = &client.core.store;
        match store.health.recovered_at().map(|moment| moment + TIME_BEFORE_EXIT) {
            Some(end) if store.env.now() < end => {
                store.env.sleep_until(end).await;
                BeforeAlert::ReadAgain
            }
            _ => BeforeAlert::Proceed,
        }
    }
}

/// The result of [`LateResults::before_alert`].
pub(in crate::job) enum BeforeAlert {
    Proceed,
    ReadAgain,
    DeferBy(Duration),
}

/// Retries `ask` with backoff after each transient error, and returns the error once `retry_for` has passed.
pub(in crate::job) async fn repeat_in_outage<T, F>(
    client: &Client,
    retry_for: Duration,
    ask: impl Fn() -> F,
) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let env = &client.core.store.env;
    let mut backoff = Backoff::default();
    let give_up_at = env.now() + retry_for;
    loop {
        match ask().await {
            Err(error) if error.is_transient() && env.now() < give_up_at => {
                env.sleep(backoff.next_jittered_delay(env)).await
            }
            answer => return answer,
        }
    }
}
