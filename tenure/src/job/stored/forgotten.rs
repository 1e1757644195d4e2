//! The jobs that an operator forgot most recently.
//!
//! Missing data was lost unless this list names its job, so whoever [has a copy](crate::job::running::restore) writes it
//! back. The list also names forgotten machines.

use std::time::Duration;

use super::companion::{Companion, Part, ReadFor, key_for_all_jobs, short_hash, unless_its_server_is_down};
use super::kept::Kept;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::job::time::clock::{Clock, possible_skew};
use crate::record::Micros;

/// How many entries fit in a note.
const MAX_LISTED: usize = 28;
/// A job is listed before it's deleted, so it can still be read for a while afterwards.
const MAX_DELETION_TIME: Duration = Duration::from_secs(60);

/// Each job's hash and the time at which it was forgotten, newest first.
type Forgotten = Vec<(u32, Micros)>;

pub(in crate::job) async fn add(client: &Client, keys: &[Key]) -> Result<()> {
    let Some(first) = keys.first() else { return Ok(()) };
    let now = Clock::of_store(client, first).await?.now();
    let add_entries = |list: &mut Forgotten| {
        list.splice(..0, keys.iter().map(|key| (short_hash(key), now)));
        list.truncate(MAX_LISTED);
    };
    Kept::default().change(client, &key_for_all_jobs(), Part::Forgotten, add_entries).await
}

/// Whether a job that existed at `time` was forgotten since, or so many jobs were that its entry may have been dropped.
pub(in crate::job) async fn since(client: &Client, key: &Key, time: Micros) -> Result<bool> {
    let all_jobs = key_for_all_jobs();
    let read = || Companion::<Forgotten>::read(client, &all_jobs, Part::Forgotten, ReadFor::Decision);
    let Some(list) = unless_its_server_is_down(client, key, read).await? else { return Ok(false) };

    let earliest = time.saturating_sub((MAX_DELETION_TIME + possible_skew(client)).as_micros() as Micros);
    let recent: Vec<u32> = list.data.into_iter().filter(|(_, at)| *at >= earliest).map(|(hash, _)| hash).collect();
    Ok(recent.contains(&short_hash(key)) || recent.len() == MAX_LISTED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::stored::companion::fits;

    #[test]
    fn a_full_list_fits_into_its_note() {
        let year_2255 = 9_000_000_000_000_000;
        let list: Forgotten = vec![(u32::MAX, year_2255); MAX_LISTED];
        assert!(fits(&list));
    }
}
