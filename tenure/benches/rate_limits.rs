//! A rate limit on Redis with many callers in one process, beside Redisson's `RRateLimiter`.

#![allow(missing_docs, reason = "a benchmark")]
#![allow(clippy::disallowed_methods, reason = "a benchmark runs in real time")]

#[path = "crowds/redisson.rs"]
mod redisson;

use std::time::{Duration, Instant};

use tenure::RateLimit;
use testkit::Redis;
use testkit::bench::{Limit, figure};
use tokio::task::JoinSet;

use self::redisson::Redisson;

/// The limit is this many times the number of callers.
const CALLS_EACH: u32 = 10;
/// No call expires from this window during a measurement.
const LONG_WINDOW: Duration = Duration::from_secs(60);
const SHORT_WINDOW: Duration = Duration::from_secs(5);

/// What each caller does. `Crowds.java` has the same steps.
#[derive(Clone, Copy, PartialEq)]
enum Step {
    /// Its share of the limit, without waiting.
    Admitted,
    /// The same again, once the limit is used up.
    Refused,
    /// Twice its share, with waiting. That takes at least one window.
    Waiting,
}

#[tokio::main]
async fn main() {
    let redis = Redis::start();
    let client = tenure::open(&redis.url()).await.unwrap();
    let redisson = Redisson::build(&redis.url());
    for callers in [100, 1_000] {
        let limit = callers * CALLS_EACH;
        let theirs: Vec<f64> = redisson.run_for_numbers("rate", callers as usize);
        let tried = client.rate_limit(format!("tried {callers}"), limit, LONG_WINDOW);
        let awaited = client.rate_limit(format!("awaited {callers}"), limit, SHORT_WINDOW);
        let steps = [
            ("admitted calls", Step::Admitted, &tried),
            ("refused calls", Step::Refused, &tried),
            ("two windows of waiting calls", Step::Waiting, &awaited),
        ];

        for ((name, step, rate_limit), [their_time, their_cpu]) in steps.into_iter().zip(theirs.as_chunks().0) {
            let cpu_before = redis.cpu_micros();
            let start = Instant::now();
            let tasks: JoinSet<()> = (0..callers).map(|_| call(rate_limit.clone(), step)).collect();
            tasks.join_all().await;
            let time = start.elapsed().as_secs_f64();
            let cpu = (redis.cpu_micros() - cpu_before) as f64 / 1e6;

            let name = format!("limit of {limit}, {callers} callers, {name}, time against Redisson");
            let absolutes = format!("{time:.3} against {their_time:.3} s, Redis CPU {cpu:.3} against {their_cpu:.3} s");
            figure(&name, time / their_time, Limit::AtMost(1.5), &absolutes);
        }
    }
}

async fn call(rate_limit: RateLimit, step: Step) {
    for _ in 0..CALLS_EACH {
        if step == Step::Waiting {
            rate_limit.acquire(1).await.unwrap();
            rate_limit.acquire(1).await.unwrap();
        } else {
            assert_eq!(rate_limit.try_acquire(1).await.unwrap().is_admitted(), step == Step::Admitted);
        }
    }
}
