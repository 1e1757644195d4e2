//! tenure's own thread, which drives the renewals and connections of every client in the process.
//!
//! *The program* is the user's code that calls this crate. It may block its runtimes, stop driving them or shut them
//! down, and this thread keeps running. Nothing on this thread may block, so [`run_user_callback`],
//! [`run_blocking_work`] and [`log`] offload the program's callbacks, file I/O and logging to other threads.
//!
//! The thread is spawned with the first connection. It sleeps while nothing is due, and doesn't keep the process alive.

use std::cell::Cell;
use std::future::pending;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;
use tracing::Level;
use tracing::level_filters::LevelFilter;

use super::loan::{Direct, with_current_loan};
use super::start::{Started, split_into_task_and_result, start_on};
use super::{Trace, spawn_thread};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::PerProcess;
use crate::base::sync::Mutex;

/// The maximum number of concurrent DNS lookups, each of which blocks a thread. File I/O has a separate limit, so that
/// hung file operations can't starve lookups.
const MAX_LOOKUP_THREADS: usize = 32;
/// The maximum number of concurrent file operations, each of which blocks a thread.
const MAX_FILE_THREADS: usize = 128;
/// The maximum number of concurrent user callbacks, each of which gets its own thread.
const MAX_CALLBACK_THREADS: usize = 512;
/// The maximum number of lines to buffer for a stalled log. Any more are dropped.
const MAX_QUEUED_LINES: usize = 4_096;
/// The name of every thread that does blocking work, whether that's a DNS lookup or file I/O.
const BLOCKING_THREAD_NAME: &str = "tenure-lookup";

thread_local! {
    static IS_OWN_THREAD: Cell<bool> = const { Cell::new(false) };
}

pub(crate) fn is_own_thread() -> bool {
    IS_OWN_THREAD.get()
}

/// Where the background work of a store and its clients runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Executor {
    /// On tenure's own thread.
    OwnThread,
    /// On the caller's runtime. The program's own connections and stores may need that runtime, or its paused clock.
    Caller,
}

impl Executor {
    /// Returns this executor's runtime, or `None` if the caller doesn't have one or the thread can't be spawned.
    pub(crate) fn runtime(self) -> Option<Handle> {
        match self {
            Self::OwnThread => own_runtime().ok().cloned(),
            Self::Caller => super::runtime(),
        }
    }

    /// Starts the work that `make_work` returns. See [`start_on`].
    pub(crate) fn start<T, F>(self, make_work: impl FnOnce() -> F) -> Started<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        self.start_with(None, make_work)
    }

    /// Like [`start`](Self::start), for work that may be [direct](super::loan).
    pub(crate) fn start_with<T, F>(self, direct: Option<Direct>, make_work: impl FnOnce() -> F) -> Started<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let thread_runtime = match self {
            Self::OwnThread => own_runtime().ok(),
            Self::Caller => None,
        };
        start_on(thread_runtime, direct, make_work)
    }

    /// Spawns a task that logs to the caller's subscriber. Returns `None` if there's no [runtime](Self::runtime).
    pub(crate) fn spawn(self, future: impl Future<Output = ()> + Send + 'static) -> Option<JoinHandle<()>> {
        self.spawn_boxed(Box::pin(future))
    }

    pub(super) fn spawn_boxed(self, future: BoxFuture<'static, ()>) -> Option<JoinHandle<()>> {
        Some(self.runtime()?.spawn(Trace::with_current_subscriber(future)))
    }

    /// Awaits `future`, entering this executor's runtime for each poll so that the future's timers belong to that
    /// runtime.
    ///
    /// Use this for a future that the caller starts, but that one of this executor's tasks may have to finish. By the
    /// time the task takes over, the caller's runtime may be blocked or shut down, and its timers wouldn't fire.
    pub(crate) fn with_own_timers<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        WithOwnTimers { future, executor: self }
    }

    /// Runs `work` on this executor, and returns its result.
    ///
    /// With [`Executor::OwnThread`], the first poll moves the work to tenure's thread, where it makes progress without
    /// further polling. Any sockets and timers that the work creates then belong to that thread.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the work.
    #[cfg_attr(not(any(feature = "redis", feature = "postgres", feature = "etcd")), allow(dead_code))]
    pub(crate) async fn run<T: Send + 'static>(self, work: BoxFuture<'static, Result<T>>) -> Result<T> {
        if self == Self::Caller || IS_OWN_THREAD.get() {
            return work.await;
        }

        let (task, result) = split_into_task_and_result(Trace::with_current_subscriber(work));
        own_runtime()?.spawn(task.boxed());
        result.await
    }
}

