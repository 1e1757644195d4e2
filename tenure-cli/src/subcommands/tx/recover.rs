//! `tenure tx recover`: finds the participants of the transactions that were left undone, and settles those transactions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tenure::internals::Layout;
use tenure_transactions::coordinator::{Recovered, TransactionOutcome};
use tenure_transactions::journal::Journal;
use tenure_transactions::participant::{PostgresParticipant, RedisParticipant};
use tenure_transactions::{Coordinator, TransactionId};

use super::summary::{Summary, list};
use crate::shared::exit::{Failure, Result, STORE};
use crate::shared::output::Output;

/// The options of `tenure tx recover`.
pub(super) struct Recovery<'a> {
    /// The only transaction to settle.
    pub(super) id: Option<TransactionId>,
    /// Without an `id`, we settle the transactions that began longer ago than this.
    pub(super) older: Duration,
    /// The values of --participant, each `NAME=URL`.
    pub(super) participants: &'a [String],
    /// The values of --moved, each `NAME=URL`.
    pub(super) moved: &'a [String],
}

/// Returns the exit code.
pub(super) async fn recover(journal: Arc<dyn Journal>, options: Recovery<'_>, out: Output) -> Result<u8> {
    let mut coordinator = Coordinator::new(journal).await?;
    let participants = participants(&coordinator, options.id, options.participants).await?;
    coordinator = with_participants(coordinator, participants, out).await;
    for text in options.moved {
        let (name, former_url) = name_and_url(text, "--moved")?;
        coordinator = coordinator.moved(name, former_url);
    }
    let recovered = match options.id {
        Some(id) => {
            let mut recovered = Recovered::default();
            recovered.outcomes.push(coordinator.resolve(id).await?);
            recovered
        }
        None => coordinator.recover_older(options.older).await?,
    };
    report(&recovered, out)?;
    Ok(if recovered.is_complete() { 0 } else { STORE })
}

fn name_and_url<'a>(text: &'a str, option: &str) -> Result<(&'a str, &'a str)> {
    match text.split_once('=') {
        // A URL without a name may have a `=` in its options. Its password would then be shown as a part of the name.
        Some((name, url)) if !name.contains("://") => Ok((name, url)),
        _ => Err(Failure::usage(format!("{option} needs NAME=URL"))),
    }
}

/// For the name of each participant, the URLs at which it may be.
type Participants = BTreeMap<String, BTreeSet<String>>;

/// Adds the participants that can be reached from here, and prints an error for those that should be reachable and are not.
async fn with_participants(mut coordinator: Coordinator, participants: Participants, out: Output) -> Coordinator {
    for (name, mut urls) in participants {
        let url = urls.pop_first().unwrap_or_default();
        if let Some(other) = urls.pop_first() {
            let message = format!(
                "{name} is at {url} in one record and at {other} in another, so none of them was asked: settle each \
                 transaction with `tenure tx recover ID`, or choose one with --participant"
            );
            out.error(&message, None);
            continue;
        }
        match with_participant(&coordinator, &name, &url).await {
            Ok(extended) => coordinator = extended,
            Err(error) => out.error(&format!("cannot reach {name}: {error}"), None),
        }
    }
    coordinator
}

/// A copy of the coordinator that also has this participant, if it is in Redis or Postgres.
async fn with_participant(coordinator: &Coordinator, name: &str, url: &str) -> tenure::Result<Coordinator> {
    let has_known_scheme = ["redis", "valkey", "postgres"].iter().any(|scheme| url.starts_with(scheme));
    match Layout::of(url) {
        Ok(Layout::Server(_)) => {
            let participant = RedisParticipant::connect(name, url).await?;
            coordinator.clone().participant(participant)
        }
        Ok(Layout::Postgres(_)) => {
            let participant = PostgresParticipant::connect(name, url).await?;
            coordinator.clone().participant(participant)
        }
        Err(error) if has_known_scheme => Err(error),
        // A participant of any other kind lives in the program that uses it.
        _ => Ok(coordinator.clone()),
    }
}

/// The participants of all records, or of the one with that `id`.
///
/// A URL from --participant, which is `given`, replaces one from the participant's variable, and that replaces those of the records.
async fn participants(coordinator: &Coordinator, id: Option<TransactionId>, given: &[String]) -> Result<Participants> {
    let mut records = coordinator.list().await?;
    if let Some(id) = id {
        records.retain(|record| record.branch.id == id);
    }
    let (done, undone): (Vec<_>, Vec<_>) = records.into_iter().partition(|record| record.done);

    let mut participants = Participants::new();
    for (name, url) in undone.into_iter().flat_map(|record| record.participants) {
        participants.entry(name).or_default().insert(url);
    }
    // Records that are done only count for participants that no other record names.
    for (name, url) in done.into_iter().flat_map(|record| record.participants) {
        participants.entry(name).or_insert(BTreeSet::from([url]));
    }
    for (name, urls) in &mut participants {
        if let Ok(url) = std::env::var(variable_of(name)) {
            *urls = BTreeSet::from([url]);
        }
    }
    for text in given {
        let (name, url) = name_and_url(text, "--participant")?;
        participants.insert(name.to_owned(), BTreeSet::from([url.to_owned()]));
    }
    Ok(participants)
}

/// The variable for a participant's URL, such as `TENURE_PARTICIPANT_MY_SHOP` for `my-shop`.
fn variable_of(name: &str) -> String {
    let word = name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
    format!("TENURE_PARTICIPANT_{}", word.to_ascii_uppercase())
}

/// Prints the transactions that were settled, and an error for all that is left to do.
fn report(recovered: &Recovered, out: Output) -> Result<()> {
    let settled: Vec<Summary> = recovered.outcomes.iter().map(Summary::of_outcome).collect();
    if !settled.is_empty() || out.json {
        out.print(&settled, &list(&settled))?;
    } else if recovered.is_complete() {
        out.say("there is nothing to settle");
    }
    for outcome in &recovered.outcomes {
        match outcome {
            TransactionOutcome::Committed { id, pending, .. } | TransactionOutcome::RolledBack { id, pending, .. } => {
                for (name, error) in pending {
                    out.error(&format!("{id} is decided, but {name} does not know yet: {error}"), None);
                }
            }
            TransactionOutcome::Unknown { .. } => {}
        }
    }
    for (name, branch) in &recovered.orphans {
        let message = format!(
            "{name} has work of {} under the lock {}, which another journal must have recorded",
            branch.id, branch.lock
        );
        out.error(&message, None);
    }
    for (name, error) in &recovered.away {
        out.error(&format!("cannot ask {name}: {error}"), None);
    }
    for (id, error) in &recovered.unreadable {
        let message = format!(
            "{id} cannot be read and was left alone: {error}. `tenure tx forget --force {id}` removes the record"
        );
        out.error(&message, None);
    }
    Ok(())
}
