//! `tenure cron`: keeps the schedules of a crontab.
//!
//! ```text
//!   tenure cron FILE
//!     ├── read the jobs                                  crontab/
//!     ├── with --check: print them, and exit             check.rs
//!     ├── connect, reload on HUP, and stop on TERM       daemon.rs
//!     ├── for each job: wait until a slot is due         jobs.rs, by the library's scheduler
//!     ├── for each alert: run --on-failure               alerts.rs
//!     └── for each attempt: tenure run … -- sh -c CMD    process.rs, log.rs
//! ```

mod alerts;
mod check;
mod crontab;
mod daemon;
mod jobs;
mod log;
mod process;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Command};

use self::crontab::Crontab;
use crate::shared::duration;
use crate::shared::exit::{Failure, Result};
use crate::shared::help::help;
use crate::shared::output::Output;
use crate::shared::store::Choice;

/// Run each line of a crontab on one of several machines
#[derive(Debug, Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Cron {
    /// The crontab, in the form of `crontab -l`
    file: PathBuf,

    /// Print the name, the next times and the command of each job, and exit
    #[arg(long)]
    check: bool,

    /// The application, with which the default names of jobs begin [env: TENURE_APP] [default: the file's name]
    #[arg(long, value_name = "NAME", value_parser = app)]
    app: Option<String>,

    /// The time zone of lines without CRON_TZ, such as Europe/Berlin [default: this machine's]
    #[arg(long, value_name = "ZONE")]
    tz: Option<String>,

    /// For all lines: store the end of a failed run's output. It may hold secrets, which all readers of the store see
    #[arg(long)]
    keep_output: bool,

    /// Store each command with its arguments, for `tenure jobs` to show. They may hold secrets, which all readers of the store see
    #[arg(long)]
    keep_commands: bool,

    /// For lines without their own --on-failure: run this text with /bin/sh after a failed attempt, a missed slot, or an outage of the store. It gets TENURE_NAME, TENURE_SLOT and TENURE_CAUSE
    #[arg(long, value_name = "CMD")]
    on_failure: Option<String>,

    /// How long running jobs may go on after TERM; then they get TERM, and KILL 5s later
    #[arg(long, value_name = "DUR", default_value = "20s", value_parser = duration::parse)]
    grace: Duration,

    /// Run at most N jobs at once on this machine; each has its own connections to the store [default: 8 on Postgres, else 100]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    parallel: Option<u16>,

    /// Do not log the start and the end of each run
    #[arg(short, long)]
    quiet: bool,
}

fn app(name: &str) -> Result<String, String> {
    let is_plain = name.starts_with(char::is_alphanumeric) && !name.contains(char::is_whitespace) && name.len() <= 128;
    if is_plain {
        return Ok(name.to_owned());
    }
    Err("the application's name is invalid. Give one word of at most 128 bytes that begins with a letter or a digit"
        .into())
}

pub(crate) async fn cron(
    store: impl Fn() -> Result<Choice>,
    options: &Cron,
    root: fn() -> Command,
    out: Output,
) -> Result<u8> {
    if options.check {
        let crontab = crontab::read(options, &root(), &|event, text| out.report(event, text))?;
        return check::print(&crontab.jobs, out).map(|()| 0);
    }
    daemon::run(options, &root(), |crontab| store_of(crontab, store()?, options), out).await.map(|()| 0)
}

/// Under cron, TENURE_STORE in the file is the store of its lines. So it must not be ignored here.
fn store_of(crontab: &Crontab, given: Choice, options: &Cron) -> Result<Choice> {
    let Some((url, line)) = &crontab.store else { return Ok(given) };
    let place = format!("{}:{line}", options.file.display());
    let own = Choice::of(Some(url)).map_err(|failure| Failure::usage(format!("{place}: {}", failure.message)))?;
    let (ours, theirs) = (own.name().store, given.name());
    match () {
        () if given.is_default() => Ok(own),
        () if ours == theirs.store => Ok(given),
        () => Err(Failure::usage(format!(
            "{place}: TENURE_STORE is {ours}, but the store is {theirs}. Remove one of them"
        ))),
    }
}
