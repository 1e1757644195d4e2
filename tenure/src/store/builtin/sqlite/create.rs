//! Creates the file and its directories, with the right owner and mode.

use std::ffi::OsStr;
use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::io::ErrorKind::{AlreadyExists, NotFound, PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use rustix::fs::{FlockOperation, Mode, OFlags, fcntl_lock, fstat, mkdirat, open, openat};
use rustix::io::Errno;

use super::place::{GROUP_READS_AND_WRITES, SideFiles, removed_in_use};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::PerProcess;
use crate::base::sync::Mutex;
use crate::store::shared::url::shorten_for_message;

/// The mode bits that make a directory shared: set-group-ID and group write.
const SHARED_FOLDER: u32 = 0o2020;
const ROOT: u32 = 0;

/// Creates an empty file unless one exists. Its group only gets access if the directory is shared with the group or the
/// umask allows it. If root creates the file, it's owned by the directory's owner.
///
/// # Errors
///
/// Returns [`ErrorKind::Missing`] if the directory doesn't exist, or [`ErrorKind::Denied`] if we can't create the file.
pub fn create(path: &Path) -> Result<()> {
    // Under POSIX, closing any descriptor for a file releases all of the process's locks on it, including SQLite's. So
    // no other thread may start using the new file until `file` is closed. The mutex guarantees that, because `file` is
    // dropped before `_guard`.
    static ONE_AT_A_TIME: PerProcess<Mutex<()>> = PerProcess::new();
    let _guard = ONE_AT_A_TIME.get().lock();

    if was_removed_in_use(path) {
        return Err(removed_in_use(path));
    }

    // `new_file` never opens an existing file, because closing it would release SQLite's locks.
    let file = match new_file(path) {
        Ok(file) => file,
        Err(error) if error.kind() == AlreadyExists && path.is_file() => return Ok(()),
        Err(error) => return Err(why_not_created(path, error)),
    };

    let folder_is_shared =
        folder_of(path).metadata().is_ok_and(|folder| folder.mode() & SHARED_FOLDER == SHARED_FOLDER);
    // `new_file` requested the group bits, so only the umask can have removed them.
    let umask_admits_group =
        || file.metadata().is_ok_and(|file| file.mode() & GROUP_READS_AND_WRITES == GROUP_READS_AND_WRITES);
    // The group gets either read-write access or none. A read-only user couldn't take locks, but could find the secret
    // request IDs in the file, and use them to forge notifications.
    let mode = if folder_is_shared || umask_admits_group() { 0o660 } else { 0o600 };
    // Ignore errors, because some file systems don't support modes.
    let _ = file.set_permissions(Permissions::from_mode(mode));
    Ok(())
}

/// Returns `true` if the file is missing while another process holds locks on its shared memory.
fn was_removed_in_use(path: &Path) -> bool {
    let shared_memory = SideFiles::of(path).shared_memory;
    // Check the shared memory first. Another process may be creating the file and then its shared memory right now. In
    // the opposite order, it could create both between our two checks, and the new file would seem to have been
    // removed.
    let has_only_shared_memory = shared_memory.is_file() && matches!(path.try_exists(), Ok(false));
    if !has_only_shared_memory {
        return false;
    }

    // The shared memory may just be a leftover.
    let Ok(handle) = OpenOptions::new().write(true).open(shared_memory) else { return false };
    let locked = fcntl_lock(&handle, FlockOperation::NonBlockingLockExclusive);
    // POSIX allows either error if another process holds a lock.
    matches!(locked, Err(Errno::AGAIN | Errno::ACCESS))
}

fn why_not_created(path: &Path, error: io::Error) -> Error {
    let whole_path = path.to_string_lossy();
    let shown = shorten_for_message(&whole_path);
    let has_too_many_open_files = matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE));
    if has_too_many_open_files {
        let message = format!("{shown} cannot be opened: {error}. Raise `ulimit -n`, or share a client");
        return Error::with_source(ErrorKind::Unavailable, message, error);
    }

    let (kind, why) = match error.kind() {
        NotFound => (ErrorKind::Missing, format!("there is no directory {}", folder_of(path).display())),
        PermissionDenied | ReadOnlyFilesystem => (ErrorKind::Denied, error.to_string()),
        AlreadyExists => (ErrorKind::Invalid, "it is a directory, a device, or a broken symlink".to_owned()),
        _ => (ErrorKind::Invalid, error.to_string()),
    };
    let advice = advice_if_full(&error).unwrap_or("Use a file in a directory that you can write to");
    Error::with_source(kind, format!("{shown} cannot be created: {why}. {advice}"), error)
}

