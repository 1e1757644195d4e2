//! Tasks that acquire all locks with `lock_all`, and release them together or one by one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use rand::RngExt;
use tenure::{Guards, Lock, Result};
use tokio::time::{Instant, sleep, timeout};

use crate::history::log;
use crate::hold_view::HoldView;
use crate::lock::{Method, Requester};
use crate::scenario::{Options, Weather};
use crate::task::{How, TICKS, Task, poll_times};

impl Task {
    pub(crate) async fn several(&mut self, owner: Option<u8>) {
        let options = self.longest();
        let how = self.how(&options);
        let mut order: Vec<usize> = (0..self.scenario.locks.len()).collect();
        if self.rng.random() {
            order.reverse();
        }
        let mut all = Vec::new();
        for lock in order {
            let options = self.scenario.locks[lock].clone();
            let who = Requester { method: Method::LockAll, ..self.requester(lock, &options, owner) };
            all.push((who, self.lock(&options, &who)));
        }
        let (all, locks): (Vec<_>, Vec<_>) = all.into_iter().unzip();
        let Some(guards) = self.acquire_all(&all, &locks, &options, how).await else { return };
        self.hold_all(&all, &guards, &options).await;
        let guards = Arc::into_inner(guards).expect("the history has only weak references");
        self.release_all(&all, guards).await;
    }

    /// The time limits that apply to all locks together.
    fn longest(&self) -> Options {
        let scenario = &self.scenario;
        let retry = scenario.locks.iter().find_map(|lock| lock.retry);
        let (hold, op_timeout) = (scenario.longest(|lock| lock.hold), scenario.longest(|lock| lock.op_timeout));
        let keep_for = scenario.longest(|lock| lock.keep_for);
        Options { hold, op_timeout, keep_for, retry, ..scenario.locks[0].clone() }
    }

    async fn acquire_all(&self, all: &[Requester], locks: &[Lock], options: &Options, how: How) -> Option<Arc<Guards>> {
        log!(self.history, "p{} t{} requests all locks, {} first: {how:?}", self.process, self.task, all[0].lock);
        self.network.running(self.process).await;
        let pending: Vec<_> = all.iter().map(|who| self.history.request(*who)).collect();
        let (client, start) = (self.client().clone(), Instant::now());
        let taking: BoxFuture<'_, Result<Option<Guards>>> = match how {
            _ if how.is_try() => Box::pin(async move { client.try_lock_all(locks).await }),
            How::Within(time) => Box::pin(async move { client.lock_all(locks).timeout(time).await.map(Some) }),
            _ => Box::pin(async move { client.lock_all(locks).await.map(Some) }),
        };
        let error = match self.call(all, how, taking).await {
            Some(Ok(Some(guards))) => {
                let guards = Arc::new(guards);
                for (n, pending) in pending.into_iter().enumerate() {
                    let its_own = guards[n].name() == locks[n].name();
                    self.history.check(its_own, || "guards are not in the order of the list".to_owned());
                    pending.granted(HoldView::OneOf(Arc::downgrade(&guards), n), guards[n].fence());
                }
                return Some(guards);
            }
            outcome => outcome.and_then(Result::err),
        };
        drop(pending);
        self.not_granted(how, options, start, error);
        None
    }

    async fn hold_all(&mut self, all: &[Requester], guards: &Arc<Guards>, options: &Options) {
        let time = self.some(options.hold);
        let end = Instant::now() + time;
        loop {
            for (who, guard) in all.iter().zip(guards.iter()) {
                self.write(*who, guard).await;
            }
            let step = self.some(time / 3 + Duration::from_millis(2)).min(end - Instant::now());
            let reported = timeout(step, guards.lost()).await.is_ok();
            let over: Vec<_> = (0..all.len()).filter(|n| !guards[*n].is_held()).collect();
            let known = reported || over.is_empty() || timeout(TICKS, guards.lost()).await.is_ok();
            self.history.check(known, || "one of several holds was lost, and `lost` did not report it".to_owned());
            self.history
                .check(!reported || !over.is_empty(), || "`lost` reported a lost hold, and all are valid".to_owned());
            over.iter().for_each(|n| self.history.lost(all[*n].lock));
            if !over.is_empty() || Instant::now() >= end {
                return;
            }
        }
    }

    async fn release_all(&mut self, all: &[Requester], guards: Guards) {
        let calm = self.scenario.weather < Weather::Storm;
        let certain = calm
            && !self.scenario.has_break()
            && guards.iter().all(|guard| guard.remaining() > 2 * self.scenario.trip());
        let way = self.rng.random_range(0..5);
        log!(self.history, "p{} t{} releases all locks: {way}", self.process, self.task);
        let outcome = match way {
            0 => {
                drop(guards);
                None
            }
            1 => poll_times(self.rng.random_range(0..5), guards.release()).await,
            2 => {
                for (who, guard) in all.iter().zip(guards.into_vec()) {
                    sleep(self.some(Duration::from_millis(5))).await;
                    self.release(*who, guard).await;
                }
                return;
            }
            _ => Some(guards.release().await),
        };
        for who in all {
            self.note_release(*who);
            self.history.released(who.lock);
        }
        match outcome {
            None | Some(Ok(())) => {}
            Some(Err(error)) if error.is_lost() => {
                self.history
                    .check(!certain, || "the store did not know one of several holds that were released".to_owned());
            }
            Some(Err(error)) => {
                let expected = error.is_transient() && !calm;
                self.history.check(expected, || format!("a release of several ended with {error:?}"));
            }
        }
    }
}
