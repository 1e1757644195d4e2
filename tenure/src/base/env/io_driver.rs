//! Finds out whether one of the program's runtimes has an I/O driver.
//!
//! tokio offers no way to ask. It panics when given a socket, and even a caught panic runs the program's hook, which
//! may exit. But the driver has a visible side effect: tokio wakes a runtime that has one by writing to an eventfd, and
//! any other through a futex. Linux counts each thread's writes, so we wake the runtime and watch that count.

use std::pin::pin;
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};

use crate::base::system;

/// Returns `true` if `runtime` certainly has an I/O driver. This never happens outside Linux, or if the runtime didn't
/// need waking, so it may be worth asking again. Don't call this on one of that runtime's threads.
pub(super) fn has_io_driver(runtime: &Handle) -> bool {
    let Some(writes_before) = system::writes_of_this_thread() else { return false };
    wake_driver(runtime);
    system::writes_of_this_thread().is_some_and(|writes| writes > writes_before)
}

fn wake_driver(runtime: &Handle) {
    if runtime.runtime_flavor() == RuntimeFlavor::CurrentThread {
        // Tasks must not pile up in a runtime that nobody drives.
        if runtime.metrics().global_queue_depth() == 0 {
            runtime.spawn(async {});
        }
        return;
    }

    // A task could go to any worker, but an early timer wakes the one that waits in the driver.
    let _entered = runtime.enter();
    let timer = pin!(tokio::time::sleep(Duration::from_millis(1)));
    let deadline = timer.deadline();
    // This registers the timer. Polling would too, but panics if the runtime has shut down.
    timer.reset(deadline);
}

#[cfg(all(test, target_os = "linux", feature = "redis"))]
mod tests {
    use tokio::runtime::Builder;
    use tokio::sync::oneshot;

    use super::*;

    /// Calls `check` while another thread drives the runtime, and returns the runtime once it has shut down.
    fn while_running(builder: &mut Builder, check: impl FnOnce(&Handle)) -> Handle {
        let runtime = builder.build().unwrap();
        let handle = runtime.handle().clone();
        let (stop, is_stopped) = oneshot::channel::<()>();
        let thread = std::thread::spawn(move || runtime.block_on(is_stopped));
        check(&handle);
        stop.send(()).unwrap();
        thread.join().unwrap().unwrap();
        handle
    }

    #[test]
    fn only_a_runtime_with_an_io_driver_is_found_to_have_one() {
        for new_builder in [Builder::new_current_thread, Builder::new_multi_thread] {
            let finds_it = |runtime: &Handle| testkit::eventually("it is found", || has_io_driver(runtime));
            let shut_down = while_running(new_builder().enable_all(), finds_it);
            // Any answer will do, as long as it doesn't panic.
            has_io_driver(&shut_down);

            let never_finds_it = |runtime: &Handle| assert!((0..1_000).all(|_| !has_io_driver(runtime)));
            while_running(new_builder().enable_time(), never_finds_it);
        }
    }
}
