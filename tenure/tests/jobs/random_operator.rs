//! An operator who acts at random on three machines with one job: restarts, other schedules, pauses, retries, triggers, reruns,
//! crashes, and a slow or failing store. A second job runs after that one. `TENURE_CASES` is the number of seeds, and `TENURE_SEED` the first of them.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::FutureExt;
use futures_util::future::try_join;
use tenure::job::{History, Job, Run, RunResult};
use tenure::{ErrorKind, Result};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::support::{gaps, history, seeds};
use crate::world::{Fault, FaultyStore, Log, World, second, secs, sleep};

/// The periods of the job's two versions, in seconds. Each slot of the second is also one of the first.
const PERIODS: [u64; 2] = [20, 60];
const ATTEMPTS: u32 = 2;
const FOLLOWER: &str = "follower";
const FOLLOWER_PERIOD: u64 = PERIODS[1];

#[test]
#[ignore = "ci, weight 4: it needs much CPU time"]
fn no_slot_starts_too_often_and_none_vanishes_under_a_random_operator() {
    seeds(10, async |seed| {
        let mut site = Site::open(seed).await;
        for _ in 0..40 {
            site.act().await;
        }
        site.judge().await;
    });
}

struct Machine {
    link: FaultyStore,
    task: JoinHandle<Result<()>>,
    /// The machine shuts down when this is dropped.
    _alive: oneshot::Sender<()>,
}

/// What the work of the job and of its follower has done, with the slot's second.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Succeeded { slot: u64, at: u64 },
    FollowerStarted { slot: u64 },
}

struct Site {
    world: World,
    job: Job,
    machines: Vec<Machine>,
    period: u64,
    late: Option<Duration>,
    /// The slot and the attempt of each start, since the job was last forgotten.
    starts: Log<(SystemTime, u32)>,
    /// The slots of all attempts that the history has shown. It only keeps the latest ones.
    shown: BTreeSet<SystemTime>,
    /// Each slot of the longer period is due from this second on, and each of the shorter one until the first roll-out.
    due_from: u64,
    first_rollout: Option<u64>,
    retries: usize,
    triggers: usize,
    /// The slots that the operator has asked to rerun. They are too old for any other attempt.
    reruns: Log<SystemTime>,
    steps: Log<Step>,
    /// Like `shown`, for the follower.
    shown_for_follower: BTreeSet<u64>,
}

impl Site {
    async fn open(seed: u64) -> Self {
        let world = World::new(seed);
        let (job, late) = (world.client().job("x"), (world.below(3) == 0).then_some(secs(8)));
        let (machines, shown, due_from, first_rollout, retries, triggers) = Default::default();
        let (period, starts) = (PERIODS[0], Log::new());
        let mut site = Self {
            world,
            job,
            machines,
            period,
            late,
            starts,
            shown,
            due_from,
            first_rollout,
            retries,
            triggers,
            reruns: Log::new(),
            steps: Log::new(),
            shown_for_follower: BTreeSet::new(),
        };
        site.deploy().await;
        site
    }

    fn now(&self) -> u64 {
        second(self.world.now())
    }

    async fn deploy(&mut self) {
        (self.period, self.starts, self.retries, self.triggers) = (PERIODS[0], Log::new(), 0, 0);
        self.machines = (0..3).map(|_| self.boot()).collect();
        sleep(2).await;
        (self.due_from, self.first_rollout) = (self.now(), None);
    }

    fn boot(&self) -> Machine {
        let ((client, link), (alive, shutdown)) = (self.world.machine(0), oneshot::channel());
        link.fault(Fault::Delay(40));
        let job = client.job("x").every(secs(self.period)).attempts(ATTEMPTS).ttl(secs(6));
        let job = self.late.into_iter().fold(job, Job::late);
        let (starts, steps, world) = (self.starts.clone(), self.steps.clone(), self.world.clone());
        let reruns = self.reruns.clone();
        let work = move |run: Run| {
            let is_rerun = reruns.all().contains(&run.slot());
            let runs = (!is_rerun).then(|| starts.begin((run.slot(), run.attempt())));
            let (steps, world, luck) = (steps.clone(), world.clone(), world.below(12));
            async move {
                sleep(if luck == 0 { 50 } else { 2 }).await;
                drop(runs);
                if luck >= 9 {
                    return Err("no luck".into());
                }
                steps.begin(Step::Succeeded { slot: second(run.slot()), at: second(world.now()) });
                Ok(())
            }
        };

        let follower = client.job(FOLLOWER).every(secs(FOLLOWER_PERIOD)).after("x").ttl(secs(6));
        let steps = self.steps.clone();
        let follow = move |run: Run| {
            steps.begin(Step::FollowerStarted { slot: second(run.slot()) });
            async { Ok(()) }
        };
        let shutdown = shutdown.shared();
        let run_both = async move {
            try_join(job.run_until(shutdown.clone(), work), follower.run_until(shutdown, follow)).await.map(drop)
        };
        Machine { link, task: tokio::spawn(run_both), _alive: alive }
    }

