//! Commits of a transaction: the arguments for `commit.lua`, and its answer.

use bytes::Bytes;
use redis::{Cmd, Value};

use crate::base::error::{Error, ErrorKind, Result, invalid};
use crate::record::Txid;
use crate::store::builtin::redis::keys::Keys;
use crate::store::builtin::redis::scripts::Script;
pub use crate::store::builtin::redis::scripts::{COMMIT, RESOLVE};
use crate::store::builtin::redis::{Inner, Redis, errors};
use crate::store::shared::commit::{Commit, CommitStep, CommitStore, Shown, Verdict};

/// A larger transaction would block the server for too long.
const STEPS: usize = 1_000;
const BYTES: usize = 4 << 20;
/// The longest expiry, in milliseconds: a hundred years.
const LONGEST: u64 = 100 * 366 * 24 * 3600 * 1000;

/// The command that resolves a transaction. With `acknowledged`, the server writes an earlier decision again, so that replicas can
/// acknowledge it.
pub(crate) fn resolve_command(keys: &Keys, txid: &Txid, acknowledged: bool) -> Cmd {
    let mut cmd = redis::cmd("EVALSHA");
    cmd.arg(&RESOLVE.sha).arg(1).arg(keys.outcome(txid)).arg(txid.until).arg(u8::from(acknowledged));
    cmd
}

/// The command that commits, for a server whose keys have that prefix.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] for a transaction that can never be carried out.
#[cfg(feature = "internals")]
pub fn command_for(prefix: &str, commit: &Commit) -> Result<Cmd> {
    commit_command(&Keys::new(prefix), commit, false)
}

/// The command that commits. For `acknowledged` see [`resolve_command`].
///
/// # Errors
///
/// [`ErrorKind::Invalid`] for a transaction that can never be carried out.
pub(crate) fn commit_command(keys: &Keys, commit: &Commit, acknowledged: bool) -> Result<Cmd> {
    let Commit { txid, holds, steps, retention } = commit;
    check_size(steps)?;
    let mut all = vec![Bytes::from(keys.outcome(txid))];
    all.extend(holds.iter().map(|hold| Bytes::from(keys.encode(&hold.lock))));
    let of_locks = all.clone();
    all.extend(steps.iter().map(|step| step.key().clone()));
    keys.check_slots(&all)?;

    let mut cmd = redis::cmd("EVALSHA");
    cmd.arg(&COMMIT.sha).arg(all.len());
    all.iter().for_each(|key| _ = cmd.arg(&key[..]));
    cmd.arg(txid.until).arg(retention.as_millis().max(1) as u64).arg(u8::from(acknowledged)).arg(holds.len());
    for hold in holds {
        cmd.arg(format!("t:{}", hold.id)).arg(hold.fence);
    }
    for step in steps {
        if keys.is_ours(step.key()) || of_locks.contains(step.key()) {
            let key = Shown(step.key());
            let message =
                format!("a transaction cannot write the key {key:?}, which belongs to a lock. Use another key");
            return Err(invalid(message));
        }
        let (command, args) = match step {
            CommitStep::Expect { value, .. } => ("EXPECT", value.as_slice()),
            CommitStep::Write { command, key, args } => {
                check_args(command, key, args)?;
                (*command, &args[..])
            }
        };
        cmd.arg(command).arg(args.len());
        args.iter().for_each(|arg| _ = cmd.arg(&arg[..]));
    }
    Ok(cmd)
}

fn check_size(steps: &[CommitStep]) -> Result<()> {
    let size = |step: &CommitStep| match step {
        CommitStep::Write { key, args, .. } => key.len() + args.iter().map(Bytes::len).sum::<usize>(),
        CommitStep::Expect { key, value } => key.len() + value.as_ref().map_or(0, Bytes::len),
    };
    let (n, size) = (steps.len(), steps.iter().map(size).sum::<usize>());
    if n <= STEPS && size <= BYTES {
        return Ok(());
    }
    Err(invalid(format!(
        "a transaction of {n} steps and {size} bytes would block the store for too long: the limits are {STEPS} steps and {BYTES} \
         bytes. Split it"
    )))
}

