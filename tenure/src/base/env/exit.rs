//! Lets the end of the process wait a moment for work on tenure's thread, which runs until then.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use super::Env;
use crate::base::process::PerProcess;

const LONGEST_WAIT: Duration = Duration::from_secs(1);

static UNFINISHED: PerProcess<AtomicUsize> = PerProcess::new();

/// A process that exits waits until this is dropped, but no longer than [`LONGEST_WAIT`].
#[derive(Debug)]
pub(crate) struct DelaysExit(&'static AtomicUsize);

impl DelaysExit {
    pub(crate) fn new() -> Self {
        static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
        if !IS_REGISTERED.swap(true, Relaxed) {
            shutdown_hooks::add_shutdown_hook(wait);
        }
        let unfinished = UNFINISHED.get();
        unfinished.fetch_add(1, Relaxed);
        Self(unfinished)
    }
}

impl Drop for DelaysExit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// The thread-local values of the exiting thread are gone by now, so this only reads an atomic and sleeps.
extern "C" fn wait() {
    let give_up_at = Env::system().now() + LONGEST_WAIT;
    while UNFINISHED.get().load(Relaxed) > 0 && Env::system().now() < give_up_at {
        std::thread::sleep(Duration::from_millis(1));
    }
}
