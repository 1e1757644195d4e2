//! One acquisition, from the call to the hold. [`Acquisition::wait`] is the ordinary wait.
//!
//! A waiting task asks the store at these times:
//!
//! * once, as soon as it is at the front of its local queue (an owner also asks before that, see `ask_early`);
//! * when the store notifies it of its grant;
//! * before its entry in the store's queue expires, and, if it is the first waiter, when the holder's ttl ends;
//! * every 5 to 100 ms if the store has no notifications (`StoreRequest::pause` has all these times);
//! * after a short backoff if the store has failed, and when the user's policy for retries says so.

use std::sync::Arc;
use std::time::Duration;

use crate::acquire::ClientCore;
use crate::acquire::held_lock::HeldLock;
use crate::acquire::local_queue::{Next, Position};
use crate::acquire::outage::Outage;
use crate::acquire::report::Report;
use crate::acquire::request::Request;
use crate::acquire::store_request::{Answer, IfBusy, StoreRequest};
use crate::acquire::wait_limits::{WaitLimits, gave_up};
use crate::base::env::{Moment, NEVER, unless_exiting};
use crate::base::error::{Error, Result};
use crate::hold::hold::Hold;
use crate::hold::state::Granted;

/// How long another process may take to release a lock that it only keeps.
const KEPT_PAUSE: Duration = Duration::from_millis(2);

/// Waits until the lock is granted, at the latest until `give_up_at`, and through no longer outage than `longest_outage`.
pub(crate) async fn wait(
    client: &Arc<ClientCore>,
    request: &Arc<Request>,
    give_up_at: Moment,
    longest_outage: Option<Duration>,
) -> Result<HeldLock> {
    client.check_open()?;
    unless_exiting(()).await?;
    let mut acquisition = Acquisition::new(client, request);
    let held = acquisition.report.span().around(acquisition.wait(give_up_at, longest_outage)).await;
    let held = held.inspect_err(|error| acquisition.report.not_acquired(Some(error.kind())))?;
    // The process may have begun to exit while the grant was on its way.
    unless_exiting(held).await
}

/// Takes the lock if it is free now.
pub(crate) async fn try_lock(client: &Arc<ClientCore>, request: &Arc<Request>) -> Result<Option<HeldLock>> {
    client.check_open()?;
    unless_exiting(()).await?;
    let mut acquisition = Acquisition::new(client, request);
    let held = acquisition.report.span().around(acquisition.try_lock()).await;
    if !matches!(held, Ok(Some(_))) {
        acquisition.report.not_acquired(held.as_ref().err().map(Error::kind));
        return held;
    }
    // The process may have begun to exit while the grant was on its way.
    unless_exiting(held?).await
}

/// One task's attempt to get a lock. When it is dropped, the next task of this process takes its position and its
/// request.
struct Acquisition<'a> {
    client: &'a Arc<ClientCore>,
    request: &'a Arc<Request>,
    /// When the clock was read last.
    now: Moment,
    /// Its position in the local queue, if it uses that.
    position: Option<Position>,
    /// Its request to the store, once it has one.
    store_request: Option<Box<StoreRequest>>,
    /// The store has answered that the lock is busy.
    was_busy: bool,
    outage: Outage,
    report: Report<'a>,
}

impl<'a> Acquisition<'a> {
    fn new(client: &'a Arc<ClientCore>, request: &'a Arc<Request>) -> Self {
        let (report, outage) = (Report::begin(&client.store, request), Outage::default());
        Self {
            client,
            request,
            now: report.begun,
            position: None,
            store_request: None,
            was_busy: false,
            outage,
            report,
        }
    }

