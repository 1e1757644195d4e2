//! The life of an acquisition, from the call to the hold.
//!
//! 1. An owner that already holds the lock shares its hold, and so does a crowd of readers.
//! 2. Tasks of this process queue for each other. The task before may pass its hold on, and then the store is not asked.
//! 3. A task at the front asks the store. The store grants the lock, or queues the request.
//! 4. After a notification, or after some time, the task asks again.

use std::sync::Arc;
use std::time::Duration;

use crate::acquire::ClientCore;
use crate::acquire::held_lock::HeldLock;
use crate::acquire::local_queue::{Outage, Place, Stage, Turn};
use crate::acquire::request::{Queueing, Request, RetryTimes};
use crate::acquire::store_request::{Answer, IfBusy, StoreRequest};
use crate::base::env::Moment;
use crate::base::error::{Error, ErrorKind, Result};
use crate::hold::hold::{Granted, Hold, NEVER};
use crate::telemetry::event::EventKind;
use crate::telemetry::metrics::Gauge;
use crate::telemetry::span::LockSpan;

/// How long a task waits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Patience {
    pub(crate) give_up: Moment,
    /// The longest outage of the store that it waits through.
    pub(crate) outage: Option<Duration>,
}

/// An outage that lasts for so long is reported.
pub(crate) const LONG_OUTAGE: Duration = Duration::from_secs(10);
/// How long a process may take to release a lock that it only keeps.
const KEPT_PAUSE: Duration = Duration::from_millis(2);

pub(crate) struct Acquisition<'a> {
    client: &'a Arc<ClientCore>,
    request: &'a Arc<Request>,
    begun: Moment,
    /// When the clock was read last.
    now: Moment,
    /// Its place in the queue of this process.
    place: Option<Place>,
    /// Its request to the store, once it has one.
    asking: Option<Box<StoreRequest>>,
    /// How the store has failed it since its last answer.
    outage: Option<Arc<Outage>>,
    /// The store has answered that the lock is busy.
    was_busy: bool,
    reported: Reported,
    pub(crate) span: LockSpan,
}

/// What events and metrics know of an acquisition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reported {
    Nothing,
    Waiting,
    Over,
}

impl<'a> Acquisition<'a> {
    pub(crate) fn new(client: &'a Arc<ClientCore>, request: &'a Arc<Request>) -> Self {
        let now = client.store.env.now();
        let span = LockSpan::begin(request.key(), request.terms.permits, client.store.kind);
        Self {
            client,
            request,
            begun: now,
            now,
            place: None,
            asking: None,
            outage: None,
            was_busy: false,
            reported: Reported::Nothing,
            span,
        }
    }

    /// Waits until the lock is granted.
    pub(crate) async fn wait(&mut self, patience: Patience) -> Result<HeldLock> {
        let (client, request) = (self.client, self.request);
        if let Some(held) = self.share()? {
            return Ok(held);
        }
        let mut retries = request.retry_times();
        self.place = (request.queueing != Queueing::Off).then(|| client.queue.join(request, self.now));
        let may_ask = self.place.as_ref().is_none_or(|place| matches!(place.stage, Stage::Front(at) if at <= self.now));
        // What a free lock does not need is in boxes, because `malloc` is slower for futures of more than a kilobyte.
        if !may_ask && let Some(held) = Box::pin(self.wait_for_turn(patience, &mut retries)).await? {
            return Ok(held);
        }
        loop {
            client.check_open().map_err(|error| self.fail(error))?;
            // The task before may have asked just now.
            if self.asking().rests_until().is_none() {
                match self.ask(IfBusy::Queue, patience.give_up).await? {
                    Some(Answer::Granted(granted)) => return Ok(self.granted(granted)),
                    Some(Answer::Busy { ahead }) => self.waits(ahead),
                    Some(Answer::Failed(_)) | None => {}
                }
            }
            Box::pin(self.rest(patience, &mut retries)).await?;
        }
    }

