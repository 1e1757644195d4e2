//! `tenure cron`: keeps the schedules of a crontab.
//!
//! ```text
//!   tenure cron FILE
//!     ├── read the jobs                                  crontab/
//!     ├── with --check: print them, and exit             check.rs
//!     ├── connect, wait for signals, and stop on TERM    daemon.rs, signals.rs
//!     ├── choose the store, and reload on HUP            reload.rs
//!     ├── answer `tenure cron --reload`                  reload_socket.rs
//!     ├── add and remove jobs                            jobs.rs
//!     ├── for each job: wait until a slot is due         runner.rs, by the library's scheduler
//!     ├── wait for --parallel, and for the store         parallel_limit.rs, outage.rs
//!     ├── for each alert: run --on-failure               alerts.rs
//!     └── for each attempt: tenure run … -- sh -c CMD    process.rs, environment.rs, log.rs
//! ```
//!
//! A job's *line* is its entry in the crontab, which a reload may edit or remove. A *run* is a child process
//! `tenure run`, which makes one attempt at a slot. An *alert* reports a failed attempt, a missed slot or an outage of
//! the store, and starts the *hook* of `--on-failure`. A *release* is the directory of one deployment: our working
//! directory may be a symlink that moves to each new one.

mod alerts;
mod check;
mod crontab;
mod daemon;
mod environment;
mod jobs;
mod log;
mod outage;
mod parallel_limit;
mod process;
mod reload;
mod reload_socket;
mod runner;
mod signals;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Command};

use crate::shared::duration;
use crate::shared::exit::Result;
use crate::shared::help::help;
use crate::shared::output::Output;

/// Run each line of a crontab on one of several machines
#[derive(Debug, Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Cron {
    /// The crontab, in the form of `crontab -l`
    #[arg(required_unless_present = "reload")]
    file: Option<PathBuf>,

    /// Validate the file, warn of risky lines, print the name, the next times and the command of each job, and exit
    #[arg(long)]
    check: bool,

    /// For systemd's ExecReload: reload the `tenure cron` that has the same path in TENURE_RELOAD_SOCKET, and fail
    /// unless all changes have taken effect
    #[arg(long, conflicts_with_all = ["file", "check"])]
    reload: bool,

    /// The application, with which the default names of jobs begin [env: TENURE_APP] [default: the file's name]
    #[arg(long, value_name = "NAME", value_parser = parse_app)]
    app: Option<String>,

    /// The time zone of lines without CRON_TZ, such as Europe/Berlin [default: this machine's]
    #[arg(long, value_name = "ZONE")]
    tz: Option<String>,

    /// For all lines: store the end of a failed run's output. It may hold secrets, which all readers of the store see
    #[arg(long)]
    keep_output: bool,

    /// Store each command with its arguments, for `tenure jobs` to show. They may hold secrets, which all readers of
    /// the store see
    #[arg(long)]
    keep_commands: bool,

    /// For lines without their own --on-failure: run this text with /bin/sh after a failed attempt, a missed slot, or
    /// an outage of the store. It gets TENURE_NAME, TENURE_SLOT and TENURE_CAUSE
    #[arg(long, value_name = "CMD")]
    on_failure: Option<String>,

    /// For lines without their own --late: begin no attempt more than this after its slot, also after downtime or a wait
    /// for an earlier run. Give it on every machine [default: until the next slot]
    #[arg(long, value_name = "DUR", value_parser = duration::parse)]
    late: Option<Duration>,

    /// How long running jobs may go on after TERM; then they get TERM, and KILL 5s later
    #[arg(long, value_name = "DUR", default_value = "20s", value_parser = duration::parse)]
    grace: Duration,

    /// Run at most N jobs at once on this machine; each has its own connections to the store [default: 8 on Postgres,
    /// else 100]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    parallel: Option<u16>,

    /// Do not log the start and the end of each run
    #[arg(short, long)]
    quiet: bool,
}

impl Cron {
    /// The crontab's path as it was given. Only `--reload` has none.
    fn file(&self) -> &Path {
        self.file.as_deref().unwrap_or(Path::new(""))
    }
}

fn parse_app(name: &str) -> Result<String, String> {
    let is_plain = name.starts_with(char::is_alphanumeric) && !name.contains(char::is_whitespace) && name.len() <= 128;
    if is_plain {
        return Ok(name.to_owned());
    }
    Err("the application's name is invalid. Give one word of at most 128 bytes that begins with a letter or a digit"
        .into())
}

/// Runs `--reload` or `--check`, or else the daemon. `store` is the value of `--store`, and `build_cli` builds clap's
/// definition of the whole command, with which the options in a crontab's comments are parsed.
pub(crate) async fn cron(store: Option<&str>, options: &Cron, build_cli: fn() -> Command, out: Output) -> Result<u8> {
    if options.reload {
        reload_socket::request_reload()?;
    } else if options.check {
        let print_mistake = |event: &serde_json::Value, text: &str| out.report(event, text);
        let crontab = crontab::read(options, store, &build_cli(), &print_mistake)?;
        check::store(&crontab, store, options, out)?;
        check::print(&crontab.jobs, out)?;
    } else {
        daemon::run(options, &build_cli(), store, out).await?;
    }
    Ok(0)
}
