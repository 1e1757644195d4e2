//! `tenure tx`: shows the transactions and sagas in a journal, and settles unfinished transactions.

mod participants;
mod recover;
mod summary;

use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use tenure::internals::shorten_for_message;
use tenure_fence::FenceTable;
use tenure_transactions::coordinator::{Decision, TransactionRecord, orphan};
use tenure_transactions::journal::{Journal, PostgresJournal, open_journal};
use tenure_transactions::participant::PostgresParticipant;
use tenure_transactions::{Coordinator, TransactionId};

use self::recover::{Recovery, recover};
use self::summary::{Summary, summaries, summary_table};
use crate::shared::duration;
use crate::shared::exit::{self, Failure, Result};
use crate::shared::help::help;
use crate::shared::output::{Output, print};

/// Inspect and settle transactions and sagas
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
    /// List transactions and sagas that are unfinished, or in which a participant acted against the decision
    Ls {
        /// Also list finished ones
        #[arg(short, long)]
        all: bool,
    },
    /// Show one transaction or saga
    Show {
        /// The transaction ID, or `saga:NAME/ID` for a saga
        id: String,
    },
    /// Settle unfinished transactions: roll back those with no decision, and carry out the decision for the rest
    Recover {
        /// Recover only this transaction, however recently it started
        #[arg(value_parser = transaction_id)]
        id: Option<TransactionId>,
        /// How to settle this transaction's staged work, if its record is gone
        #[arg(long, requires = "id")]
        decision: Option<Verdict>,
        /// Only recover transactions older than this, because newer ones may still be running
        #[arg(long, value_name = "DUR", default_value = "1m", value_parser = duration::parse)]
        older: Duration,
        /// A participant's URL, including its password; can be repeated
        #[arg(long, value_name = "NAME=URL")]
        participant: Vec<String>,
        /// The URL a participant had during the transaction, if it has since moved; can be repeated
        #[arg(long, value_name = "NAME=URL")]
        moved: Vec<String>,
    },
    /// Remove a finished transaction's record
    Forget {
        /// The transaction ID, or `saga:NAME/ID` for a saga (which requires --force)
        id: String,
        /// Remove the record even if it is unfinished or unreadable. Its staged work remains until you `recover` it
        /// with --decision
        #[arg(long)]
        force: bool,
    },
    /// Print the SQL that creates the tables for fencing tokens, journals and participants
    Migration {
        /// The SQL dialect
        #[arg(long)]
        dialect: Dialect,
    },
}

