//! Gives each [alert](super::alert) to one machine, until a report has succeeded.
//!
//! If the store refuses the marks, each machine keeps its own, because several reports are better than none.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports some of this"))]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use serde_json::Value;
use tokio::sync::Notify;

use super::alert::{Alert, Claim, Marks, Reporter};
use super::clock::{Clock, MAX_SKEW};
use super::companion::{Companion, Kept, Part, Purpose, unless_its_server_is_down};
use super::gaps::Gaps;
use super::history::{History, Pages, read_failure};
use super::info::observe;
use super::state::{Record, State};
use crate::base::env::Moment;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::client::info::Meta;
use crate::record::Micros;

/// The pause after the history could not be read.
const AFTER_ERROR: Duration = Duration::from_secs(10);
/// After an outage, a run that has lost its lock gets this time to record its end.
const LATE_END: Duration = Duration::from_millis(2_500);

/// The alerts of one job, for one machine.
#[derive(Debug)]
pub struct Alerts {
    client: Client,
    key: Key,
    attempts: u32,
    /// A machine that only logs has marks of its own, so that it takes no alert from one that has a hook.
    pub(super) by_hook: bool,
    pub(super) gaps: Kept<Gaps>,
    marks: Kept<Option<Marks>>,
    news: Notify,
    /// The [`Moment`] at which an open alert is due, or zero.
    due: AtomicU64,
    /// Whether our latest try has failed.
    has_failed: AtomicBool,
}

impl Alerts {
    pub(super) fn new(client: Client, key: Key, attempts: u32) -> Self {
        let (by_hook, gaps, marks, news, due, has_failed) = Default::default();
        Self { client, key, attempts, by_hook, gaps, marks, news, due, has_failed }
    }

    /// Says that the history may have a new entry.
    pub fn look_again(&self) {
        self.news.notify_one();
    }

    /// Waits until [`next`](Self::next) may have an alert.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost.
    pub async fn until_due(&self) {
        let due = self.due.load(Relaxed);
        tokio::select! {
            biased;
            () = self.news.notified() => {}
            () = self.client.client.store.env.sleep_until(Moment(due)), if due > 0 => {}
        }
    }

    /// An alert that the caller is to report, and then to [`settle`](Self::settle).
    ///
    /// # Errors
    ///
    /// If the job cannot be read.
    ///
    /// # Cancel safety
    ///
    /// The alert may have used up a try.
    pub async fn next(&self) -> Result<Option<Alert>> {
        let claimed = Box::pin(self.claim(false)).await;
        let (alert, pause) = match claimed {
            Ok(Claim::Due(alert)) => (Ok(Some(*alert)), None),
            Ok(Claim::DueIn(pause)) => (Ok(None), Some(pause)),
            Ok(Claim::Nothing) => (Ok(None), None),
            Err(error) => (Err(error), Some(AFTER_ERROR)),
        };
        self.due.store(pause.map_or(0, |pause| (self.client.client.store.env.now() + pause).0), Relaxed);
        alert
    }

    /// Records the result of a report.
    ///
    /// # Cancel safety
    ///
    /// The alert may be reported again.
    pub async fn settle(&self, alert: &Alert, has_succeeded: bool) {
        self.has_failed.store(!has_succeeded, Relaxed);
        let failed_at = if has_succeeded { None } else { Some(self.now().await) };
        self.change(|marks| marks.iter_mut().for_each(|marks| marks.settle(alert, failed_at))).await;
    }

    /// Writes all alerts that are due to the program's log.
    pub(super) async fn log(&self) {
        while let Ok(Some(alert)) = self.next().await {
            tracing::error!(lock = self.key.as_str(), "{}", alert.message.as_ref().unwrap_or(&alert.cause));
            self.settle(&alert, true).await;
        }
    }

