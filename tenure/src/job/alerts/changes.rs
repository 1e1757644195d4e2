//! Claims the reports of a change hook, by comparing the job's [condition](super::condition) with its stored
//! [status](super::status).
//!
//! The status is always read before the job, and only replaced if nobody has written it since. A machine with an
//! outdated view of the job therefore can't undo a newer report.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use super::alarm::Alarm;
use super::alert::{Alert, AlertReason};
use super::condition::Condition;
use super::marks::{Claim, PAUSE_AFTER_ERROR, TryEnd, random_delay};
use super::status::Status;
use crate::base::env::Env;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::sync::Mutex;
use crate::client::client::Client;
use crate::job::rules::Rules;
use crate::job::stored::companion::{Companion, Part, ReadFor};
use crate::job::stored::gaps::Gaps;
use crate::job::stored::info::{Observed, RunInfo, RunResult, observe_run};
use crate::job::stored::notes::{MAX_ROUNDS, contended, raise_note};
use crate::job::stored::outage::{BeforeAlert, LateResults, repeat_in_outage};
use crate::job::stored::pages::Pages;
use crate::job::stored::state::State;
use crate::job::time::clock::Clock;

/// How long to retry a failing store. `tenure run` is about to exit, and its next run may be a day away.
const RETRY_FOR: Duration = Duration::from_secs(5);

/// One machine's change reports for one job.
#[derive(Debug)]
pub(in crate::job) struct Changes {
    client: Client,
    key: Key,
    rules: Rules,
    /// Rings when a report may be due although the job's state hasn't changed.
    alarm: Alarm,
    /// The last status we saw, if it was open. If the store lost it, nobody would report the recovery.
    backup: Mutex<Option<Companion<Status>>>,
    /// Our latest try, until the store has its result.
    unsettled: Mutex<Option<EndedTry>>,
    /// Whether our latest try has failed.
    has_failed: AtomicBool,
}

/// What the rest of the job's alerts contribute to a claim.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) app: &'a Option<String>,
    pub(super) warn_after: Option<Duration>,
    pub(super) late_results: &'a LateResults,
}

/// A change that this machine must report and then [settle](Changes::settle).
pub(super) struct Claimed {
    pub(super) alert: Alert,
    claim: Status,
}

#[derive(Clone, Debug)]
struct EndedTry {
    claim: Status,
    end: TryEnd,
}

impl Changes {
    pub(in crate::job) fn new(client: Client, key: Key, rules: Rules) -> Self {
        Self {
            client,
            key,
            rules,
            alarm: Alarm::default(),
            backup: Mutex::new(None),
            unsettled: Mutex::new(None),
            has_failed: AtomicBool::new(false),
        }
    }

    /// This is cancel safe.
    pub(super) async fn until_due(&self) {
        self.alarm.wait(self.env()).await;
    }

    /// Claims the report of a change, if one is due. If the store keeps failing, this only sets the alarm,
    /// because an unclaimed report could be out of order.
    pub(super) async fn next(&self, context: Context<'_>) -> Option<Claimed> {
        repeat_in_outage(&self.client, RETRY_FOR, || Box::pin(self.claim(context))).await.unwrap_or_else(|_| {
            self.alarm.ring_by(self.env().now() + PAUSE_AFTER_ERROR);
            None
        })
    }

    /// Records the result of a report. If the store fails, the next claim records it instead.
    pub(super) async fn settle(&self, Claimed { claim, .. }: Claimed, has_succeeded: bool) {
        self.has_failed.store(!has_succeeded, Relaxed);
        let end = if has_succeeded { TryEnd::Succeeded } else { TryEnd::FailedAt(self.clock().await.now()) };
        *self.unsettled.lock() = Some(EndedTry { claim, end });

        if let Ok(mut stored) = self.read_status().await
            && self.backup_if_lost(&stored).is_none()
        {
            let _ = self.write_result(&mut stored).await;
        }
    }

