//! `cargo xtask chaos`: builds the test program `tenure/tests/chaos` and passes the options on to it.

use std::process::Command;
use std::time::Instant;

use crate::run::run;
use crate::workspace::cargo_test;
use crate::{Outcome, bugs, kubernetes, servers};

const TEST: &str = "--quiet --test chaos";

pub(crate) fn main(args: &[&str]) -> Outcome {
    servers::ensure(true)?;
    if let ["--bugs", names @ ..] = args {
        return bugs::find("tenure/tests/chaos/bugs", names, || cargo_test(TEST), hunt);
    }
    let mut command = with_options(cargo_test(TEST), args)?;
    if args.contains(&"--list") || args.contains(&"--json") {
        // The output must contain nothing else.
        let good = command.status().is_ok_and(|status| status.success());
        return if good { Ok(String::new()) } else { Err("a guarantee was broken".to_owned()) };
    }
    let start = Instant::now();
    run(&mut command)?;
    Ok(format!("all guarantees held, in {:.0} s with the build", start.elapsed().as_secs_f64()))
}

fn with_options(mut test: Command, args: &[&str]) -> Result<Command, String> {
    if args.contains(&"kubernetes") || !(args.contains(&"--topology") || args.contains(&"--list")) {
        test.env("KUBERNETES_BIN", kubernetes::programs()?);
    }
    test.args(["--", "chaos"]).args(args);
    Ok(test)
}

/// The name of a bug has the topology and the nemesis that must find it.
fn hunt(bug: &str, test: Command) -> Outcome {
    let (topology, nemesis) = bug.split_once('.').ok_or("its name is not TOPOLOGY.NEMESIS")?;
    let mut test = with_options(test, &["--topology", topology, "--nemesis", nemesis, "--seconds", "20"])?;
    let output = test.output().map_err(|error| format!("the test did not start: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let overlap = text.lines().find(|line| line.contains("was certain"));
    overlap.map(|line| line.trim().to_owned()).ok_or_else(|| format!("no holds overlapped: {text}"))
}
