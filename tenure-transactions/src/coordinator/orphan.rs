//! Orphans: staged work whose transaction has no record. Only an operator may settle it, with `tenure tx recover`.
//!
//! When an operator forces the removal of an unfinished record, a *note* takes its place. The note keeps a copy of the
//! record, so that the orphan's participants, schemas and decision can still be found.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tenure::{Error, ErrorKind, Result};

use super::{Coordinator, Decision, TransactionOutcome, TransactionRecord};
use crate::journal::{Entry, Journal, Keep};
use crate::participant::{Ack, Branch};
use crate::{TransactionId, invalid};

const NOTE_RETENTION: Duration = Duration::from_secs(30 * 86_400);

/// Coordinators of any version skip entries of this kind.
#[derive(Serialize, Deserialize)]
struct Note {
    kind: String,
    forgotten: TransactionRecord,
}

/// The id of a transaction's note in the journal.
pub fn note_id(id: TransactionId) -> String {
    format!("forgotten:{id}")
}

/// Writes the note for an unfinished record that is about to be removed.
///
/// # Errors
///
/// Any error comes from the journal.
///
/// # Cancel safety
///
/// If you drop the future, the note may already have been written.
pub async fn leave_note(journal: &dyn Journal, mut record: TransactionRecord) -> Result<()> {
    // Like a finished record, the note only says where to look.
    record.done = true;
    record.heuristics.clear();
    let id = note_id(record.branch.id);
    let note = serde_json::to_vec(&Note { kind: "forgotten".to_owned(), forgotten: record }).expect("it was JSON");

    // Overwrite any earlier note, which may lack the decision. A conflict is fine: it means that a concurrent attempt
    // has written one.
    let earlier = journal.load(&id).await?.map(|entry| entry.version);
    journal.write(&id, earlier, &note, Keep::For(NOTE_RETENTION)).await?;
    Ok(())
}

/// Returns the forgotten record, or `None` if the entry isn't a note.
pub fn read_note(entry: &Entry) -> Option<TransactionRecord> {
    serde_json::from_slice::<Note>(&entry.value).ok().map(|note| note.forgotten)
}

/// The only decision consistent with a forgotten record. A program that can't write its decision reports a rollback.
fn decision_of(note: &TransactionRecord) -> Decision {
    note.decision.unwrap_or(Decision::RollBack)
}

/// The command that settles an orphan. `noted` is its forgotten record.
pub fn recovery_command(id: TransactionId, noted: Option<&TransactionRecord>) -> String {
    let decision = match noted.map(decision_of) {
        Some(Decision::Commit) => "commit",
        Some(Decision::RollBack) => "roll-back",
        // Nothing records where its participants are.
        None => "commit|roll-back --participant NAME=URL …",
    };
    format!("`tenure tx recover {id} --decision {decision}`")
}

