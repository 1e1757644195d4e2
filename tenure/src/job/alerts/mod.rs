//! Hands each [`alert`] to one machine at a time, until it has been reported successfully.
//!
//! A machine reports an alert either to its log or to a *hook*, which is a user-supplied command or a [`callback`].
//! It *claims* the alert first, so that no other machine reports it concurrently. Each claim starts a *try*: one
//! invocation of the hook. Programs, `tenure run` and `tenure cron` all do this through [`Alerts::deliver`].
//!
//! If the store refuses to write the [`marks`], each machine keeps its own copy, because duplicate reports are better
//! than none.
//!
//! A second hook hears of [`changes`]: once when the job starts failing, and once when it recovers. They go through
//! the same loop, but have a note of their own. The time between the two is an *incident*. A daemon keeps the
//! [`incidents`] that aren't about one job's runs in memory, and [`closing`] resolves those that nobody keeps any more.
//!
//! This module depends on `rules`, `stored` and `time`.

mod alarm;
pub(super) mod alert;
pub(super) mod callback;
pub(super) mod changes;
pub(super) mod closing;
mod condition;
pub(super) mod incidents;
pub(super) mod marks;
pub(super) mod recipient;
mod status;
mod unrecorded;

use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::Notify;

use self::alarm::Alarm;
use self::alert::{Alert, Position};
use self::changes::{Changes, Claimed, Context};
use self::marks::{Claim, Marks, PAUSE_AFTER_ERROR, Reporter, TryEnd, random_delay};
use self::recipient::{Delivery, Recipient};
use self::unrecorded::{Unrecorded, Waiting};
use super::stored::companion::{Part, ReadFor, unless_its_server_is_down};
use super::stored::gaps::Gaps;
use super::stored::history::{History, read_failure};
use super::stored::info::{RunInfo, RunResult, observe};
use super::stored::kept::Kept;
use super::stored::outage::{BeforeAlert, LateResults};
use super::stored::pages::Pages;
use super::stored::run_record::RunRecord;
use super::stored::state::State;
use super::time::clock::{Clock, MAX_SKEW, micros};
use crate::base::env::{Env, Moment};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::system::host_name;
use crate::client::client::Client;
use crate::client::info::to_system_time;
use crate::record::Micros;

/// The value of `Alerts::due_at` while no alert is open.
const NOTHING_DUE: u64 = 0;

/// The alerts of one job, for one machine.
#[derive(Debug)]
pub struct Alerts {
    client: Client,
    key: Key,
    attempts: u32,
    /// Whether alerts go to a hook. Machines that only log use separate marks, so that they don't take alerts away from
    /// a machine with a hook.
    pub(super) has_hook: bool,
    /// Only a machine with this option reports slow attempts, because other hooks may not expect a running job.
    pub(super) warn_after: Option<Duration>,
    /// The application that this machine runs the job for, if it was named.
    pub(super) app: Option<String>,
    pub(super) late_results: LateResults,
    /// `None` unless this machine has a change hook.
    pub(super) changes: Option<Changes>,
    /// Rings when an attempt may have become slow.
    slow_alarm: Alarm,
    pub(super) gaps: Kept<Gaps>,
    marks: Kept<Option<Marks>>,
    unrecorded: Unrecorded,
    /// Notified when the history may have a new entry.
    news: Notify,
    /// The [`Moment`] at which an open alert is due, or [`NOTHING_DUE`].
    due_at: AtomicU64,
    /// Whether our latest try has failed.
    has_failed: AtomicBool,
}

/// An alert that this machine has to report.
enum Taken<'a> {
    Claimed(Alert),
    Unrecorded(Waiting),
    Change(&'a Changes, Claimed),
}

/// A snapshot of the history's alerts, with the context that a claim needs.
struct Reading {
    alerts: Vec<Alert>,
    /// The marks from before the history was read.
    marks: Marks,
    now: Micros,
    /// No correct clock shows a later time than this.
    horizon: Micros,
    /// The slot of the latest attempt, or 0.
    latest_slot: Micros,
    /// Whether `alerts` covers all stored gaps. This is `false` if the store failed or we left out future gaps.
    has_all_gaps: bool,
    /// The attempt that is running.
    running: Option<Position>,
}

