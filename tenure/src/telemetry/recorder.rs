//! Passes a client's metrics on to the [`metrics`] crate, and so to whatever exporter the program has installed.
//!
//! Counters and other handles are registered once, when the client is built: counting is then as cheap as without. The label
//! `lock` has as many values as the user allows; all further locks are counted as `other`.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Key as Series, KeyName, Label, Level, Metadata, Unit};

use crate::base::env::Moment;
use crate::base::health::NodeHealth;
use crate::base::key::Key;
use crate::base::sync::Mutex;
use crate::record::Permits;
use crate::telemetry::metrics::{
    COUNTERS, Counter::PassedOn, Definition, EVENTS_DROPPED, GAUGES, HANDED_ON, Measurement, TIMERS,
};
use crate::telemetry::{Export, KINDS, kind};

/// Where an exporter receives metrics.
pub(crate) type Exporter = Arc<dyn metrics::Recorder + Send + Sync>;

const METADATA: Metadata<'static> = Metadata::new("tenure", Level::INFO, Some("tenure"));

/// The value of the label `lock` for all locks beyond the limit.
const OTHER: &str = "other";

const NODE_GAUGES: [Definition; 3] = [
    Definition::new("node_up", "Whether a node of the store answers: 1 or 0."),
    Definition::new("node_latency_seconds", "The smoothed round trip to a node."),
    Definition::new("node_failure_rate", "The share of the recent requests to a node that failed."),
];

/// How often the nodes are reported while nothing changes.
const NODES_EVERY: Duration = Duration::from_secs(1);

pub(super) struct Recorder {
    register: Register,
    by_kind: [Arc<Handles>; KINDS.len()],
    events_dropped: Counter,
    /// Those of the first `max_names` locks, and those of [`OTHER`].
    by_name: Mutex<HashMap<Arc<str>, ByKind>>,
    max_names: usize,
    nodes: Mutex<HashMap<String, [Gauge; 3]>>,
    nodes_due: AtomicU64,
}

type ByKind = [Option<Arc<Handles>>; KINDS.len()];

/// The handles for one kind of lock, or for one lock.
struct Handles {
    /// By counter, then by outcome.
    counters: Vec<Vec<Counter>>,
    handed_on: Counter,
    gauges: [Gauge; 2],
    histograms: [Histogram; 3],
}

impl Recorder {
    pub(super) fn new(Export { enabled, prefix, exporter, max_names }: Export) -> Self {
        let exporter: Option<Exporter> = if enabled { exporter } else { Some(Arc::new(metrics::NoopRecorder)) };
        let register = Register { exporter, prefix };
        register.describe();
        Self {
            by_kind: KINDS.map(|kind| Arc::new(register.handles(kind, None))),
            events_dropped: register.counter(&EVENTS_DROPPED, Vec::new()),
            by_name: Mutex::default(),
            max_names,
            nodes: Mutex::default(),
            nodes_due: AtomicU64::new(0),
            register,
        }
    }

    fn handles(&self, name: &Key, permits: Permits) -> Arc<Handles> {
        let kind = kind(permits);
        if self.max_names == 0 {
            return self.by_kind[kind].clone();
        }
        let mut by_name = self.by_name.lock();
        let is_known = by_name.contains_key(name.as_str()) || by_name.len() < self.max_names;
        let name = if is_known { name.as_str() } else { OTHER };
        let register = || Arc::new(self.register.handles(KINDS[kind], Some(name)));
        by_name.entry(name.into()).or_default()[kind].get_or_insert_with(register).clone()
    }

    pub(super) fn record(&self, name: &Key, permits: Permits, measurement: Measurement) {
        let handles = self.handles(name, permits);
        match measurement {
            Measurement::Count(counter, outcome) => {
                let place = COUNTERS[counter as usize].outcomes.iter().position(|other| Some(*other) == outcome);
                handles.counters[counter as usize][place.unwrap_or(0)].increment(1);
                if matches!(counter, PassedOn) {
                    handles.handed_on.increment(1);
                }
            }
            Measurement::Time(timer, duration) => handles.histograms[timer as usize].record(duration.as_secs_f64()),
            Measurement::Change(gauge, change) => handles.gauges[gauge as usize].increment(change as f64),
        }
    }

