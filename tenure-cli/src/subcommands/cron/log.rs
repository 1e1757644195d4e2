//! The output of `tenure cron`: its own messages, the start and the end of each run, and the lines of its jobs with
//! their names.
//!
//! Threads do all the writing, so schedules and signals go on if our reader, the process that reads our stdout and
//! stderr, stops. A job that prints then waits only for a short time, after which its lines are dropped. A job that
//! waited for ever would hold its lock, so that no other machine could run it either.

use std::io::{self, BufRead, BufReader, PipeWriter, Read, Write, stderr, stdout};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, SyncSender, TrySendError, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::sync::oneshot;

use tenure::internals::Mutex;

use crate::shared::attempt::{Began, slot_name};
use crate::shared::locking::report::start_writer;
use crate::shared::output::{self, Output, printable};
use crate::shared::supervisor::Ending;
use crate::shared::{clock, duration};

/// A longer line is printed in pieces of this size, in bytes.
const PIECE: u64 = 64 << 10;
/// The number of lines of jobs that can wait for our reader.
const QUEUE: usize = 256;
/// If our reader takes no line for this long, lines that do not fit into the queue are dropped.
const DROP_AFTER: Duration = Duration::from_secs(10);
/// How long the last lines may take at the end. A process in the background can keep its pipe open for ever.
const LAST_LINES: Duration = Duration::from_secs(2);
/// A first attempt that begins later than this after its slot is a catch-up.
const ON_TIME: Duration = Duration::from_secs(5);

/// The first line on the stdout of a `tenure run`, which is for us.
pub(super) enum Announcement {
    /// The run has begun an attempt, and we have learnt of it `at` that moment.
    Attempt { began: Began, at: Instant },
    /// This error has prevented the attempt.
    Error(String),
}

#[derive(Clone, Copy)]
pub(super) enum Stream {
    Stdout,
    Stderr,
}

impl Stream {
    fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

/// A line for one of our own streams, with its line end.
struct Line {
    stream: Stream,
    bytes: Vec<u8>,
}

pub(super) struct Log {
    printer: Printer,
    /// These threads end when all clones of the printer are dropped.
    writers: [JoinHandle<()>; 2],
}

#[derive(Clone)]
struct Printer {
    out: Output,
    /// Whether to leave out the starts and ends of runs.
    is_quiet: bool,
    /// Our own messages. This queue has no limit.
    messages: Sender<String>,
    /// The lines of jobs, and the starts and ends of runs. This queue holds [`QUEUE`] lines.
    lines: SyncSender<Line>,
    writing: Arc<Mutex<Option<Writing>>>,
}

/// The line of a job that is being written.
struct Writing {
    since: Instant,
    has_dropped_others: bool,
}

impl Log {
    pub(super) fn start(out: Output, is_quiet: bool) -> io::Result<Self> {
        let (messages, message_writer) = start_writer()?;
        let (lines, queue) = sync_channel(QUEUE);
        let printer = Printer { out, is_quiet, messages, lines, writing: Arc::default() };
        let writing = printer.writing.clone();
        let line_writer = thread::Builder::new().spawn(move || write_lines(queue, &writing))?;
        Ok(Self { printer, writers: [message_writer, line_writer] })
    }

    /// Prints a message to stderr that is about no single job. `event` is the word that names the message in the JSON
    /// output.
    pub(super) fn event(&self, event: &str, message: &str) {
        self.printer.event(event, message);
    }

    /// The same for a message about the job `name`.
    pub(super) fn job_event(&self, event: &str, name: &str, message: &str) {
        self.printer.report(&json!({ "event": event, "name": name, "message": message }), message);
    }

    /// The same for an event with other fields.
    pub(super) fn report(&self, event: &Value, message: &str) {
        self.printer.report(event, message);
    }

    /// A pipe whose lines are printed with the job's name, until all processes have closed it.
    pub(super) fn pipe(&self, name: &str, stream: Stream) -> io::Result<PipeWriter> {
        let (reader, writer) = io::pipe()?;
        let name = name.to_owned();
        let printer = self.printer.clone();
        thread::Builder::new().spawn(move || relay(BufReader::new(reader), &name, stream, &printer))?;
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
            // After an error, the line is empty or incomplete, and counts as no announcement.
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
                // This tells the receiver at once that no announcement will come.
                drop(sender);
            }

            let output = Read::chain(first_line.as_slice(), reader);
            relay(output, &name, Stream::Stdout, &printer);
        })?;
        Ok((writer, receiver))
    }

    /// Logs the end of a `tenure run` that has made an attempt.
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

    /// Waits a short time for the last lines to be written.
    pub(super) async fn finish(self) {
        // The writer threads end when they have written everything and no printer is left.
        drop(self.printer);
        let written = async {
            while !self.writers.iter().all(JoinHandle::is_finished) {
                clock::sleep(Duration::from_millis(5)).await;
            }
        };
        clock::timeout(LAST_LINES, written).await;
    }
}

