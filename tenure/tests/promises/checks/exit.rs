//! The end of a process. It waits up to a second for releases, and meanwhile its other threads go on working.
//!
//! Exit hooks run in the reverse order of their registration. So the programs here put hooks of their own around tenure's.

use std::future::pending;
use std::sync::{Arc, Barrier, OnceLock};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures_util::future::join_all;
use futures_util::poll;
use shutdown_hooks::add_shutdown_hook;
use tenure::store::{Op, Release, Reply, Store};
use tenure::{Client, Error, ErrorKind, Fallback, Guard, Key, Result, block_on};
use testkit::child::Role;
use tokio::sync::{Semaphore, watch};

use crate::world::{World, builder, ms};
use crate::wrapper::{Intercept, Wrapper};

/// The process waits for this long if nothing ends the wait.
const WHOLE_WAIT: Duration = ms(990);
const SHORT_TTL: Duration = ms(400);

/// What has happened in a process before it exits, and whether it then waits for a release that gets no answer.
const SITUATIONS: [(&str, bool); 14] = [
    ("holds with far deadlines", true),
    ("short holds that were released", true),
    ("a release in the background that comes second", true),
    ("a lost guard", false),
    ("a release that finds the lock lost", false),
    ("a lost lease", false),
    ("an expired lease that was dropped", false),
    ("a guard near its deadline", false),
    ("a dropped guard near its deadline", false),
    ("a guard near its deadline that was passed on to nobody", false),
    ("a guard near its deadline that was kept", false),
    ("a guard near its deadline whose release is awaited", false),
    ("a lease near its deadline", false),
    ("a dropped lease near its deadline", false),
];

pub(crate) async fn exit_waits_neither_after_a_loss_nor_beyond_a_deadline(world: &World) -> Result<()> {
    for (situation, waits) in SITUATIONS {
        let waited = run_child(world, "exit_wait", situation).await;
        assert_eq!(waited, waits.to_string(), "whether the process waits after {situation}");
    }
    Ok(())
}

pub(crate) async fn nothing_is_granted_once_the_process_exits(world: &World) -> Result<()> {
    assert_eq!(run_child(world, "exit_grants", "-").await, "[]", "these were granted, or refused too early");
    Ok(())
}

/// Returns the child's result.
async fn run_child(world: &World, role: &str, situation: &str) -> String {
    let names = [world.name(), world.name(), world.name()].join(" ");
    let mut process = Role::new(role).arg(world.deployment.url()).arg(names).arg(situation).start();
    while process.is_running() {
        tokio::time::sleep(ms(10)).await;
    }
    assert!(process.wait().success(), "{role} has failed after {situation}; its errors are printed above");
    process.hear("result: ").expect("the child prints its result")
}

/// Runs the program of a child, if it is one of this file.
pub(crate) fn child(role: &str, args: &[String]) -> Option<Result<()>> {
    let [url, names, situation] = args else { return None };
    let names: [&str; 3] = names.split(' ').collect::<Vec<_>>().try_into().unwrap();
    match role {
        "exit_wait" => Some(exit_wait(url, names, situation)),
        "exit_grants" => Some(exit_grants(url, names)),
        _ => None,
    }
}

fn open(url: &str, intercept: impl Intercept) -> Result<Client> {
    let store = block_on(tenure::store::open(url))?;
    builder(Arc::new(Wrapper { store, intercept })).build()
}

/// Releases never reach the store.
#[derive(Debug)]
struct SilentReleases;

#[async_trait]
impl Intercept for SilentReleases {
    async fn apply(&self, store: &dyn Store, key: &Key, op: &Op) -> Result<Reply> {
        if matches!(op, Op::Release(_)) { pending().await } else { store.apply(key, op).await }
    }
}

