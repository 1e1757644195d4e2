//! Runs a job inside a program, either on its schedule or once.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};

use super::closure::{Call, ClosureWork, serve};
use super::ending::Shutdown;
use super::follow::{Launcher, follow};
use super::head_start::Mode;
use super::notice::Notice;
use super::run::{Outcome, Run};
use super::scheduler::{Launch, Order};
use super::sequence::{Turn, attempt};
use super::slot::{Readiness, Slot};
use crate::base::duration;
use crate::base::env::{Executor, Started};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::one_line::OneLine;
use crate::client::guard::Guard;
use crate::client::info::to_system_time;
use crate::client::lock::Lock;
use crate::job::alerts::callback::{Callback, Program};
use crate::job::alerts::recipient::Recipient;
use crate::job::plan::Plan;
use crate::job::stored::wake::MAX_SLEEP;
use crate::leader::work::WorkError;

/// Users filter their logs by this name, so it doesn't follow the module path.
const LOG_TARGET: &str = "tenure::job";
/// How long a shutdown waits for a callback once the last run has ended.
const CALLBACK_AFTER_SHUTDOWN: Duration = Duration::from_secs(5);

/// A job whose options have been checked.
pub(in crate::job) struct Runner {
    pub(in crate::job) plan: Arc<Plan>,
    pub(in crate::job) lock: Lock,
    pub(in crate::job) ttl: Duration,
    pub(in crate::job) max_hold: Option<Duration>,
    pub(in crate::job) on_alert: Option<Callback>,
    pub(in crate::job) on_change: Option<Callback>,
}

/// The result of one turn with the job's lock.
enum Tried {
    Over(Outcome),
    /// No attempt may start for this long. Zero means that a predecessor has to succeed first.
    Delayed(Duration),
}

/// A job that has its closure.
struct Running {
    job: Runner,
    calls: UnboundedSender<Call>,
    shutdown: Shutdown,
}

impl Runner {
    /// Runs each slot that this machine gets, and reports the job's alerts, until the shutdown or a permanent error.
    pub(in crate::job) async fn keep_schedule<F>(
        self,
        shutdown: BoxFuture<'static, ()>,
        work: impl FnMut(Run) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<(), WorkError>>,
    {
        self.with_closure(shutdown, work, Running::keep_schedule).await
    }

    /// Tries the current slot once, and reports the alerts that are due in the meantime.
    pub(in crate::job) async fn run_once<F>(
        self,
        timeout: Option<Duration>,
        work: impl FnOnce(Run) -> F,
    ) -> Result<Outcome>
    where
        F: Future<Output = Result<(), WorkError>>,
    {
        let mut work = Some(work);
        let call_once = move |run| work.take().expect("there is at most one attempt")(run);
        self.with_closure(pending().boxed(), call_once, move |running| running.run_once(timeout)).await
    }

    async fn with_closure<T, F>(
        self,
        shutdown: BoxFuture<'static, ()>,
        closure: impl FnMut(Run) -> F,
        drive: impl FnOnce(Running) -> BoxFuture<'static, T>,
    ) -> T
    where
        F: Future<Output = Result<(), WorkError>>,
    {
        let (calls, receiver) = unbounded_channel();
        let shutdown = Shutdown::new(&self.plan.client, shutdown);
        let driving = drive(Running { job: self, calls, shutdown });
        // The closure comes first, so that it's dropped before the lock is released and the client may close.
        tokio::select! {
            biased;
            never = serve(receiver, closure) => never,
            result = driving => result,
        }
    }

    fn recipient(&self) -> Program {
        Program::new(self.plan.env(), self.on_alert.clone(), self.on_change.clone())
    }

    /// Reports alerts until `program` gives up, `end` has completed and none is due, or the result is dropped.
    ///
    /// This needs its own task, because the work may block ours. It can't run on tenure's thread, because it calls the
    /// program's callback.
    fn start_reporting(&self, program: Program, mut end: BoxFuture<'static, ()>) -> Started<()> {
        let plan = self.plan.clone();
        let report_alerts: BoxFuture<'static, Result<()>> = Box::pin(async move {
            loop {
                // A blocked worker can hold up all timers of the program's runtime.
                let due = plan.client.core.store.executor().with_own_timers(plan.alerts.until_due());
                tokio::select! {
                    biased;
                    () = program.give_up() => return Ok(()),
                    () = due => plan.alerts.deliver(&program).await,
                    () = &mut end => break,
                };
            }
            // On another thread, the attempt may have failed between our polls of `due` and `end`.
            if plan.alerts.until_due().now_or_never().is_some() {
                plan.alerts.deliver(&program).await;
            }
            Ok(())
        });
        Executor::Caller.start(|| report_alerts)
    }
}

