//! Reads a whole store again and again, for the exporter and for `tenure ui`. A slow read goes on while the store answers pings.

use std::future::ready;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use tenure::job::JobInfo;
use tenure::{Client, ErrorKind, LockInfo};

use crate::shared::exit::{Failure, Result, STORE, USAGE};
use crate::shared::lease::receipt;
use crate::shared::output::Output;
use crate::shared::store::{Choice, op_timeout};
use crate::shared::{clock, duration};

/// After a read, the store is left alone for this many times as long as the read took.
const REST: u32 = 4;
/// The pause between two pings during a read.
const PING_PAUSE: Duration = Duration::from_secs(1);
/// Pings find a store that is down. So this only has to end a request that hangs while others are answered.
const OP_TIMEOUT: Duration = Duration::from_secs(15);

/// What to read, and how often.
pub(crate) struct Plan<'a> {
    /// The names to read; `*` matches any text.
    pub(crate) pattern: &'a str,
    /// The most locks to read; `None` for not even listing them.
    pub(crate) max_locks: Option<usize>,
    /// Whether to read the jobs.
    pub(crate) jobs: bool,
    /// The shortest pause between two reads.
    pub(crate) pause: Duration,
    /// The store is down if it does not answer for this long.
    pub(crate) timeout: Duration,
}

/// One read of the store. `L` is what the caller keeps of each lock.
pub(crate) struct Sample<L> {
    /// An error if the store is down.
    pub(crate) contents: Result<Contents<L>>,
    pub(crate) began: Instant,
    pub(crate) took: Duration,
    /// The caller must not read again before this time.
    pub(crate) next_read: Instant,
}

pub(crate) struct Contents<L> {
    /// Sorted by name; or why the store cannot list them.
    pub(crate) locks: Result<Vec<L>>,
    /// The number of locks beyond [`Plan::max_locks`].
    pub(crate) skipped: usize,
    /// The [troubled](is_troubled) ones first; or why the store cannot list them, as before `tenure migrate`.
    pub(crate) jobs: Result<Vec<JobInfo>>,
}

pub(crate) struct Reader<'a> {
    store: &'a Choice,
    plan: Plan<'a>,
    out: Output,
    client: Option<Client>,
    is_down: bool,
}

impl<'a> Reader<'a> {
    /// Fails for wrong options and a wrong URL. A store that is down may come back.
    pub(crate) async fn open(store: &'a Choice, plan: Plan<'a>, out: Output) -> Result<Self> {
        if plan.timeout.is_zero() {
            return Err(Failure::usage("--timeout must not be zero: give 8s or so"));
        }
        out.say(&format!("using {}", store.name()));
        let mut reader = Self { store, plan, out, client: None, is_down: false };
        match within(reader.plan.timeout, reader.connect()).await {
            Err(failure) if failure.code == USAGE => return Err(failure),
            Err(failure) => out.error(&format!("{}; trying again later", failure.message), None),
            Ok(_) => {}
        }
        Ok(reader)
    }

    /// The client of the last read, if that succeeded.
    pub(crate) fn client(&self) -> Option<Client> {
        self.client.clone()
    }

    pub(crate) async fn read<L: From<LockInfo>>(&mut self) -> Sample<L> {
        let began = clock::now();
        let client = within(self.plan.timeout, self.connect()).await;
        // A store that cannot be reached has done no work, and needs no rest.
        let rest = if client.is_ok() { REST } else { 0 };
        let contents = async { self.read_while_up(client?).await }.await;
        let took = clock::now() - began;
        match (&contents, std::mem::replace(&mut self.is_down, contents.is_err())) {
            (Err(failure), false) => self.out.error(&format!("cannot read the store: {}", failure.message), None),
            (Ok(_), true) => self.out.say("the store is back"),
            _ => {}
        }
        if self.is_down {
            // A SQLite file that was replaced only works after it is opened again.
            self.client = None;
        }
        Sample { contents, began, took, next_read: began + took + self.plan.pause.max(rest * took) }
    }

