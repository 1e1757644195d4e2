//! A store from another crate says how the client is to treat it.

use async_trait::async_trait;
use tenure::internals::Env;
use tenure::record::{Op, Reply, RequestId};
use tenure::store::{Capabilities, Properties, Snapshot, Store, Watch};
use tenure::{Client, Key, Result};

use crate::common::{Chaos, ms};

#[derive(Debug)]
struct Own(Chaos, &'static str, Option<Properties>);

#[async_trait]
impl Store for Own {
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
        let store = Chaos::new(env.clone());
        let client =
            || Client::builder(std::sync::Arc::new(Own(store.clone(), kind, properties))).env(env.clone()).build();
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
