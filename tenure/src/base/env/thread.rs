//! tenure's own thread. It has the renewals and the connections of all clients of a process.
//!
//! The program may block its runtimes, let them rest, or end them, and this thread goes on. Nothing here may block, so
//! [`call_program`], [`unblock`] and [`log`] move the program's callbacks, its files and its log to other threads.
//!
//! The thread starts with the first connection. It sleeps while nothing is due, and does not keep the process from
//! ending.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};

use futures_util::FutureExt;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;
use tracing::level_filters::LevelFilter;
use tracing::{Level, Span};

use super::start::with_result;
use super::{Trace, spawn_thread};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::PerProcess;
use crate::base::sync::Mutex;

/// How many host names may be looked up at once. Each blocks a thread. A file that hangs must not use up this room.
const LOOKUPS: usize = 32;
/// How many files may be used at once. Each blocks a thread.
const FILES: usize = 128;
/// How many futures of the program may run at once. Each has a thread.
const CALLS: usize = 512;
/// How many lines may wait for a log that is stuck. Further ones are dropped.
const LINES: usize = 4_096;

thread_local! {
    /// Whether the present thread is tenure's own.
    static IS_OWN_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Where the background work of a store and its clients runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Executor {
    /// On tenure's own thread.
    Thread,
    /// In the runtime of the caller. The program's own connections and stores may need that runtime, or its paused clock.
    Caller,
}

impl Executor {
    /// The runtime; `None` if the caller has none, or the thread cannot start.
    pub(crate) fn runtime(self) -> Option<Handle> {
        match self {
            Self::Thread => own_runtime().ok().cloned(),
            Self::Caller => super::runtime(),
        }
    }

    /// Spawns a task, which logs to the caller's subscriber. `None` without a [runtime](Self::runtime).
    pub(crate) fn spawn(self, future: impl Future<Output = ()> + Send + 'static) -> Option<JoinHandle<()>> {
        Some(self.runtime()?.spawn(Trace::carry(future)))
    }

    /// Lets the caller poll a future that a task of this executor may have to finish. Its timers then belong to the
    /// executor's runtime, and not to that of the caller, which may be blocked or have ended by then.
    pub(crate) async fn bind<F: Future>(self, future: F) -> F::Output {
        let must_enter = self == Self::Thread && !IS_OWN_THREAD.get();
        let runtime = if must_enter { own_runtime().ok() } else { None };
        let mut future = pin!(future);
        poll_fn(|context| {
            // The runtime stays entered until the end of this poll.
            let _entered = runtime.map(Handle::enter);
            future.as_mut().poll(context)
        })
        .await
    }

    /// Runs `work`. On the thread, it begins at the first poll, and needs no further polls. The sockets and timers that it
    /// creates belong to the thread.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the work.
    #[cfg_attr(not(any(feature = "redis", feature = "postgres", feature = "etcd")), allow(dead_code))]
    pub(crate) async fn run<T: Send + 'static>(
        self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        if self == Self::Caller || IS_OWN_THREAD.get() {
            return work.await;
        }
        let (task, result) = with_result(Trace::carry(work));
        own_runtime()?.spawn(task);
        result.await
    }
}

/// Calls `work`, which may block, as each use of a file may. It gets another thread if the caller is on tenure's thread.
#[allow(dead_code, reason = "only stores with files or servers use it")]
pub(crate) async fn unblock<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    static ROOM: PerProcess<OnceLock<Semaphore>> = PerProcess::new();
    if !IS_OWN_THREAD.get() {
        return work();
    }
    let room = ROOM.get().get_or_init(|| Semaphore::new(FILES));
    match in_thread(room, work).await {
        Ok(result) => result,
        Err(error) => Err(no_thread(error)),
    }
}

/// Calls `work`, which looks up a host's name, on a new thread.
#[allow(dead_code, reason = "only stores with servers use it")]
pub(crate) async fn look_up<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    static ROOM: PerProcess<OnceLock<Semaphore>> = PerProcess::new();
    let room = ROOM.get().get_or_init(|| Semaphore::new(LOOKUPS));
    in_thread(room, work).await
}

