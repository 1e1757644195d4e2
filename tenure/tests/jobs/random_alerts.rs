//! An operator who causes one kind of trouble after another, and an oracle that follows the five sentences of "Get alerts" in
//! `docs/job-commands.md`. It knows what it has done, so it needs nothing of the library to say which alerts are true.
//!
//! `TENURE_CASES` is the number of seeds, and `TENURE_SEED` the first of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tenure::job::Job;

use crate::machine::{Call, Hook, Machine, Options, Script, Work};
use crate::support::{history, seeds};
use crate::world::{Fault, World, second, secs, sleep};

/// From a minute to a week. A scheduler asks the store every two seconds, so it only gets the first three.
const PERIODS: [u64; 6] = [60, 240, 900, 3_600, 86_400, 604_800];
const UNKNOWN: &str = "unknown";
const BUSY: &str = "had the job's lock";
const STORE: &str = "the store failed";
const OUTAGES: [Fault; 3] = [Fault::Refuse, Fault::Hang, Fault::RefuseWrites];
const TRIES: usize = 5;

#[test]
#[ignore = "ci, weight 4: it needs much CPU time"]
fn the_alerts_are_exactly_the_failures_and_the_missed_slots_and_each_cause_is_true() {
    seeds(12, async |seed| {
        let (start, periods) =
            if seed % 4 == 3 { (Start::Scheduler, &PERIODS[..3]) } else { (Start::Cron, &PERIODS[..]) };
        let mut site = Site::open(seed, start, periods).await;
        for _ in 0..6 {
            site.random_episode().await;
        }
    });
}

#[test]
fn a_second_outage_is_reported_although_the_job_was_not_idle_since_the_first() {
    for fault in OUTAGES {
        each_trouble(Start::Scheduler, &[Trouble::OutagesAroundRun(fault)], Hook::default());
        each_trouble(Start::Scheduler, &[Trouble::OutagesAroundHeldLock(fault)], Hook::default());
    }
}

#[test]
fn a_slot_that_is_missed_after_a_triggered_run_raises_its_own_alert() {
    each_trouble(Start::Scheduler, &[Trouble::MissesAroundTrigger], Hook::default());
}

#[test]
#[ignore = "ci, weight 4: it needs much CPU time"]
fn a_machine_with_a_broken_hook_leaves_tries_to_the_others() {
    each_trouble(Start::Scheduler, &[Trouble::Failure, Trouble::Crash, Trouble::HeldLock], Hook::BrokenOnOneMachine);
}

#[test]
fn the_store_is_the_cause_if_a_run_cannot_release_its_lock() {
    each_trouble(Start::Scheduler, &[Trouble::FailedRelease], Hook::default());
    each_trouble(Start::Cron, &[Trouble::FailedRelease], Hook::default());
}

#[test]
fn a_run_that_could_not_record_its_end_is_the_cause_while_its_lock_lasts() {
    each_trouble(Start::Scheduler, &OUTAGES.map(Trouble::OutageDuringRun), Hook::default());
}

/// The random operator may need many seeds until it chooses these.
fn each_trouble(start: Start, troubles: &[Trouble], hook: Hook) {
    seeds(2, async |seed| {
        let mut site = Site::open(seed, start, &PERIODS[..1]).await;
        for &trouble in troubles {
            site.episode(trouble, hook).await;
        }
    });
}

/// Who starts the job's runs.
#[derive(Clone, Copy, PartialEq)]
enum Start {
    Scheduler,
    Cron,
}

#[derive(Clone, Copy, Debug)]
enum Trouble {
    Failure,
    Crash,
    Downtime,
    HungRun,
    HeldLock,
    Outage(Fault),
    /// So many pauses follow each other.
    Pause(u64),
    NewSchedule,
    /// A run records its end, but its lock stays until it expires.
    FailedRelease,
    /// The same, but the store fails for all machines, and before the end is recorded.
    OutageDuringRun(Fault),
    /// A second outage begins while the job catches up after the first.
    OutagesAroundRun(Fault),
    /// Somebody holds the job's lock from the end of one outage until the next begins.
    OutagesAroundHeldLock(Fault),
    /// A held lock costs two slots in a row, and a triggered run succeeds between them.
    MissesAroundTrigger,
}

