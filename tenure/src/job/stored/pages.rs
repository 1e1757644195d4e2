//! A job's recent attempts and its latest failure, in bounded space.
//!
//! The latest attempt is in the job's state. One [companion](super::companion) holds the latest failure, and up to six
//! others, the *pages*, hold the attempts. When the newest page is full, the oldest is reused, unless that would leave
//! fewer than 20 attempts.
//!
//! An attempt is added to a page when it ends. If it's missing, for example after a crash or because an older client
//! ran it, the next attempt adds it.

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::companion::{
    Companion, PAGES, Part, ReadFor, fits, fits_with_spare, shorten_to_fit, shorten_to_fit_with_spare,
    try_write_history,
};
use super::notes::{MAX_ROUNDS, contended};
use super::run_record::{AttemptId, Compact, RunRecord};
use super::text::{MAX_TEXT, shorten};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;

/// The history keeps at least this many attempts.
const MIN_ATTEMPTS: usize = 20;
/// A page holds this many attempts even if it has to shorten their texts, and more if they fit in full.
const PER_PAGE: usize = MIN_ATTEMPTS.div_ceil(PAGES - 1);
/// The bytes that a page leaves free for attempts whose end is recorded late.
const SPARE: usize = 100;

pub(in crate::job) type Page = Companion<Vec<Compact>>;

/// Builds the entry for an attempt, limiting each text to `max_chars`.
fn entry_of(run: &RunRecord, max_chars: usize) -> Compact {
    let mut run = RunRecord { host: shorten(&run.host, max_chars), ..run.clone() };
    if let Some(error) = run.error_mut() {
        *error = shorten(error, max_chars);
    }
    Compact(run)
}

/// Whether `entry` is the same attempt as `run`, and ends no earlier. An end moves when leftovers exit.
fn covers(Compact(entry): &Compact, run: &RunRecord) -> bool {
    entry.id() == run.id() && entry.duration() >= run.duration()
}

/// What an attempt has read of the history, so that it can add itself. The default has read nothing.
#[derive(Debug)]
pub(in crate::job) enum Appender {
    /// Only the newest page, which is enough for most successes.
    Newest {
        number: usize,
        page: Page,
    },
    All(Pages),
}

impl Default for Appender {
    fn default() -> Self {
        Self::All(Pages::default())
    }
}

impl Appender {
    /// Makes sure that the history has the `previous` attempt, which ours is about to replace in the job's state. It's
    /// probably on the `likely_page`. Only an outage of the whole store is an error.
    pub(in crate::job) async fn after(
        client: &Client,
        key: &Key,
        previous: &RunRecord,
        likely_page: Option<usize>,
    ) -> Result<Self> {
        let add = || async {
            if let Some(number) = likely_page.filter(|number| *number < PAGES) {
                let page = Page::read(client, key, Part::Page(number), ReadFor::Decision).await?;
                if page.data.iter().any(|entry| covers(entry, previous)) {
                    return Ok(Self::Newest { number, page });
                }
            }

            let mut pages = Pages::default();
            let output = None;
            pages.add(client, key, previous, output).await?;
            Ok(Self::All(pages))
        };
        Ok(try_write_history(client, key, add).await?.unwrap_or_default())
    }

    pub(in crate::job) fn newest_page(&self) -> Option<usize> {
        match self {
            Self::Newest { number, .. } => Some(*number),
            Self::All(pages) => pages.used_oldest_first().pop(),
        }
    }

    /// The attempts that were read.
    pub(in crate::job) fn records(&self) -> Vec<RunRecord> {
        match self {
            Self::Newest { page, .. } => page.data.iter().map(|entry| entry.0.clone()).collect(),
            Self::All(pages) => pages.records().collect(),
        }
    }

    /// See [`Pages::add`].
    pub(in crate::job) async fn add(
        &mut self,
        client: &Client,
        key: &Key,
        run: &RunRecord,
        output: Option<&str>,
    ) -> Result<()> {
        let mut pages = match std::mem::take(self) {
            Self::All(pages) => pages,
            Self::Newest { mut page, .. } => {
                let entries = entries_with(&page.data, run);
                let is_simple = run.has_succeeded() && has_room(&page.data, run);
                if is_simple && page.write_and_reload(client, &entries).await? {
                    return Ok(());
                }
                Pages::default()
            }
        };
        pages.add(client, key, run, output).await?;
        *self = Self::All(pages);
        Ok(())
    }
}

