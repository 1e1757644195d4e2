//! Refuses a file that was open when this process was forked.
//!
//! SQLite notes in memory which file locks its process has. A child inherits these notes, but not the locks. So other processes would
//! take the file for unused, and remove its log and its shared memory under the child.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports it"))]

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::place::{Identity, identity};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::PerProcess;

/// Marks a file as open in this process. It has to outlive the connection.
#[derive(Clone, Debug)]
pub struct OpenFile(Arc<Identity>);

impl OpenFile {
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`] if the file was open before a fork.
    pub fn new(path: &Path) -> Result<Self> {
        static OPEN: PerProcess<Mutex<Vec<Weak<Identity>>>> = PerProcess::new();
        let this = Self(path.metadata().ok().map(identity).into());
        let lacks_it = |files: &[Weak<Identity>]| files.iter().filter_map(Weak::upgrade).all(|file| file != this.0);
        if !OPEN.inherited().all(|files| files.try_lock().is_ok_and(|files| lacks_it(&files))) {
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
}
