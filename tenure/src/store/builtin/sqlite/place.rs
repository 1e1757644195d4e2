//! Checks on the file's path: rejects a file with a second path, detects its removal, and explains permission errors.

use std::fs::Metadata;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, access, statvfs, utimensat};
use rustix::io::Errno;

use crate::base::env::Micros;
use crate::base::error::{Error, ErrorKind, Result};

pub(super) const GROUP_READS_AND_WRITES: u32 = 0o060;

/// The two files that SQLite keeps next to an open database: the write-ahead log, and the shared memory that processes
/// take their locks on.
pub(super) struct SideFiles {
    log: PathBuf,
    pub(super) shared_memory: PathBuf,
}

impl SideFiles {
    pub(super) fn of(path: &Path) -> Self {
        // SQLite follows symlinks, and puts these files next to the target.
        let resolved = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let with_suffix = |suffix: &str| {
            let mut name = resolved.clone().into_os_string();
            name.push(suffix);
            PathBuf::from(name)
        };
        Self { log: with_suffix("-wal"), shared_memory: with_suffix("-shm") }
    }
}

pub(super) fn missing_side_file(path: &Path) -> Option<PathBuf> {
    let SideFiles { log, shared_memory } = SideFiles::of(path);
    [log, shared_memory].into_iter().find(|file| !file.exists())
}

pub(super) fn removed_in_use(path: &Path) -> Error {
    let message = format!(
        "{} is missing while another process is using the store, so its locks cannot be seen. Wait until that process \
         exits, or stop it (find it with fuser). Exclude this directory from temporary file cleanup",
        path.display()
    );
    Error::new(ErrorKind::Unavailable, message)
}

/// Explains which file or directory denies this user access, and how to fix it. Checks the file and its side files,
/// then their directory, and then every ancestor.
pub(super) fn why_denied(path: &Path) -> String {
    let SideFiles { log, shared_memory } = SideFiles::of(path);
    for file in [path, &log, &shared_memory] {
        if let Some(why) = explain_denial(file, Access::READ_OK | Access::WRITE_OK, "rw") {
            return why;
        }
    }

    // SQLite creates the log in this directory.
    if let Some(folder) = log.parent()
        && let Some(why) = explain_denial(folder, Access::WRITE_OK | Access::EXEC_OK, "rwx")
    {
        return why;
    }

    for folder_above in path.ancestors().skip(1) {
        if let Some(why) = explain_denial(folder_above, Access::EXEC_OK, "x") {
            return why;
        }
    }

    // A file system with no inode limit reports a total of zero.
    if statvfs(path).is_ok_and(|disk| disk.f_files > 0 && disk.f_favail == 0) {
        return "its disk has no free inodes for SQLite's log (see df -i). Delete files there".to_owned();
    }

    "the system refused to open it. Check that it is a file, and check the open file limit".to_owned()
}

/// Explains why this user lacks the `needed` access to `path`, and how to get it. `rights` are the `chmod` letters to
/// suggest. Returns `None` if the user has access, or if the path can't be inspected.
fn explain_denial(path: &Path, needed: Access, rights: &str) -> Option<String> {
    let found = path.metadata().ok()?;
    let Err(error) = access(path, needed) else { return None };
    if error == Errno::ROFS {
        return Some("its file system is mounted read-only. Mount it writable".to_owned());
    }

    let shown = path.display();
    let owner = found.uid();
    let group = found.gid();
    let mode = found.mode() & 0o7777;
    if owner == rustix::process::getuid().as_raw() {
        return Some(format!("{shown} has mode {mode:o}. Run chmod u+{rights} on it"));
    }
    Some(format!(
        "{shown} belongs to user {owner} and group {group}, with mode {mode:o}. Run as that user, or have them share \
         it with one of your groups (chgrp, and chmod g+{rights})"
    ))
}

/// Rejects a file that others could open through another path. SQLite keeps its log and shared memory next to the path
/// it was given, so processes using different paths would each grant the same lock.
pub(super) fn refuse_second_path(path: &Path) -> Result<()> {
    let reason = if path.metadata().is_ok_and(|file| file.nlink() > 1) {
        "it has multiple hard links, and locks taken through one are not visible through the others. Remove the other \
         links"
    } else if is_mount_point(path) {
        "it is mounted as a single file, and locks taken here are not visible outside. Mount its directory instead"
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::Unsupported, format!("{} cannot be used for locks: {reason}", path.display())))
}

