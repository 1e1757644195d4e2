//! Rejects a file that was open when this process was forked.
//!
//! SQLite tracks its process's file locks in memory. A child inherits that bookkeeping but not the locks, so other
//! processes would think that the file is unused, and remove its log and shared memory from under the child.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::place::{Identity, identity_at};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::PerProcess;

/// Marks a file as open in this process, and must outlive the connection. The identity is `None` if the file didn't
/// exist.
#[derive(Clone, Debug)]
pub struct OpenFile(Arc<Option<Identity>>);

/// The files that a process has open.
///
/// This uses the std mutex, because a child must neither block on a mutex that it inherited nor trust a poisoned one.
type OpenFiles = Mutex<Vec<Weak<Option<Identity>>>>;

impl OpenFile {
    /// Marks the file as open until the returned value is dropped. A child that is forked in the meantime sees the
    /// mark.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Unsupported`] if the file was open before a fork.
    pub fn new(path: &Path) -> Result<Self> {
        static OPEN: PerProcess<OpenFiles> = PerProcess::new();

        let this = Self(Arc::new(identity_at(path)));
        let may_be_inherited = OPEN.inherited().any(|files_of_ancestor| this.may_be_among(files_of_ancestor));
        if may_be_inherited {
            let fix = "Open it only after the fork, or have the child call exec";
            let message =
                format!("{} was open before a fork, so SQLite cannot lock it in this process. {fix}", path.display());
            return Err(Error::new(ErrorKind::Unsupported, message));
        }

        let mut files = OPEN.get().lock().unwrap_or_else(PoisonError::into_inner);
        files.retain(|file| file.strong_count() > 0);
        files.push(Arc::downgrade(&this.0));
        Ok(this)
    }

    /// Returns `true` if an ancestor may have had this file open at the fork.
    fn may_be_among(&self, files_of_ancestor: &OpenFiles) -> bool {
        match files_of_ancestor.try_lock() {
            Ok(files) => files.iter().filter_map(Weak::upgrade).any(|file| file == self.0),
            // One of the ancestor's threads held the mutex at the fork, or poisoned it, so the list can't be trusted.
            Err(_) => true,
        }
    }
}
