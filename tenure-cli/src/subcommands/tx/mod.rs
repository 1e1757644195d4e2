//! `tenure tx`: shows the transactions and sagas in a journal, and settles those that were left undone.

mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use tenure::internals::{Layout, short};
use tenure_fence::FenceTable;
use tenure_transactions::coordinator::{Recovered, TransactionOutcome};
use tenure_transactions::journal::{Journal, PostgresJournal, open_journal};
use tenure_transactions::participant::{PostgresParticipant, RedisParticipant};
use tenure_transactions::{Coordinator, TransactionId};

use self::summary::{Summary, list, summaries};
use crate::shared::duration;
use crate::shared::exit::{Failure, Result, STORE};
use crate::shared::help::help;
use crate::shared::output::{Output, print};

/// Show and settle transactions and sagas
#[derive(Debug, Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Tx {
    /// The journal: `postgres://…`, `redis://…` or `sqlite:PATH` [env: TENURE_JOURNAL]
    #[arg(long, global = true, value_name = "URL")]
    journal: Option<String>,

    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the transactions and sagas that are not done, or where a participant acted against the decision
    Ls {
        /// Also list what is done
        #[arg(short, long)]
        all: bool,
    },
    /// Show one transaction or saga
    Show {
        /// Its id; for a saga, `saga:NAME/ID`
        id: String,
    },
    /// Settle transactions that were left undone: roll back if nothing was decided, finish what was decided
    Recover {
        /// Only this one, even if it is young
        #[arg(value_parser = transaction_id)]
        id: Option<TransactionId>,
        /// Only those that began longer ago than this, because younger ones may still be running
        #[arg(long, value_name = "DUR", default_value = "1m", value_parser = duration::parse)]
        older: Duration,
        /// Where a participant is, with its password; can be repeated
        #[arg(long, value_name = "NAME=URL")]
        participant: Vec<String>,
        /// Where a participant was during the transaction, if it has moved since; can be repeated
        #[arg(long, value_name = "NAME=URL")]
        moved: Vec<String>,
    },
    /// Remove the record of a transaction that is done
    Forget {
        /// Its id; for a saga, `saga:NAME/ID`, with --force
        id: String,
        /// Also if it is not done or cannot be read. Nobody can finish it afterwards
        #[arg(long)]
        force: bool,
    },
    /// Print the SQL that creates the tables for fences, journals and participants
    Migration {
        /// For which database
        #[arg(long)]
        dialect: Dialect,
    },
}

/// The error does not repeat the text, which may be the URL of a participant with its password.
fn transaction_id(text: &str) -> Result<TransactionId, &'static str> {
    text.parse().map_err(|_| "expected 32 hex digits")
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Dialect {
    Postgres,
    Sqlite,
}

pub(crate) async fn tx(Tx { journal, action }: &Tx, out: Output) -> Result<u8> {
    let open = || open(journal.as_deref());
    match action {
        Action::Migration { dialect: Dialect::Sqlite } => print(&FenceTable::default().sqlite_migration())?,
        Action::Migration { dialect: Dialect::Postgres } => {
            let fences = FenceTable::default().postgres_migration();
            let tables = [&fences, PostgresJournal::MIGRATION, PostgresParticipant::MIGRATION];
            print(&tables.join("\n"))?;
        }
        Action::Ls { all } => {
            let journal = open().await?;
            let mut found = summaries(&journal.list().await?);
            found.retain(|one| *all || one.open);
            if found.is_empty() && !out.json {
                out.say(&format!("nothing is undone in {}", journal.location()));
            } else {
                out.print(&found, &list(&found))?;
            }
        }
        Action::Show { id } => {
            let journal = open().await?;
            let entry = journal.load(id).await?;
            let Some(found) = entry.and_then(|entry| summaries(&[entry]).pop()) else {
                return Err(no_record(&*journal, id));
            };
            out.print(&found, &found.details())?;
        }
        Action::Recover { id, older, participant, moved } => {
            let coordinator = Coordinator::new(open().await?).await?;
            let mut coordinator = with_participants(coordinator, *id, participant, out).await?;
            for text in moved {
                let (name, from) = name_and_url(text, "--moved")?;
                coordinator = coordinator.moved(name, from);
            }
            let recovered = match *id {
                Some(id) => {
                    let mut recovered = Recovered::default();
                    recovered.outcomes.push(coordinator.resolve(id).await?);
                    recovered
                }
                None => coordinator.recover_older(*older).await?,
            };
            report(&recovered, out)?;
            return Ok(if recovered.is_complete() { 0 } else { STORE });
        }
        Action::Forget { id, force: false } => {
            let transaction = transaction_id(id).map_err(|why| Failure::usage(format!("invalid id: {why}")))?;
            Coordinator::new(open().await?).await?.remove(transaction).await?;
        }
        Action::Forget { id, force: true } => {
            let journal = open().await?;
            let entry = journal.load(id).await?;
            let entry = entry.ok_or_else(|| no_record(&*journal, id))?;
            journal.forget(id, entry.version).await?;
        }
    }
    Ok(0)
}

