//! The measured health of a node: how long its answers take, how often it fails, and what that means for time limits and renewals.
//!
//! A time limit only [grows](Health::limit) after a slow answer, which a dead node never gives.
//!
//! Every operation of the client is a sample, at most one for each round trip. So requests that fail together count as one
//! failure. Round trips and failures are smoothed as in RFC 6298, section 2:
//!
//! ```text
//!   SRTT     ← SRTT + (R − SRTT)/8           R: a round trip. A request without a reply counts as one that took as long as
//!   RTTVAR   ← RTTVAR + (|R − SRTT| − RTTVAR)/4          was waited for it, if that is longer than SRTT
//!   failures ← failures + (f − failures)/8   f: 1 for a failure, 0 for an answer
//!
//!   attempt  = SRTT + max(4·RTTVAR, 2 ms)    what one renewal may take
//!   interval = min(ttl/3, life − 5·attempt) · (1 − failures), and at least ttl/10
//! ```
//!
//! `life` is the ttl less the [margin](super::margin). A failed renewal is tried again. Each attempt may take `attempt`, and at
//! first a third of the time that is left; the delay between two attempts is at most a quarter of that time. So three attempts with
//! their delays take at most 14/3 of `attempt`, for which the formula has 5. If `attempt` is longer than a sixth of the ttl, three
//! attempts do not fit. But the late answer to an attempt counts too.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::env::Moment;
use crate::base::margin::certain_for;
use crate::base::sync::modelled::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use crate::base::sync::modelled::{Mutex, MutexGuard};

/// The health of one node of a store, as this client measured it; see [`Client::health`](crate::Client::health).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeHealth {
    /// The node's name. It is the store's kind if the store has only one node.
    pub node: String,
    /// False after three requests in a row failed, until one is answered.
    pub up: bool,
    /// The smoothed round trip. Zero before the first answer.
    pub latency: Duration,
    /// The smoothed deviation of the round trip.
    pub deviation: Duration,
    /// How many requests in a row have failed. Requests that were under way together count as one.
    pub failures: u32,
    /// The share of the latest requests that failed, from 0 to 1.
    pub failure_rate: f64,
    /// How many holds of this client depend on it.
    pub holds: usize,
    /// How long the first of those holds lasts without a further renewal. `None` if there are none.
    pub soonest_deadline: Option<Duration>,
}

/// How many failures in a row are an outage.
const DOWN_AT: u32 = 3;
/// How far a time limit grows, and for how long a late answer is awaited and remembered.
pub(crate) const LONGEST_ANSWER: Duration = Duration::from_secs(60);

/// The measurements of one node.
#[derive(Debug, Default)]
pub(crate) struct Health {
    /// When the last sample was taken. A request that was sent before is no further sample.
    sampled_at: AtomicU64,
    /// Whether the last sample was a failure.
    troubled: AtomicBool,
    samples: Mutex<Samples>,
    /// See [`Health::of_member`].
    is_member: bool,
}

#[derive(Debug, Default)]
struct Samples {
    round_trip: Option<RoundTrip>,
    /// Without the requests that got no reply.
    answer: Option<RoundTrip>,
    failure_rate: f64,
    failures: u32,
    /// The sum of the waits since the last answer that were too short to count as failures.
    short_waits: Duration,
    down: bool,
    recovered_at: Option<Moment>,
    /// The time of the slowest recent answer, and when it was noted.
    slowest: Duration,
    slowest_at: Moment,
}

/// In seconds.
#[derive(Clone, Copy, Debug)]
struct RoundTrip {
    smoothed: f64,
    deviation: f64,
}

/// A change that a sample showed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeChange {
    Up,
    Down,
}

/// What the measurements mean for renewals.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Estimate {
    /// What one renewal may take.
    pub(crate) attempt: Duration,
    /// The share of requests that fail.
    pub(crate) failure_rate: f64,
    /// How long the node may be silent before the client sends more, although it has not answered the last operations.
    pub(crate) silence: Duration,
}

/// How exact timers are, in seconds. Without it, an answer that takes as long as always would be too late.
const TICK: f64 = 0.002;
/// The shortest and the longest [`Estimate::silence`].
const SILENCE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

impl Health {
    /// For a node of a quorum. Its limit grows further and shrinks more slowly, because a quorum cannot use a late answer, and quick
    /// reads must not hide slow writes.
    pub(crate) fn of_member() -> Self {
        Self { is_member: true, ..Self::default() }
    }

    /// Notes how long an answer took. A quicker one halves the time of the slowest for each period that has passed.
    pub(crate) fn took(&self, took: Duration, now: Moment) {
        let mut samples = self.samples();
        let period_in_seconds = if self.is_member { (4 * samples.slowest).as_secs().max(1) } else { 1 };
        let periods = ((now - samples.slowest_at).as_secs() / period_in_seconds).min(31);
        if took >= samples.slowest || periods > 0 {
            samples.slowest = took.max(samples.slowest / (1 << periods)).min(LONGEST_ANSWER);
            samples.slowest_at = now;
        }
    }