impl Trouble {
    /// How the store fails, and how many outages a scheduler reports.
    fn outages(self) -> (Fault, usize) {
        match self {
            // While the lock is held, a scheduler needs no write. It only reports the missed slots.
            Self::OutageDuringRun(Fault::RefuseWrites) => (Fault::RefuseWrites, 0),
            Self::Outage(fault) | Self::OutageDuringRun(fault) => (fault, 1),
            Self::OutagesAroundRun(fault) | Self::OutagesAroundHeldLock(fault) => (fault, 2),
            _ => (Fault::None, 0),
        }
    }
}

struct Site {
    world: World,
    job: Job,
    script: Arc<Script>,
    options: Options,
    machines: Vec<Machine>,
    /// The period with which the job began.
    base: u64,
}

impl Site {
    async fn open(seed: u64, start: Start, periods: &[u64]) -> Self {
        let world = World::new(seed);
        let has_scheduler = start == Start::Scheduler;
        let base = periods[world.below(periods.len())];
        let (job, options) = (world.client().job("x"), Options { period: base, has_scheduler, late: None });
        let mut site = Self { world, job, script: Arc::default(), options, machines: Vec::new(), base };
        site.boot();
        site.pass(2).await;
        site
    }

    fn boot(&mut self) {
        self.machines = (0..2).map(|number| Machine::boot(&self.world, number, self.options, &self.script)).collect();
    }

    fn set_links(&self, fault: Fault) {
        for machine in &self.machines {
            machine.link.fault(fault);
        }
    }

    fn now(&self) -> u64 {
        second(self.world.now())
    }

    /// The `n`th slot from now on.
    fn slot(&self, n: u64) -> u64 {
        self.now() + n * self.options.period - self.world.env.wall() / 1_000_000 % self.options.period
    }

    /// Sleeps until half a second after that second. Cron starts its lines a little later.
    async fn until(&self, time: u64) {
        let fraction = Duration::from_micros(self.world.env.wall() % 1_000_000);
        tokio::time::sleep(secs(time - self.now()) + secs(1) / 2 - fraction).await;
    }

    /// Lets so many slots pass, and half of the last one's period.
    async fn pass(&self, slots: u64) {
        self.until(self.slot(slots) + self.options.period / 2).await;
    }

    async fn random_episode(&mut self) {
        use Trouble::*;
        let mut troubles = vec![Failure, Crash, Downtime, HungRun, HeldLock, Pause(1), Pause(2), NewSchedule];
        troubles.extend(OUTAGES.map(Outage));
        // A failed release is repeated until the lock expires, which takes too long to simulate for days.
        if self.options.period <= 3_600 {
            troubles.push(FailedRelease);
        }
        let mut hooks = vec![Hook::Fails(2), Hook::Fails(usize::MAX), Hook::Dies];
        if self.options.has_scheduler {
            let fault = OUTAGES[self.world.below(OUTAGES.len())];
            troubles.extend([
                OutageDuringRun(fault),
                OutagesAroundRun(fault),
                OutagesAroundHeldLock(fault),
                MissesAroundTrigger,
            ]);
            hooks.push(Hook::BrokenOnOneMachine);
        }
        let trouble = troubles[self.world.below(troubles.len())];
        let hook = hooks.get(self.world.below(9)).copied().unwrap_or_default();
        self.episode(trouble, hook).await;
    }

