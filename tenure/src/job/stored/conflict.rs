//! The note that records that two applications schedule one job.
//!
//! A machine writes it when it sees another application's attempt. The attempts alone can't show a conflict, because
//! the same application may win every slot.

use serde::{Deserialize, Serialize};

use super::companion::{Companion, Part, ReadFor};
use super::text::shorten;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::record::Micros;

const HOUR: Micros = 3_600_000_000;
/// A job that moves between applications is in both during the deployment, which should take less than this.
const MAX_MOVE_TIME: Micros = HOUR;
/// A conflict that has been over for this long is unrelated to the next one.
const FORGOTTEN_AFTER: Micros = 24 * HOUR;
/// Two names of this many characters always fit into a note.
const MAX_NAME: usize = 60;

/// One or more slots that an application has lost to another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct Conflict {
    apps: [String; 2],
    pub(in crate::job) first_slot: Micros,
    latest_slot: Micros,
    /// The conflict is over at this time, unless another slot has been lost by then.
    pub(in crate::job) until: Micros,
}

impl Conflict {
    pub(in crate::job) fn at_slot(slot: Micros, apps: [&str; 2], until: Micros) -> Self {
        Self { apps: apps.map(|app| shorten(app, MAX_NAME)), first_slot: slot, latest_slot: slot, until }
    }

    /// Returns this conflict as a continuation of the `stored` one, if that's recent.
    pub(in crate::job) fn continuing(&self, stored: Option<&Self>) -> Self {
        let is_recent = |stored: &&Self| self.first_slot <= stored.until.saturating_add(FORGOTTEN_AFTER);
        let Some(stored) = stored.filter(is_recent) else { return self.clone() };
        Self {
            apps: self.apps.clone(),
            first_slot: stored.first_slot.min(self.first_slot),
            latest_slot: stored.latest_slot.max(self.latest_slot),
            until: stored.until.max(self.until),
        }
    }

    /// Whether it has lasted too long to be a move.
    pub(in crate::job) fn has_recurred(&self) -> bool {
        self.latest_slot.saturating_sub(self.first_slot) >= MAX_MOVE_TIME
    }

    /// See [`JobInfo::conflicting_apps`](super::info::JobInfo::conflicting_apps).
    pub(super) async fn read_apps(client: &Client, key: &Key, now: Micros) -> Result<Vec<String>> {
        let stored = Companion::<Option<Self>>::read(client, key, Part::Conflict, ReadFor::Display).await?;
        Ok(Self::apps_at(stored.data, now))
    }

    pub(super) fn apps_at(stored: Option<Self>, now: Micros) -> Vec<String> {
        let current = stored.filter(|conflict| conflict.has_recurred() && now < conflict.until);
        current.map(|conflict| conflict.apps.into()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::stored::companion::fits;

    #[test]
    fn a_conflict_keeps_its_stored_form() {
        let conflict = Conflict::at_slot(1, ["crm", "shop"], 2);
        let stored = r#"{"apps":["crm","shop"],"first_slot":1,"latest_slot":1,"until":2}"#;
        assert_eq!(serde_json::to_string(&conflict).unwrap(), stored);
        assert_eq!(serde_json::from_str::<Conflict>(stored).unwrap(), conflict);
    }

    #[test]
    fn any_names_fit_into_the_note() {
        let name = "\u{1}".repeat(128);
        assert!(fits(&Conflict::at_slot(Micros::MAX, [&name, &name], Micros::MAX)));
    }
}
