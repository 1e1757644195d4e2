//! The events, metrics and span of one acquisition. None of this affects its outcome.

use std::time::Duration;

use crate::acquire::request::{Request, WaiterKind};
use crate::base::env::{Moment, Trace};
use crate::base::error::Error;
use crate::hold::hold::Hold;
use crate::store::ClientStore;
use crate::telemetry::event::EventKind;
use crate::telemetry::metrics::Gauge;
use crate::telemetry::span::LockSpan;

pub(crate) struct Report<'a> {
    store: &'a ClientStore,
    request: &'a Request,
    pub(crate) begun: Moment,
    is_waiting: bool,
    is_queued: bool,
    is_over: bool,
    span: LockSpan,
}

impl<'a> Report<'a> {
    pub(crate) fn begin(store: &'a ClientStore, request: &'a Request) -> Self {
        let begun = store.env.now();
        let span = LockSpan::begin(request.key(), request.terms.permits, store.kind);
        Self { store, request, begun, is_waiting: false, is_queued: false, is_over: false, span }
    }

    pub(crate) fn span(&self) -> Trace {
        self.span.span.clone()
    }

    /// Reports that the task waits in a queue. Only the first call counts.
    pub(crate) fn waiting(&mut self, ahead: u32) {
        self.count_as_waiting();
        if !self.is_queued {
            self.is_queued = true;
            self.event(EventKind::Waiting { ahead });
        }
    }

    /// Counts the task as waiting, even if it's only waiting for the store to recover.
    pub(crate) fn count_as_waiting(&mut self) {
        if !self.is_waiting && self.request.waiter != WaiterKind::RateLimit {
            self.is_waiting = true;
            self.add_to_waiting_gauge(1);
        }
    }

    pub(crate) fn acquired(&mut self, hold: &Hold, notified: bool, now: Moment) {
        self.end(EventKind::Acquired { fence: hold.fence, waited: now - self.begun, notified });
        hold.shared
            .begin_span(|| self.span.begin_hold_span(self.request.key(), self.request.terms.permits, hold.fence));
    }

    /// Reports that the lock was busy, and the task did not want to wait.
    pub(crate) fn busy(&mut self) {
        self.end(EventKind::NotAcquired { waited: self.waited(), error: None });
    }

    pub(crate) fn failed(&mut self, error: &Error) {
        self.end(EventKind::NotAcquired { waited: self.waited(), error: Some(error.kind()) });
    }

    /// Reports that the future was dropped, unless an outcome has already been reported.
    pub(crate) fn dropped(&mut self) {
        if !self.is_over {
            self.end(EventKind::Cancelled { waited: self.waited() });
        }
    }

    pub(crate) fn event(&self, event: EventKind) {
        let key = self.request.key();
        let permits = self.request.terms.permits;
        if self.request.waiter == WaiterKind::RateLimit {
            self.store.telemetry.count_rate_limited_call(key, permits, &event);
        } else {
            self.store.telemetry.report(key, permits, &self.span.span, event);
        }
    }

    fn end(&mut self, event: EventKind) {
        self.is_over = true;
        if self.is_waiting {
            self.is_waiting = false;
            self.add_to_waiting_gauge(-1);
        }
        self.event(event);
    }

    fn add_to_waiting_gauge(&self, change: i64) {
        self.store.telemetry.change_gauge(self.request.key(), self.request.terms.permits, Gauge::Waiting, change);
    }

    fn waited(&self) -> Duration {
        self.store.env.now() - self.begun
    }
}