    async fn episode(&mut self, trouble: Trouble, hook: Hook) {
        let slots = 1 + self.world.below(3) as u64;
        let (begun, case) = (self.now(), format!("{trouble:?} for {slots} slots, {hook:?}, {:?}", self.options));
        self.script.set_hook(hook);
        let expected = self.cause(trouble, slots).await;
        self.pass(2).await;
        self.check_history(begun, &expected, &case).await;
        if hook != Hook::default() {
            self.pass(TRIES as u64 + 1_500 / self.options.period).await;
        }

        let mut calls: BTreeMap<Call, usize> = BTreeMap::new();
        self.script.take_calls().into_iter().for_each(|call| *calls.entry(call).or_default() += 1);
        let mut found: BTreeMap<(u64, u32), usize> = BTreeMap::new();
        for ((slot, attempt, cause), count) in &calls {
            let truth = expected.iter().find(|alert| (alert.0, alert.1) == (*slot, *attempt));
            let truth = truth.unwrap_or_else(|| panic!("a false alert for {slot} after {case}: {cause}"));
            assert!(cause.contains(truth.2), "a wrong cause after {case}: {cause}");
            *found.entry((*slot, *attempt)).or_default() += count;
        }
        let (fewest, most) = match hook {
            Hook::Fails(times) => (times.min(TRIES - 1) + 1, times.min(TRIES - 1) + 1),
            Hook::Dies => (2, 2),
            // The other machine may learn of the alert only after the third try. Only a success ends the tries before the fifth.
            Hook::BrokenOnOneMachine => (1, TRIES - 1),
        };
        // While the store takes no writes, each of the two machines reports for itself.
        let (fault, outages) = trouble.outages();
        let most = if fault == Fault::RefuseWrites { usize::MAX } else { most };
        for (slot, attempt, _) in &expected {
            let count = found.get(&(*slot, *attempt)).copied().unwrap_or(0);
            assert!((fewest..=most).contains(&count), "{count} calls for {slot} after {case}: {calls:?}");
        }
        let schedulers = if self.options.has_scheduler { self.machines.len() } else { 0 };
        assert_eq!(self.script.take_outages(), outages * schedulers, "the reports of outages after {case}");
    }

