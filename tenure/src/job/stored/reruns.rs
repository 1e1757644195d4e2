//! Which of a job's recent triggered runs were *reruns* of a past slot.
//!
//! The history's entries can't say so, because earlier releases couldn't read them with another field.

use super::companion::{Companion, Part, ReadFor};
use super::kept::Kept;
use super::run_record::RunRecord;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::record::Micros;

/// How many entries fit in a note. An older rerun that is still in the history looks like any other trigger.
const MAX_LISTED: usize = 25;

/// The fence and the slot of each rerun, newest first.
type Reruns = Vec<(u64, Micros)>;

/// Call this before the rerun starts, or a reader could take it for a run of the present.
pub(in crate::job) async fn add(client: &Client, key: &Key, fence: u64, slot: Micros) -> Result<()> {
    let add_entry = |list: &mut Reruns| {
        list.retain(|(listed, _)| *listed != fence);
        list.insert(0, (fence, slot));
        list.truncate(MAX_LISTED);
    };
    Kept::default().change(client, key, Part::Reruns, add_entry).await
}

/// Sets [`RunRecord::rerun`] in records from the history. This makes no request unless one of them was triggered.
pub(in crate::job) async fn mark_reruns(
    client: &Client,
    key: &Key,
    runs: &mut [RunRecord],
    purpose: ReadFor,
) -> Result<()> {
    if !runs.iter().any(RunRecord::is_triggered) {
        return Ok(());
    }
    let list = Companion::<Reruns>::read(client, key, Part::Reruns, purpose).await?.data;
    for run in runs.iter_mut().filter(|run| run.is_triggered() && run.rerun.is_none()) {
        run.rerun = list.iter().find(|(fence, _)| *fence == run.fence).map(|(_, slot)| *slot);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::stored::companion::fits;

    #[test]
    fn a_full_list_fits_into_its_note() {
        // Fencing tokens are below 2^53, and so are times until the year 2255.
        let list: Reruns = vec![(1 << 53, 1 << 53); MAX_LISTED];
        assert!(fits(&list));
    }
}
