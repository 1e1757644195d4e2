//! Plays one scenario to its end, and checks that nothing is left in the store.

use std::iter::once;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure::internals::Env;
use tenure::store::{Breaker, Store};
use tenure::{Client, EventKind, Events, Loss};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::aimed;
use crate::history::{Counts, History, log};
use crate::judge::Reasons;
use crate::judge::evidence::{Sample, Span};
use crate::late_caller;
use crate::network::Network;
use crate::scenario::{Fault, Scenario, Weather};
use crate::store::{name_of_lock, number_of};
use crate::task::{TICKS, Task};

pub(crate) struct Played {
    pub(crate) scenario: Arc<Scenario>,
    pub(crate) lines: Vec<String>,
    pub(crate) failure: Option<String>,
    pub(crate) counts: Counts,
    pub(crate) reasons: Reasons,
}

/// Plays the scenarios of a seed: the drawn one, and perhaps aimed ones. `recording` keeps the lines of their histories.
pub(crate) fn play(seed: u64, recording: bool) -> impl Iterator<Item = Played> {
    once(Scenario::draw(seed))
        .chain(aimed::scenario(seed))
        .chain(aimed::answers::scenario(seed))
        .map(move |scenario| play_one(scenario.into(), recording))
}

fn play_one(scenario: Arc<Scenario>, recording: bool) -> Played {
    let runtime: Runtime = Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime");
    runtime.block_on(async {
        let history = Arc::new(History::new(scenario.clone(), recording));
        perform(&scenario, &history).await;
        let reasons = if history.has_failed() { Reasons::new() } else { history.judge() };
        let (lines, failure, counts) = history.close();
        Played { scenario, lines, failure, counts, reasons }
    })
}

async fn perform(scenario: &Arc<Scenario>, history: &Arc<History>) {
    let network = Network::new(scenario, history);
    let processes = 0..scenario.processes.len();
    let clients: Arc<[Client]> = processes.map(|process| client(scenario, &network, process)).collect();
    for (process, client) in clients.iter().enumerate() {
        tokio::spawn(check_losses(history.clone(), process, client.events()));
    }
    let mut tasks = Vec::new();
    for (process, options) in scenario.processes.iter().enumerate() {
        for task in 0..options.tasks.len() {
            let task = Task::new(&network, history, scenario, &clients, (process, task));
            tasks.push((process, tokio::spawn(task.run())));
        }
    }
    if scenario.late_requests > 0 {
        tasks.push((0, tokio::spawn(late_caller::run(history.clone(), clients[0].clone()))));
    }
    let aborts: Vec<_> = tasks.iter().map(|(process, task)| (*process, task.abort_handle())).collect();
    let dead: Arc<Mutex<Vec<usize>>> = Arc::default();
    let kill = {
        let dead = dead.clone();
        move |killed| {
            dead.lock().expect("no panic").push(killed);
            aborts.iter().filter(|(process, _)| *process == killed).for_each(|(_, task)| task.abort());
        }
    };
    let script = tokio::spawn(inject_faults(network.clone(), history.clone(), clients.clone(), kill));

    check_all_ended(history, tasks.into_iter().map(|(_, task)| task), longest_play(scenario)).await;
    if history.has_failed() {
        return;
    }
    script.await.expect("it does not panic");
    if scenario.rests && scenario.weather < Weather::Storm {
        // No process keeps a lock for longer. A lost hold expires in the store a little later.
        let kept = scenario.longest(|lock| lock.keep_for + lock.ttl / 33);
        sleep(kept + 6 * scenario.trip() + Duration::from_millis(8)).await;
        check_all_free(scenario, history, &network).await;
    }
    let dead = dead.lock().expect("no panic").clone();
    let mut closed = Vec::new();
    for (process, locks) in clients.iter().cloned().enumerate().filter(|(process, _)| !dead.contains(process)) {
        closed.push(tokio::spawn(close(scenario.clone(), history.clone(), locks, process)));
    }
    check_all_ended(history, closed, longest_play(scenario)).await;
    drop(clients);
    if !history.has_failed() {
        check_nothing_is_left(scenario, history, &network).await;
    }
}

fn client(scenario: &Scenario, network: &Network, process: usize) -> Client {
    let env = Env::simulated(scenario.seed ^ ((process as u64 + 1) << 32));
    let mut store = network.store(process, &env);
    if let Some((failures, cool_down)) = scenario.processes[process].breaker {
        let breaker = Breaker::builder(store).failures(failures).cool_down(cool_down).silence(scenario.silence());
        store = Arc::new(breaker.env(env.clone()).build().expect("the thresholds are valid"));
    }
    // A lease that is resumed from its ticket has these options.
    let op_timeout = scenario.longest(|lock| lock.op_timeout);
    // As on Redis. A quorum or a wrapper never starts a hold on a notification.
    let is_plain_store = !scenario.is_quorum() && scenario.processes[process].breaker.is_none();
    let builder = Client::builder(store).trust_notifications(is_plain_store && !scenario.seed.is_multiple_of(3));
    builder.env(env).op_timeout(op_timeout).build().expect("the options are valid")
}

/// Checks that a process reports no false loss.
async fn check_losses(history: Arc<History>, process: usize, mut events: Events) {
    while let Some(event) = events.recv().await {
        if let EventKind::Lost { loss: Loss::Gone, fence, .. } = event.kind
            && let Some(lock) = number_of(&event.name)
        {
            history.check_gone(lock, process, fence);
        }
    }
}

