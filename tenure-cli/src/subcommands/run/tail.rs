//! `--keep-output`: passes the command's output on, and keeps its end.

use std::fs::File;
use std::io::{self, ErrorKind, PipeReader, Read, Write, pipe, stderr, stdout};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, poll};
use rustix::io::ioctl_fionread;

use tenure::internals::{Mutex, MutexGuard};

use crate::shared::clock;

/// So many bytes are kept here. The store takes fewer.
const KEPT: usize = 2_048;
/// How often a thread checks whether the command has ended, in milliseconds.
const CHECK_MS: u8 = 50;
/// How long the record of a result waits for a reader of our own output that is slow.
const SLOW_READER: Duration = Duration::from_secs(2);

/// The threads that copy the command's stdout and stderr to ours.
pub(super) struct Tail {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    /// Each pipe closes when its thread ends.
    sources: Vec<Weak<Source>>,
}

#[derive(Default)]
struct Shared {
    /// The pipes are only read under this lock, so that their bytes keep their order.
    end: Mutex<End>,
    has_command_ended: AtomicBool,
    write_error: OnceLock<io::Error>,
}

/// The pipe from the command's stdout or stderr.
struct Source {
    pipe: PipeReader,
    is_stderr: bool,
    /// The bytes that were in the pipe after the command had ended.
    rest: OnceLock<Vec<u8>>,
}

/// The last bytes of the output.
#[derive(Default)]
struct End {
    bytes: Vec<u8>,
    /// So many of the last bytes are from stderr.
    errors: usize,
}

impl Tail {
    /// Also returns the command's stdout and stderr.
    pub(super) fn start() -> io::Result<(Self, [Stdio; 2])> {
        let (shared, mut threads, mut sources) = (Arc::new(Shared::default()), Vec::new(), Vec::new());
        let mut pipe_to = |to: File, is_stderr| {
            let ((pipe, theirs), shared) = (pipe()?, shared.clone());
            let from = Arc::new(Source { pipe, is_stderr, rest: OnceLock::new() });
            sources.push(Arc::downgrade(&from));
            threads.push(thread::Builder::new().spawn(move || _ = shared.copy(&from, to))?);
            io::Result::Ok(theirs)
        };
        let (out, err) = (stdout().as_fd().try_clone_to_owned()?.into(), stderr().as_fd().try_clone_to_owned()?.into());
        let id = |file: &File| file.metadata().map(|file| (file.dev(), file.ino()));
        let is_one_file = id(&out)? == id(&err)?;
        let out = pipe_to(out, false)?;
        // After `2>&1`, two pipes would change the order of the lines.
        let err = if is_one_file { out.try_clone()? } else { pipe_to(err, true)? };
        Ok((Self { shared, threads, sources }, [out.into(), err.into()]))
    }

    /// The end of the output. Call it after the command has ended.
    pub(super) async fn text(&self) -> String {
        self.shared.has_command_ended.store(true, Ordering::SeqCst);
        clock::timeout(SLOW_READER, self.passed_on()).await;
        // A thread that still waits for our reader has left the true end in its pipe.
        let mut end = self.shared.end();
        for source in self.sources.iter().filter_map(Weak::upgrade) {
            // The order is unknown now, and a backlog of stdout must not displace the latest error message.
            let errors = if source.is_stderr { Vec::new() } else { end.take_errors() };
            source.read_rest(&mut end);
            end.push(&errors, true);
        }
        String::from_utf8_lossy(&end.bytes).into_owned()
    }

    /// Why some output was lost, as on a full disk. The command has not seen that error.
    pub(super) fn write_error(&self) -> Option<&io::Error> {
        self.shared.write_error.get()
    }

    /// Whether all output of the command is passed on.
    pub(super) fn is_passed_on(&self) -> bool {
        self.threads.iter().all(JoinHandle::is_finished)
    }

    /// Waits until all output is passed on. Call it after [`text`](Self::text).
    pub(super) async fn passed_on(&self) {
        while !self.is_passed_on() {
            clock::sleep(Duration::from_millis(5)).await;
        }
    }
}

impl Shared {
    /// If our own output is closed, it closes the pipe, so that the command notices that as it would without us.
    fn copy(&self, from: &Source, mut to: File) -> io::Result<()> {
        let mut buffer = vec![0; 65_536];
        loop {
            let is_ready = poll(&mut [PollFd::new(from.pipe.as_fd(), PollFlags::POLLIN)], CHECK_MS) == Ok(1);
            let mut end = self.end();
            if self.has_command_ended.load(Ordering::SeqCst) {
                let rest = from.read_rest(&mut end);
                drop(end);
                return self.pass_on(rest, &mut to);
            }
            if is_ready {
                let length @ 1.. = (&from.pipe).read(&mut buffer)? else { return Ok(()) };
                end.push(&buffer[..length], from.is_stderr);
                drop(end);
                self.pass_on(&buffer[..length], &mut to)?;
            }
        }
    }

    fn end(&self) -> MutexGuard<'_, End> {
        self.end.lock()
    }

    fn pass_on(&self, mut bytes: &[u8], to: &mut File) -> io::Result<()> {
        while !bytes.is_empty() {
            match to.write(bytes) {
                Ok(length) => bytes = &bytes[length..],
                // Our parent may have made our output non-blocking.
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    let _ = poll(&mut [PollFd::new(to.as_fd(), PollFlags::POLLOUT)], CHECK_MS);
                }
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Err(error),
                // Closing the pipe would kill the command with SIGPIPE, and hide the cause.
                Err(error) => {
                    let _ = self.write_error.set(error);
                    break;
                }
            }
        }
        Ok(())
    }
}

impl Source {
    /// Empties the pipe into `end`, at the first call only, and returns those bytes.
    fn read_rest(&self, end: &mut End) -> &[u8] {
        self.rest.get_or_init(|| {
            // A process in the background may keep the pipe open, so only the bytes that are in it now count.
            let mut rest = Vec::new();
            let _ = (&self.pipe).take(ioctl_fionread(&self.pipe).unwrap_or(0)).read_to_end(&mut rest);
            end.push(&rest, self.is_stderr);
            rest
        })
    }
}

impl End {
    fn push(&mut self, bytes: &[u8], is_stderr: bool) {
        self.bytes.extend(&bytes[bytes.len().saturating_sub(KEPT)..]);
        self.bytes.drain(..self.bytes.len().saturating_sub(KEPT));
        self.errors = if is_stderr { (self.errors + bytes.len()).min(KEPT) } else { 0 };
    }

    fn take_errors(&mut self) -> Vec<u8> {
        self.bytes.split_off(self.bytes.len() - std::mem::take(&mut self.errors))
    }
}
