//! The per-user directories for the configuration file and the local store.

use std::ffi::OsString;
use std::path::PathBuf;

/// Where this user keeps tenure's data between runs.
pub(crate) fn state_folder() -> Option<PathBuf> {
    folder(std::env::var_os("XDG_STATE_HOME"), std::env::var_os("HOME"), ".local/state")
}

/// Returns `named/tenure`, falling back to `home/usual/tenure`. Relative paths are ignored, as the XDG specification
/// requires.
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
