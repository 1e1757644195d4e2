//! The path of a file: creates the file, refuses one that has a second path, and notices when it is removed.

use std::ffi::OsStr;
use std::fs::{DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io;
use std::io::ErrorKind::{AlreadyExists, NotFound, PermissionDenied, ReadOnlyFilesystem};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{
    Access, AtFlags, CWD, FlockOperation, Mode, OFlags, Timespec, Timestamps, UTIME_NOW, access, fcntl_lock, fstat,
    mkdirat, open, openat, utimensat,
};
use rustix::io::Errno;

use crate::base::env::Micros;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::PerProcess;
use crate::base::sync::Mutex;
use crate::store::shared::url::short;

/// Creates an empty file if there is none: for this user, and for the group if the folder or the umask says so. Root creates it
/// for the owner of the folder.
///
/// # Errors
///
/// [`ErrorKind::Missing`] without its folder, [`ErrorKind::Denied`] if this user may not create it.
#[cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports it"))]
pub fn create(path: &Path) -> Result<()> {
    // When a process closes any handle of a file, POSIX ends all locks that the process has on that file, also those of SQLite.
    // So this opens only a file that is new.
    static ONE_AT_A_TIME: PerProcess<Mutex<()>> = PerProcess::new();
    let _only = ONE_AT_A_TIME.get().lock();

    // In this order, because another process may create the file and then its shared memory just now.
    let [_, shared] = beside(path);
    if shared.is_file()
        && matches!(path.try_exists(), Ok(false))
        && let Ok(shared) = OpenOptions::new().write(true).open(shared)
        && let Err(Errno::AGAIN | Errno::ACCESS) = fcntl_lock(&shared, FlockOperation::NonBlockingLockExclusive)
    {
        return Err(removed_in_use(path));
    }
    let folder = path.parent().unwrap_or(path);
    let file = match new_file(path) {
        Ok(file) => file,
        Err(error) if error.kind() == AlreadyExists && path.is_file() => return Ok(()),
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE)) => {
            let file = path.to_string_lossy();
            let message = format!("{} cannot be opened: {error}. Raise `ulimit -n`, or share a client", short(&file));
            return Err(Error::with_source(ErrorKind::Unavailable, message, error));
        }
        Err(error) => {
            let (kind, why) = match error.kind() {
                NotFound => (ErrorKind::Missing, format!("there is no folder {}", folder.display())),
                PermissionDenied | ReadOnlyFilesystem => (ErrorKind::Denied, error.to_string()),
                AlreadyExists => (ErrorKind::Invalid, "it is a folder, a device, or a link to nothing".to_owned()),
                _ => (ErrorKind::Invalid, error.to_string()),
            };
            let message = format!(
                "{} cannot be made: {why}. Use a file in a folder that you may write to",
                short(&path.to_string_lossy())
            );
            return Err(Error::with_source(kind, message, error));
        }
    };
    // A folder with the set-group-ID bit is shared if its group may write to it. The group may read and write, or neither:
    // somebody who can only read could not lock anything, but could send false notifications.
    let is_shared = folder.metadata().is_ok_and(|folder| folder.mode() & 0o2020 == 0o2020)
        || file.metadata().is_ok_and(|file| file.mode() & 0o060 == 0o060);
    // Some file systems have no modes.
    let _ = file.set_permissions(Permissions::from_mode(if is_shared { 0o660 } else { 0o600 }));
    Ok(())
}

fn new_file(path: &Path) -> io::Result<File> {
    let Some((folder, name, owner)) = in_folder_of_a_user(path) else {
        return OpenOptions::new().write(true).create_new(true).mode(0o660).open(path);
    };
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let file = openat(folder, name, flags, Mode::from_raw_mode(0o660))?;
    // Some file systems have no owners. SQLite gives the log and the shared memory to the owner of the file.
    let _ = fchown(&file, Some(owner), None);
    Ok(file.into())
}

/// Creates a folder, and the missing ones above it.
fn new_folder(path: &Path) -> io::Result<()> {
    if let Some(above) = path.parent().filter(|above| matches!(above.try_exists(), Ok(false))) {
        new_folder(above)?;
    }
    let made = match in_folder_of_a_user(path) {
        None => DirBuilder::new().mode(0o700).create(path),
        Some((above, name, owner)) => mkdirat(&above, name, Mode::RWXU).map_err(Into::into).map(|()| {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let _ = openat(&above, name, flags, Mode::empty()).map(|folder| fchown(folder, Some(owner), None));
        }),
    };
    // Another process may have created it just now.
    made.or_else(|error| if path.is_dir() { Ok(()) } else { Err(error) })
}

/// If this is root, and `path` is in the folder of another user: that folder, the name in it, and the user. A file or folder of
/// root would keep that user out.
///
/// The folder is open, because its owner could let the path lead elsewhere at any moment, and so get a file in a folder of root.
fn in_folder_of_a_user(path: &Path) -> Option<(OwnedFd, &OsStr, u32)> {
    let folder = path.parent().filter(|_| rustix::process::geteuid().is_root())?;
    let folder = open(folder, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let owner = Some(fstat(&folder).ok()?.st_uid).filter(|owner| *owner != 0)?;
    Some((folder, path.file_name()?, owner))
}

/// Creates the missing folders on the way to a file, for this user alone. Root creates them for the owner of the folder above.
pub(super) fn create_folders(path: &Path) -> Result<()> {
    let folder = path.parent().unwrap_or(path);
    new_folder(folder).map_err(|error| {
        let is_denied = matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem);
        let message = format!("{} cannot be made: {error}. Use another folder", short(&folder.to_string_lossy()));
        Error::with_source(if is_denied { ErrorKind::Denied } else { ErrorKind::Invalid }, message, error)
    })
}

