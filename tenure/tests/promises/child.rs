//! The checks that need a process of their own. The test program starts itself again for them.

use std::io::{Read, Write, pipe};
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::thread::{self, sleep};

use fork::{Fork, fork};
use tenure::store::Store;
use tenure::{Client, ErrorKind, Guard, Result, block_on};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::checks::program::TTL;
use crate::world::{PATIENCE, World, ms};

const VARIABLE: &str = "TENURE_TEST_CHILD";

/// Runs a program of this file, which gets the store's URL and three names.
pub(crate) async fn run(program: &str, world: &World) -> Result<()> {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.env(VARIABLE, program).arg(world.deployment.url()).args([(); 3].map(|()| world.name().to_string()));
    let output = tokio::process::Command::from(command).kill_on_drop(true).output().await.unwrap();
    assert!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Runs the program for which this process was started, if there is one.
pub(crate) fn main() -> Option<ExitCode> {
    let program = match &*std::env::var(VARIABLE).ok()? {
        "stuck_log" => stuck_log,
        "fork" => forking,
        _ => many_clients,
    };
    let [_, url, names @ ..]: [String; 5] = std::env::args().collect::<Vec<_>>().try_into().unwrap();
    program(&url, names.each_ref().map(String::as_str)).unwrap();
    Some(ExitCode::SUCCESS)
}

fn open(url: &str) -> Result<Client> {
    client_of(block_on(tenure::store::open(url))?)
}

fn client_of(store: Arc<dyn Store>) -> Result<Client> {
    Client::builder(store).ttl(TTL).op_timeout(PATIENCE).build()
}

/// A log that blocks every thread but the main one for ever.
struct Stuck;

impl<S: tracing::Subscriber> Layer<S> for Stuck {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let is_worker = matches!(thread::current().name(), Some("main" | "tenure-sqlite"));
        while !is_worker && event.metadata().target().starts_with("tenure") {
            thread::park();
        }
    }
}

fn stuck_log(url: &str, [name, broken, _]: [&str; 3]) -> Result<()> {
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(Stuck)).unwrap();
    let client = open(url)?;
    let (guard, _other) = (block_on(client.lock(name))?, block_on(client.lock(broken))?);
    block_on(client.break_lock(broken))?;
    sleep(2 * TTL);
    block_on(guard.release())
}

fn forking(url: &str, [held, wanted, own]: [&str; 3]) -> Result<()> {
    let client = open(url)?;
    let guard = block_on(client.lock(held))?;
    let (mut from_child, mut to_parent) = pipe().unwrap();
    if let Fork::Child = fork().unwrap() {
        use_inherited(client, guard, wanted);
        let client = open(url)?;
        let guard = block_on(client.lock(own))?;
        sleep(TTL + ms(500));
        let id = guard.id();
        block_on(guard.release())?;
        write!(to_parent, "{id}").unwrap();
        std::process::exit(0);
    }
    drop(to_parent);
    let (mut id_of_child, mut ids) = (String::new(), Vec::new());
    from_child.read_to_string(&mut id_of_child).unwrap();
    assert!(!id_of_child.is_empty(), "the child has failed");
    // These are the ids that the child would have drawn with a copy of the parent's random numbers.
    let client = open(url)?;
    for _ in 0..3 {
        ids.push(block_on(client.lock(wanted))?.id().to_string());
    }
    assert!(!ids.contains(&id_of_child), "both processes draw the same request ids");
    block_on(guard.refresh())?;
    block_on(guard.release())
}

fn use_inherited(client: Client, guard: Guard, name: &str) {
    let fails = |result: Result<()>| {
        let error = result.expect_err("it is the parent's");
        assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("before a fork"), "{error}");
    };
    assert!(!guard.is_held() && client.health().is_empty());
    fails(block_on(guard.refresh()));
    fails(block_on(guard.protect(async {})));
    fails(block_on(client.lock(name)).map(drop));
    fails(block_on(client.info(name)).map(drop));
    fails(block_on(client.job(name).info()).map(drop));
    fails(block_on(client.leader(name).run(async |_| Ok(()))));
    // The memory store has nothing of the parent's.
    if client.store().capabilities().kind != "memory" {
        fails(block_on(client_of(client.store().clone()).unwrap().lock(name).timeout(PATIENCE)).map(drop));
    }
    drop(guard);
    block_on(client.close());
}

fn many_clients(url: &str, [name, ..]: [&str; 3]) -> Result<()> {
    const CLIENTS: usize = 24;
    for _ in 0..CLIENTS {
        // The process ends while its locks are held.
        std::mem::forget(block_on(open(url)?.read(name))?);
    }
    if let Ok(threads) = std::fs::read_dir("/proc/self/task").map(Iterator::count) {
        // The main one, that of `block_on`, tenure's own, and that of a SQLite file.
        assert!(threads <= 4, "{CLIENTS} clients have {threads} threads");
    }
    Ok(())
}
