//! What the errors of Postgres mean, and what to do about each.

use std::error::Error as _;
use std::io;

use tokio_postgres::Error as Failure;

use crate::base::error::{Cause, Error, ErrorKind};
use crate::base::key::Key;
use crate::store::shared::url::short;

/// Explains an error after which nothing has changed.
pub(super) fn explain(location: &str, failure: Failure) -> Error {
    if let Some(answer) = failure.as_db_error() {
        let error = refused(location, answer.code().code(), answer.message());
        return Error::with_source(error.kind(), error.to_string(), failure).because(error.cause());
    }
    // The source says more than the crate's own words.
    let why = failure.source().map_or_else(|| failure.to_string(), ToString::to_string);
    let message = format!(
        "{location} cannot be reached, or the connection was lost: {why}. Start it, or correct the host and port"
    );
    let of_socket = failure.source().and_then(|source| source.downcast_ref::<io::Error>());
    let is_silent = of_socket.is_some_and(|error| error.kind() == io::ErrorKind::TimedOut);
    let cause = if is_silent { Cause::Silent } else { Cause::Other };
    Error::with_source(ErrorKind::Unavailable, message, failure).because(cause)
}

/// An error that the server answered: it has changed nothing.
pub(super) fn refused(location: &str, code: &str, text: &str) -> Error {
    let (kind, what) = match code {
        "28P01" => (ErrorKind::Denied, "refuses this user and password: correct them"),
        "28000" => (ErrorKind::Denied, "does not accept this user from here: correct the user, or its pg_hba.conf"),
        "42501" => {
            let message = format!("{location} denies it ({code} {text}). {}", right(text));
            return Error::new(ErrorKind::Denied, message).because(Cause::NoRight);
        }
        "3D000" => (ErrorKind::Missing, "has no such database: create it, or correct the URL or PGDATABASE"),
        "3F000" => (
            ErrorKind::Missing,
            "has no such schema for this user: create it and grant USAGE on it, or correct the URL",
        ),
        "TN001" => (
            ErrorKind::Mismatch,
            "has a table for locks already, and clients of a second one would not exclude its clients. Name the schema that you mean with ?schema=NAME",
        ),
        "42P01" if text.contains("tenure_note") => {
            (ErrorKind::Missing, "lacks the table for the state of jobs. Run `tenure migrate`")
        }
        "42883" if text.contains("tenure_verify") => (
            ErrorKind::Missing,
            "has no locks where this transaction looks. Begin it in the locks' database, with their schema in its search_path",
        ),
        "42P10" => (
            ErrorKind::Unavailable,
            "has a table of tenure without its primary key. If a restore is running, wait for its end. If one has failed, repeat it. Only if you cannot, run `tenure migrate --repair` as the owner of the tables",
        ),
        "42P01" | "42883" | "42704" => (
            ErrorKind::Missing,
            "lacks a table or function. `tenure migrate` creates those for locks, and `tenure tx migration --dialect postgres` \
             prints the SQL for transactions",
        ),
        "42P16" if text.contains("tenure_") => (
            ErrorKind::Unsupported,
            "has a table of tenure with a primary key on other columns. Drop that key, or add a UNIQUE constraint on the column that `tenure doctor` names",
        ),
        "53300" => (ErrorKind::Unavailable, "accepts no further connection: lower pool_size, or raise its limit"),
        "42703" => (
            ErrorKind::Unsupported,
            "lacks a column. If the table is one for locks, run `tenure doctor`. Otherwise compare it with the SQL of `tenure tx migration`",
        ),
        // The first three come while tables and functions are being replaced.
        "XX000" | "42804" | "55000" | "40001" | "40P01" | "55P03" | "57014" => {
            (ErrorKind::Unavailable, "could not do it now: try again")
        }
        "25006" => (ErrorKind::Unavailable, "accepts no writes: it is a replica, or the transaction is read-only"),
        _ if is_away(code) => (ErrorKind::Unavailable, "is not available"),
        _ if code.starts_with("53") || code.starts_with("58") => {
            (ErrorKind::Unavailable, "has not enough resources, or a system error")
        }
        _ => (ErrorKind::Unsupported, "refused the statement"),
    };
    Error::new(kind, format!("{location} {what} ({code} {text})")).because(cause(code, text))
}

/// The cause of an error that the server answered.
pub(super) fn cause(code: &str, text: &str) -> Cause {
    match code {
        "28P01" => Cause::WrongLogin,
        "28000" => Cause::Refused,
        "53300" => Cause::Full,
        // The transaction looks in the wrong place.
        "42883" if text.contains("tenure_verify") => Cause::Other,
        "42P01" | "42883" | "42704" => Cause::NeedsMigration,
        _ => Cause::Other,
    }
}

/// The remedy for a missing right. All of them have one SQLSTATE.
fn right(text: &str) -> &'static str {
    let has = |words| text.contains(words);
    if has("must be owner") || has("must be member") {
        "Migrate as the user who owns the tables"
    } else if has("for function") {
        "Grant this user EXECUTE on the functions whose names begin with tenure_"
    } else if has("for schema") {
        "Grant this user USAGE on that schema, and CREATE if it is to migrate"
    } else if has("for database") {
        "Grant this user CONNECT on that database"
    } else if has("tenure_lock") || has("tenure_request") || has("tenure_note") {
        "Grant this user SELECT, INSERT, UPDATE, DELETE on tenure_lock, tenure_request, tenure_note; only SELECT to look at them"
    } else {
        "Grant this user that right"
    }
}

/// Whether the server may have carried out the statement. A connection pooler sends such codes when it has lost the server.
pub(super) fn is_away(code: &str) -> bool {
    code.starts_with("08") || code.starts_with("57P")
}

pub(super) fn damaged(key: &Key) -> Error {
    let what =
        "its row in the table tenure_lock is damaged, or of another version. Use another name, or delete the row";
    Error::new(ErrorKind::Corrupt, format!("lock {key:?}: {what}"))
}

/// The row of a lock with several holders came as it is, and not through the functions of this version.
pub(super) fn holders_elsewhere(key: &Key) -> Error {
    let what = "its holders are in the table tenure_request, and this user lacks the rights or the functions to read them. \
                Run `tenure migrate` of this version as the owner of the tables";
    Error::new(ErrorKind::Missing, format!("lock {key:?}: {what}")).because(Cause::NeedsMigration)
}

pub(super) fn unexpected(answer: &str) -> Error {
    Error::new(ErrorKind::Corrupt, format!("unexpected answer of Postgres: {:?}. Run `tenure migrate`", short(answer)))
        .because(Cause::NeedsMigration)
}
