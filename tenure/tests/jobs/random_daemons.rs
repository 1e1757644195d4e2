//! Three daemons with one job, whose runs are processes with their own links to the store. They meet kills, outages, lost
//! data, reloads and an operator at random, and every slot and every page is checked against what really happened.
//!
//! `TENURE_CASES` is the number of seeds, and `TENURE_SEED` the first of them. `bugs/` has bugs that this must find.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use tenure::internals::job::{
    Attempt, AttemptEnd, Closer, EndedBy, Incident, Incidents, Launch, Notice, Order, Plan, Recipient, Recorded,
    Schedule, Slot, Turn, Work, Worked, attempt,
};
use tenure::job::{Alert, AlertEvent, AlertReason, GapReason, Job};
use tenure::{Client, Error, Guard, Result};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle, spawn_local};

use crate::daemon::Daemon;
use crate::support::{lose_notes, seeds};
use crate::world::{Fault, FaultyStore, World, second, secs, sleep};

const PERIOD: u64 = 120;
const ATTEMPTS: u32 = 2;
const WARN_AFTER: u64 = 20;
const STORE_KEY: &str = "tenure:store:shop";

#[test]
#[ignore = "ci, weight 4: it needs much CPU time"]
fn no_slot_repeats_or_vanishes_and_every_page_is_true_and_resolves() {
    seeds(10, async |seed| {
        let site = async {
            let mut site = Site::open(seed).await;
            for _ in 0..30 {
                site.act().await;
            }
            site.judge().await;
        };
        tokio::task::LocalSet::new().run_until(site).await;
    });
}

/// One start of the work.
#[derive(Clone, Debug)]
struct Start {
    slot: SystemTime,
    attempt: u32,
    is_triggered: bool,
    is_slow: bool,
    /// Whether the work has succeeded, and its process has lived to record that.
    has_succeeded: bool,
}

/// What really happened.
#[derive(Default)]
struct Truth {
    starts: Vec<Start>,
    /// The second in which a process was last busy.
    busy_at: u64,
    processes: Vec<(usize, AbortHandle)>,
    /// The attempts that a killed process may have used up without starting the work.
    kills: usize,
    links: Vec<FaultyStore>,
    fault: Fault,
    /// The second in which the store last failed.
    failed_at: u64,
    is_paused: bool,
    is_calm: bool,
    /// For each key, whether its page is open.
    pages: BTreeMap<String, bool>,
    /// What the checks have found. A panic in a daemon's task would go unnoticed.
    faults: Vec<String>,
}

#[derive(Clone)]
struct Shared {
    world: World,
    truth: Arc<Mutex<Truth>>,
}

impl Shared {
    fn truth(&self) -> MutexGuard<'_, Truth> {
        self.truth.lock().unwrap()
    }

    fn now(&self) -> u64 {
        second(self.world.now())
    }

    fn client(&self) -> Client {
        let (client, link) = self.world.machine(0);
        let mut truth = self.truth();
        link.fault(truth.fault);
        truth.links.push(link);
        client
    }

    fn set_fault(&self, fault: Fault) {
        let mut truth = self.truth();
        truth.fault = fault;
        truth.failed_at = self.now();
        truth.links.iter().for_each(|link| link.fault(fault));
    }

    /// Checks an alert or a page against the truth.
    fn hear(&self, alert: &Alert) {
        let now = self.now();
        let mut truth = self.truth();
        let start = truth.starts.iter().rfind(|start| (start.slot, start.attempt) == (alert.slot, alert.attempt));
        let is_true = match alert.reason {
            AlertReason::Failed | AlertReason::Interrupted => {
                start.map_or(truth.kills > 0 || truth.failed_at > 0, |start| !start.has_succeeded)
            }
            AlertReason::Slow => start.is_some_and(|start| start.is_slow),
            AlertReason::Missed => truth.starts.iter().all(|start| start.slot != alert.slot),
            AlertReason::Outage => truth.fault != Fault::None || now - truth.failed_at < 15,
            _ => true,
        };
        println!("{now}s: {} {} {}: {}", alert.job, alert.event.as_str(), alert.reason.as_str(), alert.cause);
        if !is_true {
            truth.faults.push(format!("{now}s: a false page or alert: {alert:?}"));
        }
        if alert.event.is_change() {
            truth.pages.insert(alert.job.clone(), alert.event == AlertEvent::Failing);
        }
    }
}

impl Recipient for Shared {
    async fn report(&self, alert: &Alert) -> bool {
        self.hear(alert);
        true
    }