    async fn claim(&self, context: Context<'_>) -> Result<Option<Claimed>> {
        let Self { client, key, .. } = self;
        for _ in 0..MAX_ROUNDS {
            let mut stored = self.read_status().await?;
            let clock = self.clock().await;
            let before_read = clock.now();
            let Some(job) = self.read_job().await? else { return Ok(None) };

            if let Some(backup) = self.backup_if_lost(&stored) {
                raise_note(client, &Part::Condition.key(key), backup.note()?).await?;
                continue;
            }
            self.back_up(&stored);
            if self.unsettled.lock().is_some() {
                self.write_result(&mut stored).await?;
                continue;
            }

            let gaps = Companion::<Gaps>::read(client, key, Part::Gaps, ReadFor::Decision).await?.data;
            let pages = self.read_pages_if_needed(&job, &stored.data).await?;
            let latest = job.state.run.clone().map(|run| RunInfo::new(run, job.is_interrupted));
            let mut condition = Condition::of(key, &self.rules, job, gaps, &pages, before_read);
            if let Some(running) = latest.filter(|run| run.result == RunResult::Running)
                && let Some(own_limit) = context.warn_after
            {
                condition.check_slowness(key, &running, running.warn_after.unwrap_or(own_limit), before_read);
            }
            if let Some(deadline) = condition.deadline {
                self.alarm.ring_by(self.env().now() + clock.until(deadline));
            }

            if condition.failing.as_ref().is_some_and(|alert| alert.reason == AlertReason::Interrupted) {
                match context.late_results.before_alert(client).await {
                    BeforeAlert::Proceed => {}
                    BeforeAlert::ReadAgain => continue,
                    BeforeAlert::DeferBy(time) => {
                        self.alarm.ring_by(self.env().now() + time);
                        return Ok(None);
                    }
                }
            }

            let mut status = stored.data.clone();
            let claim = status.claim(condition, self.has_failed.load(Relaxed), clock.now(), random_delay(self.env()));
            if let Claim::Due(_) = claim {
                status.app.clone_from(context.app);
            }
            if status != stored.data && !self.write(&mut stored, &status).await? {
                continue;
            }
            match claim {
                Claim::Due(alert) => return Ok(Some(Claimed { alert: *alert, claim: status })),
                Claim::DueIn(pause) => self.alarm.ring_by(self.env().now() + pause),
                Claim::Nothing => {}
            }
            return Ok(None);
        }
        Err(contended(key))
    }

    async fn read_status(&self) -> Result<Companion<Status>> {
        Companion::read(&self.client, &self.key, Part::Condition, ReadFor::Decision).await
    }

    /// Returns `None` if the store doesn't have the job.
    async fn read_job(&self) -> Result<Option<Observed>> {
        let Self { client, key, .. } = self;
        // On a quorum, `peek` could return an older state than the one that another machine has reported.
        let Some(state) = State::read(client, key).await? else { return Ok(None) };
        observe_run(client, key, state).await
    }

    /// A healthy job's earlier attempts don't matter, so its checks stay cheap.
    async fn read_pages_if_needed(&self, job: &Observed, status: &Status) -> Result<Pages> {
        let latest = job.state.run.as_ref();
        let is_first_since_success = job.state.previous_failure.is_none() && !status.is_open();
        let has_no_end = latest.is_none_or(|run| !run.has_ended());
        if latest.is_some_and(|run| job.state.counts_as_success(run)) || (has_no_end && is_first_since_success) {
            return Ok(Pages::default());
        }
        Pages::read(&self.client, &self.key, ReadFor::Decision).await
    }

    /// Writes the result of our latest try, unless another write comes first.
    async fn write_result(&self, stored: &mut Companion<Status>) -> Result<()> {
        let Some(EndedTry { claim, end }) = self.unsettled.lock().clone() else { return Ok(()) };
        let mut status = stored.data.clone();
        status.settle(&claim, end);
        if status == stored.data || self.write(stored, &status).await? {
            *self.unsettled.lock() = None;
        }
        Ok(())
    }

    /// Returns `false` if another write came first.
    async fn write(&self, stored: &mut Companion<Status>, status: &Status) -> Result<bool> {
        // After a lost reply, only the same write can recognise its claim. A fresh read would mistake it for someone
        // else's.
        let write = || async {
            let mut copy = stored.clone();
            let is_written = copy.write_and_reload(&self.client, status).await?;
            Ok((copy, is_written))
        };
        let (reloaded, is_written) = repeat_in_outage(&self.client, RETRY_FOR, write).await?;
        *stored = reloaded;
        self.back_up(stored);
        Ok(is_written)
    }

    /// A closed status is never written back, because it could replace one that was opened after the loss.
    fn back_up(&self, stored: &Companion<Status>) {
        *self.backup.lock() = stored.data.is_open().then(|| stored.clone());
    }

    /// Whether the hook may believe that the job is failing, as of our latest look.
    pub(super) fn is_open(&self) -> bool {
        self.backup.lock().is_some() || self.unsettled.lock().is_some()
    }

    pub(super) fn discard_backup(&self) {
        *self.backup.lock() = None;
    }

    fn backup_if_lost(&self, stored: &Companion<Status>) -> Option<Companion<Status>> {
        self.backup.lock().clone().filter(|backup| backup.version() > stored.version())
    }

    async fn clock(&self) -> Clock {
        Clock::recent_or_own(&self.client, &self.key).await
    }

    fn env(&self) -> &Env {
        &self.client.core.store.env
    }
}