pin_project_lite::pin_project! {
    /// This is written by hand because an `async fn` would reserve space for `future` twice, and a quorum boxes one of
    /// these for every operation on every node.
    struct WithOwnTimers<F> {
        #[pin]
        future: F,
        executor: Executor,
    }
}

impl<F: Future> Future for WithOwnTimers<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let is_in_executor_already = self.executor == Executor::Caller || IS_OWN_THREAD.get();
        // If tenure's thread can't be spawned, the future stays on the caller's runtime.
        let runtime_to_enter = if is_in_executor_already { None } else { own_runtime().ok() };

        let _entered = runtime_to_enter.map(Handle::enter);
        self.project().future.poll(context)
    }
}

/// Calls `work`, which may block, for example on file I/O. tenure's thread must never block, so from there the work is
/// offloaded to a new thread. Any other caller runs it inline.
#[allow(dead_code, reason = "only stores with files or servers use it")]
pub(crate) async fn run_blocking_work<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    static THREAD_LIMIT: PerProcess<OnceLock<Semaphore>> = PerProcess::new();
    if !IS_OWN_THREAD.get() {
        return work();
    }

    let thread_limit = THREAD_LIMIT.get().get_or_init(|| Semaphore::new(MAX_FILE_THREADS));
    match call_on_new_thread(thread_limit, work).await {
        Ok(result) => result,
        Err(error) => Err(no_thread_error(error)),
    }
}

/// Calls `work`, which performs a DNS lookup, on a new thread.
#[allow(dead_code, reason = "only stores with servers use it")]
pub(crate) async fn look_up<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    static THREAD_LIMIT: PerProcess<OnceLock<Semaphore>> = PerProcess::new();
    let thread_limit = THREAD_LIMIT.get().get_or_init(|| Semaphore::new(MAX_LOOKUP_THREADS));
    call_on_new_thread(thread_limit, work).await
}

/// Calls `work` on a new thread, as soon as `thread_limit` has a permit available. If `work` panics, the panic
/// propagates to the caller. Unlike tokio's `spawn_blocking`, this doesn't panic if the thread can't be spawned.
async fn call_on_new_thread<T: Send + 'static>(
    thread_limit: &'static Semaphore,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = oneshot::channel();
    let run = move || {
        let value_or_panic = catch_unwind(AssertUnwindSafe(work));
        let _ = sender.send(value_or_panic);
    };
    spawn_thread_with_permit(thread_limit, BLOCKING_THREAD_NAME, run).await?;

    let value_or_panic = receiver.await.map_err(io::Error::other)?;
    match value_or_panic {
        Ok(value) => Ok(value),
        Err(panic) => resume_unwind(panic),
    }
}

/// Waits for a permit from `thread_limit`, and spawns a thread that holds the permit until `run` returns.
async fn spawn_thread_with_permit(
    thread_limit: &'static Semaphore,
    name: &str,
    run: impl FnOnce() + Send + 'static,
) -> io::Result<()> {
    let permit = thread_limit.acquire().await;
    let started = spawn_thread(name, move || {
        run();
        drop(permit);
    });
    started.map_err(|error| io::Error::other(format!("failed to spawn a thread: {error}. Raise the thread limit")))
}

fn no_thread_error(error: io::Error) -> Error {
    Error::with_source(ErrorKind::Unavailable, error.to_string(), error)
}

/// Call this before anything that may block. In tests, it panics if called on tenure's thread.
#[allow(dead_code, reason = "only stores with files or servers use it")]
#[track_caller]
pub(crate) fn debug_assert_may_block() {
    debug_assert!(!IS_OWN_THREAD.get(), "this may block tenure's thread: call it through `env::run_blocking_work`");
}

