//! A Rust future that a Python thread, greenlet or task waits for.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, MaybeDone, maybe_done};
use pyo3::exceptions::{PyRuntimeError, PyStopIteration};
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyDict;
use pyo3::{IntoPyObjectExt, intern};
use tenure::internals::{Env, Mutex, Process, own_runtime};
use tokio::runtime::Handle;

use crate::errors::{inherited, to_python};
use crate::mailbox::Subscription;
use crate::notices::ensure_listener;

/// Python only runs signal handlers while it has the GIL.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

/// A future, and the conversion of its output.
trait Task: Send {
    /// This may run without the GIL, so it must not drop a Python object. PyO3 would put that into a global list, whose
    /// mutex a forked child can inherit while it's locked.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()>;

    fn finish(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>>;
}

struct Converted<T, C> {
    future: MaybeDone<BoxFuture<'static, tenure::Result<T>>>,
    convert: C,
}

impl<T: Send, C: FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send> Task for Converted<T, C> {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.future.poll_unpin(context)
    }

    fn finish(mut self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let output = Pin::new(&mut self.future).take_output().ok_or_else(already_awaited)?;
        (self.convert)(py, output.map_err(to_python)?)
    }
}

type LastStep = Box<dyn FnOnce(Python<'_>, Py<PyAny>) -> PyResult<Py<PyAny>> + Send>;

/// The unfinished part of an operation. Dropping it cancels the operation.
struct Work {
    task: Option<Box<dyn Task>>,
    last_step: Option<LastStep>,
    runtime: &'static Handle,
    process: Process,
    /// Set once a task has awaited the operation.
    subscription: Option<Subscription>,
}

impl Work {
    fn poll(&mut self, waker: &Waker) -> Poll<()> {
        if self.process.has_forked() {
            return Poll::Ready(());
        }
        let Some(task) = &mut self.task else { return Poll::Ready(()) };
        let _timers = self.runtime.enter();
        task.poll(&mut Context::from_waker(waker))
    }

    fn finish(mut self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        if self.process.has_forked() {
            return Err(inherited("this wait"));
        }
        let result = self.task.take().ok_or_else(already_awaited)?.finish(py)?;
        match self.last_step.take() {
            Some(last_step) => last_step(py, result),
            None => Ok(result),
        }
    }

    /// Blocks the thread until the work is ready. A signal handler's exception ends the wait.
    fn block(&mut self, py: Python<'_>) -> PyResult<()> {
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        loop {
            let is_ready = py.detach(|| {
                let check_at = Env::system().now() + SIGNAL_INTERVAL;
                while self.poll(&waker).is_pending() {
                    let time_left = check_at - Env::system().now();
                    if !time_left.is_zero() {
                        thread::park_timeout(time_left);
                    } else if may_handle_signals() {
                        return false;
                    } else {
                        // An exiting interpreter would freeze this thread, with a request that nobody withdraws.
                        thread::park();
                    }
                }
                true
            });
            py.check_signals()?;
            if is_ready {
                return Ok(());
            }
        }
    }

    /// Lets the thread's other greenlets run in the meantime.
    fn switch_to(&mut self, hub: &Bound<'_, PyAny>) -> PyResult<()> {
        let py = hub.py();
        let subscription = Subscription::new(&hub.getattr(intern!(py, "mailbox"))?)?;
        while self.poll(subscription.waker()).is_pending() {
            let signal = hub.call_method0(intern!(py, "create_signal"))?;
            subscription.set_signal(&signal);
            hub.call_method1(intern!(py, "wait"), (signal,))?;
        }
        Ok(())
    }

    /// Returns the asyncio future that completes when the task has to poll again, or `None` if the work is ready.
    fn step(&mut self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        static OF_RUNNING_LOOP: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        let subscription = match self.subscription.take() {
            Some(subscription) => subscription,
            None => Subscription::new(&OF_RUNNING_LOOP.import(py, "tenure._waiting", "loop_mailbox")?.call0()?)?,
        };
        if self.poll(subscription.waker()).is_ready() {
            return Ok(None);
        }

        static RUNNING_LOOP: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        let running_loop = RUNNING_LOOP.import(py, "asyncio", "get_running_loop")?.call0()?;
        let signal = running_loop.call_method0(intern!(py, "create_future"))?;
        // This is how a future's own `__await__` tells the task to wait for it.
        signal.setattr(intern!(py, "_asyncio_future_blocking"), true)?;
        subscription.set_signal(&signal);
        self.subscription = Some(subscription);
        Ok(Some(signal.unbind()))
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        let Some(task) = self.task.take() else { return };
        if self.process.has_forked() {
            std::mem::forget(task);
        } else {
            let _releases = self.runtime.enter();
            drop(task);
        }
    }
}

/// Only the main thread does.
fn may_handle_signals() -> bool {
    cfg_select! {
        target_os = "linux" => rustix::thread::gettid() == rustix::process::getpid(),
        _ => true,
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.unpark();
    }
}

/// Call `wait` on it, or await it. Any exception on the way cancels it.
#[pyclass(frozen, generic, module = "tenure._native")]
pub(crate) struct Operation(Mutex<Option<Work>>);

impl Operation {
    /// Only `convert` may own Python objects. If the operation is cancelled after `future` has completed, its output is
    /// dropped instead, which must undo it.
    pub(crate) fn new<T: Send + 'static>(
        future: impl Future<Output = tenure::Result<T>> + Send + 'static,
        convert: impl FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send + 'static,
    ) -> PyResult<Self> {
        let work = Work {
            task: Some(Box::new(Converted { future: maybe_done(future.boxed()), convert })),
            last_step: None,
            runtime: own_runtime().map_err(to_python)?,
            process: Process::current(),
            subscription: None,
        };
        Ok(Self(Mutex::new(Some(work))))
    }

    /// For a future whose output needs no undoing.
    pub(crate) fn of_value<T>(future: impl Future<Output = tenure::Result<T>> + Send + 'static) -> PyResult<Self>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        Self::new(future, |py, value| value.into_py_any(py))
    }

    /// Adds a last step, which gets the operation's result.
    pub(crate) fn then(
        &self,
        last_step: impl FnOnce(Python<'_>, Py<PyAny>) -> PyResult<Py<PyAny>> + Send + 'static,
    ) -> PyResult<Self> {
        let mut work = self.take()?;
        work.last_step = Some(Box::new(last_step));
        Ok(Self(Mutex::new(Some(work))))
    }

    fn take(&self) -> PyResult<Work> {
        self.0.lock().take().ok_or_else(already_awaited)
    }
}

fn already_awaited() -> PyErr {
    PyRuntimeError::new_err("this operation has already been awaited")
}

/// An operation whose result is `None`, for one that has nothing to do.
pub(crate) fn nothing() -> PyResult<Operation> {
    Operation::of_value(async { Ok(None::<bool>) })
}

#[pymethods]
impl Operation {
    pub(crate) fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let mut work = self.take()?;
        ensure_listener(py)?;
        match gevent_hub(py)? {
            Some(hub) => work.switch_to(&hub)?,
            None => work.block(py)?,
        }
        work.finish(py)
    }

    fn __await__(this: Py<Self>) -> Py<Self> {
        this
    }

    fn __iter__(this: Py<Self>) -> Py<Self> {
        this
    }

    fn __next__(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let mut work = self.take()?;
        ensure_listener(py)?;
        match work.step(py)? {
            None => Err(PyStopIteration::new_err((work.finish(py)?,))),
            Some(signal) => {
                *self.0.lock() = Some(work);
                Ok(signal)
            }
        }
    }

    // With the next three methods it counts as a coroutine, which `asyncio.create_task` requires.

    fn send(&self, value: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        self.__next__(value.py())
    }

    #[pyo3(signature = (exception, value = None, _traceback = None))]
    fn throw(
        &self,
        exception: Bound<'_, PyAny>,
        value: Option<Bound<'_, PyAny>>,
        _traceback: Option<Bound<'_, PyAny>>,
    ) -> PyResult<()> {
        self.close();
        Err(PyErr::from_value(value.unwrap_or(exception)))
    }

    fn close(&self) {
        let work = self.0.lock().take();
        drop(work);
    }
}

/// Returns this thread's `tenure._waiting.Hub`, if gevent runs on it.
fn gevent_hub(py: Python<'_>) -> PyResult<Option<Bound<'_, PyAny>>> {
    static MODULES: PyOnceLock<Py<PyDict>> = PyOnceLock::new();
    static CURRENT_HUB: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    if !MODULES.import(py, "sys", "modules")?.contains(intern!(py, "gevent"))? {
        return Ok(None);
    }
    let hub = CURRENT_HUB.import(py, "tenure._waiting", "current_hub")?.call0()?;
    Ok(if hub.is_none() { None } else { Some(hub) })
}
