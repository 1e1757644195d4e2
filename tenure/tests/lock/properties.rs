//! A store from another crate says how the client is to treat it.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use async_trait::async_trait;
use tenure::internals::Env;
use tenure::record::{Op, Reply, RequestId};
use tenure::store::{Capabilities, Memory, NoteStore, Properties, Snapshot, Store, Watch};
use tenure::{Client, Key, Result};

use crate::common::{FaultyStore, ms};

#[derive(Debug)]
struct Own<S>(S, &'static str, Option<Properties>);

#[async_trait]
impl<S: Store> Store for Own<S> {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        self.0.apply(key, op).await
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        self.0.read(key).await
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        self.0.scan().await
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        self.0.watch(key, id)
    }

    fn note_store(&self) -> Option<&dyn NoteStore> {
        self.0.note_store()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { notifications: false, ..Capabilities::new(self.1) }
    }

    fn properties(&self) -> Option<Properties> {
        self.2
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_follows_the_properties_of_its_store_or_else_those_of_its_kind() -> Result<()> {
    let slow = Properties::new().poll(ms(500), ms(2_000)).queue_ttl(ms(20_000));
    for (kind, properties, pause, queue_ttl) in
        [("own", Some(slow), 2_000, 20_000), ("own", None, 100, 3_000), ("kubernetes", None, 1_000, 15_000)]
    {
        let env = Env::simulated(1);
        let store = FaultyStore::new(env.clone());
        let client = || Client::builder(Arc::new(Own(store.clone(), kind, properties))).env(env.clone()).build();
        let _guard = client()?.lock("a").ttl(ms(600_000)).await?;
        let waiter = tokio::spawn(client()?.lock("a").into_future());
        tokio::time::sleep(ms(30_000)).await;
        let sends = store.take_sends();
        let [.., before, last] = &sends[..] else { panic!("{sends:?}") };
        assert!((last.at - before.at).abs_diff(ms(pause)) <= ms(1), "{before:?} {last:?}");
        assert!(matches!(&last.ops[0], Op::Acquire(op) if op.queue_ttl == ms(queue_ttl)), "{last:?}");
        waiter.abort();
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_job_follows_its_machine_if_the_store_has_no_wall_clock() -> Result<()> {
    for has_one in [true, false] {
        let (server, machine) = (Env::simulated(1), Env::simulated(2));
        machine.skew(24 * 3600 * 1_000_000);
        let store = Own(Memory::with_env(server.clone()), "own", Some(Properties::new().wall_clock(has_one)));
        let job = Client::builder(Arc::new(store)).env(machine.clone()).build()?.job("a").every(ms(1_000));
        job.run_until(tokio::time::sleep(ms(3_000)), async |_| Ok(())).await?;
        let started = job.info().await?.unwrap().last_run.unwrap().started.duration_since(UNIX_EPOCH).unwrap();
        let now = if has_one { server.wall() } else { machine.wall() };
        assert!(started.abs_diff(ms(now / 1_000)) <= ms(3_000), "{has_one}: {started:?}, {now}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_lock_passes_from_task_to_task_only_as_often_as_its_store_allows() -> Result<()> {
    for (passes, grants) in [(0, 6), (2, 2)] {
        let env = Env::simulated(1);
        let store = FaultyStore::new(env.clone());
        let own = Own(store.clone(), "own", Some(Properties::new().max_passes(passes)));
        let lock = Client::builder(Arc::new(own)).env(env).build()?.lock("a").keep_for(ms(1_000)).build()?;
        for _ in 0..6 {
            let guard = lock.lock().await?;
            tokio::time::sleep(ms(5)).await;
            guard.release().await?;
        }
        assert_eq!(store.acquires(), grants);
    }
    Ok(())
}

#[tokio::test]
async fn a_store_that_allows_our_thread_gets_renewals_while_the_runtime_is_blocked() -> Result<()> {
    let store = FaultyStore::new(Env::system());
    let client = Client::new(Own(store.clone(), "own", Some(Properties::new().own_thread(true))));
    let guard = client.lock("a").ttl(ms(60_000)).watchdog_interval(ms(600)).await?;
    testkit::eventually("it is renewed", || store.take_sends().iter().any(|send| send.is_renewal()));
    guard.release().await
}
