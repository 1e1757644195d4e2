//! A span that outlives a call or crosses a thread, together with its subscriber.
//!
//! The program may have a subscriber for one thread or one future, as tests do. `tracing` sends events and new spans to
//! the subscriber of the present thread, and also asks that one to close the parent of a span. A subscriber panics if
//! it gets the id of another one's span. So nothing in tenure keeps a bare [`Span`].
//!
//! If the program only has a global subscriber, this file never calls `set_default`, because that would slow down the
//! log on all threads.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tracing::dispatcher::{DefaultGuard, WeakDispatch, get_default, set_default};
use tracing::span::Entered;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Span};

/// A subscriber and one of its spans, which may be disabled. It is empty if there is nothing to remember, and then
/// changes nothing.
#[derive(Clone, Debug, Default)]
pub struct Trace(Option<Arc<Inner>>);

#[derive(Debug)]
struct Inner {
    span: Span,
    /// A connection must not keep the subscriber alive under which it was opened.
    subscriber: WeakDispatch,
    is_global: bool,
}

/// Whether this thread has a subscriber. Ask before a macro of `tracing`: if a thread without one is the first to reach
/// a macro, `tracing` may turn that macro off for all threads.
pub(crate) fn has_subscriber() -> bool {
    !get_default(Dispatch::is::<NoSubscriber>)
}

/// Whether this is the program's global subscriber. `tracing` only says that in its `Debug` text. If that text changes,
/// the global subscriber is treated like any other.
fn is_global_subscriber(subscriber: &Dispatch) -> bool {
    const GLOBAL: &[u8] = b"Dispatch::Global";
    let mut start_of_text = [0; GLOBAL.len()];
    // The write fails when the buffer is full, which leaves the start of the text in it.
    let _ = write!(&mut start_of_text[..], "{subscriber:?}");
    start_of_text == GLOBAL && !subscriber.is::<NoSubscriber>()
}

impl Trace {
    /// Remembers the subscriber of this thread, and the span that `make_span` returns. Without a subscriber, the trace
    /// is empty, and `make_span` is not called.
    pub fn begin(make_span: impl FnOnce() -> Span) -> Self {
        if !has_subscriber() {
            return Self::default();
        }

        let span = make_span();
        let (subscriber, is_global) = get_default(|current| (current.downgrade(), is_global_subscriber(current)));
        // Each thread finds the global subscriber by itself, so there is nothing to remember without a span.
        if is_global && span.is_disabled() {
            return Self::default();
        }
        Self(Some(Arc::new(Inner { span, subscriber, is_global })))
    }

    /// The subscriber of this thread, for work in the background. It keeps no span of the caller open.
    pub(crate) fn of_current_subscriber() -> Self {
        Self::begin(Span::none)
    }

    /// The span that this thread is in, with its subscriber.
    pub(crate) fn of_current_span() -> Self {
        Self::begin(Span::current)
    }

    /// Lets a task log to the subscriber of this thread, wherever it runs.
    pub(crate) fn with_current_subscriber<F: Future>(task: F) -> impl Future<Output = F::Output> {
        Self::of_current_subscriber().for_task(task)
    }

    /// Lets a task of tenure stay within this span, and log to this subscriber, wherever it runs.
    pub(crate) fn for_task<F: Future>(self, task: F) -> impl Future<Output = F::Output> {
        Traced { future: Some(task), trace: self, kind: FutureKind::TaskOfTenure }
    }

    /// Begins another span of the same subscriber.
    pub(crate) fn begin_another(&self, make_span: impl FnOnce() -> Span) -> Self {
        let _default = self.make_default();
        Self::begin(make_span)
    }

