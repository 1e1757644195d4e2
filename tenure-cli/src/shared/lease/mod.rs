//! A lease is a lock that is held between processes. `acquire`, `extend` and `release` share this code and `help.txt`.

pub(crate) mod receipt;
pub(crate) mod ticket;

use std::time::Duration;

use serde_json::{Value, json};
use tenure::{Client, Lease};

use crate::shared::clock::{self, timestamp};
use crate::shared::duration;
use crate::shared::exit::{Failure, Result, STORE};
use crate::shared::store::{Choice, op_timeout};

/// How long `extend` and `release` try again while the store fails, and the pause between two tries.
const OUTAGE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_millis(250));
/// The default limit for an answer after the first try has failed. A store that has just accepted a connection may only be slow.
const SLOW_REPLY: Duration = Duration::from_secs(8);

/// Parses the value of `--for`.
pub(crate) fn term(text: &str) -> Result<Duration, String> {
    let valid = Duration::from_millis(10)..=Duration::from_secs(7 * 86_400);
    Some(duration::parse(text)?).filter(|term| valid.contains(term)).ok_or_else(|| "give 10ms to 7d".to_owned())
}

/// Opens the store and does something there. It tries again through a short outage, such as a failover.
pub(crate) async fn repeat<T>(store: &Choice, mut action: impl AsyncFnMut(&Client) -> tenure::Result<T>) -> Result<T> {
    let (give_up, mut limit) = (clock::now() + OUTAGE.0, op_timeout::DEFAULT);
    loop {
        let result = match store.open_existing().await {
            Ok(Some(client)) => {
                let client = Client::builder(client.store().clone()).op_timeout(op_timeout::or(limit)).build()?;
                let result = action(&client).await;
                client.close().await;
                result
            }
            Ok(None) => {
                let message = format!("{} does not exist: give the store that `tenure acquire` used", store.name());
                return Err(Failure::new(STORE, message));
            }
            Err(error) => Err(error),
        };
        match result {
            // Connecting to a slow store may have used up the time, so there is always a second try.
            Err(error) if error.is_transient() && (clock::now() < give_up || limit < SLOW_REPLY) => {
                clock::sleep(OUTAGE.1).await
            }
            result => return Ok(result?),
        }
        limit = SLOW_REPLY;
    }
}

/// The lease as JSON.
pub(crate) fn about(lease: &Lease) -> Value {
    json!({ "name": lease.name(), "fence": lease.fence().get(), "until": timestamp(clock::wall() + lease.remaining()) })
}
