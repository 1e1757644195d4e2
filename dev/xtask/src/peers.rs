//! `cargo xtask bench --peers` compares tenure with other lock libraries, and `cargo xtask interop` shares locks with them.
//!
//! The programs in `dev/benchmarks/peers` do the work.

use std::path::absolute;

use crate::run::{command, run, target_folder};
use crate::{Outcome, venv};

pub(crate) const FOLDER: &str = "dev/benchmarks/peers";

/// Runs one of the programs.
pub(crate) fn main(program: &str, args: &[&str]) -> Outcome {
    let python = venv::environment(&[&requirements()])?;
    let build = absolute(target_folder().join("peers")).map_err(|error| format!("there is no folder: {error}"))?;
    // With `-B`, Python leaves no bytecode among the sources.
    run(command(&python).arg("-B").arg(format!("{FOLDER}/{program}")).args(args).env("BUILD", &build))?;
    Ok("see docs/benchmarks.md and docs/migrate.md".to_owned())
}

/// The argument with which pip installs the programs' libraries.
pub(crate) fn requirements() -> String {
    format!("--requirement={FOLDER}/requirements.txt")
}
