//! The command `tenure`: runs commands under a distributed lock, and shows who holds what.
//!
//! | file | purpose |
//! | --- | --- |
//! | `subcommands/` | one folder or file for each subcommand |
//! | `shared/` | the code that several subcommands use |
//! | `args.rs`, `help/` | the options and the help of the whole command |
//! | `reference.rs` | writes and tests `docs/command.md` |

// All code is left out on Windows, so that this is the only error.
#[cfg(windows)]
compile_error!(
    "the command `tenure` does not work on Windows: install it in WSL, or use the library `tenure` in your program"
);
#[cfg(windows)]
fn main() {}

#[cfg(unix)]
mod args;
#[cfg(all(test, unix))]
mod reference;
#[cfg(unix)]
mod shared;
#[cfg(unix)]
mod subcommands;

#[cfg(unix)]
fn main() -> std::process::ExitCode {
    use std::process::ExitCode;

    use clap::{CommandFactory, Parser};

    use crate::args::Cli;
    use crate::shared::output::Output;
    use crate::shared::process::{exec, init};
    use crate::shared::store::{Choice, op_timeout};
    use crate::shared::supervisor::watchdog;
    use crate::subcommands::completions;

    // The first process of a container runs the subcommand in a child.
    if let Some(code) = init::run() {
        return code;
    }
    // If a shell has asked us to complete an argument, this answers and exits.
    completions::answer(Cli::command);
    let mut arguments = std::env::args_os();
    match arguments.nth(1) {
        // The supervisor starts this program twice more, under these names.
        Some(argument) if argument == exec::NAME => return exec::run(arguments),
        Some(argument) if argument == watchdog::NAME => return watchdog::run(),
        _ => {}
    }
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return args::explain(error),
    };
    let out = Output { json: cli.json };
    let subcommand = cli.subcommand.run(cli.store.as_deref(), Cli::command, out);
    let result = match op_timeout::choose(cli.op_timeout) {
        Ok(()) => tenure::block_on(subcommand),
        Err(failure) => Err(failure),
    };
    match result {
        Ok(code) => ExitCode::from(code),
        Err(failure) => {
            let code = failure.code;
            // A quorum or a ring has a time limit of its own for each node, so it needs other advice.
            let is_slow_group =
                failure.is_silent && Choice::of(cli.store.as_deref()).is_ok_and(|store| store.is_group());
            let advice = if is_slow_group { op_timeout::GROUP_ADVICE } else { op_timeout::ADVICE };
            out.error(&op_timeout::with_advice(failure, advice), Some(code));
            ExitCode::from(code)
        }
    }
}
