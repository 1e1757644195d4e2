//! The warnings in the log of a test.

use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use tracing::field::Field;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// The messages that this thread logs as warnings.
#[derive(Clone, Default)]
pub(crate) struct Warnings(Arc<Mutex<Vec<String>>>);

impl<S: tracing::Subscriber> Layer<S> for Warnings {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if *event.metadata().level() == tracing::Level::WARN && field.name() == "message" {
                self.0.lock().unwrap().push(format!("{value:?}"));
            }
        });
    }
}

impl Warnings {
    pub(crate) fn collect() -> (Self, DefaultGuard) {
        // With only one subscriber, `tracing` lets the first thread that logs a line turn that line off for all threads.
        std::mem::forget(tracing::Dispatch::new(tracing_subscriber::registry()));
        let warnings = Self::default();
        (warnings.clone(), tracing::subscriber::set_default(tracing_subscriber::registry().with(warnings)))
    }

    pub(crate) fn with(&self, part: &str) -> Vec<String> {
        self.0.lock().unwrap().iter().filter(|message| message.contains(part)).cloned().collect()
    }
}