impl Printer {
    fn event(&self, event: &str, message: &str) {
        self.report(&json!({ "event": event, "name": null, "message": message }), message);
    }

    fn report(&self, event: &Value, message: &str) {
        let _ = self.messages.send(self.out.line(event, message));
    }

    /// Logs the start or the end of a run.
    ///
    /// The message goes into the limited queue for the lines of jobs, so that such messages do not pile up if nobody
    /// reads our output.
    fn report_run(&self, name: &str, began: Began, mut event: Value, text: &str) {
        if self.is_quiet {
            return;
        }

        let Began { slot, attempt, attempts, delay } = began;
        let time = clock::timestamp(clock::wall());
        let slot = slot_name(slot);
        let mut message = format!("{time} {name} {text} (slot {slot}, attempt {attempt} of {attempts})");
        // Later attempts are always late, so they do not count.
        let is_catch_up = attempt == 1 && delay > ON_TIME;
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

        let bytes = (self.out.line(&event, &message) + "\n").into_bytes();
        let line = Line { stream: Stream::Stderr, bytes };
        if let Err(TrySendError::Full(line)) = self.lines.try_send(line) {
            // The caller may be the thread that runs all schedules, which must not block. So a new thread waits for
            // room in the queue.
            let printer = self.clone();
            let _ = thread::Builder::new().spawn(move || printer.print(line));
        }
    }

    /// Queues the line, and waits for room if the queue is full. It drops the line if the writer thread has been stuck
    /// for [`DROP_AFTER`].
    fn print(&self, mut line: Line) {
        while let Err(TrySendError::Full(unsent)) = self.lines.try_send(line) {
            // If one write takes so long, nobody reads our output.
            if let Some(writing) = &mut *self.writing.lock()
                && clock::now() - writing.since >= DROP_AFTER
            {
                // We say so only once for each write that is stuck.
                if !writing.has_dropped_others {
                    writing.has_dropped_others = true;
                    let message = "nobody reads our output, so the lines of jobs are dropped until it is read again";
                    self.event("output-dropped", message);
                }
                return;
            }

            line = unsent;
            // The project's lints forbid `thread::sleep`. Nobody unparks us.
            thread::park_timeout(Duration::from_millis(1));
        }
    }
}

/// Writes the queued lines. During each write, `writing` has the time at which that write began, so other threads can
/// see if it is stuck.
///
/// One thread writes to both streams, because they often lead to one pipe, where the long lines of two threads would
/// mix.
fn write_lines(queue: Receiver<Line>, writing: &Mutex<Option<Writing>>) {
    for Line { stream, bytes } in queue {
        let since = clock::now();
        *writing.lock() = Some(Writing { since, has_dropped_others: false });
        // Jobs go on if our output is closed.
        let _ = match stream {
            Stream::Stdout => stdout().write_all(&bytes),
            Stream::Stderr => stderr().write_all(&bytes),
        };
        *writing.lock() = None;
    }
}

/// Prints each line from the `pipe` with the job's name, until the pipe is closed.
fn relay(mut pipe: impl BufRead, name: &str, stream: Stream, printer: &Printer) {
    let prefix = format!("{}: ", printable(name));
    let mut piece = Vec::new();
    loop {
        let read = pipe.by_ref().take(PIECE).read_until(b'\n', &mut piece);
        if read.is_err() || piece.is_empty() {
            return;
        }

        let length = length_without_cut_character(&piece);
        let text = &piece[..length];
        let text = text.strip_suffix(b"\n").unwrap_or(text);
        let mut bytes = if printer.out.json {
            let text = String::from_utf8_lossy(text);
            let event = json!({ "event": "output", "name": name, "stream": stream.name(), "text": text });
            output::json(&event).into_bytes()
        } else {
            [prefix.as_bytes(), text].concat()
        };
        bytes.push(b'\n');
        printer.print(Line { stream, bytes });

        // The first bytes of a cut character stay, and begin the next piece.
        piece.drain(..length);
    }
}

/// The length of the piece, without the first bytes of a character that the limit of [`PIECE`] has cut in two.
fn length_without_cut_character(piece: &[u8]) -> usize {
    let Err(error) = std::str::from_utf8(piece) else { return piece.len() };
    let ends_within_character = error.error_len().is_none();
    let is_full = piece.len() as u64 >= PIECE;
    if ends_within_character && is_full { error.valid_up_to() } else { piece.len() }
}