    async fn give_up(&self) {
        pending().await
    }
}

fn plan(client: &Client) -> Plan {
    let plan = Plan::new(client, "x", Schedule::every(secs(PERIOD), None).unwrap(), ATTEMPTS, None).unwrap();
    plan.with_backoff().with_warn_after(Some(secs(WARN_AFTER))).with_app(Some("shop".to_owned()))
}

/// The command of a run. It ends early if the lock is lost.
struct Command<'a> {
    shared: &'a Shared,
    guard: &'a Guard,
    /// Its place in [`Truth::starts`].
    start: usize,
    has_failed: bool,
}

impl Work for Command<'_> {
    type Error = Error;

    async fn until_cancelled(&mut self) -> Error {
        pending().await
    }

    async fn run(&mut self, attempt: &mut Attempt) -> Worked {
        let luck = if self.shared.truth().is_calm { 1 } else { self.shared.world.below(12) };
        let is_slow = luck == 0;
        self.note_start(attempt, is_slow);

        let time = if is_slow { WARN_AFTER + 30 * self.shared.world.below(9) as u64 + 5 } else { 2 };
        let end = match self.guard.protect(sleep(time)).await {
            Ok(()) if luck < 9 => AttemptEnd::default(),
            Ok(()) => AttemptEnd::failure("no luck"),
            Err(_) => AttemptEnd { by: EndedBy::LostLock, ..AttemptEnd::failure("the lock was lost") },
        };
        self.has_failed = end.error.is_some();
        self.shared.truth().starts[self.start].has_succeeded = !self.has_failed;
        Worked { end, ..Worked::default() }
    }

    async fn until_given_up(&mut self, _: &AttemptEnd) -> String {
        pending().await
    }

    fn report(&mut self, _: &Attempt, _: &AttemptEnd, _: &Result<Recorded, String>) {}
}

impl Command<'_> {
    fn note_start(&mut self, attempt: &Attempt, is_slow: bool) {
        let now = self.shared.now();
        let mut truth = self.shared.truth();
        let start = Start {
            slot: attempt.slot(),
            attempt: attempt.number(),
            is_triggered: attempt.is_triggered(),
            is_slow,
            has_succeeded: false,
        };
        println!("{now}s: slot {}, attempt {} starts", second(start.slot), start.attempt);

        let mut earlier = truth.starts.iter().filter(|earlier| earlier.slot == start.slot);
        if let Some(earlier) =
            earlier.find(|earlier| earlier.has_succeeded || earlier.attempt >= start.attempt).cloned()
        {
            truth.faults.push(format!("{now}s: {start:?} repeats {earlier:?}"));
        }
        if truth.is_paused {
            truth.faults.push(format!("{now}s: {start:?} has started while the job was paused"));
        }
        self.start = truth.starts.len();
        truth.starts.push(start);
    }
}

/// Takes the steps of `tenure run --from-cron`.
async fn run_process(shared: Shared, due: Slot) -> Result<Launch> {
    let client = shared.client();
    let mut slot = Slot::exact(&Arc::new(plan(&client)), due.time(), secs(5)).await?;
    slot.is_triggered = due.is_triggered;
    slot.set_waited_for(due.waited_for());
    let Some(guard) = client.lock("x").ttl(secs(6)).local_queue(false).try_lock().await? else {
        return Ok(Launch::Overtaken);
    };

    slot.catch_up(shared.world.now())?;
    let mut command = Command { shared: &shared, guard: &guard, start: 0, has_failed: false };
    let launch = match attempt(&mut slot, &guard, &mut command).await? {
        Turn::Worked { .. } if command.has_failed => Launch::Failed,
        Turn::Worked { .. } => Launch::Succeeded,
        Turn::Skipped(_) | Turn::Delayed(_) => Launch::Overtaken,
    };
    let _ = guard.release().await;
    Ok(launch)
}

/// A process outlives its daemon, unless it's killed too.
async fn launch(shared: Shared, machine: usize, slot: Slot) -> Launch {
    let process = tokio::spawn(run_process(shared.clone(), slot));
    shared.truth().processes.push((machine, process.abort_handle()));
    let ended = process.await;
    shared.truth().busy_at = shared.now();
    match ended {
        Ok(Ok(launch)) => launch,
        Ok(Err(error)) => Launch::NotStarted { reason: GapReason::StoreFailed, detail: error.to_string() },
        Err(_killed) => Launch::Failed,
    }
}

