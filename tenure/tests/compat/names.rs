//! Programs that were written for the first release.

#![allow(deprecated)]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use tenure::proto::{Grant, Inbox, Micros};
use tenure::sink::{Channel, Log};
use tenure::store::{Atomic, Hub, Loaded, Memory, Quorum, Register, Ring, Store, Traits};
use tenure::{Acquiring, ErrorKind, Event, Key, Locks, LocksBuilder, Loss, Result, What, blocking};

const SECOND: Duration = Duration::from_secs(1);

/// Only the server's address and the assertion differ from its README.
#[tokio::test]
async fn the_program_of_the_first_readme_runs() -> tenure::Result<()> {
    let server = testkit::Redis::start();
    let locks = tenure::open(&server.url()).await?;
    let lock = locks.mutex("invoice-42").ttl(Duration::from_secs(30)).build()?;

    let guard = lock.lock().timeout(Duration::from_secs(5)).await?;
    guard.protect(pay(42, guard.fence())).await?;
    guard.release().await?;
    assert!(!lock.is_locked().await?);
    Ok(())
}

async fn pay(invoice: u64, fence: tenure::Fence) {
    println!("paying {invoice} under {fence}");
}

#[tokio::test]
async fn old_options_and_sinks_take_effect() -> Result<()> {
    let [(one, first), (other, second)] = [(); 2].map(|()| Channel::bounded(16));
    let builder: LocksBuilder = Locks::builder(tenure::open_store("memory:").await?);
    let builder = builder.sink(one).sink(|_: &Event| panic!("a faulty sink")).sink(Log).sink(other);
    let locks = builder.local_hand_off(false).fence_memory(SECOND).build()?;
    let mut events = locks.events();
    let acquiring: Acquiring = locks.owner("me").mutex("a").build()?.lock();
    let guard = acquiring.await?;
    assert_eq!((&*guard.info().owner, guard.info().fence), ("me", guard.fence()));
    assert!(matches!(events.recv_counting(&mut 0).await.unwrap().kind, What::Acquired { .. }));
    for sink in [first, second] {
        testkit::eventually("each sink gets it", || {
            sink.try_next().is_some_and(|event| event.kind.name() == "acquired")
        });
    }
    assert!(locks.mutex("a").backoff(|| [SECOND / 100].into_iter()).await.unwrap_err().is_timeout());
    assert!(locks.mutex("a").patience(Duration::ZERO).build().unwrap_err().to_string().contains("queue_ttl"));
    Ok(())
}

#[test]
fn the_blocking_api_locks_leases_and_commits() -> Result<()> {
    let server = testkit::Redis::start();
    let locks = blocking::open(&server.url())?;
    let lock = locks.lock(|locks| locks.mutex("a"))?;
    let mut lease = locks.resume(lock.lease(60 * SECOND, None)?.ticket().clone())?;
    lease.refresh()?;
    assert!(lock.try_lock()?.is_none());
    assert!(lease.release()?);

    let mut transaction = lock.begin_transaction(|begin| begin.timeout(30 * SECOND).outcome_memory(60 * SECOND))?;
    transaction.set("paid", "yes");
    let id = transaction.id().clone();
    transaction.commit()?;
    assert!(locks.resolve(&id)?);

    let (guard, (report, losses)) = (lock.lock(Some(30 * SECOND))?, std::sync::mpsc::channel());
    assert!(id.until() < guard.fence().get() + 120_000_000, "the outcome is kept for a minute, not an hour");
    guard.on_lost(move |loss| report.send(loss).unwrap());
    server.command(&["FLUSHALL"]);
    assert!(guard.refresh().unwrap_err().is_lost());
    assert_eq!(losses.recv_timeout(30 * SECOND), Ok(Loss::Gone));
    assert!(!guard.release()?);
    Ok(())
}

#[tokio::test]
async fn a_ring_spreads_locks_by_weight() -> Result<()> {
    let node = || Arc::new(Memory::new()) as Arc<dyn Store>;
    let ring = Ring::builder().node("a", 1, node()).node("b", 9, node()).token_memory(SECOND).build()?;
    let heavy = (0..200).filter(|n| ring.homes(&Key::new(n.to_string()).unwrap()) == ["b"]).count();
    assert!((160..200).contains(&heavy), "{heavy}");
    Locks::new(ring).mutex("a").await?.release().await
}

#[tokio::test(start_paused = true)]
async fn members_are_added_replaced_and_removed() -> Result<()> {
    let env = tenure::internals::Env::simulated(0);
    let builder = Quorum::builder().env(env.clone()).longest_ttl(SECOND).token_memory(SECOND).view_lease(SECOND);
    let node = move || Arc::new(Memory::with_env(env.clone())) as Arc<dyn Store>;
    let quorum = builder.node("a", node()).node("b", node()).opener(move |_| std::future::ready(Ok(node()))).build()?;
    quorum.add("c").await?;
    quorum.replace("b", "d").await?;
    quorum.remove("a").await?;
    assert_eq!(quorum.add("c").await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(quorum.remove("a").await.unwrap_err().kind(), ErrorKind::Invalid);
    let mut members = quorum.members().await?.members;
    members.sort();
    assert_eq!(members, ["c", "d"]);
    Ok(())
}

#[derive(Debug)]
struct Map(Mutex<BTreeMap<Key, (u64, Vec<u8>)>>, Hub);

#[async_trait]
impl Register for Map {
    async fn load(&self, key: &Key) -> Result<Loaded> {
        let (version, value) = self.0.lock().unwrap().get(key).cloned().unzip();
        // Lets another request come in between.
        tokio::task::yield_now().await;
        Ok(Loaded {
            value,
            version: version.unwrap_or(0),
            now: std::time::UNIX_EPOCH.elapsed().unwrap().as_micros() as Micros,
        })
    }

    async fn swap(&self, key: &Key, version: u64, value: Vec<u8>, _expires: Micros) -> Result<bool> {
        let mut map = self.0.lock().unwrap();
        let is_same = map.get(key).map_or(0, |entry| entry.0) == version;
        map.extend(is_same.then(|| (key.clone(), (version + 1, value))));
        Ok(is_same)
    }

    async fn keys(&self) -> Result<Vec<Key>> {
        Ok(self.0.lock().unwrap().keys().cloned().collect())
    }

    fn inbox(&self) -> Inbox {
        Inbox::from("")
    }

    fn hub(&self) -> &Hub {
        &self.1
    }

    fn push(&self, grant: &Grant) {
        self.1.deliver(grant);
    }

    async fn ping(&self) -> Result<()> {
        Ok(())
    }

    fn traits(&self) -> Traits {
        let (queue, fence, push, durable, transaction, stale_reads) = (true, true, false, false, false, false);
        Traits { kind: "map", queue, fence, push, durable, transaction, stale_reads, kept_since: 0, members: 0 }
    }
}

#[tokio::test]
async fn a_register_is_a_store() -> Result<()> {
    let locks = Locks::new(Atomic::new(Map(Mutex::default(), Hub::new())));
    let lock = locks.mutex("a").local_hand_off(false).build()?;
    let (one, other) = tokio::try_join!(lock.try_lock(), lock.try_lock())?;
    let guard = one.xor(other).expect("one of them gets it");
    let fence = guard.fence();
    assert_eq!(locks.list().await?[0].holders[0].fence, Some(fence));
    guard.release().await?;
    assert!(lock.lock().await?.fence() > fence);
    Ok(())
}
