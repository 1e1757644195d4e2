//! Sagas: work in steps under a held lock, where each step has a compensation that undoes it.
//!
//! Some work cannot be one transaction: one service charges a card, another one sends a parcel. A saga does it step by
//! step. If a step fails for good, the saga compensates all steps that have begun, the latest first. It writes each
//! step to a [journal](crate::journal) before it begins. So if the process dies, the next holder of the lock can
//! [resume](Saga::resume) the saga, on any machine.
//!
//! ```
//! use std::sync::Arc;
//! use tenure_transactions::journal::MemoryJournal;
//! use tenure_transactions::saga::{Call, Failure, Saga, SagaState};
//!
//! struct Shop; // connections and clients that the steps need
//!
//! async fn reserve(call: Call<Shop>) -> Result<u32, Failure> {
//!     let item: String = call.input()?;
//!     println!("reserving {item} with the idempotency key {} and the fence {}", call.key(), call.fence());
//!     Ok(17)
//! }
//!
//! async fn release(call: Call<Shop>) -> Result<(), Failure> {
//!     match call.outcome::<u32>()? {
//!         Some(shelf) => println!("back onto shelf {shelf}"),
//!         None => println!("back, if {} was carried out", call.action_key()),
//!     }
//!     Ok(())
//! }
//!
//! async fn charge(_: Call<Shop>) -> Result<(), Failure> {
//!     Err(Failure::fatal("the card was declined"))
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> tenure::Result<()> {
//! # let client = tenure::open("memory:").await?;
//! let order = Saga::builder("order")
//!     .step("reserve", reserve, release)
//!     .step("charge", charge, |_| async { Ok(()) })
//!     .build(Shop, Arc::new(MemoryJournal::new()))?;
//!
//! let guard = client.lock("order-42").build()?.lock().await?;
//! // First finish what an earlier holder left.
//! order.resume_all(&guard).await?;
//! let status = order.run("42", &"a lamp", &guard).await?;
//! assert_eq!(status.state, SagaState::Compensated);
//! assert_eq!(status.to_string(), "order/42 is compensated, because charge failed: the card was declined");
//! # guard.release().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Guarantees
//!
//! * A step is written as begun before its action runs. From then on its compensation is due if the saga fails.
//! * Every action and every due compensation runs *at least once*, always with the same [idempotency key](Call::key):
//!   after a retry, after a crash, on another machine.
//! * Compensations run one after another in reverse order. The failed step is compensated too, because its action may
//!   have done something.
//! * When the lock may be lost, no step begins any more, and the running one is dropped at its next await point. An
//!   earlier holder cannot change the record any more. Services have to refuse its late requests by their
//!   [fence](Call::fence).
//! * If a compensation fails for good, the saga is *stuck*. This is reported as an
//!   [event](tenure::EventKind::Transaction), and [`retry`](Saga::retry) tries again.
//!
//! # Limits
//!
//! A saga has no isolation: others see the effects of the first step before the last one fails. A saga that is stuck,
//! or whose process died, does not keep its lock. So call [`resume_all`](Saga::resume_all) whenever you get the lock,
//! and run [`resume_abandoned`](Saga::resume_abandoned) in a job, for the locks that nobody takes again.
//! Use an exclusive lock, not a reader's or a semaphore's, and run a saga id only once at a time: a second run takes
//! the record away from the first.

mod abandoned;
mod call;
mod definition;
mod run;
mod status;

use std::fmt;
use std::sync::Arc;

use serde::Serialize;
use tenure::internals;
use tenure::{Error, ErrorKind, Guard, LockBuilder, Result};

pub use self::call::{Call, Failure};
pub use self::definition::SagaBuilder;
use self::definition::{Definition, ID_MAX};
use self::run::{Intent, MAX_OUTAGE, Run, entry_id};
pub use self::status::{SagaState, SagaStatus, SagaStep, StepState};
use crate::invalid;
use crate::journal::Journal;
use crate::report::{self, report_event};
use crate::retry::retry;
use crate::running::Running;

/// The definition of a saga: its steps, their context, and its journal. Clones are cheap.
pub struct Saga<C> {
    definition: Arc<Definition<C>>,
    context: Arc<C>,
    journal: Arc<dyn Journal>,
}

impl<C: Send + Sync + 'static> Saga<C> {
    /// Begins the definition of a saga. The name has 1 to 64 bytes without slashes, and is part of its records and
    /// idempotency keys.
    pub fn builder(name: impl Into<String>) -> SagaBuilder<C> {
        SagaBuilder::new(name.into())
    }

    /// Runs the saga with this id of 1 to 64 bytes. If it was begun before with the same input, this continues it. If
    /// it has ended, this returns its status and does nothing.
    ///
    /// In the end it is [completed](SagaState::Completed), [compensated](SagaState::Compensated) or
    /// [stuck](SagaState::Stuck).
    ///
    /// Use an id for one piece of work only, because the idempotency keys contain it. The journal keeps `input` as
    /// JSON, so it must not contain secrets.
    ///
    /// # Errors
    ///
    /// After any error, the saga can be resumed.
    ///
    /// * [`ErrorKind::Lost`] if the lock was lost, or a later holder has taken the saga over;
    /// * [`ErrorKind::Mismatch`] if it was begun with another input, under another lock, or with another definition;
    /// * [`ErrorKind::Unavailable`] or [`ErrorKind::NoReply`] if the journal failed for ten seconds;
    /// * [`ErrorKind::Denied`] if the journal does not let this user write the record;
    /// * [`ErrorKind::Invalid`] if the id is invalid, or the input cannot be written as JSON;
    /// * [`ErrorKind::Unsupported`] if the guard has no fence.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped, the running attempt is dropped at its await point. The next run repeats it.
    pub async fn run(&self, id: &str, input: &impl Serialize, guard: &Guard) -> Result<SagaStatus> {
        let input = serde_json::to_value(input)
            .map_err(|error| invalid(format!("the input of saga {id:?} cannot be written as JSON: {error}")))?;
        self.check_and_run(id, Intent::Run { input }, guard).await
    }

    /// Continues a saga that an earlier holder of the lock began, or this one. If it has ended or is stuck, this only
    /// returns its status.
    ///
    /// # Errors
    ///
    /// As [`run`](Self::run), and [`ErrorKind::Missing`] if there is no saga with this id.
    ///
    /// # Cancel safety
    ///
    /// As [`run`](Self::run).
    pub async fn resume(&self, id: &str, guard: &Guard) -> Result<SagaStatus> {
        self.check_and_run(id, Intent::Resume, guard).await
    }

    /// Continues all unfinished sagas of this name under this lock, one after another, except those that are stuck, or
    /// that this process runs under the same hold. Returns their ids and results, and logs each error as a warning.
    ///
    /// An unreadable record is reported as an error, and stays as it is. If its lock is unknown, this happens under
    /// every lock.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`] if the lock is lost; those of the journal if it cannot be listed.
    ///
    /// # Cancel safety
    ///
    /// As [`run`](Self::run).
    pub async fn resume_all(&self, guard: &Guard) -> Result<Vec<(String, Result<SagaStatus>)>> {
        let env = internals::env(guard);
        let list_future = retry(&env, MAX_OUTAGE, || self.journal.unsettled());
        let entries = guard.protect(list_future).await??;

        let prefix = entry_id(&self.definition.name, "");
        let mut results = Vec::new();
        for entry in &entries {
            let Some(id) = entry.id.strip_prefix(&prefix) else { continue };
            // If even the lock's name is unreadable, the entry is not skipped, so that it is reported below.
            let is_under_another_lock = entry.lock().is_some_and(|lock| lock != guard.name());
            if is_under_another_lock {
                continue;
            }

            // The entry is read again, because another task may have resumed the saga since the list was read.
            let load_future = retry(&env, MAX_OUTAGE, || self.journal.load(&entry.id));
            let Some(latest) = guard.protect(load_future).await?? else { continue };
            let result = match SagaStatus::read(&latest) {
                Ok(Some(status)) if needs_resuming(&status, guard) => {
                    let resumed = self.resume(id, guard).await;
                    if let Err(error) = &resumed {
                        self.log_not_continued(id, error);
                    }
                    resumed
                }
                Ok(_) => continue,
                Err(error) => {
                    let message = format!("the journal record cannot be read: {error}");
                    report_event(Some(guard), &latest.id, "unreadable", message);
                    Err(error)
                }
            };

            match result {
                // Without the lock, the remaining sagas cannot be resumed either.
                Err(error) if !guard.is_held() => return Err(error),
                result => results.push((id.to_owned(), result)),
            }
        }
        Ok(results)
    }

    /// Continues the unfinished sagas of this name whose locks are free, eight at a time. Run it in a
    /// [job](tenure::Client::job), as [the front page](crate) shows.
    ///
    /// `lock_of` returns a saga's lock, or `None` if the saga is not yours. **The lock must be in the store in which
    /// the saga was begun.** A record names no store or tenant, and in any other store the lock of a live saga is free.
    /// Each lock is tried once, without waiting and without its fallback handler, and is released afterwards.
    ///
    /// Returns the ids and results, sorted by id, and logs each error as a warning. A saga that fails does not stop the
    /// others. Sagas that are not yours, were stuck already, or have a busy lock are left alone, and are not returned.
    ///
    /// # Errors
    ///
    /// Those of the journal if it cannot be listed. The result of one saga has the errors of [`resume`](Self::resume),
    /// [`try_lock`](tenure::Lock::try_lock) and [`SagaStatus::read`], and [`ErrorKind::Invalid`] if a step panics, or
    /// the lock is shared, is reentrant or has an owner.
    ///
    /// # Cancel safety
    ///
    /// As [`run`](Self::run). Do not put a timeout around it: each interruption uses up an attempt, so a slow saga
    /// would be compensated in the end.
    pub async fn resume_abandoned(
        &self,
        lock_of: impl FnMut(&SagaStatus) -> Option<LockBuilder>,
    ) -> Result<Vec<(String, Result<SagaStatus>)>> {
        abandoned::resume(self, lock_of).await
    }

    /// Repeats the compensation at which the saga is stuck, with all its retries, and continues. A saga that is not
    /// stuck is resumed.
    ///
    /// # Errors
    ///
    /// As [`resume`](Self::resume).
    ///
    /// # Cancel safety
    ///
    /// As [`run`](Self::run).
    pub async fn retry(&self, id: &str, guard: &Guard) -> Result<SagaStatus> {
        self.check_and_run(id, Intent::Retry, guard).await
    }

    /// The status of a saga; `None` if there is none with this id, or its record has expired.
    ///
    /// # Errors
    ///
    /// Those of the journal, and of [`SagaStatus::read`].
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn status(&self, id: &str) -> Result<Option<SagaStatus>> {
        match self.journal.load(&entry_id(&self.definition.name, id)).await? {
            Some(entry) => SagaStatus::read(&entry),
            None => Ok(None),
        }
    }

    fn log_not_continued(&self, id: &str, error: &Error) {
        let line = format!("saga {}/{id} could not be continued: {error}", self.definition.name);
        tracing::warn!(target: "tenure", "{}", internals::OneLine(line));
    }

    /// Checks the id and the guard, and runs the saga in a span until it ends or the lock is lost.
    async fn check_and_run(&self, id: &str, intent: Intent, guard: &Guard) -> Result<SagaStatus> {
        if !(1..=ID_MAX).contains(&id.len()) {
            return Err(invalid(format!("invalid saga id of {} bytes: expected 1 to {ID_MAX}", id.len())));
        }
        // A degraded hold goes on without the store, so another process may hold the lock too.
        if guard.is_degraded() {
            let lock = guard.name();
            let message = format!("the hold on {lock:?} is degraded and has no fence, so it cannot protect a saga");
            return Err(Error::new(ErrorKind::Unsupported, message));
        }

        let span = report::saga_span(&self.definition.name, id, guard);
        let protected_run = guard.protect(self.run_to_end(id, &intent, guard));
        let result_unless_lost = span.clone().instrument(protected_run).await;
        let result: Result<SagaStatus> = result_unless_lost.flatten();

        let outcome = match &result {
            Ok(status) => status.state.to_string(),
            Err(_) => "failed".to_owned(),
        };
        // The span counts a stuck saga as an error, but not a compensated one.
        let error_type = match &result {
            Ok(status) if status.state == SagaState::Stuck => Some("stuck".to_owned()),
            Ok(_) => None,
            Err(error) => Some(format!("{:?}", error.kind())),
        };
        report::record_end(&span, &outcome, error_type.as_deref());
        result
    }

    /// Begins the saga or takes it over, and runs its steps. Reports an event if it has become stuck or compensated.
    async fn run_to_end(&self, id: &str, intent: &Intent, guard: &Guard) -> Result<SagaStatus> {
        let mut run = Run::take_over(self, guard, id, intent).await?;
        run.run_steps().await?;
        let status = run.status;

        // A saga that was already stuck or compensated before this run is not reported again.
        let has_changed_state = run.state_before != Some(status.state);
        if has_changed_state {
            let name = format!("{}/{id}", self.definition.name);
            match status.state {
                SagaState::Stuck => report_event(Some(guard), &name, "stuck", status.to_string()),
                SagaState::Compensated => report_event(Some(guard), &name, "compensated", status.to_string()),
                _ => {}
            }
        }
        Ok(status)
    }
}

/// Whether the saga has steps left to run, and this process is not running them under the guard's hold already.
fn needs_resuming(status: &SagaStatus, guard: &Guard) -> bool {
    let is_running_here = status.fence == guard.fence() && Running::is_marked(guard, status.run.clone());
    status.has_steps_left() && !is_running_here
}

impl<C> Clone for Saga<C> {
    fn clone(&self) -> Self {
        let Self { definition, context, journal } = self;
        Self { definition: definition.clone(), context: context.clone(), journal: journal.clone() }
    }
}

impl<C> fmt::Debug for Saga<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Saga");
        debug.field("definition", &self.definition).field("journal", &self.journal.location()).finish_non_exhaustive()
    }
}
