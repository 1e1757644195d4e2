//! A task of a process. It acquires locks with any of the client's methods, writes to the protected resource, renews, re-enters and
//! releases. It checks each result at once.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure::{Client, Error, ErrorKind, Guard, Lock, Loss, Result};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::history::{History, log};
use crate::hold_view::HoldView;
use crate::lock::{Method, Requester};
use crate::network::Network;
use crate::scenario::{Kind, Options, Process, Scenario, Weather};
use crate::store::name_of_lock;

/// How late the timers of a paused clock may be.
pub(crate) const TICKS: Duration = Duration::from_millis(3);

pub(crate) struct Task {
    pub(crate) scenario: Arc<Scenario>,
    pub(crate) network: Network,
    pub(crate) history: Arc<History>,
    /// The clients of all processes.
    pub(crate) clients: Arc<[Client]>,
    pub(crate) process: usize,
    pub(crate) task: usize,
    pub(crate) rng: StdRng,
}

/// How a task acquires a lock.
#[derive(Clone, Copy, Debug)]
pub(crate) enum How {
    Try,
    Wait,
    /// Waits, but lets this time pass after each of the first polls.
    PollLate(Duration),
    /// With a timeout.
    Within(Duration),
    /// Cancels the wait after some time, or after some polls.
    DropAfter(Duration),
    DropAtPoll(u32),
    DropTryAtPoll(u32),
}

impl How {
    pub(crate) fn is_try(self) -> bool {
        matches!(self, Self::Try | Self::DropTryAtPoll(_))
    }

    /// Returns `None` if the acquisition was cancelled.
    pub(crate) async fn run<T>(self, mut taking: BoxFuture<'_, T>) -> Option<T> {
        match self {
            Self::DropAfter(time) => timeout(time, taking).await.ok(),
            Self::DropAtPoll(polls) | Self::DropTryAtPoll(polls) => poll_times(polls, taking).await,
            Self::PollLate(time) => {
                for _ in 0..2 {
                    match futures_util::poll!(&mut taking) {
                        Poll::Ready(output) => return Some(output),
                        Poll::Pending => sleep(time).await,
                    }
                }
                Some(taking.await)
            }
            Self::Try | Self::Wait | Self::Within(_) => Some(taking.await),
        }
    }
}

impl Task {
    pub(crate) fn new(
        network: &Network,
        history: &Arc<History>,
        scenario: &Arc<Scenario>,
        clients: &Arc<[Client]>,
        at: (usize, usize),
    ) -> Self {
        let (process, task) = at;
        let rng = StdRng::seed_from_u64(scenario.seed ^ ((process as u64 + 1) << 40) ^ ((task as u64 + 1) << 50));
        let (network, history, scenario) = (network.clone(), history.clone(), scenario.clone());
        Self { scenario, network, history, clients: clients.clone(), process, task, rng }
    }

    pub(crate) async fn run(mut self) {
        let Some(owner) = self.scenario.processes[self.process].tasks.get(self.task).copied() else { return };
        let rounds = self.scenario.processes[self.process].rounds;
        for round in 0..=rounds {
            // One more round when the storm has no effects any more. Then all promises of good weather hold again.
            if self.history.has_failed() || (round == rounds && self.scenario.weather < Weather::Storm) {
                return;
            }
            if round == rounds {
                self.history.storm_over().await;
            }
            let lock = self.rng.random_range(0..self.scenario.locks.len());
            let options = self.scenario.locks[lock].clone();
            match self.scenario.beat {
                Some(beat) => sleep_until(self.history.start + (round + 1) * beat).await,
                None => sleep(self.some(options.hold)).await,
            }
            let who = self.requester(lock, &options, owner);
            let Process { several, leases, .. } = self.scenario.processes[self.process];
            match self.rng.random_range(0..100) {
                n if n < several => self.several(owner).await,
                n if n < several + leases => self.lease(&options, who).await,
                _ => self.round(&options, who, 0).await,
            }
        }
    }

    pub(crate) fn requester(&mut self, lock: usize, options: &Options, owner: Option<u8>) -> Requester {
        let limit = options.kind.limit();
        let permits = match options.kind {
            Kind::Mutex => limit,
            Kind::ReadWrite => [1, 1, limit][self.rng.random_range(0..3)],
            Kind::Semaphore(_) => self.rng.random_range(1..=limit),
        };
        let (process, task) = (self.process, self.task);
        Requester { lock, process, task, owner, permits, limit, waits: false, method: Method::Lock }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.clients[self.process]
    }

