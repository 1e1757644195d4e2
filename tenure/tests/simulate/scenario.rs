//! A scenario: the processes, their locks, the network, and the faults, all drawn from a seed.
//!
//! If a seed fails, its scenario is printed.

use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::task::How;

/// So many tasks of one process are a crowd.
pub(crate) const CROWD: usize = 20;

/// How many faults there are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Weather {
    /// All messages take the same time, and arrive in their order.
    Calm,
    /// Messages overtake each other. The store's clock drifts by less than 1%.
    Breeze,
    /// For some time, messages are also lost, repeated or very late, and processes are disconnected, paused, suspended or killed.
    /// The store may be slow.
    Storm,
    /// As in a storm. Also, the store loses its data, or its clock jumps. Then only fences protect.
    Disaster,
}

#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) seed: u64,
    pub(crate) weather: Weather,
    /// The nodes of the store. More than one are a quorum or a ring.
    pub(crate) nodes: usize,
    pub(crate) is_ring: bool,
    pub(crate) processes: Vec<Process>,
    pub(crate) locks: Vec<Options>,
    /// The shortest and the longest time that a message takes, in ms.
    pub(crate) delay: (u64, u64),
    /// How far the store's clock runs ahead in a second, in µs.
    pub(crate) drift: i64,
    /// When the wall clock of the store's machine is changed, and by how many µs. A store in memory must not use it.
    pub(crate) set_at: (Duration, i64),
    pub(crate) odds: Odds,
    /// How many of a thousand notifications to holders are lost, in any weather but calm, and also after a storm.
    pub(crate) holders_miss: u32,
    /// The clients stay open for a while after the last task has ended. Then the locks have to be free.
    pub(crate) rests: bool,
    /// The faults in their order, and the time before each.
    pub(crate) events: Vec<(Duration, Fault)>,
    pub(crate) slowdowns: Vec<Slowdown>,
    /// The storm has no other faults than slowdowns, and each round trip takes less than a quarter of the ttl.
    pub(crate) is_only_slow: bool,
    /// In the storm, tasks poll some of their waits late.
    pub(crate) polls_late: bool,
    /// The first process has one more task, which requests so many other locks at once, and polls them late.
    pub(crate) late_requests: usize,
    /// All tasks begin their rounds together, so far apart.
    pub(crate) beat: Option<Duration>,
    /// When the storm ends. From then on, the weather is a breeze.
    pub(crate) clear_at: Duration,
}

#[derive(Clone, Debug)]
pub(crate) struct Process {
    /// The owner for which each task acts, if any.
    pub(crate) tasks: Vec<Option<u8>>,
    /// How often each task acquires a lock.
    pub(crate) rounds: u32,
    /// The percentage of acquisitions that are cancelled.
    pub(crate) cancels: u32,
    /// After how many failures its circuit breaker opens, and for how long.
    pub(crate) breaker: Option<(u32, Duration)>,
    /// The percentage of acquisitions that use `lock_all`.
    pub(crate) several: u32,
    /// The percentage of acquisitions that are leases.
    pub(crate) leases: u32,
    /// How its tasks acquire, if they do not draw that.
    pub(crate) always: Option<How>,
    pub(crate) has_fallback: bool,
    /// It connects with its first request.
    pub(crate) is_lazy: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) kind: Kind,
    pub(crate) ttl: Duration,
    pub(crate) queue_ttl: Duration,
    pub(crate) op_timeout: Duration,
    pub(crate) retention: Duration,
    pub(crate) watchdog: bool,
    pub(crate) interval: Option<Duration>,
    pub(crate) local_queue: bool,
    /// Zero: a released lock is not kept.
    pub(crate) keep_for: Duration,
    pub(crate) max_hold: Option<Duration>,
    /// The number of retries, and the time between them.
    pub(crate) retry: Option<(usize, Duration)>,
    /// How many guards an owner may have.
    pub(crate) max: u32,
    /// The longest time that a task uses the lock.
    pub(crate) hold: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Mutex,
    ReadWrite,
    Semaphore(u32),
}

