//! `--keep-output`: forwards the command's output and keeps its tail.

use std::fs::File;
use std::io::{self, ErrorKind, PipeReader, PipeWriter, Read, pipe, stderr, stdout};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, poll};
use rustix::io::ioctl_fionread;
use tenure::internals::Mutex;
use tenure::internals::job::Log;

use super::transcript::{Stream, Transcript};
use crate::shared::clock;
use crate::shared::process::child::Streams;
use crate::shared::process::relay;

/// How much output is kept for the job's history. The store may truncate it further.
const MAX_KEPT_BYTES: usize = 2_048;
/// How often a thread checks whether the command has ended.
const CHECK_MS: u8 = 50;
/// How long a slow reader of our own output may delay recording the result.
const MAX_WAIT_FOR_SLOW_READER: Duration = Duration::from_secs(2);

/// The threads that copy the command's stdout and stderr to ours.
pub(super) struct Tail {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    /// Only its thread keeps a pipe alive, so that the pipe closes when the thread ends.
    sources: Vec<Weak<Source>>,
}

#[derive(Default)]
struct Shared {
    /// The pipes are only read under this lock, so that their bytes keep their order.
    transcript: Mutex<Transcript>,
    has_command_ended: AtomicBool,
    write_error: OnceLock<io::Error>,
}

/// The pipe from the command's stdout or stderr.
struct Source {
    pipe: PipeReader,
    stream: Stream,
    /// The bytes that were in the pipe after the command had ended.
    rest: OnceLock<Vec<u8>>,
}

impl Tail {
    /// Starts the copying threads, and also returns the pipes that the command must write to.
    pub(super) fn start() -> io::Result<(Self, Streams)> {
        let our_stdout = File::from(stdout().as_fd().try_clone_to_owned()?);
        let our_stderr = File::from(stderr().as_fd().try_clone_to_owned()?);
        let is_one_file = is_same_file(&our_stdout, &our_stderr)?;

        let mut tail = Self { shared: Arc::default(), threads: Vec::new(), sources: Vec::new() };
        let stdout_pipe = tail.start_thread(Stream::Stdout, our_stdout)?;
        let stderr_pipe = if is_one_file {
            // After `2>&1`, both streams share one pipe, because two pipes would change the order of the lines.
            stdout_pipe.try_clone()?
        } else {
            tail.start_thread(Stream::Stderr, our_stderr)?
        };
        Ok((tail, Streams { stdout: Stdio::from(stdout_pipe), stderr: Stdio::from(stderr_pipe) }))
    }

    /// Starts a thread that copies from a new pipe to `destination`, and returns the pipe's write end.
    fn start_thread(&mut self, stream: Stream, destination: File) -> io::Result<PipeWriter> {
        let (reader, writer) = pipe()?;
        let source = Arc::new(Source { pipe: reader, stream, rest: OnceLock::new() });
        self.sources.push(Arc::downgrade(&source));

        let shared = self.shared.clone();
        let thread = thread::Builder::new().spawn(move || {
            // On error, exiting the thread is enough: that closes the pipe, so the command's next write fails.
            let _ = shared.copy(&source, destination);
        })?;
        self.threads.push(thread);
        Ok(writer)
    }

    /// Tells the threads that the command has ended, waits briefly for them to flush, and returns the output's tail.
    pub(super) async fn finish_and_get_text(&self) -> String {
        self.shared.has_command_ended.store(true, Ordering::SeqCst);
        clock::timeout(MAX_WAIT_FOR_SLOW_READER, self.until_passed_on()).await;

        // A thread may still be blocked on a slow reader, leaving the real end of the output in its pipe, so read that
        // here. `read_rest` saves those bytes, so the thread still forwards them.
        let mut transcript = self.shared.transcript.lock();
        // This copy is only for the history. The log is never reordered, because `--follow` counts its bytes.
        let mut reordered = transcript.clone();
        for source in self.sources.iter().filter_map(Weak::upgrade).filter(|source| source.rest.get().is_none()) {
            // A large stdout backlog could push the latest error message out of the tail, so move that message to the
            // end. We don't know which was written first anyway.
            let error_message = match source.stream {
                Stream::Stdout => reordered.take_stderr_at_end(),
                Stream::Stderr => Vec::new(),
            };
            reordered.add(source.read_rest(&mut transcript), source.stream);
            reordered.add(&error_message, Stream::Stderr);
        }
        reordered.text(MAX_KEPT_BYTES)
    }

