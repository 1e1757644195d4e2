//! The parts that leaders and jobs share: the errors of their work, the lock that it runs under, and the pause after a failure.

use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;

use crate::base::backoff::Backoff;
use crate::base::env::Moment;
use crate::base::error::{Error, ErrorKind};
use crate::client::client::Client;
use crate::client::lock::LockBuilder;
use crate::client::lock::options::Options;

/// The error of your work. `?` converts any error that is `Send + Sync` to it, and `.into()` any text.
pub type WorkError = Box<dyn std::error::Error + Send + Sync>;

/// An error that the deprecated `run_with` accepts from the work of a job or a leader: every type that implements [`std::error::Error`],
/// `Box<dyn Error>` with or without `Send + Sync`, `anyhow::Error`, and text.
///
/// The compiler infers `Marker`. It only keeps the implementations from overlapping.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be the error of a job or a leader",
    note = "implement `std::error::Error` for it, or turn it into text with `.map_err(|error| format!(\"{{error:?}}\"))`"
)]
pub trait IntoWorkError<Marker> {
    /// Converts the error, and keeps the messages of its sources.
    fn into_work_error(self) -> WorkError;
}

impl IntoWorkError<Self> for WorkError {
    fn into_work_error(self) -> WorkError {
        self
    }
}

impl IntoWorkError<Self> for Box<dyn std::error::Error + Send> {
    fn into_work_error(self) -> WorkError {
        with_causes(&*self).into()
    }
}

impl<E: Into<Box<dyn std::error::Error>>> IntoWorkError<()> for E {
    fn into_work_error(self) -> WorkError {
        with_causes(&*self.into()).into()
    }
}

/// The message of an error and of its sources: `db error: connection refused`. Many errors quote their source, which is then not
/// repeated.
pub(crate) fn with_causes(error: &(dyn std::error::Error + 'static)) -> String {
    // An error may be its own source.
    let causes = successors(error.source(), |error| (*error).source()).take(16).map(ToString::to_string);
    causes.fold(error.to_string(), |text, cause| if text.contains(&cause) { text } else { format!("{text}: {cause}") })
}

/// Logs the error that ends a job's schedule or a campaign, because the program might never read the result of a spawned task.
pub(crate) fn log_end(client: &Client, role: &str, name: &str, error: &Error) {
    if is_from_close(client, error) {
        tracing::info!(lock = name, %error, "the {role} has stopped in this process");
    } else {
        tracing::error!(lock = name, %error, "the {role} has stopped in this process");
    }
}

/// Whether the program has caused the error by [`Client::close`], which is a normal shutdown.
pub(super) fn is_from_close(client: &Client, error: &Error) -> bool {
    error.kind() == ErrorKind::Closed && client.client.check_open().is_err()
}

/// A lock with one holder, which is renewed and handed over in order, whatever the client's defaults are.
pub(crate) fn exclusive(client: &Client, name: &Arc<str>, ttl: Duration, max_hold: Option<Duration>) -> LockBuilder {
    let options = Options {
        ttl,
        max_hold,
        queue_ttl: client.options.queue_ttl,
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
    Backoff::new(Duration::from_secs(1), Duration::from_secs(60)).after(failures.saturating_sub(1)).next_delay()
}

/// Sleeps, unless the client is closed.
pub(crate) async fn rest(client: &Client, pause: Duration) {
    tokio::select! {
        biased;
        () = client.client.store.env.sleep(pause) => {}
        () = client.client.closed() => {}
    }
}

/// How long a store may deny a client that it has accepted before. In a rotation, one side may have the new password or
/// certificate first, and a file may be missing for a moment.
const ROTATION: Duration = Duration::from_secs(60);

/// The first and the last time of a series of [denials](Error::is_denial).
#[derive(Debug, Default)]
pub(crate) struct Denials(Option<(Moment, Moment)>);

impl Denials {
    /// Ends the series, because the store has served us.
    pub(crate) fn end(&mut self) {
        self.0 = None;
    }

    /// Whether the error is a denial that is still worth waiting through.
    pub(crate) fn may_pass(&mut self, client: &Client, error: &Error) -> bool {
        let (store, now) = (&client.client.store, client.client.store.env.now());
        if !error.is_denial() || store.health.usual().is_none() {
            return false;
        }
        // No pause between two tries is as long.
        let first = self.0.filter(|(_, last)| now - *last < 2 * ROTATION).map_or(now, |(first, _)| first);
        self.0 = Some((first, now));
        now - first < ROTATION
    }
}
