//! The judge demands a witness for each answer that is no grant, between the call and its return. It runs after the
//! scenario, and reads only the [`Evidence`].
//!
//! | answer | witness | file |
//! | --- | --- | --- |
//! | `None`, or a `Timeout` that says busy | a conflicting holder, or a rival that is queued or wins | `busy.rs` |
//! | `Unavailable`, `NoReply`, a call of the fallback | an injected fault that denies this lock its answer or its votes | `outage.rs` |
//! | a `Timeout` in an outage that refuses connections | the client holds or keeps the lock, or the time is too short | `outage.rs` |
//! | `ReentryLimit` | the owner's guards and requests. `pending.rs` counts the guards at each re-entry | `counts.rs` |
//! | the metrics | the tasks' own ledger | `counts.rs` |

mod busy;
mod counts;
pub(crate) mod evidence;
mod outage;

use std::collections::BTreeMap;
use std::time::Duration;

use self::evidence::{Answer, Call, Entry, Evidence, Exchange, Guard, Span};
use crate::lock::Requester;
use crate::scenario::{Fault, Kind, Scenario};

/// Why an answer is accepted. All but `Witness` are exceptions, for which a true answer would need a new mechanism. The
/// documentation of the named function states each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    Witness,
    /// `Lock::try_lock`: another task of the client is asking for the lock, and no outage is known yet.
    BehindAskingTask,
    /// `Wait::timeout`: the task has waited behind others of its client, and reports the last answer that they got.
    AnswerOfFront,
    /// `Lock::try_lock`: a node of a quorum has voted for a request that then has not won.
    LosingVote,
    /// `LockBuilder::reentrant`: only some nodes of a quorum have said that the owner is at its limit.
    LimitAtSomeNodes,
    /// `Wait::timeout`: the store has taken longer than a time limit allowed, or much longer than before.
    SlowAnswer,
    /// `Lock::try_lock`: a breaker or a quorum does not ask a node again that has failed a moment ago.
    RecentFailure,
}

pub(crate) type Reasons = BTreeMap<Reason, u64>;

pub(crate) struct FalseAnswer {
    pub(crate) at: Duration,
    pub(crate) what: String,
}

/// Returns how often each reason was needed.
pub(crate) fn judge(scenario: &Scenario, evidence: &Evidence) -> Result<Reasons, FalseAnswer> {
    let mut reasons = Reasons::new();
    for call in &evidence.calls {
        let cases: Vec<_> = call.parts.iter().map(|who| Case { scenario, evidence, call, who }).collect();
        let false_answer = |what: &str| FalseAnswer { at: call.span.to, what: format!("{what}: {call:?}") };
        let mut demand = |find: &dyn Fn(&Case<'_>) -> Option<Reason>, what: &str| {
            let reason = cases.iter().filter_map(find).min().ok_or_else(|| false_answer(what))?;
            *reasons.entry(reason).or_default() += 1;
            Ok(())
        };

        if call.answer == Answer::Busy {
            demand(&busy::reason, "a free lock was called busy")?;
        }
        if matches!(call.answer, Answer::Busy | Answer::MayBeFree) && outage::is_wait_in_outage(&cases[0]) {
            demand(&outage::reason_for_timeout, "a wait in an outage ended with a timeout")?;
        }
        if matches!(call.answer, Answer::Busy | Answer::MayBeFree) && outage::is_long_silence(&cases[0]) {
            return Err(false_answer("a long silence ended with a timeout"));
        }
        if call.answer == Answer::Outage {
            demand(&outage::reason, "a store that works was called down")?;
        }
        if let Some(first) = call.fallbacks.first() {
            // The later locks of a wait may fail with the error of the first.
            let locks = if call.how.is_try() { &call.fallbacks[..] } else { std::slice::from_ref(first) };
            for lock in locks {
                let find = |case: &Case<'_>| if case.who.lock == *lock { outage::reason(case) } else { None };
                demand(&find, "a lock fell back although its store works")?;
            }
        }
        if matches!(call.answer, Answer::Outage | Answer::Degraded) && outage::is_brief_stall(&cases[0]) {
            return Err(false_answer("a brief stall turned a busy lock into an outage"));
        }
        if call.answer == Answer::ReentryLimit {
            demand(&counts::reason_for_limit, "an owner was refused below its limit")?;
        }
    }

    counts::check_waiting(scenario, evidence)?;
    counts::check_at_rest(scenario, evidence)?;
    Ok(reasons)
}

