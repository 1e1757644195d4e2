//! A running attempt listens for an operator's request to [stop](crate::job::operator::stop) it.
//!
//! The attempt *accepts* a request by storing itself as the last attempt of its slot, and only then stops the work. No
//! release starts another attempt after that, even if this machine dies during the grace period.

use std::sync::Arc;
use std::time::Duration;

use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::sync::Mutex;
use crate::client::client::Client;
use crate::job::operator::stop::{DEFAULT_GRACE, MAX_GRACE};
use crate::job::plan::Plan;
use crate::job::stored::forgotten;
use crate::job::stored::logs::Forgotten;
use crate::job::stored::notes::{MAX_ROUNDS, contended};
use crate::job::stored::run_record::{RunRecord, StopRequest};
use crate::job::stored::state::State;
use crate::job::stored::wake::{STOP_POLL_INTERVAL, Sleeper};

/// An attempt that is shorter than this never reads the list of changed jobs.
const SHORT_RUN: Duration = Duration::from_secs(2);

/// The request that the attempt has accepted, if any. The attempt's end has to be recorded with it.
pub(super) type Accepted = Arc<Mutex<Option<StopRequest>>>;

/// An operator's request that the attempt has accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StopOrder {
    /// Who asked.
    pub by: String,
    /// How long the work may take to end.
    pub grace: Duration,
}

impl StopOrder {
    /// Returns the cause to record. `then` says how the work ended.
    pub fn cause(&self, then: &str) -> String {
        format!("stopped by {} ({then})", self.by)
    }
}

/// The result of one read of the job.
#[derive(Debug)]
pub enum Heard {
    /// Nobody has asked the attempt to stop.
    Nothing,
    /// Every later read repeats the order. Its grace period can only get shorter.
    Stop(StopOrder),
    /// The store failed, or no longer has this attempt as the job's latest.
    Unknown,
}

/// Reads the job periodically on behalf of one attempt.
#[derive(Debug)]
pub struct StopListener {
    client: Client,
    key: Key,
    run: RunRecord,
    accepted: Accepted,
    forgotten: Forgotten,
    default_grace: Duration,
    /// The time until the next read. With a `sleeper`, this is zero unless a read has to be repeated.
    pause: Duration,
    /// Set for a scheduler, whose jobs all share one poll.
    sleeper: Option<Sleeper>,
    /// Whether the `sleeper` has seen a change that we haven't been able to read yet.
    has_unread_change: bool,
}

impl StopListener {
    pub(super) fn new(plan: &Plan, run: RunRecord, accepted: Accepted, forgotten: Forgotten) -> Self {
        Self {
            client: plan.client.clone(),
            key: plan.key.clone(),
            run,
            accepted,
            forgotten,
            default_grace: DEFAULT_GRACE,
            pause: STOP_POLL_INTERVAL,
            sleeper: None,
            has_unread_change: false,
        }
    }

    /// Makes the listener wait for the list of changed jobs, so that a client's traffic doesn't grow with its runs.
    pub(super) fn with_shared_poll(self) -> Self {
        Self { sleeper: Some(Sleeper::default()), pause: SHORT_RUN, ..self }
    }

    /// Raises the grace period that applies if the operator doesn't specify one.
    pub fn with_grace_of_at_least(self, grace: Duration) -> Self {
        Self { default_grace: self.default_grace.max(grace), ..self }
    }

    /// Waits until the next read is due, and reads the job.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a request may have been accepted. The next call returns it.
    pub async fn next(&mut self) -> Heard {
        let Self { client, key, .. } = self;
        client.core.store.env.sleep(self.pause).await;
        if let Some(sleeper) = &mut self.sleeper
            && !self.has_unread_change
        {
            sleeper.sleep_during_run(client, key).await;
            self.has_unread_change = sleeper.take_change();
        }

        let heard = Box::pin(self.read_and_accept()).await;
        if heard.is_ok() {
            self.has_unread_change = false;
        }
        // Backing off would leave the attempt deaf after an outage, for longer than an operator waits. But a scheduler
        // only repeats the read for a change, or all of its runs would poll a store that is already in trouble.
        let waits_for_change = self.sleeper.is_some() && !self.has_unread_change;
        self.pause = if waits_for_change { Duration::ZERO } else { STOP_POLL_INTERVAL };
        heard.unwrap_or(Heard::Unknown)
    }

    /// The attempt's end checks this too, but the store may have lost the list of forgotten jobs by then.
    async fn check_if_forgotten(&self) {
        let Self { client, key, .. } = self;
        if !self.forgotten.is_set() && matches!(forgotten::since(client, key, self.run.started).await, Ok(true)) {
            self.forgotten.set();
        }
    }

    async fn read_and_accept(&self) -> Result<Heard> {
        let Self { client, key, .. } = self;
        let mut state = State::poll(client, key).await?.unwrap_or_default();
        if state.run.as_ref().is_none_or(|latest| latest.id() < self.run.id()) {
            self.check_if_forgotten().await;
        }
        for _ in 0..MAX_ROUNDS {
            let Some(run) = state.same_run_mut(&self.run) else { return Ok(Heard::Unknown) };
            let Some(request) = &mut run.stop else { return Ok(Heard::Nothing) };
            let grace = request.grace_ms.map_or(self.default_grace, Duration::from_millis).min(MAX_GRACE);
            if request.is_accepted {
                return Ok(Heard::Stop(StopOrder { by: request.by.clone(), grace }));
            }

            request.is_accepted = true;
            request.grace_ms = Some(grace.as_millis() as u64);
            // The work may end while the write is in flight. Its result needs the raised position too, or it would have
            // a lower version than this write.
            *self.accepted.lock() = Some(request.clone());
            run.make_last_of_slot();
            state = state.write_revision(client, key).await?;
        }
        Err(contended(key))
    }
}
