//! `tenure jobs logs`.

use std::io::{ErrorKind, IsTerminal, Write, stdout};
use std::time::Duration;

use clap::Args;
use serde_json::json;
use tenure::Client;
use tenure::internals::job::{Log, MAX_LOG, has_logs, read_log};
use tenure::job::{History, RunInfo, RunResult};

use super::no_such_job;
use crate::shared::clock;
use crate::shared::exit::{Failure, Result};
use crate::shared::identity::Program;
use crate::shared::output::{Output, incomplete_colour_len, printable_lines};
use crate::shared::view::job::{LogJson, NO_OUTPUT_HINT, RunJson};

const POLL: Duration = Duration::from_secs(1);
/// An attempt stores its final output after its result, so we poll this many more times for it.
const POLLS_AFTER_END: u32 = 3;
const CLEAR_LINE: &[u8] = b"\r\x1b[K";

/// Print the tail of the latest attempt's output, even while it's running; needs --keep-output=all
///
/// Only `tenure run` and `tenure cron` store output. A job inside a program has none.
///
/// On a terminal, colour codes are hidden and other control characters are escaped. Into a pipe or a file, the stored
/// bytes are written unchanged. A line of text that was redrawn, such as a progress bar, is stored in its last state.
/// Lines from stdout and stderr may be out of order, unless the job's command merges them with 2>&1.
#[derive(Debug, Args)]
pub(super) struct Logs {
    /// The job's name
    name: String,

    /// Keep printing new output until the attempt ends
    #[arg(short, long, conflicts_with_all = ["finished", "failed"])]
    follow: bool,

    /// Show the latest attempt that has ended
    #[arg(long, conflicts_with = "failed")]
    finished: bool,

    /// Show the latest attempt that failed or was interrupted
    #[arg(long)]
    failed: bool,
}

impl Logs {
    fn choose(&self, history: History) -> Option<RunInfo> {
        if self.failed {
            return history.last_failure;
        }
        history.runs.into_iter().find(|run| !self.finished || run.result != RunResult::Running)
    }

    fn nothing_chosen(&self) -> String {
        let what = match (self.failed, self.finished) {
            (true, _) => "has no failed attempt",
            (_, true) => "has no finished attempt",
            _ => "has not run yet",
        };
        format!("the job {} {what}", self.name)
    }
}

pub(super) async fn logs(client: &Client, options: &Logs, out: Output) -> Result<()> {
    let name = options.name.as_str();
    if options.follow && out.json {
        return Err(Failure::usage("--follow prints text: use it without --json"));
    }

    let Some(history) = client.job(name).history().await? else { return Err(no_such_job(client, name).await) };
    let Some(run) = options.choose(history) else {
        out.say(&options.nothing_chosen());
        return if out.json { out.print_json_or_text(&json!({ "run": null, "log": null }), "") } else { Ok(()) };
    };

    let mut shown = Shown { log: read_log(client, name, &run).await?, run };
    if out.json {
        let json = json!({ "run": RunJson::from(&shown.run), "log": shown.log.as_ref().map(LogJson::from) });
        return out.print_json_or_text(&json, "");
    }

    let setup = match shown.log {
        Some(_) => Setup::HasOption,
        // This only improves a hint, so it must not fail the command.
        None => Setup::read(client, name, &shown.run).await.unwrap_or(Setup::Unknown),
    };
    out.say(&describe(&shown.run));
    let mut printer = Printer::new(out, IfUnread::Exit);
    if options.follow && shown.run.result == RunResult::Running {
        if shown.log.is_none() {
            printer.say(&format!("following the attempt; {}", setup.why_no_output(&shown.run)))?;
        }
        follow(client, name, &mut shown, &mut printer).await?;
        printer.print_rest(shown.log.as_ref())?;
        printer.say(&describe(&shown.run))?;
    } else {
        printer.print_rest(shown.log.as_ref())?;
    }
    explain_missing_output(&shown, setup, &mut printer)?;
    printer.end_line()
}

/// Prints the attempt's output until it ends. Returns immediately if the job doesn't store its output.
pub(super) async fn follow_output(client: &Client, name: &str, run: RunInfo, out: Output) -> Result<()> {
    if !has_logs(client, name).await? {
        return Ok(());
    }

    let mut shown = Shown { run, log: None };
    let mut printer = Printer::new(out, IfUnread::Fail);
    follow(client, name, &mut shown, &mut printer).await?;
    printer.print_rest(shown.log.as_ref())?;
    printer.end_line()
}

/// An attempt and its output, as we last read them.
struct Shown {
    run: RunInfo,
    log: Option<Log>,
}