    pub(crate) fn lock(&self, options: &Options, who: &Requester) -> Lock {
        let locks = match who.owner {
            Some(owner) => self.client().owner(format!("owner {owner}")),
            None => self.client().clone(),
        };
        let name = name_of_lock(who.lock);
        let builder = match options.kind {
            Kind::Mutex => locks.lock(name),
            Kind::ReadWrite if who.permits == 1 => locks.read(name),
            Kind::ReadWrite => locks.write(name),
            Kind::Semaphore(limit) => locks.semaphore(name, limit).permits(who.permits),
        };
        let builder = builder.ttl(options.ttl).queue_ttl(options.queue_ttl).op_timeout(options.op_timeout).meta("");
        let builder = builder.watchdog(options.watchdog).local_queue(options.local_queue).keep_for(options.keep_for);
        // A hold that ends before the other locks are acquired would keep `lock_all` from ever succeeding.
        let max_hold = options.max_hold.filter(|_| who.method != Method::LockAll);
        let builder = if let Some(max) = max_hold { builder.max_hold(max) } else { builder };
        let builder = if let Some((times, gap)) = options.retry {
            builder.retry(move || std::iter::repeat_n(gap, times))
        } else {
            builder
        };
        let builder = if who.owner.is_some() { builder.reentrant(options.max) } else { builder };
        let interval = options.interval.filter(|_| options.watchdog);
        let builder = if let Some(interval) = interval { builder.watchdog_interval(interval) } else { builder };
        let has_fallback = self.scenario.processes[self.process].has_fallback && who.method != Method::Lease;
        let builder = if has_fallback { self.with_fallback(builder, *who) } else { builder };
        builder.build().expect("the options are valid")
    }

    /// A random time up to `most`.
    pub(crate) fn some(&mut self, most: Duration) -> Duration {
        Duration::from_millis(self.rng.random_range(0..=most.as_millis() as u64))
    }

    pub(crate) fn how(&mut self, options: &Options) -> How {
        if let Some(how) = self.scenario.processes[self.process].always {
            return how;
        }
        if self.rng.random_range(0..100) < self.scenario.processes[self.process].cancels {
            return match self.rng.random_range(0..3) {
                0 => How::DropAfter(self.some(2 * options.hold)),
                1 => How::DropAtPoll(self.rng.random_range(0..12)),
                _ => How::DropTryAtPoll(self.rng.random_range(0..6)),
            };
        }
        match self.rng.random_range(0..10) {
            0..2 => How::Try,
            2..4 => How::Within(self.some(4 * options.hold)),
            4..7 if self.scenario.polls_late && !self.network.is_clear() => {
                How::PollLate(self.some(options.ttl * 3 / 2))
            }
            _ => How::Wait,
        }
    }

    async fn round(&mut self, options: &Options, who: Requester, depth: u32) {
        let lock = self.lock(options, &who);
        let how = self.how(options);
        let Some(guard) = self.acquire(&lock, options, who, how).await else { return };
        self.hold(options, who, &guard, depth).await;
        let guard = Arc::into_inner(guard).expect("the history has only weak references");
        self.release(who, guard).await;
    }

    fn reenter<'a>(&'a mut self, options: &'a Options, who: Requester, depth: u32) -> BoxFuture<'a, ()> {
        Box::pin(self.round(options, who, depth))
    }

