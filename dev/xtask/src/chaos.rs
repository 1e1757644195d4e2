//! `cargo xtask chaos`: builds the test program `tenure/tests/chaos` and passes the options on to it.

use std::time::Instant;

use crate::run::run;
use crate::workspace::cargo_test;
use crate::{Outcome, servers};

const TEST: &str = "--quiet --test chaos";

pub(crate) fn main(args: &[&str]) -> Outcome {
    servers::ensure(true)?;
    let mut command = cargo_test(TEST);
    command.args(["--", "chaos"]).args(args);
    if args.contains(&"--list") || args.contains(&"--json") {
        // The output must contain nothing else.
        let good = command.status().is_ok_and(|status| status.success());
        return if good { Ok(String::new()) } else { Err("a guarantee was broken".to_owned()) };
    }
    let start = Instant::now();
    run(&mut command)?;
    Ok(format!("all guarantees held, in {:.0} s with the build", start.elapsed().as_secs_f64()))
}
