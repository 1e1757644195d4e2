//! Makes sure that the synchronous standbys have a write before it is acknowledged.
//!
//! A commit waits for them, unless `synchronous_commit` is `off` or `local`. If somebody cancels that wait, the commit succeeds with
//! a warning. Our own connections see the warning. A client of the program does not pass it on, so the store asks the server.

use std::time::Duration;

use tokio_postgres::error::DbError;

use crate::base::env::Env;
use crate::base::error::{Error, ErrorKind, Result};

/// A condition that is always true. It makes the commit wait for the standbys, and warn if the wait is cancelled.
pub(super) const WAIT: &str = "(SELECT current_setting('synchronous_standby_names') = '' OR concat(
    set_config('client_min_messages', 'warning', true),
    CASE WHEN current_setting('synchronous_commit') IN ('off', 'local') THEN set_config('synchronous_commit', 'on', true) END) <> '')";

/// Goes behind each row of a result: a `!` if the commit is going to wait for a standby.
pub(super) const MARK: &str = " || CASE WHEN current_setting('synchronous_standby_names') <> ''
    AND current_setting('synchronous_commit') <> 'off' AND txid_current_if_assigned() IS NOT NULL THEN '!' ELSE '' END";

/// Takes a position in the log. An empty text means the present end of the log. Returns that position if too few standbys have it, and
/// otherwise no row. A user without `pg_read_all_stats` only sees that a standby is connected.
pub(super) const LACKING: &str = "
    SELECT wanted::text FROM coalesce(nullif($1, '')::pg_lsn, pg_current_wal_flush_lsn()) wanted,
        current_setting('synchronous_standby_names') names
    WHERE names <> '' AND coalesce(substring(names FROM '(?i)^ *(?:any|first)? *([0-9]+) *[(]')::int, 1) > (
        SELECT count(*) FROM pg_stat_get_wal_senders()
        WHERE state IS NULL OR sync_state IN ('sync', 'quorum') AND write_lsn >= wanted)";

/// The pauses, in milliseconds, in which the standbys may catch up with what others have written since the commit.
const PAUSES: [u64; 8] = [1, 2, 4, 8, 16, 64, 128, 512];

/// Removes the [`MARK`] from the rows. If it was there, waits until the standbys have all that was committed. `ask` runs
/// [`LACKING`] with a position.
pub(super) async fn confirm<F>(location: &str, mut rows: Vec<String>, ask: impl Fn(String) -> F) -> Result<Vec<String>>
where
    F: Future<Output = Result<Vec<String>>>,
{
    let mut is_marked = false;
    for row in &mut rows {
        if row.ends_with('!') {
            row.pop();
            is_marked = true;
        }
    }
    if !is_marked {
        return Ok(rows);
    }
    // The first question has no position, so it is about the present end of the log. The later ones ask for that same position.
    let mut position = String::new();
    for pause in PAUSES {
        let mut lacking = match ask(position).await {
            Ok(lacking) => lacking,
            // The write was made, so no error may say that nothing has changed.
            Err(error) => return Err(Error::with_source(ErrorKind::NoReply, unconfirmed(location).to_string(), error)),
        };
        let Some(lacking_position) = lacking.pop() else { return Ok(rows) };
        position = lacking_position;
        Env::system().sleep(Duration::from_millis(pause)).await;
    }
    Err(unconfirmed(location))
}

/// Whether this is the warning of a cancelled wait. Its text depends on the server's language.
pub(super) fn is_cancelled_wait(notice: &DbError) -> bool {
    notice.routine() == Some("SyncRepWaitForLSN")
}

pub(crate) fn unconfirmed(location: &str) -> Error {
    let what = "has committed a write that its synchronous standby has not confirmed, so a failover may undo it. \
                Check the standby in pg_stat_replication";
    Error::new(ErrorKind::NoReply, format!("{location} {what}"))
}