/// Calls `work` on a new thread. Unlike tokio's `spawn_blocking`, it does not panic if that thread cannot start.
async fn in_thread<T: Send + 'static>(
    room: &'static Semaphore,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = oneshot::channel();
    let run = move || {
        let value_or_panic = catch_unwind(AssertUnwindSafe(work));
        let _ = sender.send(value_or_panic);
    };
    spawn_in(room, "tenure-lookup", run).await?;
    let value_or_panic = receiver.await.map_err(io::Error::other)?;
    match value_or_panic {
        Ok(value) => Ok(value),
        Err(panic) => resume_unwind(panic),
    }
}

/// Waits for room, and starts a thread that keeps that room until it ends.
async fn spawn_in(room: &'static Semaphore, name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let permit = room.acquire().await;
    let started = spawn_thread(name, move || {
        run();
        drop(permit);
    });
    started.map_err(|error| io::Error::other(format!("a thread cannot start: {error}. Raise the limit on threads")))
}

fn no_thread(error: io::Error) -> Error {
    Error::with_source(ErrorKind::Unavailable, error.to_string(), error)
}

/// Call this before something that may block. In tests, it panics if the caller is on tenure's thread.
#[allow(dead_code, reason = "only stores with files or servers use it")]
#[track_caller]
pub(crate) fn check_may_block() {
    debug_assert!(!IS_OWN_THREAD.get(), "this may block tenure's thread: call it through `env::unblock`");
}

/// Runs a future of the program, such as a password provider. It may block, so it gets a thread of its own if the
/// caller is on tenure's thread. The tasks that it spawns run in the runtime of [`block_on`](super::block_on).
pub(crate) async fn call_program<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    static ROOM: PerProcess<OnceLock<Semaphore>> = PerProcess::new();
    if !IS_OWN_THREAD.get() {
        return work.await;
    }
    let (task, result) = with_result(Trace::carry(work));
    let room = ROOM.get().get_or_init(|| Semaphore::new(CALLS));
    spawn_in(room, "tenure-call", || super::block_on(task)).await.map_err(no_thread)?;
    match AssertUnwindSafe(result).catch_unwind().await {
        Ok(result) => result,
        Err(_panic) => Err(Error::new(ErrorKind::NoReply, "a function that tenure has called has panicked. Try again")),
    }
}

#[derive(Default)]
struct OwnThread {
    runtime: OnceLock<Handle>,
    /// Locked while a caller starts the thread, so that no other caller starts a second one.
    starting: Mutex<()>,
}

/// The runtime of tenure's thread. The first call starts the thread. If that fails, the next call tries again.
fn own_runtime() -> Result<&'static Handle> {
    static THREAD: PerProcess<OwnThread> = PerProcess::new();
    let thread = THREAD.get();
    if let Some(runtime) = thread.runtime.get() {
        return Ok(runtime);
    }
    let _starting = thread.starting.lock();
    // Another caller may have started the thread while we waited for the mutex.
    if let Some(runtime) = thread.runtime.get() {
        return Ok(runtime);
    }
    let runtime = start_own_thread().map_err(|error| {
        let message = format!("tenure's thread cannot start: {error}. Raise the limits on threads and open files");
        Error::with_source(ErrorKind::Unavailable, message, error)
    })?;
    Ok(thread.runtime.get_or_init(|| runtime))
}

/// Starts the thread, and waits until it has built its runtime.
fn start_own_thread() -> io::Result<Handle> {
    let (sender, receiver) = sync_channel(1);
    // The thread builds its runtime itself, because tokio panics if async code drops one.
    spawn_thread("tenure", move || {
        IS_OWN_THREAD.set(true);
        let mut builder = Builder::new_current_thread();
        builder.max_blocking_threads(LOOKUPS);
        match super::build(&mut builder, "tenure-lookup") {
            Ok(runtime) => {
                let _ = sender.send(Ok(runtime.handle().clone()));
                // This runs the spawned tasks until the process ends.
                runtime.block_on(pending::<()>());
            }
            Err(error) => {
                let _ = sender.send(Err(error));
            }
        }
    })?;
    match receiver.recv() {
        Ok(built) => built,
        Err(thread_has_ended) => Err(io::Error::other(thread_has_ended)),
    }
}

