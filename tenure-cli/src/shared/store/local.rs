//! The store name `local`, which stands for a SQLite file in the user's state directory.

use std::path::Path;

use tenure::ErrorKind;

use super::folders::state_folder;
use super::paths::sqlite_path;
use crate::shared::exit::{Failure, Result, STORE};
use crate::shared::home::advice_if_inherited;

pub(super) const NAME: &str = "local";

/// Expands [`NAME`] to its URL. Anything else is already a URL.
pub(super) fn expand(store: &str) -> Result<String> {
    if store != NAME {
        return Ok(store.to_owned());
    }

    let Some(folder) = state_folder() else {
        return Err(Failure::usage("the store `local` needs an absolute path in HOME. Set it, or use sqlite:PATH"));
    };
    let path = folder.join("locks.db");
    let Some(path) = path.to_str() else {
        return Err(Failure::usage(format!(
            "{} is not valid UTF-8. Use sqlite:PATH instead of `local`",
            path.display()
        )));
    };
    Ok(format!("sqlite:{}?create=all", tenure::internals::encode_sqlite_path(path)))
}

/// Explains why the local store failed to open, since the user never typed its path. Returns `None` for other stores,
/// or if the library's error is clear enough.
pub(super) fn explain(url: &str, error: &tenure::Error) -> Option<Failure> {
    if expand(NAME).ok()? != url {
        return None;
    }
    let path = sqlite_path(url)?;
    let folder = path.parent().unwrap_or(Path::new("/"));

    if error.kind() == ErrorKind::Denied
        && let Some(advice) = advice_if_inherited(folder)
    {
        return Some(Failure::new(
            STORE,
            format!("this user cannot write to the local store {}. {advice}", path.display()),
        ));
    }

    // If the directory is still missing, the library failed to create it, and the error's source says why.
    let cause = std::error::Error::source(error).filter(|_| !folder.is_dir())?;
    let fix = "choose another file with --store sqlite:PATH or TENURE_STORE, or set XDG_STATE_HOME";
    Some(Failure::new(STORE, format!("cannot create the directory {}: {cause}: {fix}", folder.display())))
}
