//! An operator's trigger asks one of the job's schedulers to start a run outside the schedule.
//!
//! The request is the `trigger` or the `rerun` field of the job's state. It holds an expiry time, so a caller that dies
//! can't cause an unexpected run later.

use std::time::Duration;

use super::retry::check_idle;
use crate::base::error::{Error, ErrorKind, Result, invalid};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::client::info::to_system_time;
use crate::job::stored::companion::ReadFor;
use crate::job::stored::history::History;
use crate::job::stored::info::RunInfo;
use crate::job::stored::notes::{MAX_ROUNDS, contended};
use crate::job::stored::pause::Pause;
use crate::job::stored::state::{RerunRequest, State};
use crate::job::stored::{bell, holder, wake};
use crate::job::time::clock::{Clock, MAX_SKEW, timestamp};
use crate::job::time::schedule::Schedule;
use crate::record::Micros;
use crate::store::WallClock;

/// How long the caller waits for a machine to start the run.
const WAIT_FOR_MACHINE: Duration = Duration::from_secs(10);
/// The interval between the caller's reads starts short, because a machine that hears the bell starts at once.
const FIRST_POLL: Duration = Duration::from_millis(10);
const LONGEST_POLL: Duration = Duration::from_millis(200);

/// The run that an operator asks for.
#[derive(Clone, Copy, Debug)]
pub(in crate::job) enum Trigger {
    Now,
    /// Another run of this past slot.
    Rerun(Micros),
}

impl Trigger {
    /// When the stored request for this run expires, if there is one.
    fn expiry_in(self, state: &State) -> Option<Micros> {
        match self {
            Self::Now => state.trigger,
            Self::Rerun(slot) => state.rerun.filter(|request| request.slot == slot).map(|request| request.until),
        }
    }

    /// Stores the request in `state`, or with `None` removes it.
    fn set_expiry(self, state: &mut State, until: Option<Micros>) {
        match self {
            Self::Now => state.trigger = until,
            Self::Rerun(slot) => state.rerun = until.map(|until| RerunRequest { slot, until }),
        }
    }

    /// The state has room for one rerun, so two callers take turns.
    fn is_behind_another(self, state: &State, now: Micros) -> bool {
        matches!(self, Self::Rerun(slot) if state.rerun_at(now).is_some_and(|other| other != slot))
    }

    fn is_answered_by(self, run: &RunInfo) -> bool {
        match self {
            // Between two attempts at a slot, a trigger only starts the next attempt sooner.
            Self::Now => !run.rerun && (run.triggered || run.attempt > 1),
            Self::Rerun(slot) => run.rerun && run.slot == to_system_time(slot),
        }
    }
}

