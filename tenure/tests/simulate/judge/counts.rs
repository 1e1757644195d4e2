//! An owner's limit and the metrics, against the tasks' own ledger.

use std::collections::BTreeMap;
use std::time::Duration;

use tenure::Metrics;

use super::evidence::{Answer, Call, Evidence, Span};
use super::{Case, FalseAnswer, Reason, outage};
use crate::lock::{Method, Requester};
use crate::scenario::{Scenario, Weather};
use crate::task::How;

/// The limit counts an owner's guards, and its requests in the store.
pub(super) fn reason_for_limit(case: &Case<'_>) -> Option<Reason> {
    let owner = Some(case.who.owner?);
    let is_here = |who: &Requester| who.owner == owner && who.process == case.who.process;
    let guards = case.guards().filter(|guard| is_here(&guard.who)).count();
    // These calls have guards that no task has seen yet.
    let parts = case.rivals().filter_map(|rival| rival.part(case.who.lock));
    let unseen = parts.filter(|who| is_here(who) && who.method != Method::Lock).count();

    let asked = if case.tasks_ahead().next().is_some() { case.life_of_queue() } else { case.call.span };
    let at_node = |node| case.entries(asked).filter(|entry| entry.node == node && entry.owner == owner).count();
    let requests = (0..case.scenario.nodes).map(at_node).max().unwrap_or_default();
    (requests.max(guards + unseen) >= case.scenario.locks[case.who.lock].max as usize).then_some(Reason::Witness)
}

/// The gauge `waiting` counts each task that an outage has refused, and no task outside a call.
pub(super) fn check_waiting(scenario: &Scenario, evidence: &Evidence) -> Result<(), FalseAnswer> {
    for sample in &evidence.samples {
        let calls =
            || evidence.calls.iter().filter(|call| call.process == sample.process && call.span.contains(sample.at));
        let was_refused = |call: &&Call| {
            let case = Case { scenario, evidence, call, who: &call.parts[0] };
            let so_far = Span { to: sample.at, ..call.span };
            let Some(outage) = outage::refusing_outage(&case, so_far) else { return false };
            let is_plain_wait = matches!(call.how, How::Wait | How::Within(_)) && case.who.method == Method::Lock;
            let is_unheld = scenario.locks[case.who.lock].keep_for.is_zero();
            is_plain_wait
                && is_unheld
                && call.span.to > sample.at
                && so_far.length() > outage::time_for_refusal(&case, outage)
        };
        let expected = calls().filter(was_refused).count() as u64..=calls().count() as u64;
        if !expected.contains(&sample.waiting) {
            let what = format!("p{} counts {} waiting tasks, and has {expected:?}", sample.process, sample.waiting);
            return Err(FalseAnswer { at: sample.at, what });
        }
    }
    Ok(())
}

pub(super) fn check_at_rest(scenario: &Scenario, evidence: &Evidence) -> Result<(), FalseAnswer> {
    for (process, metrics) in &evidence.metrics_at_rest {
        if let Some(name) = false_metric(scenario, evidence, *process, metrics) {
            let what = format!("the metric `{name}` of p{process} differs from its tasks' ledger: {metrics:?}");
            return Err(FalseAnswer { at: Duration::MAX, what });
        }
    }
    Ok(())
}

fn false_metric(scenario: &Scenario, evidence: &Evidence, process: usize, metrics: &Metrics) -> Option<&'static str> {
    let calls = || evidence.calls.iter().filter(|call| call.process == process);
    let count = |answer| calls().filter(|call| call.answer == answer).count() as u64;
    let granted = count(Answer::Granted);
    let not_granted = calls().count() as u64 - granted;
    let is_timeout = |call: &&Call| !call.how.is_try() && matches!(call.answer, Answer::Busy | Answer::MayBeFree);
    let mut checks = vec![
        ("held", metrics.held == 0),
        ("waiting", metrics.waiting == 0),
        ("degraded", metrics.degraded == calls().map(|call| call.fallbacks.len() as u64).sum::<u64>()),
        ("timeouts", metrics.timeouts == calls().filter(is_timeout).count() as u64),
        ("acquired", metrics.acquired >= granted),
    ];

    // `lock_all` and leases may acquire more often than their callers see.
    if calls().all(|call| call.parts[0].method == Method::Lock) {
        let never_polled = calls().filter(|call| matches!(call.how, How::DropAtPoll(0) | How::DropTryAtPoll(0)));
        // A call may be cancelled after it has got a hold from another task.
        checks.push(("acquired", metrics.acquired <= granted + count(Answer::Cancelled)));
        checks
            .push(("failed", metrics.acquired + metrics.failed + never_polled.count() as u64 == granted + not_granted));

        // A lease may end in any process.
        if evidence.calls.iter().all(|call| call.parts[0].method != Method::Lease) {
            // A hold may begin before its call returns.
            let in_calls: Duration = calls().map(|call| call.span.length()).sum();
            checks.push(("hold", metrics.hold.sum <= time_held(evidence, process) + in_calls));
            // Each guard that is not lost was held until its release, which may have taken an `op_timeout`.
            let longest = evidence
                .guards
                .iter()
                .filter(|guard| guard.who.process == process)
                .map(|guard| guard.span.length())
                .max();
            let is_certain = metrics.lost == 0 && scenario.weather < Weather::Storm;
            let least = longest.unwrap_or_default().saturating_sub(scenario.longest(|lock| lock.op_timeout));
            checks.push(("hold", !is_certain || metrics.hold.sum >= least));
        }
    }
    checks.into_iter().find(|(_, is_true)| !is_true).map(|(name, _)| name)
}

/// The guards of an owner that share a hold count once.
fn time_held(evidence: &Evidence, process: usize) -> Duration {
    let mut holds = BTreeMap::new();
    for (index, guard) in evidence.guards.iter().enumerate().filter(|(_, guard)| guard.who.process == process) {
        let reader = guard.who.owner.is_none().then_some(index);
        let span = holds.entry((guard.id, guard.fence, reader)).or_insert(guard.span);
        span.to = span.to.max(guard.span.to);
    }
    holds.values().map(|span| span.length()).sum()
}
