//! Notes, in the table `tenure_note`.

use async_trait::async_trait;

use super::connection::database::Database;
use super::connection::pool::Class;
use super::errors::unexpected;
use super::locks::row::{encode, from_hex, sorted_keys, to_hex};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::store::shared::{Note, NoteStore};

/// The update also runs for a lower version, because only then does it return the row that a concurrent writer has committed.
const RAISE: &str = r"
    INSERT INTO @tenure_note AS note SELECT $1, $2::numeric, $3::bytea
    FROM set_config('synchronous_commit', replace(current_setting('synchronous_commit'), 'off', 'on'), true)
    ON CONFLICT (name) DO UPDATE SET version = greatest(note.version, excluded.version),
        value = CASE WHEN excluded.version > note.version THEN excluded.value ELSE note.value END
    RETURNING version || E' \\x' || encode(value, 'hex')";

const GET: &str = r"SELECT CASE WHEN pg_is_in_recovery() THEN 'standby' ELSE
    coalesce((SELECT version || E' \\x' || encode(value, 'hex') FROM @tenure_note WHERE name = $1), '') END";

#[async_trait]
impl NoteStore for Database {
    async fn get(&self, key: &Key) -> Result<Option<Note>> {
        let answer = self.query_one(Class::QUICK, GET, &[&encode(key)]).await?;
        match answer.as_str() {
            "" => Ok(None),
            "standby" => {
                // This statement is meant to fail, because a standby refuses a write. The pool then closes the connection, and the next
                // one may reach the primary.
                let _ = self.query(Class::QUICK, "SELECT name FROM @tenure_note WHERE false FOR UPDATE", &[]).await;
                let what = "is a standby, whose state of jobs may be old. Connect to the primary";
                Err(Error::new(ErrorKind::Unavailable, format!("{} {what}", self.location())))
            }
            text => parse(text).map(Some),
        }
    }

    async fn raise(&self, key: &Key, note: &Note) -> Result<Note> {
        let parameters: [&str; 3] = [&encode(key), &note.version.to_string(), &to_hex(&note.value)];
        let answer = self.write_one(Class::QUICK, RAISE, &parameters).await?;
        parse(&answer)
    }

    async fn list(&self) -> Result<Vec<Key>> {
        sorted_keys(&self.query(Class::SLOW, "SELECT name FROM @tenure_note", &[]).await?)
    }

    async fn remove(&self, key: &Key) -> Result<()> {
        self.write(Class::SLOW, "DELETE FROM @tenure_note WHERE name = $1 RETURNING name", &[&encode(key)]).await?;
        Ok(())
    }
}

/// Reads a note's version, a space, and its value in hex.
fn parse(text: &str) -> Result<Note> {
    let read = || {
        let (version, value) = text.split_once(' ')?;
        Note::new(version.parse().ok()?, from_hex(value)?).ok()
    };
    read().ok_or_else(|| unexpected(text))
}
