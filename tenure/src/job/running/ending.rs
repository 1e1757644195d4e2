//! How a program's work learns that it should end: through an operator's stop, or through its process's shutdown.
//!
//! The work may block the job's task and poll its [`Run`](super::run::Run), so neither may depend on that task.

use std::future::{pending, poll_fn};
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::task::coop::unconstrained;

use super::listener::{Heard, StopListener, StopOrder};
use crate::base::env::{Env, NEVER};
use crate::base::sync::Mutex;
use crate::client::client::Client;

/// The task that listens for a stop during one attempt. Dropping this ends the task.
pub(super) struct Listening {
    pub(super) order: watch::Receiver<Option<StopOrder>>,
    /// The task ends when this is dropped.
    keep_listening: oneshot::Sender<()>,
    /// `None` once it has ended.
    task: Option<JoinHandle<()>>,
}

impl Listening {
    /// Listens where the client renews its locks, which is usually on tenure's own thread.
    pub(super) fn start(client: &Client, listener: StopListener) -> Self {
        let (order_sender, order) = watch::channel(None);
        let (keep_listening, work_ended) = oneshot::channel();
        let store = &client.core.store;
        let env = store.env.clone();
        let task = store.executor().spawn(async move {
            tokio::select! {
                biased;
                _ = work_ended => {}
                () = listen_until_grace_is_over(&env, listener, &order_sender) => {}
            }
        });
        Self { order, keep_listening, task }
    }

    /// Completes when the grace period of a stop is over. This is cancel safe.
    pub(super) async fn until_grace_is_over(&mut self) {
        let Some(task) = &mut self.task else { return pending().await };
        let ended = task.await;
        self.task = None;
        // The task's runtime has shut down, which is no reason to cancel the work.
        if ended.is_err() {
            pending::<()>().await;
        }
    }

    /// Waits until the task has ended. Call this before recording the result, which a later acceptance would overwrite.
    pub(super) async fn finish(self) {
        drop(self.keep_listening);
        if let Some(task) = self.task {
            let _ = task.await;
        }
    }
}

async fn listen_until_grace_is_over(env: &Env, mut listener: StopListener, sender: &watch::Sender<Option<StopOrder>>) {
    let mut over_at = NEVER;
    loop {
        let heard = tokio::select! {
            biased;
            () = env.sleep_until(over_at), if over_at != NEVER => return,
            heard = listener.next() => heard,
        };
        if let Heard::Stop(order) = heard {
            over_at = over_at.min(env.now() + order.grace);
            sender.send_replace(Some(order));
        }
    }
}

/// The program's request to stop following the schedule, or to close the client.
#[derive(Clone, Debug)]
pub(super) struct Shutdown {
    client: Client,
    requested: Shared<BoxFuture<'static, ()>>,
    /// Held while `requested` is polled. It would report `Pending` to a second thread, even if it's about to complete.
    polling: Arc<Mutex<()>>,
}

impl Shutdown {
    pub(super) fn new(client: &Client, requested: BoxFuture<'static, ()>) -> Self {
        Self { client: client.clone(), requested: requested.shared(), polling: Arc::default() }
    }

    pub(super) fn is_requested(&self) -> bool {
        // Work that has used up its task's budget would otherwise never see the request.
        unconstrained(self.until_requested()).now_or_never().is_some()
    }

    pub(super) async fn until_requested(&self) {
        let mut requested = self.requested.clone();
        poll_fn(|context| {
            let _only_poller = self.polling.lock();
            requested.poll_unpin(context)
        })
        .await;
    }

    /// Like [`is_requested`](Self::is_requested), but closing the client counts too.
    pub(super) fn has_begun(&self) -> bool {
        self.is_requested() || self.client.core.check_open().is_err()
    }

    pub(super) async fn until_begun(&self) {
        tokio::select! {
            biased;
            () = self.until_requested() => {}
            () = self.client.core.closed() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_request_is_seen_by_a_task_that_has_used_up_its_budget() {
        let client = crate::open("memory:").await.unwrap();
        let (request, requested) = oneshot::channel();
        let shutdown = Shutdown::new(&client, requested.map(drop).boxed());
        request.send(()).unwrap();
        while tokio::task::coop::consume_budget().now_or_never().is_some() {}
        assert!(shutdown.is_requested());
    }

    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "the poll itself must take long")]
    async fn a_request_is_seen_while_another_thread_is_noticing_it() {
        let client = crate::open("memory:").await.unwrap();
        let (is_polled, was_polled) = mpsc::channel();
        let slow_to_poll = async move {
            is_polled.send(()).unwrap();
            thread::sleep(Duration::from_millis(100));
        };
        let shutdown = Shutdown::new(&client, slow_to_poll.boxed());
        thread::scope(|scope| {
            scope.spawn(|| shutdown.is_requested());
            was_polled.recv().unwrap();
            assert!(shutdown.is_requested());
        });
    }
}
