//! `tenure cron`: a daemon that schedules the jobs in a crontab.
//!
//! ```text
//!   tenure cron FILE
//!     ├── read the jobs                                  crontab/
//!     ├── pick the lines for this machine                lines.rs
//!     ├── with --check: print them, and exit             check.rs
//!     ├── connect, wait for signals, and stop on TERM    daemon.rs, signals.rs
//!     ├── refuse generic names in a new deployment       generic_names.rs
//!     ├── leave out the lines with a mistake             withheld.rs
//!     ├── stay on the list of machines                   listing.rs
//!     ├── watch the jobs of other machines               lookouts.rs
//!     ├── choose the store, and reload on HUP            reload.rs
//!     ├── answer `tenure cron --reload`                  reload_socket.rs
//!     ├── add and remove jobs                            jobs.rs
//!     ├── for each job: wait until a slot is due         runner.rs, zone.rs, and the library's `follow`
//!     ├── wait for --parallel, and for the store         parallel_limit.rs, outage.rs
//!     ├── for each alert: run the hooks                  alerts.rs, outage_marker.rs
//!     └── for each attempt: tenure run … -- sh -c CMD    launcher.rs, process.rs, environment.rs, log.rs
//! ```
//!
//! A job's *line* is its crontab entry, which a reload may change or remove. A *run* is a `tenure run` child process
//! that makes one attempt at a slot. An *alert* reports a failed or slow attempt, a missed slot, a store outage or a
//! name conflict, and starts the `--on-failure` *hook*. A *release* is one deployment's directory: the working
//! directory may be a symlink that is repointed to each new release.

mod alerts;
mod check;
mod crontab;
mod daemon;
mod environment;
mod generic_names;
mod jobs;
mod launcher;
mod lines;
mod listing;
mod log;
mod lookouts;
mod outage;
mod outage_marker;
mod parallel_limit;
mod process;
mod reload;
mod reload_socket;
mod runner;
mod signals;
mod withheld;
mod zone;

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use clap::{Args, Command};
use tenure::internals::set_host_name;

use crate::shared::duration;
use crate::shared::exit::Result;
use crate::shared::help::help;
use crate::shared::identity;
use crate::shared::job_options::KeepOutput;
use crate::shared::output::Output;

/// Run each line of a crontab on one of several machines
#[derive(Debug, Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Cron {
    /// The crontab, in the format that `crontab -l` prints
    #[arg(required_unless_present = "reload")]
    file: Option<PathBuf>,

    /// Validate the file, warn about risky lines, print each job's name, next run times and command and whether it runs
    /// here, and exit. Some warnings fail the check with 64, although a daemon only logs them
    #[arg(long)]
    check: bool,

    /// For systemd's ExecReload: reload the `tenure cron` whose TENURE_RELOAD_SOCKET is the same path, and fail unless
    /// all changes take effect
    #[arg(long, conflicts_with_all = ["file", "check"])]
    reload: bool,

    /// The application name, used as the prefix of default job names [env: TENURE_APP] [default: the file's name,
    /// unless that is generic]
    #[arg(long, value_name = "NAME", value_parser = parse_app)]
    app: Option<String>,

    /// Give this machine a tag, so that it runs the lines with `--on TAG`. Repeat it, or separate tags with commas. The
    /// host name is always a tag [env: TENURE_TAGS]
    #[arg(long = "tag", value_name = "TAG", value_delimiter = ',', value_parser = crontab::parse_tag)]
    tags: Vec<String>,

    /// This machine's host name, for --on, --each-host and the history [env: TENURE_HOSTNAME] [default: as `uname -n`
    /// prints it]
    #[arg(long, value_name = "NAME", value_parser = identity::parse_host)]
    hostname: Option<String>,

    /// The host name at startup. `identity::host` changes if another machine has the same one.
    #[arg(skip)]
    plain_host: OnceLock<String>,

    /// This host name won't come back, as with a pod or an autoscaled machine. Once it's gone, its --each-host jobs are
    /// deleted instead of raising alerts, unless they're paused
    #[arg(long)]
    ephemeral: bool,

    /// The time zone for lines without CRON_TZ, such as Europe/Berlin [default: this machine's]
    #[arg(long, value_name = "ZONE")]
    tz: Option<String>,

    /// For all lines, store the tail of a failed run's output; with =all, store the last 16 KiB of running and
    /// successful attempts too, for `tenure jobs logs`. Anyone who can read the store will see any secrets in it.
    /// stdout and stderr only keep their order with 2>&1
    #[arg(long, value_name = "all", hide_possible_values = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "failure")]
    keep_output: Option<KeepOutput>,

    /// Store each command with its arguments, so that `tenure jobs` can show it. Anyone who can read the store will see
    /// any secrets in them
    #[arg(long)]
    keep_commands: bool,

    /// Run CMD with /bin/sh for each alert of a line without its own --on-failure. It receives TENURE_NAME, TENURE_SLOT,
    /// TENURE_CAUSE, TENURE_HOST and TENURE_EVENT, which is failed, interrupted, missed, slow, outage, data-loss or
    /// conflict. For slow and conflict, the job may still be running
    #[arg(long, value_name = "CMD")]
    on_failure: Option<String>,

    /// Run CMD with /bin/sh once when something needs attention, and once when that is over: a line without its own
    /// --on-change fails or is slow, the store is down, or names conflict. It receives the same variables as --on-failure.
    /// TENURE_NAME is the incident's key, TENURE_EVENT is failing or recovered, and TENURE_REASON says why
    #[arg(long, value_name = "CMD")]
    on_change: Option<String>,

    /// Never start an attempt more than this long after its slot, even after downtime or waiting for an earlier run.
    /// Applies to lines without their own --late; set it on every machine [default: until the next slot]
    #[arg(long, value_name = "DUR", value_parser = duration::parse)]
    late: Option<Duration>,

    /// How long running jobs have to finish after TERM; they then get TERM, and KILL 5s later
    #[arg(long, value_name = "DUR", default_value = "20s", value_parser = duration::parse)]
    grace: Duration,

    /// Run at most N jobs at once on this machine; each opens its own connections to the store [default: 8 on Postgres,
    /// otherwise 100]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    parallel: Option<u16>,

    /// Don't log the start and end of each run
    #[arg(short, long)]
    quiet: bool,
}

impl Cron {
    fn host(&self) -> String {
        self.plain_host.get_or_init(identity::host).clone()
    }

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
    Err("the application's name is invalid. Use one word of at most 128 bytes that starts with a letter or a digit"
        .into())
}

/// Runs `--reload`, `--check` or the daemon. `store` is the value of `--store`, and `build_cli` builds the CLI's clap
/// definition, used to parse `# tenure:` comments.
pub(crate) async fn cron(store: Option<&str>, options: &Cron, build_cli: fn() -> Command, out: Output) -> Result<u8> {
    if let Some(name) = &options.hostname {
        set_host_name(name);
    }
    if options.reload {
        reload_socket::request_reload()?;
    } else if options.check {
        let tags = lines::own_tags(options)?;
        let print_mistake = |event: &serde_json::Value, text: &str| out.report(event, text);
        let crontab = crontab::read(options, store, &build_cli(), &print_mistake)?;
        crontab.reject_mistakes(&print_mistake)?;
        check::store(&crontab, store, options, out)?;
        check::print(&crontab, &tags, out)?;
        check::faults(&crontab, options)?;
    } else {
        daemon::run(options, &build_cli(), store, out).await?;
    }
    Ok(0)
}