/// A daemon. Dropping it kills it.
struct Machine {
    /// Each value is a reload, and `false` removes the job's line.
    reloads: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Machine {
    fn boot(shared: &Shared, number: usize) -> Self {
        let (reloads, receiver) = watch::channel(true);
        Self { reloads, task: spawn_local(Self::serve(shared.clone(), number, receiver)) }
    }

    async fn serve(shared: Shared, number: usize, mut reloads: watch::Receiver<bool>) {
        let client = shared.client();
        let incidents = Arc::new(Incidents::new(shared.world.env.clone()));
        let (of_launch, of_notices) = (shared.clone(), incidents.clone());
        let daemon = Daemon::new(move |slot| launch(of_launch.clone(), number, slot))
            .with_notices(move |notice| follow_outages(&of_notices, notice));

        let (orders, receiver) = watch::channel(None);
        let load_lines = async {
            loop {
                let plan = Arc::new(plan(&client).with_hook(true).with_change_hook(true));
                let has_line = *reloads.borrow_and_update();
                orders.send_replace(has_line.then(|| Order::new(plan.clone())));
                // A report that has begun is never cancelled.
                loop {
                    tokio::select! {
                        biased;
                        _ = reloads.changed() => break,
                        () = plan.alerts().until_due() => plan.alerts().deliver(&shared).await,
                    };
                }
            }
        };
        let report_incidents = async {
            loop {
                incidents.until_due().await;
                incidents.report_next(async |change, ()| shared.report(change).await).await;
            }
        };
        let mut closer = Closer::default();
        tokio::select! {
            biased;
            () = load_lines => {}
            () = daemon.obey_all(receiver) => {}
            () = report_incidents => {}
            never = incidents.keep_listed(&client) => never,
            never = closer.run(&client, |_| true, async |change| shared.report(change).await) => never,
        }
    }
}

fn follow_outages(incidents: &Incidents<()>, notice: Notice) {
    let outage = |cause| Incident { key: STORE_KEY.to_owned(), app: None, reason: AlertReason::Outage, cause };
    match notice {
        Notice::Outage(error) => incidents.open(outage(error), (), "outage"),
        Notice::Stuck(error) => incidents.open(outage(error.to_string()), (), "stuck"),
        Notice::Recovered => incidents.withdraw(|witness| witness == "outage"),
        Notice::Unstuck => incidents.withdraw(|witness| witness == "stuck"),
        _ => {}
    }
}

struct Site {
    shared: Shared,
    /// The operator's link never fails.
    job: Job,
    machines: Vec<Machine>,
    /// The slots that the history has shown, as a run or in a gap. It only keeps the latest, and may be lost.
    shown: BTreeSet<u64>,
    /// Each slot after this second is due.
    due_from: u64,
}

impl Site {
    async fn open(seed: u64) -> Self {
        let shared = Shared { world: World::new(seed), truth: Arc::default() };
        let job = shared.world.client().job("x");
        let machines = (0..3).map(|number| Machine::boot(&shared, number)).collect();
        sleep(3).await;
        Self { due_from: shared.now(), shared, job, machines, shown: BTreeSet::new() }
    }

    /// Lets time pass, and keeps reading the history.
    async fn wait(&mut self, seconds: u64) {
        sleep(seconds).await;
        if let Some(history) = self.job.history().await.unwrap() {
            self.shown.extend(history.runs.iter().map(|run| second(run.slot)));
            self.shown.extend(history.gaps.iter().flat_map(|gap| second(gap.first)..=second(gap.last)));
        }
        let faults = self.shared.truth().faults.clone();
        assert!(faults.is_empty(), "{faults:#?}");
        assert!(self.machines.iter().all(|machine| !machine.task.is_finished()), "a daemon has ended");
    }

    /// Waits until the work of the next slot has just started.
    async fn wait_for_a_run(&self) {
        let period = PERIOD * 1_000_000;
        let after_slot = 200_000 + self.shared.world.below(1_500_000) as u64;
        tokio::time::sleep(Duration::from_micros(period - self.shared.world.env.wall() % period + after_slot)).await;
    }

    /// Waits until the daemons have had time to read the job's latest change. No copy can protect a later one.
    async fn wait_until_copied(&mut self) {
        loop {
            let starts = self.shared.truth().starts.len();
            self.wait(8).await;
            let truth = self.shared.truth();
            let is_quiet = truth.starts.len() == starts && self.shared.now() - truth.busy_at >= 8;
            if is_quiet && self.shared.now() % PERIOD < PERIOD - 8 {
                return;
            }
        }
    }

