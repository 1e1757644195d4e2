//! The command `tenure`: runs commands under a distributed lock, and shows who holds what.
//!
//! | file | subcommands |
//! | --- | --- |
//! | `run/` | `run` |
//! | `lease/` | `acquire`, `extend`, `release` |
//! | `inspect/` | `ls`, `show`, `watch`, `break` |
//! | `doctor/`, `exporter/`, `jobs.rs`, `quorum.rs`, `tx/`, `ui/` | the subcommand of that name |
//!
//! `args.rs` defines the options, `help/` has the texts below them, `store/` finds the store to use, `exit.rs` has the exit
//! codes, and `output.rs` prints.

mod args;
mod clock;
mod complete;
mod doctor;
mod duration;
mod exit;
mod exporter;
mod identity;
mod inspect;
mod jobs;
mod lease;
mod migrate;
mod output;
mod quorum;
mod run;
mod store;
mod tx;
mod ui;

use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use tenure::store::Postgres;

use crate::args::{Cli, Command};
use crate::exit::{End, Result};
use crate::jobs::JobsAction;
use crate::output::Output;
use crate::run::probe::probe;
use crate::run::{exec, watchdog};
use crate::store::Choice;

fn main() -> ExitCode {
    complete::answer(Cli::command);
    let mut arguments = std::env::args_os();
    match arguments.nth(1) {
        // `tenure run` starts itself twice more, under these names.
        Some(argument) if argument == exec::NAME => return exec::run(arguments),
        Some(argument) if argument == watchdog::NAME => return watchdog::run(),
        _ => {}
    }
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return args::explain(error),
    };
    let out = Output { json: cli.json };
    let code = tenure::block_on(run(cli, out)).unwrap_or_else(|failure| {
        out.error(&failure.message, Some(failure.code));
        failure.code
    });
    ExitCode::from(code)
}

/// Runs the subcommand and returns the exit code.
async fn run(mut cli: Cli, out: Output) -> Result<u8> {
    if let Command::Try(options) = &mut cli.command {
        options.request.no_wait = true;
    }
    let store = || Choice::of(cli.store.as_deref());
    match &cli.command {
        Command::Try(options) if options.command().is_empty() => probe(&store()?, &options.request, out).await,
        Command::Run(options) | Command::Try(options) => run::run(&store()?, options, out).await.map(End::imitate),
        Command::Jobs { action: None } => jobs::list(&store()?, out).await,
        Command::Jobs { action: Some(JobsAction::Forget { name }) } => jobs::forget(&store()?, name, out).await,
        Command::Acquire(options) => lease::acquire(&store()?, options, out).await.map(End::imitate),
        Command::Extend { term, ticket_file } => lease::extend(&store()?, ticket_file.as_deref(), *term, out).await,
        Command::Release { ticket_file } => lease::release(&store()?, ticket_file.as_deref(), out).await,
        Command::Ls => inspect::ls(&store()?, out).await,
        Command::Show { name } => inspect::show(&store()?, name, out).await,
        Command::Break { name, yes } => inspect::break_lock(&store()?, name, *yes, out).await,
        Command::Watch { name, interval } => inspect::watch(&store()?, name.as_deref(), *interval, out).await,
        Command::Doctor(options) => doctor::doctor(&store()?, options, out).await,
        Command::Ui(options) => ui::ui(&store()?, options, out).await,
        Command::Exporter(options) => exporter::exporter(&store()?, options, out).await,
        Command::Migrate { print: true } => output::print(Postgres::MIGRATION).map(|()| 0),
        Command::Migrate { print: false } => migrate::migrate(&store()?, out).await,
        Command::Quorum(action) => quorum::quorum(&store()?, action, out).await,
        Command::Tx(options) => tx::tx(options, out).await,
        Command::Completions { shell } => complete::script(*shell),
        Command::Manual { folder } => complete::manual(Cli::command(), folder),
    }
}