/// The attempts that are no longer in the job's state.
#[derive(Default)]
struct PastAttempts {
    pages: Pages,
    latest_failure: Option<RunInfo>,
    /// The fences of those that were stopped.
    stopped: Vec<u64>,
}

impl Reading {
    fn has_new_interruption(&self) -> bool {
        self.alerts.iter().any(|alert| self.marks.is_new_interruption(alert))
    }

    fn update_marks(&self, marks: &mut Marks) {
        marks.reset_future_gap(self.horizon.max(self.latest_slot), self.latest_slot);
        // Gaps missing from this snapshot may be real, for example if our clock is behind, so keep their alerts open.
        if self.has_all_gaps {
            marks.drop_vanished(&self.alerts, self.running, &self.marks);
        }
        marks.open_new(&self.alerts);
    }
}

impl Alerts {
    pub(super) fn new(client: Client, key: Key, attempts: u32) -> Self {
        Self {
            client,
            key,
            attempts,
            has_hook: false,
            warn_after: None,
            app: None,
            late_results: LateResults::default(),
            changes: None,
            slow_alarm: Alarm::default(),
            gaps: Kept::default(),
            marks: Kept::default(),
            unrecorded: Unrecorded::default(),
            news: Notify::new(),
            due_at: AtomicU64::new(NOTHING_DUE),
            has_failed: AtomicBool::new(false),
        }
    }

    /// Signals that the history may have a new entry.
    pub fn look_again(&self) {
        self.news.notify_one();
    }

    /// Whether the job's next success may have to be reported.
    pub(super) fn has_open_incident(&self) -> bool {
        self.changes.as_ref().is_some_and(Changes::is_open)
    }

    /// Call this when only other machines run the job, so we won't hear of its recovery. If we wrote an outdated
    /// incident back after the store had lost the note, it would suppress the next report that the job is failing.
    pub(super) fn leave_incident_to_others(&self) {
        if let Some(changes) = &self.changes {
            changes.discard_backup();
        }
    }

    /// Signals that an attempt may have been running this long on some machine, so that we notice in time if it's slow.
    pub fn expect_attempt(&self, running_for: Duration) {
        if let Some(time_left) = self.warn_after.and_then(|limit| limit.checked_sub(running_for)) {
            self.slow_alarm.ring_by(self.env().now() + time_left);
        }
    }

    /// Queues our finished attempt, whose job has vanished from the store. If it failed, the next delivery reports it.
    pub(super) fn add_unrecorded(&self, run: RunRecord) {
        if self.has_hook
            && let Some(alert) = Alert::of_attempt(&self.key, &RunInfo::of_past(run))
        {
            self.unrecorded.add(alert);
        }
    }

    /// Queues an alert that this machine restored the job during `slot`.
    pub(super) fn add_data_loss(&self, slot: Micros) {
        self.unrecorded.add(Alert::of_data_loss(&self.key, self.attempts, to_system_time(slot)));
        self.look_again();
    }

    /// Whether the user has set an option that depends on alerts.
    pub(super) fn is_asked_for(&self) -> bool {
        self.has_hook || self.warn_after.is_some() || self.changes.is_some()
    }

