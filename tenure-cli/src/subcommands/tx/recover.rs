//! `tenure tx recover`: finds the participants of unfinished transactions, and settles those transactions.
//!
//! To settle one, the coordinator rolls it back if it's undecided, and sends the participants the decision.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tenure_transactions::coordinator::{Decision, Recovered, TransactionOutcome, TransactionRecord, orphan};
use tenure_transactions::journal::{Entry, Journal};
use tenure_transactions::participant::HeuristicAction;
use tenure_transactions::saga::{SagaState, SagaStatus};
use tenure_transactions::{Coordinator, TransactionId};

use super::participants::{Connected, name_and_url};
use super::summary::{Summary, summary_table};
use crate::shared::exit::{Failure, Result, STORE};
use crate::shared::output::{Output, count};

/// The options of `tenure tx recover`.
pub(super) struct Recovery<'a> {
    /// Settle only this transaction.
    pub(super) id: Option<TransactionId>,
    /// The operator's decision for that transaction, if its record is gone.
    pub(super) decision: Option<Decision>,
    /// Without an `id`, only transactions older than this are settled.
    pub(super) older: Duration,
    /// The values of --participant, each `NAME=URL`.
    pub(super) participants: &'a [String],
    /// The values of --moved, each `NAME=URL`.
    pub(super) moved: &'a [String],
}

/// Settles the transactions and prints the results. The exit code is [`STORE`] if anything remains unsettled.
pub(super) async fn recover(journal: Arc<dyn Journal>, options: Recovery<'_>, out: Output) -> Result<u8> {
    let coordinator = Coordinator::new(journal.clone()).await?;
    let entries = read_entries(&*journal, &options).await?;
    let notes: Vec<_> = entries.iter().filter_map(orphan::read_note).collect();
    let unfinished_sagas = describe_sagas(&entries);
    // The coordinator reports unreadable records.
    let readable = entries.into_iter().filter_map(|entry| TransactionRecord::read(&entry).ok().flatten());
    let records: Vec<_> = readable.chain(notes.iter().cloned()).collect();

    let mut connected = Connected::to(coordinator, &records, options.id, options.participants, out).await?;
    // A record with a different URL for a participant may refer to another service's participant of the same name. The
    // coordinator withholds that record's decision unless `--moved` names the old URL.
    for text in options.moved {
        let (name, former_url) = name_and_url(text, "--moved")?;
        connected.coordinator = connected.coordinator.moved(name, former_url);
    }

    let mut recovered = Recovered::default();
    match (options.id, options.decision) {
        (Some(id), Some(decision)) => {
            let outcome =
                orphan::settle(&connected.coordinator, id, notes.first(), decision, &connected.unreachable).await?;
            recovered.outcomes.push(outcome);
        }
        (Some(id), None) => {
            recovered.outcomes.push(connected.coordinator.resolve(id).await?);
            if let Some(record) = records.iter().find(|record| record.done) {
                recovered.away = connected.coordinator.repeat_decision(record).await;
            }
        }
        (None, _) => recovered = connected.coordinator.recover_older(options.older).await?,
    }

    report(&*journal, &recovered, &notes, out)?;
    let problems = [describe_heuristics(&records, &recovered), describe_unchecked(&notes, &connected)].concat();
    for message in &problems {
        out.error(message);
    }

    let young = options.id.is_none().then(|| describe_recent(&records, &recovered)).flatten();
    let left_alone: Vec<String> = young.into_iter().chain(unfinished_sagas).collect();
    for message in &left_alone {
        out.say(message);
    }

    if !recovered.is_complete() || !problems.is_empty() || connected.has_failed {
        return Ok(STORE);
    }
    if recovered.outcomes.is_empty() && !out.json {
        out.say(if left_alone.is_empty() { "there is nothing to settle" } else { "nothing was settled" });
        if !connected.has_participants {
            out.say("no participants were checked for work that has no record: list them with --participant");
        }
    }
    Ok(0)
}

/// Reads the records that say where the participants are, including finished and forgotten ones.
async fn read_entries(journal: &dyn Journal, options: &Recovery<'_>) -> Result<Vec<Entry>> {
    let entries = match options.id {
        None => journal.list().await?,
        Some(id) => match (journal.load(&id.to_string()).await?, options.decision) {
            (Some(entry), None) => vec![entry],
            (None, Some(_)) => Vec::from_iter(journal.load(&orphan::note_id(id)).await?),
            (Some(_), Some(_)) => {
                return Err(Failure::usage(format!("{id} has a record, so the journal decides: omit --decision")));
            }
            (None, None) => {
                let note = journal.load(&orphan::note_id(id)).await?.as_ref().and_then(orphan::read_note);
                let why = match note {
                    Some(_) => "it was forgotten. To settle its work,",
                    None => "it never started, or ended long ago. If the record was deleted,",
                };
                let message = format!(
                    "{} has no record of the transaction {id}: {why} run {}{}",
                    journal.location(),
                    orphan::recovery_command(id, note.as_ref()),
                    hidden_record_warning(journal, note.as_ref())
                );
                return Err(tenure::Error::new(tenure::ErrorKind::Missing, message).into());
            }
        },
    };
    Ok(entries)
}

/// A warning to append to [`orphan::recovery_command`] if the record may merely be hidden, in which case a decision
/// could contradict it.
fn hidden_record_warning(journal: &dyn Journal, noted: Option<&TransactionRecord>) -> &'static str {
    if noted.is_some() || !journal.location().starts_with("postgres") {
        return "";
    }
    ". But if tenure_journal has row-level security, a policy may hide the record: don't decide until the table's \
     owner has confirmed that no row has this id"
}

