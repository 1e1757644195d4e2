//! Transaction commits: builds the arguments for `commit.lua` and decodes its reply.
//!
//! A transaction writes the user's keys in *steps*, but only if its locks are still held. The server stores the
//! *outcome* (committed or not) under a separate key, which makes commits idempotent.

use bytes::Bytes;
use redis::{Cmd, Value};

use crate::base::error::{Error, ErrorKind, Result, invalid};
use crate::record::Txid;
use crate::store::builtin::redis::keys::Keys;
use crate::store::builtin::redis::scripts::Script;
pub use crate::store::builtin::redis::scripts::{COMMIT, RESOLVE};
use crate::store::builtin::redis::{Inner, Redis, errors};
use crate::store::shared::commit::{Commit, CommitStep, CommitStore, KeyForMessage, Verdict};

/// A larger transaction would block the server for too long.
const MAX_STEPS: usize = 1_000;
const MAX_BYTES: usize = 4 << 20;
/// The longest expiry, in milliseconds: a hundred years.
const LONGEST_EXPIRY: u64 = 100 * 366 * 24 * 3600 * 1000;

/// With `always_writes`, the server rewrites an earlier decision so that replicas can acknowledge it.
pub(crate) fn resolve_command(keys: &Keys, txid: &Txid, always_writes: bool) -> Cmd {
    let key_count = 1;
    let mut cmd = redis::cmd("EVALSHA");
    cmd.arg(&RESOLVE.sha).arg(key_count).arg(keys.outcome_key(txid)).arg(txid.until).arg(always_writes);
    cmd
}

/// The command that commits, for a server whose keys have that prefix.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] for a transaction that can never be carried out.
pub fn command_for(prefix: &str, commit: &Commit) -> Result<Cmd> {
    let always_writes = false;
    commit_command(&Keys::new(prefix), commit, always_writes)
}

/// Builds the commit command, or returns [`ErrorKind::Invalid`] for a transaction that could never succeed.
///
/// A resent commit finds its outcome already stored, but replicas only acknowledge writes. `always_writes` makes the
/// server rewrite the outcome.
pub(crate) fn commit_command(keys: &Keys, commit: &Commit, always_writes: bool) -> Result<Cmd> {
    let Commit { txid, holds, steps, retention } = commit;
    check_size(steps)?;

    // The script's keys are the outcome, the locks, and then the key of each step.
    let mut outcome_and_lock_keys = vec![Bytes::from(keys.outcome_key(txid))];
    outcome_and_lock_keys.extend(holds.iter().map(|hold| Bytes::from(keys.encode(&hold.lock))));
    let mut all_keys = outcome_and_lock_keys.clone();
    all_keys.extend(steps.iter().map(|step| step.key().clone()));
    keys.check_slots(&all_keys)?;

    let mut cmd = redis::cmd("EVALSHA");
    cmd.arg(&COMMIT.sha).arg(all_keys.len());
    for key in &all_keys {
        cmd.arg(&key[..]);
    }

    // The retention becomes the outcome key's expiry, and Redis rejects an expiry of 0 ms.
    let retention_in_millis = retention.as_millis().max(1) as u64;
    cmd.arg(txid.until).arg(retention_in_millis).arg(always_writes).arg(holds.len());
    // A record stores the holder's request id as `t:<id>`.
    for hold in holds {
        cmd.arg(format!("t:{}", hold.id)).arg(hold.fence);
    }

    for step in steps {
        // A step must not touch tenure's own keys. `is_reserved` goes by the prefix, which lock keys lack with
        // `names=plain`, so also check this commit's locks.
        if keys.is_reserved(step.key()) || outcome_and_lock_keys.contains(step.key()) {
            let key = KeyForMessage(step.key());
            let message =
                format!("a transaction cannot write the key {key:?}, which belongs to a lock. Use another key");
            return Err(invalid(message));
        }

        let (command, args) = match step {
            // `EXPECT` is implemented by the script. It compares the key's value to its argument, or, without one,
            // checks that the key doesn't exist.
            CommitStep::Expect { value: Some(value), .. } => ("EXPECT", std::slice::from_ref(value)),
            CommitStep::Expect { value: None, .. } => ("EXPECT", &[][..]),
            CommitStep::Write { command, key, args } => {
                check_args(command, key, args)?;
                (*command, &args[..])
            }
        };
        cmd.arg(command).arg(args.len());
        for arg in args {
            cmd.arg(&arg[..]);
        }
    }
    Ok(cmd)
}

fn check_size(steps: &[CommitStep]) -> Result<()> {
    let size_of_step = |step: &CommitStep| match step {
        CommitStep::Write { key, args, .. } => key.len() + args.iter().map(Bytes::len).sum::<usize>(),
        CommitStep::Expect { key, value } => key.len() + value.as_ref().map_or(0, Bytes::len),
    };

    let count = steps.len();
    let size: usize = steps.iter().map(size_of_step).sum();
    if count <= MAX_STEPS && size <= MAX_BYTES {
        return Ok(());
    }

    Err(invalid(format!(
        "a transaction of {count} steps and {size} bytes would block the store for too long: the limits are {MAX_STEPS} steps and \
         {MAX_BYTES} bytes. Split it"
    )))
}

