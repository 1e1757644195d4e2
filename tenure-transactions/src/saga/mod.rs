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
//! or whose process died, does not keep its lock. So call [`resume_all`](Saga::resume_all) whenever you get the lock.
//! Use an exclusive lock, not a reader's or a semaphore's, and run a saga id only once at a time: a second run takes
//! the record away from the first.

mod definition;
mod run;
mod status;

use std::fmt;
use std::sync::Arc;

use serde::Serialize;
use serde_json::Value;
use tenure::internals;
use tenure::{Error, ErrorKind, Guard, Result};

pub use self::definition::{Call, Failure, SagaBuilder};
use self::definition::{Definition, ID_MAX};
use self::run::{OUTAGE, Run, entry_id};
pub use self::status::{SagaState, SagaStatus, SagaStep, StepState};
use crate::invalid;
use crate::journal::Journal;
use crate::report::{self, report};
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
    /// * [`ErrorKind::Invalid`] if the id is invalid, or the input cannot be written as JSON;
    /// * [`ErrorKind::Unsupported`] if the guard has no fence.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped, the running attempt is dropped at its await point. The next run repeats it.
    pub async fn run(&self, id: &str, input: &impl Serialize, guard: &Guard) -> Result<SagaStatus> {
        let input = serde_json::to_value(input)
            .map_err(|error| invalid(format!("the input of saga {id:?} cannot be written as JSON: {error}")))?;
        self.proceed(id, Some(input), guard, |_| ()).await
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
        self.proceed(id, None, guard, |_| ()).await
    }

    /// Continues all unfinished sagas of this name under this lock, one after another, except those that are stuck, or that this
    /// process runs under the same hold. Returns their ids and results.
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
        let list = retry(&env, OUTAGE, || self.journal.unsettled());
        let (entries, start, mut results) =
            (guard.protect(list).await??, entry_id(&self.definition.name, ""), Vec::new());
        for entry in &entries {
            let Some(id) = entry.id.strip_prefix(&start) else { continue };
            if entry.lock().is_some_and(|lock| lock != guard.name()) {
                continue;
            }
            // Another task may have resumed it since the list was read.
            let latest = guard.protect(retry(&env, OUTAGE, || self.journal.load(&entry.id))).await??;
            let Some(entry) = &latest else { continue };
            let result = match SagaStatus::read(entry) {
                Ok(Some(status)) if status.fence == guard.fence() && Running::includes(guard, status.run.clone()) => {
                    continue;
                }
                Ok(Some(status)) if matches!(status.state, SagaState::Running | SagaState::Compensating) => {
                    self.resume(id, guard).await
                }
                Ok(_) => continue,
                Err(error) => {
                    let message = format!("the journal record cannot be read: {error}");
                    report(Some(guard), &entry.id, "unreadable", message);
                    Err(error)
                }
            };
            match result {
                Err(error) if !guard.is_held() => return Err(error),
                result => results.push((id.to_owned(), result)),
            }
        }
        Ok(results)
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
        self.proceed(id, None, guard, SagaStatus::unstick).await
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
        let found = self.journal.load(&entry_id(&self.definition.name, id)).await?;
        found.map_or(Ok(None), |entry| SagaStatus::read(&entry))
    }

    /// Takes the saga over, changes its status by `change`, and runs it to its end.
    async fn proceed(
        &self,
        id: &str,
        input: Option<Value>,
        guard: &Guard,
        change: impl Fn(&mut SagaStatus),
    ) -> Result<SagaStatus> {
        if !(1..=ID_MAX).contains(&id.len()) {
            return Err(invalid(format!("invalid saga id of {} bytes: expected 1 to {ID_MAX}", id.len())));
        }
        if guard.is_degraded() {
            let lock = guard.name();
            let message = format!("the hold on {lock:?} is degraded and has no fence, so it cannot protect a saga");
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        let span = report::saga_span(&self.definition.name, id, guard);
        let run = async {
            let mut run = Run::take(self, guard, id, input.as_ref(), change).await?;
            run.drive().await?;
            let (before, status) = (run.state_before, run.status);
            let name = format!("{}/{id}", self.definition.name);
            match status.state {
                state if before == Some(state) => {}
                SagaState::Stuck => report(Some(guard), &name, "stuck", status.to_string()),
                SagaState::Compensated => report(Some(guard), &name, "compensated", status.to_string()),
                _ => {}
            }
            Ok(status)
        };
        let ended: Result<SagaStatus> = span.clone().around(guard.protect(run)).await.flatten();
        match &ended {
            Ok(status) if status.state == SagaState::Stuck => report::end(&span, "stuck", Some("stuck")),
            Ok(status) => report::end(&span, &status.state.to_string(), None),
            Err(error) => report::end(&span, "failed", Some(&format!("{:?}", error.kind()))),
        }
        ended
    }
}

impl<C> Clone for Saga<C> {
    fn clone(&self) -> Self {
        let Self { definition, context, journal } = self;
        Self { definition: definition.clone(), context: context.clone(), journal: journal.clone() }
    }
}

impl<C> fmt::Debug for Saga<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (definition, journal) = (&self.definition, self.journal.location());
        f.debug_struct("Saga").field("definition", definition).field("journal", &journal).finish_non_exhaustive()
    }
}
