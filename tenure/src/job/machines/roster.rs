//! The notes that name all machines, so that nobody has to scan the store for them.
//!
//! A machine takes the first page that has room. A small fleet therefore has one page, which only changes when a
//! machine comes or goes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::entry::Id;
use crate::base::error::Result;
use crate::client::client::Client;
use crate::job::stored::companion::{Companion, Part, ReadFor, key_for_all_jobs};
use crate::job::stored::kept::Kept;

const PAGES: usize = 8;
const PER_PAGE: usize = 75;
/// The most daemons that [`Client::machines`] can list, including those that are stopped or down.
///
/// Any further daemon logs that it's unlisted, and still runs its jobs.
pub const MAX_MACHINES: usize = PAGES * PER_PAGE;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Standing {
    Present,
    /// It has stopped, or another machine has missed its heartbeats. This only makes the others take a closer look.
    Absent,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredPage", into = "StoredPage")]
struct Page {
    machines: BTreeMap<Id, Standing>,
    has_next: bool,
}

/// The ids are separated by spaces, which is shorter than a JSON array.
#[derive(Serialize, Deserialize)]
struct StoredPage {
    present: String,
    absent: String,
    more: bool,
}

impl From<StoredPage> for Page {
    fn from(stored: StoredPage) -> Self {
        let mut machines = BTreeMap::new();
        for (ids, standing) in [(stored.present, Standing::Present), (stored.absent, Standing::Absent)] {
            machines.extend(ids.split(' ').filter_map(Id::parse).map(|id| (id, standing)));
        }
        Self { machines, has_next: stored.more }
    }
}

impl From<Page> for StoredPage {
    fn from(page: Page) -> Self {
        let ids = |wanted: Standing| {
            let machines = page.machines.iter().filter(|(_, standing)| **standing == wanted);
            machines.map(|(id, _)| id.to_text()).collect::<Vec<_>>().join(" ")
        };
        Self { present: ids(Standing::Present), absent: ids(Standing::Absent), more: page.has_next }
    }
}

/// Our copy of the roster.
#[derive(Debug, Default)]
pub(super) struct Roster {
    pages: Vec<Page>,
    next_to_refresh: usize,
}

impl Roster {
    pub(super) async fn read(client: &Client, purpose: ReadFor) -> Result<Self> {
        let mut roster = Self::default();
        roster.read_from(client, 0, purpose).await?;
        Ok(roster)
    }

    /// Reads one page again, a different one each time, so that the cost doesn't grow with the fleet.
    pub(super) async fn refresh(&mut self, client: &Client) -> Result<()> {
        let number = self.next_to_refresh % self.pages.len().max(1);
        self.next_to_refresh = number + 1;
        self.read_from(client, number, ReadFor::Decision).await
    }

    /// Reads that page, and any pages directly after it that we didn't know about.
    async fn read_from(&mut self, client: &Client, first: usize, purpose: ReadFor) -> Result<()> {
        for number in first..PAGES {
            let page = Companion::<Page>::read(client, &key_for_all_jobs(), Part::Roster(number), purpose).await?.data;
            let has_next = page.has_next;
            self.keep(number, page);
            if !has_next {
                self.pages.truncate(number + 1);
            }
            if !has_next || number + 1 < self.pages.len() {
                break;
            }
        }
        Ok(())
    }

    fn keep(&mut self, number: usize, page: Page) {
        match self.pages.get_mut(number) {
            Some(known) => *known = page,
            None => self.pages.push(page),
        }
    }

    pub(super) fn machines(&self) -> BTreeMap<Id, Standing> {
        self.pages.iter().flat_map(|page| page.machines.clone()).collect()
    }

    /// The other machines, in the order of the ring.
    pub(super) fn successors_of(&self, id: Id) -> Vec<(Id, Standing)> {
        let mut machines = self.machines();
        machines.remove(&id);
        machines.split_off(&id).into_iter().chain(machines).collect()
    }

    pub(super) fn standing(&self, id: Id) -> Option<Standing> {
        self.pages.iter().rev().find_map(|page| page.machines.get(&id).copied())
    }

    pub(super) fn is_full(&self) -> bool {
        self.pages.iter().map(|page| page.machines.len()).sum::<usize>() >= MAX_MACHINES
    }

    /// Lists the machine as present. Returns `false` if there's no room for it.
    pub(super) async fn enrol(&mut self, client: &Client, id: Id) -> Result<bool> {
        *self = Self::read(client, ReadFor::Decision).await?;
        self.mark(client, id, Standing::Present).await?;
        self.add(client, id, Standing::Present).await
    }

    /// Lists the machine unless it's listed already. Returns `false` if there's no room for it.
    pub(super) async fn add(&mut self, client: &Client, id: Id, standing: Standing) -> Result<bool> {
        for number in 0..PAGES {
            if self.standing(id).is_some() {
                break;
            }
            let add = |page: &mut Page| {
                if page.machines.len() < PER_PAGE {
                    page.machines.entry(id).or_insert(standing);
                } else {
                    page.has_next = number + 1 < PAGES;
                }
            };
            self.change(client, number, add).await?;
        }
        Ok(self.standing(id).is_some())
    }

    /// Changes the machine's standing, unless it has left the roster.
    pub(super) async fn mark(&mut self, client: &Client, id: Id, standing: Standing) -> Result<()> {
        let mark = |page: &mut Page| {
            if let Some(stored) = page.machines.get_mut(&id) {
                *stored = standing;
            }
        };
        for number in self.pages_with(id) {
            self.change(client, number, mark).await?;
        }
        Ok(())
    }

    pub(super) async fn remove(&mut self, client: &Client, id: Id) -> Result<()> {
        let remove = |page: &mut Page| {
            page.machines.remove(&id);
        };
        for number in self.pages_with(id) {
            self.change(client, number, remove).await?;
        }
        Ok(())
    }

    /// A machine can be on several pages after the store has lost one of them.
    fn pages_with(&self, id: Id) -> Vec<usize> {
        (0..self.pages.len()).filter(|number| self.pages[*number].machines.contains_key(&id)).collect()
    }

    /// Changes the stored page rather than our copy, which could bring back machines that have left.
    async fn change(&mut self, client: &Client, number: usize, change: impl FnMut(&mut Page)) -> Result<()> {
        let page = Kept::default();
        page.change(client, &key_for_all_jobs(), Part::Roster(number), change).await?;
        self.keep(number, page.local_copy());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_keeps_its_stored_form() {
        let stored = r#"{"present":"0000000001 00000000ff","absent":"","more":true}"#;
        let page: Page = serde_json::from_str(stored).unwrap();
        assert_eq!((page.machines.len(), page.has_next), (2, true));
        assert_eq!(serde_json::to_string(&page).unwrap(), stored);
    }
}
