//! Looks for clients that disagree with the URL on the option `names`. They use other keys, so both get the same lock.
//!
//! With `names=prefixed`, the key of a lock is `tenure:{name}`. With `names=plain`, the key is the lock's name alone. A
//! clock is a Redis stream to which each grant adds an entry, with the client's value of `names`.

use std::time::Duration;

use tenure::Error;
use tenure::internals::{RedisValue, Server, Session};

use super::finding::Findings;

/// An older grant in a clock says little about today's clients.
const RECENT: Duration = Duration::from_secs(25 * 3600);
/// How many values of other programs are looked at.
const MAX_VALUES: usize = 100_000;
/// How many clocks are read in one batch.
const CLOCKS_AT_ONCE: usize = 100;

#[derive(Default)]
pub(super) struct NamingConflicts {
    /// The first sign of such a client.
    found: Option<String>,
    /// How many values of other programs have been looked at.
    values_read: usize,
}

impl NamingConflicts {
    /// Looks through one page of a scan for a sign of a client with the other value of `names`, and keeps the first
    /// sign in `self.found`.
    ///
    /// `prefixed_keys` are the keys that have the form of a prefixed lock, and `other_keys` are the rest.
    pub(super) async fn look(
        &mut self,
        session: &Session,
        server: &Server,
        prefixed_keys: &[String],
        other_keys: &[String],
    ) -> Result<(), Error> {
        if self.found.is_some() {
            return Ok(());
        }

        let opposite_value = if server.has_plain_names() { "prefixed" } else { "plain" };
        let conflicting_lock = if server.has_plain_names() {
            // Clients with our URL use no prefix, so each prefixed lock belongs to a client with the opposite value.
            prefixed_keys.first()
        } else {
            self.find_plain_lock(session, other_keys).await?
        };
        if let Some(key) = conflicting_lock {
            self.found = Some(format!("a client with names={opposite_value} uses the key {key}"));
            return Ok(());
        }

        // Such a client may hold no lock just now, but the clocks remember its grants.
        let has_taken_lock = has_recent_grant(session, server, other_keys, opposite_value).await?;
        if has_taken_lock {
            self.found = Some(format!("a client with names={opposite_value} took a lock within the last day"));
        }
        Ok(())
    }

    /// The first of these keys that has no prefix, and whose value is a lock of tenure.
    async fn find_plain_lock<'a>(
        &mut self,
        session: &Session,
        keys: &'a [String],
    ) -> Result<Option<&'a String>, Error> {
        // A key with a prefix looks like `tenure:{name}`.
        let has_prefix = |key: &String| key.contains(":{") && key.ends_with('}');
        let values_left = MAX_VALUES - self.values_read;
        let candidates: Vec<&String> = keys.iter().filter(|key| !has_prefix(key)).take(values_left).collect();
        self.values_read += candidates.len();

        // The first 64 bytes of a value show whether it is a lock.
        let commands = candidates.iter().map(|key| ["GETRANGE", key, "0", "63"]).collect();
        let heads = ask_each(session, commands).await?;
        for (key, head) in candidates.into_iter().zip(&heads) {
            if begins_like_lock(head) {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    pub(super) fn report(self, findings: &mut Findings) {
        let Some(found) = self.found else { return };
        let why =
            "This URL gives a lock another key. So that client and this one can hold a lock of the same name at once.";
        let fix = ["give all clients of a lock the same option names; stop them all before you change it"];
        findings.warning("names", found, why, &fix);
    }
}

/// Whether a clock among these keys has a recent grant to a client whose value of `names` is `wanted_value`.
///
/// The id of a clock's entry begins with the time of the grant in milliseconds.
async fn has_recent_grant(
    session: &Session,
    server: &Server,
    keys: &[String],
    wanted_value: &str,
) -> Result<bool, Error> {
    let clock_prefix = format!("{}:clock", server.prefix());
    let clocks: Vec<&String> = keys.iter().filter(|key| key.starts_with(&clock_prefix)).collect();
    for batch in clocks.chunks(CLOCKS_AT_ONCE) {
        let now = server_time(session).await?;
        let since = now.saturating_sub(RECENT).as_millis().to_string();
        let commands = batch.iter().map(|clock| ["XRANGE", clock, &since, "+"]).collect();
        let answers = ask_each(session, commands).await?;

        let grants = answers.iter().flat_map(RedisValue::items);
        if grants.filter_map(names_value_of).any(|value| value == wanted_value) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The server's time since 1970, in whole seconds; zero if it does not tell.
async fn server_time(session: &Session) -> Result<Duration, Error> {
    let answer = session.ask(&["TIME"]).await?;
    let seconds = answer.items().first().and_then(|seconds| seconds.text().parse().ok());
    Ok(Duration::from_secs(seconds.unwrap_or(0)))
}

/// An entry of a clock has an id and a list of fields. The name of the first field is the client's value of `names`.
fn names_value_of(entry: &RedisValue) -> Option<String> {
    let [_id, fields, ..] = entry.items() else { return None };
    fields.items().first().map(RedisValue::text)
}

pub(super) async fn ask_each(session: &Session, commands: Vec<[&str; 4]>) -> Result<Vec<RedisValue>, Error> {
    let commands: Vec<&[&str]> = commands.iter().map(|words| &words[..]).collect();
    session.ask_many(&commands).await
}

/// Whether `head`, which is the beginning of a stored value, has the form of a lock of tenure.
pub(super) fn begins_like_lock(head: &RedisValue) -> bool {
    matches!(head, RedisValue::Text(head) if Server::is_record(head))
}
