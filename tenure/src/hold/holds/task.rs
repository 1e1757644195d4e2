//! The renewal task of a client. It sleeps until something in the schedule is due, and then sends it.
//!
//! ```text
//!   schedule                     each time something is due
//!   12.1 s  renew a              ┌─ renew: first suspect holds, then by deadline ─┐
//!   12.1 s  renew b        ───▶  │  repeat releases                               │ ──▶ for each node, in batches
//!   12.3 s  c has expired        └─ end holds whose time has passed               ┘
//! ```
//!
//! Nothing is spawned for a single hold. The task starts with the first hold, and ends when the client and all guards
//! are gone and everything is released. It runs on tenure's own thread, unless the store needs the caller's runtime.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::schedule::{Kind, Work};
use super::{BATCH, Holds, releasing, renewing};
use crate::base::env::NEVER;
use crate::base::health::Estimate;
use crate::hold::hold::SharedHold;
use crate::hold::state::Event;
use crate::telemetry::span;

/// The pause after a panic, which may come again at once.
const AFTER_PANIC: Duration = Duration::from_millis(100);
/// For how long a retry that has failed keeps its room at most. A dead node refuses at once, so the retries of its holds would
/// take all the time of the thread, and holds at other nodes would be lost.
const AFTER_FAILED_RETRY: Duration = Duration::from_secs(1);

/// A store, a tracing subscriber or a metrics recorder of the program may panic here. The holds are renewed anyway.
pub(super) async fn run(holds: Arc<Holds>) {
    let env = &holds.store.env;
    while AssertUnwindSafe(send_what_is_due(&holds)).catch_unwind().await.is_err() {
        env.sleep(AFTER_PANIC).await;
        holds.schedule().resume(env.now());
    }
}

async fn send_what_is_due(holds: &Arc<Holds>) {
    let store = &holds.store;
    let mut under_way: FuturesUnordered<BoxFuture<'_, ()>> = FuturesUnordered::new();
    loop {
        let over = holds.schedule().take_due(store.env.now(), |key| store.inner.node_of(key));
        over.iter().for_each(|hold| _ = holds.handle(hold, Event::TimePassed));
        let (work, estimate) = (holds.schedule().next_work(store.properties.load.renewals), store.health.estimate());
        let behind = holds.schedule().behind(store.env.now());
        behind.into_iter().for_each(|node| store.pause_requests(node, 2 * estimate.silence));
        for Work { node, retries, renewals, mut releases } in work {
            for (kind, due) in [(Kind::Retries, retries), (Kind::Renewals, renewals)] {
                for batch in renewing::batches(due, estimate, store.env.now()) {
                    under_way.push(Box::pin(Slot { holds, node, kind, size: batch.len() }.renew(batch, estimate)));
                }
            }
            while !releases.is_empty() {
                let batch: Vec<_> = releases.drain(..releases.len().min(BATCH)).collect();
                let mut slot = Slot { holds, node, kind: Kind::Releases, size: batch.len() };
                let span = span::releases(batch.iter().map(|release| release.after.clone()));
                let release = span.around(releasing::send(holds, batch));
                under_way.push(Box::pin(async move { slot.run(release, estimate.silence).await }));
            }
        }
        let Some(wakes_at) = holds.schedule().plan_sleep(under_way.is_empty(), store.env.now()) else { return };
        tokio::select! {
            biased;
            Some(()) = under_way.next() => {}
            () = holds.wake.notified() => {}
            () = store.env.sleep_until(wakes_at), if wakes_at < NEVER => {}
        }
    }
}

/// Limits the operations that are under way at one node. A batch no longer counts when it ends, or when the node has
/// sent no reply for some time: operations that hang must not keep others from being sent.
struct Slot<'a> {
    holds: &'a Arc<Holds>,
    node: usize,
    kind: Kind,
    size: usize,
}

impl Slot<'_> {
    async fn renew(mut self, batch: Vec<Arc<SharedHold>>, estimate: Estimate) {
        let pause = batch.iter().map(|hold| hold.terms.ttl / 10).fold(AFTER_FAILED_RETRY, Duration::min);
        let span = span::renewals(batch.iter().map(|hold| hold.span()));
        let renewed = self.run(span.around(renewing::send(self.holds, batch, estimate)), estimate.silence).await;
        if renewed.is_err() && self.kind == Kind::Retries && self.size > 0 {
            self.holds.store.env.sleep(pause).await;
        }
    }

    async fn run<T>(&mut self, batch: impl Future<Output = T>, silence: Duration) -> T {
        let (holds, env) = (self.holds, &self.holds.store.env);
        let (mut batch, sent) = (pin!(batch), env.now());
        loop {
            let left = (holds.schedule().heard_at(self.node).max(sent) + silence) - env.now();
            if left.is_zero() {
                break;
            }
            if let Some(result) = env.timeout(left, &mut batch).await {
                return result;
            }
        }
        holds.schedule().make_room(self.node, self.kind, std::mem::take(&mut self.size), None);
        holds.wake.notify_one();
        batch.await
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.holds.schedule().make_room(self.node, self.kind, self.size, Some(self.holds.store.env.now()));
    }
}
