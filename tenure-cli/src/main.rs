//! The command `tenure`: runs commands under a distributed lock, and shows who holds what.
//!
//! | file | purpose |
//! | --- | --- |
//! | `subcommands/` | one folder or file for each subcommand |
//! | `shared/` | the code that several subcommands use |
//! | `args.rs`, `help/` | the options and the help of the whole command |
//! | `reference.rs` | writes and tests `docs/command.md` |

#![warn(clippy::fn_params_excessive_bools, clippy::match_bool, clippy::needless_for_each, clippy::option_option)]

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
    use crate::shared::store::{StoreChoice, op_timeout};
    use crate::shared::supervisor::watchdog;
    use crate::subcommands::completions;

    // If we are the first process of a container, this runs the subcommand in a child process, and waits for its exit code.
    if let Some(code) = init::run_if_first_process() {
        return code;
    }
    // If a shell has asked us to complete an argument, this answers and exits.
    completions::answer(Cli::command);
    let mut arguments = std::env::args_os();
    // `tenure run` and `tenure lead` start this program again as helpers, which are hidden subcommands.
    // `nth(1)` takes the subcommand, and leaves the arguments after it in `arguments`.
    match arguments.nth(1) {
        // This helper becomes the user's command.
        Some(argument) if argument == exec::NAME => return exec::run(arguments),
        // This helper kills the user's command before the lock expires, if `tenure run` or `tenure lead` cannot do that.
        Some(argument) if argument == watchdog::NAME => return watchdog::run(),
        _ => {}
    }
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return args::explain(error),
    };
    let out = Output { json: cli.json };
    let result = match op_timeout::set_for_process(cli.op_timeout) {
        Ok(()) => tenure::block_on(cli.subcommand.run(cli.store.as_deref(), Cli::command, out)),
        Err(failure) => Err(failure),
    };
    match result {
        Ok(code) => ExitCode::from(code),
        Err(failure) => {
            let code = failure.code;
            // If the store has not answered in time, the message gets the hint to raise `--op-timeout`. A quorum or a ring is a store
            // of several nodes, and also has a time limit for each node. Its hint names both limits.
            let has_nodes = || StoreChoice::of(cli.store.as_deref()).is_ok_and(|store| store.is_quorum_or_ring());
            let has_slow_nodes = failure.is_unanswered && has_nodes();
            let hint = if has_slow_nodes { op_timeout::HINT_FOR_NODES } else { op_timeout::HINT };
            let message = op_timeout::message_with_hint_if_slow(failure, hint);
            out.error_with_exit_code(&message, code);
            ExitCode::from(code)
        }
    }
}