    /// Takes the lock if it is free now.
    pub(crate) async fn try_lock(&mut self) -> Result<Option<HeldLock>> {
        let (client, request) = (self.client, self.request);
        if let Some(held) = self.share()? {
            return Ok(Some(held));
        }
        self.place = (request.queueing == Queueing::PassOn).then(|| client.queue.join(request, self.now));
        if let Some(place @ Place { stage: Stage::Offered(_), .. }) = &mut self.place
            && let Some(Turn::Hold(kept)) = Box::pin(client.queue.turn(&client.renewals, request, place)).await
        {
            return Ok(Some(self.take_over(kept).await));
        }
        let mut answer = match self.place.as_ref().is_some_and(Place::is_excluded) {
            // One request of another task may fail. If requests fail for longer than one may take, it is the store.
            true => {
                let outage =
                    self.outage_of_the_queue().filter(|outage| self.now - outage.since >= request.terms.op_timeout);
                outage.map(|outage| Answer::Failed(outage.error.clone()))
            }
            false => self.ask(IfBusy::Leave, NEVER).await?,
        };
        if matches!(answer, Some(Answer::Busy { .. })) && request.may_be_kept {
            // The holder might just be keeping the lock. It has been notified that we want it.
            client.store.env.sleep(KEPT_PAUSE).await;
            answer = self.ask(IfBusy::Leave, NEVER).await?;
        }
        match answer {
            Some(Answer::Granted(granted)) => Ok(Some(self.granted(granted))),
            Some(Answer::Failed(error)) => Err(self.fail(error)),
            Some(Answer::Busy { .. }) | None => {
                self.end(EventKind::NotAcquired { waited: self.waited(), error: None });
                Ok(None)
            }
        }
    }

    // -- in the process --------------------------------------------------------------------------------------------------

    /// Shares a hold that other guards of this client have.
    fn share(&mut self) -> Result<Option<HeldLock>> {
        let hold = self.client.sharing.enter(self.request, self.begun, self.now).map_err(|error| self.fail(error))?;
        Ok(hold.map(|hold| self.won(hold, false)))
    }

    /// Waits until this task is at the front of its process and may ask the store. It may get the lock before.
    async fn wait_for_turn(&mut self, patience: Patience, retries: &mut RetryTimes) -> Result<Option<HeldLock>> {
        let (client, request) = (self.client, self.request);
        // An owner may hold the lock in another process. It must not wait behind tasks that wait for it.
        let mut try_at = if request.queueing == Queueing::Owner { self.now } else { NEVER };
        while self.place.as_ref().is_some_and(|place| !place.is_at_front()) {
            let retry_at = retries.next(self.now);
            if try_at <= self.now || retry_at.is_none() {
                match self.ask(IfBusy::Leave, patience.give_up).await? {
                    Some(Answer::Granted(granted)) => return Ok(Some(self.granted(granted))),
                    // The store puts it first: a reader that wants to write.
                    Some(Answer::Busy { ahead: 0 }) if retry_at.is_some() => self.leave(),
                    _ => try_at = self.now + request.queue_ttl.max(self.now - self.begun),
                }
            }
            let Some(retry_at) = retry_at else { return Err(self.give_up()) };
            if let Some(hold) = self.next_turn(retry_at.min(try_at).min(patience.give_up)).await {
                return Ok(Some(self.take_over(hold).await));
            }
            client.check_open().map_err(|error| self.fail(error))?;
            if let Some(held) = self.share()? {
                return Ok(Some(held));
            }
            self.outage = self.outage_of_the_queue();
            self.check(patience)?;
        }
        // Others have to get a chance first, unless this task cannot wait for so long.
        if let Some(Place { stage: Stage::Front(ask_at), .. }) = self.place
            && ask_at < patience.give_up
        {
            client.store.env.sleep_until(ask_at).await;
            self.now = client.store.env.now();
        }
        Ok(None)
    }

