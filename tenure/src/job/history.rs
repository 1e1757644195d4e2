//! A job's latest attempts and its latest failure, in bounded space.
//!
//! The attempts are in up to six [companions](super::companion), the *pages*. When the newest page is full, the oldest one is used
//! again, unless that would leave fewer than 20 attempts. An attempt is added at its end. The next attempt adds it if it is
//! missing, as after a crash or a run of an older client.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use super::companion::{Companion, PAGES, Part, Purpose, fit, fits, write_history};
use super::gaps::{Gap, Gaps};
use super::info::{RunInfo, observe};
use super::state::{MAX_TEXT, ROUNDS, Record, State, contended, shorten};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::record::Micros;

/// The history has at least so many attempts.
const KEPT: usize = 20;
/// A page takes so many attempts even if it has to shorten their texts. It takes more if they fit whole.
const PER_PAGE: usize = KEPT.div_ceil(PAGES - 1);
/// The bytes that a page leaves free for attempts whose end is recorded late.
const SPARE: usize = 100;

/// The past of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct History {
    /// At least the latest 20 attempts, the newest first. Long causes may be shortened.
    pub runs: Vec<RunInfo>,
    /// The latest attempt that failed or was interrupted, however old it is.
    pub last_failure: Option<RunInfo>,
    /// The slots that did not run, the newest first. Beyond about ten gaps, the oldest ones are joined into one.
    pub gaps: Vec<Gap>,
}

/// A [`Record`] in few bytes: slot, attempt, attempts, fence, pid, start after the slot, duration, exit code, host and error.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Entry(Micros, u32, u32, u64, u32, i64, Option<Micros>, Option<u8>, String, Option<String>);

impl Entry {
    /// Its texts have at most so many characters.
    fn of(run: &Record, most: usize) -> Self {
        let (slot, duration) = (run.slot(), run.ended.map(|ended| ended.saturating_sub(run.started)));
        let (host, error) = (shorten(&run.host, most), run.error.as_ref().map(|error| shorten(error, most)));
        let delay = run.started.wrapping_sub(slot) as i64;
        Self(slot, run.attempt, run.attempts, run.fence, run.pid, delay, duration, run.exit_code, host, error)
    }

    fn record(&self) -> Record {
        let Self(position, attempt, attempts, fence, pid, delay, duration, exit_code, host, error) = self.clone();
        let started = position.wrapping_add_signed(delay);
        let ended = duration.map(|duration| started.saturating_add(duration));
        Record { position, attempt, attempts, fence, pid, started, ended, exit_code, host, error, ..Record::default() }
    }

    fn id(&self) -> (u64, u32) {
        (self.3, self.1)
    }

    /// Whether it is that attempt, and knows as much about its end.
    fn covers(&self, run: &Record) -> bool {
        self.id() == run.id() && (self.6.is_some() || run.ended.is_none())
    }
}

/// The latest failure, and the end of its output.
type Failure = Option<(Entry, Option<String>)>;

/// The pages of a job, as they were last read or written.
#[derive(Debug, Default)]
pub(super) struct Pages(Vec<Companion<Vec<Entry>>>);

impl Pages {
    /// Pages are created in order, so it stops at the first one that is missing. It reads one at a time, because each parallel
    /// request would cost the process of a run another connection to Postgres.
    pub(super) async fn read(client: &Client, key: &Key, purpose: Purpose) -> Result<Self> {
        let mut pages: Vec<Companion<Vec<Entry>>> = Vec::new();
        while pages.len() < PAGES && pages.last().is_none_or(Companion::exists) {
            pages.push(Companion::read(client, key, Part::Page(pages.len()), purpose).await?);
        }
        Ok(Self(pages))
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.0.iter().flat_map(|page| &page.data)
    }

    fn has(&self, run: &Record) -> bool {
        self.entries().any(|entry| entry.covers(run))
    }

    /// The pages, after adding the attempt before ours. Our attempt is about to replace it in the job's state.
    pub(super) async fn with_previous(client: &Client, key: &Key, run: &Record) -> Result<Self> {
        let add = || async {
            let mut pages = Self::default();
            pages.add(client, key, run, None).await.map(|()| pages)
        };
        Ok(write_history(client, key, add).await?.unwrap_or_default())
    }

    /// Adds an attempt that no longer runs, unless it is there.
    pub(super) async fn add(&mut self, client: &Client, key: &Key, run: &Record, output: Option<&str>) -> Result<()> {
        if self.0.is_empty() {
            *self = Self::read(client, key, Purpose::Decide).await?;
        }
        if !run.has_succeeded() && (output.is_some() || !self.has(run)) {
            keep_failure(client, key, run, output).await?;
        }
        for _ in 0..ROUNDS {
            if self.has(run) {
                return Ok(());
            }
            let (page, entries) = self.with(run);
            if !self.0[page].replace(client, &entries).await? {
                *self = Self::read(client, key, Purpose::Decide).await?;
            }
        }
        Err(contended(key))
    }

