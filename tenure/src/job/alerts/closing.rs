//! Resolves *orphans*: open incidents that nobody else would resolve, because their job was forgotten, or because the
//! daemon that kept them [in memory](super::incidents) is gone.
//!
//! A list that all jobs share names them, each with the time at which it's due. A daemon keeps postponing that time for
//! its own incidents. Once it has passed, any daemon of the same application reports the recovery. Those
//! daemons also put the entries back if the store loses the list.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::alert::{Alert, AlertReason};
use super::marks::{LONGEST_TRY, random_delay};
use super::status::Status;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::client::info::to_system_time;
use crate::job::stored::companion::{self, Companion, Part, ReadFor, fits_with_spare, key_for_all_jobs};
use crate::job::stored::kept::Kept;
use crate::job::stored::state::State;
use crate::job::time::clock::Clock;
use crate::record::Micros;

/// How often a daemon reads the list, and postpones its own entries.
pub(super) const INTERVAL: Duration = Duration::from_secs(60);
/// A machine that still schedules a forgotten job has stored it again by then.
const DUE_AFTER: Duration = Duration::from_secs(90);
/// An entry is dropped if no daemon has claimed it for this long.
const KEEP_FOR: Duration = Duration::from_secs(7 * 86_400);
/// Each page has room for about eight entries. Any further ones are left to the operator.
const MAX_PAGES: usize = 128;

/// An incident that is, or may become, an orphan.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct Orphan {
    pub(super) key: String,
    pub(super) app: Option<String>,
    /// Whether `key` is the name of a forgotten job, whose `condition` note was kept.
    #[serde(rename = "job")]
    pub(super) is_job: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Page {
    /// Each orphan, and when it's due.
    entries: Vec<(Orphan, Micros)>,
    #[serde(rename = "more")]
    has_next: bool,
    /// When the first entry was added. This tells the page from one that replaced it after the store had lost it.
    created: Micros,
}

/// Deletes the incident of a forgotten job unless it's open, in which case the caller has to [`add`] it. It's kept in
/// case the job comes back. `app` is the application of the job's last run.
pub(in crate::job) async fn take_incident_of(
    client: &Client,
    job: &Key,
    app: Option<String>,
) -> Result<Option<Orphan>> {
    let stored = Companion::<Status>::read(client, job, Part::Condition, ReadFor::Decision).await;
    match stored {
        Ok(stored) if stored.data.is_open() => {
            return Ok(Some(Orphan { key: job.as_str().to_owned(), app: stored.data.app.or(app), is_job: true }));
        }
        Ok(stored) if !stored.exists() => {}
        Err(error) if error.is_transient() => return Err(error),
        Ok(_) | Err(_) => companion::remove(client, &Part::Condition.key(job)).await?,
    }
    Ok(None)
}

/// Returns whether the job `name` has been reported as failing, and not yet as recovered.
///
/// # Errors
///
/// If the store fails.
///
/// # Cancel safety
///
/// This function is cancel safe: it only reads from the store.
pub async fn has_open_incident(client: &Client, name: &str) -> Result<bool> {
    Ok(Companion::<Status>::read(client, &Key::new(name)?, Part::Condition, ReadFor::Display).await?.data.is_open())
}

/// Lists the orphans, or postpones those that are listed already.
pub(in crate::job) async fn add(client: &Client, orphans: &[Orphan]) -> Result<()> {
    if orphans.is_empty() {
        return Ok(());
    }
    let now = now(client).await?;
    let due = now + DUE_AFTER.as_micros() as Micros;
    let oldest_kept = now.saturating_sub(KEEP_FOR.as_micros() as Micros);

    let mut unlisted = orphans.to_vec();
    for number in 0..MAX_PAGES {
        let add_to = |page: &mut Page| {
            if page.created == 0 {
                page.created = now;
            }
            page.entries.retain(|(listed, due)| *due >= oldest_kept && !orphans.contains(listed));
            for orphan in &unlisted {
                page.entries.push((orphan.clone(), due));
                if !fits_with_spare(page, 1) {
                    page.entries.pop();
                    page.has_next = true;
                }
            }
        };
        let page = change_page(client, number, add_to).await?;
        unlisted.retain(|orphan| page.entries.iter().all(|(listed, _)| listed != orphan));
        if !page.has_next {
            break;
        }
    }
    Ok(())
}

pub(super) async fn remove(client: &Client, orphans: &[Orphan]) -> Result<()> {
    for number in 0..MAX_PAGES {
        let page =
            change_page(client, number, |page| page.entries.retain(|(listed, _)| !orphans.contains(listed))).await?;
        if !page.has_next {
            break;
        }
    }
    Ok(())
}

/// Returns the changed page.
async fn change_page(client: &Client, number: usize, change: impl FnMut(&mut Page)) -> Result<Page> {
    let page = Kept::default();
    page.change(client, &key_for_all_jobs(), Part::Closing(number), change).await?;
    Ok(page.local_copy())
}

async fn now(client: &Client) -> Result<Micros> {
    Ok(Clock::of_store(client, &key_for_all_jobs()).await?.now())
}

/// One daemon's watch over the list.
#[derive(Debug, Default)]
pub struct Closer {
    /// The application's entries, as we last read them.
    seen: Vec<(Orphan, Micros)>,
    /// The whole list at that time.
    pages: Vec<Companion<Page>>,
    /// Every entry is due after an outage, so its daemon gets one round to postpone it.
    has_previous_round_succeeded: bool,
}

