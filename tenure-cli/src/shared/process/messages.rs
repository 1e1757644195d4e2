//! What `tenure run` and its watchdog tell each other. Each direction has a pipe, and each message is a line of JSON.

use std::ffi::OsString;
use std::io::{self, BufRead, ErrorKind, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::processes::Scope;

/// The first message to the watchdog. It goes through a pipe because arguments would expose the command and the store's
/// password to other processes, and environment variables would leak into the command.
#[derive(Deserialize, Serialize)]
pub(crate) struct Plan {
    /// The process ID of `tenure run`.
    pub(crate) run: i32,
    /// Follows the line of JSON as raw bytes, because it may be megabytes long and needn't be UTF-8.
    #[serde(skip)]
    pub(crate) command: Vec<OsString>,
    pub(crate) scope: Scope,
    pub(crate) prints_json: bool,
    /// When to kill the command's processes, as a time since boot. Only set with `--on-lost kill`.
    pub(crate) kill_at: Option<Duration>,
    pub(crate) hold: Hold,
}

impl Plan {
    pub(crate) fn send(&self, mut pipe: impl Write) -> io::Result<()> {
        send(&mut pipe, self)?;
        send(&mut pipe, &self.command.len())?;
        let mut words = Vec::new();
        for word in &self.command {
            words.extend_from_slice(word.as_bytes());
            words.push(0);
        }
        pipe.write_all(&words)
    }

    /// Fails if the plan is incomplete, because a truncated command must never run.
    pub(crate) fn receive(pipe: &mut impl BufRead) -> io::Result<Self> {
        let mut plan: Self = receive(pipe)?.ok_or(ErrorKind::UnexpectedEof)?;
        let word_count: usize = receive(pipe)?.ok_or(ErrorKind::UnexpectedEof)?;
        for _ in 0..word_count {
            let mut word = Vec::new();
            pipe.read_until(0, &mut word)?;
            if word.pop() != Some(0) {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            plan.command.push(OsString::from_vec(word));
        }
        Ok(plan)
    }
}

/// What the watchdog needs in order to release the lock.
#[derive(Deserialize, Serialize)]
pub(crate) struct Hold {
    /// The store's URL, with its password.
    pub(crate) store: String,
    pub(crate) name: String,
    /// The ID of the granted request.
    pub(crate) request: String,
}

/// A follow-up message to the watchdog. These are short enough for pipe writes to be atomic.
#[derive(Deserialize, Serialize)]
pub(crate) enum Order {
    /// Replaces [`Plan::kill_at`].
    KillAt(Duration),
    /// This session counts as the command's from now on.
    PinSession(i32),
}

/// The watchdog's answer to the [`Plan`].
#[derive(Deserialize, Serialize)]
pub(crate) enum Start {
    /// `is_reaper` says whether the watchdog adopts orphans.
    Started {
        pid: i32,
        is_reaper: bool,
    },
    Failed {
        error: String,
    },
}

/// The watchdog's second and last message: the command's own process has exited.
#[derive(Deserialize, Serialize)]
pub(crate) struct Exit {
    pub(crate) wait_status: i32,
}

pub(crate) fn send(mut pipe: impl Write, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    pipe.write_all(&line)
}

/// Returns `None` if the other process has exited.
pub(crate) fn receive<T: DeserializeOwned>(pipe: &mut impl BufRead) -> io::Result<Option<T>> {
    let mut line = String::new();
    if pipe.read_line(&mut line)? == 0 {
        return Ok(None);
    }
    Ok(Some(serde_json::from_str(&line)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_arrives_byte_for_byte_or_not_at_all() {
        let words: [&[u8]; 4] = [b"rm", b"", b"\xff\n", b"/srv/cache"];
        let plan = Plan {
            run: 1,
            command: words.map(|word| OsString::from_vec(word.to_vec())).to_vec(),
            scope: Scope { has_own_group: true, includes_detached: false },
            prints_json: false,
            kill_at: None,
            hold: Hold { store: String::new(), name: String::new(), request: String::new() },
        };
        let mut bytes = Vec::new();
        plan.send(&mut bytes).unwrap();

        assert_eq!(Plan::receive(&mut &bytes[..]).unwrap().command, plan.command);
        for length in 0..bytes.len() {
            assert!(Plan::receive(&mut &bytes[..length]).is_err(), "{length} of {} bytes", bytes.len());
        }
    }
}