    /// The page for the attempt, and its new entries.
    fn with(&self, run: &Record) -> (usize, Vec<Entry>) {
        let entries = |page: usize| &self.0[page].data;
        let fitted = |others: &[Entry]| {
            let others = others.iter().filter(|entry| entry.id() != run.id()).map(Entry::record);
            let runs: Vec<Record> = others.chain([run.clone()]).collect();
            fit(|most| runs.iter().map(|run| Entry::of(run, most)).collect::<Vec<_>>(), 0)
        };
        let mut used: Vec<usize> = (0..self.0.len()).filter(|page| !entries(*page).is_empty()).collect();
        used.sort_by_key(|page| entries(*page).iter().map(Entry::id).max());
        let has_it = |page: &&usize| entries(**page).iter().any(|entry| entry.id() == run.id());
        let has_room = |page: &&usize| {
            entries(**page).len() < PER_PAGE || fits(&(entries(**page), Entry::of(run, MAX_TEXT)), SPARE)
        };
        if let Some(page) = used.iter().find(has_it).or(used.last().filter(has_room)) {
            return (*page, fitted(entries(*page)));
        }
        let oldest = used.first().copied().unwrap_or(0);
        let is_needed = self.entries().count() - entries(oldest).len() + 1 < KEPT;
        let unused = (0..self.0.len()).find(|page| !used.contains(page));
        (unused.filter(|_| is_needed).unwrap_or(oldest), fitted(&[]))
    }
}

/// Stores the attempt as the latest failure, with as much of the end of its output as fits.
async fn keep_failure(client: &Client, key: &Key, run: &Record, output: Option<&str>) -> Result<()> {
    let entry = fit(|most| Entry::of(run, most), SPARE);
    let output = output.and_then(|output| {
        let starts: Vec<usize> = output.char_indices().map(|(start, _)| start).collect();
        let start = starts.get(starts.partition_point(|start| !fits(&(&entry, &output[*start..]), 0)))?;
        Some(output[*start..].to_owned())
    });
    let (has_output, failure) = (output.is_some(), Some((entry, output)));
    let mut stored = Companion::<Failure>::read(client, key, Part::Failure, Purpose::Decide).await?;
    let stays = |(entry, _): &(Entry, _)| entry.id() > run.id() || (entry.covers(run) && !has_output);
    stored.update(client, key, |stored| (!stored.as_ref().is_some_and(stays)).then(|| failure.clone())).await
}

/// The latest failure. It is written before its page, so no page has a later one.
pub(super) async fn read_failure(client: &Client, key: &Key) -> Result<Option<RunInfo>> {
    let failure = Companion::<Failure>::read(client, key, Part::Failure, Purpose::Show).await?.data;
    Ok(failure.map(|(entry, output)| RunInfo { output, ..RunInfo::new(entry.record(), true) }))
}

impl History {
    pub(super) async fn read(client: &Client, key: &Key) -> Result<Option<Self>> {
        let Some((state, is_interrupted)) = observe(client, key).await? else { return Ok(None) };
        let gaps = Companion::<Gaps>::read(client, key, Part::Gaps, Purpose::Show).await?.data;
        let (pages, failure) = (Pages::read(client, key, Purpose::Show).await?, read_failure(client, key).await?);
        Ok(Some(Self::of((state, is_interrupted), gaps, pages, failure)))
    }

    pub(super) fn of(
        (state, is_interrupted): (State, bool),
        gaps: Gaps,
        pages: Pages,
        failure: Option<RunInfo>,
    ) -> Self {
        let gaps = gaps.shown(state.run.as_ref());
        let latest = state.run.map(|run| RunInfo::new(run, is_interrupted));
        let id = |run: &RunInfo| (run.fence, run.attempt);

        // An attempt may be in several notes. A copy that knows its end counts, and among these the one with the longest texts.
        let mut runs: Vec<RunInfo> = latest.into_iter().collect();
        runs.extend(pages.entries().map(|entry| RunInfo::new(entry.record(), true)));
        let (listed, older): (Vec<_>, Vec<_>) =
            failure.into_iter().partition(|failure| runs.iter().any(|run| id(run) == id(failure)));
        runs.splice(0..0, listed);
        runs.sort_by_key(|run| (Reverse(id(run)), run.duration.is_none()));
        runs.dedup_by_key(|run| id(run));

        let failures = runs.iter().filter(|run| run.cause().is_some()).chain(&older);
        let last_failure = failures.max_by_key(|run| id(run)).cloned();
        Self { runs, last_failure, gaps }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED_ENTRY: &str = r#"[1000,2,3,4,5,-6,7,8,"host","error"]"#;

    fn run() -> Record {
        Record {
            position: 1_000,
            attempt: 2,
            attempts: 3,
            fence: 4,
            pid: 5,
            started: 994,
            ended: Some(1_001),
            exit_code: Some(8),
            host: "host".to_owned(),
            error: Some("error".to_owned()),
            ..Record::default()
        }
    }

    #[test]
    fn an_entry_keeps_its_stored_form() {
        assert_eq!(serde_json::to_string(&Entry::of(&run(), MAX_TEXT)).unwrap(), STORED_ENTRY);
        assert_eq!(serde_json::from_str::<Entry>(STORED_ENTRY).unwrap().record(), run());
    }

    #[test]
    fn the_latest_failure_keeps_its_stored_form() {
        for stored in ["null".to_owned(), format!("[{STORED_ENTRY},null]"), format!(r#"[{STORED_ENTRY},"output"]"#)] {
            let failure: Failure = serde_json::from_str(&stored).unwrap();
            assert_eq!(serde_json::to_string(&failure).unwrap(), stored);
        }
    }
}
