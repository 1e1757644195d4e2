//! The daemon's output: its own messages, the start and end of each run, and job output prefixed with the job's name.
//!
//! All writes happen on threads, so scheduling and signal handling continue if whatever reads our stdout and stderr
//! stalls. A job that prints then blocks only briefly, after which its lines are dropped. If it blocked forever, it
//! would keep its lock and no other machine could run it either.

use std::io::{self, BufRead, BufReader, PipeWriter, Read};
use std::mem;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::oneshot;

pub(super) use self::queue::Stream;
use self::queue::{Batch, Progress, Pushed, Queue};
use crate::shared::attempt::{Began, slot_name};
use crate::shared::output::{self, Output, printable};
use crate::shared::supervisor::Ending;
use crate::shared::{clock, duration};

mod queue;

/// Longer lines are printed in pieces of this many bytes.
const PIECE: u64 = 64 << 10;
const READ_SIZE: usize = 16 << 10;
/// The maximum size of a batch of several lines. A pipe could interleave a larger write with another process's.
const BATCH_SIZE: usize = nix::libc::PIPE_BUF;
/// How long to wait for remaining output at shutdown. A background process can keep its pipe open forever.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(5);
/// A first attempt that starts more than this long after its slot is a catch-up.
const ON_TIME: Duration = Duration::from_secs(5);

/// The first line of a `tenure run`'s stdout, which is addressed to the daemon.
pub(super) enum Announcement {
    /// The run started an attempt. `at` is when we found out.
    Attempt { began: Began, at: Instant },
    /// The error that prevented the attempt.
    Error(String),
}

pub(super) struct Log {
    printer: Printer,
    /// These threads end when all clones of the printer are dropped.
    writers: Vec<JoinHandle<()>>,
}

#[derive(Clone)]
struct Printer {
    out: Output,
    /// Whether to leave out the starts and ends of runs.
    is_quiet: bool,
    /// Our own messages, which never wait for room.
    messages: Queue,
    /// Job output, and the start and end of each run.
    lines: Queue,
}

impl Log {
    pub(super) fn start(out: Output, is_quiet: bool) -> io::Result<Self> {
        // There's nowhere to report that stderr fails.
        let (messages, message_writer) = Queue::start(drop)?;
        let mut writers = vec![message_writer];
        // A stalled stdout must not hold up our messages, but two threads would splice their lines in one file.
        let lines = if queue::are_streams_one_file() {
            messages.clone()
        } else {
            let messages = messages.clone();
            let (lines, line_writer) = Queue::start(move |error| {
                let message = format!("job output is being lost, because it cannot be written: {error}");
                messages.push_beyond_capacity(message_batch(out, &plain_event("output-dropped", &message), &message));
            })?;
            writers.push(line_writer);
            lines
        };
        Ok(Self { printer: Printer { out, is_quiet, messages, lines }, writers })
    }

    /// Prints a message that isn't about a particular job to stderr. `event` is its name in the JSON output.
    pub(super) fn event(&self, event: &str, message: &str) {
        self.printer.event(event, message);
    }

    pub(super) fn job_event(&self, event: &str, name: &str, message: &str) {
        self.printer.report(&json!({ "event": event, "name": name, "message": message }), message);
    }

    pub(super) fn report(&self, event: &Value, message: &str) {
        self.printer.report(event, message);
    }

    /// Returns a pipe whose lines are printed with the job's name, until every writer has closed it.
    pub(super) fn pipe(&self, name: &str, stream: Stream) -> io::Result<PipeWriter> {
        let (reader, writer) = io::pipe()?;
        let name = name.to_owned();
        let printer = self.printer.clone();
        thread::Builder::new().spawn(move || relay(reader, &name, stream, &printer))?;
        Ok(writer)
    }

