//! Scenarios that aim at situations which [`Scenario::draw`] rarely meets. They have the same tasks and the same checks.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::scenario::{Fault, Kind, Odds, Options, Process, Scenario, Weather};

/// One of so many seeds also has an aimed scenario.
const EVERY: u64 = 4;
const TTL: Duration = Duration::from_secs(2);
const AIMS: [fn(Scenario) -> Scenario; 5] =
    [kept_lock_is_wanted, opposite_orders, suspend_during_a_renewal, expiry_by_a_fast_clock, distant_store];

/// The aimed scenario of a seed, if it has one.
pub(crate) fn scenario(seed: u64) -> Option<Scenario> {
    let aim = AIMS[(seed / EVERY) as usize % AIMS.len()];
    seed.is_multiple_of(EVERY).then(|| aim(calm(seed)))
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

/// Two processes use one mutex in a near store.
fn calm(seed: u64) -> Scenario {
    Scenario {
        seed,
        weather: Weather::Calm,
        nodes: 1,
        processes: vec![process(); 2],
        locks: vec![mutex()],
        delay: (1, 1),
        drift: 0,
        set_at: (Duration::ZERO, 0),
        odds: Odds::default(),
        holders_miss: 0,
        rests: true,
        events: Vec::new(),
        clear_at: Duration::ZERO,
    }
}

fn process() -> Process {
    Process { tasks: vec![None], rounds: 4, cancels: 0, breaker: None, several: 0, leases: 0 }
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
