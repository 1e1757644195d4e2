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
    let Some(opened) = through_outage(async |_| store.open_existing().await).await? else {
        let message = format!("{} does not exist: give the store that `tenure acquire` used", store.name());
        return Err(Failure::new(STORE, message));
    };
    // All tries share the store, which learns from late answers. Closing a client ends the wait for those, so all close at the end.
    let mut clients = vec![opened.clone()];
    let result = through_outage(async |is_first| {
        let limit = op_timeout::or(if is_first { op_timeout::DEFAULT } else { SLOW_REPLY });
        let client = Client::builder(opened.store().clone()).op_timeout(limit).build()?;
        let result = action(&client).await;
        clients.push(client);
        result
    });
    let result = result.await;
    for client in clients.iter().rev() {
        client.close().await;
    }
    Ok(result?)
}

/// Tries again while the store fails, and at least once. The argument of `attempt` says whether this is the first try.
async fn through_outage<T>(mut attempt: impl AsyncFnMut(bool) -> tenure::Result<T>) -> tenure::Result<T> {
    let (give_up, mut is_first) = (clock::now() + OUTAGE.0, true);
    loop {
        match attempt(is_first).await {
            Err(error) if error.is_transient() && (is_first || clock::now() < give_up) => clock::sleep(OUTAGE.1).await,
            result => return result,
        }
        is_first = false;
    }
}

/// The lease as JSON.
pub(crate) fn about(lease: &Lease) -> Value {
    json!({ "name": lease.name(), "fence": lease.fence().get(), "until": timestamp(clock::wall() + lease.remaining()) })
}
