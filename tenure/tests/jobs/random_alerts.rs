//! An operator who causes one kind of trouble after another, and an oracle that follows the five sentences of "Get alerts" in
//! `docs/jobs.md`. It knows what it has done, so it needs nothing of the library to say which alerts are true.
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
const TRIES: usize = 5;

#[test]
fn the_alerts_are_exactly_the_failures_and_the_missed_slots_and_each_cause_is_true() {
    seeds(12, async |seed| {
        let mut site = Site::open(seed).await;
        for _ in 0..6 {
            site.episode().await;
        }
    });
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
    async fn open(seed: u64) -> Self {
        let (world, has_scheduler) = (World::new(seed), seed % 4 == 3);
        let base = PERIODS[world.below(if has_scheduler { 3 } else { 6 })];
        let (job, options) = (world.client().job("x"), Options { period: base, has_scheduler });
        let mut site = Self { world, job, script: Arc::default(), options, machines: Vec::new(), base };
        site.boot();
        site.pass(2).await;
        site
    }

    fn boot(&mut self) {
        self.machines = (0..2).map(|_| Machine::boot(&self.world, self.options, &self.script)).collect();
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

    async fn episode(&mut self) {
        use Trouble::*;
        let outages = [Fault::Refuse, Fault::Hang, Fault::RefuseWrites].map(Outage);
        let all =
            [&[Failure, Crash, Downtime, HungRun, HeldLock, Pause(1), Pause(2), NewSchedule][..], &outages].concat();
        let (trouble, slots) = (all[self.world.below(all.len())], 1 + self.world.below(3) as u64);
        let hook =
            [Hook::Fails(2), Hook::Fails(usize::MAX), Hook::Dies].get(self.world.below(9)).copied().unwrap_or_default();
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
        let tries = match hook {
            Hook::Fails(times) => times.min(TRIES - 1) + 1,
            Hook::Dies => 2,
        };
        // While the store takes no writes, each of the two machines reports for itself.
        let most = if matches!(trouble, Outage(Fault::RefuseWrites)) { usize::MAX } else { tries };
        for (slot, attempt, _) in &expected {
            let count = found.get(&(*slot, *attempt)).copied().unwrap_or(0);
            assert!((tries..=most).contains(&count), "{count} calls for {slot} after {case}: {calls:?}");
        }
        let outages = if matches!(trouble, Outage(_)) && self.options.has_scheduler { 2 } else { 0 };
        assert_eq!(self.script.take_outages(), outages, "{case}");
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
                self.machines.iter().for_each(|machine| machine.link.set(fault));
                self.until(end).await;
                // A scheduler reports an outage that has lasted for a minute. A line that cron starts forgets it with its process.
                sleep(if self.options.has_scheduler { 20 } else { 0 }).await;
                self.machines.iter().for_each(|machine| machine.link.set(Fault::None));
                vec![(first, 0, if self.options.has_scheduler { "the store failed" } else { UNKNOWN })]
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
        }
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
