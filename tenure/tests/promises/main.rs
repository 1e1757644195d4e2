//! Each promise to a user, written once over the public API, and checked on every store.
//!
//! | file | has |
//! | --- | --- |
//! | `catalog.rs` | the promises, and the exceptions that stores have |
//! | `checks/`, `child.rs` | one function for each promise, and the programs of those that need a process of their own |
//! | `world.rs` | what a check gets: clients, and names that nobody has used |
//! | `../deployment/` | the servers of each store, and what happens to them |
//! | `users.rs`, `copies.rs` | users with the documented rights, and standbys or replicas that can hang |
//! | `survival.rs` | what has to survive an incident while others contend |
//! | `workload/` | random use of one lock over failing networks |
//! | `table.rs` | writes the catalog into `dev/docs/promises.md` |
//!
//! A test is named `store::promise`. Those named `long_incident::store::promise` check each promise again after an incident. The
//! catalog says when a check runs, and what it weighs. `cargo xtask` gives each store a process, and so its own thread of tenure.
//!
//! On Redis, the tests with `lent_` and `unlent_` in their names force the client's loans on and off.
//!
//! A slow machine must not make a check fail. So a check never demands that something is quick. It asks the store after a time has
//! certainly passed, or it sets the alternative to a notification far beyond its patience.
//!
//! Tier: ci.

#![allow(missing_docs, clippy::disallowed_methods, reason = "tests live in real time")]

mod catalog;
mod checks;
mod child;
mod copies;
#[path = "../common/daemon.rs"]
mod daemon;
#[path = "../deployment/mod.rs"]
mod deployment;
mod survival;
mod table;
mod users;
mod workload;
mod world;
mod wrapper;

use std::process::ExitCode;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use libtest_mimic::{Arguments, Trial};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tenure::ErrorKind;
use tenure::internals::Lending;

use crate::catalog::{Effect, Promise, Runs, promises};
use crate::deployment::incident::Incident;
use crate::deployment::{Deployment, Kind, LONGEST_TTL};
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
        trials.extend(promise_trials(kind, None, Lending::WhenBusy));
        trials.push(workload_trial(kind, Lending::WhenBusy));
        if matches!(kind, Kind::Redis | Kind::Sentinel | Kind::Cluster) {
            for lending in [Lending::Always, Lending::Never] {
                trials.extend(promise_trials(kind, None, lending));
                trials.push(workload_trial(kind, lending));
            }
        }
        for incident in Incident::ALL.into_iter().filter(|incident| incident.can_happen_to(kind)) {
            trials.push(survival_trial(kind, incident));
            if incident != Incident::WrongClock {
                trials.extend(promise_trials(kind, Some(incident), Lending::WhenBusy));
            }
        }
    }
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

fn prefix_for(kind: Kind, lending: Lending) -> &'static str {
    match lending {
        Lending::WhenBusy => "",
        Lending::Always if kind == Kind::Redis => "lent_",
        Lending::Always => "long_lent_",
        Lending::Never => "long_unlent_",
    }
}

fn workload_trial(kind: Kind, lending: Lending) -> Trial {
    let prefix = prefix_for(kind, lending);
    let name = format!("{prefix}{}::workload", kind.name());
    declare(trial(name, move || run(workload::play(kind, lending))), kind, prefix.starts_with("long_"), 4)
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
    // On a quorum, the contenders of one check use a fifth of a processor on tenure's thread. With this weight, no second check
    // shares that thread.
    let weight = 4;
    declare(trial(name, move || run(survival::check(kind, incident))), kind, !is_usual, weight)
}

/// All promises on one set of servers, which starts with the first check and ends with the last.
fn promise_trials(kind: Kind, incident: Option<Incident>, lending: Lending) -> impl Iterator<Item = Trial> {
    let start = move || {
        let deployment = Deployment::start(kind, incident, LONGEST_TTL);
        incident.inspect(|incident| incident.begin(&deployment));
        Arc::new(deployment)
    };
    let deployment = Arc::new(LazyLock::new(start));
    promises().filter_map(move |promise| {
        let prefix = match (incident, promise.runs) {
            (None, Runs::Always) => prefix_for(kind, lending).to_owned(),
            (None, _) if lending == Lending::Always => "long_lent_".to_owned(),
            (None, _) if lending == Lending::Never => prefix_for(kind, lending).to_owned(),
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
        let trial = trial(name, move || check(promise, Arc::clone(&deployment), effect, lending));
        (effect != Some(Effect::NotKept)).then(|| declare(trial, kind, prefix.starts_with("long_"), promise.weight))
    })
}

fn check(promise: &Promise, deployment: Arc<Deployment>, effect: Option<Effect>, lending: Lending) {
    let mut world = World::new(deployment, effect);
    world.lending = lending;
    let result = run(async { tokio::time::timeout(HANGS, (promise.check)(&world)).await }).expect("the check hangs");
    match effect {
        Some(Effect::Unsupported) => assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::Unsupported)),
        _ => result.unwrap(),
    }
}

/// Gives a check on a store its tier and its weight.
fn declare(trial: Trial, kind: Kind, is_long: bool, weight: u32) -> Trial {
    let tier = match kind {
        _ if is_long => "long",
        Kind::Kubernetes => "kubernetes",
        _ => "ci",
    };
    // Each client of a quorum of Postgres has many server processes, and Linux may give each as much time as all of this program.
    let weight = if kind == Kind::PostgresQuorum { 2 * weight } else { weight };
    trial.with_kind(format!("{tier}, weight {weight}")).with_ignored_flag(tier != "ci")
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