    /// The steps that a free lock does not need are in boxes, because `malloc` is slower for futures of more than a
    /// kilobyte.
    async fn wait(&mut self, give_up_at: Moment, longest_outage: Option<Duration>) -> Result<HeldLock> {
        // 1. An owner that holds the lock already shares its hold, and so does a crowd of readers.
        if let Some(held) = self.share()? {
            return Ok(held);
        }
        // 2. The task queues behind the other tasks of this process. One of them may pass its hold on.
        let mut limits = WaitLimits::new(self.request, give_up_at, longest_outage);
        self.position = self.request.local_queue.then(|| self.client.queue.join(self.request, self.now));
        let may_ask = self.asks_from().is_some_and(|from| from <= self.now);
        if !may_ask && let Some(held) = Box::pin(self.wait_in_process(&mut limits)).await? {
            return Ok(held);
        }
        // 3. The task asks the store, which grants the lock or queues the request. Then it rests, and asks again.
        loop {
            self.client.check_open()?;
            // An inherited request may have been sent a moment ago.
            if self.ensure_store_request().rests_until().is_none() {
                match self.ask(IfBusy::Queue, give_up_at).await? {
                    Answer::Granted(granted) => return Ok(self.begin_hold(granted)),
                    Answer::Busy { ahead } => self.report.waiting(ahead),
                    Answer::Failed(_) | Answer::TimedOut => {}
                }
            }
            Box::pin(self.rest(&mut limits)).await?;
        }
    }

    /// The same steps without waiting.
    async fn try_lock(&mut self) -> Result<Option<HeldLock>> {
        if let Some(held) = self.share()? {
            return Ok(Some(held));
        }
        self.position = self.request.may_pass_on.then(|| self.client.queue.join(self.request, self.now));
        if let Some(held) = self.take_kept_hold().await {
            return Ok(Some(held));
        }
        if self.position.as_ref().is_some_and(Position::is_excluded) {
            return self.check_store_works().map(|()| None);
        }
        let answer = match self.ask(IfBusy::Leave, NEVER).await? {
            Answer::Busy { .. } if self.request.may_be_kept => self.ask_again_for_kept_lock().await?,
            answer => answer,
        };
        match answer {
            Answer::Granted(granted) => Ok(Some(self.begin_hold(granted))),
            Answer::Failed(error) => Err(error),
            Answer::Busy { .. } | Answer::TimedOut => Ok(None),
        }
    }

    // -- 1. sharing a hold -----------------------------------------------------------------------------------------------

    fn share(&mut self) -> Result<Option<HeldLock>> {
        let hold = self.client.sharing.enter(self.request, self.report.begun, self.now)?;
        Ok(hold.map(|hold| self.acquired(hold, false)))
    }

    // -- 2. in the local queue -------------------------------------------------------------------------------------------

    /// From when on the task may ask the store; `None` while it has to wait for other tasks.
    fn asks_from(&self) -> Option<Moment> {
        self.position.as_ref().map_or(Some(self.now), Position::asks_from)
    }

    /// Waits until the task may ask the store. It may get the lock before.
    async fn wait_in_process(&mut self, limits: &mut WaitLimits) -> Result<Option<HeldLock>> {
        let mut early_at = if self.request.may_reenter { self.now } else { NEVER };
        while self.asks_from().is_none() {
            let retry_at = limits.next_retry(self.now);
            if early_at <= self.now || retry_at.is_none() {
                if let Some(held) = self.ask_early(limits.give_up_at, retry_at.is_some()).await? {
                    return Ok(Some(held));
                }
                early_at = self.now + self.request.queue_ttl.max(self.now - self.report.begun);
            }
            let retry_at = retry_at.ok_or_else(|| self.final_error())?;
            if let Some(hold) = self.wait_for_front(retry_at.min(early_at).min(limits.give_up_at)).await {
                return Ok(Some(self.take(hold).await));
            }
            self.client.check_open()?;
            if let Some(held) = self.share()? {
                return Ok(Some(held));
            }
            self.outage = self.outage_of_the_front();
            self.check(limits)?;
        }
        // The process may be leaving the lock free for other libraries. A task that cannot wait for so long asks at
        // once.
        if let Some(from) =
            self.position.as_ref().and_then(Position::asks_from).filter(|from| *from < limits.give_up_at)
        {
            self.client.store.env.sleep_until(from).await;
            self.now = self.client.store.env.now();
        }
        Ok(None)
    }

