//! What an action or a compensation gets, and how it fails.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use tenure::{Error, ErrorKind, Fence, Result};

use super::status::{SagaStatus, StepState, from_json};
use crate::invalid;

/// One attempt at an action or a compensation.
///
/// It may not be the first attempt, and earlier ones may have run on another machine. Pass [`key`](Self::key) to the
/// services that you call, so that they do nothing twice, and [`fence`](Self::fence), so that they refuse an earlier
/// holder.
pub struct Call<C> {
    pub(super) context: Arc<C>,
    pub(super) status: SagaStatus,
    pub(super) step_index: usize,
    pub(super) fence: Fence,
}

impl<C> Call<C> {
    /// The context that the saga was built with.
    pub fn context(&self) -> &C {
        &self.context
    }

    /// The saga's id.
    pub fn id(&self) -> &str {
        &self.status.id
    }

    /// The step's name.
    pub fn step(&self) -> &str {
        &self.status.steps[self.step_index].name
    }

    /// The fence of the current hold.
    pub fn fence(&self) -> Fence {
        self.fence
    }

    /// The number of this attempt, from 1. Attempts that a crash interrupted count too.
    pub fn attempt(&self) -> u32 {
        self.status.steps[self.step_index].attempts
    }

    /// The idempotency key: `saga/id/step/do` for an action, `saga/id/step/undo` for a compensation. It is the same for
    /// each attempt, on every machine.
    pub fn key(&self) -> String {
        self.key_to(if self.is_undo() { "undo" } else { "do" })
    }

    /// The idempotency key of the action, also in a compensation. If a service is asked to undo an action that it has
    /// not seen, it should remember this key and refuse the action, which may arrive later.
    pub fn action_key(&self) -> String {
        self.key_to("do")
    }

    fn key_to(&self, direction: &str) -> String {
        format!("{}/{}/{}/{direction}", self.status.saga, self.id(), self.step())
    }

    /// Whether this is a compensation.
    pub fn is_undo(&self) -> bool {
        self.status.steps[self.step_index].state == StepState::Undoing
    }

    /// The saga's input.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if it has another type.
    pub fn input<T: DeserializeOwned>(&self) -> Result<T> {
        from_json(&self.status.input, || format!("the input of saga {:?}", self.id()))
    }

    /// The output of an earlier step's action.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if there is no such step, it has no output yet, or the output has another type.
    pub fn output<T: DeserializeOwned>(&self, step: &str) -> Result<T> {
        let missing = || invalid(format!("step {step:?} of saga {:?} has no output yet", self.id()));
        self.status.output(step)?.ok_or_else(missing)
    }

    /// The output of this step's action, for its compensation. `None` if it is not known: then the action may have been
    /// carried out completely, partly, or not at all.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if it has another type.
    pub fn outcome<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        self.status.output(self.step())
    }
}

impl<C> fmt::Debug for Call<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Call");
        debug.field("key", &self.key()).field("fence", &self.fence).field("attempt", &self.attempt()).finish()
    }
}

/// The error of an attempt, and whether another attempt may succeed.
///
/// `?` converts every error into a failure that is retried, except errors of a type given to
/// [`fatal_on`](super::SagaBuilder::fatal_on).
///
/// An `anyhow::Error` or a boxed error does not implement `Error`, so write `.map_err(Failure::transient)?` or
/// `.map_err(Failure::fatal)?`. `fatal_on` does not look into an `anyhow::Error`.
pub struct Failure {
    pub(super) error: Box<dyn StdError + Send + Sync>,
    pub(super) is_fatal: bool,
    /// Whether the error reports a lost lock or a stale fence. That lock may be the one that protects this saga, or
    /// another one that the step uses.
    pub(super) reports_lost_lock: bool,
}

impl Failure {
    /// A failure that is not retried. After an action's, the saga is compensated; after a compensation's, it is stuck.
    pub fn fatal(error: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        Self { error: error.into(), is_fatal: true, reports_lost_lock: false }
    }

    /// A failure that is retried.
    pub fn transient(error: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        Self { error: error.into(), is_fatal: false, reports_lost_lock: false }
    }
}

impl<E: StdError + Send + Sync + 'static> From<E> for Failure {
    /// Makes a failure that is retried, with two special cases for the errors of `tenure` and `tenure_fence`:
    ///
    /// * An invalid or unsupported request is not retried.
    /// * After a stale fence or a lost lock, the saga asks the store whether its own lock is lost, and ends this run if
    ///   it is.
    fn from(error: E) -> Self {
        let dyn_error: &(dyn StdError + 'static) = &error;
        let mut is_fatal = false;
        let mut reports_lost_lock = false;
        if let Some(lock_error) = dyn_error.downcast_ref::<Error>() {
            is_fatal = matches!(lock_error.kind(), ErrorKind::Invalid | ErrorKind::Unsupported);
            reports_lost_lock = lock_error.kind() == ErrorKind::Lost;
        } else if let Some(fence_error) = dyn_error.downcast_ref::<tenure_fence::Error>() {
            is_fatal = fence_error.kind() == tenure_fence::ErrorKind::Invalid;
            reports_lost_lock = fence_error.kind() == tenure_fence::ErrorKind::Stale;
        }
        Self { error: Box::new(error), is_fatal, reports_lost_lock }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.error, f)
    }
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Failure").field("error", &self.error).field("fatal", &self.is_fatal).finish_non_exhaustive()
    }
}