    async fn acquire(&mut self, lock: &Lock, options: &Options, who: Requester, how: How) -> Option<Arc<Guard>> {
        let waits = !how.is_try();
        log!(
            self.history,
            "p{} t{} requests {} permits of lock {}: {how:?}",
            self.process,
            self.task,
            who.permits,
            who.lock
        );
        self.network.running(self.process).await;
        let pending = self.history.request(Requester { waits, ..who });
        let start = Instant::now();
        let taking: BoxFuture<'_, _> = match how {
            _ if how.is_try() => Box::pin(lock.try_lock()),
            How::Within(time) => Box::pin(async move { lock.lock().timeout(time).await.map(Some) }),
            _ => Box::pin(async move { lock.lock().await.map(Some) }),
        };
        let error = match self.call(&[who], how, taking).await {
            Some(Ok(Some(guard))) => {
                let guard = Arc::new(guard);
                pending.granted(HoldView::One(Arc::downgrade(&guard)), guard.fence());
                self.network.check_deadline(who.lock, &guard);
                return Some(guard);
            }
            outcome => outcome.and_then(Result::err),
        };
        drop(pending);
        self.not_granted(how, options, start, error);
        None
    }

    /// Checks that a request without a grant ended in time, and with an expected error.
    pub(crate) fn not_granted(&self, how: How, options: &Options, start: Instant, error: Option<Error>) {
        if let Some(error) = error {
            self.check_error(&error, how, options);
        }
        log!(self.history, "p{} t{} gave up", self.process, self.task);
        let most = match how {
            How::Within(time) => time,
            // It asks twice if another process may only keep the lock.
            How::Try if !options.keep_for.is_zero() => 2 * options.op_timeout + Duration::from_millis(2),
            How::Try => options.op_timeout,
            _ => return,
        };
        let took = start.elapsed();
        // A quorum uses several timers one after the other.
        let ticks = TICKS * self.scenario.nodes as u32;
        self.history
            .check(took <= most + ticks || self.scenario.has_pause(), || format!("{how:?} took {took:?} of {most:?}"));
    }

    /// Checks that the call can have such an error. The judge looks for its cause.
    fn check_error(&self, error: &Error, how: How, options: &Options) {
        log!(self.history, "p{} t{} got an error: {error}", self.process, self.task);
        let kind = error.kind();
        let expected = match kind {
            ErrorKind::Timeout => {
                matches!(how, How::Within(_)) || (options.retry.is_some() && !matches!(how, How::Try))
            }
            ErrorKind::Deadlock | ErrorKind::ReentryLimit => true,
            // The lock was broken before the client learned of its grant.
            ErrorKind::Lost if self.scenario.has_break() => true,
            // One hold of `try_lock_all` has expired before the last grant.
            ErrorKind::Lost => how.is_try() && self.scenario.locks.len() > 1 && self.scenario.weather >= Weather::Storm,
            ErrorKind::NoReply | ErrorKind::Unavailable => true,
            _ => false,
        };
        self.history.check(expected, || format!("{how:?} ended with {kind:?}: {error}"));
    }

    pub(crate) async fn hold(&mut self, options: &Options, who: Requester, guard: &Arc<Guard>, depth: u32) {
        let time = self.some(options.hold);
        let (begin, end) = (Instant::now(), Instant::now() + time);
        loop {
            let overdue = options.max_hold.is_some_and(|max| begin.elapsed() > max) && guard.is_held();
            self.history.check(!overdue, || format!("held for {:?}, longer than max_hold", begin.elapsed()));
            self.write(who, guard).await;
            let step = self.some(time / 3 + Duration::from_millis(2)).min(end - Instant::now());
            tokio::select! {
                biased;
                loss = guard.lost() => {
                    self.history.check(!guard.is_held(), || format!("reported as lost ({loss}), and still valid"));
                    log!(self.history, "p{} t{} lost it: {loss}", self.process, self.task);
                    // A hold that is passed on with a short `max_hold` may end before its first renewal.
                    let is_long = options.max_hold.is_none_or(|max| max > 20 * self.scenario.trip() + 10 * TICKS);
                    let is_certain = is_long && options.watchdog && who.method == Method::Lock && self.scenario.keeps_holds();
                    let right = loss == Loss::MaxHold || !is_certain || self.scenario.has_break();
                    self.history.check(right, || format!("a hold that is renewed was lost, although the store answers: {loss}"));
                    self.history.lost(who.lock);
                    self.write(who, guard).await;
                    return;
                }
                () = sleep(step) => {}
            }
            if !guard.is_held() {
                let reported = timeout(TICKS, guard.lost()).await.is_ok();
                self.history.check(reported, || "a hold was lost, and `lost` did not report it".to_owned());
                self.history.lost(who.lock);
                return;
            }
            if Instant::now() >= end {
                return;
            }
            match self.rng.random_range(0..8) {
                0 => self.refresh(guard).await,
                1 if who.owner.is_some() && depth < 2 => {
                    let again = self.requester(who.lock, options, who.owner);
                    self.reenter(options, again, depth + 1).await;
                }
                _ => {}
            }
        }
    }

    /// Writes to the resource if the lock is held. There may be a pause between the check and the write.
    pub(crate) async fn write(&mut self, who: Requester, guard: &Guard) {
        if guard.is_held() {
            self.network.running(self.process).await;
            if !self.network.is_clear() && self.rng.random_bool(0.1) {
                let time = self.some(2 * self.scenario.locks[who.lock].ttl);
                sleep(time).await;
            }
            self.history.write(who.lock, guard.fence());
        }
    }

    async fn refresh(&mut self, guard: &Guard) {
        let outcome = guard.refresh().await;
        let held = guard.is_held();
        let right = match &outcome {
            Ok(()) => held,
            Err(error) if error.is_lost() => !held,
            Err(error) => error.is_transient() && self.scenario.weather >= Weather::Storm,
        };
        self.history.check(right, || format!("a refresh said {outcome:?}, and is_held said {held}"));
    }

    pub(crate) async fn release(&mut self, who: Requester, guard: Guard) {
        let calm = self.scenario.weather < Weather::Storm;
        let certain = calm && !self.scenario.has_break() && guard.remaining() > 2 * self.scenario.trip();
        let way = self.rng.random_range(0..4);
        log!(self.history, "p{} t{} releases lock {}: {way}", self.process, self.task, who.lock);
        let outcome: Option<Result<()>> = match way {
            0 => {
                drop(guard);
                None
            }
            1 => poll_times(self.rng.random_range(0..5), guard.release()).await,
            _ => Some(guard.release().await),
        };
        self.note_release(who);
        self.history.released(who.lock);
        self.network.check_later(who.lock);
        match outcome {
            None | Some(Ok(())) => {}
            Some(Err(error)) if error.is_lost() => {
                self.history.check(!certain, || "the store did not know a hold that was released".to_owned());
            }
            Some(Err(error)) => {
                self.history.check(error.is_transient() && !calm, || format!("a release ended with {error:?}"));
            }
        }
    }
}

/// Polls `future` up to `k` times, and then drops it.
pub(crate) async fn poll_times<F: Future>(k: u32, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    for _ in 0..k {
        let polled = std::future::poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await;
        match polled {
            Poll::Ready(output) => return Some(output),
            Poll::Pending => sleep(Duration::from_millis(1)).await,
        }
    }
    None
}