/// The log and the shared memory of a file. SQLite follows symbolic links, and puts them beside the file that it finds.
fn beside(path: &Path) -> [PathBuf; 2] {
    let resolved = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    ["-wal", "-shm"].map(|suffix| {
        let mut path = resolved.clone().into_os_string();
        path.push(suffix);
        PathBuf::from(path)
    })
}

/// The log or the shared memory, if it does not exist.
pub(super) fn missing_beside(path: &Path) -> Option<PathBuf> {
    beside(path).into_iter().find(|path| !path.exists())
}

pub(super) fn removed_in_use(path: &Path) -> Error {
    let message = format!(
        "{} is missing while another process uses the store, so its locks cannot be seen. Wait until that process ends, or stop it \
         (fuser shows it). Keep cleaners of old files out of this folder",
        path.display()
    );
    Error::new(ErrorKind::Unavailable, message)
}

/// Which file or folder keeps this user out, and what to do about it.
pub(super) fn why_denied(path: &Path) -> String {
    let [log, shared] = beside(path);
    let files = [path, &log, &shared].map(|file| (file, Access::READ_OK | Access::WRITE_OK, "rw"));
    let folder = log.parent().map(|folder| (folder, Access::WRITE_OK | Access::EXEC_OK, "rwx"));
    let above = path.ancestors().skip(1).map(|folder| (folder, Access::EXEC_OK, "x"));
    let why = files.into_iter().chain(folder).chain(above).find_map(|(path, needed, rights)| {
        let (found, error, shown) = (path.metadata().ok()?, access(path, needed).err()?, path.display());
        let (owner, group, mode) = (found.uid(), found.gid(), found.mode() & 0o7777);
        Some(match error {
            Errno::ROFS => "its file system is mounted read-only. Mount it writable".to_owned(),
            _ if owner == rustix::process::getuid().as_raw() => format!("{shown} has the mode {mode:o}. Run chmod u+{rights} on it"),
            _ => format!(
                "{shown} belongs to user {owner} and group {group}, with the mode {mode:o}. Run as that user, or let them share it \
                 with a group of yours (chgrp, and chmod g+{rights})"
            ),
        })
    });
    why.unwrap_or_else(|| {
        "the system refused to open it. Check that it is a file, and the limit of open files".to_owned()
    })
}

/// Refuses a file that others may open by another path. SQLite keeps its log and its shared memory beside the path that it
/// was given. So processes with different paths would grant the same lock twice.
pub(super) fn check_only_path(path: &Path) -> Result<()> {
    let reason = if path.metadata().is_ok_and(|file| file.nlink() > 1) {
        "it has several names (hard links), and locks taken by one are not seen by the others. Remove the other names"
    } else if is_mount_point(path) {
        "it is mounted as a single file, and locks taken here are not seen outside. Mount its folder instead"
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::Unsupported, format!("{} cannot be used for locks: {reason}", path.display())))
}

/// Linux reports it since version 5.8.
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

/// The file, its log and its shared memory, which this process has open.
#[derive(Debug, Default)]
pub(super) struct Files([(PathBuf, Identity); 3]);

/// The age, in seconds, at which a file in use gets a new time.
const YOUNG: i64 = 10;

/// Device and inode; `None` if there is no file.
pub(super) type Identity = Option<(u64, u64)>;

impl Files {
    /// Call it when SQLite has opened all of them.
    pub(super) fn opened(path: &Path) -> Self {
        let [log, shared] = beside(path);
        // SQLite gives them the file's mode, but this user's own group. That would keep the rest of the file's group out.
        if let Some(file) = path.metadata().ok().filter(|file| file.mode() & 0o060 != 0) {
            for path in [&log, &shared] {
                let _ = std::os::unix::fs::lchown(path, None, Some(file.gid()));
            }
        }
        Self([path.to_owned(), log, shared].map(|path| {
            let identity = path.metadata().ok().map(identity);
            (path, identity)
        }))
    }

    /// The length of the write-ahead log, in bytes.
    pub(super) fn log_length(&self) -> u64 {
        self.0[1].0.metadata().map_or(0, |log| log.len())
    }

    /// Checks that the paths still lead to the files that are open here. If they do not, other processes have created new files,
    /// and grant locks that are held here.
    ///
    /// It also keeps them young. SQLite writes only to the log for hours, and a cleaner of old files would remove the other two.
    pub(super) fn check(&self, wall: Micros) -> Result<()> {
        let is_gone = |(path, opened): &&(PathBuf, Identity)| {
            let found = path.metadata().ok();
            if found.as_ref().is_some_and(|file| file.mtime() + YOUNG < (wall / 1_000_000) as i64) {
                // By its path, because closing a handle would end SQLite's locks.
                let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
                let _ =
                    utimensat(CWD, path, &Timestamps { last_access: now, last_modification: now }, AtFlags::empty());
            }
            found.map(identity) != *opened
        };
        let Some((path, _)) = self.0.iter().find(is_gone) else { return Ok(()) };
        let message = format!(
            "{} was removed or replaced while it was in use, so its locks are lost. Stop all processes that use it, and start them \
             again",
            path.display()
        );
        // This kind ends a hold at its next renewal, and not only at its deadline.
        Err(Error::new(ErrorKind::Foreign, message))
    }
}

pub(super) fn identity(file: Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}