    /// Creates a pipe for the stdout of a `tenure run`, and a thread that prints its lines with the job's name.
    ///
    /// If the first line is an [`Announcement`], the thread sends it to the returned receiver instead of printing it,
    /// and logs the start of the attempt.
    pub(super) fn stdout_of_run(&self, name: &str) -> io::Result<(PipeWriter, oneshot::Receiver<Announcement>)> {
        let (reader, writer) = io::pipe()?;
        let (sender, receiver) = oneshot::channel();
        let name = name.to_owned();
        let printer = self.printer.clone();

        thread::Builder::new().spawn(move || {
            let mut reader = BufReader::new(reader);
            let mut first_line = Vec::new();
            // After an error, the line is empty or incomplete, so it won't parse as an announcement.
            let _ = reader.by_ref().take(PIECE).read_until(b'\n', &mut first_line);

            // A run announces its attempt as a JSON object, and an error as a JSON string.
            if let Ok(began) = serde_json::from_slice::<Began>(&first_line) {
                printer.report_run(&name, began, json!({ "event": "run-started" }), "started");
                let _ = sender.send(Announcement::Attempt { began, at: clock::now() });
                first_line.clear();
            } else if let Ok(error) = serde_json::from_slice::<String>(&first_line) {
                let _ = sender.send(Announcement::Error(error));
                first_line.clear();
            } else {
                // Tell the receiver right away that there's no announcement.
                drop(sender);
            }

            let output = Read::chain(first_line.as_slice(), reader);
            relay(output, &name, Stream::Stdout, &printer);
        })?;
        Ok((writer, receiver))
    }

    /// Logs the end of a `tenure run` that made an attempt.
    pub(super) fn run_ended(&self, name: &str, began: Began, status: ExitStatus, took: Duration) {
        let event = json!({
            "event": "run-ended",
            "failed": !status.success(),
            "exit_code": status.code(),
            "signal": status.signal(),
            "duration_ms": clock::ms(took),
        });
        let text = if status.success() {
            format!("succeeded after {}", duration::text(took))
        } else {
            format!("failed after {}: {}", duration::text(took), Ending::from(status))
        };
        self.printer.report_run(name, began, event, &text);
    }

    /// Waits until all job output so far has been written, unless nobody is reading it.
    pub(super) async fn until_reader_has_caught_up(&self) {
        let progress = self.printer.lines.progress();
        while progress.has_backlog() && !progress.is_stuck() {
            clock::sleep(POLL).await;
        }
    }

    /// Waits a short time for the last lines to be written, and says so if they aren't.
    pub(super) async fn finish(self) {
        let Printer { out, messages, lines, .. } = self.printer;
        let progress_of_lines = lines.progress();
        // The writer threads end when they have written everything and no queue is left.
        drop((messages, lines));
        let are_all_written = until_finished(&self.writers, FLUSH_TIMEOUT).await;
        if !are_all_written {
            report_unwritten_output(&progress_of_lines, out).await;
        }
    }
}

async fn until_finished(threads: &[JoinHandle<()>], limit: Duration) -> bool {
    let finished = async {
        while !threads.iter().all(JoinHandle::is_finished) {
            clock::sleep(POLL).await;
        }
    };
    clock::timeout(limit, finished).await.is_some()
}

async fn report_unwritten_output(progress: &Progress, out: Output) {
    // In the same file, the message would end up within a line, if anywhere.
    if !progress.has_backlog() || progress.is_dropping() || queue::are_streams_one_file() {
        return;
    }
    let message =
        "the last job output is lost, because it wasn't read in time. If its reader is just slow, raise --grace";
    // stderr may be stalled too.
    let report = move || out.report(&plain_event("output-dropped", message), message);
    if let Ok(thread) = thread::Builder::new().spawn(report) {
        until_finished(&[thread], FLUSH_TIMEOUT).await;
    }
}

/// An event that isn't about a particular job.
fn plain_event(event: &str, message: &str) -> Value {
    json!({ "event": event, "name": null, "message": message })
}

fn message_batch(out: Output, event: &Value, message: &str) -> Batch {
    Batch { stream: Stream::Stderr, bytes: (out.line(event, message) + "\n").into_bytes() }
}

impl Printer {
    fn event(&self, event: &str, message: &str) {
        self.report(&plain_event(event, message), message);
    }