    /// The current tail. The command's processes may still be writing.
    pub(super) fn text_so_far(&self) -> String {
        self.shared.transcript.lock().text(MAX_KEPT_BYTES)
    }

    pub(super) fn log_so_far(&self) -> Log {
        self.shared.transcript.lock().log()
    }

    /// Why some output was lost, such as a full disk. The command never saw this error.
    pub(super) fn write_error(&self) -> Option<&io::Error> {
        self.shared.write_error.get()
    }

    pub(super) fn is_passed_on(&self) -> bool {
        self.threads.iter().all(JoinHandle::is_finished)
    }

    /// Waits until all output is forwarded. Call this after [`finish_and_get_text`](Self::finish_and_get_text).
    pub(super) async fn until_passed_on(&self) {
        while !self.is_passed_on() {
            clock::sleep(Duration::from_millis(5)).await;
        }
    }
}

impl Shared {
    /// Copies the pipe to `destination`, keeping the tail, until the command ends or closes the pipe.
    ///
    /// Also returns if `destination` has no reader left. That closes the pipe, so the command's next write fails just
    /// as it would without us in between.
    fn copy(&self, source: &Source, destination: File) -> io::Result<()> {
        let mut buffer = vec![0; 65_536];
        loop {
            // The wait is brief, so that we notice the command's end.
            let ready_pipes = poll(&mut [PollFd::new(source.pipe.as_fd(), PollFlags::POLLIN)], CHECK_MS);

            // We read under the mutex, but release it before we write, because a write may block.
            let mut transcript = self.transcript.lock();
            if self.has_command_ended.load(Ordering::SeqCst) {
                // A background process may keep the pipe open forever, so leave anything more to a relay.
                let rest = source.read_rest(&mut transcript);
                drop(transcript);
                self.pass_on(rest, &destination)?;
                return relay::start_if_needed(&source.pipe, destination.into());
            }

            // Any other result is a timeout or an interruption.
            if ready_pipes == Ok(1) {
                let length = (&source.pipe).read(&mut buffer)?;
                if length == 0 {
                    return Ok(());
                }
                transcript.add(&buffer[..length], source.stream);
                drop(transcript);
                self.pass_on(&buffer[..length], &destination)?;
            }
        }
    }

    /// Writes all bytes to `destination`, failing only on a broken pipe. Any other error is saved in `write_error`, and
    /// the remaining bytes are dropped.
    fn pass_on(&self, bytes: &[u8], destination: &File) -> io::Result<()> {
        match relay::write_all(destination.as_fd(), bytes) {
            // Returning this error would close the command's pipe, killing it with SIGPIPE and hiding the real cause,
            // such as a full disk.
            Err(error) if error.kind() != ErrorKind::BrokenPipe => {
                let _ = self.write_error.set(error);
                Ok(())
            }
            written => written,
        }
    }
}

impl Source {
    /// Drains the pipe into `transcript` on the first call, and returns those bytes.
    fn read_rest(&self, transcript: &mut Transcript) -> &[u8] {
        self.rest.get_or_init(|| {
            // A background process may keep the pipe open, so only read what's in it now.
            let bytes_in_pipe = ioctl_fionread(&self.pipe).unwrap_or(0);
            let mut rest = Vec::new();
            let _ = (&self.pipe).take(bytes_in_pipe).read_to_end(&mut rest);
            transcript.add(&rest, self.stream);
            rest
        })
    }
}

fn is_same_file(one: &File, other: &File) -> io::Result<bool> {
    let one = one.metadata()?;
    let other = other.metadata()?;
    Ok(one.dev() == other.dev() && one.ino() == other.ino())
}
