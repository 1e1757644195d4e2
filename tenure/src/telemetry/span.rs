//! The spans of `tracing`: what each acquisition, hold and request looks like to a subscriber such as OpenTelemetry's.
//!
//! ```text
//!   the caller's span
//!    ├── tenure.lock        from the call until the lock is granted, or the attempt ends
//!    ├── tenure.hold        from the grant until the lock is released or lost; follows from tenure.lock
//!    │    ├── …             the work in `Guard::protect`
//!    │    └── tenure.release
//!    └── tenure.commit      a fenced commit
//!   tenure.renew            one for each request of the renewal task; follows from the holds in it
//!   tenure.release          the same for guards that were dropped and attempts that were cancelled
//! ```
//!
//! They have the level `DEBUG` and the target `tenure`. A span that the global subscriber ignores allocates nothing. The
//! names of their fields follow OpenTelemetry's rules; `docs/monitoring.md` lists them.

use std::time::Duration;

use tenure_fence::Fence;
use tracing::level_filters::LevelFilter;
use tracing::span::Id;
use tracing::{Span, debug_span, field::Empty};

use crate::base::env::Trace;
use crate::base::error::ErrorKind;
use crate::base::key::Key;
use crate::record::Permits;
use crate::telemetry::event::EventKind;
use crate::telemetry::{KINDS, kind};

/// The span of an acquisition.
#[derive(Debug)]
pub(crate) struct LockSpan {
    /// The span in which the lock was asked for.
    caller: Trace,
    pub(crate) span: Trace,
}

impl LockSpan {
    pub(crate) fn begin(name: &Key, permits: Permits, store: &'static str) -> Self {
        let span = Trace::begin(|| {
            debug_span!(
                target: "tenure", "tenure.lock", otel.kind = "client", tenure.store = store,
                tenure.lock.name = name.as_str(), tenure.lock.kind = KINDS[kind(permits)],
                tenure.lock.outcome = Empty, tenure.lock.fence = Empty, tenure.lock.wait = Empty,
                "error.type" = Empty, otel.status_code = Empty,
            )
        });
        Self { caller: span.span().map_or_else(Trace::default, |_| Trace::begin(Span::current)), span }
    }

    /// Begins the span of the hold that was granted. A subscriber that wants no spans still gets the hold's warnings.
    pub(crate) fn hold(&self, name: &Key, permits: Permits, fence: Fence) -> HoldSpan {
        let caller = id(&self.caller);
        let Some(lock) = self.span.span() else { return HoldSpan { span: self.span.clone(), caller } };
        let span = self.span.begin_another(|| debug_span!(
                target: "tenure", parent: caller.clone(), "tenure.hold", otel.kind = "internal",
                tenure.lock.name = name.as_str(), tenure.lock.kind = KINDS[kind(permits)], tenure.lock.fence = number(fence),
                tenure.lock.loss = Empty, "error.type" = Empty, otel.status_code = Empty,
            ));
        span.span().inspect(|span| _ = span.follows_from(lock));
        HoldSpan { span, caller }
    }
}

/// The span of a hold.
#[derive(Clone, Debug, Default)]
pub(crate) struct HoldSpan {
    pub(crate) span: Trace,
    /// The span in which the lock was asked for.
    caller: Option<Id>,
}

impl HoldSpan {
    /// The span in which work under the hold runs. Work that is called from where the lock was asked for runs in the span of
    /// the hold. Other work stays in the span of its caller.
    pub(crate) fn for_work(self) -> Trace {
        if self.span.span().is_some() && Span::current().id() == self.caller { self.span } else { Trace::default() }
    }
}

/// Whether any thread may have a subscriber.
pub(crate) fn is_on() -> bool {
    LevelFilter::current() > LevelFilter::OFF
}