    /// Waits until the task is at the front, at the latest until `latest`. Returns the hold if one was passed on to it.
    async fn wait_for_front(&mut self, latest: Moment) -> Option<Hold> {
        let (client, request, position) = (self.client, self.request, self.position.as_mut()?);
        if let Some(ahead) = position.ahead() {
            self.report.waiting(ahead);
        }
        let next = tokio::select! {
            biased;
            next = client.queue.next(&client.holds, request, position) => next,
            () = client.store.env.sleep_until(latest.min(self.now + request.queue_ttl)) => None,
            () = client.closed() => None,
        };
        self.now = client.store.env.now();
        match next {
            Some(Next::Take(hold)) => return Some(hold),
            Some(Next::Ask(Some(inherited))) => {
                self.store_request.insert(inherited).adopt(request.clone(), self.report.span())
            }
            Some(Next::Ask(None)) => {}
            None => client.queue.expire(request.key(), self.now),
        }
        None
    }

    /// Takes a hold that was passed on.
    async fn take(&mut self, hold: Hold) -> HeldLock {
        let held = self.acquired(hold, false);
        // The store's later grants must have later fences, so its clock has to pass this one.
        let ready_at = held.hold.shared.fence_usable_at();
        self.client.store.env.sleep_until(ready_at).await;
        held
    }

    fn leave_local_queue(&mut self) {
        if let Some(position) = self.position.take() {
            let mut unused = self.store_request.take_if(|request| request.is_open());
            self.client.queue.leave(&self.client.holds, self.request.key(), position, &mut unused);
        }
    }

    // -- 3. at the store -------------------------------------------------------------------------------------------------

    /// The task's request to the store. This creates one if the task has none yet.
    fn ensure_store_request(&mut self) -> &mut StoreRequest {
        let Self { client, request, now, report, store_request, .. } = self;
        store_request.get_or_insert_with(|| {
            StoreRequest::new(client.holds.clone(), Arc::clone(request), *now, report.span()).into()
        })
    }

    /// Asks the store once.
    ///
    /// # Errors
    ///
    /// Those after which asking again cannot help.
    async fn ask(&mut self, if_busy: IfBusy, give_up_at: Moment) -> Result<Answer> {
        let (client, give_up_at) = (self.client, give_up_at.max(self.now + Duration::from_millis(1)));
        let answer = self.ensure_store_request().ask(if_busy, give_up_at).await?;
        self.now = client.store.env.now();
        self.was_busy |= matches!(answer, Answer::Busy { .. });
        self.track_outage(&answer, give_up_at);
        Ok(answer)
    }

    /// Waits until it is time to ask again.
    ///
    /// # Errors
    ///
    /// When the wait is over.
    async fn rest(&mut self, limits: &mut WaitLimits) -> Result<()> {
        let (client, env) = (self.client, &self.client.store.env);
        if let (Some(position), Some(asked)) = (&self.position, &self.store_request) {
            client.queue.not_granted(position, asked, asked.rests_until().unwrap_or(self.now), &self.outage);
        }
        self.check(limits)?;
        let retry_at = limits.next_retry(self.now).ok_or_else(|| self.final_error())?;
        tokio::select! {
            biased;
            () = self.ensure_store_request().rest(retry_at) => {}
            () = env.sleep_until(limits.give_up_at), if limits.give_up_at < NEVER => {}
            () = client.closed() => {}
        }
        self.now = env.now();
        self.check(limits)
    }

    /// Begins the hold that the store has granted. The renewal task renews it from now on.
    fn begin_hold(&mut self, granted: Granted) -> HeldLock {
        let hold = self.client.holds.begin(self.request.terms.clone(), granted);
        self.client.sharing.share(self.request, &hold);
        let notified = self.ensure_store_request().was_notified;
        self.acquired(hold, notified)
    }

    // -- the end ---------------------------------------------------------------------------------------------------------

