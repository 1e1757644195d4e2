//! The witnesses for an outage, and for a timeout within one.

use std::collections::BTreeSet;
use std::time::Duration;

use super::evidence::{Answer, End, Exchange, Span};
use super::{Case, Reason};
use crate::scenario::{Fault, Kind};
use crate::task::{How, TICKS};

/// For so long, a quorum does not ask a node that has failed: its longest rest, and its trial.
const LONGEST_REST: Duration = Duration::from_millis(2_500);
/// A client assumes this until its first answer.
const ASSUMED_ROUND_TRIP: Duration = Duration::from_millis(50);
/// A busy lock stays busy if the store is silent for less than this.
const BRIEF_STALL: Duration = Duration::from_secs(1);

pub(super) fn reason(case: &Case<'_>) -> Option<Reason> {
    let during = case.call.span;
    if is_denied(case, during) {
        return Some(Reason::Witness);
    }
    if is_slow(case, during) || is_cut_off(case) {
        return Some(Reason::SlowAnswer);
    }

    let is_behind_others = !case.call.how.is_try() && case.tasks_ahead().next().is_some();
    let asked = if is_behind_others { case.life_of_queue() } else { during };
    let has_front_given_up = || case.exchanges_for_lock(asked).any(|exchange| is_at_a_timeout(case, exchange));
    if is_behind_others && (is_denied(case, asked) || is_slow(case, asked) || has_front_given_up()) {
        return Some(Reason::AnswerOfFront);
    }
    (may_nodes_rest(case, asked, case.kind()) || may_breaker_be_open(case, asked)).then_some(Reason::RecentFailure)
}

/// Whether injected faults have denied the lock its answer or its votes in that time.
fn is_denied(case: &Case<'_>, span: Span) -> bool {
    // A client sends a request again after a hang-up, so one of them denies nothing.
    let hang_ups = case.faults(span).filter(|fault| matches!(fault, Fault::HangUp { .. })).count();
    let denies = |exchange: &&Exchange| exchange.is_struck || (exchange.end == End::HungUp && hang_ups > 1);
    let struck = case.exchanges_for_lock(span).filter(denies);
    case.is_paused(span) || are_too_few_left(case, span, case.kind(), struck)
}

/// Whether a lock of that kind lacks votes without the nodes of these messages, and those that have lost their data.
fn are_too_few_left<'a>(case: &Case<'_>, span: Span, kind: Kind, failed: impl Iterator<Item = &'a Exchange>) -> bool {
    let scenario = case.scenario;
    let mut requests = case.exchanges(Span::open(Duration::ZERO)).filter(|exchange| exchange.lock.is_some());
    let first_request = requests.next().map_or(Duration::MAX, |exchange| exchange.span.from);
    let mut nodes = BTreeSet::new();
    for exchange in failed {
        // A new quorum needs all of its nodes to store its members.
        if exchange.span.from < first_request {
            return true;
        }
        nodes.insert(exchange.node);
    }

    let until_trusted = (scenario.longest(|lock| lock.ttl) + scenario.longest(|lock| lock.retention)).mul_f64(1.01);
    for fault in case.faults(span.and_before(until_trusted)) {
        if let Fault::Forget { node } = fault {
            nodes.insert(node);
        }
    }
    let spare = if scenario.is_ring { 0 } else { scenario.nodes - scenario.votes_needed(kind) };
    nodes.len() > spare
}

/// Whether one attempt can have outlasted its limit without a fault, because it takes several round trips, or because a
/// task polls it late.
fn is_slow(case: &Case<'_>, span: Span) -> bool {
    let options = &case.scenario.locks[case.who.lock];
    let limits = [options.op_timeout, options.ttl / 2, options.keep_for, options.queue_ttl / 2];
    let limit = limits.into_iter().filter(|limit| !limit.is_zero()).min().unwrap_or_default().mul_f64(0.99);
    let is_late = case.tasks_ahead().chain([case.call]).any(|call| matches!(call.how, How::PollLate(_)));
    is_late || (span.length() + TICKS >= limit && longest_traffic(case, span) + TICKS >= limit)
}

/// For how long the process has sent messages for the lock without a break.
fn longest_traffic(case: &Case<'_>, span: Span) -> Duration {
    /// A quorum pauses between two rounds.
    const PAUSE: Duration = Duration::from_millis(5);
    let mut longest = Duration::ZERO;
    let mut traffic: Option<Span> = None;
    for exchange in case.exchanges_for_lock(span) {
        let longer = match traffic {
            Some(span) if exchange.span.from <= span.to + PAUSE => Span { to: span.to.max(exchange.span.to), ..span },
            _ => exchange.span,
        };
        longest = longest.max(longer.length() + PAUSE);
        traffic = Some(longer);
    }
    longest
}