/// The span of a release that its caller awaits, within the hold's.
pub(crate) fn release(hold: &Trace, name: &Key, fence: Fence, held: impl Fn() -> Duration) -> Trace {
    hold.begin_another(|| debug_span!(
            target: "tenure", parent: id(hold), "tenure.release", otel.kind = "client",
            tenure.lock.name = name.as_str(), tenure.lock.fence = number(fence), tenure.lock.held = held().as_secs_f64(),
        ))
}

/// The span of one request that renews these holds.
pub(crate) fn renewals(holds: impl ExactSizeIterator<Item = Trace>) -> Trace {
    batch(
        holds,
        |n| debug_span!(target: "tenure", parent: None, "tenure.renew", otel.kind = "client", tenure.batch = n),
    )
}

/// The span of one request that releases in the background what these spans were for.
pub(crate) fn releases(ended: impl ExactSizeIterator<Item = Trace>) -> Trace {
    batch(
        ended,
        |n| debug_span!(target: "tenure", parent: None, "tenure.release", otel.kind = "client", tenure.batch = n),
    )
}

/// The span of a batch belongs to the subscriber of its first member, and follows only from that subscriber's spans.
fn batch(members: impl ExactSizeIterator<Item = Trace>, begin: fn(usize) -> Span) -> Trace {
    let (size, mut members) = (members.len(), members.peekable());
    let batch = members.peek().map(|first| first.begin_another(|| begin(size))).unwrap_or_default();
    if batch.span().is_some() {
        members.for_each(|member| batch.follows_from(&member));
    }
    batch
}

/// The span of a fenced commit.
pub(crate) fn commit(txid: &dyn std::fmt::Display, locks: usize, steps: usize) -> Trace {
    Trace::begin(|| {
        debug_span!(
            target: "tenure", "tenure.commit", otel.kind = "client", tenure.tx.id = %txid, tenure.tx.locks = locks,
            tenure.tx.steps = steps, tenure.tx.outcome = Empty, "error.type" = Empty, otel.status_code = Empty,
        )
    })
}

fn id(trace: &Trace) -> Option<Id> {
    trace.span()?.id()
}

/// Writes how a step ended into the fields of its span. A lock that was busy, and a cancelled wait, are no errors.
pub(super) fn record(span: &Trace, event: &EventKind) {
    let Some(span) = span.span() else { return };
    let attempt = |outcome: &str, waited: &Duration| {
        span.record("tenure.lock.outcome", outcome).record("tenure.lock.wait", waited.as_secs_f64());
    };
    let failed = |error: &str| _ = span.record("error.type", error).record("otel.status_code", "ERROR");
    match event {
        EventKind::Acquired { fence, waited, .. } => {
            attempt("acquired", waited);
            span.record("tenure.lock.fence", number(*fence));
        }
        EventKind::Cancelled { waited } => attempt("cancelled", waited),
        EventKind::NotAcquired { waited, error: None } => attempt("busy", waited),
        EventKind::NotAcquired { waited, error: Some(ErrorKind::Timeout) } => {
            attempt("timeout", waited);
            failed("timeout");
        }
        EventKind::NotAcquired { waited, error: Some(error) } => {
            attempt("failed", waited);
            failed(&format!("{error:?}"));
        }
        EventKind::Lost { loss, .. } => {
            span.record("tenure.lock.loss", loss.name());
            failed(loss.name());
        }
        EventKind::Committed { .. } => _ = span.record("tenure.tx.outcome", "committed"),
        EventKind::RolledBack { cause, .. } => {
            span.record("tenure.tx.outcome", "rolled_back");
            if matches!(*cause, "lost" | "refused" | "store") {
                failed(cause);
            }
        }
        EventKind::CommitUnknown { cause, .. } => {
            span.record("tenure.tx.outcome", "unknown");
            failed(cause);
        }
        _ => {}
    }
}

/// A fence as OpenTelemetry has numbers.
fn number(fence: Fence) -> i64 {
    i64::try_from(fence.get()).unwrap_or(i64::MAX)
}