/// A job's pages as last read or written. The default means that nothing has been read yet.
#[derive(Debug, Default)]
pub(in crate::job) struct Pages {
    /// Ordered by page number. The last one may not exist yet.
    pages: Vec<Page>,
}

impl Pages {
    /// Reads the pages up to the first missing one, since they're created in order. The reads are sequential, because
    /// each concurrent request would cost a run's process another Postgres connection.
    pub(in crate::job) async fn read(client: &Client, key: &Key, purpose: ReadFor) -> Result<Self> {
        let mut pages = Vec::new();
        for number in 0..PAGES {
            let page = Page::read(client, key, Part::Page(number), purpose).await?;
            let exists = page.exists();
            pages.push(page);
            if !exists {
                break;
            }
        }
        Ok(Self { pages })
    }

    fn entries(&self) -> impl Iterator<Item = &Compact> {
        self.pages.iter().flat_map(|page| &page.data)
    }

    pub(in crate::job) fn records(&self) -> impl Iterator<Item = RunRecord> {
        self.entries().map(|entry| entry.0.clone())
    }

    fn entries_of(&self, page: usize) -> &[Compact] {
        &self.pages[page].data
    }

    fn has(&self, run: &RunRecord) -> bool {
        self.entries().any(|entry| covers(entry, run))
    }

    /// Returns the cause that is stored for an attempt.
    pub(in crate::job) fn error_of(&self, id: AttemptId) -> Option<&str> {
        self.entries().find(|entry| entry.0.id() == id)?.0.error()
    }

    /// Adds a finished attempt to a page unless it's already there. A failed one also becomes the latest failure.
    fn add<'a>(
        &'a mut self,
        client: &'a Client,
        key: &'a Key,
        run: &'a RunRecord,
        output: Option<&'a str>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            // After a read, the list has at least one page.
            if self.pages.is_empty() {
                *self = Self::read(client, key, ReadFor::Decision).await?;
            }

            // Every writer updates the failure's note before the page. So if a page already has the attempt, that note
            // only needs a write if we have output to add.
            let failure_note_may_be_outdated = !self.has(run) || output.is_some();
            if !run.has_succeeded() && failure_note_may_be_outdated {
                store_failure(client, key, run, output).await?;
            }

            for _ in 0..MAX_ROUNDS {
                if self.has(run) {
                    return Ok(());
                }

                let (page, entries) = self.choose_page_for(run);
                // After a success, our copy of the page has the attempt, so the next round returns.
                let is_written = self.pages[page].write_and_reload(client, &entries).await?;
                if !is_written {
                    *self = Self::read(client, key, ReadFor::Decision).await?;
                }
            }
            Err(contended(key))
        })
    }

    /// Returns the page number for the attempt, and that page's new entries. In order of preference, it picks the page
    /// with an earlier copy of the attempt, the newest page if it has room, an unused page, or the oldest one.
    fn choose_page_for(&self, run: &RunRecord) -> (usize, Vec<Compact>) {
        let used = self.used_oldest_first();
        let has_attempt = |page: usize| self.entries_of(page).iter().any(|entry| entry.0.id() == run.id());
        if let Some(page) = used.iter().copied().find(|&page| has_attempt(page)) {
            return (page, entries_with(self.entries_of(page), run));
        }

        if let Some(&newest) = used.last()
            && has_room(self.entries_of(newest), run)
        {
            return (newest, entries_with(self.entries_of(newest), run));
        }

        (self.page_to_begin(&used), entries_with(&[], run))
    }

    fn used_oldest_first(&self) -> Vec<usize> {
        let mut used: Vec<usize> = (0..self.pages.len()).filter(|&page| !self.entries_of(page).is_empty()).collect();
        used.sort_by_key(|&page| self.entries_of(page).iter().map(|entry| entry.0.id()).max());
        used
    }

    /// Returns the page to use after a full one: the oldest, unless the history would be too short without it. `used`
    /// lists the non-empty pages, oldest first.
    fn page_to_begin(&self, used: &[usize]) -> usize {
        let oldest = used.first().copied().unwrap_or(0);
        let on_other_pages = self.entries().count() - self.entries_of(oldest).len();
        let with_new_attempt = on_other_pages + 1;
        if with_new_attempt >= MIN_ATTEMPTS {
            return oldest;
        }

        let unused = (0..self.pages.len()).find(|page| !used.contains(page));
        unused.unwrap_or(oldest)
    }
}

