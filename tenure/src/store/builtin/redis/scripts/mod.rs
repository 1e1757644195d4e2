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

/// Sends commands that run `script`, in one write, and then `last`. If the server lacks the script, it has not run the command.
/// Then this loads the script, or sends its text, with that command again.
///
/// # Errors
///
/// As [`Transport::send`].
pub(super) async fn run(
    transport: &impl Transport,
    script: &Script,
    commands: &[Cmd],
    last: Option<&Cmd>,
) -> Result<Vec<Value>> {
    let commands_and_last = last.map(|last| [commands, std::slice::from_ref(last)].concat());
    let all = commands_and_last.as_deref().unwrap_or(commands);
    let mut values = transport.write(all).await?;
    if values.iter().any(is_missing) {
        // In a box, so that the futures of all operations are small.
        let repeated = Box::pin(repeat(transport, script, all, commands.len(), &mut values)).await;
        let has_run_some = !values[..commands.len()].iter().all(is_missing);
        repeated.map_err(|error| if has_run_some { error.with_kind(ErrorKind::NoReply) } else { error })?;
    }
    Ok(values)
}

/// Sends the commands again whose script was missing, and those after the first `scripts`.
async fn repeat(
    transport: &impl Transport,
    script: &Script,
    all: &[Cmd],
    scripts: usize,
    values: &mut [Value],
) -> Result<()> {
    for attempt in 1..=FLUSHES {
        let loaded = transport.one(&script.load()).await.map_err(errors::of_reading)?;
        let is_refused = matches!(loaded, Value::ServerError(_));
        // A proxy may have loaded it into another shard.
        let sends_text = is_refused || attempt == FLUSHES;
        let again: Vec<usize> = (0..all.len()).filter(|&n| n >= scripts || is_missing(&values[n])).collect();
        let command = |&n: &usize| if sends_text && n < scripts { script.with_text(&all[n]) } else { all[n].clone() };
        let commands: Vec<Cmd> = again.iter().map(command).collect();
        for (n, value) in again.into_iter().zip(transport.write(&commands).await?) {
            // Users need no right to call EVAL. The reason why we tried it says more.
            let lacks_eval = matches!(&value, Value::ServerError(error) if error.details().is_some_and(|why| why.contains("'eval'")));
            match (lacks_eval, is_refused) {
                (false, _) => values[n] = value,
                (true, true) => values[n] = loaded.clone(),
                (true, false) => {}
            }
        }
        if !values.iter().any(is_missing) {
            break;
        }
    }
    Ok(())
}

fn is_missing(value: &Value) -> bool {
    matches!(value, Value::ServerError(error) if error.kind() == Some(ServerErrorKind::NoScript))
}