/// Linux has reported this since 5.8.
#[cfg(target_os = "linux")]
fn is_mount_point(path: &Path) -> bool {
    use rustix::fs::{StatxAttributes, StatxFlags, statx};
    statx(CWD, path, AtFlags::empty(), StatxFlags::empty())
        .is_ok_and(|file| file.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

#[cfg(not(target_os = "linux"))]
fn is_mount_point(_: &Path) -> bool {
    false
}

/// The database, log and shared memory files that this process has open.
#[derive(Debug, Default)]
pub struct Files {
    database: Opened,
    log: Opened,
    shared_memory: Opened,
}

#[derive(Debug, Default)]
struct Opened {
    path: PathBuf,
    /// The file that the path referred to when it was opened, if any.
    identity: Option<Identity>,
}

/// The age, in seconds, at which we refresh an open file's timestamps.
const TOUCH_AFTER_SECONDS: i64 = 10;

/// Distinguishes a file from one that has replaced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    device: u64,
    inode: u64,
}

impl Identity {
    fn of(file: &Metadata) -> Self {
        Self { device: file.dev(), inode: file.ino() }
    }
}

pub(super) fn identity_at(path: &Path) -> Option<Identity> {
    path.metadata().ok().as_ref().map(Identity::of)
}

impl Opened {
    fn at(path: PathBuf) -> Self {
        let identity = identity_at(&path);
        Self { path, identity }
    }
}

impl Files {
    /// Gives the side files the database's group, and records which file each of the three paths refers to. Call this
    /// once SQLite has opened all of them.
    pub fn share_and_remember(path: &Path) -> Self {
        let SideFiles { log, shared_memory } = SideFiles::of(path);
        // SQLite creates the side files with the database's mode, but with this user's own group. If the database is
        // shared with another group, that group's other members wouldn't be able to open them.
        if let Ok(database) = path.metadata()
            && database.mode() & GROUP_READS_AND_WRITES != 0
        {
            let same_owner = None;
            let _ = lchown(&log, same_owner, Some(database.gid()));
            let _ = lchown(&shared_memory, same_owner, Some(database.gid()));
        }

        Self { database: Opened::at(path.to_owned()), log: Opened::at(log), shared_memory: Opened::at(shared_memory) }
    }

    pub(super) fn log_length(&self) -> u64 {
        self.log.path.metadata().map_or(0, |log| log.len())
    }

    /// Checks that the paths still refer to the files that we have open. If they don't, other processes have created
    /// new files, and will grant locks that we hold.
    ///
    /// SQLite may write only to the log for hours, during which a cleanup job could delete the other two files as
    /// stale. So this also touches any file that looks old. `wall` is the current time.
    pub fn check_and_touch(&self, wall: Micros) -> Result<()> {
        let now_in_seconds = (wall / 1_000_000) as i64;
        for opened in [&self.database, &self.log, &self.shared_memory] {
            let found = opened.path.metadata().ok();
            let is_old = found.as_ref().is_some_and(|file| file.mtime() + TOUCH_AFTER_SECONDS < now_in_seconds);
            if is_old {
                touch(&opened.path);
            }

            let present_identity = found.as_ref().map(Identity::of);
            if present_identity != opened.identity {
                return Err(replaced_in_use(&opened.path));
            }
        }
        Ok(())
    }
}

/// Updates a file's timestamps by path, because closing a descriptor would release SQLite's locks.
fn touch(path: &Path) {
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    let _ = utimensat(CWD, path, &Timestamps { last_access: now, last_modification: now }, AtFlags::empty());
}

fn replaced_in_use(path: &Path) -> Error {
    let message = format!(
        "{} was removed or replaced while it was in use, so its data is lost. Stop all processes that use it, and start them \
         again",
        path.display()
    );
    // This kind ends a hold at its next renewal, instead of at its deadline.
    Error::new(ErrorKind::Foreign, message)
}