fn advice_if_full(error: &io::Error) -> Option<&'static str> {
    let is_full = matches!(error.kind(), StorageFull | QuotaExceeded);
    is_full.then_some("Free up disk space, inodes or quota (see df and df -i)")
}

/// Creates the file, failing if the path already exists. If root creates it in another user's directory, that user owns
/// it.
fn new_file(path: &Path) -> io::Result<File> {
    let Some(InUserFolder { folder, name, owner }) = InUserFolder::of(path) else {
        return OpenOptions::new().write(true).create_new(true).mode(0o660).open(path);
    };

    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let file = openat(folder, name, flags, Mode::from_raw_mode(0o660))?;
    // This covers the log and the shared memory too, because SQLite gives them the same owner as the file.
    give_to(&file, owner);
    Ok(File::from(file))
}

/// Creates a file's missing parent directories, accessible only to their owner. If we're root, that's the owner of the
/// directory above.
pub(super) fn create_folders(path: &Path) -> Result<()> {
    let folder = folder_of(path);
    new_folders(folder).map_err(|error| {
        let kind = match error.kind() {
            PermissionDenied | ReadOnlyFilesystem => ErrorKind::Denied,
            _ => ErrorKind::Invalid,
        };
        let advice = advice_if_full(&error).unwrap_or("Use another directory");
        let message =
            format!("{} cannot be created: {error}. {advice}", shorten_for_message(&folder.to_string_lossy()));
        Error::with_source(kind, message, error)
    })
}

fn new_folders(path: &Path) -> io::Result<()> {
    if let Some(above) = path.parent()
        && matches!(above.try_exists(), Ok(false))
    {
        new_folders(above)?;
    }

    match new_folder(path) {
        // It already existed, or another process has just created it.
        Err(_) if path.is_dir() => Ok(()),
        created => created,
    }
}

/// Creates a directory with owner-only access. If root creates it in another user's directory, that user owns it.
fn new_folder(path: &Path) -> io::Result<()> {
    let Some(InUserFolder { folder: above, name, owner }) = InUserFolder::of(path) else {
        return DirBuilder::new().mode(0o700).create(path);
    };
    mkdirat(&above, name, Mode::RWXU)?;

    // Without `NOFOLLOW`, the user could swap the new directory for a symlink, and root would hand them its target.
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    if let Ok(folder) = openat(&above, name, flags, Mode::empty()) {
        give_to(&folder, owner);
    }
    Ok(())
}

/// Changes the owner but not the group. Errors are ignored, because some file systems don't support owners.
fn give_to(file: &OwnedFd, owner: u32) {
    let _ = fchown(file, Some(owner), None);
}

fn folder_of(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

/// A path that root is about to create in another user's directory. If root owned it, that user would be locked out.
struct InUserFolder<'a> {
    /// We keep the directory open rather than reuse its path. Its owner could redirect that path at any moment, and end
    /// up owning a file in one of root's directories.
    folder: OwnedFd,
    name: &'a OsStr,
    owner: u32,
}

impl<'a> InUserFolder<'a> {
    /// Returns `None` if we aren't root, if root owns the directory, or if it can't be opened.
    fn of(path: &'a Path) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            return None;
        }

        let folder = open(path.parent()?, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).ok()?;
        let owner = fstat(&folder).ok()?.st_uid;
        if owner == ROOT {
            return None;
        }
        Some(Self { folder, name: path.file_name()?, owner })
    }
}