/// Runs a user callback, such as a password provider.
///
/// Callbacks may block, so if this is called on tenure's thread, the callback gets its own thread and a panic is
/// converted into an error. Any tasks that it spawns there run on the runtime behind [`block_on`](super::block_on).
pub(crate) async fn run_user_callback<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    static THREAD_LIMIT: PerProcess<OnceLock<Semaphore>> = PerProcess::new();
    if !IS_OWN_THREAD.get() {
        return work.await;
    }

    let (task, result) = split_into_task_and_result(Trace::with_current_subscriber(work));
    let thread_limit = THREAD_LIMIT.get().get_or_init(|| Semaphore::new(MAX_CALLBACK_THREADS));
    spawn_thread_with_permit(thread_limit, "tenure-call", || super::block_on(task)).await.map_err(no_thread_error)?;

    match AssertUnwindSafe(result).catch_unwind().await {
        Ok(result) => result,
        Err(_panic) => Err(Error::new(ErrorKind::NoReply, "a function that tenure called panicked. Try again")),
    }
}

#[derive(Default)]
struct ThreadState {
    runtime: OnceLock<Handle>,
    /// Held while a caller spawns the thread, so that nobody spawns a second one.
    starting: Mutex<()>,
}

/// Returns the runtime on tenure's thread, spawning the thread on first use.
///
/// # Errors
///
/// Fails if the thread can't be spawned. The next call tries again.
pub fn own_runtime() -> Result<&'static Handle> {
    static THREAD: PerProcess<ThreadState> = PerProcess::new();
    let thread = THREAD.get();
    if let Some(runtime) = thread.runtime.get() {
        return Ok(runtime);
    }

    let _starting = thread.starting.lock();
    if let Some(runtime) = thread.runtime.get() {
        return Ok(runtime);
    }

    let runtime = start_own_thread().map_err(|error| {
        let message = format!("failed to spawn tenure's thread: {error}. Raise the limits on threads and open files");
        Error::with_source(ErrorKind::Unavailable, message, error)
    })?;
    Ok(thread.runtime.get_or_init(|| runtime))
}

