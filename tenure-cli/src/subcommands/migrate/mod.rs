//! `tenure migrate`.

use clap::Args;
use tenure::internals::PostgresServer;
use tenure::store::Postgres;
use tenure::{Error, ErrorKind};

use crate::shared::exit::{Failure, Result};
use crate::shared::help::help;
use crate::shared::output::{Output, print};
use crate::shared::store::Choice;

/// Create the table for locks in a Postgres database
#[derive(Debug, Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Migrate {
    /// Print the SQL instead
    #[arg(long)]
    print: bool,
}

/// `--print` needs no store, so `store` is only called without it.
pub(crate) async fn migrate(store: impl FnOnce() -> Result<Choice>, options: &Migrate, out: Output) -> Result<u8> {
    if options.print { print(Postgres::MIGRATION).map(|()| 0) } else { create_tables(&store()?, out).await }
}

/// Creates the tables for locks in a Postgres database.
async fn create_tables(store: &Choice, out: Output) -> Result<u8> {
    if !store.url().to_ascii_lowercase().starts_with("postgres") {
        return Err(Failure::usage("only a Postgres store has a table: give its URL with --store postgres://HOST/DB"));
    }
    Postgres::migrate(store.url()).await?;
    // For a user who does not own the tables, the migration only makes sure that locks work.
    if !PostgresServer::new(store.url())?.lock_tables().await?.0.is_current {
        let what = "has the functions of an earlier version, and this user cannot replace them. Migrate as the user who owns the tables";
        return Err(Error::new(ErrorKind::Denied, format!("{} {what}", store.name())).into());
    }
    out.say(&format!("the table tenure_lock is up to date in {}", store.name()));
    Ok(0)
}
