//! The steps of a transaction, and hooks before and after each of them.

use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use tenure::{Fence, Result};
use tenure_transactions::journal::{Entry, Journal, Keep, Written};
use tenure_transactions::participant::Participant;
use tenure_transactions::participant::{Ack, Branch, Share, Site, Vote};

/// The calls of a transaction that commits, in order. Those in one line happen at the same time.
#[rustfmt::skip]
pub const CALLS: [&str; 9] = [
    "begin",
    "prepare-redis", "prepare-postgres",
    "decide",
    "commit-redis", "commit-postgres",
    "done",
    "forget-redis", "forget-postgres",
];

/// All points: before and after each call.
#[rustfmt::skip]
pub const ALL: [&str; 18] = [
    "before begin", "after begin",
    "before prepare-redis", "after prepare-redis", "before prepare-postgres", "after prepare-postgres",
    "before decide", "after decide",
    "before commit-redis", "after commit-redis", "before commit-postgres", "after commit-postgres",
    "before done", "after done",
    "before forget-redis", "after forget-redis", "before forget-postgres", "after forget-postgres",
];

/// Whether a transaction that stops at this point is committed.
pub fn is_decided(point: &str) -> bool {
    let (when, call) = point.split_once(' ').unwrap();
    let place = CALLS.iter().position(|name| *name == call).unwrap();
    place > 3 || (place == 3 && when == "after")
}

/// What happens to a call.
pub enum Act {
    Continue,
    /// It is delayed, and its sender gets no reply.
    Delay,
}

/// Reacts to the points of a transaction.
#[async_trait]
pub trait Hook: Debug + Send + Sync + 'static {
    async fn before(&self, call: &str) -> Act;
    async fn after(&self, call: &str);
    /// Takes a delayed call.
    fn delay(&self, call: BoxFuture<'static, ()>);
}

/// A journal or a participant with a hook.
#[derive(Clone, Debug)]
pub struct Hooked<T> {
    pub inner: T,
    pub hook: Arc<dyn Hook>,
}

impl<T: Clone + Send + Sync + 'static> Hooked<T> {
    async fn call<R, F>(&self, name: &str, call: impl FnOnce(T) -> F + Send) -> R
    where
        F: Future<Output = R> + Send + 'static,
        R: Send + 'static,
    {
        match self.hook.before(name).await {
            Act::Continue => {}
            Act::Delay => {
                let call = call(self.inner.clone());
                self.hook.delay(Box::pin(async move { drop(call.await) }));
                return std::future::pending().await;
            }
        }
        let answer = call(self.inner.clone()).await;
        self.hook.after(name).await;
        answer
    }
}

#[async_trait]
impl<J: Journal + Clone> Journal for Hooked<J> {
    async fn load(&self, id: &str) -> Result<Option<Entry>> {
        self.inner.load(id).await
    }

    async fn write(&self, id: &str, expected: Option<u64>, value: &[u8], keep: Keep) -> Result<Written> {
        let record: serde_json::Value = serde_json::from_slice(value).unwrap();
        let name = match (record.get("decision"), record["done"].as_bool().unwrap()) {
            (None, _) => "begin",
            (_, false) => "decide",
            (_, true) => "done",
        };
        let (id, value) = (id.to_owned(), value.to_vec());
        self.call(name, move |inner| async move { inner.write(&id, expected, &value, keep).await }).await
    }

    async fn forget(&self, id: &str, expected: u64) -> Result<bool> {
        self.inner.forget(id, expected).await
    }

    async fn list(&self) -> Result<Vec<Entry>> {
        self.inner.list().await
    }

    async fn unsettled(&self) -> Result<Vec<Entry>> {
        self.inner.unsettled().await
    }

    async fn require_durable(&self) -> Result<()> {
        self.inner.require_durable().await
    }

    fn location(&self) -> String {
        self.inner.location()
    }
}

#[async_trait]
impl<P: Participant + Clone> Participant for Hooked<P> {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn location(&self) -> String {
        self.inner.location()
    }

    async fn learn_fence(&self, lock: &str, fence: Fence) -> Result<()> {
        self.inner.learn_fence(lock, fence).await
    }

    async fn prepare(&self, branch: &Branch, work: &[u8]) -> Result<Vote> {
        let (branch, work) = (branch.clone(), work.to_vec());
        let name = format!("prepare-{}", self.name());
        self.call(&name, move |inner| async move { inner.prepare(&branch, &work).await }).await
    }

    async fn commit(&self, branch: &Branch) -> Result<Ack> {
        let (branch, name) = (branch.clone(), format!("commit-{}", self.name()));
        self.call(&name, move |inner| async move { inner.commit(&branch).await }).await
    }

    async fn rollback(&self, branch: &Branch) -> Result<Ack> {
        let (branch, name) = (branch.clone(), format!("rollback-{}", self.name()));
        self.call(&name, move |inner| async move { inner.rollback(&branch).await }).await
    }

    async fn forget(&self, branch: &Branch) -> Result<()> {
        let (branch, name) = (branch.clone(), format!("forget-{}", self.name()));
        self.call(&name, move |inner| async move { inner.forget(&branch).await }).await
    }

    async fn list(&self, lock: Option<&str>) -> Result<Vec<Share>> {
        self.inner.list(lock).await
    }

    async fn site(&self) -> Result<Site> {
        self.inner.site().await
    }
}
