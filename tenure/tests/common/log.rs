//! The warnings in the log of a test.

use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use tracing::field::Field;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// The messages that this thread logs as warnings.
#[derive(Clone, Default)]
pub(crate) struct Warnings(Arc<Mutex<Vec<Warning>>>);

#[derive(Default)]
struct Warning {
    message: String,
    /// The field `lock`, in quotes.
    lock: Option<String>,
    error: String,
}

impl<S: tracing::Subscriber> Layer<S> for Warnings {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() != tracing::Level::WARN {
            return;
        }

        let mut warning = Warning::default();
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => warning.message = format!("{value:?}"),
            "lock" => warning.lock = Some(format!("{value:?}")),
            "error" => warning.error = format!("{value:?}"),
            _ => {}
        });
        self.0.lock().unwrap().push(warning);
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
        self.select(part, |warning| warning.message.clone())
    }

    /// The field `error` of each warning with `part` in its message.
    #[allow(dead_code, reason = "not all test programs use it")]
    pub(crate) fn errors(&self, part: &str) -> Vec<String> {
        self.select(part, |warning| warning.error.clone())
    }

    /// Asserts that there are warnings with `part` in their message, and that each has this field `lock`.
    #[track_caller]
    pub(crate) fn assert_lock(&self, part: &str, lock: Option<&str>) {
        let mut found = self.select(part, |warning| warning.lock.clone());
        found.dedup();
        assert_eq!(found, [lock.map(|name| format!("{name:?}"))], "{part}");
    }

    fn select<T>(&self, part: &str, read: impl Fn(&Warning) -> T) -> Vec<T> {
        self.0.lock().unwrap().iter().filter(|warning| warning.message.contains(part)).map(read).collect()
    }
}
