//! Refuses a file that was open when this process was forked.
//!
//! SQLite notes in memory which file locks its process has. A child inherits these notes, but not the locks. So other
//! processes would take the file for unused, and remove its log and its shared memory under the child.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports it"))]

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::place::{Identity, identity_at};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::PerProcess;

/// Marks a file as open in this process. It has to outlive the connection. The identity is `None` if the path led to no
/// file.
#[derive(Clone, Debug)]
pub struct OpenFile(Arc<Option<Identity>>);

/// The files that a process has open.
///
/// This is the mutex of the standard library, because a child must neither wait for a mutex that it has inherited, nor
/// trust a poisoned one.
type OpenFiles = Mutex<Vec<Weak<Option<Identity>>>>;

impl OpenFile {
    /// Notes that this process has the file open, for as long as the returned value lives. A child of a later fork sees
    /// that note.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`] if the file was open before a fork.
    pub fn new(path: &Path) -> Result<Self> {
        static OPEN: PerProcess<OpenFiles> = PerProcess::new();

        let this = Self(Arc::new(identity_at(path)));
        let may_be_inherited = OPEN.inherited().any(|files_of_ancestor| this.may_be_among(files_of_ancestor));
        if may_be_inherited {
            let fix = "Open it only after the fork, or let the child call exec";
            let message =
                format!("{} was open before a fork, so SQLite cannot lock it in this process. {fix}", path.display());
            return Err(Error::new(ErrorKind::Unsupported, message));
        }

        let mut files = OPEN.get().lock().unwrap_or_else(PoisonError::into_inner);
        files.retain(|file| file.strong_count() > 0);
        files.push(Arc::downgrade(&this.0));
        Ok(this)
    }

    /// Whether an ancestor may have had this file open at the fork.
    fn may_be_among(&self, files_of_ancestor: &OpenFiles) -> bool {
        match files_of_ancestor.try_lock() {
            Ok(files) => files.iter().filter_map(Weak::upgrade).any(|file| file == self.0),
            // A thread of the ancestor had the list at the fork, or has panicked with it. So the list proves nothing.
            Err(_) => true,
        }
    }
}
