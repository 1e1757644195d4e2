//! `tenure tx recover`: finds the participants of the transactions that were left undone, and settles those transactions.
//!
//! A participant is a system that a transaction changes. The journal has a record of each transaction, with the names and URLs of its
//! participants. To settle a transaction, the coordinator rolls it back if nothing was decided, and tells the participants the decision.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tenure::internals::Layout;
use tenure_transactions::coordinator::{Recovered, TransactionOutcome};
use tenure_transactions::journal::Journal;
use tenure_transactions::participant::{PostgresParticipant, RedisParticipant};
use tenure_transactions::{Coordinator, TransactionId};

use super::summary::{Summary, summary_table};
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

/// Settles the transactions, prints the results, and returns the exit code. That is [`STORE`] if something is still unsettled.
pub(super) async fn recover(journal: Arc<dyn Journal>, options: Recovery<'_>, out: Output) -> Result<u8> {
    let mut coordinator = Coordinator::new(journal).await?;
    let participants = find_participants(&coordinator, options.id, options.participants).await?;
    coordinator = with_participants(coordinator, participants, out).await;
    // If a record has another URL for a participant, it may mean another service's participant of the same name. So the coordinator
    // does not send that record's decision, unless --moved says that the participant has moved from that URL.
    for text in options.moved {
        let (name, former_url) = name_and_url(text, "--moved")?;
        coordinator = coordinator.moved(name, former_url);
    }
    let recovered = match options.id {
        Some(id) => {
            // `resolve` settles one transaction. We put its outcome into the same type that the recovery of many returns.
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
        // If the user has left the name out, the first `=` may be in the URL's options. We refuse that, because our messages would
        // show the URL's password as a part of the name.
        Some((name, url)) if !name.contains("://") => Ok((name, url)),
        _ => Err(Failure::usage(format!("{option} needs NAME=URL"))),
    }
}

/// For the name of each participant, the URLs at which it may be.
type Participants = BTreeMap<String, BTreeSet<String>>;

/// Connects to each participant, and adds it to the coordinator. It prints an error and leaves the participant out if the connection
/// fails, or if the participant has several URLs.
async fn with_participants(mut coordinator: Coordinator, participants: Participants, out: Output) -> Coordinator {
    for (name, mut urls) in participants {
        // Each participant has at least one URL. If there is a second one, we cannot tell which is right.
        let url = urls.pop_first().unwrap_or_default();
        if let Some(other_url) = urls.pop_first() {
            let message = format!(
                "{name} is at {url} in one record and at {other_url} in another, so none of them was asked: settle each \
                 transaction with `tenure tx recover ID`, or choose one with --participant"
            );
            out.error(&message);
            continue;
        }
        match with_participant(&coordinator, &name, &url).await {
            Ok(extended) => coordinator = extended,
            Err(error) => out.error(&format!("cannot reach {name}: {error}")),
        }
    }
    coordinator
}

/// A copy of the coordinator that also has this participant, if it is in Redis or Postgres.
async fn with_participant(coordinator: &Coordinator, name: &str, url: &str) -> tenure::Result<Coordinator> {
    let has_known_scheme = ["redis", "valkey", "postgres"].iter().any(|scheme| url.starts_with(scheme));
    match Layout::of(url) {
        // The URL names a single Redis server.
        Ok(Layout::Server(_)) => {
            let participant = RedisParticipant::connect(name, url).await?;
            coordinator.clone().participant(participant)
        }
        Ok(Layout::Postgres(_)) => {
            let participant = PostgresParticipant::connect(name, url).await?;
            coordinator.clone().participant(participant)
        }
        // The URL is meant for Redis or Postgres, but is invalid.
        Err(error) if has_known_scheme => Err(error),
        // Only the user's own program can reach a participant of any other kind, so we add nothing.
        _ => Ok(coordinator.clone()),
    }
}

/// Collects the names and URLs of the participants of all records, or only of the record with that `id`.
///
/// A URL in the participant's environment variable replaces those of the records. `given` has the values of --participant, which
/// replace both.
async fn find_participants(
    coordinator: &Coordinator,
    id: Option<TransactionId>,
    given: &[String],
) -> Result<Participants> {
    let mut records = coordinator.list().await?;
    if let Some(id) = id {
        // A record's `branch` identifies its transaction.
        records.retain(|record| record.branch.id == id);
    }
    // A record is done when all its participants have acknowledged the decision.
    let (done, undone): (Vec<_>, Vec<_>) = records.into_iter().partition(|record| record.done);

    let mut participants = Participants::new();
    for (name, url) in undone.into_iter().flat_map(|record| record.participants) {
        participants.entry(name).or_default().insert(url);
    }
    // A done record may have an outdated URL, and a participant with two URLs would be left out. So a done record only adds its URL if
    // the participant has none yet.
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
        out.print_json_or_text(&settled, &summary_table(&settled))?;
    } else if recovered.is_complete() {
        out.say("there is nothing to settle");
    }
    for outcome in &recovered.outcomes {
        match outcome {
            TransactionOutcome::Committed { id, pending, .. } | TransactionOutcome::RolledBack { id, pending, .. } => {
                for (name, error) in pending {
                    out.error(&format!("{id} is decided, but {name} does not know yet: {error}"));
                }
            }
            // The table above already shows this outcome.
            TransactionOutcome::Unknown { .. } => {}
        }
    }
    // An orphan is work that a participant has prepared for a transaction of which this journal has no record.
    for (name, branch) in &recovered.orphans {
        let message = format!(
            "{name} has work of {} under the lock {}, which another journal must have recorded",
            branch.id, branch.lock
        );
        out.error(&message);
    }
    let unreachable_participants = &recovered.away;
    for (name, error) in unreachable_participants {
        out.error(&format!("cannot ask {name}: {error}"));
    }
    for (id, error) in &recovered.unreadable {
        let message = format!(
            "{id} cannot be read and was left alone: {error}. `tenure tx forget --force {id}` removes the record"
        );
        out.error(&message);
    }
    Ok(())
}