    /// Waits until [`deliver`](Self::deliver) may find an alert.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost.
    pub async fn until_due(&self) {
        let due_at = self.due_at.load(Relaxed);
        let retry_at = self.unrecorded.next_retry();
        let change_is_due = async {
            match &self.changes {
                Some(changes) => changes.until_due().await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            () = self.news.notified() => {}
            () = self.env().sleep_until(Moment(due_at)), if due_at != NOTHING_DUE => {}
            () = self.env().sleep_until(retry_at.unwrap_or_default()), if retry_at.is_some() => {}
            () = self.slow_alarm.wait(self.env()), if self.warn_after.is_some() => {}
            () = change_is_due => {}
        }
    }

    /// Reports the alerts and changes that are due to `recipient`, one at a time, and records which of them need another
    /// try.
    ///
    /// # Cancel safety
    ///
    /// An alert from the history may be reported again, once its claim has expired. An unrecorded one may be lost.
    pub async fn deliver(&self, recipient: &impl Recipient) -> Delivery {
        loop {
            let take_next = async {
                // The permit comes first, or the claim could expire while we queue for it.
                let permit = match recipient.permits() {
                    Some(permits) => permits.acquire().await.ok(),
                    None => None,
                };
                (permit, self.take_next().await)
            };
            let (_permit, next) = tokio::select! {
                biased;
                () = recipient.give_up() => return Delivery::GivenUp,
                taken = take_next => taken,
            };

            match next {
                Ok(Some(Taken::Claimed(alert))) => {
                    let has_succeeded = recipient.report(&alert).await;
                    self.settle(&alert, has_succeeded).await;
                }
                Ok(Some(Taken::Unrecorded(waiting))) => {
                    let has_succeeded = recipient.report(&waiting.alert).await;
                    if !has_succeeded {
                        self.unrecorded.retry_later(waiting, self.env().now());
                    }
                }
                Ok(Some(Taken::Change(changes, claimed))) => {
                    let has_succeeded = recipient.report(&claimed.alert).await;
                    Box::pin(changes.settle(claimed, has_succeeded)).await;
                }
                Ok(None) => return Delivery::Complete,
                Err(_) => return Delivery::StoreFailed,
            }
        }
    }

    async fn take_next(&self) -> Result<Option<Taken<'_>>> {
        if let Some(waiting) = self.unrecorded.take_due(self.env().now()) {
            return Ok(Some(Taken::Unrecorded(waiting)));
        }
        // A change may page someone, so it doesn't queue behind a backlog of alerts.
        let context = Context { app: &self.app, warn_after: self.warn_after, late_results: &self.late_results };
        if let Some(changes) = &self.changes
            && let Some(claimed) = changes.next(context).await
        {
            return Ok(Some(Taken::Change(changes, claimed)));
        }
        Ok(self.next().await?.map(Taken::Claimed))
    }

    /// Claims an alert that the caller is to report, and then to [`settle`](Self::settle). It also sets the time until
    /// which [`until_due`](Self::until_due) waits.
    ///
    /// # Errors
    ///
    /// If the job cannot be read.
    ///
    /// # Cancel safety
    ///
    /// The alert may have used up a try.
    pub async fn next(&self) -> Result<Option<Alert>> {
        match Box::pin(self.claim()).await {
            Ok(Claim::Due(alert)) => {
                self.due_at.store(NOTHING_DUE, Relaxed);
                Ok(Some(*alert))
            }
            Ok(Claim::DueIn(pause)) => {
                self.set_due_in(pause);
                Ok(None)
            }
            Ok(Claim::Nothing) => {
                self.due_at.store(NOTHING_DUE, Relaxed);
                Ok(None)
            }
            Err(error) => {
                self.set_due_in(PAUSE_AFTER_ERROR);
                Err(error)
            }
        }
    }

    fn set_due_in(&self, pause: Duration) {
        let Moment(due_at) = self.env().now() + pause;
        self.due_at.store(due_at, Relaxed);
    }

    /// Records the result of a report.
    ///
    /// # Cancel safety
    ///
    /// The alert may be reported again.
    pub async fn settle(&self, alert: &Alert, has_succeeded: bool) {
        self.has_failed.store(!has_succeeded, Relaxed);
        let end = if has_succeeded { TryEnd::Succeeded } else { TryEnd::FailedAt(self.now().await) };
        let settle = |marks: &mut Option<Marks>| {
            if let Some(marks) = marks {
                marks.settle(alert, end);
            }
        };
        self.change_marks(settle).await;
    }

    /// Returns `true` if the store has no attempt of this job, as after `forget`. Any earlier failure has then lost its
    /// alert.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe: it only reads from the store.
    pub async fn is_history_gone(&self) -> bool {
        let state = State::peek(&self.client, &self.key).await;
        state.is_ok_and(|state| state.is_none_or(|state| state.run.is_none()))
    }

