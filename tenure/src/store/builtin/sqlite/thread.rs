//! The thread of a file. SQLite blocks, so it cannot run on tenure's own thread.
//!
//! All stores of one file in a process share one thread, because the file takes one writer at a time anyway. Each store
//! keeps a connection of its own.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak, mpsc};

use crate::base::env::{Trace, spawn_thread};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::PerProcess;
use crate::base::sync::Mutex;

type Job = Box<dyn FnOnce() + Send>;

/// The thread ends after the last clone of this.
#[derive(Clone)]
pub(super) struct FileThread(Arc<mpsc::Sender<Job>>);

impl FileThread {
    /// The thread of that file. It is started if this process has none yet.
    pub(super) fn of(path: &Path) -> Result<Self> {
        static THREADS: PerProcess<Mutex<HashMap<PathBuf, Weak<mpsc::Sender<Job>>>>> = PerProcess::new();

        let mut threads = THREADS.get().lock();
        if let Some(sender) = threads.get(path).and_then(Weak::upgrade) {
            return Ok(Self(sender));
        }

        let (sender, queue) = mpsc::channel::<Job>();
        let work = move || {
            for job in queue {
                // A panic in the job of one store must not stop the other stores.
                let _ = catch_unwind(AssertUnwindSafe(job));
            }
        };
        spawn_thread("tenure-sqlite", work).map_err(|error| {
            let message = format!("the operating system refused a thread for {}: {error}", path.display());
            Error::with_source(ErrorKind::Unavailable, message, error)
        })?;

        let sender = Arc::new(sender);
        threads.retain(|_, other| other.strong_count() > 0);
        threads.insert(path.to_owned(), Arc::downgrade(&sender));
        Ok(Self(sender))
    }

    /// Runs a job after all earlier ones.
    pub(super) fn send(&self, job: impl FnOnce() + Send + 'static) {
        let trace = Trace::of_current_subscriber();
        // The thread lives for as long as this sender.
        let _ = self.0.send(Box::new(move || trace.in_scope(job)));
    }
}