fn exit_wait(url: &str, [unreleased, name, other]: [&str; 3], situation: &str) -> Result<()> {
    static BEGUN: OnceLock<Instant> = OnceLock::new();
    extern "C" fn before() {
        BEGUN.set(Instant::now()).unwrap();
    }
    extern "C" fn after() {
        println!("result: {}", BEGUN.get().unwrap().elapsed() >= WHOLE_WAIT);
    }
    add_shutdown_hook(after);
    let silent = open(url, SilentReleases)?;
    drop(block_on(silent.lock(unreleased))?);
    add_shutdown_hook(before);
    let client = builder(block_on(tenure::store::open(url))?).build()?;
    block_on(arrange(situation, &client, &silent, [name, other]))
}

/// Guards and leases that are forgotten here are alive when the process exits.
async fn arrange(situation: &str, client: &Client, silent: &Client, [name, other]: [&str; 2]) -> Result<()> {
    let lock = client.lock(name).build()?;
    match situation {
        "holds with far deadlines" => {
            std::mem::forget(lock.lock().await?);
            std::mem::forget(client.lock(other).build()?.lease(ms(30_000)).await?);
        }
        "short holds that were released" => {
            let ttl = ms(5_000);
            let mut lease = client.lock(other).build()?.lease(ttl).await?;
            lease.release().await?;
            drop(client.lock(name).ttl(ttl).await?);
            client.close().await;
            tokio::time::sleep(ttl).await;
        }
        "a lost guard" => {
            let guard = lock.lock().await?;
            client.break_lock(name).await?;
            assert!(guard.refresh().await.unwrap_err().is_lost());
        }
        "a release that finds the lock lost" => {
            let guard = released_unnoticed(client, name).await?;
            assert!(guard.release().await.unwrap_err().is_lost());
        }
        "a release in the background that comes second" => {
            drop(released_unnoticed(client, name).await?);
            client.close().await;
        }
        "a lost lease" => {
            let mut lease = lock.lease(ms(30_000)).await?;
            client.resume(lease.ticket().clone()).await?.release().await?;
            assert!(lease.refresh().await.unwrap_err().is_lost());
        }
        "an expired lease that was dropped" => {
            let _lease = short_lease(client, name).await?;
            tokio::time::sleep(SHORT_TTL).await;
        }
        "a guard near its deadline" => std::mem::forget(client.lock(name).ttl(SHORT_TTL).watchdog(false).await?),
        "a dropped guard near its deadline" => drop(silent.lock(name).ttl(SHORT_TTL).await?),
        "a guard near its deadline that was passed on to nobody" => {
            let lock = silent.lock(name).ttl(SHORT_TTL).build()?;
            let guard = lock.lock().await?;
            let mut waiter = lock.lock().into_future();
            let _ = poll!(&mut waiter);
            drop(guard);
        }
        "a guard near its deadline that was kept" => {
            drop(silent.lock(name).ttl(SHORT_TTL).keep_for(SHORT_TTL / 2).await?)
        }
        "a guard near its deadline whose release is awaited" => {
            let mut release = Box::pin(silent.lock(name).ttl(SHORT_TTL).await?.release());
            let _ = poll!(&mut release);
            std::mem::forget(release);
        }
        "a dropped lease near its deadline" => drop(short_lease(client, name).await?),
        "a lease near its deadline" => std::mem::forget(short_lease(client, name).await?),
        _ => panic!("there is no situation {situation:?}"),
    }
    Ok(())
}

/// A guard whose hold the store no longer has. Unlike a break, this sends no notification.
async fn released_unnoticed(client: &Client, name: &str) -> Result<Guard> {
    let guard = client.lock(name).await?;
    let release = Release { id: guard.id(), tombstone: Duration::ZERO, fence: 0 };
    client.store().apply(&Key::new(name)?, &Op::Release(release)).await?;
    Ok(guard)
}

/// On a busy machine, so short a lease may end before it is returned.
async fn short_lease(client: &Client, name: &str) -> Result<tenure::Lease> {
    crate::world::patiently(async || client.lock(name).build()?.lease(SHORT_TTL).await).await
}