/// A function that writes one line to the log.
type Line = Box<dyn FnOnce() + Send>;

/// The queue of the thread that writes the log lines of tenure's thread; `None` if that thread could not start.
static LOG: PerProcess<OnceLock<Option<SyncSender<Line>>>> = PerProcess::new();

/// Calls `write`, which writes one line of that level to the program's log. A log blocks if nobody reads it, so tenure's
/// thread leaves this to another thread.
pub(crate) fn log(level: Level, write: impl FnOnce() + Send + 'static) {
    if !IS_OWN_THREAD.get() || is_filtered_out(level) {
        write();
        return;
    }
    let span = Trace::begin(Span::current);
    let Some(queue) = LOG.get().get_or_init(start_log_thread) else {
        // The thread for the log could not start.
        write();
        return;
    };
    // If the log is stuck, the queue is full, and the line is dropped.
    let _ = queue.try_send(Box::new(move || span.in_scope(write)));
}

/// Whether this is a level for debugging that no subscriber wants. The more important levels never count as filtered out, because
/// `tracing` may pass their lines on to the crate `log` even without a subscriber.
fn is_filtered_out(level: Level) -> bool {
    // In `tracing`, the more verbose level is the greater one.
    level > Level::INFO && level > LevelFilter::current()
}

/// Starts the thread that writes the log, and returns its queue.
fn start_log_thread() -> Option<SyncSender<Line>> {
    let (queue, lines) = sync_channel::<Line>(LINES);
    let write_all = move || {
        for write in lines {
            // A subscriber that panics for one line still gets the next ones.
            let _ = catch_unwind(AssertUnwindSafe(write));
        }
    };
    spawn_thread("tenure-log", write_all).ok()?;
    Some(queue)
}

/// Completes when the lines that wait for the log now are written, or at once if the log is stuck.
pub(crate) async fn until_logged() {
    let Some(queue) = LOG.get().get().and_then(Option::as_ref) else { return };
    let (sender, receiver) = oneshot::channel();
    // The thread reaches this entry after all earlier ones. If the queue is full, the entry is dropped, which also ends the wait.
    let report_written = move || {
        let _ = sender.send(());
    };
    let _ = queue.try_send(Box::new(report_written));
    let _ = receiver.await;
}

#[cfg(test)]
#[test]
fn an_idle_thread_does_not_wait_for_more_work() {
    let runtime = super::build(Builder::new_current_thread().max_blocking_threads(1), "test").unwrap();
    let thread = || runtime.block_on(runtime.spawn_blocking(|| std::thread::current().id())).unwrap();
    let first = thread();
    testkit::eventually("another thread does the work", || thread() != first);
}

#[cfg(test)]
#[tokio::test]
async fn files_that_hang_keep_no_name_from_being_looked_up() {
    let (began, mut reads) = tokio::sync::mpsc::unbounded_channel();
    let mut ends = Vec::new();
    for _ in 0..LOOKUPS {
        // Each read hangs until its `end` is dropped, at the end of the test.
        let (end, ended) = sync_channel::<()>(0);
        let began = began.clone();
        ends.push(end);
        Executor::Thread.spawn(async move {
            let read = move || {
                began.send(()).unwrap();
                Ok(ended.recv())
            };
            let _ = unblock(read).await;
        });
        reads.recv().await.unwrap();
    }
    let lookup = super::Env::system().timeout(std::time::Duration::from_secs(60), look_up(|| 7)).await;
    assert_eq!(lookup.unwrap().unwrap(), 7);
}
