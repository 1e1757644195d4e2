//! A job's validated options.

use std::time::Duration;

use super::alerts::Alerts;
use super::alerts::changes::Changes;
use super::delay::Delay;
use super::rules::{Rules, Spread};
use super::stored::companion::{hash, is_companion};
use super::stored::notes::{check_has_notes, notes_of};
use super::stored::run_record::MAX_ATTEMPTS;
use super::stored::state::State;
use super::time::schedule::Schedule;
use crate::base::duration;
use crate::base::env::Env;
use crate::base::error::{Result, invalid};
use crate::base::key::Key;
use crate::client::client::Client;

/// The maximum number of a job's predecessors, each of which costs a read before every slot.
const MAX_PREDECESSORS: usize = 256;

/// A job with valid options.
#[derive(Debug)]
pub struct Plan {
    pub(super) client: Client,
    pub(super) key: Key,
    pub(super) rules: Rules,
    /// The jobs that have to succeed first.
    pub(super) after: Vec<Key>,
    pub(super) keeps_logs: bool,
    /// Another job, whose pause also applies to this one.
    pub(super) paused_with: Option<Key>,
    pub(super) alerts: Alerts,
}

impl Plan {
    /// Checks the options. `attempts` is how often the job may be started for one scheduled time. `late` is the longest
    /// allowed delay between that time and a start.
    ///
    /// # Errors
    ///
    /// If one is invalid, or the store has no notes.
    pub fn new(client: &Client, name: &str, schedule: Schedule, attempts: u32, late: Option<Duration>) -> Result<Self> {
        if !(1..=MAX_ATTEMPTS).contains(&attempts) {
            return Err(invalid(format!("{attempts} attempts are out of range: use 1 to {MAX_ATTEMPTS}")));
        }
        if late.is_some_and(|late| late.is_zero()) {
            // A run always starts slightly late, if only because of clock skew, so zero would never allow one.
            return Err(invalid(
                "with `late` of 0s, every run would be too late: allow more than the clock skew between machines",
            ));
        }

        let key = Key::new(name)?;
        if is_companion(&key) {
            return Err(invalid(format!("the name {key:?} is reserved for the data of another job: use another name")));
        }
        check_has_notes(client)?;

        let alerts = Alerts::new(client.clone(), key.clone(), attempts);
        let rules = Rules { schedule, attempts, late, delay: Delay::default(), spread: Spread::default() };
        Ok(Self { client: client.clone(), key, rules, after: Vec::new(), keeps_logs: false, paused_with: None, alerts })
    }

    /// Fails if the store will refuse the job's lock, so that the error surfaces at startup rather than at the first
    /// slot.
    pub(super) async fn check_server(&self) -> Result<()> {
        match notes_of(&**self.client.store())?.check_server(&self.key).await {
            // The job's own requests deal with an outage.
            Err(error) if error.is_transient() => Ok(()),
            checked => checked,
        }
    }

    /// Sets the `after` option.
    ///
    /// # Errors
    ///
    /// If a name is invalid or the job's own, or there are too many.
    pub fn after(mut self, names: &[String]) -> Result<Self> {
        let key = &self.key;
        if names.len() > MAX_PREDECESSORS {
            let advice = "Let a job in between follow some of them";
            return Err(invalid(format!("the job {key:?} runs after more than {MAX_PREDECESSORS} jobs. {advice}")));
        }
        for name in names {
            let predecessor = Key::new(name.as_str())
                .map_err(|error| invalid(format!("the job {key:?} runs after a job with an invalid name: {error}")))?;
            if predecessor == *key {
                return Err(invalid(format!("the job {key:?} cannot run after itself: name another job")));
            }
            if !self.after.contains(&predecessor) {
                self.after.push(predecessor);
            }
        }
        Ok(self)
    }

    /// Sets the `spread` option.
    ///
    /// # Errors
    ///
    /// If it could make a slot too late.
    pub fn with_spread(mut self, limit: Option<Duration>) -> Result<Self> {
        let Some(limit) = limit else { return Ok(self) };
        if let Some(late) = self.rules.late.filter(|late| limit >= *late) {
            return Err(invalid(format!(
                "a `spread` of {} could delay a run beyond its `late` of {}: use a shorter spread",
                duration::text(limit),
                duration::text(late)
            )));
        }
        self.rules.spread = Spread { limit, hash: hash(&self.key) };
        Ok(self)
    }

    /// Sets the `attempt_delay` option.
    pub fn with_attempt_delay(mut self, delay: Option<Duration>) -> Self {
        self.rules.delay.option = delay;
        self
    }

    /// Enables backoff between attempts even without `attempt_delay`. This is for callers that run a scheduler.
    pub fn with_backoff(mut self) -> Self {
        self.rules.delay.has_backoff = true;
        self.alerts.late_results.can_defer_alerts = true;
        self
    }

    /// Sets the `warn_after` option.
    pub fn with_warn_after(mut self, limit: Option<Duration>) -> Self {
        self.alerts.warn_after = limit;
        self
    }

    /// Sets whether the caller stores the output of its attempts.
    pub fn with_logs(mut self, keeps_logs: bool) -> Self {
        self.keeps_logs = keeps_logs;
        self
    }

    /// Names the caller's application, so that two applications notice if they share the job.
    pub fn with_app(mut self, app: Option<String>) -> Self {
        self.alerts.app = app;
        self
    }

    /// Makes a scheduler treat the job as paused while the job `name` is.
    pub fn paused_with(mut self, name: Option<&str>) -> Self {
        self.paused_with = name.and_then(|name| Key::new(name).ok());
        self
    }

    /// Sets whether the caller passes alerts to a hook in addition to logging them.
    pub fn with_hook(mut self, has_hook: bool) -> Self {
        self.alerts.has_hook = has_hook;
        self
    }

    /// Sets whether the caller has a hook for changes in the job's condition.
    pub fn with_change_hook(mut self, has_hook: bool) -> Self {
        self.alerts.changes = has_hook.then(|| Changes::new(self.client.clone(), self.key.clone(), self.rules.clone()));
        self
    }

    /// The job's alerts.
    pub fn alerts(&self) -> &Alerts {
        &self.alerts
    }

    pub(super) fn follows_schedule(&self) -> bool {
        self.rules.delay.has_backoff
    }

    pub(super) fn env(&self) -> &Env {
        &self.client.core.store.env
    }

    /// Returns a warning if the job was last run or scheduled with a different schedule.
    pub(super) fn other_schedule_warning(&self, state: &State) -> Option<String> {
        if self.rules.has_same_schedule(state) {
            return None;
        }

        let key = &self.key;
        let ours = self.rules.schedule.as_str();
        let theirs = &state.timetable.schedule;
        let last_host = match &state.run {
            Some(run) => format!(", and last ran on {:?}", run.host),
            None => String::new(),
        };
        Some(format!(
            "the job {key:?} has the schedule {ours:?} here, but {theirs:?} in the store{last_host}. Use the same one \
             on all machines: until then, it runs on both schedules"
        ))
    }
}
