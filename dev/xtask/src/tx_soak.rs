//! `cargo xtask tx-soak`: runs the bank test of `tenure-transactions/tests/twophase/soak` at full size.

use std::time::Instant;

use crate::run::run;
use crate::workspace::cargo_test;
use crate::{Outcome, servers};

/// Sixteen processes and their servers share the machine, so the library is optimized.
const TEST: &str = "--quiet --config profile.dev.opt-level=2 --test twophase";
const WAYS: [&str; 5] = ["redis", "postgres", "both", "saga", "tenants"];

/// `[--on redis|postgres|both|saga|tenants] [--transfers N] [--processes P] [--kills K]`
pub(crate) fn main(args: &[&str]) -> Outcome {
    let (mut ways, mut transfers, mut processes, mut kills) = (WAYS.to_vec(), 100_000, 16, 200);
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let value = args.next().ok_or_else(|| format!("{arg} needs a value: see --help"))?;
        let number = || value.parse::<u32>().map_err(|_| format!("{arg} needs a number, not {value}: see --help"));
        match *arg {
            "--on" if WAYS.contains(value) => ways = vec![value],
            "--on" => return Err(format!("--on is one of {}, not {value}", WAYS.join(", "))),
            "--transfers" => transfers = number()?,
            "--processes" => processes = number()?,
            "--kills" => kills = number()?,
            other => return Err(format!("`cargo xtask tx-soak` does not know {other}: see --help")),
        }
    }
    servers::ensure(true)?;
    let start = Instant::now();
    for way in ways {
        let mut command = cargo_test(TEST);
        command.args(["--", "soak", way]).args([transfers, processes, kills].map(|number| number.to_string()));
        run(&mut command)?;
    }
    Ok(format!("all accounts are correct, after {:.0} s with the build", start.elapsed().as_secs_f64()))
}
