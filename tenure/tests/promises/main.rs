//! Each promise to a user, written once over the public API, and checked on every store.
//!
//! | file | has |
//! | --- | --- |
//! | `catalog.rs` | the promises, and the exceptions that stores have |
//! | `checks/`, `child.rs` | one function for each promise, and the programs of those that need a process of their own |
//! | `world.rs` | what a check gets: clients, and names that nobody has used |
//! | `deployment.rs`, `kubernetes.rs`, `incident.rs` | the servers of each store, and what happens to them |
//! | `users.rs`, `copies.rs` | users with the documented rights, and standbys or replicas that can hang |
//! | `survival.rs` | what has to survive an incident while others contend |
//! | `workload/` | random use of one lock over failing networks |
//! | `table.rs` | writes the catalog into `docs/guarantees.md` |
//!
//! A test is named `store::promise`. Those named `long_incident::store::promise` check each promise again after an incident. All
//! tests that begin with `long_` are ignored, and `cargo xtask ci long` runs them. `Runs` in the catalog says which those are.
//! Those on Kubernetes are ignored too, and `cargo xtask ci kubernetes` runs them.
//!
//! A slow machine must not make a check fail. So a check never demands that something is quick. It asks the store after a time has
//! certainly passed, or it sets the alternative to a notification far beyond its patience.

#![allow(missing_docs, clippy::disallowed_methods, reason = "tests live in real time")]

mod catalog;
mod checks;
mod child;
mod copies;
mod deployment;
mod incident;
mod kubernetes;
mod survival;
mod table;
mod users;
mod workload;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use libtest_mimic::{Arguments, Conclusion, Trial};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tenure::ErrorKind;

use crate::catalog::{Effect, Promise, Runs, promises};
use crate::deployment::{Deployment, Kind, LONGEST_TTL};
use crate::incident::Incident;
use crate::world::World;

/// A check that takes longer hangs.
const HANGS: Duration = Duration::from_secs(180);