    /// Waits for the task's turn, at the latest until `latest`. Returns the hold that the task before has passed on.
    async fn next_turn(&mut self, latest: Moment) -> Option<Hold> {
        let (client, request) = (self.client, self.request);
        if let Stage::Waits { ahead, .. } = self.place.as_ref()?.stage {
            self.waits(ahead);
        }
        let place = self.place.as_mut()?;
        let turn = tokio::select! {
            biased;
            turn = client.queue.turn(&client.renewals, request, place) => turn,
            () = client.store.env.sleep_until(latest.min(self.now + request.queue_ttl)) => None,
            () = client.closed() => None,
        };
        self.now = client.store.env.now();
        match turn {
            Some(Turn::Hold(hold)) => return Some(hold),
            Some(Turn::Ask(Some(open))) => self.asking.insert(open).adopt(request.clone(), self.span.span.clone()),
            Some(Turn::Ask(None)) => {}
            None => client.queue.expire(request.key(), self.now),
        }
        None
    }

    /// Takes the hold that another task of this process had before.
    async fn take_over(&mut self, hold: Hold) -> HeldLock {
        let held = self.won(hold, false);
        // The store's later grants must have later fences.
        let ready_at = held.hold.shared.lock_state().fence_is_passed_at();
        self.client.store.env.sleep_until(ready_at).await;
        held
    }

    /// Leaves the queue of this process. The next task goes on with its request.
    fn leave(&mut self) {
        if let Some(place) = self.place.take() {
            let open = self.asking.take_if(|asking| asking.is_open());
            self.client.queue.leave(&self.client.renewals, self.request.key(), place, open);
        }
    }

    // -- in the store ----------------------------------------------------------------------------------------------------

    fn asking(&mut self) -> &mut StoreRequest {
        let Self { client, request, now, span, asking, .. } = self;
        asking.get_or_insert_with(|| {
            StoreRequest::new(client.renewals.clone(), Arc::clone(request), *now, span.span.clone()).into()
        })
    }

    /// Asks the store once. `None` if the wait ends before the answer.
    ///
    /// # Errors
    ///
    /// Those after which asking again cannot help.
    async fn ask(&mut self, if_busy: IfBusy, give_up: Moment) -> Result<Option<Answer>> {
        let (client, give_up) = (self.client, give_up.max(self.now + Duration::from_millis(1)));
        let (store, asking) = (&client.store, self.asking());
        let answer = tokio::select! {
            biased;
            answer = asking.ask(&client.admission, if_busy) => Some(answer),
            () = store.env.sleep_until(give_up), if give_up < NEVER => None,
        };
        let (sent, is_sent) = (asking.sent, asking.is_sent());
        self.now = store.env.now();
        let answer = answer.transpose().map_err(|error| self.fail(error))?;
        self.was_busy |= matches!(answer, Some(Answer::Busy { .. }));
        match &answer {
            Some(Answer::Granted(_) | Answer::Busy { .. }) => self.outage = None,
            Some(Answer::Failed(error)) => self.record_outage(sent, error.clone()),
            None => match is_sent.then(|| store.overdue(sent)).flatten() {
                Some(error) => self.record_outage(sent, error),
                None => self.outage = self.outage.take().or_else(|| self.outage_of_the_queue()),
            },
        }
        Ok(answer)
    }

    /// Waits until it is time to ask again.
    ///
    /// # Errors
    ///
    /// When the wait is over.
    async fn rest(&mut self, patience: Patience, retries: &mut RetryTimes) -> Result<()> {
        let client = self.client;
        let (env, ask_at) = (&client.store.env, self.asking().rests_until());
        if let (Some(place), Some(asking)) = (&self.place, &self.asking) {
            self.client.queue.asks_at(asking, place, ask_at.unwrap_or(self.now), self.outage.as_ref());
        }
        self.check(patience)?;
        let Some(retry_at) = retries.next(self.now) else { return Err(self.give_up()) };
        tokio::select! {
            biased;
            () = self.asking().rest(retry_at) => {}
            () = env.sleep_until(patience.give_up), if patience.give_up < NEVER => {}
            () = client.closed() => {}
        }
        self.now = env.now();
        self.check(patience)
    }

    /// Begins the hold that the store granted.
    fn granted(&mut self, granted: Granted) -> HeldLock {
        let hold = self.client.renewals.hold(self.request.terms.clone(), granted);
        self.client.sharing.share(self.request, &hold);
        let notified = self.asking().was_notified;
        self.won(hold, notified)
    }

    fn outage_of_the_queue(&self) -> Option<Arc<Outage>> {
        self.client.queue.outage(self.request.key(), self.place.as_ref()?)
    }

