//! The options of all subcommands. The comments on them are their help texts.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgGroup, Args, Parser, Subcommand};
use clap_complete::Shell;
use clap_complete::engine::ArgValueCandidates;
use tenure::job::internals::Schedule;

use crate::complete::lock_names;
use crate::doctor::Options;
use crate::exit::{Failure, NO_SUBCOMMAND, USAGE};
use crate::exporter::Exporter;
use crate::jobs::JobsAction;
use crate::output::{Output, excerpt, print, with_short_words};
use crate::quorum::Action;
use crate::run::signals::OnLost;
use crate::store::without_password;
use crate::tx::Tx;
use crate::ui::Ui;
use crate::{duration, exit};

/// The texts below the options, from the files in `help/`. clap wraps them, so a paragraph is one line there.
macro_rules! help {
    ($($file:literal),*) => {
        concat!($(include_str!(concat!("help/", $file, ".txt")), "\n"),*).trim_end()
    };
}

/// Runs commands under a distributed lock, and shows who holds what.
#[derive(Debug, Parser)]
#[command(name = "tenure", version, after_help = help!("tenure"))]
#[command(after_long_help = help!("tenure", "stores", "exit_codes"), max_term_width = 100)]
pub(crate) struct Cli {
    /// Where the locks are: `sqlite:PATH`, `postgres://HOST/DB`, `redis://HOST`, `redis-sentinel://`,
    /// `redis-cluster://`, `redlock://`, `ring://` or `etcd://`; `--help` explains them [env: TENURE_STORE] [default: from the
    /// configuration file, or else a file of this user]
    #[arg(long, global = true, value_name = "URL", help_heading = "Options of all commands")]
    pub(crate) store: Option<String>,

    /// Print JSON: results on stdout, events and errors on stderr, one per line
    #[arg(long, global = true, help_heading = "Options of all commands")]
    pub(crate) json: bool,

    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a command while holding a lock, or once per period
    #[command(after_help = help!("run", "run_short"), after_long_help = help!("run", "run_details", "exit_codes"))]
    Run(Run),
    /// Say whether a lock is free; with a command, the same as `run -n`
    #[command(hide = true, mut_arg("command", |command| command.required(false)))]
    Try(Run),
    /// List the jobs: last run, result, next slot
    #[command(after_help = help!("jobs"))]
    Jobs {
        #[command(subcommand)]
        action: Option<JobsAction>,
    },
    /// Take a lock for several steps, and print its ticket
    #[command(after_help = help!("acquire"))]
    Acquire(Acquire),
    /// Keep the lock of a ticket for longer
    #[command(after_help = help!("acquire"))]
    Extend {
        /// Keep it for at least this long from now [default: as `acquire` did]
        #[arg(long = "for", value_name = "DUR", value_parser = term)]
        term: Option<Duration>,
        /// Read the ticket from this file [default: from TENURE_TICKET]
        #[arg(long, value_name = "PATH")]
        ticket_file: Option<PathBuf>,
    },
    /// Release the lock of a ticket
    #[command(after_help = help!("acquire"))]
    Release {
        /// Read the ticket from this file [default: from TENURE_TICKET]
        #[arg(long, value_name = "PATH")]
        ticket_file: Option<PathBuf>,
    },
    /// List all locks that are held or waited for
    #[command(after_help = help!("ls"))]
    Ls,
    /// Show one lock with its holders and waiters
    #[command(after_help = help!("show"))]
    Show {
        /// The lock's name
        #[arg(add = ArgValueCandidates::new(lock_names))]
        name: String,
    },
    /// Take a lock away from its holders
    #[command(after_help = help!("break"))]
    Break {
        /// The lock's name
        #[arg(add = ArgValueCandidates::new(lock_names))]
        name: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Follow who holds and who waits
    #[command(after_help = help!("watch"))]
    Watch {
        /// The lock's name [default: all locks]
        #[arg(add = ArgValueCandidates::new(lock_names))]
        name: Option<String>,
        /// How often to read the store; shorter holds can be missed
        #[arg(long, value_name = "DUR", default_value = "500ms", value_parser = duration::parse)]
        interval: Duration,
    },
    /// Check the store: versions, settings, permissions, clocks; and say what to do
    #[command(after_help = help!("doctor"))]
    Doctor(Options),
    /// Serve metrics about a store's locks to Prometheus
    #[command(after_help = help!("exporter"))]
    Exporter(Exporter),
    /// Serve a web page that shows locks, leaders and jobs
    #[command(after_help = help!("ui"))]
    Ui(Ui),
    /// Create the table for locks in a Postgres database
    #[command(after_help = help!("migrate"))]
    Migrate {
        /// Print the SQL instead
        #[arg(long)]
        print: bool,
    },
    /// Show or change the members of a quorum or a ring
    #[command(subcommand, after_help = help!("quorum"))]
    Quorum(Action),
    /// Show and settle transactions and sagas
    #[command(after_help = help!("tx"))]
    Tx(Tx),
    /// Print the completions for a shell
    #[command(after_help = help!("completions"))]
    Completions {
        /// Which shell
        shell: Shell,
    },
    /// Write the manual pages into a folder, for packages
    #[command(hide = true)]
    Manual {
        /// Where to write them
        folder: PathBuf,
    },
}

// Which lock to take, and how to wait for it. The aliases are the names of flock(1).
#[derive(Debug, Args)]
pub(crate) struct Request {
    /// The lock's name
    #[arg(add = ArgValueCandidates::new(lock_names))]
    pub(crate) name: String,