/// Stores the trigger and waits until a machine has started the run. Withdraws the trigger on timeout.
pub(in crate::job) async fn trigger(client: &Client, key: &Key, trigger: Trigger) -> Result<RunInfo> {
    let store = &client.core.store;
    let clock = Clock::of_store(client, key).await?;
    let mut state = State::read_existing(client, key).await?;
    if let Trigger::Rerun(slot) = trigger {
        check_rerun(key, &state, slot, clock.now())?;
    }
    check_idle(client, key, &state, "trigger").await?;
    let latest_pause = Pause::read(client, key, &state, ReadFor::Decision).await?;
    let is_paused = latest_pause.active_at(clock.now()).is_some();
    if is_paused {
        return Err(invalid(format!("the job {key:?} is paused: resume it before you trigger it")));
    }

    // Fences increase with every run, so this distinguishes our run from earlier ones.
    let fence_before = state.run.as_ref().map_or(0, |run| run.fence);
    let give_up_at = store.env.now() + WAIT_FOR_MACHINE;
    // Without a shared clock, the trigger must also be valid on a machine whose clock is ahead.
    let skew = if store.properties.wall_clock == WallClock::Common { Duration::ZERO } else { MAX_SKEW };
    let expires_at = clock.now() + (WAIT_FOR_MACHINE + skew).as_micros() as Micros;

    let mut announce_error = None;
    let mut pause = FIRST_POLL;
    while store.env.now() < give_up_at {
        // A later caller may have replaced our trigger with one that expires later. That trigger starts a run too, so
        // it counts as ours.
        let is_trigger_stored = trigger.expiry_in(&state) >= Some(expires_at);
        if !is_trigger_stored && !trigger.is_behind_another(&state, clock.now()) {
            // The trigger may be gone because a run has consumed it.
            if let Some(run) = triggered_run_after(client, key, trigger, fence_before).await? {
                return Ok(run);
            }

            // Otherwise we haven't written the trigger yet, or another write has dropped it. If our write loses a race,
            // the next round notices.
            trigger.set_expiry(&mut state, Some(expires_at));
            state.write_revision(client, key).await?;
            announce_error = wake::try_announce(client, key).await.err();
            bell::ring(client, key).await;
        }

        store.env.sleep(pause).await;
        pause = (pause * 2).min(LONGEST_POLL);
        state = State::read_existing(client, key).await?;
    }

    let has_run_meanwhile = state.run.as_ref().is_some_and(|run| run.fence > fence_before);
    withdraw(client, key, trigger, state, expires_at).await?;
    // A machine that took the trigger at the last moment already holds the job's lock, but records its run slightly
    // later. Wait for that record before the final check.
    let is_lock_free_or_run_recorded = holder::until_lock_free_or_attempt_recorded(client, key).await;
    if let Some(run) = triggered_run_after(client, key, trigger, fence_before).await? {
        return Ok(run);
    }

    let may_be_held_without_run = !is_lock_free_or_run_recorded;
    let advice = if may_be_held_without_run {
        "Someone else holds its lock. See `tenure show` and the job's history before you try again".to_owned()
    } else if let Some(error) = announce_error {
        format!("The machines could not be notified: {error}. Try again")
    } else if has_run_meanwhile && let Trigger::Rerun(_) = trigger {
        "It was busy with other runs. Rerun one slot at a time, and wait for each run to end".to_owned()
    } else if let Trigger::Rerun(_) = trigger {
        "Check that a program or `tenure cron` of version 0.3 or later is scheduling it, and that --parallel leaves room \
         for it"
            .to_owned()
    } else {
        "Check that a program or `tenure cron` is scheduling it, and that --parallel leaves room for it. If your own \
         cron starts the job, use `tenure jobs retry`, and then run the job's line"
            .to_owned()
    };
    let message = format!("no machine has taken the trigger of the job {key:?} within {WAIT_FOR_MACHINE:?}. {advice}");
    Err(Error::new(ErrorKind::Timeout, message))
}

/// Fails unless `slot` is a past slot of the stored schedule, and the latest slot has no attempt to come.
fn check_rerun(key: &Key, state: &State, slot: Micros, now: Micros) -> Result<()> {
    let text = &state.timetable.schedule;
    let Some(schedule) = Schedule::from_stored(text) else {
        let advice = "Build this program with tenure's `calendar` feature";
        return Err(invalid(format!("the schedule {text:?} of the job {key:?} cannot be read. {advice}")));
    };

    let latest = schedule.slot_at(now)?;
    let latest_started = state.run.as_ref().map(|run| run.slot);
    // That run's slot may be from before a change of the schedule.
    if latest_started != Some(slot) && (slot > latest || schedule.slot_at(slot)? != slot) {
        let (earlier, later) =
            if slot > latest { (schedule.slot_before(latest)?, latest) } else { schedule.around(slot)? };
        return Err(invalid(format!(
            "{} is not a past slot of the job {key:?}, whose schedule is {text:?}. The nearest are {} and {}",
            timestamp(slot),
            timestamp(earlier),
            timestamp(later)
        )));
    }

    let may_still_start = latest_started < Some(latest) && latest > state.timetable.start.time();
    if slot == latest && may_still_start {
        return Err(invalid(format!(
            "the latest slot of the job {key:?} hasn't started, and a rerun wouldn't replace its run: retry the job instead"
        )));
    }
    if state.has_retry_for(latest) || state.next_attempt(now).is_some() {
        return Err(invalid(format!(
            "the job {key:?} is waiting for another attempt at its latest slot: rerun it after that attempt"
        )));
    }
    Ok(())
}

/// Finds a run with a higher fence that served the trigger. A slot may have started since, so the job's state isn't
/// enough.
async fn triggered_run_after(client: &Client, key: &Key, trigger: Trigger, fence: u64) -> Result<Option<RunInfo>> {
    let Some(history) = History::read(client, key).await? else { return Ok(None) };
    Ok(history.runs.into_iter().find(|run| trigger.is_answered_by(run) && run.fence.get() > fence))
}

/// Removes our trigger, identified by `expires_at`, but not a later caller's.
async fn withdraw(client: &Client, key: &Key, trigger: Trigger, mut state: State, expires_at: Micros) -> Result<()> {
    for _ in 0..MAX_ROUNDS {
        if trigger.expiry_in(&state) != Some(expires_at) {
            return Ok(());
        }
        trigger.set_expiry(&mut state, None);
        state = state.write_revision(client, key).await?;
    }
    Err(contended(key))
}