/// The store answers, but the replies wait until `is_open`.
#[derive(Debug)]
struct LateReplies {
    /// Gets a permit for each reply that waits.
    waiting: Arc<Semaphore>,
    is_open: watch::Receiver<bool>,
}

#[async_trait]
impl Intercept for LateReplies {
    async fn apply(&self, store: &dyn Store, key: &Key, op: &Op) -> Result<Reply> {
        let reply = store.apply(key, op).await;
        self.waiting.add_permits(1);
        self.is_open.clone().wait_for(|is_open| *is_open).await.unwrap();
        reply
    }
}

/// Every operation fails, so that a fallback handler is asked.
#[derive(Debug)]
struct Down;

#[async_trait]
impl Intercept for Down {
    async fn apply(&self, _: &dyn Store, _: &Key, _: &Op) -> Result<Reply> {
        Err(Error::new(ErrorKind::Unavailable, "it is down"))
    }
}

/// Begins each kind of acquisition before the process exits, and lets it end afterwards.
fn exit_grants(url: &str, [shared, owned, leased]: [&str; 3]) -> Result<()> {
    /// The exiting thread meets the other one twice: after tenure's hook, and when the result is printed.
    static MEETING: Barrier = Barrier::new(2);
    extern "C" fn after() {
        MEETING.wait();
        MEETING.wait();
    }
    add_shutdown_hook(after);
    let client = builder(block_on(tenure::store::open(url))?).build()?;
    // The first guard that is dropped registers tenure's hook.
    drop(block_on(client.read(shared))?);
    let owner = client.owner("me");
    std::mem::forget(block_on(owner.lock(owned))?);
    let ticket = block_on(client.lock(leased).build()?.lease(ms(30_000)))?.ticket().clone();

    let (open_gate, is_open) = watch::channel(false);
    let waiting = Arc::new(Semaphore::new(0));
    let late = open(url, LateReplies { waiting: waiting.clone(), is_open: is_open.clone() })?;
    let handler_waits = waiting.clone();
    let without_lock = open(url, Down)?.lock(shared).fallback(move |_, _| {
        handler_waits.add_permits(1);
        let mut is_open = is_open.clone();
        async move { Ok(is_open.wait_for(|is_open| *is_open).await.map(|_| Fallback::Unlocked)?) }
    });
    let read = late.read(shared).local_queue(false).build()?;
    let (for_try, for_lease) = (read.clone(), read.clone());
    let under_way = block_on(async {
        let tasks = [
            ("a wait", tokio::spawn(async move { read.lock().await.map(drop) })),
            ("a try", tokio::spawn(async move { for_try.try_lock().await.map(drop) })),
            ("a lease", tokio::spawn(async move { for_lease.lease(ms(30_000)).await.map(drop) })),
            ("a resumed lease", tokio::spawn(async move { late.resume(ticket).await.map(drop) })),
            ("a fallback", tokio::spawn(async move { without_lock.try_lock().await.map(drop) })),
        ];
        waiting.acquire_many(tasks.len() as u32).await.unwrap().forget();
        tasks
    });

    let (free, again) = (client.read(shared), owner.lock(owned));
    std::thread::spawn(move || {
        MEETING.wait();
        let begun = Instant::now();
        open_gate.send_replace(true);
        // The error must not come while the process usually still waits.
        let is_right = |result: Result<()>| {
            result.is_err_and(|error| error.kind() == ErrorKind::Closed) && begun.elapsed() > WHOLE_WAIT
        };
        let mut results = block_on(async {
            let new = [("a new wait", free), ("an owner's second guard", again)];
            let new = new.map(|(what, lock)| (what, tokio::spawn(async move { lock.await.map(drop) })));
            let tasks = under_way.into_iter().chain(new);
            join_all(tasks.map(async |(what, task)| (what, is_right(task.await.unwrap())))).await
        });
        results.retain(|(_, is_right)| !is_right);
        println!("result: {results:?}");
        MEETING.wait();
    });
    Ok(())
}
