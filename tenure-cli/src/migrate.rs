//! `tenure migrate`.

use tenure::store::Postgres;

use crate::exit::{Failure, Result};
use crate::output::Output;
use crate::store::Choice;

/// Creates the tables for locks in a Postgres database.
pub(crate) async fn migrate(store: &Choice, out: Output) -> Result<u8> {
    if !store.url().to_ascii_lowercase().starts_with("postgres") {
        return Err(Failure::usage("only a Postgres store has a table: give its URL with --store postgres://HOST/DB"));
    }
    Postgres::migrate(store.url()).await?;
    out.say(&format!("the table tenure_lock is up to date in {}", store.name()));
    Ok(0)
}