/// What the store reveals about whether an attempt stores its output.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    /// The job uses `--keep-output=all`, or once did.
    HasOption,
    LacksOption,
    /// A program ran the attempt through the library.
    Library,
    /// There's no record of what ran the attempt, for example after a crash.
    Unknown,
}

impl Setup {
    async fn read(client: &Client, name: &str, run: &RunInfo) -> tenure::Result<Self> {
        // Only the CLI records an exit code, and names a program in its lock.
        let is_from_cli = match run.result {
            RunResult::Succeeded | RunResult::Failed => Some(run.exit_code.is_some()),
            RunResult::Running => {
                let holders = client.info(name).await?.holders;
                let holder = holders.iter().find(|holder| holder.fence == Some(run.fence));
                holder.map(|holder| Program::of(holder).program.is_some())
            }
            _ => None,
        };
        Ok(match is_from_cli {
            Some(false) => Self::Library,
            _ if has_logs(client, name).await? => Self::HasOption,
            Some(true) => Self::LacksOption,
            None => Self::Unknown,
        })
    }

    fn why_no_output(self, run: &RunInfo) -> &'static str {
        match self {
            Self::HasOption if run.result == RunResult::Running => {
                "no output is stored for this attempt yet. The first write comes after 5s"
            }
            Self::HasOption => {
                "no output is stored for this attempt. It may have died before its first write, or its output was \
                 deleted, refused by the store or not kept by its machine"
            }
            Self::LacksOption => "no output is stored for this attempt. That needs --keep-output=all on its machine",
            Self::Library => {
                "this attempt is part of a program, whose output tenure doesn't store. See that program's logs"
            }
            Self::Unknown => {
                "no output is stored for this attempt. `tenure jobs logs --help` says which jobs store any"
            }
        }
    }
}

/// Prints new output until the attempt ends, waiting out any store outage.
async fn follow(client: &Client, name: &str, shown: &mut Shown, printer: &mut Printer) -> Result<()> {
    let mut polls_after_end = 0;
    let mut is_in_outage = false;
    while polls_after_end < POLLS_AFTER_END {
        printer.print_whole_characters(shown.log.as_ref())?;
        clock::sleep(POLL).await;
        match read_again(client, name, &shown.run).await {
            Ok(Some(Shown { run, log })) => *shown = Shown { run, log: log.or(shown.log.take()) },
            Ok(None) => {
                return Err(Failure::usage("the store no longer has this attempt: the job may have been forgotten"));
            }
            Err(error) if error.is_transient() => {
                if !is_in_outage {
                    printer.say(&format!("waiting for the store: {error}"))?;
                }
                is_in_outage = true;
                continue;
            }
            Err(error) => return Err(error.into()),
        }

        is_in_outage = false;
        if shown.log.as_ref().is_some_and(|log| log.is_final) {
            break;
        }
        if shown.run.result != RunResult::Running {
            polls_after_end += 1;
        }
    }
    Ok(())
}

/// Returns `None` if the job's history no longer has the attempt.
async fn read_again(client: &Client, name: &str, earlier: &RunInfo) -> tenure::Result<Option<Shown>> {
    let Some(run) = read_run_again(client, name, earlier).await? else { return Ok(None) };
    Ok(Some(Shown { log: read_log(client, name, &run).await?, run }))
}

/// Like [`read_again`], without the output.
pub(super) async fn read_run_again(client: &Client, name: &str, earlier: &RunInfo) -> tenure::Result<Option<RunInfo>> {
    let job = client.job(name);
    let is_same = |run: &RunInfo| run.fence == earlier.fence;
    let latest = job.info().await?.and_then(|info| info.last_run);
    // Only the history has the short tail of a failure.
    let mut run = latest.filter(|run| is_same(run) && run.cause().is_none());
    if run.is_none() {
        run = job.history().await?.and_then(|history| history.runs.into_iter().find(is_same));
    }
    Ok(run)
}

/// Says why the output is empty or incomplete, if it is. Falls back on the short tail from the job's history.
fn explain_missing_output(Shown { run, log }: &Shown, setup: Setup, printer: &mut Printer) -> Result<()> {
    let is_running = run.result == RunResult::Running;
    match (log, run.output.as_deref()) {
        (Some(Log { printed: 0, .. }), _) | (None, Some("")) => {
            printer.say(&format!("it has printed no output. {NO_OUTPUT_HINT}"))
        }
        (Some(log), _) if !log.is_final && !is_running => printer.say("it may have printed more than it stored"),
        (Some(_), _) => Ok(()),
        (None, Some(short_tail)) => {
            let advice = if setup == Setup::LacksOption { "; --keep-output=all stores more" } else { "" };
            printer.say(&format!("only a short tail of its output is stored{advice}"))?;
            printer.write(short_tail.as_bytes())
        }
        (None, None) => printer.say(setup.why_no_output(run)),
    }
}

