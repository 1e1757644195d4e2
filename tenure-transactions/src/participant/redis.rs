use std::sync::LazyLock;

use async_trait::async_trait;
use redis::Value;
use serde::{Deserialize, Serialize};
use tenure::internals::{RedisCommands, RedisScript};
use tenure::{Error, ErrorKind, Fence, Result};

use super::{Ack, Branch, HeuristicAction, Participant, Share, ShareState, Vote, Work};
use crate::invalid;

static SCRIPT: LazyLock<RedisScript> = LazyLock::new(|| RedisScript::new(include_str!("redis.lua")));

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

/// The arguments of the script. Those that a step does not need are empty.
struct ScriptArgs<'a> {
    step: &'a str,
    transaction_id: &'a str,
    fence: Fence,
    work: &'a [u8],
}

/// The work of the steps other than a prepare.
const NO_WORK: &[u8] = b"";

/// The script's answer, such as `stale` with the newest fence as its detail.
struct Answer {
    word: String,
    detail: Option<String>,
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
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let is_valid_name = (1..=64).contains(&name.len()) && name.bytes().all(is_allowed);
        if !is_valid_name {
            return Err(invalid(format!("invalid participant name {name:?}: expected 1 to 64 of A-Z a-z 0-9 - _ .")));
        }
        let server = RedisCommands::connect(url, "a participant").await?;
        server.require_durable("a prepared transaction").await?;
        Ok(Self { name, server })
    }

    /// Runs one step of a transaction.
    async fn step(&self, step: &str, branch: &Branch, work: &[u8]) -> Result<Answer> {
        let what = format!("{step} of the transaction {} at {}", branch.id, self.name);
        let args = ScriptArgs { step, transaction_id: &branch.id.to_string(), fence: branch.fence, work };
        let value = self.run_script(&what, &branch.lock, args).await?;
        let words: Vec<String> = redis::from_redis_value(value).map_err(|_| self.server.unreadable(&what))?;
        let mut words = words.into_iter();
        let Some(word) = words.next() else { return Err(self.server.unreadable(&what)) };
        Ok(Answer { word, detail: words.next() })
    }

    /// Runs the script on the hash of a lock. `what` describes the call for errors.
    async fn run_script(&self, what: &str, lock: &str, args: ScriptArgs<'_>) -> Result<Value> {
        let key = self.key(lock);
        let fence = args.fence.to_string();
        let argv = [args.step.as_bytes(), args.transaction_id.as_bytes(), fence.as_bytes(), args.work];
        self.server.run(what, &SCRIPT, &[key.as_bytes()], &argv).await
    }

    /// Runs the step `commit` or `rollback`.
    async fn settle(&self, step: &str, branch: &Branch) -> Result<Ack> {
        let answer = self.step(step, branch, NO_WORK).await?;
        match (answer.word.as_str(), answer.detail.as_deref()) {
            ("done", _) => Ok(Ack::Done),
            ("heuristic", Some("commit")) => Ok(Ack::Heuristic(HeuristicAction::Commit)),
            ("heuristic", Some("roll-back")) => Ok(Ack::Heuristic(HeuristicAction::RollBack)),
            ("heuristic", Some("lose")) => Ok(Ack::Heuristic(HeuristicAction::Lose)),
            ("unable", Some(why)) => {
                let name = &self.name;
                let server = self.server.server();
                let id = branch.id;
                let message = format!(
                    "{name} on {server} cannot {step} the transaction {id}, because its data was changed: {why}"
                );
                Err(Error::new(ErrorKind::Unsupported, message))
            }
            _ => Err(self.server.unreadable(step)),
        }
    }

    /// Why the script cannot take this work, if that shows without the server.
    fn reason_to_refuse(&self, work: &[u8]) -> Option<String> {
        match serde_json::from_slice::<RedisWork>(work) {
            Ok(work) => number_out_of_range(&work),
            Err(error) => Some(format!("the work for {:?} is not a RedisWork: {error}", self.name)),
        }
    }

    /// The key of a lock's shares.
    fn key(&self, lock: &str) -> String {
        format!("{}:share:{}:{lock}", self.server.prefix(), self.name)
    }

    /// The shares of a lock that may not be forgotten yet.
    async fn shares(&self, lock: &str) -> Result<Vec<Share>> {
        let what = "listing the shares";
        let answer: Value = self.server.ask(what, redis::cmd("HGETALL").arg(self.key(lock))).await?;
        let fields: Vec<(String, Vec<u8>)> =
            redis::from_redis_value(answer).map_err(|_| self.server.unreadable(what))?;
        Ok(fields.iter().filter_map(|(field, value)| parse_open_share(lock, field, value)).collect())
    }

    /// The same for all locks.
    async fn shares_of_all_locks(&self) -> Result<Vec<Share>> {
        // The name of the lock is the last part of a key, so all keys begin with this prefix.
        let prefix = self.key("");
        let mut shares = Vec::new();
        for key in self.server.scan("listing the shares", &format!("{prefix}*")).await? {
            if let Some(lock) = key.strip_prefix(&prefix) {
                shares.extend(self.shares(lock).await?);
            }
        }
        Ok(shares)
    }
}

