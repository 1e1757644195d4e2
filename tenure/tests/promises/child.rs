//! The checks that need a process of their own. The test program starts itself again for them.

use std::io::{Read, Write, pipe};
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;

use async_trait::async_trait;
use fork::{Fork, fork};
use tenure::record::{Op, Reply, RequestId};
use tenure::store::{Capabilities, Properties, Snapshot, Store, Watch};
use tenure::{Client, ErrorKind, Guard, Key, Result, block_on};
use testkit::child::{self, Role};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::checks::exit;
use crate::deployment::LONGEST_TTL;
use crate::world::{PATIENCE, World, ms};

/// Runs a program of this file, which gets the store's URL and three names.
pub(crate) async fn run(program: &str, world: &World) -> Result<()> {
    let role = Role::new(program).arg(world.deployment.url());
    let mut process = role.arg(world.name()).arg(world.name()).arg(world.name()).start();
    while process.is_running() {
        tokio::time::sleep(ms(10)).await;
    }
    let status = process.wait();
    assert!(status.success(), "{program} ended with {status}; its errors are printed above");
    Ok(())
}

/// Runs the program for which this process was started, if there is one.
pub(crate) fn main() -> Option<ExitCode> {
    let (role, args) = child::role()?;
    if let Some(result) = exit::child(&role, &args) {
        result.unwrap();
        return Some(ExitCode::SUCCESS);
    }
    let program = match &*role {
        "stuck_log" => stuck_log,
        "fork" => forking,
        "drop_at_exit" => drop_at_exit,
        _ => many_clients,
    };
    let [url, names @ ..]: [String; 4] = args.try_into().unwrap();
    program(&url, names.each_ref().map(String::as_str)).unwrap();
    Some(ExitCode::SUCCESS)
}

fn open(url: &str) -> Result<Client> {
    client_of(block_on(tenure::store::open(url))?)
}

fn client_of(store: Arc<dyn Store>) -> Result<Client> {
    Client::builder(store).ttl(LONGEST_TTL).watchdog_interval(ms(1_000)).op_timeout(PATIENCE).build()
}

/// Waits for two renewals. The first may have been sent before the call.
fn wait_for_renewals(guard: &Guard) {
    for _ in 0..2 {
        let mut left = guard.remaining();
        testkit::eventually("the hold is renewed", || std::mem::replace(&mut left, guard.remaining()) < left);
    }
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
    let (guard, other) = (block_on(client.lock(name))?, block_on(client.lock(broken))?);
    block_on(client.break_lock(broken))?;
    // The loss writes a warning to the log.
    testkit::eventually("the broken lock is lost", || !other.is_held());
    wait_for_renewals(&guard);
    block_on(guard.release())
}

fn drop_at_exit(url: &str, [name, ..]: [&str; 3]) -> Result<()> {
    let _guard = block_on(open(url)?.lock(name))?;
    Ok(())
}

fn forking(url: &str, [held, wanted, own]: [&str; 3]) -> Result<()> {
    // The store of `client` may be busy at the fork, and a new client over a busy store can hang. `docs/limits.md` states that limit.
    let idle_store = block_on(tenure::store::open(url))?;
    // A ring opens as soon as one member has connected. This waits for the others.
    block_on(idle_store.ping())?;
    let client = open(url)?;
    let guard = block_on(client.lock(held))?;
    let (mut from_child, mut to_parent) = pipe().unwrap();
    if let Fork::Child = fork().unwrap() {
        use_inherited(client, guard, idle_store.clone(), wanted);
        if url.starts_with("sqlite:") {
            let error = open(url).expect_err("the parent has the file open");
            assert!(
                error.kind() == ErrorKind::Unsupported && error.to_string().contains("only after the fork"),
                "{error}"
            );
        }
        let client = open(&url.replace("locks.db", "of-the-child.db"))?;
        let guard = block_on(client.lock(own))?;
        wait_for_renewals(&guard);
        assert_eq!(block_on(client.info(own))?.holders[0].pid, Some(std::process::id()));
        let id = guard.id();
        block_on(guard.release())?;
        let wrapped = client_of(Arc::new(Reopened { inherited: idle_store, own: client.store().clone() }))?;
        block_on(block_on(wrapped.lock(own))?.release())?;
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

fn use_inherited(client: Client, guard: Guard, idle_store: Arc<dyn Store>, name: &str) {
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
    if idle_store.capabilities().kind != "memory" {
        fails(block_on(client_of(idle_store).unwrap().lock(name).timeout(PATIENCE)).map(drop));
    }
    drop(guard);
    block_on(client.close());
}

/// A program's own wrapper that opens its store again in the child. It still takes its description from the inherited store.
#[derive(Debug)]
struct Reopened {
    inherited: Arc<dyn Store>,
    own: Arc<dyn Store>,
}

#[async_trait]
impl Store for Reopened {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        self.own.apply(key, op).await
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        self.own.read(key).await
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        self.own.scan().await
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        self.own.watch(key, id)
    }

    fn capabilities(&self) -> Capabilities {
        self.inherited.capabilities()
    }

    fn properties(&self) -> Option<Properties> {
        self.inherited.properties()
    }
}

fn many_clients(url: &str, [name, ..]: [&str; 3]) -> Result<()> {
    const CLIENTS: usize = 24;
    for _ in 0..CLIENTS {
        // The process ends while its locks are held.
        std::mem::forget(block_on(open(url)?.read(name))?);
    }
    if let Ok(threads) = std::fs::read_dir("/proc/self/task") {
        // A thread that has read a file or looked up a host ends by itself.
        let names = threads.flatten().flat_map(|thread| std::fs::read_to_string(thread.path().join("comm")));
        let threads = names.filter(|name| name.trim() != "tenure-lookup").count();
        // The main one, that of `block_on`, tenure's own, and that of a SQLite file.
        assert!(threads <= 4, "{CLIENTS} clients have {threads} threads");
    }
    Ok(())
}