    pub(super) fn event_dropped(&self) {
        self.events_dropped.increment(1);
    }

    /// Whether it is time to report the nodes; true for one of those who ask at the same time.
    pub(super) fn are_nodes_due(&self, now: Moment) -> bool {
        let due = self.nodes_due.load(Relaxed);
        now.0 >= due && self.nodes_due.compare_exchange(due, (now + NODES_EVERY).0, Relaxed, Relaxed).is_ok()
    }

    /// Reports the health of the nodes. The gauges of a node that is no longer a member become `NaN`: neither up nor down.
    pub(super) fn record_nodes(&self, healths: &[NodeHealth]) {
        let mut nodes = self.nodes.lock();
        nodes.retain(|node, gauges| {
            let is_member = healths.iter().any(|health| health.node == *node);
            if !is_member {
                gauges.iter().for_each(|gauge| gauge.set(f64::NAN));
            }
            is_member
        });
        for health in healths {
            let label = || vec![Label::new("node", health.node.clone())];
            let register = || NODE_GAUGES.map(|of| self.register.gauge(&of, label()));
            let [up, latency, failure_rate] = nodes.entry(health.node.clone()).or_insert_with(register);
            up.set(if health.up { 1.0 } else { 0.0 });
            latency.set(health.latency.as_secs_f64());
            failure_rate.set(health.failure_rate);
        }
    }
}

/// Registers metrics with the exporter.
struct Register {
    exporter: Option<Exporter>,
    prefix: String,
}

impl Register {
    fn name(&self, of: &Definition) -> String {
        format!("{}_{}", self.prefix, of.name)
    }

    fn describe(&self) {
        let describe = |of: &Definition, describe: fn(&dyn metrics::Recorder, KeyName, Unit, &'static str)| {
            let unit = if of.name.ends_with("_seconds") { Unit::Seconds } else { Unit::Count };
            self.with(|exporter| describe(exporter, self.name(of).into(), unit, of.help));
        };
        for of in COUNTERS.iter().chain([&EVENTS_DROPPED, &HANDED_ON]) {
            describe(of, |to, name, unit, help| to.describe_counter(name, Some(unit), help.into()));
        }
        for of in GAUGES.iter().chain(&NODE_GAUGES) {
            describe(of, |to, name, unit, help| to.describe_gauge(name, Some(unit), help.into()));
        }
        for of in &TIMERS {
            describe(of, |to, name, unit, help| to.describe_histogram(name, Some(unit), help.into()));
        }
    }

    fn handles(&self, kind: &'static str, name: Option<&str>) -> Handles {
        let kind = Label::from_static_parts("kind", kind);
        let labels: Vec<_> = [kind].into_iter().chain(name.map(|name| Label::new("lock", name.to_owned()))).collect();
        let by_outcome = |of: &Definition| {
            let with = |outcome| [&labels[..], &[Label::from_static_parts("outcome", outcome)]].concat();
            match of.outcomes {
                [] => vec![self.counter(of, labels.clone())],
                outcomes => outcomes.iter().map(|outcome| self.counter(of, with(outcome))).collect(),
            }
        };
        Handles {
            counters: COUNTERS.iter().map(by_outcome).collect(),
            handed_on: self.counter(&HANDED_ON, labels.clone()),
            gauges: GAUGES.map(|of| self.gauge(&of, labels.clone())),
            histograms: TIMERS.map(|of| {
                self.with(|exporter| {
                    exporter.register_histogram(&Series::from_parts(self.name(&of), labels.clone()), &METADATA)
                })
            }),
        }
    }

    fn counter(&self, of: &Definition, labels: Vec<Label>) -> Counter {
        self.with(|exporter| exporter.register_counter(&Series::from_parts(self.name(of), labels), &METADATA))
    }

    fn gauge(&self, of: &Definition, labels: Vec<Label>) -> Gauge {
        self.with(|exporter| exporter.register_gauge(&Series::from_parts(self.name(of), labels), &METADATA))
    }

    fn with<T>(&self, ask: impl FnOnce(&dyn metrics::Recorder) -> T) -> T {
        match &self.exporter {
            Some(exporter) => ask(&**exporter),
            None => metrics::with_recorder(ask),
        }
    }
}

impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recorder").finish_non_exhaustive()
    }
}
