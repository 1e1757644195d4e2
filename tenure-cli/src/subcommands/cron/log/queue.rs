//! The bounded queue between the threads that read the jobs' output and the thread that writes it.

use std::io::{self, stderr, stdout};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Condvar, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use nix::sys::stat::fstat;
use tenure::internals::Mutex;

use crate::shared::clock;
use crate::shared::process::relay;

/// The queue is full once it holds this many bytes. A longer one would lose more of a slow reader's lines at exit.
const CAPACITY: usize = 32 << 10;
/// The most bytes per write, so that a slow reader of a long line is seen to make progress.
const WRITE_SIZE: usize = nix::libc::PIPE_BUF;
/// If one write takes this long, nobody is reading our output, and batches that don't fit in the queue are dropped.
const DROP_AFTER: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub(crate) enum Stream {
    Stdout,
    Stderr,
}

impl Stream {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

/// Whole lines, which are written together.
pub(super) struct Batch {
    pub(super) stream: Stream,
    pub(super) bytes: Vec<u8>,
}

#[derive(PartialEq)]
pub(super) enum Pushed {
    Queued,
    /// The first batch that was dropped since the current write got stuck.
    FirstDropped,
    Dropped,
}

#[derive(Clone)]
pub(super) struct Queue {
    batches: Sender<Batch>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    has_room: Condvar,
}

#[derive(Default)]
struct State {
    queued_bytes: usize,
    writing: Option<Writing>,
}

/// The write that is in progress.
struct Writing {
    since: Instant,
    has_dropped_others: bool,
}

impl Writing {
    fn now() -> Self {
        Self { since: clock::now(), has_dropped_others: false }
    }
}

impl Queue {
    /// Starts the writer thread, which ends once all clones of the queue are dropped and everything is written.
    ///
    /// That thread calls `report_loss` for its first error.
    pub(super) fn start(report_loss: impl FnOnce(io::Error) + Send + 'static) -> io::Result<(Self, JoinHandle<()>)> {
        let (batches, receiver) = channel();
        let queue = Self { batches, shared: Arc::default() };
        let shared = queue.shared.clone();
        let writer = thread::Builder::new().spawn(move || write_batches(receiver, &shared, report_loss))?;
        Ok((queue, writer))
    }

    pub(super) fn progress(&self) -> Progress {
        Progress(self.shared.clone())
    }

    pub(super) fn push_beyond_capacity(&self, batch: Batch) {
        self.send(&mut self.shared.state.lock(), batch);
    }

    /// Returns the batch if the queue is full.
    pub(super) fn try_push(&self, batch: Batch) -> Result<(), Batch> {
        let mut state = self.shared.state.lock();
        if state.queued_bytes >= CAPACITY {
            return Err(batch);
        }
        self.send(&mut state, batch);
        Ok(())
    }

    /// Blocks until the queue has room, or until the writer has been stuck for [`DROP_AFTER`].
    pub(super) fn push(&self, batch: Batch) -> Pushed {
        let mut state = self.shared.state.lock();
        while state.queued_bytes >= CAPACITY {
            let mut time_left = DROP_AFTER;
            if let Some(writing) = &mut state.writing {
                time_left = DROP_AFTER.saturating_sub(clock::now() - writing.since);
                if time_left.is_zero() {
                    let has_dropped_others = std::mem::replace(&mut writing.has_dropped_others, true);
                    return if has_dropped_others { Pushed::Dropped } else { Pushed::FirstDropped };
                }
            }
            (state, _) = self.shared.has_room.wait_timeout(state, time_left).unwrap_or_else(PoisonError::into_inner);
        }
        self.send(&mut state, batch);
        Pushed::Queued
    }

    fn send(&self, state: &mut State, batch: Batch) {
        state.queued_bytes += batch.bytes.len();
        let _ = self.batches.send(batch);
    }
}

/// Observes a queue without keeping its thread alive.
pub(super) struct Progress(Arc<Shared>);

impl Progress {
    pub(super) fn has_backlog(&self) -> bool {
        let state = self.0.state.lock();
        state.queued_bytes > 0 || state.writing.is_some()
    }

    /// Whether [`Pushed::FirstDropped`] has been returned for the current write.
    pub(super) fn is_dropping(&self) -> bool {
        self.0.state.lock().writing.as_ref().is_some_and(|writing| writing.has_dropped_others)
    }

    pub(super) fn is_stuck(&self) -> bool {
        self.0.state.lock().writing.as_ref().is_some_and(|writing| clock::now() - writing.since >= DROP_AFTER)
    }
}

/// Whether stdout and stderr lead to the same pipe, terminal or file.
pub(super) fn are_streams_one_file() -> bool {
    let (Ok(out), Ok(error)) = (fstat(stdout()), fstat(stderr())) else { return false };
    (out.st_dev, out.st_ino) == (error.st_dev, error.st_ino)
}

fn write_batches(batches: Receiver<Batch>, shared: &Shared, report_loss: impl FnOnce(io::Error)) {
    // After `stty tostop`, the terminal suspends a background process that writes to it, unless SIGTTOU is blocked.
    let _ = SigSet::from(Signal::SIGTTOU).thread_block();
    let mut report_loss = Some(report_loss);
    for Batch { stream, bytes } in batches {
        let mut state = shared.state.lock();
        state.queued_bytes -= bytes.len();
        state.writing = Some(Writing::now());
        drop(state);
        // Waking one thread is enough, because writing its batch wakes the next.
        shared.has_room.notify_one();

        let written = match stream {
            Stream::Stdout => write_all(stdout().as_fd(), &bytes, shared),
            Stream::Stderr => write_all(stderr().as_fd(), &bytes, shared),
        };
        // Jobs keep running if our output is closed.
        if let Err(error) = written
            && let Some(report_loss) = report_loss.take()
        {
            report_loss(error);
        }
        shared.state.lock().writing = None;
    }
}

fn write_all(file: BorrowedFd<'_>, bytes: &[u8], shared: &Shared) -> io::Result<()> {
    for piece in bytes.chunks(WRITE_SIZE) {
        relay::write_all(file, piece)?;
        shared.state.lock().writing = Some(Writing::now());
    }
    Ok(())
}
