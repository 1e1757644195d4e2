//! Spans and metrics, read with the libraries that users install.

#![allow(clippy::disallowed_methods, reason = "tests have their time and their tasks from tokio")]

#[cfg(feature = "metrics")]
mod alerts;
#[path = "../common/mod.rs"]
mod common;
mod otel;
#[cfg(feature = "metrics")]
mod prometheus;
mod spans;
#[cfg(feature = "redis")]
mod subscribers;
mod thread;

use tracing::Subscriber;
use tracing::subscriber::{DefaultGuard, set_default, set_global_default};

/// Sends the spans and events of this thread to `subscriber`.
fn subscribe(subscriber: impl Subscriber + Send + Sync) -> DefaultGuard {
    // Without a subscriber, the threads of other tests would turn the spans off for all.
    let _ = set_global_default(tracing_subscriber::registry());
    set_default(subscriber)
}
