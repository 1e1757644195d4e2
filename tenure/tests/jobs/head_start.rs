//! A machine that has failed lets the others go first, but that costs a lone machine no attempt, unless its attempts get
//! much slower.

use std::time::Duration;

use tenure::Client;
use tenure::internals::job::{Plan, Schedule};
use tokio::time::Instant;

use crate::daemon::{Daemon, run_process};
use crate::support::seeds;
use crate::world::{Log, World, secs, sleep};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Caller {
    Program,
    Cron,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    caller: Caller,
    period: u64,
    attempts: u32,
    late: Option<Duration>,
    delay: Option<Duration>,
    /// The usual duration of the work.
    work: Duration,
    /// The time that the third attempt takes in addition.
    stall: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Start {
    attempt: u32,
    at: Instant,
}

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

impl Case {
    fn new(caller: Caller, attempts: u32, delay: Option<Duration>) -> Self {
        Self { caller, period: 600, attempts, late: None, delay, work: Duration::ZERO, stall: Duration::ZERO }
    }

    fn work_of(&self, attempt: u32) -> Duration {
        let stall = if attempt == 3 { self.stall } else { Duration::ZERO };
        self.work * [13, 10, 7][attempt as usize % 3] / 10 + stall
    }

    /// Starts a machine whose attempts all fail, and whose requests take `latency`.
    fn start_machine(self, world: &World, latency: Duration) -> Log<Start> {
        let (client, link) = world.machine(0);
        link.delay(latency);
        let starts = Log::new();
        match self.caller {
            Caller::Program => tokio::spawn(self.run_in_program(client, starts.clone())),
            Caller::Cron => tokio::spawn(self.run_as_cron(client, starts.clone())),
        };
        starts
    }

    async fn work(self, attempt: u32, starts: &Log<Start>) {
        starts.begin(Start { attempt, at: Instant::now() });
        tokio::time::sleep(self.work_of(attempt)).await;
    }

    async fn run_in_program(self, client: Client, starts: Log<Start>) {
        let mut job = client.job("x").every(secs(self.period)).attempts(self.attempts);
        if let Some(late) = self.late {
            job = job.late(late);
        }
        if let Some(delay) = self.delay {
            job = job.attempt_delay(delay);
        }
        let starts = &starts;
        let failing = |run: tenure::job::Run| async move {
            self.work(run.attempt(), starts).await;
            Err("no luck".into())
        };
        job.run(failing).await.unwrap();
    }

    async fn run_as_cron(self, client: Client, starts: Log<Start>) {
        let schedule = Schedule::every(secs(self.period), Some("UTC")).unwrap();
        let plan = Plan::new(&client, "x", schedule, self.attempts, self.late).unwrap();
        let plan = plan.with_backoff().with_attempt_delay(self.delay);
        let lock = client.lock("x").local_queue(false).build().unwrap();
        let launch = move |slot| {
            let (lock, starts) = (lock.clone(), starts.clone());
            let failing = move |attempt| async move {
                self.work(attempt, &starts).await;
                Some("no luck")
            };
            async move { run_process(&lock, slot, failing).await }
        };
        Daemon::new(launch).follow(plan).await;
    }

    /// How many attempts a lone machine gets with the waits of 0.1.7, whose head start does not grow, if the store
    /// delays each attempt by `overhead`.
    fn attempts_in_0_1_7(&self, overhead: Duration) -> u32 {
        let period = secs(self.period);
        let last_start = self.late.unwrap_or(period).min(period);
        let mut now = Duration::ZERO;
        for attempt in 1..=self.attempts {
            now += overhead;
            if now >= last_start {
                return attempt - 1;
            }
            now += self.work_of(attempt);

            let time_left = last_start.saturating_sub(now);
            let backoff = secs(2_u64.saturating_pow(attempt - 1).min(60)).min(time_left / 3);
            let delay = self.delay.unwrap_or(backoff);
            let mut wait = delay + millis(500).min(time_left.saturating_sub(delay) / 4);
            if self.caller == Caller::Cron {
                let two_reads_of_lock = (now / 5).clamp(secs(1), secs(8));
                wait = wait.max(two_reads_of_lock.min(time_left / 2));
            }
            now += wait;
        }
        self.attempts
    }
}

/// The starts of a lone machine in its first slot.
async fn first_slot_alone(case: Case, world: &World, latency: Duration) -> Vec<Start> {
    let starts = case.start_machine(world, latency);
    sleep(2 * case.period + 10).await;
    let all = starts.all();
    let mut slots = all.chunk_by(|earlier, later| earlier.attempt < later.attempt);
    slots.next().unwrap_or_default().to_vec()
}

/// The times between the attempts of a lone machine, in whole tenths of a second.
async fn pauses(case: Case) -> Vec<u128> {
    let starts = first_slot_alone(case, &World::new(1), millis(1)).await;
    starts.windows(2).map(|pair| (pair[1].at - pair[0].at).as_millis() / 100).collect()
}

#[tokio::test(start_paused = true)]
async fn the_head_start_doubles_up_to_eight_seconds() {
    for caller in [Caller::Program, Caller::Cron] {
        assert_eq!(pauses(Case::new(caller, 7, None)).await, [15, 30, 60, 120, 240, 400], "{caller:?}");
        assert_eq!(pauses(Case::new(caller, 7, Some(secs(15)))).await, [155, 160, 170, 190, 230, 230], "{caller:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_head_start_shrinks_in_a_short_slot_and_the_delay_does_not() {
    for caller in [Caller::Program, Caller::Cron] {
        for (late, expected) in [(50, [155, 160, 170]), (49, [155, 160, 160]), (47, [155, 155, 152])] {
            // Only four of these attempts fit.
            let case = Case { late: Some(secs(late)), ..Case::new(caller, 100, Some(secs(15))) };
            assert_eq!(pauses(case).await, expected, "{case:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_head_start_is_short_again_in_the_next_slot() {
    let starts = Case::new(Caller::Program, 3, Some(secs(15))).start_machine(&World::new(1), millis(1));
    sleep(3 * 600 - 1).await;
    let starts = starts.all();
    assert_eq!((starts[4].at - starts[3].at).as_millis() / 100, 155);
}

#[test]
fn a_machine_far_from_the_store_gets_an_attempt_beside_a_near_one_that_always_fails() {
    for caller in [Caller::Program, Caller::Cron] {
        for delay in [None, Some(secs(3))] {
            seeds(1, async |seed| {
                let case = Case { period: 20, ..Case::new(caller, 4, delay) };
                let world = World::new(seed);
                case.start_machine(&world, millis(1));
                let far = case.start_machine(&world, millis(200));
                sleep(case.period).await;
                for slot in 0..5 {
                    let before = far.all().len();
                    sleep(case.period).await;
                    assert!(far.all().len() > before, "slot {slot} of {case:?}");
                }
            });
        }
    }
}

#[test]
#[ignore = "ci, weight 4: it needs much CPU time"]
fn a_lone_machine_gets_the_attempts_of_0_1_7_if_none_takes_twice_as_long_as_another() {
    seeds(300, async |seed| {
        let world = World::new(seed);
        let one_of = |values: &[u64]| values[world.below(values.len())];
        let up_to = |limit: Duration| millis(1 + world.below(limit.as_millis() as usize) as u64);
        let sometimes = |time: Duration| (world.below(2) == 0).then_some(time);

        let period = one_of(&[3, 5, 10, 20, 30, 60, 120, 600]);
        let late = sometimes(secs(2) + up_to(secs(period)));
        let usable = late.unwrap_or(secs(period));
        let case = Case {
            caller: [Caller::Program, Caller::Cron][world.below(2)],
            period,
            attempts: one_of(&[2, 3, 4, 5, 6, 8, 12, 20, 1_000]) as u32,
            late,
            delay: sometimes(up_to(usable / one_of(&[2, 5, 20, 1_000]) as u32)),
            work: up_to(usable / one_of(&[3, 10, 50, 1_000]) as u32),
            stall: Duration::ZERO,
        };
        let latency = millis(one_of(&[1, 1, 1, 20, 100]));

        let attempts = first_slot_alone(case, &world, latency).await.len() as u32;
        // An attempt needs fewer requests than this.
        let expected = case.attempts_in_0_1_7(20 * latency);
        assert!(attempts >= expected, "{attempts} attempts instead of {expected}: {case:?}, {latency:?}");
    });
}

#[tokio::test(start_paused = true)]
async fn a_lone_machine_can_lose_an_attempt_of_0_1_7_if_a_later_one_is_much_slower() {
    for caller in [Caller::Program, Caller::Cron] {
        let case = Case { late: Some(secs(60)), stall: millis(13_700), ..Case::new(caller, 4, Some(secs(15))) };
        let attempts = first_slot_alone(case, &World::new(1), millis(1)).await.len();
        assert_eq!((attempts, case.attempts_in_0_1_7(millis(20))), (3, 4), "{caller:?}");
    }
}
