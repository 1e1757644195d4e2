//! A machine with a hook, which takes the steps of `tenure cron`, or those of a `tenure run` that an outside cron starts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use tenure::internals::job::{AttemptEnd, Launch, Notice, Order, Plan, Schedule, Slot};
use tenure::job::Alert;
use tenure::{Client, Guard, Lock, Result};
use tokio::task::JoinSet;

use crate::daemon::{Daemon, begin_if_due};
use crate::world::{Fault, FaultyStore, World, second, secs, sleep};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(crate) period: u64,
    pub(crate) has_scheduler: bool,
    pub(crate) late: Option<Duration>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Work {
    Takes(u64),
    Fails,
    Crashes,
    /// It succeeds, but the release fails. Its lock has that ttl.
    LeavesItsLock(u64),
}

/// The behaviour of the hook for each alert.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Hook {
    /// It works after so many failures.
    Fails(usize),
    /// Its first call never reports a result.
    Dies,
    /// It always fails on the machine that gets the first call, and works on the others.
    BrokenOnOneMachine,
}

impl Default for Hook {
    fn default() -> Self {
        Self::Fails(0)
    }
}

/// The slot, the attempt and the cause that the hook was called with.
pub(crate) type Call = (u64, u32, String);

/// The orders for all machines, and what their hooks have got.
#[derive(Default)]
pub(crate) struct Script(Mutex<State>);

#[derive(Default)]
struct State {
    work: BTreeMap<u64, Work>,
    hook: Hook,
    calls: Vec<Call>,
    broken_machine: Option<usize>,
    outages: usize,
}

impl Script {
    pub(crate) fn plan(&self, slot: u64, work: Work) {
        self.state().work.insert(slot, work);
    }

    pub(crate) fn set_hook(&self, hook: Hook) {
        let mut state = self.state();
        state.hook = hook;
        state.broken_machine = None;
    }

    fn work(&self, slot: SystemTime) -> Work {
        self.state().work.get(&second(slot)).copied().unwrap_or(Work::Takes(2))
    }

    pub(crate) fn take_calls(&self) -> Vec<Call> {
        std::mem::take(&mut self.state().calls)
    }

    pub(crate) fn take_outages(&self) -> usize {
        std::mem::take(&mut self.state().outages)
    }

    /// Whether the hook has succeeded; `None` if it has died.
    fn call(&self, machine: usize, Alert { slot, attempt, cause, .. }: &Alert) -> Option<bool> {
        let mut state = self.state();
        let earlier = state.calls.iter().filter(|call| (call.0, call.1) == (second(*slot), *attempt)).count();
        state.calls.push((second(*slot), *attempt, cause.clone()));
        match state.hook {
            Hook::Fails(times) => Some(earlier >= times),
            Hook::Dies => (earlier > 0).then_some(true),
            Hook::BrokenOnOneMachine => Some(*state.broken_machine.get_or_insert(machine) != machine),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }
}

/// All of its processes end when it is dropped.
pub(crate) struct Machine {
    pub(crate) link: FaultyStore,
    _processes: JoinSet<()>,
}

impl Machine {
    pub(crate) fn boot(world: &World, number: usize, options: Options, script: &Arc<Script>) -> Self {
        let Options { period, has_scheduler, late } = options;
        let ((client, link), mut processes) = (world.machine(0), JoinSet::new());
        let lock = client.lock("x").ttl(secs(period / 8)).local_queue(false).build().unwrap();
        let line = Line { machine: number, client, lock, period, late, world: world.clone(), script: script.clone() };
        processes.spawn(async move { if has_scheduler { line.schedule().await } else { line.start_by_cron().await } });
        Self { link, _processes: processes }
    }
}

#[derive(Clone)]
struct Line {
    machine: usize,
    client: Client,
    lock: Lock,
    period: u64,
    late: Option<Duration>,
    world: World,
    script: Arc<Script>,
}

impl Line {
    fn plan(&self) -> Arc<Plan> {
        let schedule = Schedule::every(secs(self.period), Some("UTC")).unwrap();
        Arc::new(Plan::new(&self.client, "x", schedule, 1, self.late).unwrap().with_hook(true))
    }

