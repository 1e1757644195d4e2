//! Delivers each event to the log, to the readers of `client.events()`, and to the `on_event` callback.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use tokio::sync::{broadcast, watch};

use crate::base::env::{self, Env, Trace};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::loss::BrokenBy;
use crate::base::one_line::OneLine;
use crate::telemetry::event::{Callback, Event, EventKind, Events};

/// How many events may wait for the slowest reader, and for the callback.
const MOST_QUEUED_EVENTS: usize = 1024;
/// How long `close` waits for the log and the callback, which may block for ever.
const LONGEST_WAIT: Duration = Duration::from_secs(5);

/// The readers and the callback of one client.
pub(super) struct Listeners {
    /// The first reader creates this channel.
    readers: OnceLock<broadcast::Sender<Event>>,
    callback: Option<CallbackQueue>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    Done,
    /// The callback is so slow that its queue was full.
    MissedByCallback,
}

impl Listeners {
    pub(super) fn new(callback: Option<Callback>) -> Result<Self> {
        let callback = match callback {
            Some(callback) => Some(CallbackQueue::start(callback)?),
            None => None,
        };
        Ok(Self { readers: OnceLock::new(), callback })
    }

    pub(super) fn subscribe(&self) -> Events {
        let readers = self.readers.get_or_init(|| broadcast::Sender::new(MOST_QUEUED_EVENTS));
        Events::new(readers.subscribe())
    }

    /// Logs the event, and sends it to the readers and the callback. The line in the log is within `span`, or within
    /// the current span if `span` is empty. The result says whether the callback has missed the event.
    pub(super) fn send(&self, name: &Key, span: &Trace, kind: EventKind, broken_by: BrokenBy) -> Delivery {
        let readers = self.readers.get().filter(|readers| readers.receiver_count() > 0);
        // Logging needs a subscriber of `tracing`. If `span` is not empty, it brings its own. Otherwise this thread may
        // have one.
        let has_log = !span.is_empty() || env::has_subscriber();
        let is_wanted = has_log || readers.is_some() || self.callback.is_some();
        if !is_wanted {
            return Delivery::Done;
        }

        let event = Event { name: name.clone(), kind, broken_by };
        if has_log {
            span.in_scope(|| event.log());
        }
        if let Some(readers) = readers {
            let _ = readers.send(event.clone());
        }
        match &self.callback {
            Some(queue) => queue.push(event),
            None => Delivery::Done,
        }
    }

    /// Completes when all events so far are in the log, and the callback has returned for them, or after [`LONGEST_WAIT`].
    pub(super) async fn until_handled(&self, env: &Env) {
        env.timeout(LONGEST_WAIT, self.until_handled_without_limit(env)).await;
    }

    async fn until_handled_without_limit(&self, env: &Env) {
        // A simulated client does not work on tenure's thread, so the log's queue has none of its events. Its paused
        // clock would jump while it waited for another thread.
        if !env.is_simulated() {
            env::until_logged().await;
        }
        if let Some(queue) = &self.callback {
            let queued = queue.queued.load(Relaxed);
            let _clock_is_still = env.is_simulated().then(keep_paused_clock_still);
            // The wait only fails if the callback's thread has ended, and then there is nothing to wait for.
            let _ = queue.handled.clone().wait_for(|handled| *handled >= queued).await;
        }
    }
}

impl fmt::Debug for Listeners {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listeners").finish_non_exhaustive()
    }
}

/// Keeps tokio from advancing a paused clock until the result is dropped, but no longer than [`LONGEST_WAIT`] of real time.
/// tokio only does that for a blocking task of its own.
fn keep_paused_clock_still() -> SyncSender<()> {
    let (sender, receiver) = sync_channel(0);
    tokio::task::spawn_blocking(move || receiver.recv_timeout(LONGEST_WAIT));
    sender
}

/// The events on their way to the callback's thread.
struct CallbackQueue {
    sender: SyncSender<Event>,
    /// How many events were queued.
    queued: AtomicU64,
    /// For how many events the callback has returned.
    handled: watch::Receiver<u64>,
}

impl CallbackQueue {
    /// Starts a thread that calls the callback for each event. The callback needs a thread of its own because it may
    /// block, which in a task would stop the renewals of locks.
    fn start(callback: Callback) -> Result<Self> {
        let (sender, events) = sync_channel::<Event>(MOST_QUEUED_EVENTS);
        let (handled_sender, handled) = watch::channel(0);
        // The new thread logs to our caller's subscriber.
        let trace = Trace::of_current_subscriber();
        let call_for_each = move || {
            for event in events {
                call_catching_panic(&callback, &event, &trace);
                handled_sender.send_modify(|handled| *handled += 1);
            }
        };

        env::spawn_thread("tenure-events", call_for_each).map_err(|error| {
            let message = format!("the thread for on_event cannot be started: {error}");
            Error::with_source(ErrorKind::Unavailable, message, error)
        })?;
        Ok(Self { sender, queued: AtomicU64::new(0), handled })
    }

    fn push(&self, event: Event) -> Delivery {
        match self.sender.try_send(event) {
            Ok(()) => {
                self.queued.fetch_add(1, Relaxed);
                Delivery::Done
            }
            Err(_) => Delivery::MissedByCallback,
        }
    }
}

/// Calls the callback. Its panic is only logged, so that it still gets the next events.
fn call_catching_panic(callback: &Callback, event: &Event, trace: &Trace) {
    let call_in_scope = || trace.in_scope(|| callback(event));
    let has_panicked = catch_unwind(AssertUnwindSafe(call_in_scope)).is_err();
    if has_panicked {
        let lock = event.lock();
        let event = OneLine(event);
        trace.in_scope(|| tracing::warn!(target: "tenure", lock, "the on_event callback panicked at: {event}"));
    }
}
