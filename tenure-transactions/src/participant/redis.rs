use std::sync::LazyLock;

use async_trait::async_trait;
use redis::Value;
use serde::{Deserialize, Serialize};
use tenure::internals::{RedisCommands, RedisScript};
use tenure::{Error, ErrorKind, Fence, Result};

use super::{Ack, Branch, HeuristicAction, Participant, Share, ShareState, Vote, Work};
use crate::invalid;

static STEP: LazyLock<RedisScript> = LazyLock::new(|| RedisScript::new(include_str!("redis.lua")));

/// A Redis or Valkey server, 7.0 or newer, as a participant. Its work is a [`RedisWork`].
///
/// It stores its shares in a hash for each lock, `prefix:share:name:lock`, which expires a week after the last
/// transaction under that lock is finished. The server must write to disk before it answers (`appendonly yes`,
/// `appendfsync always`) and must not evict keys without an expiry. This is checked once.
///
/// A user needs the rights to `prefix:share:*` and to the keys of the work:
///
/// ```text
/// ACL SETUSER shares on >password ~tenure:share:* ~account:* +evalsha +script|load +scan +hget +hgetall +hset +hdel
///     +hincrby +persist +pexpire +type +get +set +del +incrby +decrby +sadd +rpush +ping +time +info +config|get
/// ```
///
/// Clones share one connection, which reconnects.
#[derive(Clone, Debug)]
pub struct RedisParticipant {
    name: String,
    server: RedisCommands,
}

impl RedisParticipant {
    /// Connects the participant `name` to `url`: `redis://`, `rediss://` or `redis+unix://` with the options of
    /// [`tenure::store::Redis`]. The name has 1 to 64 letters, digits, `-`, `_` and `.`.
    ///
    /// # Errors
    ///
    /// Those of [`tenure::store::Redis::connect`]; [`ErrorKind::Unsupported`] for Sentinel and Cluster, and for a
    /// server that may lose what it acknowledges.
    ///
    /// # Cancel safety
    ///
    /// Nothing is left behind.
    pub async fn connect(name: impl Into<String>, url: &str) -> Result<Self> {
        let name = name.into();
        let is_fine = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if !(1..=64).contains(&name.len()) || !name.bytes().all(is_fine) {
            return Err(invalid(format!("invalid participant name {name:?}: expected 1 to 64 of A-Z a-z 0-9 - _ .")));
        }
        let server = RedisCommands::connect(url, "a participant").await?;
        server.require_durable("a prepared transaction").await?;
        Ok(Self { name, server })
    }

    async fn step(&self, step: &str, branch: &Branch, work: &[u8]) -> Result<(String, Option<String>)> {
        let what = format!("{step} of the transaction {} at {}", branch.id, self.name);
        let value =
            self.run(&what, &branch.lock, &[step, &branch.id.to_string(), &branch.fence.to_string()], work).await?;
        let answer: Vec<String> = redis::from_redis_value(value).map_err(|_| self.server.unreadable(&what))?;
        let mut words = answer.into_iter();
        match words.next() {
            Some(word) => Ok((word, words.next())),
            None => Err(self.server.unreadable(&what)),
        }
    }

    async fn run(&self, what: &str, lock: &str, [step, id, fence]: &[&str; 3], work: &[u8]) -> Result<Value> {
        let (key, args) = (self.key(lock), [step.as_bytes(), id.as_bytes(), fence.as_bytes(), work]);
        self.server.run(what, &STEP, &[key.as_bytes()], &args).await
    }

    async fn settle(&self, step: &str, branch: &Branch) -> Result<Ack> {
        let (word, rest) = self.step(step, branch, b"").await?;
        match (word.as_str(), rest.as_deref()) {
            ("done", _) => Ok(Ack::Done),
            ("heuristic", Some("commit")) => Ok(Ack::Heuristic(HeuristicAction::Commit)),
            ("heuristic", Some("roll-back")) => Ok(Ack::Heuristic(HeuristicAction::RollBack)),
            ("heuristic", Some("lose")) => Ok(Ack::Heuristic(HeuristicAction::Lose)),
            ("unable", Some(why)) => {
                let (name, server, id) = (&self.name, self.server.server(), branch.id);
                let message = format!(
                    "{name} on {server} cannot {step} the transaction {id}, because its data was changed: {why}"
                );
                Err(Error::new(ErrorKind::Unsupported, message))
            }
            _ => Err(self.server.unreadable(step)),
        }
    }

    /// The key of a lock's shares.
    fn key(&self, lock: &str) -> String {
        format!("{}:share:{}:{lock}", self.server.prefix(), self.name)
    }

    async fn shares(&self, lock: &str) -> Result<Vec<Share>> {
        let what = "listing the shares";
        let answer: Value = self.server.ask(what, redis::cmd("HGETALL").arg(self.key(lock))).await?;
        let fields: Vec<(String, Vec<u8>)> =
            redis::from_redis_value(answer).map_err(|_| self.server.unreadable(what))?;
        // A letter for the state, 1 if it may be forgotten, the fence, a space, the work. Other fields have no such
        // value.
        let share = |(id, value): &(String, Vec<u8>)| {
            let text = String::from_utf8_lossy(value.get(2..)?).into_owned();
            let fence = text.split(' ').next()?.parse().ok()?;
            let state = match value.first()? {
                b's' => ShareState::Staged,
                b'c' => ShareState::Committed,
                _ => ShareState::RolledBack,
            };
            let branch = Branch { id: id.parse().ok()?, lock: lock.to_owned(), fence: Fence::new(fence) };
            (value.get(1) == Some(&b'0')).then_some(Share { branch, state })
        };
        Ok(fields.iter().filter_map(share).collect())
    }
}

