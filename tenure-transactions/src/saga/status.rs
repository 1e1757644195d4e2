//! The record of a saga and its transitions, without I/O.
//!
//! ```text
//!   the saga    running ──▶ completed                      a step    pending ──▶ begun ──▶ done
//!                  │                                                               │        │
//!                  ▼                                                               ▼        ▼
//!             compensating ──▶ compensated                                         undoing ──▶ undone
//!                  │   ▲
//!                  ▼   │ retry
//!                 stuck
//! ```
//!
//! *Begun* is written before the action runs. It means that the action may have been carried out, and that its
//! compensation is due if the saga fails. So an action never happens without a record that leads to its compensation.

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use tenure::{Error, ErrorKind, Fence, Result};

use crate::invalid;
use crate::journal::{Entry, Head};

const KIND: &str = "saga";

/// The status of a saga, as it is written in the journal.
#[derive(Clone, Serialize, Deserialize)]
#[non_exhaustive]
#[must_use = "the saga may have been compensated, or be stuck: see `state`"]
pub struct SagaStatus {
    /// The kind of the record, and the version of its format.
    #[serde(flatten)]
    head: Head,
    /// The name of its definition.
    pub saga: String,
    /// The version of its definition.
    pub version: u32,
    /// Its steps, in order.
    pub steps: Vec<SagaStep>,
    /// Its id.
    pub id: String,
    /// The lock that protects it.
    pub lock: String,
    /// The fence of the latest holder that has continued it.
    pub fence: Fence,
    /// The random id of the run that wrote this. By this and `writes`, a run recognises its own write when a reply was
    /// lost.
    pub(super) run: String,
    /// How often the record was written.
    pub(super) writes: u64,
    /// Its state.
    pub state: SagaState,
    pub(super) input: Value,
    /// Why it is compensated: the step whose action failed, and its error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// When it began, on that process's clock: microseconds since the Unix epoch.
    pub since: u64,
    /// When this was written, on that process's clock.
    pub updated: u64,
}

/// The state of a saga.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum SagaState {
    /// Its actions are running, or the next holder of its lock will continue them.
    Running,
    /// An action failed for good. The steps that have begun are being compensated, the latest first.
    Compensating,
    /// All actions were carried out.
    Completed,
    /// All steps that had begun were compensated.
    Compensated,
    /// A compensation failed for good. Somebody has to solve the problem, and then to [retry](super::Saga::retry).
    Stuck,
}

/// A step of a saga.
#[derive(Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SagaStep {
    /// Its name.
    pub name: String,
    /// Its state.
    pub state: StepState,
    /// The number of attempts at its action, or at its compensation if that has begun.
    pub attempts: u32,
    /// The error of the last failed attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "some_even_if_null")]
    pub(super) output: Option<Value>,
}

/// The state of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum StepState {
    /// Its action has not begun.
    Pending,
    /// Its action may have been carried out, completely or partly.
    Begun,
    /// Its action was carried out.
    Done,
    /// Its compensation may have been carried out.
    Undoing,
    /// Its compensation was carried out.
    Undone,
}

/// The action or compensation at which a saga stands. The number is the index of its step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ActiveStep {
    Action(usize),
    Compensation(usize),
    Nothing,
}

impl SagaStatus {
    /// The status of a new saga, whose first action is about to run. The fields `lock`, `fence`, `run`, `since` and
    /// `updated` get placeholders, which the caller replaces before the first write.
    pub(super) fn new(saga: &str, version: u32, steps: &[&str], id: &str, input: Value) -> Self {
        let pending_step = |name: &str| SagaStep {
            name: name.to_owned(),
            state: StepState::Pending,
            attempts: 0,
            error: None,
            output: None,
        };
        let mut status = Self {
            head: Head::new(KIND),
            saga: saga.to_owned(),
            version,
            steps: steps.iter().copied().map(pending_step).collect(),
            id: id.to_owned(),
            lock: String::new(),
            fence: Fence::NONE,
            run: String::new(),
            writes: 0,
            state: SagaState::Running,
            input,
            cause: None,
            since: 0,
            updated: 0,
        };

        let first_step = 0;
        status.begin_action(first_step);
        status
    }

    /// The saga in a journal's entry; `None` if the entry is of another kind.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Corrupt`] if it is damaged, [`ErrorKind::Unsupported`] if a later version wrote it.
    pub fn read(entry: &Entry) -> Result<Option<Self>> {
        entry.decode(KIND)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("text, numbers and JSON values can be written as JSON")
    }

    /// Whether all its actions were carried out. `false` does not mean that they were undone: see `state`.
    pub fn is_completed(&self) -> bool {
        self.state == SagaState::Completed
    }

    /// Whether it has ended: completed, or compensated.
    pub fn is_settled(&self) -> bool {
        matches!(self.state, SagaState::Completed | SagaState::Compensated)
    }

    /// Whether it has neither ended nor become stuck.
    pub(super) fn has_steps_left(&self) -> bool {
        matches!(self.state, SagaState::Running | SagaState::Compensating)
    }

    /// The output of a step's action; `None` if it is not known.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if there is no such step, or the output has another type.
    pub fn output<T: DeserializeOwned>(&self, step: &str) -> Result<Option<T>> {
        let Some(found) = self.steps.iter().find(|candidate| candidate.name == step) else {
            let names: Vec<_> = self.steps.iter().map(|step| step.name.as_str()).collect();
            return Err(invalid(format!("saga {:?} has no step {step:?}, only {}", self.saga, names.join(", "))));
        };

        let Some(output) = &found.output else { return Ok(None) };
        let describe_value = || format!("the output of step {step:?} of saga {:?}", self.id);
        from_json(output, describe_value).map(Some)
    }