    /// Lets time pass, and keeps reading the history.
    async fn wait(&mut self, seconds: u64) {
        sleep(seconds).await;
        self.shown.extend(history(&self.world).await.runs.iter().filter(|run| !run.rerun).map(|run| run.slot));
        self.shown_for_follower.extend(self.history_of_follower().await.runs.iter().map(|run| second(run.slot)));
    }

    async fn history_of_follower(&self) -> History {
        self.world.client().job(FOLLOWER).history().await.unwrap().unwrap()
    }

    /// Waits until the machines are in the middle of beginning a slot.
    async fn wait_for_a_slot(&self) {
        let (period, now) = (self.period * 1_000_000, self.world.env.wall());
        tokio::time::sleep(Duration::from_micros(period - now % period + self.world.below(600_000) as u64)).await;
    }

    fn restart(&mut self, machine: usize) -> Machine {
        let new = self.boot();
        new.link.fault(Fault::None);
        std::mem::replace(&mut self.machines[machine], new)
    }

    fn set_all(&self, fault: Fault) {
        self.machines.iter().for_each(|machine| machine.link.fault(fault));
    }

    async fn act(&mut self) {
        let (action, machine) = (self.world.below(15), self.world.below(3));
        let fault = [Fault::Refuse, Fault::Hang, Fault::LoseReply, Fault::LoseNoteReply, Fault::Delay(700)];
        let (fault, time) = (fault[self.world.below(5)], self.world.below(90) as u64);
        println!("{}s: action {action}, machine {machine}, {fault:?}, {time}s", self.now());
        match action {
            0 => drop(self.restart(machine)),
            1 | 2 => {
                self.wait_for_a_slot().await;
                let killed = self.restart(machine);
                killed.link.fault(Fault::Hang);
                killed.task.abort();
            }
            3 => self.machines[machine].link.fault(fault),
            4 => {
                self.set_all(fault);
                self.wait(time).await;
                self.set_all(Fault::Delay(40));
            }
            5 => {
                self.machines.clear();
                self.wait(time).await;
                self.machines = (0..3).map(|_| self.boot()).collect();
            }
            6 if machine == 0 => self.roll_out(time / 2).await,
            7 | 8 => self.pause(time).await,
            9 => self.retries += usize::from(self.job.retry().await.is_ok()),
            10 => match self.job.trigger().await {
                Err(error) if error.kind() == ErrorKind::Invalid => {}
                _ => self.triggers += 1,
            },
            11 if machine == 0 => self.retire().await,
            12 if self.now() > 2 * FOLLOWER_PERIOD => self.rerun().await,
            _ => self.set_all(Fault::Delay(40)),
        }
        self.wait(self.world.below(30) as u64).await;
    }

    /// Asks for a rerun of the slot before the follower's latest, which may well be refused.
    async fn rerun(&self) {
        let previous = self.world.now().duration_since(UNIX_EPOCH).unwrap().as_secs() / FOLLOWER_PERIOD - 1;
        let slot = UNIX_EPOCH + secs(previous * FOLLOWER_PERIOD);
        self.reruns.begin(slot);
        let _ = self.job.rerun(slot).await;
    }

    async fn roll_out(&mut self, time: u64) {
        self.first_rollout = self.first_rollout.or(Some(self.now()));
        self.period = PERIODS[usize::from(self.period == PERIODS[0])];
        for machine in 0..3 {
            self.restart(machine);
            self.wait(time).await;
        }
    }

