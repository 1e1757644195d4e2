//! The counters, gauges and histograms of one client.
//!
//! To add a counter, add a line to `counters!` and count it in [`measure`]. The metrics take a few kilobytes, however
//! many locks there are. With the feature `metrics`, `recorder.rs` passes the same measurements on to the `metrics`
//! crate.

use std::fmt;
use std::time::Duration;

use crate::base::error::ErrorKind;
use crate::telemetry::event::EventKind;

/// What the names of all metrics begin with, unless the user chooses another prefix.
pub(super) const PREFIX: &str = "tenure";

/// A metric as exporters describe it.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "metrics"), allow(dead_code, reason = "only `recorder.rs` uses outcomes"))]
pub(super) struct Definition {
    /// Without the prefix.
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    /// The values of the label `outcome`; empty for a metric without this label.
    pub(super) outcomes: &'static [&'static str],
}

impl Definition {
    pub(super) const fn new(name: &'static str, help: &'static str) -> Self {
        Self { name, help, outcomes: &[] }
    }
}

/// Turns each line into a variant of [`Counter`], its [`Definition`], and its field in [`Metrics`].
macro_rules! counters {
    ($($counter:ident $field:ident $name:literal $outcomes:expr, $help:literal;)*) => {
        #[derive(Clone, Copy, Debug)]
        pub(super) enum Counter {
            $($counter),*
        }

        /// The definitions of all counters, in the order of [`Counter`].
        pub(super) const COUNTERS: &[Definition] =
            &[$(Definition { name: $name, help: $help, outcomes: &$outcomes }),*];

        /// A client's metrics, over all of its locks. Its `Display` is the text format of Prometheus.
        #[derive(Clone, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct Metrics {
            /// What the names of the metrics begin with; see [`ClientBuilder::metrics`](crate::ClientBuilder::metrics).
            pub prefix: String,
            $(#[doc = $help] pub $field: u64,)*
            /// Events that the [`on_event`](crate::ClientBuilder::on_event) callback missed, because it was too slow.
            pub events_dropped: u64,
            /// Locks that are held now, without leases.
            pub held: u64,
            /// Tasks that wait for a lock now, because it is busy or the store has failed.
            pub waiting: u64,
            /// The time from the call until the lock was granted.
            pub wait: Histogram,
            /// The time from the grant until the lock was released or lost. A hold that an owner's guards share counts once.
            pub hold: Histogram,
            /// The time that fenced commits took.
            pub commit: Histogram,
            #[doc(hidden)]
            #[deprecated(note = "use `passed_on`")]
            pub handed_on: u64,
            #[doc(hidden)]
            #[deprecated(note = "use the method `average_hold`")]
            pub average_hold: Duration,
        }

        impl Default for Metrics {
            #[allow(deprecated)]
            fn default() -> Self {
                Self {
                    prefix: PREFIX.to_owned(),
                    $($field: 0,)*
                    events_dropped: 0,
                    held: 0,
                    waiting: 0,
                    wait: Histogram::default(),
                    hold: Histogram::default(),
                    commit: Histogram::default(),
                    handed_on: 0,
                    average_hold: Duration::ZERO,
                }
            }
        }

        impl Metrics {
            fn counter_mut(&mut self, counter: Counter) -> &mut u64 {
                match counter {
                    $(Counter::$counter => &mut self.$field),*
                }
            }

            /// The values of all counters, in the order of [`COUNTERS`].
            fn counter_values(&self) -> [u64; COUNTERS.len()] {
                [$(self.$field),*]
            }
        }
    };
}

counters! {
    Acquired acquired "acquired_total" [], "Locks that were granted.";
    Failed failed "failed_total" ["busy", "timeout", "cancelled", "refused", "store"],
        "Attempts that ended without a lock: busy, timed out, cancelled, refused, or failed by the store.";
    Timeouts timeouts "timeouts_total" [], "Waits that ended because the lock was busy until the timeout or the last retry.";
    Released released "released_total" [], "Locks that were released.";
    PassedOn passed_on "passed_on_total" [], "Locks that were passed to the next task of the process without the store.";
    Lost lost "lost_total" ["expired", "gone", "max_hold"], "Locks that were lost while they were held.";
    Renewals renewals "renewals_total" [], "Renewals that succeeded.";
    Suspect suspect "suspect_total" [], "Times that a renewal failed and a held lock became suspect.";
    Degraded degraded "degraded_total" ["lock", "unlocked"],
        "Acquisitions that fell back to another lock, or to none.";
    Committed committed "committed_total" [], "Fenced commits that were carried out.";
    RolledBack rolled_back "rolled_back_total" ["lost", "unexpected", "refused", "resolved", "late", "store"],
        "Fenced commits that wrote nothing.";
    CommitsUnknown commits_unknown "commits_unknown_total" ["no_reply", "cancelled"],
        "Fenced commits of which it is unknown whether they were carried out.";
}

pub(super) const EVENTS_DROPPED: Definition =
    Definition::new("events_dropped_total", "Events that the on_event callback missed.");