/// A time in which nodes are slow. It begins and ends from one moment to the next.
#[derive(Clone, Debug)]
pub(crate) struct Slowdown {
    pub(crate) during: Range<Duration>,
    pub(crate) nodes: Range<usize>,
    /// The least and the most time that it adds to a round trip.
    pub(crate) adds: (Duration, Duration),
    /// The least and the most of that time that passes before the node carries out the request, from 0 to 1.
    pub(crate) before: (f64, f64),
}

impl Slowdown {
    pub(crate) fn draw(rng: &mut StdRng, during: Range<Duration>, nodes: usize, most: Duration) -> Self {
        let first = if rng.random_bool(0.7) { 0 } else { rng.random_range(0..nodes) };
        let least = if rng.random() { most } else { Duration::ZERO };
        let before = [(0.0, 0.0), (0.5, 0.5), (1.0, 1.0), (0.0, 1.0)][rng.random_range(0..4)];
        Self { during, nodes: first..nodes, adds: (least, most), before }
    }
}

/// How many of a thousand messages have which fault.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Odds {
    /// A request or a reply is lost.
    pub(crate) lost: u32,
    /// A request arrives a second time, perhaps much later.
    pub(crate) twice: u32,
    /// A request or a notification arrives much later.
    pub(crate) late: u32,
    /// The store refuses a request.
    pub(crate) refused: u32,
    pub(crate) notification_lost: u32,
    /// All waiters get a spurious notification.
    pub(crate) spurious: u32,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    /// A process is disconnected from the store. If `loud`, its requests fail at once. Otherwise they get no answer.
    Cut {
        process: usize,
        time: Duration,
        loud: bool,
    },
    /// The connections of a process close, with all requests that are in flight. New connections work at once.
    HangUp {
        process: usize,
    },
    /// A node of a quorum refuses all requests.
    NodeDown {
        node: usize,
        time: Duration,
    },
    /// A process sends and receives nothing.
    Pause {
        process: usize,
        time: Duration,
    },
    /// The machine of all processes is suspended. The store's machine is not.
    Suspend {
        time: Duration,
    },
    Kill {
        process: usize,
    },
    /// The store is down, and may lose its data.
    Down {
        time: Duration,
        empty: bool,
    },
    /// A node of a quorum restarts without data.
    Forget {
        node: usize,
    },
    /// An operator breaks a lock. This happens in any weather.
    Break {
        lock: usize,
    },
    /// The store's clock jumps, in µs.
    Jump {
        micros: i64,
    },
}

impl Fault {
    /// For how long it has its effect.
    pub(crate) fn time(&self) -> Duration {
        match self {
            Self::Cut { time, .. } | Self::Pause { time, .. } | Self::NodeDown { time, .. } => *time,
            _ => self.lasts(),
        }
    }

    /// For how long the next fault waits for this one.
    fn lasts(&self) -> Duration {
        match self {
            Self::Down { time, .. } | Self::Suspend { time } => *time,
            _ => Duration::ZERO,
        }
    }
}

