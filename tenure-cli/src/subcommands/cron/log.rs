//! The output of `tenure cron`: its own messages, the start and the end of each run, and the lines of its jobs with their names.
//!
//! Threads do all the writing, so schedules and signals go on if nobody reads our output. A job that prints only waits for a short
//! time then: it holds its lock, so no other machine could run it either.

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

/// An attempt with the time of its start, or the error that has prevented it.
type Announced = Result<(Began, Instant), String>;

#[derive(Clone, Copy)]
pub(super) enum Stream {
    Stdout,
    Stderr,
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
    messages: Sender<String>,
    lines: SyncSender<(Stream, Vec<u8>)>,
    writing: Arc<Mutex<Option<Writing>>>,
}

/// The line of a job that is being written.
struct Writing {
    since: Instant,
    has_dropped_others: bool,
}

impl Log {
    pub(super) fn start(out: Output, is_quiet: bool) -> io::Result<Self> {
        let ((messages, of_messages), (lines, queue)) = (start_writer()?, sync_channel(QUEUE));
        let printer = Printer { out, is_quiet, messages, lines, writing: Arc::default() };
        let writing = printer.writing.clone();
        let of_lines = thread::Builder::new().spawn(move || write_lines(queue, &writing))?;
        Ok(Self { printer, writers: [of_messages, of_lines] })
    }

    /// Prints a message to stderr. `name` is the job that it is about.
    pub(super) fn say(&self, event: &str, name: Option<&str>, message: &str) {
        self.printer.say(event, name, message);
    }

    /// The same for an event with other fields.
    pub(super) fn report(&self, event: &Value, message: &str) {
        self.printer.report(event, message);
    }

    /// A pipe whose lines are printed with the job's name, until all processes have closed it.
    pub(super) fn pipe(&self, name: &str, stream: Stream) -> io::Result<PipeWriter> {
        let (reader, writer) = io::pipe()?;
        let (name, printer) = (name.to_owned(), self.printer.clone());
        thread::Builder::new().spawn(move || relay(BufReader::new(reader), &name, stream, &printer))?;
        Ok(writer)
    }

    /// The same for the stdout of a `tenure run`. If the run announces an attempt there, this logs the start and sends the
    /// announcement.
    pub(super) fn stdout_of_run(&self, name: &str) -> io::Result<(PipeWriter, oneshot::Receiver<Announced>)> {
        let ((reader, writer), (sender, receiver)) = (io::pipe()?, oneshot::channel());
        let (name, printer) = (name.to_owned(), self.printer.clone());
        thread::Builder::new().spawn(move || {
            let (mut reader, mut first) = (BufReader::new(reader), Vec::new());
            let _ = reader.by_ref().take(PIECE).read_until(b'\n', &mut first);
            match serde_json::from_slice(&first) {
                Ok(began) => {
                    printer.report_run(&name, began, json!({ "event": "run-started" }), "started");
                    let _ = sender.send(Ok((began, clock::now())));
                    first.clear();
                }
                Err(_) => {
                    _ = serde_json::from_slice(&first).map(|error| sender.send(Err(error))).map(|_| first.clear())
                }
            }
            relay(first.as_slice().chain(reader), &name, Stream::Stdout, &printer);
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
        let text = match status.success() {
            true => format!("succeeded after {}", duration::text(took)),
            false => format!("failed after {}: {}", duration::text(took), Ending::from(status)),
        };
        self.printer.report_run(name, began, event, &text);
    }

    pub(super) async fn finish(self) {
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
    fn say(&self, event: &str, name: Option<&str>, message: &str) {
        self.report(&json!({ "event": event, "name": name, "message": message }), message);
    }

    fn report(&self, event: &Value, message: &str) {
        let _ = self.messages.send(self.out.line(event, message));
    }

    /// Prints the start or the end of a run among the lines of the jobs. So these messages do not pile up if nobody reads them.
    fn report_run(&self, name: &str, began: Began, mut event: Value, text: &str) {
        if self.is_quiet {
            return;
        }
        let Began { slot, attempt, attempts, delay } = began;
        let time = clock::timestamp(clock::wall());
        let slot = slot_name(slot);
        let mut message = format!("{time} {name} {text} (slot {slot}, attempt {attempt} of {attempts})");
        let is_catch_up = attempt == 1 && delay > ON_TIME;
        if is_catch_up {
            message += &format!(" as a catch-up, {} late", duration::text(Duration::from_secs(delay.as_secs())));
        }
        event["time"] = json!(time);
        event["name"] = json!(name);
        event["slot"] = json!(slot);
        event["attempt"] = json!(attempt);
        event["attempts"] = json!(attempts);
        event["catch_up"] = json!(is_catch_up);
        event["message"] = json!(message);
        let line = (Stream::Stderr, (self.out.line(&event, &message) + "\n").into_bytes());
        if let Err(TrySendError::Full(line)) = self.lines.try_send(line) {
            // The caller keeps the schedules, so it must not wait.
            let printer = self.clone();
            let _ = thread::Builder::new().spawn(move || printer.print(line));
        }
    }

    /// Waits for room in the queue, unless our reader has stopped.
    fn print(&self, mut line: (Stream, Vec<u8>)) {
        while let Err(TrySendError::Full(unsent)) = self.lines.try_send(line) {
            if let Some(writing) = &mut *self.writing.lock()
                && clock::now() - writing.since >= DROP_AFTER
            {
                if !std::mem::replace(&mut writing.has_dropped_others, true) {
                    let message = "nobody reads our output, so the lines of jobs are dropped until it is read again";
                    self.say("output-dropped", None, message);
                }
                return;
            }
            line = unsent;
            thread::park_timeout(Duration::from_millis(1));
        }
    }
}

/// One thread writes to both streams, because they often lead to one pipe, where the long lines of two threads would mix.
fn write_lines(queue: Receiver<(Stream, Vec<u8>)>, writing: &Mutex<Option<Writing>>) {
    let set = |state| *writing.lock() = state;
    for (stream, line) in queue {
        set(Some(Writing { since: clock::now(), has_dropped_others: false }));
        // Jobs go on if our output is closed.
        let _ = match stream {
            Stream::Stdout => stdout().write_all(&line),
            Stream::Stderr => stderr().write_all(&line),
        };
        set(None);
    }
}

fn relay(mut pipe: impl BufRead, name: &str, stream: Stream, printer: &Printer) {
    let (prefix, mut piece) = (format!("{}: ", printable(name)), Vec::new());
    while pipe.by_ref().take(PIECE).read_until(b'\n', &mut piece).is_ok() && !piece.is_empty() {
        // A character must not be cut in two.
        let whole = match std::str::from_utf8(&piece) {
            Err(error) if error.error_len().is_none() && piece.len() as u64 >= PIECE => error.valid_up_to(),
            _ => piece.len(),
        };
        let text = piece[..whole].strip_suffix(b"\n").unwrap_or(&piece[..whole]);
        let mut line = if printer.out.json {
            let (stream, text) = (["stdout", "stderr"][stream as usize], String::from_utf8_lossy(text));
            output::json(&json!({ "event": "output", "name": name, "stream": stream, "text": text })).into_bytes()
        } else {
            [prefix.as_bytes(), text].concat()
        };
        line.push(b'\n');
        printer.print((stream, line));
        piece.drain(..whole);
    }
}
