//! The native half of `tenure.Lease`.

use std::sync::Arc;
use std::time::Duration;

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use tenure::internals::{Env, Moment, Mutex, Process, own_runtime};
use tenure::{Error, ErrorKind, Ticket};

use crate::arguments::{Argument, duration, optional};
use crate::errors::inherited;
use crate::hold::Hold;
use crate::operation::Operation;
use crate::request::{OnLost, Stopping};

#[pyclass(frozen, module = "tenure._native")]
pub(crate) struct Lease {
    shared: Arc<Shared>,
    ticket: Ticket,
    on_lost: OnLost,
    process: Process,
}

struct Shared {
    /// `None` once a guard has taken it over.
    lease: tokio::sync::Mutex<Option<tenure::Lease>>,
    /// A copy that can be read during an operation.
    deadline: Mutex<Moment>,
}

impl Shared {
    fn set_remaining(&self, remaining: Duration) {
        *self.deadline.lock() = Env::system().now() + remaining;
    }
}

impl Lease {
    pub(crate) fn new(lease: tenure::Lease, on_lost: OnLost) -> Self {
        let ticket = lease.ticket().clone();
        let deadline = Mutex::new(Env::system().now() + lease.remaining());
        let shared = Arc::new(Shared { lease: tokio::sync::Mutex::new(Some(lease)), deadline });
        Self { shared, ticket, on_lost, process: Process::current() }
    }

    pub(crate) fn acquire(
        on_lost: OnLost,
        acquisition: impl Future<Output = tenure::Result<Option<tenure::Lease>>> + Send + 'static,
    ) -> PyResult<Operation> {
        Operation::new(async { acquisition.await.map(Unclaimed) }, move |py, mut unclaimed| {
            unclaimed.0.take().map(|lease| Self::new(lease, on_lost)).into_py_any(py)
        })
    }

    fn shared(&self) -> PyResult<Arc<Shared>> {
        if self.process.has_forked() {
            return Err(inherited("call `client.resume(lease.ticket)`, because this lease object"));
        }
        Ok(self.shared.clone())
    }
}

/// Releases a lease whose operation is cancelled between the grant and its result.
struct Unclaimed(Option<tenure::Lease>);

impl Drop for Unclaimed {
    fn drop(&mut self) {
        if let Some(lease) = self.0.take() {
            let _releases = own_runtime().map(tokio::runtime::Handle::enter);
            drop(lease.into_guard());
        }
    }
}

fn taken_over() -> Error {
    Error::new(ErrorKind::Closed, "a `with` block has taken this lease over, and renews and releases it")
}

#[pymethods]
impl Lease {
    #[getter]
    fn name(&self) -> &str {
        self.ticket.name()
    }

    #[getter]
    fn fence(&self) -> u64 {
        self.ticket.fence().get()
    }

    #[getter]
    fn ticket(&self) -> String {
        self.ticket.encode()
    }

    #[getter]
    fn interrupts(&self) -> bool {
        self.on_lost == OnLost::Raise
    }

    #[getter]
    fn remaining(&self) -> f64 {
        self.shared().map_or(0.0, |shared| (*shared.deadline.lock() - Env::system().now()).as_secs_f64())
    }

    fn refresh(&self, term: Argument<'_, '_>) -> PyResult<Operation> {
        let term = optional(duration, "term", term)?.unwrap_or(self.ticket.term());
        let shared = self.shared()?;
        Operation::of_value(async move {
            let mut lease = shared.lease.lock().await;
            let lease = lease.as_mut().ok_or_else(taken_over)?;
            let extended = lease.extend(term).await;
            shared.set_remaining(lease.remaining());
            extended
        })
    }

    fn release(&self) -> PyResult<Operation> {
        let shared = self.shared()?;
        Operation::of_value(async move {
            let mut lease = shared.lease.lock().await;
            let lease = lease.as_mut().ok_or_else(taken_over)?;
            shared.set_remaining(Duration::ZERO);
            let released = lease.release().await;
            shared.set_remaining(lease.remaining());
            released
        })
    }

    fn hand_to(&self, guard: &Bound<'_, Hold>) -> PyResult<Operation> {
        let shared = self.shared()?;
        Hold::fill(guard, Stopping::new(self.on_lost, self.ticket.term()), async move {
            let mut lease = shared.lease.lock().await;
            // Another process may have released it. The block must not start then, and an error must not release it.
            lease.as_mut().ok_or_else(taken_over)?.refresh().await?;
            shared.set_remaining(Duration::ZERO);
            Ok(lease.take().map(tenure::Lease::into_guard))
        })
    }
}