    /// The span, unless it is disabled.
    pub fn span(&self) -> Option<&Span> {
        let span = &self.0.as_ref()?.span;
        if span.is_disabled() { None } else { Some(span) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Links this span to another one, if both have the same subscriber.
    pub(crate) fn follows_from(&self, other: &Self) {
        let Some(ours) = &self.0 else { return };
        let Some(theirs) = &other.0 else { return };
        let are_both_global = ours.is_global && theirs.is_global;
        if are_both_global || self.is_span_known_to(other) {
            ours.span.follows_from(&theirs.span);
        }
    }

    /// Whether the subscriber of `other` is the one of our span. Subscribers cannot be compared. So this enters our
    /// span, and asks the other subscriber for the current one. Only our own subscriber answers with our span.
    fn is_span_known_to(&self, other: &Self) -> bool {
        let Some(ours) = &self.0 else { return false };
        self.in_span(|| {
            let current = other.begin_another(Span::current);
            current.span() == Some(&ours.span)
        })
    }

    /// Calls `work` within the span, and sends its events to the span's subscriber.
    pub fn in_scope<T>(&self, work: impl FnOnce() -> T) -> T {
        let _default = self.make_default();
        self.in_span(work)
    }

    /// Calls `work` within the span. The work may be the program's, so its events still go to the subscriber of this
    /// thread.
    pub(crate) fn in_span<T>(&self, work: impl FnOnce() -> T) -> T {
        let _in_span = self.enter_span();
        work()
    }

    fn enter_span(&self) -> Option<InSpan<'_>> {
        Some(InSpan { trace: self, entered: Some(self.span()?.enter()) })
    }

    /// Polls and drops `future` within the span. The events of `future` still go to the subscriber of the thread that
    /// polls it.
    pub fn instrument<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        // The future only gets the span, so a trace without one is of no use to it.
        let trace = if self.span().is_some() { self } else { Self::default() };
        Traced { future: Some(future), trace, kind: FutureKind::OfProgram }
    }

    fn make_default(&self) -> Option<DefaultGuard> {
        self.0.as_ref()?.make_default()
    }
}

impl Inner {
    /// Makes our subscriber the default of this thread, until the guard is dropped. `None` if the subscriber is gone,
    /// or if it is the default already.
    fn make_default(&self) -> Option<DefaultGuard> {
        let subscriber = self.subscriber.upgrade()?;
        let is_default_already = self.is_global && get_default(is_global_subscriber);
        if is_default_already {
            return None;
        }
        Some(set_default(&subscriber))
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        // The span's own subscriber has to be the thread's default while the span closes.
        let _default = if self.span.id().is_some() { self.make_default() } else { None };
        self.span = Span::none();
    }
}

/// Leaves a span when it is dropped. Older versions of `tracing-subscriber` need the span's subscriber for that, too.
struct InSpan<'a> {
    trace: &'a Trace,
    entered: Option<Entered<'a>>,
}

impl Drop for InSpan<'_> {
    fn drop(&mut self) {
        let _default = self.trace.make_default();
        drop(self.entered.take());
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FutureKind {
    /// It gets the span and the subscriber of the trace.
    TaskOfTenure,
    /// It gets the span of the trace, and keeps its own subscriber.
    OfProgram,
}

pin_project_lite::pin_project! {
    /// A future that is polled and dropped within a trace. `future` is only `None` during the drop.
    struct Traced<F> {
        #[pin]
        future: Option<F>,
        trace: Trace,
        kind: FutureKind,
    }

    impl<F> PinnedDrop for Traced<F> {
        fn drop(this: Pin<&mut Self>) {
            let mut this = this.project();
            drop_within_trace(this.trace, *this.kind, &mut || this.future.set(None));
        }
    }
}

impl<F: Future> Future for Traced<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let future = this.future.as_pin_mut().expect("only `drop` removes it");
        let _within = WithinTrace::enter(this.trace, *this.kind);
        future.poll(context)
    }
}

fn drop_within_trace(trace: &Trace, kind: FutureKind, drop_future: &mut dyn FnMut()) {
    let dropped = catch_unwind(AssertUnwindSafe(|| {
        let _within = WithinTrace::enter(trace, kind);
        drop_future();
    }));

    // Our own tasks may be run by `async_task`, which aborts the process if the drop of a task panics.
    if let Err(panic) = dropped
        && kind == FutureKind::OfProgram
    {
        resume_unwind(panic);
    }
}

/// Lives while a future is polled or dropped. The fields drop in order, so the span is left first.
struct WithinTrace<'a> {
    _in_span: Option<InSpan<'a>>,
    _default: Option<DefaultGuard>,
}

impl<'a> WithinTrace<'a> {
    fn enter(trace: &'a Trace, kind: FutureKind) -> Self {
        let default = match kind {
            FutureKind::TaskOfTenure => trace.make_default(),
            FutureKind::OfProgram => None,
        };
        Self { _in_span: trace.enter_span(), _default: default }
    }
}
