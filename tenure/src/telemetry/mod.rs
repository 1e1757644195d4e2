//! What a client reports: events, metrics and spans. They are made of plain values, and know no lock, guard or store.
//!
//! The end of each step is reported once, with what is known there:
//!
//! ```text
//!   report(name, permits, span, event) ─┬─▶ metrics     counters and durations
//!                                       ├─▶ span        its fields: outcome, fence, duration
//!                                       ├─▶ log         a line within the span
//!                                       └─▶ listeners   `client.events()` and the `on_event` callback
//! ```
//!
//! This layer uses `base` and `record`.

use crate::base::env::Trace;
use crate::base::error::{Result, invalid};
use crate::base::key::Key;
use crate::base::sync::{Mutex, MutexGuard};
use crate::record::Permits;
use crate::telemetry::event::{Callback, EventKind, Events, Listeners};
use crate::telemetry::metrics::{Gauge, Measurement, Metrics};
#[cfg(feature = "metrics")]
use crate::{base::env::Moment, base::health::NodeHealth, telemetry::recorder::Recorder};

pub(crate) mod event;
pub(crate) mod metrics;
#[cfg(feature = "metrics")]
pub(crate) mod recorder;
pub(crate) mod span;

/// The options of a client's metrics.
#[derive(Clone)]
pub(crate) struct Export {
    pub(crate) enabled: bool,
    pub(crate) prefix: String,
    /// The exporter, if it is not the one that is installed for the program.
    #[cfg(feature = "metrics")]
    pub(crate) exporter: Option<recorder::Exporter>,
    /// How many locks have metrics of their own, with the label `lock`.
    #[cfg(feature = "metrics")]
    pub(crate) max_names: usize,
}

impl Default for Export {
    fn default() -> Self {
        Self {
            enabled: true,
            prefix: metrics::PREFIX.to_owned(),
            #[cfg(feature = "metrics")]
            exporter: None,
            #[cfg(feature = "metrics")]
            max_names: 0,
        }
    }
}

/// Where a client reports what happens.
#[derive(Debug)]
pub(crate) struct Telemetry {
    has_metrics: bool,
    metrics: Mutex<Metrics>,
    #[cfg(feature = "metrics")]
    recorder: Recorder,
    listeners: Listeners,
}

impl Telemetry {
    pub(crate) fn new(callback: Option<Callback>, export: Export) -> Result<Self> {
        let prefix = export.prefix.clone();
        let is_word = prefix.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if !is_word || !prefix.starts_with(|first: char| !first.is_ascii_digit()) {
            return Err(invalid("the metrics prefix is invalid: give letters, digits and _, and no digit first"));
        }
        Ok(Self {
            has_metrics: export.enabled,
            metrics: Mutex::new(Metrics { prefix, ..Metrics::default() }),
            #[cfg(feature = "metrics")]
            recorder: Recorder::new(export),
            listeners: Listeners::new(callback)?,
        })
    }

    /// Reports what happened to a lock. `span` is the one of the step that ended; it may be none.
    pub(crate) fn report(&self, name: &Key, permits: Permits, span: &Trace, event: EventKind) {
        for measurement in metrics::measure(&event).into_iter().flatten() {
            self.record(name, permits, measurement);
        }
        span::record(span, &event);
        self.send(name, span, event);
    }

    /// Reports what no metric counts: what happened to a node, or to a transaction of another crate.
    pub(crate) fn send(&self, name: &Key, span: &Trace, event: EventKind) {
        if !self.listeners.send(name, span, event) && self.has_metrics {
            self.lock_metrics().events_dropped += 1;
            #[cfg(feature = "metrics")]
            self.recorder.event_dropped();
        }
    }

    /// Changes how many holds or waiting tasks there are now.
    pub(crate) fn add(&self, name: &Key, permits: Permits, gauge: Gauge, change: i64) {
        self.record(name, permits, Measurement::Change(gauge, change));
    }

    fn record(&self, name: &Key, permits: Permits, measurement: Measurement) {
        if !self.has_metrics {
            return;
        }
        self.lock_metrics().record(measurement);
        #[cfg(feature = "metrics")]
        self.recorder.record(name, permits, measurement);
        #[cfg(not(feature = "metrics"))]
        let _ = (name, permits);
    }

    /// Passes the health of the nodes on to the `metrics` crate: at once where it `changed`, and else once a second.
    #[cfg(feature = "metrics")]
    pub(crate) fn report_nodes(&self, now: Moment, changed: bool, nodes: impl FnOnce() -> Vec<NodeHealth>) {
        if self.recorder.are_nodes_due(now) || changed {
            self.recorder.record_nodes(&nodes());
        }
    }

    pub(crate) fn events(&self) -> Events {
        self.listeners.subscribe()
    }

    /// Completes when all events so far are in the log, and the `on_event` callback has returned for them.
    pub(crate) async fn until_events_are_handled(&self) {
        self.listeners.until_handled().await;
    }

    pub(crate) fn metrics(&self) -> Metrics {
        self.lock_metrics().snapshot()
    }

    pub(crate) fn take_metrics(&self) -> Metrics {
        let mut metrics = self.lock_metrics();
        let taken = metrics.snapshot();
        metrics.clear();
        taken
    }

    fn lock_metrics(&self) -> MutexGuard<'_, Metrics> {
        self.metrics.lock()
    }
}

/// The kinds of locks, as metrics and spans name them.
const KINDS: [&str; 3] = ["exclusive", "shared", "semaphore"];

/// The place in [`KINDS`] of a lock that is taken with these permits.
fn kind(permits: Permits) -> usize {
    match (permits.limit(), permits.count()) {
        (Permits::ALL, Permits::ALL) => 0,
        (Permits::ALL, _) => 1,
        _ => 2,
    }
}