/// Reads a field of a lock's hash. Returns `None` if the field is no share, or if the share may be forgotten.
///
/// The field of a share is named after its transaction's id. Its value is a letter for the state, `1` if it may be forgotten or
/// else `0`, the fence, a space, and the work. An example is `s017 {…}`.
fn parse_open_share(lock: &str, field: &str, value: &[u8]) -> Option<Share> {
    let id = field.parse().ok()?;
    let [state_letter, may_forget_digit, fence_and_work @ ..] = value else { return None };
    let is_open = *may_forget_digit == b'0';
    if !is_open {
        return None;
    }
    let state = match state_letter {
        b's' => ShareState::Staged,
        b'c' => ShareState::Committed,
        _ => ShareState::RolledBack,
    };
    let fence_and_work = String::from_utf8_lossy(fence_and_work);
    let fence_text = fence_and_work.split(' ').next()?;
    let fence = Fence::new(fence_text.parse().ok()?);
    Some(Share { branch: Branch { id, lock: lock.to_owned(), fence }, state })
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
        let args = ScriptArgs { step: "learn", transaction_id: "", fence, work: NO_WORK };
        self.run_script(&what, lock, args).await?;
        Ok(())
    }

    async fn prepare(&self, branch: &Branch, work: &[u8]) -> Result<Vote> {
        if let Some(why) = self.reason_to_refuse(work) {
            return Ok(Vote::Unable(why));
        }
        let answer = self.step("prepare", branch, work).await?;
        match (answer.word.as_str(), answer.detail) {
            ("prepared", _) => Ok(Vote::Prepared),
            ("rolled-back", _) => Ok(Vote::RolledBack),
            ("stale", Some(newest)) => {
                let newest = newest.parse().map_err(|_| self.server.unreadable("prepare"))?;
                Ok(Vote::Stale { newest: Fence::new(newest) })
            }
            ("in-doubt", Some(id)) => Ok(Vote::InDoubt { id: id.parse()? }),
            ("unable", Some(why)) => Ok(Vote::Unable(why)),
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
        self.step("forget", branch, NO_WORK).await?;
        Ok(())
    }

    /// A list would be slow, because the hash has a field for each transaction of the present hold. Usually all of them are
    /// finished, so this reads only the field `open`, which counts those that may not be forgotten yet.
    async fn may_have_staged(&self, lock: &str) -> Result<bool> {
        let open = self.server.ask("listing the shares", redis::cmd("HGET").arg(self.key(lock)).arg("open")).await?;
        match redis::from_redis_value::<Option<i64>>(open) {
            Ok(None | Some(0)) => Ok(false),
            Ok(Some(_)) | Err(_) => Ok(true),
        }
    }

    async fn list(&self, lock: Option<&str>) -> Result<Vec<Share>> {
        let mut found = match lock {
            Some(lock) => self.shares(lock).await?,
            None => self.shares_of_all_locks().await?,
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

/// Describes the first number in the work that is out of range. Lua counts in doubles, which are exact only below 2^53.
fn number_out_of_range(work: &RedisWork) -> Option<String> {
    const LIMIT: i64 = 1 << 53;
    for op in work.reserve.iter().chain(&work.commit).chain(&work.rollback) {
        match op {
            RedisOp::Take { key, by } if !(0..LIMIT).contains(by) => {
                return Some(format!("cannot take {by} from {key:?}: expected 0 to 2^53"));
            }
            RedisOp::Add { key, by } if !(-LIMIT..LIMIT).contains(by) => {
                return Some(format!("cannot add {by} to {key:?}: expected -2^53 to 2^53"));
            }
            _ => {}
        }
    }
    None
}
