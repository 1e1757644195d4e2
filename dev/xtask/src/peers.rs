//! `cargo xtask bench --peers` compares tenure with other lock libraries, and `cargo xtask interop` shares locks with them.
//!
//! The programs in `dev/benchmarks/peers` do the work. This file only prepares Python for them.

use std::path::{Path, absolute};

use crate::Outcome;
use crate::run::{command, output, run};

/// Runs one of the programs.
pub(crate) fn main(program: &str, args: &[&str]) -> Outcome {
    if output(command("python3").args(["-c", "import ensurepip"])).is_none() {
        let install = "apt-get install --no-install-recommends python3-venv";
        return Err(format!("This needs Python 3 with its module venv. Install it as root:\n    {install}"));
    }
    let target = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    let build = absolute(Path::new(&target).join("peers")).map_err(|error| format!("there is no folder: {error}"))?;
    let python = build.join("venv/bin/python");
    if !python.exists() {
        run(command("python3").args(["-m", "venv"]).arg(build.join("venv")))?;
    }
    run(command(&python).args([
        "-m",
        "pip",
        "install",
        "--quiet",
        "--requirement",
        "dev/benchmarks/peers/requirements.txt",
    ]))?;
    run(command(&python).arg(format!("dev/benchmarks/peers/{program}")).args(args).env("BUILD", &build))?;
    Ok("see docs/benchmarks.md and docs/migrate.md".to_owned())
}
