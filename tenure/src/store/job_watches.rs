//! The states of the jobs that a client's other jobs are waiting for.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use crate::base::key::Key;
use crate::base::sync::Mutex;
use crate::store::note_watch::NoteWatch;
use crate::store::shared::Note;

#[derive(Debug, Default)]
pub(crate) struct JobWatches(Mutex<BTreeMap<Key, Weak<NoteWatch>>>);

impl JobWatches {
    /// Returns the watch that all of the job's waiters share. It lasts until the last one drops it.
    pub(crate) fn of(&self, job: &Key) -> Arc<NoteWatch> {
        let mut watches = self.0.lock();
        if let Some(watch) = watches.get(job).and_then(Weak::upgrade) {
            return watch;
        }
        watches.retain(|_, watch| watch.strong_count() > 0);
        let watch = Arc::<NoteWatch>::default();
        watches.insert(job.clone(), Arc::downgrade(&watch));
        watch
    }

    pub(crate) fn has_waiters(&self, job: &Key) -> bool {
        self.0.lock().get(job).is_some_and(|watch| watch.strong_count() > 0)
    }

    /// Passes a state that was read for any other reason on to the job's waiters.
    pub(crate) fn publish(&self, job: &Key, state: Option<&Note>) {
        let watch = self.0.lock().get(job).and_then(Weak::upgrade);
        if let Some(watch) = watch {
            watch.set(state.cloned());
        }
    }
}