fn describe(run: &RunInfo) -> String {
    let cause = run.cause().map(|cause| format!(": {cause}")).unwrap_or_default();
    let started = clock::timestamp(run.started);
    format!("attempt {} on {}, started at {started}: {}{cause}", run.attempt, run.host, run.result.as_str())
}

/// Writes each byte of an attempt's output to stdout once, and our own remarks to stderr. A line that the attempt
/// redraws is written again.
struct Printer {
    out: Output,
    is_terminal: bool,
    if_unread: IfUnread,
    /// How many bytes of the output we have printed or skipped.
    position: u64,
    /// The bytes before `position` that the attempt may still redraw.
    last_line: Vec<u8>,
    /// Whether the terminal's cursor is in the middle of a line.
    is_in_line: bool,
}

/// What to do when stdout is closed, as in `tenure jobs logs NAME | head`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfUnread {
    Exit,
    Fail,
}

impl Printer {
    fn new(out: Output, if_unread: IfUnread) -> Self {
        let is_terminal = stdout().is_terminal();
        Self { out, is_terminal, if_unread, position: 0, last_line: Vec::new(), is_in_line: false }
    }

    fn print_rest(&mut self, log: Option<&Log>) -> Result<()> {
        let new = self.skip_to_new(log)?;
        self.write(new)
    }

    /// Holds back an incomplete character or colour code at the end, because its other bytes may still come.
    fn print_whole_characters(&mut self, log: Option<&Log>) -> Result<()> {
        let new = self.skip_to_new(log)?;
        let character = new.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len());
        let incomplete = if self.is_terminal { character.max(incomplete_colour_len(new)) } else { character };
        self.write(&new[..new.len() - incomplete])
    }

    /// Returns the bytes that we haven't printed yet, and reports those that the log no longer has.
    fn skip_to_new<'a>(&mut self, log: Option<&'a Log>) -> Result<&'a [u8]> {
        let Some(log) = log else { return Ok(&[]) };
        let start = log.printed - log.tail.len() as u64;
        if self.has_redrawn_last_line(&log.tail, start) {
            self.write_to_stdout(if self.is_terminal { CLEAR_LINE } else { b"\r" })?;
            self.position -= self.last_line.len() as u64;
            self.last_line.clear();
        }

        if start > self.position {
            self.say(&format!("{} bytes of output are not stored", start - self.position))?;
            self.position = start;
            self.last_line.clear();
        }
        Ok(log.tail.get((self.position - start) as usize..).unwrap_or_default())
    }

    /// Whether `tail`, which starts at offset `start`, differs from what we printed.
    fn has_redrawn_last_line(&self, tail: &[u8], start: u64) -> bool {
        let line_start = self.position - self.last_line.len() as u64;
        let printed = self.last_line.iter().skip(start.saturating_sub(line_start) as usize);
        let stored = tail.iter().skip(line_start.saturating_sub(start) as usize);
        printed.zip(stored).any(|(printed, stored)| printed != stored)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.position += bytes.len() as u64;
        self.last_line.extend(bytes);
        let line_start = self.last_line.iter().rposition(|&byte| byte == b'\n').map_or(0, |line_end| line_end + 1);
        self.last_line.drain(..line_start.max(self.last_line.len().saturating_sub(MAX_LOG)));

        if !self.is_terminal {
            return self.write_to_stdout(bytes);
        }
        if let Some(last) = bytes.last() {
            self.is_in_line = *last != b'\n';
        }
        self.write_to_stdout(printable_lines(&String::from_utf8_lossy(bytes)).as_bytes())
    }

    fn say(&mut self, remark: &str) -> Result<()> {
        self.end_line()?;
        self.out.say(remark);
        Ok(())
    }

    fn end_line(&mut self) -> Result<()> {
        if self.is_in_line {
            self.is_in_line = false;
            self.write_to_stdout(b"\n")?;
        }
        Ok(())
    }

    fn write_to_stdout(&self, bytes: &[u8]) -> Result<()> {
        match stdout().write_all(bytes).and_then(|()| stdout().flush()) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == ErrorKind::BrokenPipe && self.if_unread == IfUnread::Exit => {
                std::process::exit(0)
            }
            Err(error) => Err(Failure::system("cannot write to stdout", error)),
        }
    }
}
