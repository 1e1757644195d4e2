//! Converts SQLite errors into errors with advice for the user.

use std::path::Path;

use rusqlite::ErrorCode;

use super::place::why_denied;
use crate::base::error::{Cause, Error, ErrorKind};

/// Returns `true` if another process has the file locked. SQLite reports `FileLockingProtocolFailed` when a very large
/// number of processes open it at once.
pub(super) fn is_busy(error: &rusqlite::Error) -> bool {
    use ErrorCode::{DatabaseBusy, DatabaseLocked, FileLockingProtocolFailed};
    matches!(error.sqlite_error_code(), Some(DatabaseBusy | DatabaseLocked | FileLockingProtocolFailed))
}

pub(super) fn missing(path: &Path) -> Error {
    Error::new(ErrorKind::Missing, format!("there is no store yet at {}", path.display()))
}

/// This must not count as an outage, or a fallback would run while the other process holds the lock.
pub(super) fn old_format_in_use(path: &Path) -> Error {
    let what = "is in an old format, and can't be migrated while another process has it open. Stop that process (find \
                it with fuser), and try again. Held locks and leases are kept";
    Error::new(ErrorKind::Unsupported, format!("{} {what}", path.display()))
}

/// Converts a SQLite error for the file at `path` into one of ours, with advice.
pub fn explain(path: &Path, error: rusqlite::Error) -> Error {
    use ErrorCode::{CannotOpen, DatabaseCorrupt, DiskFull, NotADatabase, PermissionDenied, ReadOnly, SystemIoFailure};

    let (kind, problem) = match error.sqlite_error_code() {
        _ if is_busy(&error) => (
            ErrorKind::Unavailable,
            "was kept locked by another process. End its transaction (find the process with fuser), or set a longer \
             busy_timeout",
        ),
        Some(ReadOnly | PermissionDenied | CannotOpen) => {
            let message = format!("{} cannot be written: {}", path.display(), why_denied(path));
            return Error::with_source(ErrorKind::Denied, message, error);
        }
        // A full disk can also show up as `SystemIoFailure`, if SQLite can't grow its `-shm` file.
        Some(DiskFull | SystemIoFailure) => (ErrorKind::Unavailable, "cannot be written: its disk is full or failing"),
        Some(NotADatabase) => (
            ErrorKind::Foreign,
            "is not a SQLite database, or its header is damaged. It was left unchanged. Use another file",
        ),
        Some(DatabaseCorrupt) => {
            (ErrorKind::Corrupt, "is damaged. It was left unchanged. Stop all processes that use it, and move it away")
        }
        // Assume that any other error means a table or column is missing or has been altered.
        _ => (
            ErrorKind::Corrupt,
            "has a missing or altered table or column. If it is a lock store, `tenure migrate` repairs its tables",
        ),
    };

    // SQLite has no error code for a missing table, so check the message.
    let cause = if error.to_string().starts_with("no such table") { Cause::NeedsMigration } else { Cause::Other };
    Error::with_source(kind, format!("{} {problem}: {error}", path.display()), error).with_cause(cause)
}

/// Makes a missing table a transient error once the store is open. Restoring a SQL dump drops the tables first, and
/// that must not abort a wait for a lock, a campaign or a schedule.
pub(super) fn of_open_file(error: Error) -> Error {
    if error.cause() == Cause::NeedsMigration { error.with_kind(ErrorKind::Unavailable) } else { error }
}