    /// Wait at most this long for the lock [default: for ever]
    #[arg(short, long, alias = "timeout", value_name = "DUR", value_parser = duration::parse)]
    wait: Option<Duration>,

    /// Do not wait: if the lock is busy, exit with code 75, or that of -E
    #[arg(short, long, aliases = ["nb", "nonblock", "nonblocking"])]
    pub(crate) no_wait: bool,

    /// Share the lock with others that use -s, and exclude those that do not
    #[arg(short, long)]
    pub(crate) shared: bool,

    /// Exclude all others, which is the default
    #[arg(short = 'x', short_alias = 'e', long = "exclusive", overrides_with = "shared", conflicts_with = "slots")]
    _exclusive: bool,

    /// Allow N holders at once; everybody must give the same N
    #[arg(long, value_name = "N", conflicts_with = "shared", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) slots: Option<u32>,

    /// The exit code if the lock is busy
    #[arg(short = 'E', long, alias = "conflict-exit-code", value_name = "CODE", default_value_t = exit::BUSY)]
    pub(crate) busy_code: u8,

    /// Why the lock is held, in a few words that others see
    #[arg(long, value_name = "TEXT", value_parser = purpose)]
    pub(crate) purpose: Option<String>,

    /// Print only errors
    #[arg(short, long, conflicts_with = "verbose")]
    pub(crate) quiet: bool,

    /// Print when the lock is waited for, acquired and released
    #[arg(short, long)]
    pub(crate) verbose: bool,
}

impl Request {
    /// How long to wait for the lock; `None`: for ever.
    pub(crate) fn wait(&self) -> Option<Duration> {
        if self.no_wait { Some(Duration::ZERO) } else { self.wait }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    pub(crate) request: Request,

    /// How long others wait if this machine dies or cannot reach the store; the lock is renewed every third of it
    #[arg(long, value_name = "DUR", default_value = "30s", value_parser = duration::parse)]
    pub(crate) ttl: Duration,

    /// End the command after it has held the lock for this long (exit code 124)
    #[arg(long, value_name = "DUR", value_parser = duration::parse)]
    pub(crate) max_hold: Option<Duration>,

    /// If renewals fail, stop the command this long before the lock expires [default: a fifth of --ttl, at most 10s]
    #[arg(long, value_name = "DUR", value_parser = duration::parse)]
    grace: Option<Duration>,

    /// What to do if the lock is lost: `kill`, `signal:NAME` or `warn`
    #[arg(long, value_name = "ACTION", default_value = "kill")]
    pub(crate) on_lost: OnLost,

    /// Run this text with $SHELL, or else with /bin/sh, instead of a command after `--`
    #[arg(short = 'c', long = "command", value_name = "TEXT", conflicts_with = "command")]
    script: Option<OsString>,

    /// As in flock(1). The command never inherits a file of the lock
    #[arg(short = 'o', long = "close", hide = true)]
    _close: bool,

    /// As in flock(1). We stay to renew the lock, but pass signals on
    #[arg(short = 'F', long = "no-fork", hide = true)]
    _no_fork: bool,

    /// As in flock(1), to name the subcommand for it
    #[arg(short, long, hide = true, conflicts_with = "command")]
    unlock: bool,

    /// The command, after `--`
    #[arg(last = true, required = true, value_name = "CMD")]
    command: Vec<OsString>,

    #[command(flatten)]
    pub(crate) job: Job,
}

impl Run {
    /// The program and its arguments. It is only empty for `tenure try`.
    pub(crate) fn command(&self) -> Vec<OsString> {
        let Some(script) = &self.script else { return self.command.clone() };
        let shell = std::env::var_os("SHELL").filter(|shell| !shell.is_empty());
        vec![shell.unwrap_or_else(|| "/bin/sh".into()), "-c".into(), script.clone()]
    }