fn main() -> ExitCode {
    if let Some(code) = child::main() {
        return code;
    }
    // Each connection through a link takes seven files.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();

    let mut trials = vec![trial("the_table_of_guarantees_is_current".to_owned(), table::check)];
    for kind in Kind::ALL {
        trials.extend(promise_trials(kind, None));
        trials.push(trial(format!("{}::workload", kind.name()), move || run(workload::play(kind))));
        for incident in Incident::ALL.into_iter().filter(|incident| incident.can_happen_to(kind)) {
            trials.push(survival_trial(kind, incident));
            if incident != Incident::WrongClock {
                trials.extend(promise_trials(kind, Some(incident)));
            }
        }
    }
    let needs_kubernetes = |trial: &Trial| trial.name().starts_with("kubernetes::");
    let trials =
        trials.into_iter().map(|trial| if needs_kubernetes(&trial) { trial.with_ignored_flag(true) } else { trial });
    let mut arguments = Arguments::from_args();
    // The checks wait more than they work.
    arguments.test_threads = arguments.test_threads.or(Some(10));
    // These need more processor time than a machine has left beside the others, so they run last, and two at a time.
    let is_crowd = |trial: &Trial| trial.name().contains("hundreds_of_holders") || trial.name().contains("a_crowd_of");
    let (crowds, others): (Vec<_>, Vec<_>) = trials.partition(is_crowd);
    // These lose their holds if other checks stall the machine for some seconds.
    let (survivals, others): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|trial| trial.name().contains("_survives_"));
    // These make hundreds of requests in a row, and each waits for tenure's one thread, which all checks share.
    let (slots, others): (Vec<_>, Vec<_>) = others
        .into_iter()
        .partition(|trial| ["each_slot_of_a_job", "a_started_job"].iter().any(|name| trial.name().contains(name)));
    // Ten of these have up to 200 processes of Postgres. Linux may give each of them as much processor time as all of this
    // program, because each is a session of its own. Then tenure's thread renews too late, also for the checks of other stores.
    let is_costly = |trial: &Trial| trial.has_ignored_flag() && trial.name().contains(Kind::PostgresQuorum.name());
    let (costly, others) = others.into_iter().partition(is_costly);
    // The same goes for one crowd on that store, so it runs beside no crowd of another store.
    let (costly_crowds, crowds) =
        crowds.into_iter().partition(|trial| trial.name().contains(Kind::PostgresQuorum.name()));
    let in_parallel = arguments.test_threads;
    // Ten of the long survivals, with their groups of etcd and Postgres, take all of two processors.
    let of_survivals = if arguments.ignored || arguments.include_ignored { Some(4) } else { in_parallel };
    let ends = [
        (others, in_parallel),
        (costly, Some(5)),
        (slots, Some(3)),
        (survivals, of_survivals),
        (crowds, Some(2)),
        (costly_crowds, Some(2)),
    ]
    .map(|(trials, test_threads)| libtest_mimic::run(&Arguments { test_threads, ..arguments.clone() }, trials));
    if ends.iter().any(Conclusion::has_failed) { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Each change runs those in which the client itself has to deal with several servers, and one for each other topology.
fn survival_trial(kind: Kind, incident: Incident) -> Trial {
    let is_usual = match kind {
        Kind::RedisQuorum | Kind::Ring | Kind::Kubernetes => true,
        Kind::Etcd | Kind::Sentinel | Kind::Cluster => incident == Incident::MinorityDown,
        _ => false,
    };
    let prefix = if is_usual { "" } else { "long_" };
    let name = format!("{prefix}{}::everything_survives_{}", kind.name(), incident.name());
    trial(name, move || run(survival::check(kind, incident))).with_ignored_flag(!is_usual)
}

/// All promises on one set of servers, which starts with the first check and ends with the last.
fn promise_trials(kind: Kind, incident: Option<Incident>) -> impl Iterator<Item = Trial> {
    let start = move || {
        let deployment = Deployment::start(kind, incident, LONGEST_TTL);
        incident.inspect(|incident| incident.begin(&deployment));
        Arc::new(deployment)
    };
    let deployment = Arc::new(LazyLock::new(start));
    promises().filter_map(move |promise| {
        let prefix = match (incident, promise.runs) {
            (Some(incident), Runs::Always) => format!("long_{}::", incident.name()),
            (Some(_), _) => return None,
            (None, Runs::Once) if matches!(kind, Kind::Sentinel | Kind::Cluster | Kind::PostgresQuorum) => {
                "long_".to_owned()
            }
            (None, Runs::Long) => "long_".to_owned(),
            (None, _) => String::new(),
        };
        let (deployment, effect) = (deployment.clone(), promise.effect_on(kind, incident));
        let name = format!("{prefix}{}::{}", kind.name(), promise.name);
        let trial = trial(name, move || check(promise, Arc::clone(&deployment), effect));
        (effect != Some(Effect::NotKept)).then(|| trial.with_ignored_flag(!prefix.is_empty()))
    })
}

fn check(promise: &Promise, deployment: Arc<Deployment>, effect: Option<Effect>) {
    let world = World::new(deployment, effect);
    let attempt =
        || run(async { tokio::time::timeout(HANGS, (promise.check)(&world)).await }).expect("the check hangs");
    match effect {
        Some(Effect::Unsupported) => assert_eq!(attempt().map_err(|error| error.kind()), Err(ErrorKind::Unsupported)),
        Some(Effect::Usually) if (0..4).any(|_| matches!(catch_unwind(AssertUnwindSafe(attempt)), Ok(Ok(())))) => {}
        _ => attempt().unwrap(),
    }
}

fn trial(name: String, check: impl FnOnce() + Send + 'static) -> Trial {
    Trial::test(name, move || {
        check();
        Ok(())
    })
}

fn run<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}
