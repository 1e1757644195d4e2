//! `tenure migrate`.

use std::path::Path;

use clap::Args;
use tenure::internals::{PostgresServer, sqlite_options};
use tenure::store::Postgres;
use tenure::{Error, ErrorKind};

use crate::shared::exit::{Failure, Result};
use crate::shared::help::help;
use crate::shared::output::{Output, print};
use crate::shared::schema::{self, Difference};
use crate::shared::store::Choice;

const NO_TABLES: &str = "only a Postgres store has a table to create: give its URL with --store postgres://HOST/DB";

/// Create the tables for locks in Postgres, or repair them there or in a SQLite file
#[derive(Debug, Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Migrate {
    /// Print the SQL instead
    #[arg(long)]
    print: bool,
    /// Also add the primary keys that a failed restore of Postgres has left out; never while a restore is running
    #[arg(long, conflicts_with = "print")]
    repair: bool,
}

/// `--print` needs no store, so `store` is only called without it.
pub(crate) async fn migrate(store: impl FnOnce() -> Result<Choice>, options: &Migrate, out: Output) -> Result<u8> {
    if options.print {
        return print(Postgres::MIGRATION).map(|()| 0);
    }
    let store = store()?;
    let (table, [before, differences]) = match sqlite_options(store.url()) {
        Ok((path, ..)) if path.exists() => ("record", repair_file(&store, &path).await?),
        _ => ("tenure_lock", create_tables(&store, options).await?),
    };
    if !differences.is_empty() {
        let fixes = schema::fixes(&differences).join("; and ");
        let message =
            format!("{} was not repaired: {}. To repair it, {fixes}", store.name(), schema::text(&differences));
        if differences.iter().all(|difference| difference.is_only_slow) {
            out.say(&format!("{message}. Until then, locks work, but may be slow"));
            return Ok(0);
        }
        return Err(Error::new(ErrorKind::Corrupt, message).into());
    }
    if !before.is_empty() {
        // A restore that has just ended may have added some of it.
        out.say(&format!("these differences are gone: {}", schema::text(&before)));
    } else if store.is_default() {
        // A script that has forgotten its store must not take this for the migration of its database.
        return Err(Failure::usage(NO_TABLES));
    }
    out.say(&format!("the table {table} is up to date in {}", store.name()));
    Ok(0)
}

/// Returns the differences before and after.
async fn repair_file(store: &Choice, path: &Path) -> Result<[Vec<Difference>; 2]> {
    // The store's own checks come first, because merely reading the file would do harm if its log is gone.
    if let Err(error) = store.open_existing().await
        && !schema::sqlite::may_explain(&error)
    {
        return Err(error.into());
    }
    let before = schema::sqlite::differences(path)?;
    schema::sqlite::repair(path)?;
    let differences = schema::sqlite::differences(path)?;
    if differences.is_empty() {
        store.open_existing().await?;
    }
    Ok([before, differences])
}

/// Creates the tables for locks in a Postgres database. Returns the differences before and after.
async fn create_tables(store: &Choice, options: &Migrate) -> Result<[Vec<Difference>; 2]> {
    if !store.url().to_ascii_lowercase().starts_with("postgres") {
        return Err(Failure::usage(NO_TABLES));
    }
    let server = PostgresServer::new(store.url())?;
    let before = match schema::postgres::differences(&server).await {
        Err(error) if error.is_transient() => return Err(error.into()),
        before => before.unwrap_or_default(),
    };
    if options.repair {
        Postgres::repair(store.url()).await?;
    } else {
        Postgres::migrate(store.url()).await?;
    }
    // For a user who does not own the tables, the migration only makes sure that locks work.
    if !server.lock_tables().await?.0.is_current {
        let what = "has the functions of an earlier version, and this user cannot replace them. Migrate as the user who owns the tables";
        return Err(Error::new(ErrorKind::Denied, format!("{} {what}", store.name())).into());
    }
    Ok([before, schema::postgres::differences(&server).await?])
}