    /// Refuses what clap cannot check.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        if self.unlock {
            return Err(Failure::usage(
                "-u has nothing to unlock, because the lock ends with its command. For a lock across several commands, use \
                 `tenure acquire` and `tenure release`",
            ));
        }
        if self.grace() > self.ttl / 2 {
            return Err(Failure::usage(
                "--grace is more than half of --ttl, so the command would be stopped between two renewals: give less",
            ));
        }
        Ok(())
    }

    pub(crate) fn grace(&self) -> Duration {
        self.grace.unwrap_or_else(|| (self.ttl / 5).min(Duration::from_secs(10)))
    }
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Once per period")]
#[command(group = ArgGroup::new("schedule").args(["every", "cron"]).conflicts_with_all(["shared", "slots"]))]
pub(crate) struct Job {
    /// Run the command only if no machine has run it in this period; otherwise exit with 0
    #[arg(long, value_name = "DUR", value_parser = duration::parse)]
    every: Option<Duration>,

    /// The same for the latest time of a cron expression, such as '30 1 * * *'
    #[arg(long, value_name = "EXPR")]
    cron: Option<String>,

    /// The time zone of --cron and of whole days, such as Europe/Berlin or UTC
    #[arg(long, value_name = "ZONE", requires = "schedule")]
    tz: Option<String>,

    /// Let another machine take over after a failure or a crash, up to N starts in all
    #[arg(long, value_name = "N", default_value_t = 1, requires = "schedule")]
    pub(crate) attempts: u32,

    /// Skip the run if its scheduled time is longer ago than this
    #[arg(long, value_name = "DUR", value_parser = duration::parse, requires = "schedule")]
    pub(crate) late: Option<Duration>,
}

impl Job {
    /// `None` if the command is no job.
    pub(crate) fn schedule(&self) -> tenure::Result<Option<Schedule>> {
        let zone = self.tz.as_deref();
        let cron = || self.cron.as_ref().map(|expression| Schedule::cron(expression, zone));
        self.every.map(|period| Schedule::every(period, zone)).or_else(cron).transpose()
    }
}

#[derive(Debug, Args)]
pub(crate) struct Acquire {
    /// The lock expires after this time, unless it is extended
    #[arg(long = "for", value_name = "DUR", value_parser = term)]
    pub(crate) term: Duration,

    /// Write the ticket to this file, which only you can read, instead of printing it; give each run a file of its own
    #[arg(long, value_name = "PATH")]
    pub(crate) ticket_file: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) request: Request,
}

fn term(text: &str) -> Result<Duration, String> {
    let valid = Duration::from_millis(10)..=Duration::from_secs(7 * 86_400);
    Some(duration::parse(text)?).filter(|term| valid.contains(term)).ok_or_else(|| "give 10ms to 7d".to_owned())
}

fn purpose(text: &str) -> Result<String, &'static str> {
    if text.len() > 256 { Err("give at most 256 bytes") } else { Ok(text.to_owned()) }
}

/// Prints the help that was asked for, or what is wrong with the command line.
pub(crate) fn explain(mut error: clap::Error) -> ExitCode {
    explain_word(&mut error);
    let whole = error.render().to_string();
    let text = with_short_words(&whole);
    let json = std::env::args_os().take_while(|argument| argument != "--").any(|argument| argument == "--json");
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        let _ = print(&text);
        return ExitCode::from(NO_SUBCOMMAND);
    }
    if json && error.use_stderr() {
        Output { json }.error(text.trim_end(), Some(USAGE));
    } else if text != whole {
        eprint!("{text}");
    } else {
        let _ = error.print();
    }
    ExitCode::from(if error.use_stderr() { USAGE } else { 0 })
}

/// Explains an unexpected word. Most often it is the command to run, without `--` before it, or the URL of a store, without
/// `--store` and with its password.
fn explain_word(error: &mut clap::Error) {
    let takes_command = error.get(ContextKind::Usage).is_some_and(|usage| usage.to_string().contains("-- <CMD>"));
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidSubcommand, ContextKind::InvalidValue] {
        let Some(ContextValue::String(word)) = error.get(kind) else { continue };
        let is_ticket = word.starts_with('{');
        let word = if is_ticket { "{…}".to_owned() } else { excerpt(&without_password(word)) };
        let tip = match error.kind() {
            ErrorKind::UnknownArgument if is_ticket => {
                Some("other users can read arguments, so give a ticket by TENURE_TICKET or --ticket-file".to_owned())
            }
            ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand if word.contains("://") => {
                Some("write `--store` before the URL of a store".to_owned())
            }
            ErrorKind::UnknownArgument if takes_command && !word.starts_with('-') => {
                Some(format!("write `--` before the command: `-- {word} …`"))
            }
            _ => None,
        };
        if let Some(tip) = tip {
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        }
        error.insert(kind, ContextValue::String(word));
    }
}