/// Applies an operator's decision to all of the coordinator's participants.
///
/// `noted` is the forgotten record, and `unreachable` names the participants that the caller failed to connect to.
///
/// # Errors
///
/// * [`ErrorKind::Invalid`] if the decision contradicts the note.
/// * [`ErrorKind::Missing`] if no participant has the work, or if the decision is to commit and there's no proof that
///   every participant has prepared.
///
/// Nothing has been changed in those cases. Any other error comes from a participant or the journal.
///
/// # Cancel safety
///
/// If you drop the future, only some participants may have applied the decision. Call this again with the same one.
pub async fn settle(
    coordinator: &Coordinator,
    id: TransactionId,
    noted: Option<&TransactionRecord>,
    decision: Decision,
    unreachable: &BTreeSet<String>,
) -> Result<TransactionOutcome> {
    if noted.is_some_and(|note| decision_of(note) != decision) {
        return Err(contradicts_note(id, noted, decision));
    }

    let mut pending = Vec::new();
    for name in noted.iter().flat_map(|record| record.participants.keys()) {
        if coordinator.participant_named(name).is_none() {
            let message = "the CLI cannot reach it: pass its URL with --participant, or settle it in its own program";
            pending.push((name.clone(), missing(message)));
        }
    }

    // A commit in the note proves that every participant prepared. Without a note, each of them has to show its share.
    // A rollback needs no proof, so that a permanently lost participant doesn't block the others.
    let needs_every_share = decision == Decision::Commit && noted.is_none();
    if needs_every_share && !unreachable.is_empty() {
        return Err(missing("nothing was changed, because an unreachable participant may not have prepared"));
    }
    let Shares { branch, without_share } = find_shares(coordinator, id, noted).await?;
    if needs_every_share && !without_share.is_empty() {
        let names = without_share.join(", ");
        return Err(missing(format!("{id} cannot commit, because {names} has not prepared it: roll it back")));
    }

    let mut heuristics = BTreeMap::new();
    for participant in &coordinator.participants {
        let name = participant.name().to_owned();
        // The wrong server would acknowledge rolling back work that it never had.
        if let Some(location) = noted.and_then(|record| record.participants.get(&name))
            && *location != participant.location()
            && without_share.contains(&name)
        {
            let message = format!("it was at {location}, and there is no such work at the given URL: check the URL");
            pending.push((name, Error::new(ErrorKind::Mismatch, message)));
            continue;
        }

        let site = noted.and_then(|record| record.sites.get(&name)).cloned().unwrap_or_default();
        match participant.settle_at(&site, &branch, decision).await {
            Ok(Ack::Done) => {}
            Ok(Ack::Heuristic(action)) => {
                heuristics.insert(name, action);
            }
            Err(error) => pending.push((name, error)),
        }
    }

    // Until every participant has responded, the shares are the only record of the decision.
    if pending.is_empty() && unreachable.is_empty() {
        forget_shares_and_note(coordinator, &branch).await?;
    }

    Ok(match decision {
        Decision::Commit => TransactionOutcome::Committed { id, pending, heuristics },
        Decision::RollBack => {
            let reason = Error::new(ErrorKind::RolledBack, "an operator decided to roll back");
            TransactionOutcome::RolledBack { id, reason, pending, heuristics }
        }
    })
}

/// What the participants know about an orphan.
struct Shares {
    branch: Branch,
    /// The names of the participants that have no share of it.
    without_share: Vec<String>,
}

/// Fails if no participant has a share of the transaction.
async fn find_shares(
    coordinator: &Coordinator,
    id: TransactionId,
    noted: Option<&TransactionRecord>,
) -> Result<Shares> {
    let lock = noted.map(|record| record.branch.lock.as_str());
    let mut branch = None;
    let mut without_share = Vec::new();
    for participant in &coordinator.participants {
        let shares = participant.list(lock).await?;
        match shares.into_iter().find(|share| share.branch.id == id) {
            Some(share) => branch = Some(share.branch),
            None => without_share.push(participant.name().to_owned()),
        }
    }

    let Some(branch) = branch else {
        return Err(missing(format!(
            "found no work for {id}, which may already be settled or in another schema: name each of its participants \
             with --participant NAME=URL"
        )));
    };
    Ok(Shares { branch, without_share })
}

async fn forget_shares_and_note(coordinator: &Coordinator, branch: &Branch) -> Result<()> {
    for participant in &coordinator.participants {
        // A leftover share doesn't block anything.
        let _ = participant.forget(branch).await;
    }
    if let Some(note) = coordinator.journal.load(&note_id(branch.id)).await? {
        coordinator.journal.forget(&note.id, note.version).await?;
    }
    Ok(())
}

fn contradicts_note(id: TransactionId, noted: Option<&TransactionRecord>, decision: Decision) -> Error {
    let why = match decision {
        Decision::Commit => format!("no commit was decided for {id}, and its program may have reported a rollback"),
        Decision::RollBack => format!("a commit was decided for {id}, and its program may have reported that"),
    };
    invalid(format!(
        "nothing was changed, because {why}: run {}. To overrule the journal, run `tenure tx forget --force {}` first, \
         and name each participant with --participant",
        recovery_command(id, noted),
        note_id(id)
    ))
}

fn missing(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Missing, message)
}