/// When all tasks must have ended: after the storm, each acquisition may wait for all other tasks.
fn longest_play(scenario: &Scenario) -> Duration {
    let rounds: u32 = scenario.processes.iter().map(|process| (process.rounds + 1) * process.tasks.len() as u32).sum();
    let mut turn = scenario.longest(|lock| 10 * lock.hold + 3 * lock.ttl + lock.queue_ttl + lock.op_timeout);
    if scenario.processes.iter().any(|process| process.several > 0) {
        // `lock_all` holds one lock while it waits for the others, and may have to acquire it again.
        turn *= 2 * scenario.locks.len() as u32;
    }
    scenario.clear_at + scenario.aftermath() + (rounds + 2) * (turn + 10 * scenario.trip() + Duration::from_millis(50))
}

/// Checks that all tasks end in time, without a panic.
async fn check_all_ended(history: &History, tasks: impl IntoIterator<Item = JoinHandle<()>>, most: Duration) {
    let all = async {
        for task in tasks {
            match task.await {
                Err(error) if error.is_panic() => history.fail(format!("a panic: {error}")),
                _ => {}
            }
        }
    };
    let ended = timeout(most, all).await.is_ok();
    history.check(ended, || format!("a task waits for ever: after {most:?}, not all had ended"));
}

/// Closes a client. Then every hold must have ended.
async fn close(scenario: Arc<Scenario>, history: Arc<History>, locks: Client, process: usize) {
    locks.close().await;
    log!(history, "p{process} is closed");
    let metrics = locks.metrics();
    history.count(|counts| counts.passed_on += metrics.passed_on);
    // The ledger lacks the calls of a late caller.
    if scenario.late_requests == 0 {
        history.evidence().metrics_at_rest.insert(process, metrics.clone());
    }
    // Guards that share a hold are lost together, and count once.
    let have_ended = metrics.acquired
        <= metrics.released + metrics.passed_on + metrics.lost + history.state().leased[process]
        || scenario.weather >= Weather::Storm
        || scenario.has_break();
    history.check(have_ended, || format!("not every hold ended: {metrics:?}"));
}

async fn check_all_free(scenario: &Scenario, history: &History, network: &Network) {
    for memory in (0..scenario.nodes).map(|node| network.memory(node)) {
        for lock in 0..scenario.locks.len() {
            let key = tenure::Key::new(name_of_lock(lock)).expect("a name");
            let record = memory.read(&key).await.expect("memory does not fail").record;
            history.check(record.is_empty(), || format!("lock {lock} is not free at the end: {record:?}"));
        }
    }
}

async fn check_nothing_is_left(scenario: &Scenario, history: &History, network: &Network) {
    // Entries of killed processes must expire first.
    if scenario.weather >= Weather::Storm {
        sleep(2 * scenario.aftermath()).await;
    }
    check_all_free(scenario, history, network).await;
    for memory in (0..scenario.nodes).map(|node| network.memory(node)) {
        let watching = format!("{memory:?}");
        history.check(watching.contains("waiting: 0"), || format!("a waiter is still subscribed: {watching}"));
    }
    let tombstone = 2 * scenario.longest(|lock| lock.ttl.max(lock.queue_ttl));
    sleep(
        tombstone
            + scenario.longest(|lock| lock.retention).mul_f64(1.02)
            + scenario.set_back()
            + Duration::from_secs(1),
    )
    .await;
    for memory in (0..scenario.nodes).map(|node| network.memory(node)) {
        let mut names = memory.scan().await.expect("memory does not fail");
        names.retain(|name| name.as_str().parse::<usize>().is_ok());
        history.check(names.is_empty(), || format!("the store remembers {names:?} for ever"));
    }
}

async fn inject_faults(network: Network, history: Arc<History>, clients: Arc<[Client]>, kill: impl Fn(usize)) {
    let scenario = &history.scenario;
    for (after, fault) in &scenario.events {
        sleep(*after).await;
        log!(history, "{fault:?}");
        let span = Span { from: history.now(), to: history.now() + fault.time() };
        history.evidence().faults.push((span, *fault));
        match *fault {
            Fault::HangUp { process } => network.hang_up(process),
            Fault::NodeDown { node, time } => network.stop_node(node, time),
            Fault::Cut { process, time, loud } => network.cut(process, time, loud),
            Fault::Pause { process, time } => network.pause(process, time),
            Fault::Suspend { time } => {
                history.suspend(time);
                tokio::time::advance(time).await;
            }
            Fault::Kill { process } => {
                network.kill(process);
                kill(process);
            }
            Fault::Down { time, empty } => {
                (0..scenario.processes.len()).for_each(|process| network.cut(process, time, true));
                sleep(time - TICKS).await;
                for (process, client) in clients.iter().enumerate() {
                    let sample = Sample { process, at: history.now(), waiting: client.metrics().waiting };
                    history.evidence().samples.push(sample);
                }
                sleep(TICKS).await;
                if empty {
                    network.empty(0);
                }
            }
            Fault::Forget { node } => network.empty(node),
            Fault::Break { lock } => network.break_lock(lock).await,
            Fault::Jump { micros } => network.jump(micros),
        }
    }
}
