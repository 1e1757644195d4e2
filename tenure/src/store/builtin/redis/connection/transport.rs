//! The ways to send commands to one server.

use std::collections::BTreeSet;

use redis::{Cmd, Value};

use crate::base::error::{Error, ErrorKind, Result};
use crate::store::builtin::redis::errors;

/// Sends commands to a server. An error that the server itself answers is a value, not an `Err`.
pub(crate) trait Transport: Send + Sync {
    /// The server, as messages name it.
    fn server(&self) -> &str;

    /// Sends commands together. The replies have the order of the commands. So has what the server does, except on a connection of
    /// the program.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NoReply`] if the server may have run the commands. After any other error it has not.
    fn send(&self, commands: &[Cmd]) -> impl Future<Output = Result<Vec<Value>>> + Send;

    /// The same for commands that only a master may carry out.
    fn write(&self, commands: &[Cmd]) -> impl Future<Output = Result<Vec<Value>>> + Send {
        self.send(commands)
    }

    /// Sends one command.
    ///
    /// # Errors
    ///
    /// As [`send`](Self::send).
    fn one(&self, command: &Cmd) -> impl Future<Output = Result<Value>> + Send {
        async { Ok(self.send(std::slice::from_ref(command)).await?.pop().unwrap_or_default()) }
    }

    /// Sends a command that only reads. Errors call it `what`.
    fn ask(&self, what: &str, command: &Cmd) -> impl Future<Output = Result<Value>> + Send {
        async move {
            let value = self.one(command).await.map_err(errors::of_reading)?;
            errors::check(self.server(), || what.to_owned(), value)
        }
    }

    /// All keys that match a pattern.
    fn scan(&self, what: &str, pattern: &str) -> impl Future<Output = Result<BTreeSet<Vec<u8>>>> + Send {
        async move {
            let (mut found, mut cursor) = (BTreeSet::new(), Some(b"0".to_vec()));
            while let Some(at) = cursor {
                let (next, keys) = self.scan_page(what, &at, ["MATCH", pattern]).await?;
                found.extend(keys);
                cursor = next;
            }
            Ok(found)
        }
    }

    /// One step of `SCAN`.
    fn scan_page(&self, what: &str, cursor: &[u8], filter: [&str; 2]) -> impl Future<Output = Result<Page>> + Send {
        async move {
            let page = self.ask(what, redis::cmd("SCAN").arg(cursor).arg(&filter).arg("COUNT").arg(1_000)).await?;
            let (next, keys): (Vec<u8>, _) = redis::from_redis_value(page).map_err(|error| {
                let message = format!("{what}: unexpected answer from Redis at {}", self.server());
                Error::with_source(ErrorKind::Corrupt, message, error)
            })?;
            Ok(((next != b"0").then_some(next), keys))
        }
    }
}

/// The next cursor, unless this is the last page, and the keys.
type Page = (Option<Vec<u8>>, Vec<Vec<u8>>);