/// Spawns the thread, and waits until it has built its runtime.
fn start_own_thread() -> io::Result<Handle> {
    let (sender, receiver) = sync_channel(1);
    // Build the runtime on the new thread. If we built it here and the thread failed to spawn, we'd have to drop it
    // here, which panics in async code.
    spawn_thread("tenure", move || {
        IS_OWN_THREAD.set(true);
        match build_own_runtime() {
            Ok(runtime) => {
                let _ = sender.send(Ok(runtime.handle().clone()));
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

fn build_own_runtime() -> io::Result<Runtime> {
    let mut builder = Builder::new_current_thread();
    // Libraries do their DNS lookups on the runtime's blocking threads, so the lookup limit applies to those.
    builder.max_blocking_threads(MAX_LOOKUP_THREADS);
    // tokio has a local queue for tasks woken on this thread, and a global queue for tasks woken or spawned from other
    // threads. By default, a busy thread only checks the global queue every 31 ticks. If the program dropped a thousand
    // guards and then woke the renewal task, that task would be stuck in the global queue long enough for holds to
    // expire. So we alternate between the two queues.
    builder.global_queue_interval(2);
    super::build_runtime(&mut builder, BLOCKING_THREAD_NAME)
}

/// A closure that writes one log line.
type Line = Box<dyn FnOnce() + Send>;

/// The queue for the thread that logs on behalf of tenure's thread, or `None` if it couldn't be spawned.
static LOG_QUEUE: PerProcess<OnceLock<Option<SyncSender<Line>>>> = PerProcess::new();

/// Calls `write`, which writes one line at `level` to the program's log.
///
/// Logging blocks if nobody is reading the output, so tenure's thread queues `write` for the logging thread instead of
/// calling it directly. So does a direct operation, which may have a mutex that tenure's thread needs.
pub(crate) fn log(level: Level, write: impl FnOnce() + Send + 'static) {
    let may_block = !IS_OWN_THREAD.get() && with_current_loan(|_| ()).is_none();
    // A line that is filtered out writes nothing, so it can't block.
    if may_block || is_filtered_out(level) {
        write();
    } else {
        queue_line(Box::new(write));
    }
}

fn queue_line(write: Line) {
    let span = Trace::of_current_span();
    let Some(queue) = LOG_QUEUE.get().get_or_init(start_log_thread) else {
        write();
        return;
    };
    // If the log has stalled and the queue is full, the line is dropped.
    let _ = queue.try_send(Box::new(move || span.in_scope(write)));
}

/// Returns `true` if this is a debugging level that no subscriber has enabled. More severe levels never count as
/// filtered out, because `tracing` may forward them to the `log` crate even without a subscriber.
fn is_filtered_out(level: Level) -> bool {
    // In `tracing`, more verbose levels compare as greater.
    level > Level::INFO && level > LevelFilter::current()
}

fn start_log_thread() -> Option<SyncSender<Line>> {
    let (queue, lines) = sync_channel::<Line>(MAX_QUEUED_LINES);
    let write_all = move || {
        for write in lines {
            // If a subscriber panics on one line, it still gets the rest.
            let _ = catch_unwind(AssertUnwindSafe(write));
        }
    };
    spawn_thread("tenure-log", write_all).ok()?;
    Some(queue)
}

/// Returns the logging thread's queue, or `None` if that thread was never needed or couldn't be spawned.
fn log_queue_if_started() -> Option<&'static SyncSender<Line>> {
    let once_in_this_process = LOG_QUEUE.get();
    let queue_unless_start_failed = once_in_this_process.get()?;
    queue_unless_start_failed.as_ref()
}

/// Completes once the currently queued lines have been written, or immediately if the log has stalled.
pub(crate) async fn until_logged() {
    let Some(queue) = log_queue_if_started() else { return };
    let (sender, receiver) = oneshot::channel();
    // The thread reaches this entry after all of the earlier ones. If the queue is full, the entry is dropped, which
    // also ends the wait.
    let report_written = move || {
        let _ = sender.send(());
    };
    let _ = queue.try_send(Box::new(report_written));
    let _ = receiver.await;
}

#[cfg(test)]
#[test]
fn an_idle_thread_does_not_wait_for_more_work() {
    let runtime = super::build_runtime(Builder::new_current_thread().max_blocking_threads(1), "test").unwrap();
    let thread = || runtime.block_on(runtime.spawn_blocking(|| std::thread::current().id())).unwrap();
    let first = thread();
    testkit::eventually("another thread does the work", || thread() != first);
}

#[cfg(test)]
#[test]
fn a_busy_thread_gives_every_second_turn_to_the_tasks_from_other_threads() {
    let runtime = build_own_runtime().unwrap();
    let busy_turns = std::sync::Arc::new(Mutex::new(0));
    let counter = busy_turns.clone();
    // This task wakes itself, so the local queue is never empty.
    runtime.spawn(std::future::poll_fn(move |context| {
        *counter.lock() += 1;
        context.waker().wake_by_ref();
        std::task::Poll::<()>::Pending
    }));
    // The runtime isn't running yet, so these tasks go to the global queue, as if another thread had spawned them.
    for _ in 0..1_000 {
        runtime.spawn(async {});
    }
    let last_task = runtime.spawn(async move { *busy_turns.lock() });
    let busy_turns_before_last_task = runtime.block_on(last_task).unwrap();
    assert!((900..1_100).contains(&busy_turns_before_last_task), "{busy_turns_before_last_task}");
}

#[cfg(test)]
#[tokio::test]
async fn files_that_hang_keep_no_name_from_being_looked_up() {
    let (start_sender, mut start_receiver) = tokio::sync::mpsc::unbounded_channel();
    let mut hang_senders = Vec::new();
    // Start `MAX_LOOKUP_THREADS` file reads that hang. If reads and lookups shared that limit, there would be no
    // thread left for the lookup.
    for _ in 0..MAX_LOOKUP_THREADS {
        // Nothing is ever sent on this channel, so the read hangs until the sender is dropped at the end of the test.
        let (hang_sender, hang_receiver) = sync_channel::<()>(0);
        let start_sender = start_sender.clone();
        hang_senders.push(hang_sender);
        Executor::OwnThread.spawn(async move {
            let hanging_read = move || {
                start_sender.send(()).unwrap();
                Ok(hang_receiver.recv())
            };
            let _ = run_blocking_work(hanging_read).await;
        });
        // Wait until the read occupies a thread.
        start_receiver.recv().await.unwrap();
    }
    let limit = std::time::Duration::from_secs(60);
    let lookup = look_up(|| "an address");
    let result = super::Env::system().timeout(limit, lookup).await.expect("the lookup has to end in time");
    assert_eq!(result.unwrap(), "an address");
}