    /// The time of the slowest recent answer.
    pub(crate) fn slowest(&self, now: Moment) -> Duration {
        let samples = self.samples();
        if now - samples.slowest_at < LONGEST_ANSWER { samples.slowest } else { Duration::ZERO }
    }

    /// The time limit to use in place of `usual`. It is longer while the node is slow.
    pub(crate) fn limit(&self, usual: Duration, now: Moment) -> Duration {
        let slowest = self.slowest(now);
        // If the connection dies next, a hold must have the time for another attempt.
        let wanted = if self.is_member && slowest > usual / 2 { 4 * slowest } else { slowest * 3 / 2 };
        wanted.min(LONGEST_ANSWER).max(usual)
    }

    /// The smoothed time of the answers; zero before the first one.
    pub(crate) fn latency(&self) -> Duration {
        Duration::from_secs_f64(self.samples().answer.map_or(0.0, |answer| answer.smoothed))
    }

    /// Records an answer to what was sent at `sent`.
    pub(crate) fn answered(&self, sent: Moment, now: Moment) -> Option<NodeChange> {
        let is_old = || sent.0 < self.sampled_at.load(Relaxed) && !self.troubled.load(Relaxed);
        if is_old() {
            return None;
        }
        let mut samples = self.samples();
        self.sampled_at.store(now.0, Relaxed);
        self.troubled.store(false, Relaxed);
        RoundTrip::sample(&mut samples.round_trip, now - sent);
        RoundTrip::sample(&mut samples.answer, now - sent);
        samples.failure_rate -= samples.failure_rate / 8.0;
        samples.recovered_at = (samples.failures > 0).then_some(now).or(samples.recovered_at);
        (samples.failures, samples.short_waits) = (0, Duration::ZERO);
        std::mem::take(&mut samples.down).then_some(NodeChange::Up)
    }

    /// Records a failure of what was sent at `sent`. `no_reply`: the client gave up waiting.
    pub(crate) fn failed(&self, sent: Moment, now: Moment, no_reply: bool) -> Option<NodeChange> {
        let mut samples = self.samples();
        // This needs the lock, because many requests may fail at the same moment.
        if sent.0 < self.sampled_at.load(Relaxed) {
            return None;
        }
        let waited = now - sent;
        self.sampled_at.store(now.0, Relaxed);
        self.troubled.store(true, Relaxed);
        // A short wait shows nothing about a node that answers other requests, but many of them without any answer do.
        let attempt = samples.attempt();
        if no_reply && samples.failures == 0 && waited < attempt && samples.short_waits < 2 * attempt {
            samples.short_waits += waited;
            return None;
        }
        if no_reply && samples.round_trip.is_none_or(|usual| waited.as_secs_f64() > usual.smoothed) {
            RoundTrip::sample(&mut samples.round_trip, waited);
        }
        samples.failure_rate += (1.0 - samples.failure_rate) / 8.0;
        samples.failures = samples.failures.saturating_add(1);
        let news = samples.failures >= DOWN_AT && !samples.down;
        samples.down |= news;
        news.then_some(NodeChange::Down)
    }

    pub(crate) fn is_down(&self) -> bool {
        self.samples().down
    }

    /// When the node last answered after a failure.
    pub(crate) fn recovered_at(&self) -> Option<Moment> {
        self.samples().recovered_at
    }

    /// Notes a failure that has ended just before this client was built.
    #[cfg(feature = "internals")]
    pub(crate) fn recovered(&self, now: Moment) {
        self.samples().recovered_at = Some(now);
    }

    /// The longest time that an answer usually takes; `None` before the first one.
    pub(crate) fn usual(&self) -> Option<Duration> {
        self.samples().answer.map(RoundTrip::most)
    }

    pub(crate) fn estimate(&self) -> Estimate {
        let samples = self.samples();
        let silence = samples.answer.map_or(SILENCE.0, |answer| (2 * answer.most()).clamp(SILENCE.0, SILENCE.1));
        Estimate { attempt: samples.attempt(), failure_rate: samples.failure_rate, silence }
    }

    pub(crate) fn health(&self, node: String, holds: usize, soonest_deadline: Option<Duration>) -> NodeHealth {
        let samples = self.samples();
        let seconds = |of: fn(&RoundTrip) -> f64| samples.round_trip.as_ref().map_or(0.0, of);
        NodeHealth {
            node,
            up: !samples.down,
            latency: Duration::from_secs_f64(seconds(|trip| trip.smoothed)),
            deviation: Duration::from_secs_f64(seconds(|trip| trip.deviation)),
            failures: samples.failures,
            failure_rate: samples.failure_rate,
            holds,
            soonest_deadline,
        }
    }