    async fn read_while_up<L: From<LockInfo>>(&self, client: Client) -> Result<Contents<L>> {
        let pings = async {
            loop {
                clock::sleep(PING_PAUSE).await;
                within(self.plan.timeout, ping(&client)).await?;
            }
        };
        tokio::select! {
            biased;
            contents = self.contents(&client) => contents,
            down = pings => down,
        }
    }

    /// A client whose store has just answered.
    async fn connect(&mut self) -> Result<Client> {
        if let Some(client) = &self.client {
            return ping(client).await.map(|()| client.clone());
        }
        let store = self.store.open_to_monitor().await?.store().clone();
        Ok(self.client.insert(Client::builder(store).op_timeout(op_timeout::or(OP_TIMEOUT)).build()?).clone())
    }

    async fn contents<L: From<LockInfo>>(&self, client: &Client) -> Result<Contents<L>> {
        let (mut locks, mut skipped) = (Ok(Vec::new()), 0);
        if let Some(most) = self.plan.max_locks {
            let mut found = 0;
            let wanted = |name: &str| {
                let is_match = matches(self.plan.pattern, name);
                found += usize::from(is_match);
                is_match && found <= most
            };
            let locks_of_users = client.list_matching(wanted).try_filter(|lock| ready(!receipt::is_probe(lock)));
            locks = match locks_of_users.map_ok(L::from).try_collect().await {
                Err(error) if error.kind() == ErrorKind::Unsupported => Err(error.into()),
                listed => Ok(listed?),
            };
            skipped = found.saturating_sub(most);
        }
        let jobs = match self.jobs(client).await {
            Err(error) if error.is_transient() => return Err(error.into()),
            jobs => jobs.map_err(Failure::from),
        };
        Ok(Contents { locks, skipped, jobs })
    }

    async fn jobs(&self, client: &Client) -> tenure::Result<Vec<JobInfo>> {
        let mut jobs = if self.plan.jobs { client.jobs().await? } else { Vec::new() };
        jobs.retain(|job| matches(self.plan.pattern, &job.name));
        jobs.sort_by_key(|job| !is_troubled(job));
        Ok(jobs)
    }
}

/// Whether somebody should look at the job.
pub(crate) fn is_troubled(job: &JobInfo) -> bool {
    job.has_failed() || job.overdue || job.unreadable.is_some()
}

/// A refusal is an answer, too: a user who may read need not have the right to ping.
async fn ping(client: &Client) -> Result<()> {
    match client.store().ping().await {
        Err(error) if error.kind() == ErrorKind::Denied => Ok(()),
        answer => Ok(answer?),
    }
}

async fn within<T>(limit: Duration, request: impl Future<Output = Result<T>>) -> Result<T> {
    let no_answer = || Err(Failure::new(STORE, format!("no answer within {}", duration::text(limit))));
    clock::timeout(limit, request).await.unwrap_or_else(no_answer)
}

/// Whether `name` matches `pattern`, in which `*` matches any text.
fn matches(pattern: &str, name: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else { return pattern == name };
    let Some(mut name) = name.strip_prefix(head) else { return false };
    let mut parts = rest.split('*').collect::<Vec<_>>();
    let tail = parts.pop().unwrap_or_default();
    for part in parts {
        let Some(at) = name.find(part) else { return false };
        name = &name[at + part.len()..];
    }
    name.ends_with(tail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_matches_any_text() {
        for (pattern, name) in [("*", "a"), ("a", "a"), ("a*", "a"), ("a*c", "abc"), ("*b*", "abc"), ("a*b*c", "axbxc")]
        {
            assert!(matches(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in [("a", "ab"), ("a*", "b"), ("a*a", "a"), ("*b", "ba"), ("a*b*c", "acb")] {
            assert!(!matches(pattern, name), "{pattern} {name}");
        }
    }
}