#[async_trait]
impl Participant for RedisParticipant {
    fn name(&self) -> &str {
        &self.name
    }

    fn location(&self) -> String {
        self.server.url().to_owned()
    }

    async fn learn_fence(&self, lock: &str, fence: Fence) -> Result<()> {
        let what = format!("storing the fence of {lock:?} at {}", self.name);
        self.run(&what, lock, &["learn", "", &fence.to_string()], b"").await.map(drop)
    }

    async fn prepare(&self, branch: &Branch, work: &[u8]) -> Result<Vote> {
        let unable = |why: String| Ok(Vote::Unable(why));
        match serde_json::from_slice(work).map(|work| out_of_range(&work)) {
            Ok(None) => {}
            Ok(Some(why)) => return unable(why),
            Err(error) => return unable(format!("the work for {:?} is not a RedisWork: {error}", self.name)),
        }
        let (word, rest) = self.step("prepare", branch, work).await?;
        match (word.as_str(), rest) {
            ("prepared", _) => Ok(Vote::Prepared),
            ("rolled-back", _) => Ok(Vote::RolledBack),
            ("stale", Some(newest)) => {
                let newest = newest.parse().map_err(|_| self.server.unreadable("prepare"))?;
                Ok(Vote::Stale { newest: Fence::new(newest) })
            }
            ("in-doubt", Some(id)) => Ok(Vote::InDoubt { id: id.parse()? }),
            ("unable", Some(why)) => unable(why),
            _ => Err(self.server.unreadable("prepare")),
        }
    }

    async fn commit(&self, branch: &Branch) -> Result<Ack> {
        self.settle("commit", branch).await
    }

    async fn rollback(&self, branch: &Branch) -> Result<Ack> {
        self.settle("rollback", branch).await
    }

    async fn forget(&self, branch: &Branch) -> Result<()> {
        self.step("forget", branch, b"").await.map(drop)
    }

    /// The hash has a field for each transaction of the present hold, and usually all of them are finished.
    async fn may_have_staged(&self, lock: &str) -> Result<bool> {
        let open = self.server.ask("listing the shares", redis::cmd("HGET").arg(self.key(lock)).arg("open")).await?;
        Ok(!matches!(redis::from_redis_value::<Option<i64>>(open), Ok(None | Some(0))))
    }

    async fn list(&self, lock: Option<&str>) -> Result<Vec<Share>> {
        let mut found = match lock {
            Some(lock) => self.shares(lock).await?,
            None => {
                let (start, mut found) = (self.key(""), Vec::new());
                for key in self.server.scan("listing the shares", &format!("{start}*")).await? {
                    if let Some(lock) = key.strip_prefix(&start) {
                        found.extend(self.shares(lock).await?);
                    }
                }
                found
            }
        };
        found.sort_by_key(|share| (share.branch.fence, share.branch.id));
        Ok(found)
    }
}

/// Work for a [`RedisParticipant`].
///
/// ```
/// use tenure_transactions::participant::{RedisOp, RedisWork};
///
/// let debit = RedisWork::new()
///     .reserve(RedisOp::Take { key: "account:17".into(), by: 2_500 })
///     .rollback(RedisOp::Add { key: "account:17".into(), by: 2_500 });
/// let credit = RedisWork::new().commit(RedisOp::Add { key: "account:23".into(), by: 2_500 });
/// ```
///
/// All commands of a step are checked before the first one runs: the types of the keys, the numbers, and whether there is
/// enough to take. The commands of `commit` are checked at prepare too.
pub type RedisWork = Work<RedisOp>;

/// A command. Keys and values are text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "kebab-case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are the words of the command")]
pub enum RedisOp {
    /// `DECRBY`, if the number under the key is at least as large; otherwise the step fails.
    Take { key: String, by: i64 },
    /// `INCRBY`.
    Add { key: String, by: i64 },
    /// `SET`.
    Set { key: String, value: String },
    /// `DEL`.
    Del { key: String },
    /// `HSET`.
    HashSet { key: String, field: String, value: String },
    /// `SADD`.
    SetAdd { key: String, member: String },
    /// `RPUSH`.
    Push { key: String, value: String },
}

/// Lua counts in doubles, which are exact below 2^53.
fn out_of_range(work: &RedisWork) -> Option<String> {
    const LIMIT: i64 = 1 << 53;
    let mut all = work.reserve.iter().chain(&work.commit).chain(&work.rollback);
    all.find_map(|op| match op {
        RedisOp::Take { key, by } if !(0..LIMIT).contains(by) => {
            Some(format!("cannot take {by} from {key:?}: expected 0 to 2^53"))
        }
        RedisOp::Add { key, by } if !(-LIMIT..LIMIT).contains(by) => {
            Some(format!("cannot add {by} to {key:?}: expected -2^53 to 2^53"))
        }
        _ => None,
    })
}