impl Running {
    fn keep_schedule(self) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let plan = &self.job.plan;
            let _delays_close = plan.client.core.closing.wait_for(plan.client.options.op_timeout);

            // A callback in flight keeps running after shutdown, because it may hold something that the last run needs.
            let requested = self.shutdown.clone();
            let program = self.job.recipient().until(async move { requested.until_requested().await }.boxed());
            let reporting = self.job.start_reporting(program, pending().boxed());

            let (orders, receiver) = watch::channel(Some(Order::new(plan.clone())));
            let end_at_shutdown = async {
                self.shutdown.until_requested().await;
                drop(orders);
                pending::<!>().await
            };
            tokio::select! {
                biased;
                never = end_at_shutdown => never,
                followed = follow(receiver, &self) => followed?,
            }
            plan.env().timeout(CALLBACK_AFTER_SHUTDOWN, reporting).await;
            Ok(())
        })
    }

    fn run_once(self, timeout: Option<Duration>) -> BoxFuture<'static, Result<Outcome>> {
        Box::pin(async move {
            let (running, run_ended) = oneshot::channel::<()>();
            let reporting = self.job.start_reporting(self.job.recipient(), run_ended.map(drop).boxed());
            let outcome = self.try_slot(timeout).await;
            drop(running);
            let _ = reporting.await;
            outcome
        })
    }

    /// Without a callback, a failure has already been logged.
    fn has_callback_for(&self, tried: &Result<Tried>) -> bool {
        match tried {
            Ok(Tried::Over(Outcome::Skipped(_)) | Tried::Delayed(_)) => false,
            Ok(Tried::Over(Outcome::Succeeded)) => self.job.on_change.is_some(),
            Ok(Tried::Over(Outcome::Failed(_))) | Err(_) => self.job.on_change.is_some() || self.job.on_alert.is_some(),
        }
    }

    async fn try_slot(&self, timeout: Option<Duration>) -> Result<Outcome> {
        let Runner { plan, lock, .. } = &self.job;
        let env = plan.env();
        let now = to_system_time(env.wall());
        let longest_wait = timeout.unwrap_or(plan.rules.schedule.period_at(now)?);

        let started_at = now;
        let mut slot = Slot::of_caller(plan, started_at, now, longest_wait).await?;
        let give_up_at = env.now() + longest_wait;

        let skipped = slot.check(longest_wait, |notice| self.notify(notice)).await?;
        if plan.alerts.is_asked_for() {
            // Earlier calls may have left alerts.
            plan.alerts.look_again();
        }
        if let Some(skipped) = skipped {
            return Ok(Outcome::Skipped(skipped.skip));
        }

        loop {
            match slot.wait_until_ready(give_up_at - env.now(), longest_wait).await? {
                Readiness::Ready => {}
                Readiness::Skipped(skipped) => return Ok(Outcome::Skipped(skipped.skip)),
                Readiness::Behind { cause, .. } => {
                    let message = format!("the job {:?} was not started: {cause}", lock.name());
                    return Err(Error::new(ErrorKind::Timeout, message));
                }
            }
            let guard = lock_for_slot(lock, &slot, give_up_at - env.now()).await?;
            slot.catch_up(to_system_time(env.wall()))?;
            let tried = self.attempt_and_release(&mut slot, guard).await;
            if self.has_callback_for(&tried) {
                plan.alerts.look_again();
            }
            let remaining = match tried? {
                Tried::Over(outcome) => return Ok(outcome),
                Tried::Delayed(Duration::ZERO) => continue,
                Tried::Delayed(remaining) => remaining,
            };

            let time_left = give_up_at - env.now();
            if time_left.is_zero() {
                let message = format!(
                    "the job {:?} was not started, because its `attempt_delay` lasts for another {}. Raise its `timeout`",
                    lock.name(),
                    duration::text(remaining)
                );
                return Err(Error::new(ErrorKind::Timeout, message));
            }
            slot.sleep_in_delay(remaining.min(time_left)).await;
        }
    }

    async fn attempt_and_release(&self, slot: &mut Slot, guard: Guard) -> Result<Tried> {
        let Self { job, calls, shutdown } = self;
        let _delays_close = job.plan.client.core.closing.wait_for(job.ttl);
        let guard = Arc::new(guard);
        let env = job.plan.env();
        let mut work = ClosureWork { calls, guard: &guard, env, shutdown, max_hold: job.max_hold, end: None };
        let turn = attempt(slot, &guard, &mut work).await?;
        let end = work.end;

        // `into_inner` fails if another thread is using the guard through a `Run` right now. Dropping the guard then
        // releases the lock in the background. The release also continues in the background if the store fails.
        if let Some(guard) = Arc::into_inner(guard) {
            let _ = guard.release().await;
        }
        match turn {
            Turn::Worked { .. } => end.expect("the work has run").into_outcome().map(Tried::Over),
            Turn::Skipped(skipped) => Ok(Tried::Over(Outcome::Skipped(skipped.skip))),
            Turn::Delayed(remaining) => Ok(Tried::Delayed(remaining)),
        }
    }
}