/// Describes the unfinished transactions that were too recent to recover.
fn describe_recent(records: &[TransactionRecord], recovered: &Recovered) -> Option<String> {
    let is_handled = |id| recovered.outcomes.iter().any(|outcome| outcome.id() == id);
    let young = records.iter().filter(|record| !record.done && !is_handled(record.branch.id)).count();
    let count = count(young, "unfinished transaction");
    (young > 0).then(|| format!("skipped {count} younger than --older, which may still be running"))
}

/// Describes the unfinished sagas. The journal doesn't show whether one is still running.
fn describe_sagas(entries: &[Entry]) -> Option<String> {
    let sagas = entries.iter().filter_map(|entry| SagaStatus::read(entry).ok().flatten());
    let unfinished: Vec<_> = sagas.filter(|saga| !saga.is_settled()).collect();
    if unfinished.is_empty() {
        return None;
    }
    let count = count(unfinished.len(), "unfinished saga");
    let stuck = unfinished.iter().filter(|saga| saga.state == SagaState::Stuck).count();
    Some(format!("skipped {count} ({stuck} stuck). Only its own program can continue a saga: see `tenure tx ls`"))
}

/// Describes each participant that acted against a decision, in this recovery or an earlier one.
fn describe_heuristics(records: &[TransactionRecord], recovered: &Recovered) -> Vec<String> {
    // A note has the same id as its record, and must not hide that record's heuristic decisions.
    let affected = records.iter().filter(|record| !record.heuristics.is_empty());
    let mut all: BTreeMap<_, _> = affected.map(|record| (record.branch.id, &record.heuristics)).collect();
    for outcome in &recovered.outcomes {
        if let TransactionOutcome::Committed { id, heuristics, .. }
        | TransactionOutcome::RolledBack { id, heuristics, .. } = outcome
        {
            all.insert(*id, heuristics);
        }
    }

    let mut messages = Vec::new();
    for (id, heuristics) in all {
        for (name, action) in heuristics {
            let advice = if may_have_been_hidden(records, id, name) {
                "if tenure_share has row-level security, version 0.1.7 or older may have reported work that it could \
                 not see, and recovery still commits that work. In that case, don't change anything until the table's \
                 owner has confirmed that no staged row has this id, and that the work is missing from the data. If \
                 there is such a row, recover as the program's user. If the work is lost, repair the data"
            } else {
                "repair its data"
            };
            messages.push(format!(
                "{name} has {action}, against the decision on {id}: {advice}, and `tenure tx forget` the record if there \
                 is one"
            ));
        }
    }
    messages
}

/// Whether an earlier recovery reported that a Postgres participant lost its work. Row-level security may merely have
/// hidden it, and the record doesn't say which version or user made the report.
fn may_have_been_hidden(records: &[TransactionRecord], id: TransactionId, name: &str) -> bool {
    records.iter().filter(|record| record.branch.id == id).any(|record| {
        let is_postgres = record.participants.get(name).is_some_and(|location| location.starts_with("postgres"));
        is_postgres && record.heuristics.get(name) == Some(&HeuristicAction::Lose)
    })
}

fn describe_unchecked(notes: &[TransactionRecord], connected: &Connected) -> Vec<String> {
    let mut messages = Vec::new();
    for note in notes {
        let id = note.branch.id;
        for name in note.participants.keys().filter(|name| connected.unreachable.contains(*name)) {
            messages.push(format!(
                "{name} may still have work from the forgotten transaction {id}: recover when it can be reached. If it \
                 is gone for good, run `tenure tx forget --force {}`",
                orphan::note_id(id)
            ));
        }
    }
    messages
}

/// Prints the settled transactions, and an error for everything that's still outstanding.
fn report(journal: &dyn Journal, recovered: &Recovered, notes: &[TransactionRecord], out: Output) -> Result<()> {
    let settled: Vec<Summary> = recovered.outcomes.iter().map(Summary::of_outcome).collect();
    if !settled.is_empty() || out.json {
        out.print_json_or_text(&settled, &summary_table(&settled))?;
    }

    for outcome in &recovered.outcomes {
        match outcome {
            TransactionOutcome::Committed { id, pending, .. } | TransactionOutcome::RolledBack { id, pending, .. } => {
                for (name, error) in pending {
                    out.error(&format!("{id} is decided, but {name} has not received the decision yet: {error}"));
                }
            }
            TransactionOutcome::Unknown { id, error } => out.error(&format!("{id} could not be decided: {error}")),
        }
    }

    for (name, branch) in &recovered.orphans {
        let noted = notes.iter().find(|note| note.branch.id == branch.id);
        let message = format!(
            "{name} has work from {} under the lock {}, which blocks that lock's transactions and has no record here. \
             Unless another journal has recorded it, run {}{}",
            branch.id,
            branch.lock,
            orphan::recovery_command(branch.id, noted),
            hidden_record_warning(journal, noted)
        );
        out.error(&message);
    }

    let unreachable_participants = &recovered.away;
    for (name, error) in unreachable_participants {
        out.error(&format!("cannot query {name}: {error}"));
    }
    for (id, error) in &recovered.unclosed {
        out.error(&format!("the record of {id} stays unfinished: {error}"));
    }
    for (id, error) in &recovered.unreadable {
        let message =
            format!("{id} cannot be read and was skipped: {error}. `tenure tx forget --force {id}` removes the record");
        out.error(&message);
    }
    Ok(())
}