impl Scenario {
    pub(crate) fn draw(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let rng = &mut rng;
        use Weather::*;
        let weather = [Calm, Calm, Breeze, Breeze, Storm, Storm, Storm, Disaster][rng.random_range(0..8)];
        let scale = 50.0 * 600_f64.powf(rng.random::<f64>());
        let mut locks: Vec<_> = (0..rng.random_range(1..=2)).map(|_| Options::draw(rng, weather, scale)).collect();
        let mut processes: Vec<_> = (0..rng.random_range(1..=4)).map(|_| Process::draw(rng, weather, scale)).collect();
        // A lock that may be kept has `keep_for` as its first ttl.
        let limits = |lock: &Options| [lock.queue_ttl, lock.ttl, lock.op_timeout, lock.keep_for];
        let shortest = locks.iter().flat_map(limits).filter(|limit| !limit.is_zero()).min().expect("a lock");
        // In good weather, three attempts fit into each time limit.
        let most = shortest.as_millis() as u64 / if weather >= Storm { 4 } else { 12 };
        let most = most.clamp(1, 2_000);
        let delay = match weather {
            Calm => [(0, 0), (1, 1), (most, most)][rng.random_range(0..3)],
            _ => (0, rng.random_range(1..=most)),
        };
        let rough = weather >= Storm;
        let mut odds = |most: u32| if rough && rng.random_bool(0.6) { rng.random_range(0..=most) } else { 0 };
        let odds = Odds {
            lost: odds(150),
            twice: odds(100),
            late: odds(100),
            refused: odds(100),
            notification_lost: odds(500),
            spurious: odds(200),
        };
        let mut events: Vec<_> = match rough {
            true => (0..rng.random_range(0..6)).map(|_| event(rng, weather, scale, &processes, &locks)).collect(),
            false => Vec::new(),
        };
        let rest = if rough { ms(scale * rng.random_range(1.0..6.0)) } else { Duration::ZERO };
        let drift = if weather == Calm { 0 } else { rng.random_range(-9_000..=9_000) };
        let nodes = if weather == Disaster { 1 } else { [1, 1, 1, 1, 3, 5][rng.random_range(0..6)] };
        if nodes > 1 {
            // Many leases and re-entries, while a minority of nodes loses its data again and again.
            for process in &mut processes {
                process.leases = process.leases.max(40);
                process.tasks.iter_mut().filter(|_| rng.random()).for_each(|owner| *owner = Some(0));
            }
            // Nodes must remember a fence for longer than a request takes.
            locks.iter_mut().for_each(|lock| lock.retention = lock.retention.max(Duration::from_millis(30 * delay.1)));
            for _ in 0..rng.random_range(0..4) {
                let (after, node) = (ms(scale * rng.random_range(0.0..3.0)), rng.random_range(0..nodes / 2));
                events.insert(rng.random_range(0..=events.len()), (after, Fault::Forget { node }));
            }
        }
        if nodes == 1 && rng.random_bool(0.2) {
            for _ in 0..rng.random_range(1..10) {
                let (after, lock) = (ms(scale * rng.random_range(0.0..3.0)), rng.random_range(0..locks.len()));
                events.insert(rng.random_range(0..=events.len()), (after, Fault::Break { lock }));
            }
        }
        let holders_miss = if weather > Calm && rng.random_bool(0.3) { rng.random_range(0..=1_000) } else { 0 };
        let rests = rng.random();
        let is_set = nodes == 1 && weather < Disaster;
        let set_at = (ms(scale * rng.random_range(0.0..6.0)), rng.random_range(-60_000_000..=60_000_000));
        let set_at = if is_set { set_at } else { (Duration::ZERO, 0) };
        // On a quorum, competing requests may fail in any weather.
        let weather = if nodes > 1 { Storm } else { weather };
        let lasts = events.iter().map(|(after, fault)| *after + fault.lasts()).sum::<Duration>() + rest;
        let clear_at = if weather >= Storm { lasts } else { Duration::ZERO };
        let mut slowdowns = Vec::new();
        if rough && rng.random_bool(0.3) {
            let (from, most) = (clear_at.mul_f64(rng.random_range(0.0..0.5)), ms(scale * rng.random_range(0.2..1.5)));
            slowdowns.push(Slowdown::draw(rng, from..clear_at, nodes, most));
            // Operations are repeated while the answer to an earlier attempt is still awaited.
            locks.iter_mut().for_each(|lock| lock.op_timeout = shortest);
        }
        let mut scenario = Self {
            seed,
            weather,
            nodes,
            is_ring: false,
            processes,
            locks,
            delay,
            drift,
            set_at,
            odds,
            holders_miss,
            rests,
            events,
            slowdowns,
            is_only_slow: false,
            polls_late: rough && rng.random_bool(0.2),
            late_requests: 0,
            beat: None,
            clear_at,
        };
        scenario.draw_clients(rng);
        scenario
    }