    /// The action or compensation that has to run now. A step is marked as `Begun` or `Undoing` before it runs, so this
    /// is the step with that mark.
    pub(super) fn active_step(&self) -> ActiveStep {
        match self.state {
            SagaState::Running => match self.index_of_step_in(StepState::Begun) {
                Some(index) => ActiveStep::Action(index),
                None => ActiveStep::Nothing,
            },
            SagaState::Compensating => match self.index_of_step_in(StepState::Undoing) {
                Some(index) => ActiveStep::Compensation(index),
                None => ActiveStep::Nothing,
            },
            SagaState::Completed | SagaState::Compensated | SagaState::Stuck => ActiveStep::Nothing,
        }
    }

    fn index_of_step_in(&self, state: StepState) -> Option<usize> {
        self.steps.iter().position(|step| step.state == state)
    }

    /// Marks the step as done, and the next step as begun. After the last step, it marks the saga as completed.
    pub(super) fn finish_action_and_advance(&mut self, index: usize, output: Value) {
        let step = &mut self.steps[index];
        step.state = StepState::Done;
        step.output = Some(output);
        step.error = None;

        let next_index = index + 1;
        if next_index < self.steps.len() {
            self.begin_action(next_index);
        } else {
            self.state = SagaState::Completed;
        }
    }

    fn begin_action(&mut self, index: usize) {
        let step = &mut self.steps[index];
        step.state = StepState::Begun;
        step.attempts = 1;
    }

    /// Marks the step as undone, and the step before it as undoing. After the first step, it marks the saga as
    /// compensated.
    pub(super) fn finish_compensation_and_advance(&mut self, index: usize) {
        let step = &mut self.steps[index];
        step.state = StepState::Undone;
        step.error = None;

        if index > 0 {
            self.begin_compensation(index - 1);
        } else {
            self.state = SagaState::Compensated;
        }
    }

    fn begin_compensation(&mut self, index: usize) {
        let step = &mut self.steps[index];
        step.state = StepState::Undoing;
        step.attempts = 1;
        step.error = None;
    }

    /// Stores the error of a failed attempt, and counts the attempt that follows.
    pub(super) fn count_failure_for_retry(&mut self, index: usize, error: String) {
        let step = &mut self.steps[index];
        step.attempts = step.attempts.saturating_add(1);
        step.error = Some(error);
    }

    /// Stops retrying the active step. After a failed action, the saga begins to compensate. After a failed
    /// compensation, the saga is stuck.
    pub(super) fn give_up(&mut self, error: String) {
        match self.active_step() {
            ActiveStep::Action(index) => {
                self.cause = Some(format!("{} failed: {error}", self.steps[index].name));
                self.state = SagaState::Compensating;
                // The failed step is compensated too, because its action may have done something.
                self.begin_compensation(index);
            }
            ActiveStep::Compensation(index) => {
                self.steps[index].error = Some(error);
                self.state = SagaState::Stuck;
            }
            ActiveStep::Nothing => {}
        }
    }

    /// If the saga is stuck, begins the failed compensation again, with all its retries.
    pub(super) fn restart_stuck_compensation(&mut self) {
        if self.state != SagaState::Stuck {
            return;
        }
        if let Some(index) = self.index_of_step_in(StepState::Undoing) {
            self.state = SagaState::Compensating;
            self.begin_compensation(index);
        }
    }
}

/// Reads a field as `Some`, even if it is `null`. That is the output of an action that returns `()` or `None`.
fn some_even_if_null<'de, D: Deserializer<'de>>(value: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(value).map(Some)
}

/// Converts a stored input or output to the type that the user asks for. `what` names the value for the error.
pub(super) fn from_json<T: DeserializeOwned>(value: &Value, what: impl Fn() -> String) -> Result<T> {
    T::deserialize(value).map_err(|error| {
        let message = format!("{} does not have the requested type: {error}", what());
        Error::with_source(ErrorKind::Invalid, message, error)
    })
}

impl fmt::Display for SagaState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Running => "running",
            Self::Compensating => "compensating",
            Self::Completed => "completed",
            Self::Compensated => "compensated",
            Self::Stuck => "stuck",
        })
    }
}

/// One line, such as `order/42 is stuck at charge after 13 attempts: no such account`.
impl fmt::Display for SagaStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { saga, id, state, steps, .. } = self;
        write!(f, "{saga}/{id} is {state}")?;

        // At most one step is active. A stuck saga has one too: the step whose compensation has failed.
        let active = steps.iter().find(|step| matches!(step.state, StepState::Begun | StepState::Undoing));
        if let Some(step) = active {
            let plural = if step.attempts == 1 { "" } else { "s" };
            write!(f, " at {} after {} attempt{plural}", step.name, step.attempts)?;
            if let Some(error) = &step.error {
                write!(f, ": {error}")?;
            }
        } else if let Some(cause) = &self.cause {
            write!(f, ", because {cause}")?;
        }
        Ok(())
    }
}

/// Omits the input: it belongs to the user.
impl fmt::Debug for SagaStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("SagaStatus");
        debug.field("saga", &self.saga).field("id", &self.id).field("state", &self.state).field("fence", &self.fence);
        debug.field("cause", &self.cause).field("steps", &self.steps).finish_non_exhaustive()
    }
}

/// Omits the output: it belongs to the user.
impl fmt::Debug for SagaStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("SagaStep");
        debug.field("name", &self.name).field("state", &self.state).field("attempts", &self.attempts);
        debug.field("error", &self.error).finish_non_exhaustive()
    }
}
