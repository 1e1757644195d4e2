//! Tasks with leases. They renew a lease or resume it in another process. Then they release it, let it expire, or make it a guard.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use rand::RngExt;
use tenure::{Fence, Lease, Result, Ticket};
use tokio::time::{Instant, sleep};

use crate::history::log;
use crate::hold_view::{HoldView, LeaseDeadline};
use crate::lock::{Method, Requester};
use crate::scenario::{Fault, Options, Weather};
use crate::task::{How, TICKS, Task};

struct Leased {
    lease: Lease,
    deadline: Arc<LeaseDeadline>,
    who: Requester,
    call: u64,
    fence: Fence,
}

impl Task {
    pub(crate) async fn lease(&mut self, options: &Options, who: Requester) {
        let who = Requester { method: Method::Lease, ..who };
        let Some(leased) = self.acquire_lease(options, who).await else { return };
        // The store may keep the lease for longer than its deadline here.
        self.history.unseen(who.lock, 1);
        self.use_lease(options, who, leased).await;
        self.history.unseen(who.lock, -1);
        self.history.released(who.lock);
    }

    async fn use_lease(&mut self, options: &Options, who: Requester, mut leased: Leased) {
        for _ in 0..self.rng.random_range(0..4) {
            if !leased.deadline.remaining().is_zero() {
                self.network.running(self.process).await;
            }
            if !leased.deadline.remaining().is_zero() {
                self.history.write(who.lock, leased.fence);
            }
            sleep(self.some(options.hold / 2)).await;
            let done = match self.rng.random_bool(0.5) {
                true => self.refresh_lease(leased).await,
                false => self.pass_on(leased).await,
            };
            let Some(next) = done else { return };
            leased = next;
        }
        self.end_lease(options, leased).await;
    }

