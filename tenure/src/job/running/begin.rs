//! Records the start of a slot's next attempt. The caller holds the job's lock.

use std::time::Duration;

use futures_util::future::BoxFuture;

use super::attempt::{Attempt, AttemptEnd};
use super::decide::{NextAttempt, Skip};
use super::memory::Now;
use super::slot::{Skipped, Slot, Verdict};
use crate::base::error::Result;
use crate::base::system::host_name;
use crate::client::guard::Guard;
use crate::job::operator::retry;
use crate::job::plan::Plan;
use crate::job::stored::companion::ReadFor;
use crate::job::stored::holder::SLOW_START;
use crate::job::stored::outage::repeat_in_outage;
use crate::job::stored::pages::Appender;
use crate::job::stored::pause::Pause;
use crate::job::stored::reruns;
use crate::job::stored::run_record::{Kind, RunRecord};
use crate::job::stored::state::{Start, State};
use crate::record::Micros;

/// The result of [`begin`].
#[derive(Debug)]
pub enum Beginning {
    /// The caller must now run the work.
    Begun(Box<Attempt>),
    /// The slot shouldn't run.
    Skipped(Skipped),
    /// The next attempt has to wait this long. Release the lock in the meantime. Zero means that a predecessor has to
    /// succeed first, which [`Slot::wait_until_ready`] waits for.
    Delayed(Duration),
}

/// Records the start of the next attempt, unless the slot is delayed or should no longer run.
///
/// # Errors
///
/// Returns [`ErrorKind::Lost`](crate::ErrorKind::Lost) if the lock is lost in the meantime, or any error from
/// [`Slot::check`]. The attempt may have been used up anyway.
///
/// # Cancel safety
///
/// If the future is dropped, the attempt may have been used up.
pub fn begin<'a>(slot: &'a mut Slot, guard: &'a Guard) -> BoxFuture<'a, Result<Beginning>> {
    Box::pin(async move {
        let protected = guard.protect(begin_unless_paused(slot, guard)).await;
        // The CLI prints this error, and scripts may match on its text.
        protected.map_err(|_| guard.held.lost_error_without_blame())?
    })
}

/// If recording the start was slow and the job was paused in the meantime, this ends the attempt immediately.
async fn begin_unless_paused(slot: &mut Slot, guard: &Guard) -> Result<Beginning> {
    let retry_for = guard.remaining();
    let asked_at = slot.plan.env().now();
    let mut attempt = match write_next_attempt(slot, guard).await? {
        Beginning::Begun(attempt) if slot.plan.env().now() - asked_at > SLOW_START => attempt,
        beginning => return Ok(beginning),
    };

    // An operator may have paused the job while we were writing our attempt. `pause` waits for the attempt to be stored
    // so that the operator can see it, but gives up shortly after `SLOW_START`. We took longer than that, so the operator
    // may now believe that nothing is running.
    let Plan { client, key, .. } = &*slot.plan;
    let read_pause = || Pause::read(client, key, &attempt.state, ReadFor::Decision);
    let latest_pause = repeat_in_outage(client, retry_for, read_pause).await?;
    let Some(pause) = latest_pause.active_at(slot.clock.now()) else { return Ok(Beginning::Begun(attempt)) };

    // The store already shows our attempt as started, so it needs a result.
    attempt.record_end(&AttemptEnd::failure("not started, because the job was paused at that moment")).await?;
    if !attempt.is_triggered() {
        // We used up an attempt without running the work, so give the slot another one, as an operator's retry would.
        retry::retry(client, key, Some(guard.fence())).await?;
    }
    Ok(Beginning::Skipped(Skipped::new(Skip::Paused, Some(pause), &attempt.state)))
}

