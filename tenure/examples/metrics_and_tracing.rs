//! The spans and the metrics of one lock, in memory. `monitored.rs` and `otlp.rs` show how to export them.
//!
//! `cargo run -p tenure --example metrics_and_tracing` prints:
//!
//! ```text
//! span tenure.lock
//! span tenure.hold
//! span tenure.release
//! tenure_acquired_total 1
//! tenure_released_total 1
//! ```

use tracing::Subscriber;
use tracing::span::{Attributes, Id};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// Stands for your subscriber. tenure's spans have the level `DEBUG`.
struct PrintSpans;

impl<S: Subscriber> Layer<S> for PrintSpans {
    fn on_new_span(&self, span: &Attributes<'_>, _: &Id, _: Context<'_, S>) {
        println!("span {}", span.metadata().name());
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), tenure::WorkError> {
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(PrintSpans))?;
    let client = tenure::open("memory:").await?;
    client.lock("invoice-42").await?.release().await?;

    // The whole text is a valid answer for Prometheus.
    let text = client.metrics().to_string();
    for counter in text.lines().filter(|line| line.ends_with("_total 1")) {
        println!("{counter}");
    }
    Ok(())
}
