//! What leaders and jobs share: the lock that their work runs under, its error, and the pause after a failure.

use std::sync::Arc;
use std::time::Duration;

use crate::client::client::Client;
use crate::client::lock::LockBuilder;
use crate::client::lock::options::Options;

/// The error of your work. `?` converts any error to it, and `.into()` any text.
pub type WorkError = Box<dyn std::error::Error + Send + Sync>;

/// A lock with one holder, which is renewed and handed over in order, whatever the client's defaults are.
pub(crate) fn exclusive(client: &Client, name: &Arc<str>, ttl: Duration, max_hold: Option<Duration>) -> LockBuilder {
    let options = Options {
        ttl,
        max_hold,
        // A dead waiter must not delay the others longer than a dead holder.
        queue_ttl: client.options.queue_ttl.min(ttl),
        op_timeout: client.options.op_timeout,
        purpose: client.options.purpose.clone(),
        // Observers must find each holder's own fence and metadata in the store.
        local_queue: false,
        ..Options::default()
    };
    LockBuilder { owner: None, options: Arc::new(options), ..client.lock(name.clone()) }
}

/// The pause after so many failures in a row: it doubles from a second to a minute.
pub(crate) fn pause_after(failures: u32) -> Duration {
    Duration::from_secs(2_u64.saturating_pow(failures.saturating_sub(1)).min(60))
}
