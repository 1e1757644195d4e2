//! The options of all subcommands, and the explanation of a wrong command line. The comments on options are their help texts.

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::shared::exit::{NO_SUBCOMMAND, USAGE};
use crate::shared::help::help;
use crate::shared::output::{Output, excerpt, print, with_short_words};
use crate::shared::store::{op_timeout, without_password};
use crate::subcommands::Subcommand;

/// Runs commands under a distributed lock, and shows who holds what.
#[derive(Debug, Parser)]
#[command(name = "tenure", version, after_help = help!("help/tenure.txt"))]
#[command(after_long_help = help!("help/tenure.txt", "help/stores.txt", "help/exit_codes.txt"), max_term_width = 100)]
pub(crate) struct Cli {
    /// Where the locks are: `sqlite:PATH`, `postgres://HOST/DB`, `redis://HOST`, `redis-sentinel://`,
    /// `redis-cluster://`, `redlock://`, `ring://`, `etcd://` or `kubernetes://`; `--help` explains them [env: TENURE_STORE]
    /// [default: from the configuration file, or else a file of this user]
    #[arg(long, global = true, value_name = "URL", help_heading = "Options of all commands")]
    pub(crate) store: Option<String>,

    /// How long the store may take for one answer, 1ms to 10m. Raise it for a slow store; holders and waiters also use later
    /// answers [env: TENURE_OP_TIMEOUT] [default: 2s]
    #[arg(long, global = true, value_name = "DUR", value_parser = op_timeout::parse)]
    #[arg(help_heading = "Options of all commands")]
    pub(crate) op_timeout: Option<Duration>,

    /// Print JSON: results on stdout, events and errors on stderr, one per line
    #[arg(long, global = true, help_heading = "Options of all commands")]
    pub(crate) json: bool,

    #[command(subcommand)]
    pub(crate) subcommand: Subcommand,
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
    let usage = error.get(ContextKind::Usage).map(ToString::to_string).unwrap_or_default();
    let takes_command = usage.contains("-- <CMD>");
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
            ErrorKind::UnknownArgument if takes_command => {
                Some("`-h` lists the usual options. Those of your command belong after `--`".to_owned())
            }
            ErrorKind::UnknownArgument if usage.contains(" release ") && !word.starts_with('-') => Some(
                "`release` needs the ticket of `acquire`. To free a lock by its name, use `tenure break NAME`"
                    .to_owned(),
            ),
            ErrorKind::InvalidSubcommand => meant(&usage, &word).map(|meant| format!("did you mean {meant}?")),
            _ => None,
        };
        if let Some(tip) = tip {
            error.remove(ContextKind::SuggestedSubcommand);
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        }
        error.insert(kind, ContextValue::String(word));
    }
}

/// The subcommand for a word that other tools have. `usage` is that of the command which lacks the word.
fn meant(usage: &str, word: &str) -> Option<String> {
    let parent = usage.split_whitespace().nth(2).filter(|word| !word.starts_with(['[', '<', '-']));
    let meant = match (parent, word) {
        (None | Some("jobs"), "history" | "log" | "logs" | "show" | "info") => "`tenure jobs history NAME`",
        (None, "trigger" | "retry" | "pause" | "resume" | "forget") => &format!("`tenure jobs {word} NAME`"),
        (None, "status" | "list" | "ps" | "locks") => "`tenure ls` for the locks, or `tenure jobs` for the jobs",
        (None, "unlock" | "rm" | "delete" | "kill") => {
            "`tenure break NAME`, or `tenure release` after `tenure acquire`"
        }
        (None, "lock" | "exec") => "`tenure run NAME -- CMD`, or `tenure acquire NAME` for a lock across commands",
        (None, "renew" | "refresh") => "`tenure extend`",
        (None, "job") => "`tenure run --every DUR NAME -- CMD`, or `tenure jobs`",
        (None, "version") => "`tenure --version`",
        (None, "elect") => "`tenure lead NAME -- CMD`",
        (None, "check" | "ping" | "health") => "`tenure doctor`",
        (Some("jobs"), "run" | "start" | "exec") => "`tenure jobs trigger NAME`",
        (Some("jobs"), "ls" | "list" | "status") => "`tenure jobs`, without a subcommand",
        (Some("jobs"), "stop" | "disable" | "suspend") => "`tenure jobs pause NAME`",
        (Some("jobs"), "enable" | "unpause") => "`tenure jobs resume NAME`",
        (Some("jobs"), "rm" | "delete" | "remove") => "`tenure jobs forget NAME`",
        (Some("jobs"), "check") => "`tenure jobs --check`",
        _ => return None,
    };
    Some(meant.to_owned())
}