/// Checks what the script does not.
fn check_args(command: &str, key: &Bytes, args: &[Bytes]) -> Result<()> {
    let problem = match (command, args) {
        ("PEXPIRE", [millis]) | ("SET", [_, _, millis]) => {
            let millis = std::str::from_utf8(millis).ok().and_then(|millis| millis.parse().ok());
            let is_in_range = millis.is_some_and(|millis| (1..=LONGEST).contains(&millis));
            (!is_in_range).then_some("the expiry is out of range: expected 1 ms to 100 years")
        }
        ("ZADD", args) => {
            let has_nan = args.iter().step_by(2).any(|score| &score[..] == b"NaN");
            has_nan.then_some("the score is not a number")
        }
        _ => None,
    };
    match problem {
        Some(problem) => Err(invalid(format!("{} of {:?}: {problem}", command, Shown(key)))),
        None => Ok(()),
    }
}

/// Decodes the answer to either command.
///
/// # Errors
///
/// [`ErrorKind::Corrupt`] if it is not a decision.
pub(crate) fn verdict(server: &str, keys: &Keys, txid: &Txid, value: Value) -> Result<Verdict> {
    let name = format!("transaction {txid}");
    let damaged = |problem: &str| Error::new(ErrorKind::Corrupt, format!("{name}: Redis at {server} {problem}"));
    let Value::BulkString(answer) = errors::check(server, || name.clone(), value)? else {
        return Err(damaged("sent an unexpected answer"));
    };
    if let Some((b'B', why)) = answer.split_first() {
        let why = String::from_utf8_lossy(why);
        let problem = "refused a command that it had approved, so only a part was written. Check the keys";
        return Err(damaged(&format!("{problem} ({why})")));
    }
    decode(keys, &answer).ok_or_else(|| damaged("has a damaged outcome"))
}

fn decode(keys: &Keys, answer: &[u8]) -> Option<Verdict> {
    let (letter, rest) = answer.split_first()?;
    let (lock, key) = (|| keys.lock(rest), || Bytes::copy_from_slice(rest));
    Some(match letter {
        b'C' => Verdict::Committed,
        b'L' => Verdict::NotHeld { lock: lock()? },
        b'X' => Verdict::Unexpected { key: key() },
        b'W' => Verdict::WrongType { key: key() },
        b'N' => Verdict::NotANumber { key: key() },
        b'P' => {
            let space = rest.iter().position(|&byte| byte == b' ')?;
            let command = String::from_utf8_lossy(&rest[..space]).into_owned();
            Verdict::Denied { command, key: Bytes::copy_from_slice(&rest[space + 1..]) }
        }
        b'A' => Verdict::Resolved,
        b'F' | b'T' => Verdict::TooLate,
        _ => return None,
    })
}

#[async_trait::async_trait]
impl CommitStore for Redis {
    async fn commit(&self, commit: &Commit) -> Result<Verdict> {
        settle(self, &commit.txid, &COMMIT, commit_command(&self.0.keys, commit, self.0.replicas.is_some())?).await
    }

    async fn resolve(&self, txid: &Txid) -> Result<Verdict> {
        settle(self, txid, &RESOLVE, resolve_command(&self.0.keys, txid, self.0.replicas.is_some())).await
    }
}

async fn settle(store: &Redis, txid: &Txid, script: &Script, command: Cmd) -> Result<Verdict> {
    let Inner { server, keys, .. } = &*store.0;
    let (mut values, acknowledged) = store.run(&keys.outcome(txid), script, &[command]).await?;
    let verdict = verdict(server, keys, txid, values.pop().unwrap_or_default())?;
    acknowledged.and(Ok(verdict))
}
