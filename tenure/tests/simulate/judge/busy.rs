//! The witnesses for a busy lock.

use std::collections::BTreeSet;
use std::time::Duration;

use super::evidence::{Answer, End, Entry, Span};
use super::{Case, Reason};
use crate::scenario::Fault;
use crate::task::TICKS;

/// After so many failures in a row, a client knows of an outage.
const FAILURES_UNTIL_DOWN: u32 = 3;

pub(super) fn reason(case: &Case<'_>) -> Option<Reason> {
    if has_witness(case) {
        return Some(Reason::Witness);
    }

    let is_behind_others = case.tasks_ahead().next().is_some();
    if is_behind_others && !case.call.how.is_try() && has_heard_busy(case, case.life_of_queue()) {
        return Some(Reason::AnswerOfFront);
    }
    if case.scenario.is_quorum() {
        let is_at_limit = case.exchanges_for_lock(case.call.span).any(|exchange| exchange.end == End::OwnerLimit);
        if case.who.owner.is_some() && is_at_limit {
            return Some(Reason::LimitAtSomeNodes);
        }
        return (has_heard_busy(case, case.call.span) && !is_needless_split(case)).then_some(Reason::LosingVote);
    }
    let is_behind_asking_task = is_behind_others && case.call.how.is_try() && case.who.is_local();
    (is_behind_asking_task && !knows_of_outage(case)).then_some(Reason::BehindAskingTask)
}

fn has_witness(case: &Case<'_>) -> bool {
    let is_other_owner = |owner: Option<u8>| owner.is_none() || owner != case.who.owner;
    let is_too_much = |taken: u64| taken + u64::from(case.who.permits) > u64::from(case.who.limit);

    let winners = case.rivals().filter(|rival| rival.answer == Answer::Granted);
    let tasks = winners.filter_map(|rival| rival.part(case.who.lock)).chain(case.guards().map(|guard| &guard.who));
    let taken_by_tasks = tasks.filter(|who| is_other_owner(who.owner)).map(|who| u64::from(who.permits)).sum();
    if is_too_much(taken_by_tasks) {
        return true;
    }

    // A client cannot know that the store has lost a lock which it keeps, or holds for `lock_all`.
    let longest_hold = case.scenario.locks[case.who.lock].ttl;
    let recently = case.call.span.and_before(longest_hold);
    let loses_holds =
        |fault| matches!(fault, Fault::Break { .. } | Fault::Jump { .. } | Fault::Down { empty: true, .. });
    let span = if case.faults(recently).any(loses_holds) { recently } else { case.call.span };

    let entries: Vec<_> = case.entries(span).filter(|entry| !is_own(case, entry)).collect();
    if entries.iter().any(|entry| !entry.is_holder) {
        return true;
    }
    (0..case.scenario.nodes).any(|node| {
        let holders = entries.iter().filter(|entry| entry.node == node && is_other_owner(entry.owner));
        is_too_much(holders.filter(|entry| has_won(case, entry)).map(|entry| u64::from(entry.permits)).sum())
    })
}

/// Whether only this call can have made the entry.
fn is_own(case: &Case<'_>, entry: &Entry) -> bool {
    let first_sent = case.evidence.exchanges.iter().find(|exchange| exchange.request == Some(entry.id));
    let is_new = first_sent.is_some_and(|exchange| exchange.span.from >= case.call.span.from);
    is_new && entry.process == case.call.process && case.rivals().all(|rival| rival.process != case.call.process)
}

/// Whether enough nodes have granted the entry's request.
fn has_won(case: &Case<'_>, entry: &Entry) -> bool {
    // The first digits of an id count its attempts at a node.
    let request_of = |entry: &Entry| entry.id.to_string().split_off(8);
    let request = request_of(entry);
    let votes = case.entries(entry.span).filter(|other| other.is_holder && other.process == entry.process);
    let nodes: BTreeSet<_> = votes.filter(|other| request_of(other) == request).map(|other| other.node).collect();
    nodes.len() >= case.scenario.votes_needed(case.kind())
}

fn has_heard_busy(case: &Case<'_>, span: Span) -> bool {
    case.exchanges_for_lock(span).any(|exchange| exchange.end == End::Busy)
}

/// Whether undisturbed tries have split the votes, and all have given up although there was time to vote again.
fn is_needless_split(case: &Case<'_>) -> bool {
    let mut span = case.call.span;
    for call in case.rivals().chain([case.call]) {
        let had_time =
            call.span.length() < (case.scenario.locks[case.who.lock].op_timeout / 5).saturating_sub(2 * TICKS);
        if !(call.how.is_try() && call.parts.len() == 1 && call.answer == Answer::Busy && had_time) {
            return false;
        }
        span = Span { from: span.from.min(call.span.from), to: span.to.max(call.span.to) };
    }

    let exchanges = || case.evidence.exchanges.iter();
    let recently = span.and_before(case.scenario.aftermath());
    let is_disturbed = exchanges().any(|exchange| exchange.is_struck && exchange.span.overlaps(recently));
    let has_older_votes = case.entries(span).any(|entry| entry.span.from < span.from);

    let mut votes = BTreeSet::new();
    let mut grants = exchanges().filter(|exchange| exchange.end == End::Held && exchange.span.overlaps(span));
    let has_voted_again = grants.any(|grant| !votes.insert((grant.node, grant.request)));
    !is_disturbed && !has_older_votes && !has_voted_again && case.faults(recently).next().is_none()
}

/// Whether the store has refused several messages of the process, one after the other, since its last reply.
fn knows_of_outage(case: &Case<'_>) -> bool {
    let before = Span { from: Duration::ZERO, to: case.call.span.to };
    let replies = case.exchanges(before).filter(|exchange| exchange.end.is_reply() && exchange.span.to <= before.to);
    let mut since = replies.map(|exchange| exchange.span.to).max().unwrap_or_default();
    for _ in 0..FAILURES_UNTIL_DOWN {
        // A lazy store may go on connecting when no request waits for that any more.
        let refusals =
            case.exchanges(before).filter(|exchange| exchange.end == End::Refused && exchange.lock.is_some());
        let later = refusals.filter(|exchange| exchange.span.from > since);
        let Some(next) = later.map(|exchange| exchange.span.to).min() else { return false };
        since = next;
    }
    since < case.call.span.from
}
