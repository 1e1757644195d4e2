//! What tenure's threads have to tell Python: lost locks and log lines. A Python thread waits for each kind, so that a
//! blocked log handler can't delay a loss.

use std::collections::VecDeque;
use std::fmt::{self, Write};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Condvar, PoisonError};

use pyo3::prelude::*;
use tenure::internals::{Mutex, PerProcess};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::errors::in_python_terms;
use crate::hold::Hold;

/// Further lines are dropped while the log is stalled.
const MAX_QUEUED_LINES: usize = 4_096;

static NOTICES: PerProcess<Notices> = PerProcess::new();

#[derive(Default)]
struct Notices {
    has_listener: AtomicBool,
    /// Each guard appears when its lock is lost, and again when it's closed.
    losses: Queue<Py<Hold>>,
    /// A level of Python's `logging`, and a message.
    lines: Queue<(u8, String)>,
}

struct Queue<T> {
    items: Mutex<VecDeque<T>>,
    added: Condvar,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self { items: Mutex::default(), added: Condvar::new() }
    }
}

impl<T> Queue<T> {
    fn push(&self, item: T) {
        self.items.lock().push_back(item);
        self.added.notify_one();
    }

    fn pop(&self) -> T {
        let mut items = self.items.lock();
        loop {
            if let Some(item) = items.pop_front() {
                return item;
            }
            items = self.added.wait(items).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

pub(crate) fn post_loss(guard: Py<Hold>) {
    NOTICES.get().losses.push(guard);
}

/// Returns `True` once in each process.
#[pyfunction]
pub(crate) fn claim_listener() -> bool {
    !NOTICES.get().has_listener.swap(true, Relaxed)
}

/// Starts this process's two Python threads, unless they're running.
pub(crate) fn ensure_listener(py: Python<'_>) -> PyResult<()> {
    if !NOTICES.get().has_listener.load(Relaxed) {
        py.import("tenure._stopping")?.call_method0("start")?;
    }
    Ok(())
}

/// Logs a line without waiting for the log's handlers.
#[pyfunction]
pub(crate) fn post_warning(message: &str) {
    tracing::warn!(target: "tenure", "{message}");
}

#[pyfunction]
pub(crate) fn next_loss(py: Python<'_>) -> Py<Hold> {
    let losses = &NOTICES.get().losses;
    py.detach(|| losses.pop())
}

#[pyfunction]
pub(crate) fn next_log_line(py: Python<'_>) -> (u8, String) {
    let lines = &NOTICES.get().lines;
    py.detach(|| lines.pop())
}

/// This module has its own copy of `tracing`, so the subscriber doesn't affect other extensions.
pub(crate) fn forward_logs() {
    let _ = tracing::subscriber::set_global_default(Forwarder);
}

struct Forwarder;

impl Subscriber for Forwarder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::INFO && metadata.target().starts_with("tenure")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let lines = &NOTICES.get().lines;
        if lines.items.lock().len() >= MAX_QUEUED_LINES {
            return;
        }

        let level = match *event.metadata().level() {
            Level::ERROR => 40,
            Level::WARN => 30,
            _ => 20,
        };
        let mut line = Line(String::new());
        event.record(&mut line);
        lines.push((level, in_python_terms(line.0)));
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

/// An event's message, which comes first, followed by the fields that it doesn't mention.
struct Line(String);

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        if !self.0.contains(value) {
            self.record_debug(field, &value);
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let _ = match field.name() {
            "message" => write!(self.0, "{value:?}"),
            name => write!(self.0, " ({name}: {value:?})"),
        };
    }
}