/// The error doesn't echo the input, which could be a participant's URL with its password.
fn transaction_id(text: &str) -> Result<TransactionId, &'static str> {
    text.parse().map_err(|_| "expected 32 hex digits")
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Dialect {
    Postgres,
    Sqlite,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Verdict {
    Commit,
    #[value(alias = "rollback")]
    RollBack,
}

pub(crate) async fn tx(options: &Tx, out: Output) -> Result<u8> {
    // Suppress the advice to raise `--op-timeout`, which has no effect on journals and participants.
    run_action(options, out).await.map_err(|failure| Failure { is_unanswered: false, ..failure })
}

async fn run_action(options: &Tx, out: Output) -> Result<u8> {
    let url = options.journal.as_deref();
    match &options.action {
        Action::Migration { dialect } => print(&migration(*dialect))?,
        Action::Ls { all } => {
            let journal = open_chosen_journal(url, out).await?;
            let entries = if *all { journal.list().await? } else { journal.peek_unsettled().await? };
            let mut found = summaries(&entries);
            if !all {
                found.retain(|summary| summary.open);
            }

            if found.is_empty() && !out.json {
                out.say(&format!("no unfinished transactions or sagas in {}", journal.location()));
            } else {
                out.print_json_or_text(&found, &summary_table(&found))?;
            }
        }
        Action::Show { id } => {
            let journal = open_chosen_journal(url, out).await?;
            let entry = journal.load(id).await?;
            let Some(summary) = entry.as_ref().and_then(Summary::of_entry) else {
                return Err(no_record(&*journal, id));
            };
            out.print_json_or_text(&summary, &summary.details())?;
        }
        Action::Recover { id, decision, older, participant, moved } => {
            let journal = open_chosen_journal(url, out).await?;
            let decision = decision.map(|verdict| match verdict {
                Verdict::Commit => Decision::Commit,
                Verdict::RollBack => Decision::RollBack,
            });
            let recovery = Recovery { id: *id, decision, older: *older, participants: participant, moved };
            return recover(journal, recovery, out).await;
        }
        // The coordinator refuses to remove an unfinished transaction.
        Action::Forget { id, force: false } => {
            let transaction = transaction_id(id).map_err(|why| Failure::usage(format!("invalid id: {why}")))?;
            let coordinator = Coordinator::new(open_chosen_journal(url, out).await?).await?;
            coordinator.remove(transaction).await?;
        }
        Action::Forget { id, force: true } => {
            let journal = open_chosen_journal(url, out).await?;
            let entry = journal.load(id).await?;
            let entry = entry.ok_or_else(|| no_record(&*journal, id))?;
            let unfinished = TransactionRecord::read(&entry).ok().flatten().filter(|record| !record.done);
            if let Some(record) = &unfinished {
                orphan::leave_note(&*journal, record.clone()).await?;
            }

            let is_deleted = journal.forget(id, entry.version).await?;
            // It's fine if someone else deleted it in the meantime.
            if !is_deleted && let Some(found) = journal.load(id).await? {
                let why = if found.version == entry.version {
                    "the journal ignored the deletion. Look for a row-level security policy or a trigger that blocks \
                     this user"
                } else {
                    "a coordinator has just changed it. Check it again"
                };
                let message = format!("the record was not deleted, because {why}");
                return Err(Failure::new(exit::STORE, message));
            }

            if let Some(record) = &unfinished {
                out.say(&format!(
                    "the work staged by {id} blocks transactions under the lock {} until you run {}",
                    record.branch.lock,
                    orphan::recovery_command(record.branch.id, Some(record))
                ));
            }
        }
    }
    Ok(0)
}

fn migration(dialect: Dialect) -> String {
    match dialect {
        Dialect::Sqlite => FenceTable::default().sqlite_migration(),
        Dialect::Postgres => {
            let fences = FenceTable::default();
            let steps = [
                &fences.postgres_migration(),
                PostgresJournal::MIGRATION,
                PostgresParticipant::MIGRATION,
                &fences.supabase_migration(),
                PostgresJournal::SUPABASE_MIGRATION,
                PostgresParticipant::SUPABASE_MIGRATION,
            ];
            steps.join("\n")
        }
    }
}

fn no_record(journal: &dyn Journal, id: &str) -> Failure {
    // Don't echo a URL passed as the id, since it may contain a password.
    let id = if id.contains("://") { "that id".to_owned() } else { shorten_for_message(id) };
    Failure::usage(format!("{} has no record of {id}", journal.location()))
}

/// Opens the journal from `--journal`, falling back to TENURE_JOURNAL.
///
/// A missing SQLite file isn't created, because its path may be a typo.
async fn open_chosen_journal(given: Option<&str>, out: Output) -> Result<Arc<dyn Journal>> {
    let variable = std::env::var("TENURE_JOURNAL").unwrap_or_default();
    let mut url = given.unwrap_or(&variable).to_owned();
    if url.is_empty() {
        return Err(Failure::usage(
            "no journal specified: use --journal URL or TENURE_JOURNAL; see `tenure tx --help`",
        ));
    }

    if url.to_ascii_lowercase().starts_with("sqlite:") {
        let separator = if url.contains('?') { '&' } else { '?' };
        url += &format!("{separator}create=false");
    }
    warn_about_replicas("the journal", &url, out);
    Ok(open_journal(&url).await?)
}

/// The library logs the same warning, but the CLI doesn't show its log.
fn warn_about_replicas(who: &str, url: &str, out: Output) {
    if option_of(url, "replicas").is_some_and(|count| count != "0") {
        out.say(&format!(
            "{who} ignores replicas= and does not wait for replicas: use an address that never fails over to one"
        ));
    }
}

fn option_of<'a>(url: &'a str, name: &str) -> Option<&'a str> {
    let (_, options) = url.split_once('?')?;
    options.split('&').find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
}