/// Users' dashboards may still have this name.
pub(super) const PASSED_ON_OLD_NAME: Definition =
    Definition::new("handed_on_total", "Deprecated: use passed_on_total.");

#[derive(Clone, Copy, Debug)]
pub(crate) enum Gauge {
    /// Holds, without leases.
    Held,
    /// Tasks that wait for a lock.
    Waiting,
}

/// In the order of [`Gauge`].
pub(super) const GAUGES: [Definition; 2] = [
    Definition::new("held", "Locks that are held now."),
    Definition::new("waiting", "Tasks that wait for a lock now."),
];

#[derive(Clone, Copy, Debug)]
pub(super) enum Timer {
    Wait,
    Hold,
    Commit,
}

/// In the order of [`Timer`].
pub(super) const TIMERS: [Definition; 3] = [
    Definition::new("wait_seconds", "Time from the call until the lock was granted."),
    Definition::new("hold_seconds", "Time from the grant until the lock was released or lost."),
    Definition::new("commit_seconds", "Time that a fenced commit took."),
];

/// One change of a metric.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "metrics"), allow(dead_code, reason = "only `recorder.rs` uses outcomes"))]
pub(super) enum Measurement {
    /// Adds one to a counter that has no label `outcome`.
    Count(Counter),
    /// Adds one to a counter, with that value of the label `outcome`.
    CountOutcome(Counter, &'static str),
    Time(Timer, Duration),
    Change(Gauge, i64),
}

/// Calls `record` with everything that has to be counted and timed for an event.
pub(super) fn measure(event: &EventKind, record: impl Fn(Measurement)) {
    use Measurement::{Count, CountOutcome, Time};
    match *event {
        EventKind::Acquired { waited, .. } => {
            record(Count(Counter::Acquired));
            record(Time(Timer::Wait, waited));
        }
        EventKind::NotAcquired { error, .. } => {
            record(CountOutcome(Counter::Failed, failure_outcome(error)));
            if error == Some(ErrorKind::Timeout) {
                record(Count(Counter::Timeouts));
            }
        }
        EventKind::Cancelled { .. } => record(CountOutcome(Counter::Failed, "cancelled")),
        EventKind::Renewed { .. } => record(Count(Counter::Renewals)),
        EventKind::Suspect { .. } => record(Count(Counter::Suspect)),
        EventKind::Lost { loss, held, .. } => {
            record(CountOutcome(Counter::Lost, loss.name()));
            record(Time(Timer::Hold, held));
        }
        EventKind::Released { held, .. } => {
            record(Count(Counter::Released));
            record(Time(Timer::Hold, held));
        }
        EventKind::PassedOn { held, .. } => {
            record(Count(Counter::PassedOn));
            record(Time(Timer::Hold, held));
        }
        EventKind::Degraded { locked: true, .. } => record(CountOutcome(Counter::Degraded, "lock")),
        EventKind::Degraded { locked: false, .. } => record(CountOutcome(Counter::Degraded, "unlocked")),
        EventKind::Committed { took, .. } => {
            record(Count(Counter::Committed));
            record(Time(Timer::Commit, took));
        }
        EventKind::RolledBack { cause, took, .. } => {
            record(CountOutcome(Counter::RolledBack, cause));
            record(Time(Timer::Commit, took));
        }
        EventKind::CommitUnknown { cause, took, .. } => {
            record(CountOutcome(Counter::CommitsUnknown, cause));
            record(Time(Timer::Commit, took));
        }
        _ => {}
    }
}

/// The label `outcome` of an attempt that ended without a lock.
fn failure_outcome(error: Option<ErrorKind>) -> &'static str {
    use ErrorKind::{Closed, Deadlock, Invalid, Lost, Mismatch, ReentryLimit, Timeout};
    match error {
        None => "busy",
        Some(Timeout) => "timeout",
        Some(Closed | Deadlock | Invalid | Lost | Mismatch | ReentryLimit) => "refused",
        Some(_) => "store",
    }
}

/// Durations by size: each bucket is twice as wide as the one before.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    /// The number of durations.
    pub count: u64,
    /// Their sum.
    pub sum: Duration,
    /// The upper bound of each bucket, and the number of durations in it. Empty buckets are left out.
    pub buckets: Vec<(Duration, u64)>,
}

impl Histogram {
    /// The duration below which the share `q` of all durations lies. `q` is from 0 to 1, such as 0.99.
    ///
    /// The result is the upper bound of a bucket, so it is up to twice the true value. It is zero if there are no
    /// durations.
    pub fn quantile(&self, q: f64) -> Duration {
        let share = q.clamp(0.0, 1.0);
        // A share of zero gives the first bucket.
        let needed = (share * self.count as f64).ceil().max(1.0) as u64;

        let mut below = 0;
        for (bound, count) in &self.buckets {
            below += count;
            if below >= needed {
                return *bound;
            }
        }
        Duration::ZERO
    }

    fn count_up_to(&self, last_bound: Duration) -> u64 {
        self.buckets.iter().filter(|(bound, _)| *bound <= last_bound).map(|(_, count)| count).sum()
    }

