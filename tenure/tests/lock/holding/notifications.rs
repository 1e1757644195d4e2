//! Clients that share a store each get their notifications.

use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use tenure::internals::Env;
use tenure::record::{Op, Reply, RequestId};
use tenure::store::{Capabilities, HoldListener, Memory, Snapshot, Store, Watch};
use tenure::{Client, Key, Loss, Result};

use crate::common::{Fault, two_clients};

/// A store on which a second client is built while the first one is being built, as another thread could do.
#[derive(Debug)]
struct Interleaved(Memory);

#[async_trait]
impl Store for Interleaved {
    fn listen(&self, listener: Weak<dyn HoldListener>) -> bool {
        let has_notifications = self.0.listen(listener);
        Client::builder(Arc::new(self.0.clone())).build().unwrap();
        has_notifications
    }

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
        self.0.capabilities()
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_was_built_at_the_same_time_as_another_learns_of_a_break_at_once() {
    let env = Env::simulated(7);
    let store = Memory::with_env(env.clone());
    let holder = Client::builder(Arc::new(Interleaved(store.clone()))).env(env.clone()).build().unwrap();
    let operator = Client::builder(Arc::new(store)).env(env).build().unwrap();
    let guard = holder.lock("a").ttl(Duration::from_secs(60)).await.unwrap();

    operator.break_lock("a").await.unwrap();

    let before_the_next_renewal = Duration::from_secs(1);
    assert_eq!(tokio::time::timeout(before_the_next_renewal, guard.lost()).await, Ok(Loss::Gone));
}

#[tokio::test(start_paused = true)]
async fn a_break_without_a_reply_ends_its_clients_hold_and_frees_the_lock() {
    for fault in [Fault::LoseReply, Fault::Hang] {
        let (ours, theirs, store) = two_clients();
        store.mute();
        let guard = ours.owner("admin").lock("a").await.unwrap();
        store.fault(fault);
        ours.break_lock("a").await.unwrap_err();
        assert!(!guard.is_held(), "{fault:?}");

        store.fault(Fault::None);
        let _rival =
            theirs.lock("a").timeout(Duration::from_secs(10)).await.expect("it is free long before its ttl ends");
    }
}