/// Whether the timeout has ended the wait for an answer that was overdue, or that followed other failures.
fn is_cut_off(case: &Case<'_>) -> bool {
    let end = Span { from: case.call.span.to, to: case.call.span.to }.and_before(2 * TICKS);
    if !matches!(case.call.how, How::Within(_)) || case.exchanges_for_lock(end).next().is_none() {
        return false;
    }

    let earlier = || case.exchanges(Span::open(Duration::ZERO)).filter(|exchange| exchange.span.to <= end.to);
    let replies = earlier().filter(|exchange| exchange.end.is_reply()).map(|exchange| exchange.span.length());
    let fastest = replies.fold(ASSUMED_ROUND_TRIP, Duration::min);
    let has_failed = earlier().any(|exchange| exchange.span.to < end.to && !exchange.end.is_reply());
    let mut others =
        case.evidence.calls.iter().filter(|call| call.process == case.call.process && !std::ptr::eq(*call, case.call));
    let has_timed_out = others.any(|call| {
        call.span.to <= end.to && matches!(call.answer, Answer::MayBeFree | Answer::Outage | Answer::Degraded)
    });
    has_failed || has_timed_out || longest_traffic(case, case.life_of_queue()) >= 3 * fastest
}

/// Whether a timeout of the same process has passed while the message was on its way.
fn is_at_a_timeout(case: &Case<'_>, exchange: &Exchange) -> bool {
    let mut own = case.evidence.calls.iter().filter(|call| call.process == exchange.process);
    own.any(|call| matches!(call.how, How::Within(_)) && exchange.span.contains(call.span.to))
}

fn may_nodes_rest(case: &Case<'_>, span: Span, kind: Kind) -> bool {
    let recently = span.and_before(LONGEST_REST);
    let failed = case.exchanges(recently).filter(|exchange| exchange.is_struck || !exchange.end.is_reply());
    case.scenario.is_quorum() && (case.is_paused(recently) || are_too_few_left(case, recently, kind, failed))
}

/// Whether the process has had as many failures as open its breaker.
fn may_breaker_be_open(case: &Case<'_>, span: Span) -> bool {
    let Some((threshold, _)) = case.scenario.processes[case.who.process].breaker else { return false };
    // A breaker stays open for any time, until a request succeeds.
    let before = Span { from: Duration::ZERO, ..span };
    let silence = case.scenario.silence();
    if case.scenario.is_quorum() {
        let may_vote_for_too_long = 16 * case.scenario.trip() + 8 * TICKS >= silence;
        return may_vote_for_too_long || may_nodes_rest(case, before, Kind::Mutex);
    }

    // A reply closes the breaker, unless a failure overlaps it.
    let closes = |reply: &&Exchange| {
        reply.lock.is_some()
            && reply.span.to < span.from
            && case.exchanges(reply.span).all(|other| other.end.is_reply())
    };
    let closed_at = case.exchanges(before).filter(closes).map(|reply| reply.span.to).max().unwrap_or_default();
    let before = Span { from: closed_at, ..before };

    let mut failures = 0;
    let mut hang_ups = BTreeSet::new();
    for exchange in case.exchanges(before) {
        if exchange.end == End::HungUp {
            hang_ups.insert(exchange.span.to);
        } else if exchange.is_struck || 2 * exchange.span.length() >= silence {
            // All requests that wait for a lazy store fail with its connection.
            failures += if exchange.lock.is_some() { 1 } else { threshold };
        }
    }
    case.is_paused(before) || failures + hang_ups.len() as u32 >= threshold
}