/// One lock of one call.
struct Case<'a> {
    scenario: &'a Scenario,
    evidence: &'a Evidence,
    call: &'a Call,
    who: &'a Requester,
}

impl Case<'_> {
    /// The other calls for this lock at the same time.
    fn rivals(&self) -> impl Iterator<Item = &Call> {
        let others = self.evidence.calls.iter().filter(|other| !std::ptr::eq(*other, self.call));
        others.filter(|other| other.span.overlaps(self.call.span) && other.part(self.who.lock).is_some())
    }

    /// The rivals that may be ahead of this call in its local queue.
    fn tasks_ahead(&self) -> impl Iterator<Item = &Call> {
        let has_queue = self.scenario.locks[self.who.lock].local_queue;
        // `lock_all` may join the queue at any time.
        let joined_by = if self.call.parts.len() > 1 { self.call.span.to } else { self.call.span.from };
        self.rivals()
            .filter(move |other| has_queue && other.process == self.call.process && other.span.from <= joined_by)
    }

    /// The call, and the time before it in which its process has asked for the lock or used it without a break.
    fn life_of_queue(&self) -> Span {
        let is_here = |who: &Requester| who.process == self.who.process && who.lock == self.who.lock;
        let calls = self.evidence.calls.iter().filter(|call| call.parts.iter().any(is_here)).map(|call| call.span);
        let keep_for = self.scenario.locks[self.who.lock].keep_for;
        let guards = self.evidence.guards.iter().filter(|guard| is_here(&guard.who));
        let mut spans: Vec<_> = guards.map(|guard| Span { to: guard.span.to + keep_for, ..guard.span }).collect();
        spans.extend(calls);
        spans.sort_by_key(|span| std::cmp::Reverse(span.to));

        let mut life = self.call.span;
        for span in spans {
            if span.to >= life.from {
                life.from = life.from.min(span.from);
            }
        }
        life
    }

    /// The guards of this lock during the call.
    fn guards(&self) -> impl Iterator<Item = &Guard> {
        self.evidence
            .guards
            .iter()
            .filter(|guard| guard.who.lock == self.who.lock && guard.span.overlaps(self.call.span))
    }

    /// The entries of this lock in that time.
    fn entries(&self, span: Span) -> impl Iterator<Item = &Entry> {
        self.evidence.entries.iter().filter(move |entry| entry.lock == self.who.lock && entry.span.overlaps(span))
    }

    /// All messages of this process in that time.
    fn exchanges(&self, span: Span) -> impl Iterator<Item = &Exchange> {
        let own = self.evidence.exchanges.iter().filter(|exchange| exchange.process == self.who.process);
        own.filter(move |exchange| exchange.span.overlaps(span))
    }

    /// Those that a request for this lock may have needed.
    fn exchanges_for_lock(&self, span: Span) -> impl Iterator<Item = &Exchange> {
        self.exchanges(span).filter(|exchange| exchange.lock.is_none_or(|lock| lock == self.who.lock))
    }

    fn faults(&self, span: Span) -> impl Iterator<Item = Fault> {
        self.evidence.faults.iter().filter(move |(during, _)| during.overlaps(span)).map(|(_, fault)| *fault)
    }

    /// Whether this process has stood still in that time.
    fn is_paused(&self, span: Span) -> bool {
        self.faults(span).any(|fault| match fault {
            Fault::Pause { process, .. } => process == self.who.process,
            other => matches!(other, Fault::Suspend { .. }),
        })
    }

    fn kind(&self) -> Kind {
        self.scenario.locks[self.who.lock].kind
    }
}
