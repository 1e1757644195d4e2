//! The working directory of a daemon, by the path that its user has given.
//!
//! Many deployments move a link such as `current` to each new release. The kernel only remembers the folder to which
//! the link led at our start. So we keep the path, and start each command there. Our own process stays where it is.

use std::env;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::shared::store::StoreChoice;

static GIVEN: OnceLock<Given> = OnceLock::new();

struct Given {
    path: PathBuf,
    /// Whether the path had a link at our start.
    has_link: bool,
}

/// Saves the path of our working directory for the whole process, so that each later command starts at that path.
///
/// Afterwards, use [`StoreChoice::with_absolute_paths`], so that the URL still names the same store when the link has
/// moved.
pub(crate) fn follow_link_if_safe_for(store: &StoreChoice) {
    // A store of several nodes may name a SQLite file by a relative path. If we followed the link, each release would
    // get its own file, and so its own locks. So we do not save the path for such a store.
    if store.has_relative_nodes() {
        return;
    }

    if let Some(path) = given_path() {
        let has_link = path.canonicalize().is_ok_and(|resolved| resolved != path);
        let _ = GIVEN.set(Given { path, has_link });
    }
}

/// The path by which our user knows our working directory.
///
/// A shell sets PWD, but other programs may pass an old value on. A service usually starts in its home or in the root.
fn given_path() -> Option<PathBuf> {
    let paths = [env::var_os("PWD"), env::var_os("HOME"), Some("/".into())];
    paths.into_iter().flatten().map(PathBuf::from).find(|path| is_working_directory(path))
}

/// Whether this absolute path leads to the folder of our own process.
pub(crate) fn is_working_directory(path: &Path) -> bool {
    let Ok(there) = path.metadata() else { return false };
    let Ok(here) = Path::new(".").metadata() else { return false };
    path.is_absolute() && there.dev() == here.dev() && there.ino() == here.ino()
}

/// The path in which commands start. `None` if we follow none, or if a plain folder was renamed or removed: then they
/// start in our own folder.
pub(crate) fn followed_path() -> Option<&'static Path> {
    let given = GIVEN.get()?;
    if given.has_link || given.path.is_dir() { Some(&given.path) } else { None }
}

pub(crate) fn follows_link() -> bool {
    GIVEN.get().is_some_and(|given| given.has_link)
}

/// Fails if no command can start in the followed path. Our own folder cannot stand in for it, because that may be an
/// old release.
pub(crate) fn check() -> Result<(), String> {
    let Some(path) = followed_path() else { return Ok(()) };
    check_permission(path)?;
    if path.is_dir() {
        return Ok(());
    }

    Err(format!(
        "the working directory {} leads to no folder. Let its link lead to a release that this user can enter, or \
         restart tenure in a directory that exists",
        path.display()
    ))
}

/// Fails if the directory exists, but this user may not enter it.
pub(crate) fn check_permission(path: &Path) -> Result<(), String> {
    if path.is_dir() && !can_enter(path) {
        return Err(format!("this user cannot enter the directory {}. Change its permissions", path.display()));
    }
    Ok(())
}

pub(crate) fn can_enter(path: &Path) -> bool {
    // Looking up `.` needs the same permission as `chdir`.
    path.join(".").is_dir()
}

/// Resolves a relative path of the user in the present release.
pub(crate) fn resolve_in_present_release(path: &Path) -> PathBuf {
    match followed_path() {
        Some(folder) => folder.join(path),
        None => path.to_owned(),
    }
}

/// The folder in which a command would start now, without links. `None` if it has been removed.
pub(crate) fn current() -> Option<PathBuf> {
    resolve_in_present_release(Path::new(".")).canonicalize().ok()
}

/// A warning for the user if we follow no path, so that commands would stay in an old release. `None` if all is well.
pub(crate) fn warning(store: &StoreChoice) -> Option<String> {
    if followed_path().is_some() {
        return None;
    }
    let Some(folder) = current() else {
        return Some("the working directory has been removed, so tenure needs a restart".to_owned());
    };

    let advice = if store.has_relative_nodes() {
        "To follow a link, give the store's SQLite files absolute paths outside the releases"
    } else {
        "To follow a link, start tenure with its path in PWD. If there is no link, set PWD to this directory to end \
         this warning"
    };
    Some(format!(
        "the working directory stays {}, so tenure needs a restart when a link to it moves. {advice}",
        folder.display()
    ))
}