    /// Gives some processes a fallback, a lazy store, a crowd of tasks, or a connection that closes.
    fn draw_clients(&mut self, rng: &mut StdRng) {
        let is_rough = self.weather >= Weather::Storm;
        for (number, process) in self.processes.iter_mut().enumerate() {
            process.has_fallback = rng.random_bool(0.3);
            // The promises of good weather leave no time for a first connection.
            process.is_lazy = is_rough && rng.random_bool(0.2) && self.nodes == 1;
            if is_rough && !self.events.is_empty() && rng.random_bool(0.3) {
                let index = rng.random_range(0..self.events.len());
                let (before_next, _) = &mut self.events[index];
                let before = before_next.mul_f64(rng.random());
                *before_next -= before;
                self.events.insert(index, (before, Fault::HangUp { process: number }));
            }
        }
        // In a crowd, a late task may inherit an early place in the queue. The order of calm weather does not model that.
        if rng.random_bool(0.05) && self.weather > Weather::Calm {
            let first = &mut self.processes[0];
            first.tasks = vec![first.tasks[0]; CROWD];
            first.rounds = 1;
        }
    }

    /// After this time without an answer, a breaker counts a cancelled request as a failure.
    pub(crate) fn silence(&self) -> Duration {
        self.locks.iter().map(|lock| lock.op_timeout / 2).min().expect("a lock")
    }

    /// How many nodes have to grant such a lock.
    pub(crate) fn votes_needed(&self, kind: Kind) -> usize {
        if self.is_ring { 1 } else { tenure::internals::votes_needed(self.nodes, kind.limit()) }
    }

    /// A quorum promises no fair queue.
    pub(crate) fn is_quorum(&self) -> bool {
        self.nodes > 1
    }

    /// The longest time of an option, over all locks.
    pub(crate) fn longest(&self, of: impl Fn(&Options) -> Duration) -> Duration {
        self.locks.iter().map(of).max().unwrap_or_default()
    }

    /// The longest delay of a message in a storm.
    pub(crate) fn very_late(&self) -> Duration {
        2 * self.longest(|lock| lock.ttl.max(lock.queue_ttl))
    }

    /// The longest delay of a message in good weather.
    pub(crate) fn trip(&self) -> Duration {
        Duration::from_millis(self.delay.1)
    }

    /// The most that a slowdown adds to a round trip.
    pub(crate) fn slowest(&self) -> Duration {
        self.slowdowns.iter().map(|slowdown| slowdown.adds.1).max().unwrap_or_default()
    }

    /// Whether no hold may be lost while it is renewed.
    pub(crate) fn keeps_holds(&self) -> bool {
        self.weather < Weather::Storm || self.is_only_slow
    }

    /// How long a storm has effects after its end: holds and queue entries of killed processes, late messages, retries.
    pub(crate) fn aftermath(&self) -> Duration {
        if self.weather < Weather::Storm {
            return Duration::ZERO;
        }
        let expiry = self.longest(|lock| lock.ttl) + self.longest(|lock| lock.queue_ttl);
        let cool_down = self.processes.iter().filter_map(|process| process.breaker).map(|(_, time)| time).max();
        2 * cool_down.unwrap_or_default()
            + self.very_late()
            + self.slowest()
            + 2 * expiry
            + self.longest(|lock| lock.op_timeout)
            + self.set_back()
            + ms(2_500.0)
    }

    /// The sum of all backward jumps of the store's clock.
    pub(crate) fn set_back(&self) -> Duration {
        let back = |(_, fault): &(_, Fault)| match fault {
            Fault::Jump { micros } => Duration::from_micros(micros.min(&0).unsigned_abs()),
            _ => Duration::ZERO,
        };
        self.events.iter().map(back).sum()
    }

    /// Whether two holders may both see their lock as valid.
    pub(crate) fn may_overlap(&self) -> bool {
        self.weather == Weather::Disaster
    }

    /// Whether an operator breaks locks. Then a request or a release may find its hold gone.
    pub(crate) fn has_break(&self) -> bool {
        self.events.iter().any(|(_, event)| matches!(event, Fault::Break { .. }))
    }

    /// Whether a process is paused or suspended.
    pub(crate) fn has_pause(&self) -> bool {
        let still = |(_, event): &(_, _)| matches!(event, Fault::Suspend { .. } | Fault::Pause { .. });
        self.events.iter().any(still)
    }
}

