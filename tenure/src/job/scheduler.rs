//! Keeps a job's schedule in a program: waits for each slot by the store's clock, and then for the job's lock.

use std::time::Duration;

use super::clock::Clock;
use super::slot::{Plan, Slot};
use super::state::State;
use crate::base::backoff::Backoff;
use crate::base::error::{Error, ErrorKind, Result};
use crate::client::guard::Guard;
use crate::client::lock::Lock;
use crate::leader::work::{Denials, pause_after, rest};
use crate::record::Micros;

/// How often the store's clock is read between two slots. It may drift, or be set.
const LONGEST_SLEEP: Duration = Duration::from_secs(60);

pub(super) struct Scheduler<'a> {
    plan: &'a Plan,
    lock: Lock,
    /// Slots up to this time are no longer ours to run; `None` before the store was reached.
    done: Option<Micros>,
    /// Our attempts at the present slot that did not succeed.
    failures: u32,
    pause: Duration,
    denials: Denials,
}

impl<'a> Scheduler<'a> {
    pub(super) fn new(plan: &'a Plan, lock: Lock) -> Self {
        Self { plan, lock, done: None, failures: 0, pause: Duration::ZERO, denials: Denials::default() }
    }

    /// Waits, also through outages, until a slot is to be run and the lock is held.
    pub(super) async fn next(&mut self) -> Result<(Slot<'a>, Guard)> {
        let (env, mut backoff) = (self.plan.env(), Backoff::default());
        loop {
            rest(&self.plan.client, std::mem::take(&mut self.pause)).await;
            match self.step().await {
                Ok(Some(due)) => return Ok(due),
                Ok(None) => backoff = Backoff::default(),
                Err(error) if self.may_pass(&error) => {
                    if backoff.failures == 0 {
                        tracing::warn!(lock = self.lock.name(), %error, "the job waits");
                    }
                    self.pause = backoff.failed(env);
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn step(&mut self) -> Result<Option<(Slot<'a>, Guard)>> {
        let plan @ Plan { client, key, .. } = self.plan;
        client.client.check_open()?;
        let clock = Clock::shared(client, key, Clock::own(client)).await?;
        let slot = plan.slot_at(clock.now(), clock)?;
        if self.done.is_none() {
            self.done = Some(self.register(&slot).await?);
        }
        if Some(slot.at) <= self.done || slot.check(Duration::ZERO, warn).await?.is_some() {
            self.finished(&slot);
            return Ok(None);
        }
        match self.lock.lock().timeout(slot.clock.until(slot.next)).await {
            Err(error) if error.is_timeout() => Ok(None),
            guard => Ok(Some((slot, guard?))),
        }
    }

    /// Returns the time after which slots count. A new or changed schedule begins with the next slot, so that a deployment starts
    /// no job by surprise. Otherwise the present slot is caught up.
    async fn register(&self, slot: &Slot<'_>) -> Result<Micros> {
        let Plan { client, key, .. } = self.plan;
        let stored = State::read(client, key).await?;
        if let Some(stored) = &stored {
            let Some(message) = self.plan.disagreement(stored) else { return Ok(stored.since.min(slot.at)) };
            warn(message);
        }
        let State { run, success, revision, .. } = stored.unwrap_or_default();
        let revision = revision.saturating_add(1);
        State { since: slot.at, run, success, revision, ..slot.scheduled(Duration::ZERO) }.raise(client, key).await?;
        Ok(slot.at)
    }

    /// Leaves the slot alone from now on, even if the store forgets it.
    pub(super) fn finished(&mut self, slot: &Slot<'_>) {
        (self.done, self.failures) = (Some(slot.at), 0);
        self.pause = slot.clock.until(slot.next).min(LONGEST_SLEEP);
    }

    /// Pauses, so that another machine gets the next attempt, and a passing fault has time to pass.
    pub(super) fn failed(&mut self, slot: &Slot<'_>) {
        self.failures = self.failures.saturating_add(1);
        self.pause = slot.clock.until(slot.next).min(pause_after(self.failures));
    }

    /// Whether the schedule goes on after this error.
    pub(super) fn may_pass(&mut self, error: &Error) -> bool {
        error.is_transient()
            || matches!(error.kind(), ErrorKind::Lost | ErrorKind::Overloaded | ErrorKind::Mismatch)
            || self.denials.may_pass(&self.plan.client, error)
    }
}

pub(super) fn warn(message: String) {
    tracing::warn!("{message}");
}