    fn samples(&self) -> MutexGuard<'_, Samples> {
        self.samples.lock()
    }
}

impl RoundTrip {
    fn sample(trip: &mut Option<Self>, took: Duration) {
        let took = took.as_secs_f64();
        let Some(trip) = trip else {
            *trip = Some(Self { smoothed: took, deviation: took / 2.0 });
            return;
        };
        trip.deviation += ((took - trip.smoothed).abs() - trip.deviation) / 4.0;
        trip.smoothed += (took - trip.smoothed) / 8.0;
    }

    fn most(self) -> Duration {
        Duration::from_secs_f64(self.smoothed + (4.0 * self.deviation).max(TICK))
    }
}

impl Samples {
    fn attempt(&self) -> Duration {
        self.round_trip.map_or(Duration::ZERO, RoundTrip::most)
    }
}

impl Estimate {
    /// How long after a renewal the next one is sent; see the formula above. An attempt is repeated after `op_timeout`.
    pub(crate) fn interval(self, ttl: Duration, op_timeout: Duration) -> Duration {
        let spare = certain_for(ttl).saturating_sub(5 * self.attempt.min(op_timeout));
        (ttl / 3).min(spare).mul_f64(1.0 - self.failure_rate.clamp(0.0, 1.0)).max(ttl / 10)
    }

    /// After what time an attempt to renew is repeated, with `left` remaining and after so many failures in a row.
    pub(crate) fn limit(self, left: Duration, failures: u8, op_timeout: Duration) -> Duration {
        // The first two leave time for another attempt, if there is enough for two.
        let most = if failures < 2 && left >= 2 * self.attempt { left / 2 } else { left };
        (left / 3).max(self.attempt).min(most).min(op_timeout)
    }
}

#[cfg(all(test, loom))]
#[path = "../loom/health.rs"]
mod model;

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const TTL: Duration = Duration::from_secs(3);
    const OP: Duration = Duration::from_secs(2);

    fn at(millis: u64) -> Moment {
        Moment(millis * 1_000)
    }

    #[test]
    fn three_attempts_with_their_pauses_fit_into_what_is_left_whatever_the_round_trip() {
        for attempt in (1..500).map(|n| n * MS) {
            let estimate = Estimate { attempt, ..Estimate::default() };
            let mut left = certain_for(TTL).saturating_sub(estimate.interval(TTL, OP));
            for failures in 0..3 {
                let limit = estimate.limit(left, failures, OP);
                assert!(limit >= attempt, "{attempt:?}: attempt {failures} has {limit:?} of {left:?}");
                // The longest pause there is.
                left = (left - limit).saturating_sub(((left - limit) / 4).min(Duration::from_secs(1)));
            }
        }
    }

    #[test]
    fn round_trips_are_smoothed_as_rfc_6298_says() {
        let health = Health::default();
        health.answered(at(0), at(100));
        assert_eq!(health.estimate().attempt, 300 * MS, "100 and four times 50");
        health.answered(at(100), at(280));
        // RTTVAR = 50 + (80 − 50)/4, SRTT = 100 + 80/8.
        let health = health.health("node".into(), 0, None);
        assert_eq!((health.latency, health.deviation), (110 * MS, Duration::from_micros(57_500)));
    }

    #[test]
    fn a_request_that_was_given_up_counts_as_one_that_took_as_long() {
        let health = Health::default();
        health.answered(at(0), at(0));
        health.failed(at(0), at(800), true);
        assert_eq!(health.estimate().attempt, 900 * MS, "800/8 and four times 800/4");
        health.failed(at(800), at(801), false);
        assert_eq!(health.estimate().attempt, 900 * MS, "a refusal says nothing about round trips");
    }

    #[test]
    fn what_was_under_way_together_is_one_sample() {
        let health = Health::default();
        health.answered(at(0), at(1));
        for _ in 0..100 {
            assert_eq!(health.failed(at(10), at(20), false), None);
        }
        assert_eq!(health.health("node".into(), 0, None).failures, 1);
        assert_eq!(health.failed(at(20), at(21), false), None);
        assert_eq!(health.failed(at(21), at(22), false), Some(NodeChange::Down), "the third in a row");
        assert_eq!(health.failed(at(22), at(23), false), None, "it is told once");
        assert_eq!(health.answered(at(12), at(24)), Some(NodeChange::Up), "whenever that was sent: it answers now");
    }

    #[test]
    fn a_request_that_had_little_time_says_nothing_about_the_node() {
        let health = Health::default();
        health.answered(at(0), at(100));
        for n in 1..100 {
            health.failed(at(100 * n), at(100 * n + 5), true);
        }
        assert_eq!(health.health("node".into(), 0, None).failures, 0);
        let changes = (100..150).filter_map(|n| health.failed(at(100 * n), at(100 * n + 5), true));
        assert_eq!(changes.collect::<Vec<_>>(), [NodeChange::Down], "but it must answer at some time");
    }
}