impl Launcher for Running {
    const MODE: Mode = Mode::Program;
    type Turn = Guard;

    async fn wait_for_turn(&self, slot: &Slot) -> Result<Guard> {
        // Limit the wait so that the scheduler rereads the job when the slot ends, and at least once a minute.
        self.job.lock.lock().timeout(slot.time_left().min(MAX_SLEEP)).await
    }

    async fn launch(&self, mut slot: Slot, guard: Guard) -> Launch {
        match self.attempt_and_release(&mut slot, guard).await {
            Ok(Tried::Over(Outcome::Succeeded)) => Launch::Succeeded,
            Ok(Tried::Over(Outcome::Failed(_))) => Launch::Failed,
            Ok(Tried::Over(Outcome::Skipped(skip))) => Launch::Skipped(skip),
            Ok(Tried::Delayed(_)) => Launch::Delayed,
            Err(error) if error.is_lost() => Launch::Failed,
            Err(error) => Launch::StoreFailed(error),
        }
    }

    fn notify(&self, notice: Notice) {
        let lock = self.job.lock.name();
        match notice {
            Notice::Waits(error) => tracing::warn!(target: LOG_TARGET, lock, error = %OneLine(error), "the job waits"),
            Notice::OtherSchedule(message) | Notice::Vanished(message) | Notice::MayRepeat(message) => {
                tracing::warn!(target: LOG_TARGET, lock, "{}", OneLine(message));
            }
            Notice::Outage(error) => {
                tracing::error!(target: LOG_TARGET, lock, "the job cannot run, because the store fails: {}", OneLine(error));
            }
            // The rest only concerns a daemon.
            _ => {}
        }
    }
}

/// Takes the job's lock for a caller that makes one attempt.
async fn lock_for_slot(lock: &Lock, slot: &Slot, timeout: Duration) -> Result<Guard> {
    let give_up_at = slot.plan.env().now() + timeout;
    // Try without waiting first, so that we get a free lock even if no time is left. After a store error, keep trying
    // until the timeout.
    if let Ok(Some(guard)) = lock.try_lock().await {
        return Ok(guard);
    }

    // This provides a cause for any slot that's missed while we wait.
    let record_holders = slot.wait_for_lock();
    tokio::select! {
        biased;
        guard = lock.lock().timeout(give_up_at - slot.plan.env().now()) => guard,
        never = record_holders => never,
    }
}