    /// Adds the failure of a request that was sent then to the outage so far. Another task may have seen it begin.
    fn record_outage(&mut self, sent: Moment, error: Error) {
        let outage = self.outage.take().or_else(|| self.outage_of_the_queue());
        let (since, last) = outage.map_or((sent, sent), |outage| (outage.since, outage.last));
        let lasted = self.now - since;
        if lasted >= LONG_OUTAGE && last - since < LONG_OUTAGE {
            self.report(EventKind::Unavailable { lasted, error: error.to_string() });
        }
        self.outage = Some(Arc::new(Outage { since, last: self.now, error }));
    }

    // -- the end ---------------------------------------------------------------------------------------------------------

    /// Ends the acquisition with a hold, which the store granted, or another task passed on or shares.
    fn won(&mut self, hold: Hold, notified: bool) -> HeldLock {
        self.end(EventKind::Acquired { fence: hold.fence, waited: self.now - self.begun, notified });
        hold.shared.begin_span(|| self.span.hold(self.request.key(), self.request.terms.permits, hold.fence));
        let number =
            self.place.take_if(|place| self.client.queue.holds(self.request, place, &hold)).map(|place| place.number);
        HeldLock::new(self.client.clone(), self.request.owner.clone(), hold, number)
    }

    /// # Errors
    ///
    /// When the time for the wait has passed, or the store has failed for too long.
    fn check(&mut self, patience: Patience) -> Result<()> {
        let lasted = self.outage.as_ref().map_or(Duration::ZERO, |outage| self.now - outage.since);
        let is_over = self.now >= patience.give_up || patience.outage.is_some_and(|longest| lasted >= longest);
        if is_over { Err(self.give_up()) } else { Ok(()) }
    }

    /// Ends the wait: the lock was busy, the time was too short for an answer, or the store failed in the end.
    fn give_up(&mut self) -> Error {
        let whole_ms = |time: Duration| Duration::from_millis(time.as_millis() as u64);
        let key = self.request.key();
        let Some(Outage { since, error, .. }) = self.outage.as_deref() else {
            let waited = whole_ms(self.now - self.begun);
            let message =
                match self.was_busy || self.place.as_ref().is_some_and(|place| self.client.queue.is_busy(key, place)) {
                    true => format!("the lock {key:?} was busy for all of {waited:?}"),
                    false => format!(
                        "the lock {key:?} may be free, but the store had not answered after {waited:?}. Allow more time"
                    ),
                };
            return self.fail(Error::new(ErrorKind::Timeout, message));
        };
        let lasted = whole_ms(self.now - *since);
        let message =
            format!("the lock {key:?} could not be taken, because the store has failed for {lasted:?}: {error}");
        self.fail(Error::with_source(ErrorKind::Unavailable, message, error.clone()))
    }

    /// Ends the acquisition with an error.
    fn fail(&mut self, error: Error) -> Error {
        self.end(EventKind::NotAcquired { waited: self.waited(), error: Some(error.kind()) });
        error
    }

    /// Reports once that it waits.
    fn waits(&mut self, ahead: u32) {
        if std::mem::replace(&mut self.reported, Reported::Waiting) == Reported::Nothing {
            self.count_waiting(1);
            self.report(EventKind::Waiting { ahead });
        }
    }

    fn end(&mut self, event: EventKind) {
        if std::mem::replace(&mut self.reported, Reported::Over) == Reported::Waiting {
            self.count_waiting(-1);
        }
        self.report(event);
    }

    fn count_waiting(&self, change: i64) {
        self.client.store.telemetry.add(self.request.key(), self.request.terms.permits, Gauge::Waiting, change);
    }

    fn report(&self, event: EventKind) {
        let telemetry = &self.client.store.telemetry;
        telemetry.report(self.request.key(), self.request.terms.permits, &self.span.span, event);
    }

    fn waited(&self) -> Duration {
        self.client.store.env.now() - self.begun
    }
}

impl Drop for Acquisition<'_> {
    fn drop(&mut self) {
        if self.reported != Reported::Over {
            self.end(EventKind::Cancelled { waited: self.waited() });
        }
        self.leave();
    }
}
