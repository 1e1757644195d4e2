//! The crontab line that a job comes from.
//!
//! Each line also has a note of its own, which lists the jobs that have been loaded from it. There are several if
//! machines disagree about the line's name.

use std::ops::Not;

use serde::{Deserialize, Serialize};

use super::companion::{self, Companion, Part, ReadFor, fits, shorten_to_fit};
use super::kept::Kept;
use super::state::State;
use super::text::shorten;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;

/// The crontab line that `tenure cron` loaded a job from.
///
/// Treat its strings as untrusted: anyone with write access to the store could have written them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Source {
    /// The path of the crontab on the machine that loaded it most recently.
    pub file: String,
    /// The line number, starting at 1.
    pub line: u32,
    /// An excerpt of the command, at most 200 characters long.
    pub command: String,
    /// Identifies the line regardless of its name.
    #[serde(default, rename = "hash", skip_serializing_if = "Option::is_none")]
    pub(in crate::job) line_hash: Option<u32>,
    /// Whether the job had already run when its first hash was stored. Two such jobs probably share a line on purpose.
    #[serde(default, rename = "established", skip_serializing_if = "Not::not")]
    pub(in crate::job) is_established: bool,
}

impl Source {
    pub(in crate::job) fn new(file: &str, line: u32, command: &str, line_hash: Option<u32>) -> Self {
        Self { file: file.to_owned(), line, command: command.to_owned(), line_hash, is_established: false }
    }

    /// A job can do without its source, so this returns `None` if the read fails.
    pub(in crate::job) async fn read(client: &Client, key: &Key) -> Option<Self> {
        let stored = Companion::<Option<Self>>::read(client, key, Part::Source, ReadFor::Display).await.ok()?;
        stored.data
    }

    /// Stores the source of the job that has this `state`, and returns the other names of its line.
    pub(in crate::job) async fn store(&mut self, client: &Client, key: &Key, state: &State) -> Result<Vec<String>> {
        let mut stored = Companion::<Option<Self>>::read(client, key, Part::Source, ReadFor::Decision).await?;
        if let Some(earlier) = &stored.data {
            let predates_hashes = earlier.line_hash.is_none() && self.line_hash.is_some() && state.run.is_some();
            self.is_established |= earlier.is_established || predates_hashes;
            if earlier.line_hash != self.line_hash {
                earlier.remove_name(client, key).await?;
            }
        }

        let ours = shorten_to_fit(|max_chars| Some(self.shortened(max_chars)));
        stored.write_unless(client, key, &ours, |stored| *stored == ours).await?;
        self.add_name(client, key).await
    }

    fn shortened(&self, max_chars: usize) -> Self {
        Self { file: shorten(&self.file, max_chars), command: shorten(&self.command, max_chars), ..*self }
    }

    /// The line's note is stored as a companion of this made-up job.
    fn key_of_line(&self) -> Option<Key> {
        Key::new(format!("line-{:08x}", self.line_hash?)).ok()
    }

    /// Returns the line's other names.
    async fn add_name(&self, client: &Client, job: &Key) -> Result<Vec<String>> {
        let Some(line) = self.key_of_line() else { return Ok(Vec::new()) };
        let add = |names: &mut Vec<String>| {
            if !names.iter().any(|name| name == job.as_str()) {
                names.push(job.as_str().to_owned());
            }
            while !fits(names) {
                names.remove(0);
            }
        };
        let names = Kept::default();
        names.change(client, &line, Part::LineNames, add).await?;
        Ok(names.local_copy().into_iter().filter(|name| name != job.as_str()).collect())
    }

    /// Takes the job off its line's list of names.
    pub(in crate::job) async fn remove_name(&self, client: &Client, job: &Key) -> Result<()> {
        let Some(line) = self.key_of_line() else { return Ok(()) };
        let names = Kept::<Vec<String>>::default();
        names.change(client, &line, Part::LineNames, |names| names.retain(|name| name != job.as_str())).await?;
        if names.local_copy().is_empty() {
            companion::remove(client, &Part::LineNames.key(&line)).await?;
        }
        Ok(())
    }
}
