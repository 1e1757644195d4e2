//! A file that says that the page for a store outage is open, so that the next daemon on this machine resolves it.
//!
//! The store can't tell that daemon if we never reached it, or if it has lost its data. All of this is best effort,
//! because a daemon may have nowhere to write.

use std::path::{Path, PathBuf};
use std::{fs, io};

use siphasher::sip::SipHasher13;

use crate::shared::store::state_folder;

pub(super) struct OutageMarker(Option<PathBuf>);

impl OutageMarker {
    /// Each `hook` has its own page under the `key`.
    pub(super) fn of(key: &str, hook: Option<&str>) -> Self {
        let hash = |hook| SipHasher13::new().hash(format!("{key}\n{hook}").as_bytes());
        Self(state_folder().zip(hook).map(|(folder, hook)| folder.join(format!("outage-{:016x}", hash(hook)))))
    }

    pub(super) fn exists(&self) -> bool {
        self.0.as_deref().is_some_and(Path::exists)
    }

    pub(super) fn create(&self) -> io::Result<()> {
        let Some(path) = &self.0 else { return Ok(()) };
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(path, "")
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        self.0.as_deref().map_or(Ok(()), fs::remove_file)
    }
}