impl Closer {
    /// Makes a [round](Self::round) once a minute.
    ///
    /// # Cancel safety
    ///
    /// See [`round`](Self::round).
    pub async fn run(
        &mut self,
        client: &Client,
        is_own_app: impl Fn(Option<&str>) -> bool,
        report: impl AsyncFn(&Alert) -> bool,
    ) -> ! {
        loop {
            // The daemon's jobs report a failing store.
            let _ = self.round(client, &is_own_app, &report).await;
            client.core.store.env.sleep(INTERVAL).await;
        }
    }

    /// Reports the recovery of the application's orphans that are due. `report` returns whether its hook succeeded.
    ///
    /// # Errors
    ///
    /// If the store fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a recovery may be reported again.
    pub async fn round(
        &mut self,
        client: &Client,
        is_own_app: impl Fn(Option<&str>) -> bool,
        report: impl AsyncFn(&Alert) -> bool,
    ) -> Result<()> {
        let may_claim = std::mem::take(&mut self.has_previous_round_succeeded);
        let mut pages = read_pages(client).await?;
        if self.has_lost_entries(&pages) {
            let orphans: Vec<Orphan> = self.seen.iter().map(|(orphan, _)| orphan.clone()).collect();
            add(client, &orphans).await?;
            pages = read_pages(client).await?;
        }

        let mut seen = Vec::new();
        for (number, page) in pages.iter().enumerate() {
            for entry in page.data.entries.iter().filter(|(orphan, _)| is_own_app(orphan.app.as_deref())) {
                let is_claimed = may_claim && self.seen.contains(entry) && claim(client, number, entry).await?;
                if is_claimed && resolve(client, &entry.0, &report).await? {
                    continue;
                }
                seen.push(entry.clone());
            }
        }
        *self = Self { seen, pages, has_previous_round_succeeded: true };
        Ok(())
    }

    fn has_lost_entries(&self, pages: &[Companion<Page>]) -> bool {
        !self.seen.is_empty() && self.pages.iter().zip(pages).any(|(earlier, later)| is_lost(earlier, later))
    }
}

/// Whether the store's `later` copy of a page doesn't descend from the `earlier` one.
fn is_lost(earlier: &Companion<Page>, later: &Companion<Page>) -> bool {
    let is_rolled_back = later.version() <= earlier.version() && later.data != earlier.data;
    earlier.exists() && (is_rolled_back || later.data.created != earlier.data.created)
}

/// Also shortens the list if its last page is empty, so that an idle daemon gets back to one read.
async fn read_pages(client: &Client) -> Result<Vec<Companion<Page>>> {
    let mut pages: Vec<Companion<Page>> = Vec::new();
    while pages.len() < MAX_PAGES && pages.last().is_none_or(|page| page.data.has_next) {
        pages.push(Companion::read(client, &key_for_all_jobs(), Part::Closing(pages.len()), ReadFor::Decision).await?);
    }

    // `add` fills a page before it uses the next, so an empty one proves that nobody is about to.
    if let [.., before_last, last] = &mut pages[..]
        && before_last.data.entries.is_empty()
        && last.data.entries.is_empty()
    {
        before_last.write_and_reload(client, &Page { has_next: false, ..before_last.data.clone() }).await?;
    }
    Ok(pages)
}

/// Postpones an entry that is due, for as long as a hook may take. Returns `false` if another daemon was faster.
async fn claim(client: &Client, page: usize, entry: &(Orphan, Micros)) -> Result<bool> {
    let now = now(client).await?;
    if now < entry.1 {
        return Ok(false);
    }

    let claimed = (entry.0.clone(), now + LONGEST_TRY + random_delay(&client.core.store.env));
    let postpone = |page: &mut Page| {
        if let Some(listed) = page.entries.iter_mut().find(|listed| *listed == entry) {
            listed.clone_from(&claimed);
        }
    };
    Ok(change_page(client, page, postpone).await?.entries.contains(&claimed))
}

/// Returns whether the orphan is now off the list.
async fn resolve(client: &Client, orphan: &Orphan, report: &impl AsyncFn(&Alert) -> bool) -> Result<bool> {
    let job = if orphan.is_job { Key::new(orphan.key.as_str()).ok() } else { None };
    if let Some(job) = &job
        && State::read(client, job).await?.is_some()
    {
        // The job is back, so its own machines resolve the incident.
        remove(client, std::slice::from_ref(orphan)).await?;
        return Ok(true);
    }

    let (reason, cause) = if orphan.is_job {
        (AlertReason::Forgotten, "the job was forgotten")
    } else {
        (AlertReason::Ended, "no daemon reports it any more")
    };
    let time = to_system_time(client.core.store.env.wall());
    if !report(&Alert::without_run(&orphan.key, reason, time, cause.to_owned())).await {
        return Ok(false);
    }
    if let Some(job) = &job {
        companion::remove(client, &Part::Condition.key(job)).await?;
    }
    remove(client, std::slice::from_ref(orphan)).await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_keeps_its_stored_form() {
        let stored = r#"{"entries":[[{"key":"ship@web1","app":"shop","job":true},7]],"more":false,"created":5}"#;
        let page: Page = serde_json::from_str(stored).unwrap();
        assert!(page.entries[0].0.is_job);
        assert_eq!(serde_json::to_string(&page).unwrap(), stored);
    }
}