/// Validates the arguments that the script doesn't. `args` are those that follow the key.
fn check_args(command: &str, key: &Bytes, args: &[Bytes]) -> Result<()> {
    const INVALID_EXPIRY: &str = "the expiry is out of range: expected 1 ms to 100 years";
    let problem = match (command, args) {
        ("PEXPIRE", [millis]) if !is_valid_expiry(millis) => INVALID_EXPIRY,
        ("SET", [_value, _px, millis]) if !is_valid_expiry(millis) => INVALID_EXPIRY,
        ("ZADD", scores_and_members) if has_nan(scores_and_members) => "the score is not a number",
        _ => return Ok(()),
    };
    Err(invalid(format!("{command} of {:?}: {problem}", KeyForMessage(key))))
}

fn is_valid_expiry(millis: &[u8]) -> bool {
    let millis: Option<u64> = std::str::from_utf8(millis).ok().and_then(|text| text.parse().ok());
    millis.is_some_and(|millis| (1..=LONGEST_EXPIRY).contains(&millis))
}

fn has_nan(scores_and_members: &[Bytes]) -> bool {
    scores_and_members.iter().step_by(2).any(|score| &score[..] == b"NaN")
}

/// Decodes the reply of the commit or resolve script. Returns [`ErrorKind::Corrupt`] if it isn't a decision.
pub(crate) fn verdict(server: &str, keys: &Keys, txid: &Txid, value: Value) -> Result<Verdict> {
    let name = format!("transaction {txid}");
    let damaged = |problem: &str| Error::new(ErrorKind::Corrupt, format!("{name}: Redis at {server} {problem}"));
    let Value::BulkString(answer) = errors::check_reply(server, || name.clone(), value)? else {
        return Err(damaged("sent an unexpected answer"));
    };

    // `B`, followed by the server's error, means that a write failed after all checks had passed.
    if let Some((b'B', why)) = answer.split_first() {
        let why = String::from_utf8_lossy(why);
        let problem = "refused a command that it had approved, so only part of the commit was written. Check the keys";
        return Err(damaged(&format!("{problem} ({why})")));
    }
    decode(keys, &answer).ok_or_else(|| damaged("has a damaged outcome"))
}

/// Decodes an outcome from `commit.lua` or `resolve.lua`: a letter, followed by the key that blocked the commit, if
/// any. Returns `None` if it's corrupt.
fn decode(keys: &Keys, answer: &[u8]) -> Option<Verdict> {
    let (letter, rest) = answer.split_first()?;
    Some(match letter {
        b'C' => Verdict::Committed,
        b'L' => Verdict::NotHeld { lock: keys.decode_as_lock(rest)? },
        b'X' => Verdict::Unexpected { key: Bytes::copy_from_slice(rest) },
        b'W' => Verdict::WrongType { key: Bytes::copy_from_slice(rest) },
        b'N' => Verdict::NotANumber { key: Bytes::copy_from_slice(rest) },
        b'P' => {
            // The user lacks a permission. The rest is the denied command, a space, and the key.
            let space = rest.iter().position(|&byte| byte == b' ')?;
            let command = String::from_utf8_lossy(&rest[..space]).into_owned();
            Verdict::Denied { command, key: Bytes::copy_from_slice(&rest[space + 1..]) }
        }
        // `resolve.lua` aborted the transaction before a commit arrived.
        b'A' => Verdict::Resolved,
        // The commit deadline has passed. `resolve.lua` returns `F`, and `commit.lua` returns `T`.
        b'F' | b'T' => Verdict::TooLate,
        _ => return None,
    })
}

#[async_trait::async_trait]
impl CommitStore for Redis {
    async fn commit(&self, commit: &Commit) -> Result<Verdict> {
        let always_writes = self.0.replicas.is_some();
        let command = commit_command(&self.0.keys, commit, always_writes)?;
        decide(self, &commit.txid, &COMMIT, command).await
    }

    async fn resolve(&self, txid: &Txid) -> Result<Verdict> {
        let always_writes = self.0.replicas.is_some();
        let command = resolve_command(&self.0.keys, txid, always_writes);
        decide(self, txid, &RESOLVE, command).await
    }
}

/// Runs one of the scripts that decide a transaction. The verdict only counts if enough replicas acknowledge it.
async fn decide(store: &Redis, txid: &Txid, script: &Script, command: Cmd) -> Result<Verdict> {
    let Inner { server, keys, .. } = &*store.0;
    // An evicted outcome would let a retry commit twice, and `resolve` would take it for a rollback.
    store.check_master_is_fit(&txid.lock).await?;
    let mut answers = store.run(&keys.outcome_key(txid), script, &[command]).await?;
    let verdict = verdict(server, keys, txid, answers.take_next())?;
    answers.acknowledged.check()?;
    Ok(verdict)
}
