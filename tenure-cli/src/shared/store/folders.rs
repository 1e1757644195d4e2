//! The user's folders for the configuration file and the default store.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::shared::exit::{Failure, Result};

/// The path of the SQLite file that is the default store.
pub(super) fn default_path() -> Result<String> {
    let folder = user_folder("XDG_STATE_HOME", ".local/state").ok_or_else(|| {
        Failure::usage(
            "no store is configured, and HOME is not set to find the default one: give --store or TENURE_STORE",
        )
    })?;
    let path = folder.join("locks.db").into_os_string().into_string();
    path.map_err(|path| Failure::usage(format!("{} is not valid UTF-8: give --store", Path::new(&path).display())))
}

/// `tenure` in the folder that `variable` names, or else in `usual` below the user's home.
fn user_folder(variable: &str, usual: &str) -> Option<PathBuf> {
    folder(std::env::var_os(variable), std::env::var_os("HOME"), usual)
}

/// The folder `tenure` in the folder `named`, or else in `home/usual`. As the XDG specification demands, a relative
/// path is ignored.
pub(super) fn folder(named: Option<OsString>, home: Option<OsString>, usual: &str) -> Option<PathBuf> {
    let absolute = |path: OsString| Some(PathBuf::from(path)).filter(|path| path.is_absolute());
    let folder = match named.and_then(absolute) {
        Some(named) => named,
        None => absolute(home?)?.join(usual),
    };
    Some(folder.join("tenure"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_folder_is_the_state_folder_of_the_user() {
        let folder = |state: &str, home: &str| folder(Some(state.into()), Some(home.into()), ".local/state");
        assert_eq!(folder("/s", "/h"), Some("/s/tenure".into()));
        assert_eq!(folder("", "/h"), Some("/h/.local/state/tenure".into()));
        assert_eq!(folder("relative", "/h"), Some("/h/.local/state/tenure".into()));
        assert_eq!(folder("", ""), None);
    }
}