/// Whether the store has called the lock busy, and has then only been silent for the last moment of the wait.
/// The messages of a quorum do not show its answers, so `tests/quorum` checks this there.
pub(super) fn is_brief_stall(case: &Case<'_>) -> bool {
    let How::Within(timeout) = case.call.how else { return false };
    let life = case.life_of_queue();
    let end = case.call.span.to;
    let is_plain = case.call.parts.len() == 1 && !case.scenario.is_quorum() && case.call.span.length() >= timeout;
    if !is_plain || case.is_paused(life) || may_breaker_be_open(case, life) {
        return false;
    }

    // Tasks only share their answers within one local queue.
    let is_queued = |call: &super::Call| matches!(call.how, How::Within(_) | How::Wait) && call.parts[0].is_local();
    let options = &case.scenario.locks[case.who.lock];
    let has_one_queue = options.local_queue && options.retry.is_none() && is_queued(case.call);
    let mut neighbours = case.rivals().filter(|rival| rival.process == case.call.process);
    if !neighbours.all(|call| has_one_queue && call.parts.len() == 1 && is_queued(call)) {
        return false;
    }

    let brief = BRIEF_STALL.min(options.op_timeout).saturating_sub(TICKS);
    let mut has_heard_busy = false;
    for exchange in case.exchanges_for_lock(life) {
        let is_brief = exchange.span.to.min(end) - exchange.span.from < brief;
        let is_unanswered = exchange.span.to > end || (exchange.span.to == end && exchange.end == End::GivenUp);
        if !is_brief || !(is_unanswered || exchange.end == End::Busy) {
            return false;
        }
        has_heard_busy |= exchange.span.from >= case.call.span.from && exchange.span.to < end;
    }
    has_heard_busy
}

/// Whether a single wait has ended while its request was unanswered for over a second, and far longer than any before.
pub(super) fn is_long_silence(case: &Case<'_>) -> bool {
    let end = case.call.span.to;
    let is_alone = case.call.parts.len() == 1 && case.rivals().all(|rival| rival.process != case.call.process);
    if !is_alone || !matches!(case.call.how, How::Within(_)) || case.scenario.is_quorum() {
        return false;
    }

    let replies =
        case.exchanges(Span::open(Duration::ZERO)).filter(|reply| reply.end.is_reply() && reply.span.to <= end);
    let slowest = replies.map(|reply| reply.span.length()).max().unwrap_or_default();
    let mut requests = case.exchanges_for_lock(case.call.span).filter(|exchange| exchange.request.is_some());
    // The client allows three times its estimate, which is at most five times its slowest attempt of two messages.
    let is_long = |request: &Exchange| end - request.span.from > BRIEF_STALL.max(30 * slowest) + TICKS;
    let unanswered = requests.find(|request| request.span.to >= end && request.span.from >= case.call.span.from);
    unanswered.is_some_and(is_long)
        && requests.next().is_none()
        && !case.is_paused(Span { from: Duration::ZERO, to: end })
}

/// The outage in which a wait lies wholly, if that outage refuses all connections of its process.
pub(super) fn refusing_outage(case: &Case<'_>, wait: Span) -> Option<Span> {
    let mut outage = None;
    for (span, fault) in case.evidence.faults.iter().filter(|(span, _)| span.from <= wait.to) {
        // Each cut of a connection replaces the one before.
        match *fault {
            Fault::Down { .. } => outage = Some(*span),
            Fault::Cut { process, loud, .. } if process == case.call.process => outage = loud.then_some(*span),
            Fault::Kill { process } if process == case.call.process => return None,
            _ => {}
        }
    }
    outage.filter(|outage| outage.from < wait.from && wait.to < outage.to && !case.is_paused(wait))
}

pub(super) fn is_wait_in_outage(case: &Case<'_>) -> bool {
    !case.call.how.is_try() && refusing_outage(case, case.call.span).is_some()
}

/// How long a wait in that outage may take to meet a refusal.
pub(super) fn time_for_refusal(case: &Case<'_>, outage: Span) -> Duration {
    let scenario = case.scenario;
    let trips = if scenario.is_quorum() { 4 } else { 2 };
    let time = trips * (scenario.trip() + TICKS);
    // The wait may depend on a message that the outage has swallowed, such as the release of its client.
    let has_older_message = case.exchanges_for_lock(case.call.span).any(|exchange| exchange.span.from <= outage.from);
    if has_older_message { time + scenario.longest(|lock| lock.op_timeout) } else { time }
}

/// Why a wait in an outage may end with a timeout.
pub(super) fn reason_for_timeout(case: &Case<'_>) -> Option<Reason> {
    let outage = refusing_outage(case, case.call.span)?;
    let time_for_refusal = time_for_refusal(case, outage);
    let is_too_short = case.call.span.length() <= time_for_refusal && case.call.fallbacks.is_empty();
    let is_held_here = case.guards().any(|guard| guard.who.process == case.call.process)
        || case.entries(case.call.span).any(|entry| entry.is_holder && entry.process == case.call.process);
    if is_too_short || is_held_here {
        return Some(Reason::Witness);
    }

    // The front may rest after an answer from before the outage, or may not be polled.
    let is_older = case.life_of_queue().from <= outage.from;
    let is_front_behind = case.tasks_ahead().any(|call| is_older || matches!(call.how, How::PollLate(_)));
    is_front_behind.then_some(Reason::AnswerOfFront)
}