/// Writes the next attempt to the job's state.
///
/// If another write wins the race, this decides again based on the new state, and repeats until our attempt is stored
/// or the slot should no longer run.
async fn write_next_attempt(slot: &mut Slot, guard: &Guard) -> Result<Beginning> {
    let plan = slot.plan.clone();
    let Plan { client, key, .. } = &*plan;
    let retry_for = guard.remaining();
    let mut stored = repeat_in_outage(client, retry_for, || State::read(client, key)).await?.unwrap_or_default();

    loop {
        slot.memory.observe(&stored, Now::of(&slot.clock));
        let next = match repeat_in_outage(client, retry_for, || slot.decide_and_record_gaps(&stored)).await? {
            Verdict::Start(next) => next,
            Verdict::Wait { time, .. } => return Ok(Beginning::Delayed(time)),
            // The caller waits for the blocker without the lock.
            Verdict::Behind(_) => return Ok(Beginning::Delayed(Duration::ZERO)),
            Verdict::Skip(skipped) => return Ok(Beginning::Skipped(skipped)),
        };
        if let Some(past_slot) = next.rerun {
            repeat_in_outage(client, retry_for, || reruns::add(client, key, guard.fence().get(), past_slot)).await?;
        }

        // Our attempt overwrites the previous one in the state, so save the previous one to the history first.
        let mut history = Appender::default();
        if let Some(previous) = &stored.run {
            // Stored output depends on the latest few attempts, which may be on two pages.
            let likely_page = if stored.has_logs || plan.keeps_logs { None } else { stored.page };
            history =
                repeat_in_outage(client, retry_for, || Appender::after(client, key, previous, likely_page)).await?;
        }

        let run = new_record(slot, next, guard);
        let state = State { page: history.newest_page(), ..state_with(slot, &run, &stored) };
        let previous = stored.run;

        // The write returns the resulting state, and we look for our attempt in it. This also works if the write was
        // retried after a lost reply, because the state then contains our attempt from the first write.
        stored = repeat_in_outage(client, retry_for, || state.write_if_newer(client, key)).await?;
        if stored.same_run_mut(&run).is_some() {
            plan.alerts.expect_attempt(Duration::ZERO);
            return Ok(Beginning::Begun(Box::new(Attempt::new(slot, run, state, history, previous))));
        }
    }
}

fn new_record(slot: &Slot, next: NextAttempt, guard: &Guard) -> RunRecord {
    let alerts = &slot.plan.alerts;
    RunRecord {
        slot: next.slot,
        attempt: next.attempt,
        kind: next.kind,
        request: guard.id().to_string(),
        fence: guard.fence().get(),
        host: host_name(),
        pid: std::process::id(),
        started: slot.clock.now(),
        warn_after: alerts.warn_after.map(|limit| Micros::try_from(limit.as_micros()).unwrap_or(Micros::MAX)),
        app: alerts.app.clone(),
        rerun: next.rerun,
        ..RunRecord::default()
    }
}

fn state_with(slot: &Slot, run: &RunRecord, stored: &State) -> State {
    let timetable = match run.kind {
        Kind::Scheduled { .. } => slot.timetable_expecting_next_slot(Start::Begun, slot.lag()),
        // A retry may repeat a slot from an earlier schedule, so it doesn't prove that the current one has started.
        Kind::Last { .. } => slot.timetable_expecting_next_slot(stored.timetable.start, slot.lag()),
        // A triggered run doesn't use up a slot.
        Kind::Triggered { .. } => stored.timetable.clone(),
    };

    let keeps_trigger = !run.answers_trigger() && stored.has_trigger_at(run.started);
    let keeps_rerun = run.rerun.is_none() && stored.rerun_at(run.started).is_some();
    // We hold the lock, so an attempt that may still be working has lost it.
    let interrupted = stored.run.as_ref().filter(|previous| previous.may_still_work());
    let previous_failure = match &stored.run {
        Some(previous) if previous.rerun.is_some() => stored.previous_failure.clone(),
        // That was a rerun too, but an earlier release has dropped the field that says so.
        Some(previous) if previous.has_succeeded() && !stored.counts_as_success(previous) => {
            stored.previous_failure.clone()
        }
        Some(previous) => previous.failure(),
        None => None,
    };
    State {
        timetable,
        run: Some(run.clone()),
        success: stored.success,
        success_slot: stored.success_slot,
        previous_failure,
        trigger: if keeps_trigger { stored.trigger } else { None },
        rerun: if keeps_rerun { stored.rerun } else { None },
        stopped: stored.stopped.clone(),
        last_stop: stored.last_stop,
        lost: interrupted.map(|previous| previous.fence).or(stored.lost),
        has_logs: stored.has_logs || slot.plan.keeps_logs,
        ..State::default()
    }
}
