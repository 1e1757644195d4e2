//! Looks for clients that disagree with the URL on the option `names`. They use other keys, so both get the same lock.

use std::time::Duration;

use tenure::Error;
use tenure::internals::{RedisValue, Server, Session};

use super::finding::Findings;

/// An older grant in a clock says little about today's clients.
const RECENT: Duration = Duration::from_secs(25 * 3600);
/// How many values of other programs are looked at.
const MAX_VALUES: usize = 100_000;

#[derive(Default)]
pub(super) struct Names {
    /// The first sign of such a client.
    found: Option<String>,
    values: usize,
}

impl Names {
    /// Looks at a page of keys: those of locks with our prefix, and the others.
    pub(super) async fn look(
        &mut self,
        session: &Session,
        server: &Server,
        locks: &[String],
        others: &[String],
    ) -> Result<(), Error> {
        if self.found.is_some() {
            return Ok(());
        }
        let (theirs, lock) = match server.has_plain_names() {
            true => ("prefixed", locks.first()),
            false => ("plain", self.plain_lock(session, others).await?),
        };
        self.found = match lock {
            Some(key) => Some(format!("a client with names={theirs} uses the key {key}")),
            None => has_granted(session, server, others, theirs)
                .await?
                .then(|| format!("a client with names={theirs} took a lock within the last day")),
        };
        Ok(())
    }

    async fn plain_lock<'a>(&mut self, session: &Session, keys: &'a [String]) -> Result<Option<&'a String>, Error> {
        let has_prefix = |key: &String| key.contains(":{") && key.ends_with('}');
        let keys: Vec<&String> = keys.iter().filter(|key| !has_prefix(key)).take(MAX_VALUES - self.values).collect();
        self.values += keys.len();
        let heads = ask_each(session, keys.iter().map(|key| ["GETRANGE", key, "0", "63"]).collect()).await?;
        Ok(keys.into_iter().zip(&heads).find(|(_, head)| is_record(head)).map(|(key, _)| key))
    }

    pub(super) fn report(self, findings: &mut Findings) {
        let Some(found) = self.found else { return };
        let why =
            "This URL gives a lock another key. So that client and this one can hold a lock of the same name at once.";
        let fix = ["give all clients of a lock the same option names; stop them all before you change it"];
        findings.warning("names", found, why, &fix);
    }
}

/// Whether a clock among these keys has a recent grant to a client with that option.
async fn has_granted(session: &Session, server: &Server, keys: &[String], names: &str) -> Result<bool, Error> {
    let clock = format!("{}:clock", server.prefix());
    let clocks: Vec<&String> = keys.iter().filter(|key| key.starts_with(&clock)).collect();
    for clocks in clocks.chunks(100) {
        let now: u64 =
            session.ask(&["TIME"]).await?.items().first().and_then(|seconds| seconds.text().parse().ok()).unwrap_or(0);
        let since = Duration::from_secs(now).saturating_sub(RECENT).as_millis().to_string();
        let grants = ask_each(session, clocks.iter().map(|clock| ["XRANGE", clock, &since, "+"]).collect()).await?;
        let mut fields =
            grants.iter().flat_map(RedisValue::items).filter_map(|grant| grant.items().get(1)?.items().first());
        if fields.any(|field| field.text() == names) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn ask_each(session: &Session, commands: Vec<[&str; 4]>) -> Result<Vec<RedisValue>, Error> {
    let commands: Vec<&[&str]> = commands.iter().map(|words| &words[..]).collect();
    session.ask_many(&commands).await
}

pub(super) fn is_record(head: &RedisValue) -> bool {
    matches!(head, RedisValue::Text(head) if Server::is_record(head))
}
