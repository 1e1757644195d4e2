//! `with` and `async with`, for everything that yields a guard.

use std::collections::VecDeque;

use pyo3::exceptions::PyRuntimeError;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyDict, PyTuple};
use tenure::internals::Mutex;

use crate::errors::LockBusy;
use crate::hold::Hold;
use crate::operation::Operation;

/// A subclass has the method `_begin(frame, is_async)`, which returns the operation that yields its guard.
///
/// Any number of threads and tasks can be inside one block object, each with its own guard.
#[pyclass(frozen, subclass, generic, module = "tenure._native")]
#[derive(Default)]
pub(crate) struct Block {
    entries: Mutex<VecDeque<Entry>>,
}

struct Entry {
    guard: Py<Hold>,
    /// The frame that has entered the block.
    frame: Py<PyAny>,
    actor: Py<PyAny>,
}

impl Block {
    fn enter(this: &Bound<'_, Self>, is_async: bool) -> PyResult<Operation> {
        let py = this.py();
        let frame = calling_frame(py)?;
        let acquisition = this.call_method1(intern!(py, "_begin"), (&frame, is_async))?;

        let actor = current_actor(py)?.unbind();
        let frame = frame.unbind();
        let this = this.clone().unbind();
        acquisition.cast::<Operation>()?.get().then(move |py, guard| {
            if guard.is_none(py) {
                return Err(LockBusy::new_err(this.call_method0(py, "_describe_busy")?));
            }
            let entry = Entry { guard: guard.bind(py).cast::<Hold>()?.clone().unbind(), frame, actor };
            this.get().entries.lock().push_back(entry);
            Ok(guard)
        })
    }

    fn exit(&self, exception: Bound<'_, PyAny>) -> PyResult<Operation> {
        let py = exception.py();
        let frame = calling_frame(py)?;
        let actor = current_actor(py)?;

        let entry = self.remove(|entry| entry.frame.is(&frame));
        // A `with` statement ends in the frame where it began, even if a generator has moved to another thread. An
        // `ExitStack` or a wrapper doesn't, but both of its frames are methods of one object.
        let entry = match entry {
            Some(entry) => Some(entry),
            None => self.remove_with_same_self(&frame, &actor)?,
        };
        let entry = entry.or_else(|| self.remove(|entry| entry.actor.is(&actor)));
        // The permits are interchangeable. Of a mutex's guards, all but the newest are lost.
        let entry = entry.or_else(|| self.entries.lock().pop_front());
        let entry = entry.ok_or_else(|| PyRuntimeError::new_err("this lock hasn't been entered"))?;
        Hold::close(entry.guard.bind(py), exception.unbind())
    }

    /// Removes the newest entry that matches. `matches` must not call Python.
    fn remove(&self, matches: impl Fn(&Entry) -> bool) -> Option<Entry> {
        let mut entries = self.entries.lock();
        let index = entries.iter().rposition(matches)?;
        entries.remove(index)
    }

    /// Prefers the actor's own entry, because threads can share a wrapper.
    fn remove_with_same_self(&self, frame: &Bound<'_, PyAny>, actor: &Bound<'_, PyAny>) -> PyResult<Option<Entry>> {
        let py = frame.py();
        let self_in = |frame: &Py<PyAny>| frame.getattr(py, "f_locals")?.call_method1(py, "get", ("self",));
        let ours = self_in(frame.as_unbound())?;
        let frames: Vec<_> = self.entries.lock().iter().map(|entry| entry.frame.clone_ref(py)).collect();
        let mut same = Vec::new();
        for frame in frames {
            if !ours.is_none(py) && self_in(&frame)?.is(&ours) {
                same.push(frame);
            }
        }

        let own = self.remove(|entry| entry.actor.is(actor) && same.iter().any(|frame| entry.frame.is(frame)));
        Ok(own.or_else(|| self.remove(|entry| same.first().is_some_and(|oldest| entry.frame.is(oldest)))))
    }
}

#[pymethods]
impl Block {
    #[new]
    #[pyo3(signature = (*_arguments, **_keywords))]
    fn new(_arguments: &Bound<'_, PyTuple>, _keywords: Option<&Bound<'_, PyDict>>) -> Self {
        Self::default()
    }

    #[getter]
    fn _is_entered(&self) -> bool {
        !self.entries.lock().is_empty()
    }

    fn __enter__(this: &Bound<'_, Self>) -> PyResult<Py<PyAny>> {
        Self::enter(this, false)?.wait(this.py())
    }

    fn __aenter__(this: &Bound<'_, Self>) -> PyResult<Operation> {
        Self::enter(this, true)
    }

    fn __exit__(
        &self,
        _kind: &Bound<'_, PyAny>,
        exception: Bound<'_, PyAny>,
        _traceback: &Bound<'_, PyAny>,
    ) -> PyResult<Py<PyAny>> {
        let py = exception.py();
        self.exit(exception)?.wait(py)
    }

    fn __aexit__(
        &self,
        _kind: &Bound<'_, PyAny>,
        exception: Bound<'_, PyAny>,
        _traceback: &Bound<'_, PyAny>,
    ) -> PyResult<Operation> {
        self.exit(exception)
    }
}

fn calling_frame(py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
    static GET_FRAME: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    GET_FRAME.import(py, "sys", "_getframe")?.call0()
}

/// The `ContextVar` with the current `tenure._actor.Actor`.
pub(crate) fn current_actor_variable(py: Python<'_>) -> PyResult<&Py<PyAny>> {
    static VARIABLE: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    VARIABLE.get_or_try_init(py, || Ok(py.import("contextvars")?.call_method1("ContextVar", ("tenure",))?.unbind()))
}

pub(crate) fn current_actor(py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
    current_actor_variable(py)?.bind(py).call_method1(intern!(py, "get"), (py.None(),))
}