    /// The marks. If there are none yet, all that has ended by this state counts as reported: a new hook gets no old alerts.
    pub(super) async fn marks(&self, state: &State) -> Marks {
        if let Some(marks) = self.change(|_| ()).await {
            return marks;
        }
        let run = state.run.clone().unwrap_or_default();
        let claims = Companion::<Value>::read(&self.client, &self.key, Part::Claims, Purpose::Show).await;
        let [was_overdue, was_interrupted] =
            [0, 1].map(|kind| claims.as_ref().is_ok_and(|claims| claims.data[kind]["fence"] == run.fence));
        let fence = run.fence.saturating_add(u64::from(run.ended.is_some() || was_interrupted));
        let first = Marks::new(fence, if was_overdue { state.timetable.next } else { run.slot() });
        self.change(|marks| _ = marks.get_or_insert_with(|| first.clone())).await.unwrap_or(first)
    }

    async fn claim(&self, has_waited: bool) -> Result<Claim> {
        let Self { client, key, .. } = self;
        let Some(seen) = observe(client, key).await? else { return Ok(Claim::Nothing) };
        let (before, now) = (self.marks(&seen.0).await, self.now().await);
        let (is_blocked, latest_run) = (seen.0.is_blocked(now), seen.0.run.as_ref().map_or(0, Record::slot));
        let attempts = || async {
            let failure = read_failure(client, key).await?;
            let is_news = failure.as_ref().is_some_and(|run| before.lacks(run));
            Ok((if is_news { Pages::read(client, key, Purpose::Show).await? } else { Pages::default() }, failure))
        };
        let (pages, failure) = unless_its_server_is_down(client, key, attempts).await?.unwrap_or_default();
        let stored = self.gaps.change(client, key, Part::Gaps, |_| ()).await;
        let (mut gaps, horizon) = (self.gaps.get(), now + MAX_SKEW.as_micros() as Micros);
        gaps.cut_at(horizon);
        // If our own clock is behind, those gaps are real, and their alerts must stay open.
        let known = if stored.is_ok() && gaps == self.gaps.get() { before.clone() } else { Marks::default() };
        let history = History::of(seen, gaps, pages, failure);
        let mut alerts = Alert::all(key, self.attempts, &history, history.runs.first().filter(|_| is_blocked));
        alerts.retain(|alert| self.by_hook || alert.message.is_some());
        if let Some(recovered) = client.client.store.health.recovered_at().filter(|_| !has_waited)
            && alerts.iter().any(|alert| before.is_new_interruption(alert))
        {
            client.client.store.env.sleep_until(recovered + LATE_END).await;
            return Box::pin(self.claim(true)).await;
        }
        // This may be the real cause, as when a run cannot release the lock.
        if let Err(error) = &stored {
            for alert in alerts.iter_mut().filter(|alert| alert.run.is_none() && !alert.blames_store) {
                alert.cause += &format!(". The store fails now: {error}");
            }
        }

        let reporter = Reporter { host: Meta::here(None).host, has_failed: self.has_failed.load(Relaxed) };
        let salt = client.client.store.env.bits() as Micros % 1_000_000;
        let claim = |marks: &mut Marks| {
            marks.cut_at(horizon.max(latest_run), latest_run);
            marks.take_in(&alerts, &known);
            marks.claim(&alerts, &reporter, now, salt)
        };
        let mut after = before.clone();
        let mut claimed = claim(&mut after);
        if after != before {
            self.change(|marks| claimed = marks.as_mut().map_or(Claim::Nothing, claim)).await;
        }
        Ok(claimed)
    }

    async fn change(&self, change: impl FnMut(&mut Option<Marks>)) -> Option<Marks> {
        let _ = self.marks.change(&self.client, &self.key, Part::Reported { by_hook: self.by_hook }, change).await;
        self.marks.get()
    }

    async fn now(&self) -> Micros {
        let own = Clock::own(&self.client);
        match Clock::recent(&self.client) {
            Some(clock) => clock.now(),
            None => Clock::shared(&self.client, &self.key, own.clone()).await.unwrap_or(own).now(),
        }
    }
}