    /// Ends the acquisition with a hold, which the store granted, or another task passed on or shares.
    fn acquired(&mut self, hold: Hold, notified: bool) -> HeldLock {
        self.report.acquired(&hold, notified, self.now);
        let task = self.position.take().and_then(|position| {
            let mut unused = self.store_request.take_if(|request| request.is_open());
            self.client.queue.granted(position, self.request, &hold, &mut unused, self.now)
        });
        HeldLock::new(self.client.clone(), self.request.owner.clone(), hold, task)
    }

    fn check(&self, limits: &WaitLimits) -> Result<()> {
        if limits.is_over(&self.outage, self.now) { Err(self.final_error()) } else { Ok(()) }
    }

    /// The error with which the task gives up.
    fn final_error(&self) -> Error {
        let key = self.request.key();
        let is_behind_a_holder =
            self.position.as_ref().is_some_and(|position| self.client.queue.is_busy(key, position));
        gave_up(key, self.now - self.report.begun, self.outage.lasted(self.now), self.was_busy || is_behind_a_holder)
    }

    // -- special cases, which an ordinary wait does not need -------------------------------------------------------------

    /// Owners and last retries: asks the store although the task is not at the front.
    ///
    /// An owner may hold the lock already, also in another process, and must not wait behind tasks that wait for it. A
    /// task whose retries are used up asks once before it gives up.
    async fn ask_early(&mut self, give_up_at: Moment, goes_on: bool) -> Result<Option<HeldLock>> {
        match self.ask(IfBusy::Leave, give_up_at).await? {
            Answer::Granted(granted) => return Ok(Some(self.begin_hold(granted))),
            // The store would queue this request ahead of all others, as it does if the owner reads and now wants to
            // write. So the task does not wait in the local queue either.
            Answer::Busy { ahead: 0 } if goes_on => self.leave_local_queue(),
            _ => {}
        }
        Ok(None)
    }

    /// `keep_for`: takes the hold that this process keeps, if there is one.
    async fn take_kept_hold(&mut self) -> Option<HeldLock> {
        let position = self.position.as_mut().filter(|position| position.is_offered_a_hold())?;
        match Box::pin(self.client.queue.next(&self.client.holds, self.request, position)).await? {
            Next::Take(hold) => Some(self.take(hold).await),
            Next::Ask(_) => None,
        }
    }

    /// `keep_for`: another process might just be keeping the lock. The store has notified it that we want the lock.
    async fn ask_again_for_kept_lock(&mut self) -> Result<Answer> {
        self.client.store.env.sleep(KEPT_PAUSE).await;
        self.ask(IfBusy::Leave, NEVER).await
    }

    /// Outages: notes whether the store has answered.
    fn track_outage(&mut self, answer: &Answer, give_up_at: Moment) {
        if matches!(answer, Answer::Granted(_) | Answer::Busy { .. }) {
            self.outage = Outage::default();
            return;
        }
        self.outage.inherit(self.outage_of_the_front());
        let sent = self.ensure_store_request().sent;
        // If our own timeout has cut the request off, an earlier error says more about the cause.
        let earlier = self.outage.lasted(self.now).filter(|_| self.now >= give_up_at).map(|(_, error)| error.clone());
        if let Answer::Failed(error) = answer
            && let Some(event) = self.outage.add(earlier.as_ref().unwrap_or(error), sent, self.now)
        {
            self.report.event(event);
        }
    }

    /// Outages: a task that does not ask the store fails if the tasks at the front have failed for longer than one
    /// request may take.
    fn check_store_works(&self) -> Result<()> {
        match self.outage_of_the_front().lasted(self.now) {
            Some((lasted, error)) if lasted >= self.request.terms.op_timeout => Err(error.clone()),
            _ => Ok(()),
        }
    }

    fn outage_of_the_front(&self) -> Outage {
        self.position
            .as_ref()
            .map(|position| self.client.queue.outage(self.request.key(), position))
            .unwrap_or_default()
    }
}

impl Drop for Acquisition<'_> {
    fn drop(&mut self) {
        self.report.dropped();
        self.leave_local_queue();
    }
}
