//! A transaction or a saga as it is shown: in a table, in full, and as JSON.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde::Serialize;
use tenure_transactions::coordinator::{Decision, TransactionOutcome, TransactionRecord};
use tenure_transactions::journal::Entry;
use tenure_transactions::participant::HeuristicAction;
use tenure_transactions::saga::{SagaStatus, SagaStep};

use crate::shared::clock::timestamp;
use crate::shared::output::{RED, fields, paint, printable, table};

#[derive(Debug, Default, Serialize)]
pub(super) struct Summary {
    id: String,
    kind: &'static str,
    lock: Option<String>,
    fence: Option<u64>,
    state: String,
    since: Option<String>,
    /// Why it was rolled back or compensated.
    #[serde(skip_serializing_if = "Option::is_none")]
    why: Option<String>,
    /// The participants of a transaction, or the steps of a saga.
    parts: Vec<Part>,
    /// Participants that acted against the decision, with what they did.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    heuristics: BTreeMap<String, HeuristicAction>,
    /// Whether something is left to do.
    pub(super) open: bool,
}

#[derive(Debug, Default, Serialize)]
struct Part {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    location: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// Summaries of journal entries, the oldest first.
pub(super) fn summaries(entries: &[Entry]) -> Vec<Summary> {
    let mut summaries: Vec<Summary> = entries.iter().filter_map(Summary::of_entry).collect();
    summaries.sort_by(|a, b| a.since.cmp(&b.since));
    summaries
}

impl Summary {
    /// `None` if the entry is neither a transaction nor a saga.
    fn of_entry(entry: &Entry) -> Option<Self> {
        match (TransactionRecord::read(entry), SagaStatus::read(entry)) {
            (Ok(Some(record)), _) => Some(Self::of_record(record)),
            (_, Ok(Some(saga))) => Some(Self::of_saga(&entry.id, &saga)),
            (Ok(None), Ok(None)) => None,
            (Err(error), _) | (_, Err(error)) => {
                let (id, state) = (entry.id.clone(), error.to_string());
                Some(Self { id, kind: "unreadable", state, open: true, ..Self::default() })
            }
        }
    }

    fn of_record(record: TransactionRecord) -> Self {
        let parts = record.participants.into_iter();
        Self {
            id: record.branch.id.to_string(),
            kind: "two-phase",
            lock: Some(record.branch.lock),
            fence: Some(record.branch.fence.get()),
            state: state(record.decision, record.done).to_owned(),
            since: Some(timestamp(SystemTime::UNIX_EPOCH + Duration::from_micros(record.since))),
            why: record.reason,
            parts: parts.map(|(name, url)| Part { name, location: Some(url), ..Part::default() }).collect(),
            open: !record.done || !record.heuristics.is_empty(),
            heuristics: record.heuristics,
        }
    }

    fn of_saga(id: &str, saga: &SagaStatus) -> Self {
        let part = |step: &SagaStep| Part {
            name: step.name.clone(),
            state: Some(word(&step.state)),
            error: step.error.clone(),
            ..Part::default()
        };
        Self {
            id: id.to_owned(),
            kind: "saga",
            lock: Some(saga.lock.clone()),
            fence: Some(saga.fence.get()),
            state: word(&saga.state),
            since: Some(timestamp(SystemTime::UNIX_EPOCH + Duration::from_micros(saga.since))),
            why: saga.cause.clone(),
            parts: saga.steps.iter().map(part).collect(),
            open: !saga.is_settled(),
            ..Self::default()
        }
    }

    /// The result of a recovery.
    pub(super) fn of_outcome(outcome: &TransactionOutcome) -> Self {
        let (state, why, pending, heuristics) = match outcome.clone() {
            TransactionOutcome::Committed { pending, heuristics, .. } => ("committed", None, pending, heuristics),
            TransactionOutcome::RolledBack { reason, pending, heuristics, .. } => {
                ("rolled-back", Some(reason.to_string()), pending, heuristics)
            }
            TransactionOutcome::Unknown { error, .. } => {
                ("unknown", Some(error.to_string()), Vec::new(), BTreeMap::new())
            }
        };
        let part = |(name, error): &(String, tenure::Error)| {
            let (state, error) = (Some("pending".to_owned()), Some(error.to_string()));
            Part { name: name.clone(), state, error, ..Part::default() }
        };
        Self {
            id: outcome.id().to_string(),
            kind: "two-phase",
            state: state.to_owned(),
            why,
            parts: pending.iter().map(part).collect(),
            open: !pending.is_empty() || !heuristics.is_empty() || state == "unknown",
            heuristics,
            ..Self::default()
        }
    }

    pub(super) fn details(&self) -> String {
        let mut shown = fields([
            ("id", Some(self.id.clone())),
            ("kind", Some(self.kind.to_owned())),
            ("state", Some(self.state.clone())),
            ("why", self.why.clone()),
            ("lock", self.lock.clone()),
            ("fence", self.fence.map(|fence| fence.to_string())),
            ("since", self.since.clone()),
        ]);
        for Part { name, location, state, error } in &self.parts {
            let known: Vec<&str> = [location, state, error].into_iter().filter_map(Option::as_deref).collect();
            shown += &fields([("part", Some(format!("{name}: {}", known.join(", "))))]);
        }
        for (participant, did) in &self.heuristics {
            let text = format!("{participant} {did}, but the transaction is {}", self.state);
            shown += &(paint(RED, &printable(&text)) + "\n");
        }
        shown
    }
}

pub(super) fn list(summaries: &[Summary]) -> String {
    let row = |one: &Summary| {
        let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
        let part = |part: &Part| match &part.state {
            Some(state) => format!("{} ({state})", part.name),
            None => part.name.clone(),
        };
        let parts: Vec<String> = one.parts.iter().map(part).collect();
        let state = one.state.clone() + if one.heuristics.is_empty() { "" } else { ", heuristic" };
        vec![one.id.clone(), one.kind.to_owned(), state, or_dash(&one.lock), or_dash(&one.since), parts.join(", ")]
    };
    table(&["ID", "KIND", "STATE", "LOCK", "SINCE", "PARTS"], &summaries.iter().map(row).collect::<Vec<_>>())
}

fn state(decision: Option<Decision>, done: bool) -> &'static str {
    match (decision, done) {
        (None, _) => "preparing",
        (Some(Decision::Commit), false) => "committing",
        (Some(Decision::Commit), true) => "committed",
        (Some(Decision::RollBack), false) => "rolling-back",
        (Some(Decision::RollBack), true) => "rolled-back",
    }
}

/// A value's name in JSON.
fn word(value: &impl Serialize) -> String {
    serde_json::to_value(value).ok().and_then(|value| value.as_str().map(str::to_owned)).unwrap_or_default()
}
