//! The sources of the Lua scripts, and their SHA-1 hashes for `EVALSHA`. `locks/` has the arguments and answers.
//!
//! The script for locks is `alone.lua`, then `record.lua`, `crowd.lua` and `legacy.lua`, which read and write records,
//! and then the rule in `lock.lua`. Together they are one function, which `joined.lua` calls for one operation or for several.
//! The other scripts are named after their job.

#![allow(unreachable_pub, reason = "tests and benchmarks reach the scripts through the `internals` feature")]

use std::sync::LazyLock;

use redis::{Arg, Cmd, ServerErrorKind, Value};

use super::connection::transport::Transport;
use super::errors;
use crate::base::error::{ErrorKind, Result};

/// A Lua script.
#[derive(Debug)]
pub struct Script {
    /// The text for `SCRIPT LOAD`.
    pub source: &'static str,
    /// The SHA-1 hash of the source, in hexadecimal.
    pub sha: String,
}

impl Script {
    /// The script with this source.
    pub fn new(source: &'static str) -> Self {
        Self { source, sha: sha1_smol::Sha1::from(source).digest().to_string() }
    }

    /// The command that loads it into the server.
    pub(super) fn load(&self) -> Cmd {
        redis::cmd("SCRIPT").arg("LOAD").arg(self.source).take()
    }

    /// An `EVALSHA` as `EVAL`, after which the server has the script.
    fn with_text(&self, command: &Cmd) -> Cmd {
        let mut eval = redis::cmd("EVAL").arg(self.source).take();
        // The first two words are `EVALSHA` and the hash.
        for arg in command.args_iter().skip(2) {
            if let Arg::Simple(arg) = arg {
                eval.arg(arg);
            }
        }
        eval
    }
}

/// The parts of a script that read and write records.
macro_rules! records {
    () => {
        concat!(include_str!("record.lua"), include_str!("crowd.lua"), include_str!("legacy.lua"))
    };
}

/// Carries out an operation on a lock, or several renewals and releases.
pub static LOCK: LazyLock<Script> = LazyLock::new(|| {
    Script::new(concat!(
        "local function apply(KEYS, ARGV) ",
        include_str!("alone.lua"),
        records!(),
        include_str!("lock.lua"),
        "end\n",
        include_str!("joined.lua")
    ))
});

/// Commits a transaction under held locks.
pub static COMMIT: LazyLock<Script> =
    LazyLock::new(|| Script::new(concat!("#!lua\n", records!(), include_str!("commit.lua"))));

/// Raises a note.
pub(super) static NOTE: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("note.lua")));

/// Checks the user's rights.
pub(super) static PROBE: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("probe.lua")));

/// Returns the outcome of a transaction, or rolls it back.
pub static RESOLVE: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("resolve.lua")));

/// How often a script is loaded for one command. Somebody may call `SCRIPT FLUSH` at any time.
const FLUSHES: usize = 3;

/// Commands that run a script, and that are sent in one write.
#[derive(Clone, Copy)]
pub(super) struct ScriptCalls<'a> {
    pub(super) script: &'a Script,
    pub(super) commands: &'a [Cmd],
    /// A `WAIT` that follows the commands. Its reply is the last one.
    pub(super) wait: Option<&'a Cmd>,
}

impl<'a> ScriptCalls<'a> {
    /// Calls that do not wait for replicas.
    pub(super) fn new(script: &'a Script, commands: &'a [Cmd]) -> Self {
        Self { script, commands, wait: None }
    }
}

/// Sends the calls. If the server lacks the script, it has not run the call. Then this loads the script, or sends its text, and
/// sends that call again.
///
/// # Errors
///
/// As [`Transport::send`].
pub(super) async fn run(transport: &impl Transport, calls: ScriptCalls<'_>) -> Result<Vec<Value>> {
    let commands_and_wait = calls.wait.map(|wait| [calls.commands, std::slice::from_ref(wait)].concat());
    let mut replies = transport.write(commands_and_wait.as_deref().unwrap_or(calls.commands)).await?;
    if !replies.iter().any(is_missing) {
        return Ok(replies);
    }
    // The box keeps the futures of all operations small.
    let repeated = Box::pin(load_and_repeat(transport, calls, &mut replies)).await;
    let has_run_some = replies[..calls.commands.len()].iter().any(|reply| !is_missing(reply));
    match repeated {
        Ok(()) => Ok(replies),
        // Any other kind would tell the caller that the server has run nothing.
        Err(error) if has_run_some => Err(error.with_kind(ErrorKind::NoReply)),
        Err(error) => Err(error),
    }
}

/// Loads the script, and repeats the calls that lacked it, and then the `WAIT`. Their new replies replace those in `replies`.
async fn load_and_repeat(transport: &impl Transport, calls: ScriptCalls<'_>, replies: &mut [Value]) -> Result<()> {
    let ScriptCalls { script, commands, wait } = calls;
    for attempt in 1..=FLUSHES {
        let reply_to_load = transport.send_one(&script.load()).await.map_err(errors::of_reading)?;
        let is_load_refused = matches!(reply_to_load, Value::ServerError(_));
        // The last attempt always sends the text, because a proxy may have loaded the script into another shard.
        let sends_text = is_load_refused || attempt == FLUSHES;

        let mut positions = Vec::new();
        let mut repeated = Vec::new();
        for (position, command) in commands.iter().enumerate() {
            if is_missing(&replies[position]) {
                positions.push(position);
                repeated.push(if sends_text { script.with_text(command) } else { command.clone() });
            }
        }
        if let Some(wait) = wait {
            positions.push(commands.len());
            repeated.push(wait.clone());
        }

        let new_replies = transport.write(&repeated).await?;
        for (position, new_reply) in positions.into_iter().zip(new_replies) {
            // Users need no right to call `EVAL`. So if that is refused, the reason why we tried it says more: either the refusal
            // to load the script, or the old reply that the script is missing.
            if !is_refusal_of_eval(&new_reply) {
                replies[position] = new_reply;
            } else if is_load_refused {
                replies[position] = reply_to_load.clone();
            }
        }
        if !replies.iter().any(is_missing) {
            break;
        }
    }
    Ok(())
}

fn is_refusal_of_eval(reply: &Value) -> bool {
    let Value::ServerError(error) = reply else { return false };
    error.details().is_some_and(|detail| detail.contains("'eval'"))
}

/// Whether the reply says that the server lacks the script.
fn is_missing(value: &Value) -> bool {
    matches!(value, Value::ServerError(error) if error.kind() == Some(ServerErrorKind::NoScript))
}
