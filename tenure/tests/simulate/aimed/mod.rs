//! Scenarios that aim at situations which [`Scenario::draw`] rarely meets. They have the same tasks and the same checks.

pub(crate) mod answers;

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::scenario::{Fault, Kind, Odds, Options, Process, Scenario, Slowdown, Weather};
use crate::task::How;

/// One of so many seeds also has an aimed scenario.
const EVERY: u64 = 4;
const TTL: Duration = Duration::from_secs(2);
const AIMS: [fn(Scenario) -> Scenario; 10] = [
    cut_after_a_slow_renewal,
    kept_lock_is_wanted,
    opposite_orders,
    suspend_during_a_renewal,
    expiry_by_a_fast_clock,
    distant_store,
    slow_store,
    slow_nodes,
    slow_storm,
    late_caller,
];

/// The aimed scenario of a seed, if it has one.
pub(crate) fn scenario(seed: u64) -> Option<Scenario> {
    let aim = AIMS[(seed / EVERY) as usize % AIMS.len()];
    seed.is_multiple_of(EVERY).then(|| aim(calm(seed)))
}

/// A renewal takes effect at once, but its reply is slow. Then the holder is cut off, and the other process gets the
/// lock as soon as it expires. A deadline that counted from the reply would still lie ahead.
fn cut_after_a_slow_renewal(calm: Scenario) -> Scenario {
    let cut_at = TTL * 5 / 4;
    let slow_replies =
        Slowdown { during: Duration::ZERO..TTL, nodes: 0..1, adds: (TTL / 10, TTL / 10), before: (0.0, 0.0) };
    // Later renewals never arrive, or they would extend the hold in the store past even a late deadline.
    let slow_requests = Slowdown { during: TTL..cut_at, nodes: 0..1, adds: (TTL, TTL), before: (1.0, 1.0) };
    Scenario {
        weather: Weather::Storm,
        processes: vec![Process { rounds: 1, always: Some(How::Wait), ..process() }; 2],
        locks: vec![Options { hold: 20 * TTL, ..mutex() }],
        events: vec![
            // The pause decides which process holds the lock first.
            (Duration::ZERO, Fault::Pause { process: 1, time: cut_at }),
            (cut_at, Fault::Cut { process: 0, time: 2 * TTL, loud: false }),
        ],
        slowdowns: vec![slow_replies, slow_requests],
        beat: Some(TTL / 4),
        clear_at: cut_at + 2 * TTL,
        ..calm
    }
}

/// Each use is short, so a request often finds that the other process keeps the lock.
fn kept_lock_is_wanted(calm: Scenario) -> Scenario {
    Scenario { locks: vec![Options { keep_for: TTL / 2, ..mutex() }], ..calm }
}

/// All tasks use `lock_all`. Their holds are renewed, so no expiry ends a deadlock.
fn opposite_orders(calm: Scenario) -> Scenario {
    Scenario { processes: vec![Process { several: 100, ..process() }; 3], locks: vec![mutex(); 2], ..calm }
}

/// If the reply to a renewal is under way, the suspend ends after the old deadline and before the new one.
fn suspend_during_a_renewal(calm: Scenario) -> Scenario {
    let mut rng = StdRng::seed_from_u64(calm.seed);
    let suspend = |_| (TTL.mul_f64(rng.random_range(0.5..1.0)), Fault::Suspend { time: TTL * 7 / 10 });
    Scenario {
        weather: Weather::Storm,
        locks: vec![Options { hold: 3 * TTL, ..mutex() }; 2],
        delay: (60, 60),
        events: (0..8).map(suspend).collect(),
        clear_at: 14 * TTL,
        ..calm
    }
}

/// Holds expire while another process waits, and the store's clock is almost as fast as it may be.
fn expiry_by_a_fast_clock(calm: Scenario) -> Scenario {
    let lock = Options { watchdog: false, hold: 3 * TTL, queue_ttl: TTL / 2, ..mutex() };
    Scenario { weather: Weather::Breeze, drift: 9_000, locks: vec![lock], ..calm }
}

/// A round trip takes more than a third of the time that a hold has left, so the measured round trips decide how long a
/// renewal waits.
fn distant_store(calm: Scenario) -> Scenario {
    let locks = vec![Options { hold: 5 * TTL, ..mutex() }];
    Scenario { weather: Weather::Breeze, delay: (270, 271), processes: vec![process()], locks, ..calm }
}