fn no_record(journal: &dyn Journal, id: &str) -> Failure {
    let id = if id.contains("://") { "that id".to_owned() } else { short(id) };
    Failure::usage(format!("{} has no record of {id}", journal.location()))
}

/// Opens the journal. A file that does not exist is not created, because its path may be misspelt.
async fn open(given: Option<&str>) -> Result<Arc<dyn Journal>> {
    let variable = std::env::var("TENURE_JOURNAL").unwrap_or_default();
    let url = match given.unwrap_or(&variable) {
        "" => {
            return Err(Failure::usage(
                "no journal is given: use --journal URL or TENURE_JOURNAL; see `tenure tx --help`",
            ));
        }
        url if !url.to_ascii_lowercase().starts_with("sqlite:") => url.to_owned(),
        url => format!("{url}{}create=false", if url.contains('?') { '&' } else { '?' }),
    };
    Ok(open_journal(&url).await?)
}

fn name_and_url<'a>(text: &'a str, option: &str) -> Result<(&'a str, &'a str)> {
    // A URL without a name may have a `=` in its options. Its password would then be shown as a part of the name.
    text.split_once('=')
        .filter(|(name, _)| !name.contains("://"))
        .ok_or_else(|| Failure::usage(format!("{option} needs NAME=URL")))
}

/// Adds the participants of all records, or of one, as far as they can be reached from here.
async fn with_participants(
    mut coordinator: Coordinator,
    id: Option<TransactionId>,
    given: &[String],
    out: Output,
) -> Result<Coordinator> {
    for (name, mut urls) in participants(&coordinator, id, given).await? {
        let url = urls.pop_first().unwrap_or_default();
        if let Some(other) = urls.pop_first() {
            let message = format!(
                "{name} is at {url} in one record and at {other} in another, so none of them was asked: settle each \
                 transaction with `tenure tx recover ID`, or choose one with --participant"
            );
            out.error(&message, None);
            continue;
        }
        let added = match Layout::of(&url) {
            Ok(Layout::Server(_)) => {
                RedisParticipant::connect(&*name, &url).await.and_then(|it| coordinator.clone().participant(it))
            }
            Ok(Layout::Postgres(_)) => {
                PostgresParticipant::connect(&*name, &url).await.and_then(|it| coordinator.clone().participant(it))
            }
            Err(error) if ["redis", "valkey", "postgres"].iter().any(|scheme| url.starts_with(scheme)) => Err(error),
            // It lives in the program that uses it.
            _ => continue,
        };
        match added {
            Ok(added) => coordinator = added,
            Err(error) => out.error(&format!("cannot reach {name}: {error}"), None),
        }
    }
    Ok(coordinator)
}

/// The URLs of each participant: from --participant, its variable, or the records.
async fn participants(
    coordinator: &Coordinator,
    id: Option<TransactionId>,
    given: &[String],
) -> Result<BTreeMap<String, BTreeSet<String>>> {
    let mut records = coordinator.list().await?;
    records.retain(|record| id.is_none_or(|id| record.branch.id == id));
    // Records that are done only count for participants that no other record names.
    records.sort_by_key(|record| record.done);
    let mut urls = BTreeMap::<String, BTreeSet<String>>::new();
    for record in records {
        for (name, location) in record.participants {
            if !record.done || !urls.contains_key(&name) {
                urls.entry(name).or_default().insert(location);
            }
        }
    }
    for (name, urls) in &mut urls {
        let variable: String = name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
        if let Ok(url) = std::env::var(format!("TENURE_PARTICIPANT_{}", variable.to_ascii_uppercase())) {
            *urls = [url].into();
        }
    }
    for text in given {
        let (name, url) = name_and_url(text, "--participant")?;
        urls.insert(name.to_owned(), [url.to_owned()].into());
    }
    Ok(urls)
}

fn report(recovered: &Recovered, out: Output) -> Result<()> {
    let settled: Vec<Summary> = recovered.outcomes.iter().map(Summary::of_outcome).collect();
    if !settled.is_empty() || out.json {
        out.print(&settled, &list(&settled))?;
    } else if recovered.is_complete() {
        out.say("there is nothing to settle");
    }
    for outcome in &recovered.outcomes {
        if let TransactionOutcome::Committed { id, pending, .. } | TransactionOutcome::RolledBack { id, pending, .. } =
            outcome
        {
            for (name, error) in pending {
                out.error(&format!("{id} is decided, but {name} does not know yet: {error}"), None);
            }
        }
    }
    for (name, branch) in &recovered.orphans {
        let (id, lock) = (branch.id, &branch.lock);
        let message =
            format!("{name} has work of {id} under the lock {lock}, which another journal must have recorded");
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
