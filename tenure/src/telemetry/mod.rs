//! What a client reports: events, metrics and spans. They are made of plain values, and know no lock, guard or store.
//!
//! A *step* is an acquisition, a hold, a renewal or a commit. The end of each step is reported once, with what is known
//! there:
//!
//! ```text
//!   report(name, permits, span, event) ─┬─▶ metrics     counters and durations
//!                                       ├─▶ span        its fields: outcome, fence, duration
//!                                       ├─▶ log         a line within the span
//!                                       └─▶ listeners   `client.events()` and the `on_event` callback
//! ```
//!
//! This layer uses `base` and `record`.

use crate::base::env::{Env, Trace};
use crate::base::error::{Result, invalid};
use crate::base::key::Key;
use crate::base::loss::BrokenBy;
use crate::base::sync::Mutex;
use crate::record::Permits;
use crate::telemetry::event::{Callback, EventKind, Events};
use crate::telemetry::listeners::{Delivery, Listeners};
use crate::telemetry::metrics::{Counter, Gauge, Measurement, Metrics};
#[cfg(feature = "metrics")]
use crate::{base::env::Moment, base::health::NodeHealth, telemetry::recorder::Recorder};

pub(crate) mod event;
mod listeners;
mod lock_kind;
pub(crate) mod metrics;
#[cfg(feature = "metrics")]
pub(crate) mod recorder;
pub(crate) mod span;

/// The options of a client's metrics.
#[derive(Clone)]
pub(crate) struct MetricsOptions {
    pub(crate) enabled: bool,
    pub(crate) prefix: String,
    /// The exporter, if it is not the one that is installed for the program.
    #[cfg(feature = "metrics")]
    pub(crate) exporter: Option<recorder::Exporter>,
    /// How many locks have metrics of their own, with the label `lock`.
    #[cfg(feature = "metrics")]
    pub(crate) max_names: usize,
}

impl Default for MetricsOptions {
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
    /// Checks the prefix of the metrics. With a `callback`, it also starts the thread that calls it.
    pub(crate) fn new(callback: Option<Callback>, options: MetricsOptions) -> Result<Self> {
        let prefix = options.prefix.clone();
        if !is_valid_prefix(&prefix) {
            return Err(invalid("the metrics prefix is invalid: give letters, digits and _, and no digit first"));
        }

        Ok(Self {
            has_metrics: options.enabled,
            metrics: Mutex::new(Metrics { prefix, ..Metrics::default() }),
            #[cfg(feature = "metrics")]
            recorder: Recorder::new(options),
            listeners: Listeners::new(callback)?,
        })
    }

    /// Reports what happened to a lock: to the metrics, the span, the log and the listeners. `span` is the span of the
    /// step that has ended, and may be empty.
    pub(crate) fn report(&self, name: &Key, permits: Permits, span: &Trace, event: EventKind) {
        self.report_with_blame(name, permits, span, event, BrokenBy::default());
    }

    /// The same for a loss, whose text then says who broke the lock.
    pub(crate) fn report_with_blame(
        &self,
        name: &Key,
        permits: Permits,
        span: &Trace,
        event: EventKind,
        broken_by: BrokenBy,
    ) {
        metrics::measure(&event, |measurement| self.record(name, permits, measurement));
        span::record(span, &event);
        self.deliver(name, span, event, broken_by);
    }

    /// Reports the release of a guard whose owner keeps the hold. Only the last guard adds the hold's time to the metrics.
    pub(crate) fn report_end_of_reentry(&self, name: &Key, permits: Permits, released: EventKind) {
        self.record(name, permits, Measurement::Count(Counter::Released));
        self.send_event(name, &Trace::default(), released);
    }

    /// Sends an event to the log and the listeners, without measuring it. That is enough for what happened to a node,
    /// or to a transaction of another crate.
    pub(crate) fn send_event(&self, name: &Key, span: &Trace, event: EventKind) {
        self.deliver(name, span, event, BrokenBy::default());
    }

    /// If the callback misses the event, the metric `events_dropped` counts that.
    fn deliver(&self, name: &Key, span: &Trace, event: EventKind, broken_by: BrokenBy) {
        let delivery = self.listeners.send(name, span, event, broken_by);
        if delivery == Delivery::MissedByCallback && self.has_metrics {
            self.metrics.lock().events_dropped += 1;
            #[cfg(feature = "metrics")]
            self.recorder.event_dropped();
        }
    }

    pub(crate) fn change_gauge(&self, name: &Key, permits: Permits, gauge: Gauge, change: i64) {
        self.record(name, permits, Measurement::Change(gauge, change));
    }

    fn record(&self, name: &Key, permits: Permits, measurement: Measurement) {
        if !self.has_metrics {
            return;
        }

        self.metrics.lock().record(measurement);
        #[cfg(feature = "metrics")]
        self.recorder.record(name, permits, measurement);
        // Only the recorder needs these two, for its labels.
        #[cfg(not(feature = "metrics"))]
        let _ = (name, permits);
    }

    /// Passes the health of the nodes on to the `metrics` crate: at once if a node has `changed` between up and down,
    /// and otherwise once a second.
    #[cfg(feature = "metrics")]
    pub(crate) fn report_nodes(&self, now: Moment, changed: bool, nodes: impl FnOnce() -> Vec<NodeHealth>) {
        let is_due = self.recorder.claim_due_report_of_nodes(now);
        if is_due || changed {
            self.recorder.record_nodes(&nodes());
        }
    }

    pub(crate) fn events(&self) -> Events {
        self.listeners.subscribe()
    }

    /// Completes when all events so far are in the log, and the `on_event` callback has returned for them. It
    /// has a time limit.
    pub(crate) async fn until_events_are_handled(&self, env: &Env) {
        self.listeners.until_handled(env).await;
    }

    pub(crate) fn metrics(&self) -> Metrics {
        self.metrics.lock().snapshot()
    }

    /// Returns the metrics, and sets their counters and histograms to zero.
    pub(crate) fn take_metrics(&self) -> Metrics {
        let mut metrics = self.metrics.lock();
        let taken = metrics.snapshot();
        metrics.clear();
        taken
    }
}

fn is_valid_prefix(prefix: &str) -> bool {
    let Some(first) = prefix.bytes().next() else { return false };
    let is_word = prefix.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    is_word && !first.is_ascii_digit()
}
