//! Scenarios in which many tasks make the same call, and a false answer is near.

use std::time::Duration;

use super::{TTL, calm, mutex, process};
use crate::scenario::{CROWD, Fault, Kind, Options, Process, Scenario, Slowdown, Weather};
use crate::task::How;

/// One of so many seeds has such a scenario.
const EVERY: u64 = 8;
const BEAT: Duration = Duration::from_millis(500);
const BREAKER: Option<(u32, Duration)> = Some((5, Duration::from_secs(2)));
const AIMS: [fn(Scenario) -> Scenario; 10] = [
    mutex_after_failed_semaphore,
    tries_in_an_outage,
    waits_in_an_outage,
    several_in_an_outage,
    tries_at_one_moment,
    stall_at_the_timeout,
    silence_at_the_timeout,
    one_connection_closes,
    semaphore_lacks_a_node,
    one_owner_in_many_tasks,
];

pub(crate) fn scenario(seed: u64) -> Option<Scenario> {
    let aim = AIMS[(seed / EVERY) as usize % AIMS.len()];
    let storm =
        || Scenario { weather: Weather::Storm, delay: (1, 4), beat: Some(BEAT), clear_at: 2 * TTL, ..calm(seed) };
    (seed % EVERY == 1).then(|| aim(storm()))
}

fn tries_in_an_outage(storm: Scenario) -> Scenario {
    Scenario { processes: vec![Process { rounds: 6, ..crowd(How::Try) }], events: outage(), ..storm }
}

/// The outage ends during the last waits.
fn waits_in_an_outage(storm: Scenario) -> Scenario {
    let processes = vec![Process { is_lazy: true, ..crowd(How::Within(TTL)) }];
    Scenario { processes, events: outage(), ..storm }
}

fn several_in_an_outage(storm: Scenario) -> Scenario {
    let processes = vec![Process { several: 100, ..crowd(How::Within(BEAT / 2)) }];
    Scenario { processes, locks: vec![mutex(); 2], events: outage(), ..storm }
}

fn tries_at_one_moment(storm: Scenario) -> Scenario {
    let processes = vec![Process { always: Some(How::Try), rounds: 8, ..process() }; 3];
    Scenario { nodes: 3, delay: (3, 12), processes, ..storm }
}

/// The waiters ask once a second, and their last request takes 0.6 s.
fn stall_at_the_timeout(storm: Scenario) -> Scenario {
    let stall = Duration::from_millis(600);
    let slowdown = Slowdown { during: 4 * BEAT..6 * BEAT, nodes: 0..1, adds: (stall, stall), before: (0.0, 1.0) };
    let waiters = Process { rounds: 1, ..crowd(How::Within(Duration::from_millis(2_300))) };
    let lock = Options { ttl: 5 * TTL, queue_ttl: 6 * BEAT, hold: 5 * TTL, ..mutex() };
    Scenario { processes: vec![waiters; 2], locks: vec![lock], slowdowns: vec![slowdown], ..storm }
}

/// The last request of a single waiter goes unanswered for 1.3 s.
fn silence_at_the_timeout(storm: Scenario) -> Scenario {
    let mut stall = stall_at_the_timeout(storm);
    stall.slowdowns[0].adds = (TTL, TTL);
    let how = How::Within(Duration::from_millis(3_300));
    Scenario { processes: vec![Process { rounds: 1, always: Some(how), ..process() }; 2], ..stall }
}

fn one_connection_closes(storm: Scenario) -> Scenario {
    Scenario {
        processes: vec![Process { breaker: BREAKER, ..crowd(How::Try) }],
        locks: vec![Options { local_queue: false, ..mutex() }],
        events: vec![(BEAT + Duration::from_millis(1), Fault::HangUp { process: 0 })],
        ..storm
    }
}

/// The semaphore needs all three nodes, and the mutex needs two.
fn semaphore_lacks_a_node(storm: Scenario) -> Scenario {
    Scenario {
        nodes: 3,
        processes: vec![Process { breaker: BREAKER, ..crowd(How::Try) }],
        locks: vec![mutex(), Options { kind: Kind::Semaphore(40), ..mutex() }],
        events: vec![(BEAT / 10, Fault::NodeDown { node: 0, time: storm.clear_at })],
        beat: None,
        ..storm
    }
}

/// One task picks between those two locks at random. A reply for the mutex resets the breaker's count, so the threshold
/// is one failure: if the semaphore's counted, the next `try_lock` call on the mutex would take its fallback.
fn mutex_after_failed_semaphore(storm: Scenario) -> Scenario {
    let breaker = Some((1, TTL));
    Scenario {
        processes: vec![Process { tasks: vec![None], rounds: 12, breaker, ..crowd(How::Try) }],
        // The first round sets up the new quorum, which needs every node.
        events: vec![(BEAT * 3 / 2, Fault::NodeDown { node: 0, time: 12 * BEAT })],
        beat: Some(BEAT),
        clear_at: 14 * BEAT,
        ..semaphore_lacks_a_node(storm)
    }
}

fn one_owner_in_many_tasks(storm: Scenario) -> Scenario {
    let processes = vec![Process { tasks: vec![Some(0); CROWD], ..crowd(How::Wait) }];
    Scenario { processes, locks: vec![Options { max: 3, hold: BEAT, ..mutex() }], ..storm }
}

fn crowd(how: How) -> Process {
    Process { tasks: vec![None; CROWD], rounds: 2, always: Some(how), has_fallback: true, ..process() }
}

fn outage() -> Vec<(Duration, Fault)> {
    vec![(Duration::ZERO, Fault::Down { time: 7 * BEAT, empty: false })]
}