/// With the default options, the store becomes slow twice. A round trip takes up to a quarter of the ttl.
fn slow_store(calm: Scenario) -> Scenario {
    let (mut rng, ttl) = (StdRng::seed_from_u64(calm.seed), Duration::from_secs(30));
    let most = ttl.mul_f64(if rng.random() { 0.249 } else { rng.random_range(0.07..0.249) });
    let first = ttl.mul_f64(rng.random())..4 * ttl;
    let second = first.end + ttl.mul_f64(rng.random())..8 * ttl;
    let (queue_ttl, op_timeout) = (Duration::from_secs(3), Duration::from_secs(2));
    Scenario {
        weather: Weather::Storm,
        processes: vec![Process { rounds: 2, ..process() }; 2],
        locks: vec![Options { ttl, queue_ttl, op_timeout, retention: 2 * ttl, hold: ttl * 3 / 2, ..mutex() }],
        clear_at: second.end,
        slowdowns: [first, second].map(|during| Slowdown::draw(&mut rng, during, calm.nodes, most)).into(),
        is_only_slow: true,
        ..calm
    }
}

/// The same on a quorum or a ring. The quorum has one process, because competing requests may split the votes again and again.
fn slow_nodes(calm: Scenario) -> Scenario {
    let is_ring = StdRng::seed_from_u64(!calm.seed).random();
    let mut slow = slow_store(Scenario { nodes: 3, is_ring, ..calm });
    slow.processes.truncate(if is_ring { 2 } else { 1 });
    slow
}

/// Several attempts of a request or a renewal are under way at once. They overtake each other, and some are lost or repeated.
fn slow_storm(calm: Scenario) -> Scenario {
    let mut rng = StdRng::seed_from_u64(calm.seed);
    let (nodes, is_ring) = [(1, false), (3, false), (3, true)][rng.random_range(0..3)];
    let (during, most) = (TTL.mul_f64(rng.random())..5 * TTL, TTL.mul_f64(rng.random_range(0.1..0.8)));
    Scenario {
        weather: Weather::Storm,
        nodes,
        is_ring,
        processes: vec![Process { rounds: 2, cancels: 10, ..process() }; 3],
        locks: vec![Options { queue_ttl: TTL / 2, op_timeout: TTL / 10, retention: 5 * TTL, hold: TTL, ..mutex() }],
        odds: Odds { lost: 50, twice: 50, late: 30, refused: 30, notification_lost: 200, spurious: 50 },
        clear_at: during.end,
        slowdowns: vec![Slowdown::draw(&mut rng, during, nodes, most)],
        polls_late: rng.random(),
        ..calm
    }
}

/// A task that polls late has more requests than its client sends at once. Another task takes a free lock again and again.
fn late_caller(calm: Scenario) -> Scenario {
    Scenario { processes: vec![Process { rounds: 8, ..process() }], late_requests: 100, ..calm }
}

/// Two processes use one mutex in a near store.
fn calm(seed: u64) -> Scenario {
    Scenario {
        seed,
        weather: Weather::Calm,
        nodes: 1,
        is_ring: false,
        processes: vec![process(); 2],
        locks: vec![mutex()],
        delay: (1, 1),
        drift: 0,
        set_at: (Duration::ZERO, 0),
        odds: Odds::default(),
        holders_miss: 0,
        rests: true,
        events: Vec::new(),
        slowdowns: Vec::new(),
        is_only_slow: false,
        polls_late: false,
        late_requests: 0,
        beat: None,
        clear_at: Duration::ZERO,
    }
}

fn process() -> Process {
    Process {
        tasks: vec![None],
        rounds: 4,
        cancels: 0,
        breaker: None,
        several: 0,
        leases: 0,
        always: None,
        has_fallback: false,
        is_lazy: false,
    }
}

fn mutex() -> Options {
    Options {
        kind: Kind::Mutex,
        ttl: TTL,
        queue_ttl: TTL,
        op_timeout: TTL,
        retention: TTL,
        watchdog: true,
        interval: None,
        local_queue: true,
        keep_for: Duration::ZERO,
        max_hold: None,
        retry: None,
        max: 1,
        hold: TTL / 20,
    }
}