    fn kill_processes(&self, machine: usize) {
        let mut truth = self.shared.truth();
        truth.kills += 1;
        truth.processes.iter().filter(|(owner, _)| *owner == machine).for_each(|(_, process)| process.abort());
    }

    async fn act(&mut self) {
        let world = self.shared.world.clone();
        let (action, machine, time) = (world.below(13), world.below(3), world.below(200) as u64);
        let fault = [Fault::Refuse, Fault::Hang, Fault::Deny][world.below(3)];
        println!("{}s: action {action}, machine {machine}, {fault:?}, {time}s", self.shared.now());
        match action {
            0 => self.machines[machine] = Machine::boot(&self.shared, machine),
            1 => {
                self.wait_for_a_run().await;
                self.kill_processes(machine);
            }
            2 => {
                self.wait_for_a_run().await;
                self.kill_processes(machine);
                self.machines[machine] = Machine::boot(&self.shared, machine);
            }
            3 => self.fail(fault, time).await,
            4 | 5 => {
                self.wait_for_a_run().await;
                self.fail(fault, time).await;
            }
            6 => self.lose_data(Fault::None, 0).await,
            7 => self.lose_data(fault, time).await,
            8 => self.machines[machine].reloads.send_modify(|_| ()),
            9 | 10 => self.pause(fault, time).await,
            11 => drop(self.job.trigger().await),
            _ if machine == 0 => self.retire().await,
            _ => {}
        }
        self.wait(20 + world.below(40) as u64).await;
    }

    async fn fail(&mut self, fault: Fault, time: u64) {
        self.shared.set_fault(fault);
        self.wait(time).await;
        self.shared.set_fault(Fault::None);
    }

    /// The store loses some or all of its notes, and then fails for a while.
    async fn lose_data(&mut self, fault: Fault, time: u64) {
        self.wait_until_copied().await;
        let losses: [fn(&str) -> bool; 3] = [|_| true, |key| key == "x", |key| key.ends_with(":pause")];
        println!("{}s: data is lost", self.shared.now());
        lose_notes(&self.shared.world, losses[self.shared.world.below(4) % 3]).await;
        self.fail(fault, time).await;
        // A daemon that starts before the job is restored has no copy of it.
        self.wait(65).await;
    }

    async fn pause(&mut self, fault: Fault, time: u64) {
        self.job.pause("maintenance", None).await.unwrap();
        self.wait(1).await;
        self.shared.truth().is_paused = true;
        if self.shared.world.below(2) == 0 {
            self.lose_data(fault, time).await;
        }
        self.wait(time).await;
        self.shared.truth().is_paused = false;
        self.job.resume().await.unwrap();
    }

    /// Removes the job's line while it may be failing, forgets it, and deploys it again.
    async fn retire(&mut self) {
        self.check_slots();
        for machine in &self.machines {
            machine.reloads.send_replace(false);
        }
        self.wait(300).await;
        self.job.forget().await.unwrap();
        self.wait(300).await;
        assert_eq!(self.job.info().await.unwrap(), None, "the forgotten job is back");
        self.check_pages();

        self.machines = (0..3).map(|number| Machine::boot(&self.shared, number)).collect();
        self.wait(3).await;
        self.due_from = self.shared.now();
    }

    async fn judge(&mut self) {
        self.shared.truth().is_calm = true;
        for _ in 0..6 {
            self.wait(PERIOD).await;
        }
        self.check_slots();
        self.check_pages();
        let last_start =
            self.shared.truth().starts.iter().rfind(|start| !start.is_triggered).map(|start| second(start.slot));
        assert!(last_start > Some(self.shared.now() - 2 * PERIOD), "the job no longer runs");
    }

    /// A slot is recorded once the next one has come.
    fn check_slots(&self) {
        let due = (self.due_from + 1..self.shared.now().saturating_sub(2 * PERIOD))
            .filter(|time| time.is_multiple_of(PERIOD));
        let truth = self.shared.truth();
        for slot in due {
            let has_started = truth.starts.iter().any(|start| second(start.slot) == slot);
            assert!(has_started || self.shown.contains(&slot), "the slot {slot} has vanished");
        }
    }

    fn check_pages(&self) {
        let pages = self.shared.truth().pages.clone();
        assert!(pages.values().all(|is_open| !is_open), "{}s: a page is still open: {pages:?}", self.shared.now());
    }
}