impl Process {
    fn draw(rng: &mut StdRng, weather: Weather, scale: f64) -> Self {
        let owned = [0.0, 0.0, 0.5][rng.random_range(0..3)];
        let many = if rng.random_bool(0.1) { 6 } else { 3 };
        let tasks = (0..rng.random_range(1..=many)).map(|_| rng.random_bool(owned).then(|| rng.random_range(0..3)));
        let tasks = tasks.collect();
        let breaker = (weather >= Weather::Storm && rng.random_bool(0.3))
            .then(|| (rng.random_range(1..=5), ms(scale * rng.random_range(0.1..2.0))));
        let (rounds, cancels) = (rng.random_range(1..=4), [0, 10, 50][rng.random_range(0..3)]);
        let (several, leases) = ([0, 0, 10, 40][rng.random_range(0..4)], [0, 0, 0, 30][rng.random_range(0..4)]);
        Self { tasks, rounds, cancels, breaker, several, leases, always: None, has_fallback: false, is_lazy: false }
    }
}

impl Options {
    fn draw(rng: &mut StdRng, weather: Weather, scale: f64) -> Self {
        let kind = match rng.random_range(0..8) {
            0..4 => Kind::Mutex,
            4..6 => Kind::ReadWrite,
            _ => Kind::Semaphore(rng.random_range(2..=4)),
        };
        // In a storm, some holds last until it is over.
        let long = if weather >= Weather::Storm { 5.0 } else { 2.0 };
        let mut span = |from: f64, to: f64| ms((scale * rng.random_range(from..to)).max(12.0));
        let ttl = span(1.0, 2.0).max(ms(50.0));
        let (queue_ttl, op_timeout, hold) = (span(0.3, 3.0), span(0.3, 3.0), span(0.05, long));
        let watchdog = rng.random_bool(0.7);
        let interval = rng.random_bool(0.2).then(|| ttl.mul_f64(rng.random_range(0.2..0.6)));
        let retention = ms(1_000.0 * [1.0, 10.0, 60.0][rng.random_range(0..3)]);
        let max_hold = rng.random_bool(0.1).then(|| hold.mul_f64(rng.random_range(0.3..1.2)));
        let retry = rng.random_bool(0.1).then(|| (rng.random_range(0..4), hold.mul_f64(rng.random_range(0.1..2.0))));
        let (local_queue, max) = (rng.random_bool(0.7), rng.random_range(1..=4));
        // Only these locks are kept.
        let keeps = rng.random_bool(if kind == Kind::Mutex && local_queue { 0.7 } else { 0.1 });
        let keep_for = if keeps { ttl.mul_f64(rng.random_range(0.2..1.0)) } else { Duration::ZERO };
        // A lock is only kept after a short use.
        let hold = if keeps { hold / 10 } else { hold };
        Self {
            kind,
            ttl,
            queue_ttl,
            op_timeout,
            retention,
            watchdog,
            interval,
            local_queue,
            keep_for,
            max_hold,
            retry,
            max,
            hold,
        }
    }
}

fn event(
    rng: &mut StdRng,
    weather: Weather,
    scale: f64,
    processes: &[Process],
    locks: &[Options],
) -> (Duration, Fault) {
    let after = ms(scale * rng.random_range(0.0..3.0));
    let process = rng.random_range(0..processes.len());
    let time = ms(scale * rng.random_range(0.1..4.0));
    let kinds = if weather == Weather::Disaster { 12 } else { 8 };
    let fault = match rng.random_range(0..kinds) {
        0..2 => Fault::Cut { process, time, loud: rng.random() },
        2..4 => Fault::Pause { process, time },
        4..6 => Fault::Suspend { time },
        6 => Fault::Kill { process },
        7 => Fault::Down { time, empty: false },
        // The restart takes some time, so that the clock is ahead of the forgotten fences.
        8..10 => Fault::Down { time: time.max(ms(20.0)), empty: true },
        _ => {
            // The store remembers a fence for at least as long as its clock is set back.
            let back = locks.iter().map(|lock| lock.retention.min(lock.ttl)).min().expect("a lock") / 6;
            let back = back.as_micros() as i64;
            Fault::Jump { micros: rng.random_range(-back..=4 * back) }
        }
    };
    (after, fault)
}

impl Kind {
    pub(crate) fn limit(self) -> u32 {
        if let Kind::Semaphore(limit) = self { limit } else { u32::MAX }
    }
}

pub(crate) fn ms(millis: f64) -> Duration {
    Duration::from_millis(millis as u64)
}