    async fn pause(&mut self, time: u64) {
        self.wait_for_a_slot().await;
        self.job.pause("maintenance", None).await.unwrap();
        let last = self.job.info().await.unwrap().unwrap().last_run;
        let (is_running, starts) = (last.is_some_and(|run| run.result == RunResult::Running), self.starts.all().len());
        self.wait(time).await;
        assert!(is_running || self.starts.all().len() == starts, "the job has started while it was paused and idle");
        self.job.resume().await.unwrap();
    }

    /// Takes the job off all machines during a run, forgets it, and deploys it again.
    async fn retire(&mut self) {
        self.judge().await;
        self.wait_for_a_slot().await;
        sleep(self.world.below(3) as u64).await;
        self.machines.clear();
        self.job.forget().await.unwrap();
        sleep(70).await;
        assert_eq!(self.job.info().await.unwrap(), None, "the forgotten job is back");
        self.deploy().await;
    }

    async fn judge(&mut self) {
        let end = self.now();
        self.set_all(Fault::Delay(40));
        self.wait(130).await;
        assert!(self.machines.iter().all(|machine| !machine.task.is_finished()), "a schedule has ended");

        self.judge_follower(end).await;

        let (starts, triggered): (Vec<_>, Vec<_>) = self.starts.all().into_iter().partition(|start| is_slot(start.0));
        assert!(starts.is_sorted_by(|one, next| one < next), "an attempt has started twice: {starts:?}");
        assert!(starts.iter().filter(|start| start.1 > ATTEMPTS).count() <= self.retries, "too many attempts");
        assert!(triggered.len() <= self.triggers, "too many triggered runs");
        assert!(starts.last().is_some_and(|start| second(start.0) > end), "the job no longer runs");

        let (gaps, shown) = (gaps(&self.world).await, self.shown.iter().filter(|time| is_slot(**time)));
        let ran: BTreeSet<u64> = shown.copied().map(second).collect();
        let period = |time: u64| PERIODS[usize::from(self.first_rollout.is_some_and(|rollout| time >= rollout))];
        for slot in (self.due_from + 1..=end).filter(|time| time.is_multiple_of(period(*time))) {
            let is_in_gap = gaps.iter().any(|gap| (gap.0..=gap.1).contains(&slot));
            assert!(ran.contains(&slot) || is_in_gap, "the slot {slot} has vanished: {ran:?}, {gaps:?}");
        }
        // Old gaps are joined, so only their count shows whether they have each slot once.
        if let (None, Some(last)) = (self.first_rollout, gaps.last()) {
            let slots = (gaps[0].0..=last.1).step_by(PERIODS[0] as usize);
            let missing = slots.filter(|slot| !ran.contains(slot)).count() as u64;
            assert_eq!(gaps.iter().map(|gap| gap.2).sum::<u64>(), missing, "{ran:?}, {gaps:?}");
        }
    }

    /// All faults have been repaired at the second `end`.
    async fn judge_follower(&self, end: u64) {
        let steps = self.steps.all();
        let mut latest_success = None;
        for step in &steps {
            match *step {
                Step::Succeeded { slot, at } => {
                    latest_success = latest_success.max(Some(slot));
                    let is_calm = slot > end + 30 && at + 5 < self.now().min(slot + FOLLOWER_PERIOD);
                    if is_calm && slot.is_multiple_of(FOLLOWER_PERIOD) {
                        assert!(steps.contains(&Step::FollowerStarted { slot }), "the follower has left out {slot}");
                    }
                }
                Step::FollowerStarted { slot } => {
                    assert!(latest_success >= Some(slot), "the follower has started {slot} too early: {steps:?}");
                }
            }
        }

        let gaps = self.history_of_follower().await.gaps;
        for slot in (self.due_from + 1..=end).filter(|time| time.is_multiple_of(FOLLOWER_PERIOD)) {
            let is_in_gap = gaps.iter().any(|gap| (second(gap.first)..=second(gap.last)).contains(&slot));
            assert!(self.shown_for_follower.contains(&slot) || is_in_gap, "the follower's slot {slot} has vanished");
        }
    }
}

/// A triggered run has the time of its start instead, unless it's a rerun.
fn is_slot(time: SystemTime) -> bool {
    time.duration_since(UNIX_EPOCH).unwrap().as_micros().is_multiple_of(secs(PERIODS[0]).as_micros())
}
