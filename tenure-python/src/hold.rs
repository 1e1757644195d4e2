//! The native half of `tenure.Guard`.

use std::sync::{Arc, OnceLock};

use pyo3::exceptions::PyRuntimeError;
use pyo3::intern;
use pyo3::prelude::*;
use tenure::Guard;
use tenure::internals::{Process, own_runtime};

use crate::block::{Block, current_actor};
use crate::errors::{LockError, LockLost, inherited, to_python};
use crate::open_holds::Grant;
use crate::operation::{Operation, nothing};
use crate::request::Stopping;
use crate::verification::Verification;

/// A guard is created empty, before its wait, so that nothing is left to prepare once the lock is granted.
#[pyclass(frozen, subclass, extends = Block, module = "tenure._native")]
pub(crate) struct Hold {
    grant: OnceLock<Arc<Grant>>,
    process: Process,
}

impl Hold {
    /// Returns an operation that puts the lock from `acquisition` into `guard`. Its result is `guard`, or `None` if the
    /// lock is busy.
    pub(crate) fn fill(
        guard: &Bound<'_, Self>,
        stopping: Stopping,
        acquisition: impl Future<Output = tenure::Result<Option<Guard>>> + Send + 'static,
    ) -> PyResult<Operation> {
        let open = async move {
            let Some(guard) = acquisition.await? else { return Ok(Unclaimed(None)) };
            // After a slow reply, or from an old lease, the grace period could begin before the first renewal.
            if guard.remaining() < 3 * stopping.grace {
                guard.refresh().await?;
            }
            // This must not wait for the GIL, which a daemon thread never gets back from an exiting interpreter.
            Ok(Unclaimed(Some(Grant::open(guard, stopping))))
        };

        let actor = current_actor(guard.py())?.unbind();
        let guard = guard.clone().unbind();
        Operation::new(open, move |py, mut unclaimed| {
            let Some(grant) = unclaimed.0.take() else { return Ok(py.None()) };
            guard.get().grant.get_or_init(|| grant).claim(guard.bind(py), actor);
            Ok(guard.into_any())
        })
    }

    /// Returns `None` in a forked child, where the lock is the parent's.
    fn own_grant(&self) -> Option<&Arc<Grant>> {
        if self.process.has_forked() { None } else { self.grant.get() }
    }

    fn any_grant(&self) -> PyResult<&Grant> {
        let grant = self.grant.get().ok_or_else(|| PyRuntimeError::new_err("only a lock can create a guard"))?;
        Ok(grant)
    }

    /// Returns a guard that doesn't own the lock, or the reason why it isn't held.
    fn view(&self) -> PyResult<Guard> {
        let name = &self.any_grant()?.name;
        let grant = self.own_grant().ok_or_else(|| inherited(&format!("the lock {name:?}")))?;
        if let Some(loss) = grant.loss() {
            return Err(LockLost::new_err(loss));
        }
        grant.view().ok_or_else(|| LockError::new_err(format!("the lock {name:?} has been released")))
    }

    /// Starts the release. If the lock was lost, the guard's `_end_lost` then decides what becomes of `exception`.
    pub(crate) fn close(this: &Bound<'_, Self>, exception: Py<PyAny>) -> PyResult<Operation> {
        let py = this.py();
        let Some(grant) = this.get().own_grant().cloned() else { return nothing() };
        // The release can succeed during the grace period, when the work may already have been cut short.
        let is_lost = grant.loss().is_some();
        let guard = grant.close();
        let release = async move {
            // After any other error, the release continues in the background.
            if let Some(guard) = guard
                && let Err(error) = guard.release().await
                && error.is_lost()
            {
                grant.record_loss(error.to_string());
            }
            Ok(grant.loss().is_some())
        };
        let owned = this.clone().unbind();
        let release = Operation::new(release, move |py, is_lost| {
            if is_lost { owned.call_method1(py, "_end_lost", (exception,)) } else { Ok(py.None()) }
        })?;

        // The scope has the holder's frame, and with it all of its variables.
        this.setattr(intern!(py, "_scope"), py.None())?;
        if is_lost {
            this.call_method0("_withdraw_cancellation")?;
        }
        Ok(release)
    }
}

/// Releases a lock whose operation is cancelled between the grant and its result.
struct Unclaimed(Option<Arc<Grant>>);

impl Drop for Unclaimed {
    fn drop(&mut self) {
        if let Some(grant) = self.0.take() {
            let _releases = own_runtime().map(tokio::runtime::Handle::enter);
            drop(grant.close());
        }
    }
}

#[pymethods]
impl Hold {
    #[new]
    fn new() -> PyClassInitializer<Self> {
        let hold = Self { grant: OnceLock::new(), process: Process::current() };
        PyClassInitializer::from(Block::default()).add_subclass(hold)
    }

    /// The lock's name.
    #[getter]
    fn name(&self) -> PyResult<&str> {
        Ok(&self.any_grant()?.name)
    }

    /// The fencing token, which is higher than that of every earlier holder.
    #[getter]
    fn fence(&self) -> PyResult<u64> {
        Ok(self.any_grant()?.fence.get())
    }

    /// Whether the lock is known to still be held. This doesn't contact the store.
    #[getter]
    fn held(&self) -> bool {
        self.own_grant().is_some_and(|grant| grant.loss().is_none() && grant.is_open())
    }

    /// How many more seconds the lock counts as held without another renewal.
    #[getter]
    fn remaining(&self) -> f64 {
        self.own_grant().map_or(0.0, |grant| grant.remaining().as_secs_f64())
    }

    #[getter]
    fn _is_open(&self) -> bool {
        self.own_grant().is_some_and(|grant| grant.is_open())
    }

    #[getter]
    fn _loss(&self) -> Option<String> {
        self.own_grant()?.loss()
    }

    /// Raises `LockLost` if the lock was lost, and `LockError` if it was released. This doesn't contact the store.
    fn check(&self) -> PyResult<()> {
        self.view().map(drop)
    }

    /// Releases the lock, and raises `LockLost` if it was lost before. If the store is down, the release continues in the
    /// background.
    fn release(this: &Bound<'_, Self>) -> PyResult<()> {
        Self::release_async(this)?.wait(this.py()).map(drop)
    }

    /// Like `release`, for asyncio. If the task is cancelled, the release continues in the background.
    fn release_async(this: &Bound<'_, Self>) -> PyResult<Operation> {
        Self::close(this, this.py().Ellipsis())
    }

    /// Releases the lock in the background.
    fn _abandon(&self) {
        drop(Unclaimed(self.own_grant().cloned()));
    }

    /// Moves the guard to the current actor, and returns an operation whose result is the guard.
    fn _take_over(this: &Bound<'_, Self>) -> PyResult<Operation> {
        if let Some(grant) = this.get().own_grant() {
            grant.set_actor(this, current_actor(this.py())?.unbind());
        }
        let this = this.clone().unbind();
        Operation::new(async { Ok(()) }, |_, ()| Ok(this.into_any()))
    }

    fn _begin_verification(&self) -> PyResult<Verification> {
        let guard = self.view()?;
        let grant = self.own_grant().cloned().ok_or_else(|| inherited("this guard"))?;
        Verification::begin(guard, grant).map_err(to_python)
    }
}