    /// Reads the marks, and creates them if there are none yet.
    pub(super) async fn ensure_marks(&self, state: &State) -> Marks {
        let earlier = self.marks.local_copy();
        // If the store fails, fall back to our own copy.
        let _ = self.marks.sync(&self.client, &self.key, self.part_of_marks()).await;
        if let Some(marks) = self.marks.local_copy() {
            return marks;
        }

        let first = Self::first_marks(state, earlier.as_ref());
        let create = |marks: &mut Option<Marks>| {
            // Another machine may have created them in the meantime.
            if marks.is_none() {
                *marks = Some(first.clone());
            }
        };
        self.change_marks(create).await;
        self.marks.local_copy().unwrap_or(first)
    }

    /// Builds a job's initial marks. Everything that has ended in `state` counts as reported, so that a new hook gets
    /// no old alerts. If the store has lost our `earlier` marks, the hook isn't new, so a run that they hadn't seen
    /// still gets its alert.
    fn first_marks(state: &State, earlier: Option<&Marks>) -> Marks {
        let run = state.run.clone().unwrap_or_default();
        let is_unseen = earlier.is_some_and(|marks| marks.is_new(&RunInfo::of_past(run.clone())));
        let is_run_reported = run.has_ended() && !is_unseen;
        // Fences increase with every run, so the marks use them to identify runs.
        let first_unreported_fence = if is_run_reported { run.fence.saturating_add(1) } else { run.fence };
        Marks::new(first_unreported_fence, run.slot)
    }

    /// Reads the history, and starts a try if an alert is due.
    async fn claim(&self) -> Result<Claim> {
        let Some(mut reading) = self.read().await? else { return Ok(Claim::Nothing) };
        if reading.has_new_interruption() {
            match self.late_results.before_alert(&self.client).await {
                BeforeAlert::Proceed => {}
                BeforeAlert::DeferBy(time) => return Ok(Claim::DueIn(time)),
                BeforeAlert::ReadAgain => {
                    let Some(again) = self.read().await? else { return Ok(Claim::Nothing) };
                    reading = again;
                }
            }
        }

        let reporter = Reporter { host: host_name(), has_failed: self.has_failed.load(Relaxed) };
        let random_delay = random_delay(self.env());
        let claim_in = |marks: &mut Marks| {
            reading.update_marks(marks);
            marks.claim(&reading.alerts, &reporter, reading.now, random_delay)
        };

        // Skip the write if the claim doesn't change a copy of the marks.
        let mut copy = reading.marks.clone();
        let result_in_copy = claim_in(&mut copy);
        if copy == reading.marks {
            return Ok(result_in_copy);
        }

        // Another machine may have changed the marks since we read them, so repeat the claim on the stored ones.
        // `change_marks` calls the closure at least once.
        let mut result_in_store = Claim::Nothing;
        let claim_in_store = |stored: &mut Option<Marks>| {
            result_in_store = match stored {
                Some(marks) => claim_in(marks),
                // The marks are gone, for example because an operator deleted the job.
                None => Claim::Nothing,
            };
        };
        self.change_marks(claim_in_store).await;
        Ok(result_in_store)
    }