    /// Returns the slot, the attempt and a part of the cause of each alert that must follow.
    async fn cause(&mut self, trouble: Trouble, slots: u64) -> Vec<(u64, u32, &'static str)> {
        let (first, end, period) = (self.slot(1), self.slot(slots + 1), self.options.period);
        match trouble {
            Trouble::Failure | Trouble::Crash => {
                let (work, cause) =
                    if let Trouble::Crash = trouble { (Work::Crashes, "died") } else { (Work::Fails, "no luck") };
                let alerts: Vec<_> = (1..=slots).map(|n| (self.slot(n), 1, cause)).collect();
                alerts.iter().for_each(|alert| self.script.plan(alert.0, work));
                self.until(end).await;
                alerts
            }
            Trouble::Downtime => {
                self.machines.clear();
                self.until(end).await;
                self.boot();
                vec![(first, 0, UNKNOWN)]
            }
            Trouble::HungRun => {
                self.script.plan(first, Work::Takes((slots + 1) * period + 10));
                self.until(end + period).await;
                vec![(first + period, 0, BUSY)]
            }
            Trouble::HeldLock => {
                let _by_hand = self.world.client().lock("x").ttl(secs(period / 4)).await.unwrap();
                self.until(end).await;
                vec![(first, 0, BUSY)]
            }
            Trouble::Outage(fault) => {
                self.set_links(fault);
                self.until(end).await;
                // A scheduler reports an outage that has lasted for a minute. A line that cron starts forgets it with its process.
                sleep(if self.options.has_scheduler { 20 } else { 0 }).await;
                self.set_links(Fault::None);
                vec![(first, 0, if self.options.has_scheduler { STORE } else { UNKNOWN })]
            }
            Trouble::Pause(count) => {
                let is_down = self.world.below(3) > 0;
                self.machines.retain(|_| !is_down);
                for _ in 0..count {
                    self.job.pause("", Some(secs(slots * period - period / 4))).await.unwrap();
                    self.pass(slots).await;
                    assert!(!self.job.info().await.unwrap().unwrap().overdue, "a pause has made the job overdue");
                }
                self.until(self.slot(1)).await;
                if is_down {
                    self.boot();
                }
                Vec::new()
            }
            Trouble::NewSchedule => {
                self.options.period = self.base * ((period / self.base + slots - 1) % 4 + 1);
                self.boot();
                Vec::new()
            }
            Trouble::FailedRelease => {
                self.script.plan(first, Work::LeavesItsLock((slots + 1) * period + 10));
                self.until(end + period).await;
                vec![(first + period, 0, STORE)]
            }
            Trouble::OutageDuringRun(fault) => {
                self.script.plan(first, Work::LeavesItsLock((slots + 1) * period + 45));
                self.until(first + 1).await;
                self.set_links(fault);
                self.until(end + period + 20).await;
                self.set_links(Fault::None);
                // The run has recorded no end and still has its lock, so no machine can tell it from one that hangs.
                vec![(first + period, 0, BUSY), (first, 1, "died")]
            }
            Trouble::OutagesAroundRun(fault) => {
                self.script.plan(end, Work::Takes(30));
                self.set_links(fault);
                self.until(end + 20).await;
                self.interrupt_outage(fault).await;
                // If only writes fail, the machine of the run notices that after it has given up recording the end.
                self.until(end + 3 * period + 20).await;
                self.set_links(Fault::None);
                vec![(first, 0, STORE), (end + period, 0, STORE), (end, 1, "died")]
            }
            Trouble::OutagesAroundHeldLock(fault) => {
                self.set_links(fault);
                self.until(end + 20).await;
                let by_hand = self.world.client().lock("x").await.unwrap();
                self.interrupt_outage(fault).await;
                by_hand.release().await.unwrap();
                self.until(end + 2 * period + 20).await;
                self.set_links(Fault::None);
                vec![(first, 0, STORE)]
            }
            Trouble::MissesAroundTrigger => {
                self.options.late = Some(secs(period / 8));
                self.boot();
                self.hold_lock_until(first + period / 4).await;
                self.job.trigger().await.unwrap();
                sleep(5).await;
                self.hold_lock_until(first + period + period / 4).await;
                self.pass(1).await;
                self.options.late = None;
                self.boot();
                vec![(first, 0, BUSY), (first + period, 0, BUSY)]
            }
        }
    }

    /// Lets the store work for a short time.
    async fn interrupt_outage(&self, fault: Fault) {
        self.set_links(Fault::None);
        sleep(22).await;
        self.set_links(fault);
    }

    async fn hold_lock_until(&self, time: u64) {
        let by_hand = self.world.client().lock("x").await.unwrap();
        self.until(time).await;
        by_hand.release().await.unwrap();
    }

    /// The history has the same failures and missed slots, and the listing shows that the job has recovered.
    async fn check_history(&self, begun: u64, expected: &[(u64, u32, &str)], case: &str) {
        let history = history(&self.world).await;
        let runs = history.runs.iter().filter_map(|run| Some((second(run.slot), run.attempt, run.cause()?.to_owned())));
        let missed = history.gaps.iter().filter(|gap| !gap.reason.is_skipped());
        let entries = runs.chain(missed.map(|gap| (second(gap.first), 0, gap.reason.to_string())));
        let entries: Vec<_> = entries.filter(|entry| entry.0 > begun).rev().collect();
        let is_same = |(entry, alert): (&Call, &(u64, u32, &str))| {
            (entry.0, entry.1) == (alert.0, alert.1) && entry.2.contains(alert.2)
        };
        assert!(
            entries.len() == expected.len() && entries.iter().zip(expected).all(is_same),
            "the history after {case}: {entries:?}, not {expected:?}"
        );
        let job = self.job.info().await.unwrap().unwrap();
        assert!(!job.overdue && !job.has_failed(), "{case}: {job:?}");
    }
}