    async fn acquire_lease(&mut self, options: &Options, who: Requester) -> Option<Leased> {
        let (lock, how) = (self.lock(options, &who), self.how(options));
        let time = options.ttl.mul_f64(self.rng.random_range(0.5..1.0));
        log!(self.history, "p{} t{} requests a lease of lock {}: {how:?}", self.process, self.task, who.lock);
        self.network.running(self.process).await;
        let (pending, start) = (self.history.request(Requester { waits: !how.is_try(), ..who }), Instant::now());
        let taking: BoxFuture<'_, Result<Option<Lease>>> = match how {
            _ if how.is_try() => Box::pin(lock.try_lease(time)),
            How::Within(most) => Box::pin(async move { lock.lease(time).timeout(most).await.map(Some) }),
            _ => Box::pin(async move { lock.lease(time).await.map(Some) }),
        };
        let error = match self.call(&[who], how, taking).await {
            Some(Ok(Some(lease))) => {
                let (deadline, fence) = (Arc::new(LeaseDeadline::of(&lease)), lease.fence());
                self.history.check(lease.remaining() <= time, || "a lease is longer than requested".to_owned());
                let least = time.mul_f64(0.99).saturating_sub(2 * self.scenario.trip() + 3 * TICKS);
                let is_long = self.is_rough() || lease.remaining() >= least;
                self.history.check(is_long, || format!("a lease of {time:?} lasts {:?}", lease.remaining()));
                self.history.state().leased[self.process] += 1;
                let call = pending.granted(HoldView::Lease(Arc::downgrade(&deadline)), fence);
                return Some(Leased { lease, deadline, who, call, fence });
            }
            outcome => outcome.and_then(Result::err),
        };
        drop(pending);
        self.not_granted(how, options, start, error);
        None
    }

    async fn refresh_lease(&mut self, mut leased: Leased) -> Option<Leased> {
        let outcome = leased.lease.refresh().await;
        self.handle_answer(leased, outcome.map(|()| None))
    }

    /// Another process resumes the lease from its ticket.
    async fn pass_on(&mut self, leased: Leased) -> Option<Leased> {
        let text = leased.lease.ticket().encode();
        let there = self.clients[self.rng.random_range(0..self.clients.len())].clone();
        let ticket = Ticket::decode(&text).expect("a valid ticket");
        let outcome = there.resume(ticket).await;
        self.handle_answer(leased, outcome.map(Some))
    }

    /// Handles the answer to a renewal or a resumption.
    fn handle_answer(&self, mut leased: Leased, answer: Result<Option<Lease>>) -> Option<Leased> {
        match answer {
            Ok(lease) => {
                leased.lease = lease.unwrap_or(leased.lease);
                let same = leased.lease.fence() == leased.fence;
                self.history.check(same, || "the fence of a lease changed".to_owned());
                leased.deadline.renew(&leased.lease);
                self.history.continued(leased.who.lock, leased.call, HoldView::Lease(Arc::downgrade(&leased.deadline)));
                Some(leased)
            }
            Err(error) if error.is_transient() => {
                self.history.check(self.is_rough(), || format!("a lease could not be renewed: {error}"));
                Some(leased)
            }
            Err(error) => {
                self.check_is_lost(&leased.deadline, &error);
                self.history.expired(leased.who.lock);
                None
            }
        }
    }

    fn is_rough(&self) -> bool {
        self.scenario.weather >= Weather::Storm
    }

    /// The store says that the lease is gone. That is wrong before its deadline.
    fn check_is_lost(&self, deadline: &LeaseDeadline, error: &tenure::Error) {
        log!(self.history, "p{} t{} lost its lease: {error}", self.process, self.task);
        // If a node loses its data before all nodes have the lease, the lease can end early, and so it can if the lock is broken.
        // Overlaps are checked elsewhere.
        let ends_leases = |(_, event): &(_, Fault)| matches!(event, Fault::Forget { .. } | Fault::Break { .. });
        let may_end_early = self.scenario.events.iter().any(ends_leases);
        let certain = !deadline.remaining().is_zero() && self.scenario.weather < Weather::Disaster && !may_end_early;
        let expected = if error.is_lost() { !certain } else { self.is_rough() };
        self.history.check(expected, || format!("a lease was lost before its deadline: {error}"));
        deadline.end();
    }

    /// Checks that the ticket of a released lease is refused.
    async fn check_is_void(&self, ticket: Ticket) {
        if self.is_rough() {
            return;
        }
        let resumed = self.client().resume(ticket).await.map(|lease| lease.remaining());
        let void = resumed.as_ref().is_err_and(tenure::Error::is_lost);
        self.history.check(void, || format!("the ticket of a released lease gave {resumed:?}"));
    }

    /// Waits until the lease has expired in the store.
    async fn expire(&mut self, left: Duration, who: Requester) {
        let Options { ttl, queue_ttl, .. } = self.scenario.locks[who.lock];
        // The grant of a queued request lasts at least as long as its queue entry.
        sleep(left + queue_ttl + ttl / 25 + 2 * self.scenario.trip() + Duration::from_millis(5)).await;
        self.history.expired(who.lock);
    }

    async fn end_lease(&mut self, options: &Options, leased: Leased) {
        let Leased { mut lease, deadline, who, call, .. } = leased;
        let way = self.rng.random_range(0..4);
        log!(self.history, "p{} t{} ends its lease of lock {}: {way}", self.process, self.task, who.lock);
        match way {
            // Dropping a lease does not release it.
            0 => {
                drop(lease);
                self.expire(deadline.remaining(), who).await;
            }
            1 if !lease.remaining().is_zero() => {
                let guard = Arc::new(lease.into_guard());
                self.note_guard(who, &guard);
                self.history.continued(who.lock, call, HoldView::One(Arc::downgrade(&guard)));
                let options = Options { max_hold: None, ..options.clone() };
                self.hold(&options, who, &guard, 2).await;
                let guard = Arc::into_inner(guard).expect("the history has only weak references");
                self.release(who, guard).await;
            }
            _ => {
                let certain =
                    !self.is_rough() && !self.scenario.has_break() && lease.remaining() > 2 * self.scenario.trip();
                let left = deadline.remaining();
                drop(deadline);
                let has_run_out = !lease.is_held();
                // The lease may be in any process by now.
                let losses = || self.clients.iter().map(|client| client.metrics().lost).sum::<u64>();
                let losses_before = losses();
                match lease.release().await {
                    Err(error) if !error.is_lost() => {
                        let expected = error.is_transient() && self.is_rough();
                        self.history.check(expected, || format!("the release of a lease ended with {error:?}"));
                        self.expire(left, who).await;
                    }
                    released => {
                        let is_counted = released.is_ok() || !has_run_out || losses() > losses_before;
                        self.history
                            .check(is_counted, || "a lease that had run out was not counted as lost".to_owned());
                        let known = released.is_ok() || !certain;
                        self.history.check(known, || "the store did not know a lease that was released".to_owned());
                        self.history.released(who.lock);
                        self.check_is_void(lease.ticket().clone()).await;
                    }
                }
            }
        }
    }
}