    /// Reads the marks and then the history. Returns `None` if the job doesn't exist.
    async fn read(&self) -> Result<Option<Reading>> {
        let Self { client, key, .. } = self;
        let Some(observed) = observe(client, key).await? else { return Ok(None) };
        let marks = self.ensure_marks(&observed.state).await;
        let now = self.now().await;
        let has_future_run = observed.state.has_future_run(now);
        let latest_slot = observed.state.run.as_ref().map_or(0, |run| run.slot);

        // In a ring or a cluster, the attempt history may be on a different server than the job's state. If only that
        // server is down, continue without it.
        let attempts = unless_its_server_is_down(client, key, || self.read_attempts(&marks)).await?;
        let PastAttempts { pages, latest_failure, mut stopped } = attempts.unwrap_or_default();
        stopped.extend(&observed.state.stopped);

        // If the store fails, fall back to our own copy of the gaps.
        let gaps_synced = self.gaps.sync(client, key, Part::Gaps).await;
        let horizon = now + MAX_SKEW.as_micros() as Micros;
        let mut gaps_to_horizon = self.gaps.local_copy();
        gaps_to_horizon.drop_after(horizon);
        let has_dropped_gaps = gaps_to_horizon != self.gaps.local_copy();
        let has_all_gaps = gaps_synced.is_ok() && !has_dropped_gaps;

        let history = History::of(observed, gaps_to_horizon, pages.records().collect(), latest_failure);
        let mut alerts = self.alerts_of(&history, has_future_run, &stopped);
        let running = history.runs.first().filter(|run| run.result == RunResult::Running);
        if let Some(run) = running {
            alerts.extend(self.alert_if_slow(run, now));
        }
        let running = running.map(Position::of_run);

        // A failing store may be the real cause of missed slots, for example if a run couldn't release the job's lock.
        // So add the store's error to those alerts.
        if let Err(error) = gaps_synced {
            for alert in &mut alerts {
                let is_about_slots = alert.run.is_none();
                if is_about_slots && !alert.blames_store {
                    alert.cause += &format!(". The store fails now: {error}");
                }
            }
        }
        Ok(Some(Reading { alerts, marks, now, horizon, latest_slot, has_all_gaps, running }))
    }

    /// Reads the latest failure, and also the history pages if a failure may still need a report.
    async fn read_attempts(&self, marks: &Marks) -> Result<PastAttempts> {
        let Self { client, key, .. } = self;
        let latest_failure = read_failure(client, key).await?;
        let needs_pages = latest_failure.as_ref().is_some_and(|run| marks.may_lack_report(run));
        if !needs_pages {
            return Ok(PastAttempts { latest_failure, ..PastAttempts::default() });
        }

        let pages = Pages::read(client, key, ReadFor::Display).await?;
        // An attempt may have been stopped since the caller read the state. Its marker is written before its history.
        let state = if self.has_hook { State::peek(client, key).await? } else { None };
        Ok(PastAttempts { pages, latest_failure, stopped: state.unwrap_or_default().stopped })
    }

    /// Returns the alert for a running attempt that is over its limit. If it isn't yet, this sets the alarm.
    fn alert_if_slow(&self, run: &RunInfo, now: Micros) -> Option<Alert> {
        let own_limit = self.warn_after?;
        // The attempt's own limit wins, so that all machines agree with `tenure jobs`.
        let limit = run.warn_after.unwrap_or(own_limit);
        let time_left = limit.saturating_sub(Duration::from_micros(now.saturating_sub(micros(run.started))));
        if time_left.is_zero() {
            return Some(Alert::of_slow_attempt(&self.key, run, limit));
        }
        self.slow_alarm.ring_by(self.env().now() + time_left);
        None
    }

    /// The alerts that this machine may report. `has_future_run` says whether the slot of the latest run is in the
    /// future, and `stopped` has the fences of the attempts that need no report.
    fn alerts_of(&self, history: &History, has_future_run: bool, stopped: &[u64]) -> Vec<Alert> {
        let future_run = if has_future_run { history.runs.first() } else { None };
        let mut alerts = Alert::all(&self.key, self.attempts, history, future_run);
        for alert in &mut alerts {
            alert.is_silent = alert.run.as_ref().is_some_and(|run| stopped.contains(&run.fence.get()));
        }
        if !self.has_hook {
            // Without a hook we only log, and a failed attempt has already been logged by its own machine.
            alerts.retain(|alert| alert.message.is_some());
        }
        alerts
    }

    /// If the store fails, only our own copy of the marks has the change.
    async fn change_marks(&self, change: impl FnMut(&mut Option<Marks>)) {
        let _ = self.marks.change(&self.client, &self.key, self.part_of_marks(), change).await;
    }

    fn part_of_marks(&self) -> Part {
        if self.has_hook { Part::Reported } else { Part::Logged }
    }

    /// The store's time, or our own if the store fails.
    async fn now(&self) -> Micros {
        Clock::recent_or_own(&self.client, &self.key).await.now()
    }

    fn env(&self) -> &Env {
        &self.client.core.store.env
    }
}