    fn record(&mut self, duration: Duration) {
        self.count += 1;
        self.sum = self.sum.saturating_add(duration);

        let bound = upper_bound(duration);
        match self.buckets.binary_search_by_key(&bound, |(bound, _)| *bound) {
            Ok(position) => {
                let (_, count) = &mut self.buckets[position];
                *count += 1;
            }
            Err(position) => self.buckets.insert(position, (bound, 1)),
        }
    }
}

/// The upper bound of the bucket for a duration: the next higher power of two, in microseconds.
fn upper_bound(duration: Duration) -> Duration {
    // With this limit, the bound fits into a `u64`.
    const MOST_MICROS: u128 = 1 << 60;
    let micros = duration.as_micros().min(MOST_MICROS) as u64;
    // The `+ 1` puts a duration that is a power of two itself into the next bucket, so each duration is below its
    // bound.
    Duration::from_micros((micros + 1).next_power_of_two())
}

impl Metrics {
    /// Bounds of buckets for exporters that need them, from half a millisecond to an hour, in seconds.
    pub const SECONDS: &'static [f64] = &[
        0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0,
        900.0, 3_600.0,
    ];

    /// How long a lock was held on average, over the holds that have ended; zero if none has.
    pub fn average_hold(&self) -> Duration {
        if self.hold.count == 0 {
            return Duration::ZERO;
        }
        let nanos = self.hold.sum.as_nanos() / u128::from(self.hold.count);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// A copy for the user, with the fields that follow from others.
    #[allow(deprecated)]
    pub(super) fn snapshot(&self) -> Self {
        Self { handed_on: self.passed_on, average_hold: self.average_hold(), ..self.clone() }
    }

    /// Sets counters and histograms to zero. The gauges stay, because their holds and waits have yet to end.
    pub(super) fn clear(&mut self) {
        *self = Self { prefix: self.prefix.clone(), held: self.held, waiting: self.waiting, ..Self::default() };
    }

    pub(super) fn record(&mut self, measurement: Measurement) {
        match measurement {
            Measurement::Count(counter) | Measurement::CountOutcome(counter, _) => *self.counter_mut(counter) += 1,
            Measurement::Time(Timer::Wait, duration) => self.wait.record(duration),
            Measurement::Time(Timer::Hold, duration) => self.hold.record(duration),
            Measurement::Time(Timer::Commit, duration) => self.commit.record(duration),
            Measurement::Change(Gauge::Held, change) => self.held = self.held.wrapping_add_signed(change),
            Measurement::Change(Gauge::Waiting, change) => self.waiting = self.waiting.wrapping_add_signed(change),
        }
    }

    /// Writes a counter or a gauge in the text format of Prometheus. `kind` says which of the two it is.
    fn write_number(&self, f: &mut fmt::Formatter<'_>, kind: &str, metric: &Definition, value: u64) -> fmt::Result {
        let name = format!("{}_{}", self.prefix, metric.name);
        writeln!(f, "# HELP {name} {}", metric.help)?;
        writeln!(f, "# TYPE {name} {kind}")?;
        writeln!(f, "{name} {value}")
    }

    /// Writes a histogram in the text format of Prometheus, where each bucket also counts the durations of all smaller
    /// ones.
    fn write_histogram(&self, f: &mut fmt::Formatter<'_>, metric: &Definition, histogram: &Histogram) -> fmt::Result {
        let name = format!("{}_{}", self.prefix, metric.name);
        writeln!(f, "# HELP {name} {}", metric.help)?;
        writeln!(f, "# TYPE {name} histogram")?;

        for power in SHOWN_POWERS {
            let bound = Duration::from_micros(2_u64.pow(power));
            let count = histogram.count_up_to(bound);
            writeln!(f, "{name}_bucket{{le=\"{}\"}} {count}", bound.as_secs_f64())?;
        }
        writeln!(f, "{name}_bucket{{le=\"+Inf\"}} {}", histogram.count)?;
        writeln!(f, "{name}_count {}", histogram.count)?;
        writeln!(f, "{name}_sum {}", histogram.sum.as_secs_f64())
    }
}

/// The buckets in the text format, as powers of two of microseconds: from 64 µs to 19 h. They are always the same,
/// because Prometheus cannot compute a rate over buckets that come and go.
const SHOWN_POWERS: std::ops::RangeInclusive<u32> = 6..=36;

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (metric, value) in COUNTERS.iter().zip(self.counter_values()) {
            self.write_number(f, "counter", metric, value)?;
        }
        self.write_number(f, "counter", &EVENTS_DROPPED, self.events_dropped)?;
        self.write_number(f, "counter", &PASSED_ON_OLD_NAME, self.passed_on)?;

        let [held, waiting] = &GAUGES;
        self.write_number(f, "gauge", held, self.held)?;
        self.write_number(f, "gauge", waiting, self.waiting)?;

        let [wait, hold, commit] = &TIMERS;
        self.write_histogram(f, wait, &self.wait)?;
        self.write_histogram(f, hold, &self.hold)?;
        self.write_histogram(f, commit, &self.commit)
    }
}
