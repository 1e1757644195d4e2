//! A span that outlives a call or crosses a thread, together with its subscriber.
//!
//! A program may have a subscriber for one thread or one future, as tests do. `tracing` sends events and new spans to the
//! subscriber of the present thread, and also asks that one to close the parent of a span. A subscriber panics if it gets the id
//! of another one's span. So nothing in tenure keeps a bare [`Span`].
//!
//! A program that only has a global subscriber never sees a `set_default` of ours, which would slow down its log on all threads.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tracing::dispatcher::{DefaultGuard, WeakDispatch, get_default, set_default};
use tracing::span::Entered;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Span};

/// A subscriber and one of its spans, which may be disabled. It is empty if there is nothing to remember, and then changes nothing.
#[derive(Clone, Debug, Default)]
pub struct Trace(Option<Arc<Inner>>);

#[derive(Debug)]
struct Inner {
    span: Span,
    /// A connection must not keep the subscriber alive under which it was opened.
    subscriber: WeakDispatch,
    is_global: bool,
}

/// Whether this thread has a subscriber. Ask before a macro of `tracing`: if a thread without one is the first to reach a macro,
/// `tracing` may turn that macro off for all threads.
pub(crate) fn has_subscriber() -> bool {
    !get_default(Dispatch::is::<NoSubscriber>)
}

/// `tracing` only says this in its `Debug` text. If that text changes, the global subscriber is treated like any other.
fn is_global(subscriber: &Dispatch) -> bool {
    let mut start = [0; 16];
    let _ = write!(&mut start[..], "{subscriber:?}");
    &start == b"Dispatch::Global" && !subscriber.is::<NoSubscriber>()
}

impl Trace {
    /// The subscriber of this thread, with the span that `begin` makes if there is a subscriber.
    pub fn begin(begin: impl FnOnce() -> Span) -> Self {
        if !has_subscriber() {
            return Self::default();
        }
        let (span, (subscriber, is_global)) = (begin(), get_default(|ours| (ours.downgrade(), is_global(ours))));
        Self((!is_global || !span.is_disabled()).then(|| Arc::new(Inner { span, subscriber, is_global })))
    }

    /// The subscriber of this thread, for work in the background. It keeps no span of the caller open.
    pub(crate) fn detached() -> Self {
        Self::begin(Span::none)
    }

    /// Lets a task log to the subscriber of this thread, wherever it runs.
    pub(crate) fn carry<F: Future>(task: F) -> impl Future<Output = F::Output> {
        Traced { future: Some(task), trace: Self::detached(), is_task: true }
    }

    /// The same for work that its caller awaits, which also stays within the caller's span.
    pub(crate) fn carry_with_span<F: Future>(task: F) -> impl Future<Output = F::Output> {
        Traced { future: Some(task), trace: Self::begin(Span::current), is_task: true }
    }

    /// Another span of the same subscriber.
    pub(crate) fn then(&self, begin: impl FnOnce() -> Span) -> Self {
        let _default = self.make_default();
        Self::begin(begin)
    }

    /// The span, unless it is disabled.
    pub fn span(&self) -> Option<&Span> {
        self.0.as_ref().map(|inner| &inner.span).filter(|span| !span.is_disabled())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Links this span to another one, if both have the same subscriber.
    pub(crate) fn follows_from(&self, other: &Self) {
        let (Some(ours), Some(theirs)) = (&self.0, &other.0) else { return };
        // Subscribers cannot be compared. But only our own knows that our span is entered.
        let knows_our_span = || other.then(Span::current).span() == Some(&ours.span);
        if (ours.is_global && theirs.is_global) || self.in_span(knows_our_span) {
            ours.span.follows_from(&theirs.span);
        }
    }

    /// Calls `work` within the span, and sends its events to the span's subscriber.
    pub fn in_scope<T>(&self, work: impl FnOnce() -> T) -> T {
        let _default = self.make_default();
        self.in_span(work)
    }

    /// Calls `work` within the span. The work may be the program's, so it keeps the subscriber that it has.
    pub(crate) fn in_span<T>(&self, work: impl FnOnce() -> T) -> T {
        let _exit = self.span().map(|span| Exit(self, Some(span.enter())));
        work()
    }

    /// Polls and drops `future` within the span. It keeps the subscriber that it has.
    pub fn around<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        Traced {
            future: Some(future),
            trace: if self.span().is_some() { self } else { Self::default() },
            is_task: false,
        }
    }

    fn make_default(&self) -> Option<DefaultGuard> {
        self.0.as_ref()?.make_default()
    }
}

impl Inner {
    fn make_default(&self) -> Option<DefaultGuard> {
        self.subscriber.upgrade().filter(|_| !(self.is_global && get_default(is_global))).as_ref().map(set_default)
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let _default = self.span.id().and_then(|_| self.make_default());
        self.span = Span::none();
    }
}

/// Leaves a span. Older versions of `tracing-subscriber` need the span's subscriber for that, too.
struct Exit<'a>(&'a Trace, Option<Entered<'a>>);

impl Drop for Exit<'_> {
    fn drop(&mut self) {
        let _default = self.0.make_default();
        drop(self.1.take());
    }
}

pin_project_lite::pin_project! {
    struct Traced<F> {
        #[pin]
        future: Option<F>,
        trace: Trace,
        is_task: bool,
    }

    impl<F> PinnedDrop for Traced<F> {
        fn drop(this: Pin<&mut Self>) {
            let mut this = this.project();
            // `async_task` would abort the process for a panic in the drop of a task.
            let dropped = catch_unwind(AssertUnwindSafe(|| step(this.trace, *this.is_task, || this.future.set(None))));
            if let (Err(panic), false) = (dropped, *this.is_task) {
                resume_unwind(panic);
            }
        }
    }
}

impl<F: Future> Future for Traced<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        step(this.trace, *this.is_task, || this.future.as_pin_mut().expect("only `drop` removes it").poll(context))
    }
}

/// A task of tenure gets the subscriber of the trace. A future of the program keeps its own.
fn step<T>(trace: &Trace, is_task: bool, step: impl FnOnce() -> T) -> T {
    if is_task { trace.in_scope(step) } else { trace.in_span(step) }
}