    fn report(&self, event: &Value, message: &str) {
        self.messages.push_beyond_capacity(message_batch(self.out, event, message));
    }

    /// Logs the start or the end of a run.
    ///
    /// This uses the bounded queue for job output, so that these messages don't pile up if nobody is reading.
    fn report_run(&self, name: &str, began: Began, mut event: Value, text: &str) {
        if self.is_quiet {
            return;
        }

        let Began { slot, attempt, attempts, delay, is_rerun } = began;
        let time = clock::timestamp(clock::wall());
        let slot = slot_name(slot);
        let mut message = format!("{time} {name} {text} (slot {slot}, attempt {attempt} of {attempts})");
        // Later attempts are always late, so they do not count.
        let is_catch_up = attempt == 1 && delay > ON_TIME && !is_rerun;
        if is_rerun {
            message += " as a rerun";
        }
        if is_catch_up {
            let whole_seconds = Duration::from_secs(delay.as_secs());
            message += &format!(" as a catch-up, {} late", duration::text(whole_seconds));
        }

        event["time"] = json!(time);
        event["name"] = json!(name);
        event["slot"] = json!(slot);
        event["attempt"] = json!(attempt);
        event["attempts"] = json!(attempts);
        event["catch_up"] = json!(is_catch_up);
        event["message"] = json!(message);

        if let Err(batch) = self.lines.try_push(message_batch(self.out, &event, &message)) {
            // The caller may be the scheduling thread, which must not block, so wait on a new one.
            let printer = self.clone();
            let _ = thread::Builder::new().spawn(move || printer.print(batch));
        }
    }

    /// Blocks while the queue is full, unless nobody is reading our output.
    fn print(&self, batch: Batch) {
        if self.lines.push(batch) == Pushed::FirstDropped {
            let message = "nothing is reading tenure's output, so job output is dropped until reading resumes";
            self.event("output-dropped", message);
        }
    }
}

/// A line of a job's output, with `--json`.
#[derive(Serialize)]
struct OutputEvent<'a> {
    event: &'static str,
    name: &'a str,
    stream: &'static str,
    text: &'a str,
}

/// Prints each line from the `pipe` with the job's name, until the pipe is closed.
fn relay(pipe: impl Read, name: &str, stream: Stream, printer: &Printer) {
    let mut pipe = BufReader::with_capacity(READ_SIZE, pipe);
    let prefix = format!("{}: ", printable(name));
    let mut piece = Vec::new();
    let mut batch = Vec::new();
    loop {
        // Don't hold any lines back while we wait for the job to write more.
        if !batch.is_empty() && !pipe.buffer().contains(&b'\n') {
            printer.print(Batch { stream, bytes: mem::take(&mut batch) });
        }

        let read = pipe.by_ref().take(PIECE).read_until(b'\n', &mut piece);
        if read.is_err() || piece.is_empty() {
            return;
        }

        let length = length_without_cut_character(&piece);
        let text = &piece[..length];
        let text = text.strip_suffix(b"\n").unwrap_or(text);
        let line_start = batch.len();
        if printer.out.json {
            let text = &String::from_utf8_lossy(text);
            let event = OutputEvent { event: "output", name, stream: stream.name(), text };
            batch.extend_from_slice(output::json(&event).as_bytes());
        } else {
            batch.extend_from_slice(prefix.as_bytes());
            batch.extend_from_slice(text);
        }
        batch.push(b'\n');

        if batch.len() > BATCH_SIZE && line_start > 0 {
            let line = batch.split_off(line_start);
            printer.print(Batch { stream, bytes: mem::replace(&mut batch, line) });
        }

        // The leading bytes of a split character carry over to the next piece.
        piece.drain(..length);
    }
}

/// The piece's length, excluding a trailing character that the [`PIECE`] limit split in two.
fn length_without_cut_character(piece: &[u8]) -> usize {
    if (piece.len() as u64) < PIECE {
        return piece.len();
    }

    let Err(error) = std::str::from_utf8(piece) else { return piece.len() };
    let ends_within_character = error.error_len().is_none();
    if ends_within_character { error.valid_up_to() } else { piece.len() }
}
