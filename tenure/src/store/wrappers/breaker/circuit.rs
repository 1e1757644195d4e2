//! The state machine of a breaker. It sends nothing itself.

use std::time::Duration;
use tracing::Level;

use super::BreakerState;
use crate::base::env::{self, Env, Moment};
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::sync::modelled::{Mutex, MutexGuard};
use crate::record::Op;

/// The thresholds of a breaker, and its state.
#[derive(Debug)]
pub(super) struct Circuit {
    pub(super) kind: &'static str,
    pub(super) failures: u32,
    pub(super) cool_down: Duration,
    pub(super) silence: Duration,
    pub(super) env: Env,
    pub(super) status: Mutex<Status>,
}

#[derive(Debug, Default)]
pub(super) struct Status {
    /// The failures in a row.
    failures: u32,
    /// `None` while the circuit is closed.
    open: Option<Open>,
    /// The last failure; `None` if the store did not answer.
    last_error: Option<Error>,
}

#[derive(Clone, Copy, Debug)]
struct Open {
    since: Moment,
    /// When a request may be the next trial.
    trial_at: Moment,
    /// A trial is under way. If it is not answered, the next one is at `trial_at`.
    has_trial: bool,
}

/// Whether a request passes an open breaker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pass {
    Always,
    AsTrial,
}

impl Pass {
    pub(super) fn of(op: &Op) -> Self {
        if matches!(op, Op::Acquire(_)) { Self::AsTrial } else { Self::Always }
    }
}

impl Circuit {
    /// A closed circuit with the same thresholds.
    pub(super) fn sibling(&self) -> Self {
        Self { env: self.env.clone(), status: Mutex::default(), ..*self }
    }

    pub(super) fn state(&self) -> BreakerState {
        let now = self.env.now();
        match self.status().open {
            None => BreakerState::Closed,
            Some(Open { has_trial: true, .. }) => BreakerState::HalfOpen,
            Some(Open { trial_at, .. }) => BreakerState::Open { retry_in: trial_at - now },
        }
    }

    fn status(&self) -> MutexGuard<'_, Status> {
        self.status.lock()
    }

    /// Lets a request pass, or returns the error for it.
    pub(super) fn admit(&self, pass: Pass) -> Result<Request<'_>> {
        let sent = self.env.now();
        let mut status = self.status();
        let mut is_trial = false;
        if let Some(open) = status.open.filter(|_| pass == Pass::AsTrial) {
            if sent < open.trial_at {
                return Err(self.refusal(&status, open, sent));
            }
            status.open = Some(Open { trial_at: sent + self.cool_down, has_trial: true, ..open });
            is_trial = true;
        }
        Ok(Request { circuit: self, sent, is_trial, is_judged: false })
    }

    fn refusal(&self, status: &Status, open: Open, now: Moment) -> Error {
        let next = match open.has_trial {
            true => "when the present trial is answered".to_owned(),
            false => format!("in {:?}", open.trial_at - now),
        };
        let last = status.last_error.as_ref().map_or("it did not answer".to_owned(), ToString::to_string);
        let message = format!(
            "the circuit breaker of the {} store is open after {} failures in a row, the last one: {last}. Nothing was sent. The \
             next request passes {next}",
            self.kind, self.failures
        );
        match &status.last_error {
            // The cause of the last failure is not that of this one: no new connection or longer wait would help.
            Some(error) => Error::with_source(ErrorKind::Unavailable, message, error.clone()).because(Cause::Other),
            None => Error::new(ErrorKind::Unavailable, message),
        }
    }

    /// The store answered a request that was sent at `sent`.
    fn answered(&self, sent: Moment) {
        let mut status = self.status();
        if let Some(open) = status.open {
            // A request that was sent before the failures does not show that they are over.
            if sent < open.since {
                return;
            }
            let line = format!("the circuit breaker of the {} store closed: it answers again", self.kind);
            env::log(Level::INFO, move || tracing::info!(target: "tenure", "{line}"));
        }
        *status = Status::default();
    }

    fn failed(&self, is_trial: bool, error: Option<&Error>) {
        let now = self.env.now();
        let mut status = self.status();
        let trial_at = now + self.cool_down;
        status.last_error = error.cloned();
        match status.open {
            None => {
                status.failures += 1;
                if status.failures >= self.failures {
                    let (kind, failures) = (self.kind, self.failures);
                    let line = format!("the circuit breaker of the {kind} store opened after {failures} failures");
                    env::log(Level::WARN, move || tracing::warn!(target: "tenure", "{line}"));
                    status.open = Some(Open { since: now, trial_at, has_trial: false });
                }
            }
            Some(open) if is_trial && open.has_trial => {
                status.open = Some(Open { trial_at, has_trial: false, ..open });
            }
            Some(_) => {}
        }
    }

    /// A trial was cancelled before it was answered. The next request may be one.
    fn trial_cancelled(&self) {
        let now = self.env.now();
        if let Some(open) = self.status().open.as_mut().filter(|open| open.has_trial) {
            (open.trial_at, open.has_trial) = (now, false);
        }
    }
}

/// A request under way. If it is dropped without an answer after `silence`, it counts as a failure.
pub(super) struct Request<'a> {
    circuit: &'a Circuit,
    sent: Moment,
    is_trial: bool,
    is_judged: bool,
}

impl Request<'_> {
    /// Records the result, and returns it.
    pub(super) fn end<T>(mut self, result: Result<T>) -> Result<T> {
        self.judge(result.as_ref().err());
        result
    }

    /// Records a success, or an error. An error that is not transient shows that the store is up.
    pub(super) fn judge(&mut self, error: Option<&Error>) {
        self.is_judged = true;
        match error {
            Some(error) if error.is_transient() => self.circuit.failed(self.is_trial, Some(error)),
            _ => self.circuit.answered(self.sent),
        }
    }
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        if self.is_judged {
            return;
        }
        if self.circuit.env.now() - self.sent >= self.circuit.silence {
            self.circuit.failed(self.is_trial, None);
        } else if self.is_trial {
            self.circuit.trial_cancelled();
        }
    }
}

#[cfg(all(test, loom))]
#[path = "../../../loom/circuit.rs"]
mod model;