    fn now(&self) -> SystemTime {
        self.world.now()
    }

    /// Cron starts the line one to three seconds after each slot.
    async fn start_by_cron(self) {
        let (mut processes, period) = (JoinSet::new(), self.period * 1_000_000);
        loop {
            let env = &self.world.env;
            let delay = period - (env.wall() - 1_000_000) % period + env.random_bits() as u64 % 2_000_000;
            tokio::time::sleep(Duration::from_micros(delay)).await;
            let line = self.clone();
            processes.spawn(async move { line.run().await });
        }
    }

    async fn run(&self) -> Result<()> {
        let (plan, patience) = (self.plan(), secs(30));
        let mut slot = Slot::of_caller(&plan, self.now(), self.now(), patience).await?;
        let skipped = slot.check(patience, drop).await?;
        self.report(&plan).await;
        if skipped.is_none() {
            let (lock, link) = self.lock_of_run(&slot);
            let guard = tokio::select! {
                biased;
                guard = lock.lock().timeout(secs(self.period.min(400))) => guard?,
                never = slot.wait_for_lock() => never,
                () = self.keep_reporting(&plan) => unreachable!(),
            };
            slot.catch_up(self.now())?;
            if self.attempt(&mut slot, guard, link).await? != Some(Work::Crashes) {
                self.report(&plan).await;
            }
        }
        Ok(())
    }

    async fn schedule(&self) {
        let plan = self.plan();
        let (line, script) = (self.clone(), self.script.clone());
        let daemon = Daemon::new(move |slot| line.clone().launch(slot))
            .with_notices(move |notice| script.state().outages += usize::from(matches!(notice, Notice::Outage(_))));
        tokio::join!(daemon.obey(Order::new(plan.clone())), self.keep_reporting(&plan));
    }

    async fn launch(self, mut slot: Slot) -> Launch {
        let (lock, link) = self.lock_of_run(&slot);
        let ended = match lock.try_lock().await {
            Ok(Some(guard)) => self.attempt(&mut slot, guard, link).await,
            busy_or_failed => busy_or_failed.map(|_| None),
        };
        match ended {
            Ok(None) => Launch::Overtaken,
            Ok(Some(Work::Takes(_) | Work::LeavesItsLock(_))) => Launch::Succeeded,
            Ok(Some(_)) => Launch::Failed,
            Err(error) => Launch::StoreFailed(error),
        }
    }

    /// A run that is to leave its lock has a link of its own, which fails before the release.
    fn lock_of_run(&self, slot: &Slot) -> (Lock, Option<FaultyStore>) {
        let Work::LeavesItsLock(ttl) = self.script.work(slot.time()) else { return (self.lock.clone(), None) };
        let (client, link) = self.world.machine(0);
        (client.lock("x").ttl(secs(ttl)).local_queue(false).build().unwrap(), Some(link))
    }

    /// Returns the work, if the attempt was ours.
    async fn attempt(&self, slot: &mut Slot, guard: Guard, own_link: Option<FaultyStore>) -> Result<Option<Work>> {
        let Some(mut attempt) = begin_if_due(slot, &guard).await? else { return Ok(None) };
        let work = self.script.work(attempt.slot());
        sleep(if let Work::Takes(time) = work { time } else { 2 }).await;
        if work != Work::Crashes {
            let _ = attempt
                .record_end(&if work == Work::Fails { AttemptEnd::failure("no luck") } else { AttemptEnd::default() })
                .await;
        }
        if let Some(link) = own_link {
            link.fault(Fault::Refuse);
        }
        Ok(Some(work))
    }

    async fn keep_reporting(&self, plan: &Plan) {
        loop {
            plan.alerts().until_due().await;
            self.report(plan).await;
        }
    }

    async fn report(&self, plan: &Plan) {
        while let Ok(Some(alert)) = plan.alerts().next().await {
            if let Some(has_succeeded) = self.script.call(self.machine, &alert) {
                plan.alerts().settle(&alert, has_succeeded).await;
            }
        }
    }
}
