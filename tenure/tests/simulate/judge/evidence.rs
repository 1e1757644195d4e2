//! The facts that the judge reads: the tasks' calls, and the network's record. All times count from the scenario's start.

use std::collections::BTreeMap;
use std::time::Duration;

use tenure::record::{Op, Outcome, Refusal, RequestId};
use tenure::store::Snapshot;
use tenure::{Error, ErrorKind, Fence, Metrics};

use crate::lock::Requester;
use crate::scenario::Fault;
use crate::task::How;

/// The end of a span that has not ended.
const NEVER: Duration = Duration::from_secs(1 << 40);

#[derive(Default)]
pub(crate) struct Evidence {
    pub(crate) calls: Vec<Call>,
    pub(crate) guards: Vec<Guard>,
    pub(crate) exchanges: Vec<Exchange>,
    pub(crate) entries: Vec<Entry>,
    pub(crate) faults: Vec<(Span, Fault)>,
    pub(crate) samples: Vec<Sample>,
    /// The metrics of each process that has closed its client.
    pub(crate) metrics_at_rest: BTreeMap<usize, Metrics>,
    /// For each lock and node, the indexes of the entries that its last record had.
    present: BTreeMap<(usize, usize), Vec<usize>>,
}

/// A time, with both of its ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    pub(crate) from: Duration,
    pub(crate) to: Duration,
}

/// One call of a method that acquires.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) process: usize,
    /// One for each lock.
    pub(crate) parts: Vec<Requester>,
    pub(crate) how: How,
    pub(crate) span: Span,
    pub(crate) answer: Answer,
    /// The locks for which the fallback handler was called.
    pub(crate) fallbacks: Vec<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    Granted,
    /// `None`, or a `Timeout` that says busy.
    Busy,
    /// Any other `Timeout`.
    MayBeFree,
    Outage,
    Degraded,
    ReentryLimit,
    OtherRefusal,
    /// The future was dropped, or its process was killed.
    Cancelled,
}

/// The life of one guard.
pub(crate) struct Guard {
    pub(crate) who: Requester,
    pub(crate) id: RequestId,
    pub(crate) fence: Fence,
    pub(crate) span: Span,
}

/// One message to a node, until its sender has the result or gives up.
pub(crate) struct Exchange {
    pub(crate) process: usize,
    pub(crate) node: usize,
    /// `None` for a new connection, a batch, and the locks of a late caller.
    pub(crate) lock: Option<usize>,
    /// The request, if the message asks for a lock.
    pub(crate) request: Option<RequestId>,
    pub(crate) span: Span,
    /// An injected fault has refused, lost or delayed it.
    pub(crate) is_struck: bool,
    pub(crate) end: End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Held,
    Busy,
    OwnerLimit,
    OtherReply,
    Refused,
    /// The sender has noticed that a message was lost.
    Broken,
    HungUp,
    GivenUp,
}

/// The time that a request has spent in a node's record, as a holder or as a waiter.
pub(crate) struct Entry {
    pub(crate) lock: usize,
    pub(crate) node: usize,
    pub(crate) id: RequestId,
    pub(crate) process: usize,
    pub(crate) owner: Option<u8>,
    pub(crate) permits: u32,
    pub(crate) is_holder: bool,
    pub(crate) span: Span,
}

/// The gauge `waiting` of a process.
pub(crate) struct Sample {
    pub(crate) process: usize,
    pub(crate) at: Duration,
    pub(crate) waiting: u64,
}

impl Span {
    pub(crate) fn open(from: Duration) -> Self {
        Self { from, to: NEVER }
    }

    pub(crate) fn is_open(self) -> bool {
        self.to == NEVER
    }

    pub(crate) fn length(self) -> Duration {
        self.to - self.from
    }

    pub(crate) fn contains(self, at: Duration) -> bool {
        self.from <= at && at <= self.to
    }

    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.from <= other.to && other.from <= self.to
    }

    /// The same span, together with so much time before it.
    pub(crate) fn and_before(self, time: Duration) -> Self {
        Self { from: self.from.saturating_sub(time), ..self }
    }
}

impl Call {
    pub(crate) fn part(&self, lock: usize) -> Option<&Requester> {
        self.parts.iter().find(|part| part.lock == lock)
    }
}

impl Answer {
    pub(crate) fn of(error: &Error) -> Self {
        match error.kind() {
            ErrorKind::Timeout if error.to_string().contains("was busy") => Self::Busy,
            ErrorKind::Timeout => Self::MayBeFree,
            ErrorKind::Unavailable | ErrorKind::NoReply => Self::Outage,
            ErrorKind::ReentryLimit => Self::ReentryLimit,
            _ => Self::OtherRefusal,
        }
    }
}

impl End {
    pub(crate) fn of(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Held { .. } => Self::Held,
            Outcome::Busy { .. } => Self::Busy,
            Outcome::Refused(Refusal::OwnerLimit) => Self::OwnerLimit,
            _ => Self::OtherReply,
        }
    }

    pub(crate) fn is_reply(self) -> bool {
        matches!(self, Self::Held | Self::Busy | Self::OwnerLimit | Self::OtherReply)
    }
}

pub(crate) fn request_of(op: &Op) -> Option<RequestId> {
    matches!(op, Op::Acquire(_)).then(|| op.id())
}

impl Evidence {
    /// Notes the record that an operation has left at a node. `sender` returns the process of a request.
    pub(crate) fn note_record(
        &mut self,
        lock: usize,
        node: usize,
        seen: &Snapshot,
        now: Duration,
        sender: impl Fn(RequestId) -> usize,
    ) {
        let before = self.present.remove(&(lock, node)).unwrap_or_default();
        for index in &before {
            let span = &mut self.entries[*index].span;
            span.to = span.to.min(now);
        }

        let mut present = Vec::new();
        for (is_holder, stored_entries) in [(true, &seen.record.holders), (false, &seen.record.queue)] {
            for stored in stored_entries {
                // The node's clock may be slower than ours by a hundredth.
                let expires = now + Duration::from_micros(stored.until.saturating_sub(seen.now)).mul_f64(1.01);
                let is_same = |entry: &Entry| entry.id == stored.id && entry.is_holder == is_holder;
                if let Some(index) = before.iter().find(|index| is_same(&self.entries[**index])) {
                    self.entries[*index].span.to = expires;
                    present.push(*index);
                    continue;
                }

                present.push(self.entries.len());
                self.entries.push(Entry {
                    lock,
                    node,
                    id: stored.id,
                    process: sender(stored.id),
                    owner: stored.owner.as_ref().and_then(|owner| owner.as_str().strip_prefix("owner ")?.parse().ok()),
                    permits: stored.permits,
                    is_holder,
                    span: Span { from: now, to: expires },
                });
            }
        }
        self.present.insert((lock, node), present);
    }
}
