//! Wakes an event loop's operations through a socket, so that tenure's thread never needs the GIL.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Wake, Waker};

use pyo3::intern;
use pyo3::prelude::*;
use tenure::internals::{Mutex, Process};

/// The event loop calls `deliver` whenever `fileno` is readable.
#[pyclass(frozen, module = "tenure._native")]
pub(crate) struct Mailbox {
    channel: Arc<Channel>,
    /// What each operation is waiting on: an asyncio future, or gevent's equivalent.
    signals: Mutex<HashMap<u64, Py<PyAny>>>,
    next_key: AtomicU64,
    process: Process,
}

/// The part that wakers share. It has no Python objects, because any thread may drop it.
struct Channel {
    woken: Mutex<Vec<u64>>,
    reader: UnixStream,
    writer: UnixStream,
}

#[pymethods]
impl Mailbox {
    #[new]
    fn new() -> PyResult<Self> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        Ok(Self {
            channel: Arc::new(Channel { woken: Mutex::default(), reader, writer }),
            signals: Mutex::default(),
            next_key: AtomicU64::new(0),
            process: Process::current(),
        })
    }

    fn fileno(&self) -> RawFd {
        self.channel.reader.as_raw_fd()
    }

    /// Whether the socket is shared with a parent process, whose wakeups this one must not read.
    #[getter]
    fn is_inherited(&self) -> bool {
        self.process.has_forked()
    }

    fn deliver(&self, py: Python<'_>) -> PyResult<()> {
        if self.is_inherited() {
            return Ok(());
        }

        // Read first, so that a key which is added after the `take` leaves a byte behind.
        let _ = (&self.channel.reader).read(&mut [0; 16]);
        let woken = std::mem::take(&mut *self.channel.woken.lock());
        let mut outcome = Ok(());
        for key in woken {
            let signal = self.signals.lock().remove(&key);
            if let Some(signal) = signal {
                // An error must not leave the remaining operations asleep.
                outcome = outcome.and(complete(signal.bind(py)));
            }
        }
        outcome
    }
}

fn complete(signal: &Bound<'_, PyAny>) -> PyResult<()> {
    let py = signal.py();
    if !signal.call_method0(intern!(py, "done"))?.is_truthy()? {
        signal.call_method1(intern!(py, "set_result"), (py.None(),))?;
    }
    Ok(())
}

/// One operation's place in a mailbox.
pub(crate) struct Subscription {
    mailbox: Py<Mailbox>,
    key: u64,
    waker: Waker,
}

impl Subscription {
    pub(crate) fn new(mailbox: &Bound<'_, PyAny>) -> PyResult<Self> {
        let mailbox = mailbox.cast::<Mailbox>()?.clone().unbind();
        let key = mailbox.get().next_key.fetch_add(1, Relaxed);
        let waker = Waker::from(Arc::new(Post { channel: mailbox.get().channel.clone(), key }));
        Ok(Self { mailbox, key, waker })
    }

    pub(crate) fn waker(&self) -> &Waker {
        &self.waker
    }

    /// The next wakeup completes `signal`. That includes one since the last poll, as the loop hasn't run in between.
    pub(crate) fn set_signal(&self, signal: &Bound<'_, PyAny>) {
        let earlier = self.mailbox.get().signals.lock().insert(self.key, signal.clone().unbind());
        // Dropping a Python object can run any code, so the mutex must be unlocked by now.
        drop(earlier);
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let signal = self.mailbox.get().signals.lock().remove(&self.key);
        drop(signal);
    }
}

struct Post {
    channel: Arc<Channel>,
    key: u64,
}

impl Wake for Post {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let is_first = {
            let mut woken = self.channel.woken.lock();
            woken.push(self.key);
            woken.len() == 1
        };
        if is_first {
            // A full socket is readable anyway.
            let _ = (&self.channel.writer).write(&[0]);
        }
    }
}
