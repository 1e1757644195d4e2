//! The part of `tenure cron` that follows one job, with a closure in the place of its processes.

#![allow(dead_code, reason = "each test program uses a part of it")]

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tenure::internals::job::{
    Attempt, AttemptEnd, Beginning, Launch, Launcher, Mode, Notice, Order, Plan, Slot, begin, follow,
};
use tenure::{Client, Guard, Result};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

pub(crate) struct Daemon {
    launch: Box<dyn Fn(Slot) -> BoxFuture<'static, Launch> + Send + Sync>,
    notify: Box<dyn Fn(Notice) + Send + Sync>,
    /// What is left of `--parallel`.
    pub(crate) room: Arc<Semaphore>,
}

impl Daemon {
    pub(crate) fn new<F>(launch: impl Fn(Slot) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Launch> + Send + 'static,
    {
        Self {
            launch: Box::new(move |slot| launch(slot).boxed()),
            notify: Box::new(drop),
            room: Arc::new(Semaphore::new(1)),
        }
    }

    /// A daemon whose runs of the job `name` succeed at once.
    pub(crate) fn succeeding(client: &Client, name: &str) -> Self {
        let lock = client.lock(name).local_queue(false).build().unwrap();
        Self::new(move |slot| {
            let lock = lock.clone();
            async move { run_process(&lock, slot, async |_| None).await }
        })
    }

    pub(crate) fn with_notices(self, notify: impl Fn(Notice) + Send + Sync + 'static) -> Self {
        Self { notify: Box::new(notify), ..self }
    }

    pub(crate) fn follow(self, plan: Plan) -> BoxFuture<'static, ()> {
        self.obey(Order::new(Arc::new(plan)))
    }

    pub(crate) fn obey(self, order: Order) -> BoxFuture<'static, ()> {
        let (orders, receiver) = watch::channel(Some(order));
        self.obey_all(receiver).map(move |()| drop(orders)).boxed()
    }

    pub(crate) fn obey_all(self, orders: watch::Receiver<Option<Order>>) -> BoxFuture<'static, ()> {
        async move { follow(orders, &self).await.expect("a daemon never gives up") }.boxed()
    }
}

impl Launcher for Daemon {
    const MODE: Mode = Mode::Daemon;
    type Turn = OwnedSemaphorePermit;

    async fn wait_for_turn(&self, _: &Slot) -> Result<Self::Turn> {
        Ok(self.room.clone().acquire_owned().await.unwrap())
    }

    async fn launch(&self, slot: Slot, _permit: Self::Turn) -> Launch {
        (self.launch)(slot).await
    }

    fn notify(&self, notice: Notice) {
        (self.notify)(notice);
    }
}

/// Takes the steps of a daemon's process. `work` gets the attempt's number, and returns the cause of its failure.
pub(crate) async fn run_process<F>(lock: &tenure::Lock, mut slot: Slot, work: impl FnOnce(u32) -> F) -> Launch
where
    F: Future<Output = Option<&'static str>>,
{
    let guard = match lock.try_lock().await {
        Ok(Some(guard)) => guard,
        Ok(None) => return Launch::Overtaken,
        Err(error) => return Launch::StoreFailed(error),
    };
    let launch = match begin_if_due(&mut slot, &guard).await {
        Ok(Some(mut attempt)) => {
            let error = work(attempt.number()).await;
            let _ = attempt.record_end(&error.map(AttemptEnd::failure).unwrap_or_default()).await;
            if error.is_some() { Launch::Failed } else { Launch::Succeeded }
        }
        Ok(None) => Launch::Overtaken,
        Err(error) => Launch::StoreFailed(error),
    };
    let _ = guard.release().await;
    launch
}

pub(crate) async fn begin_if_due(slot: &mut Slot, guard: &Guard) -> Result<Option<Box<Attempt>>> {
    Ok(match begin(slot, guard).await? {
        Beginning::Begun(attempt) => Some(attempt),
        Beginning::Skipped(_) | Beginning::Delayed(_) => None,
    })
}