fn has_room(entries: &[Compact], run: &RunRecord) -> bool {
    entries.len() < PER_PAGE || fits_with_spare(&(entries, entry_of(run, MAX_TEXT)), SPARE)
}

/// Returns a page's entries with `run` appended, replacing any earlier copy. Texts are shortened until they fit.
fn entries_with(entries: &[Compact], run: &RunRecord) -> Vec<Compact> {
    let others = entries.iter().filter(|entry| entry.0.id() != run.id());
    let mut runs: Vec<RunRecord> = others.map(|entry| entry.0.clone()).collect();
    runs.push(run.clone());
    shorten_to_fit(|max_chars| runs.iter().map(|run| entry_of(run, max_chars)).collect())
}

/// The latest failure, which has its own companion.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "StoredFailure", into = "StoredFailure")]
pub(super) struct Failure {
    entry: Compact,
    /// The tail of its output.
    pub(super) output: Option<String>,
}

impl Failure {
    pub(super) fn record(&self) -> RunRecord {
        self.entry.0.clone()
    }
}

type StoredFailure = (Compact, Option<String>);

impl From<StoredFailure> for Failure {
    fn from((entry, output): StoredFailure) -> Self {
        Self { entry, output }
    }
}

impl From<Failure> for StoredFailure {
    fn from(failure: Failure) -> Self {
        (failure.entry, failure.output)
    }
}

/// Stores the attempt as the latest failure, with as much of its output's tail as fits. Writes nothing if the stored
/// failure is a later attempt, or is this one and we have nothing to add.
async fn store_failure(client: &Client, key: &Key, run: &RunRecord, output: Option<&str>) -> Result<()> {
    let mut stored = Companion::<Option<Failure>>::read(client, key, Part::Failure, ReadFor::Decision).await?;
    let we_have_output = output.is_some_and(|output| !output.is_empty());
    // Keep the output if we're only updating the attempt's end time.
    let same_attempt = stored.data.as_ref().filter(|stored| stored.entry.0.id() == run.id());
    let stored_output = same_attempt.and_then(|stored| stored.output.as_deref());

    let entry = shorten_to_fit_with_spare(|max_chars| entry_of(run, max_chars), SPARE);
    let output = output.or(stored_output).and_then(|output| end_that_fits(&entry, output));
    let ours = Some(Failure { entry, output });

    let should_stay = |stored: &Option<Failure>| {
        let Some(stored) = stored else { return false };
        let is_later = stored.entry.0.id() > run.id();
        let we_add_nothing = covers(&stored.entry, run) && !we_have_output;
        is_later || we_add_nothing
    };
    stored.write_unless(client, key, &ours, should_stay).await
}

/// Deletes the output of the latest failure, unless that's a later attempt than `id`.
pub(in crate::job) async fn delete_output_up_to(client: &Client, key: &Key, id: AttemptId) -> Result<()> {
    let mut stored = Companion::<Option<Failure>>::read(client, key, Part::Failure, ReadFor::Decision).await?;
    let without_output = stored.data.clone().map(|failure| Failure { output: None, ..failure });
    let should_stay = |stored: &Option<Failure>| {
        stored.as_ref().is_none_or(|failure| failure.output.is_none() || failure.entry.0.id() > id)
    };
    stored.write_unless(client, key, &without_output, should_stay).await
}

/// Returns the longest tail of the output that fits in a companion alongside the entry, or `None` if none does.
fn end_that_fits(entry: &Compact, output: &str) -> Option<String> {
    if output.is_empty() {
        // This lets a reader tell a silent command from one whose output isn't kept.
        return Some(String::new());
    }

    let starts: Vec<usize> = output.char_indices().map(|(start, _)| start).collect();
    let is_too_long = |&start: &usize| !fits(&(entry, &output[start..]));
    let first_that_fits = starts.partition_point(is_too_long);
    let start = *starts.get(first_that_fits)?;
    Some(output[start..].to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_failure_keeps_its_stored_form() {
        let entry = r#"[1000,2,3,4,5,-6,7,8,"host","error"]"#;
        for stored in ["null".to_owned(), format!("[{entry},null]"), format!(r#"[{entry},"output"]"#)] {
            let failure: Option<Failure> = serde_json::from_str(&stored).unwrap();
            assert_eq!(serde_json::to_string(&failure).unwrap(), stored);
        }
    }
}
