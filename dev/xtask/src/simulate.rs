//! `cargo xtask simulate`: runs the client in a simulated network, and checks that this finds known bugs.

use std::process::Command;
use std::time::Instant;

use crate::run::{cargo, run};
use crate::workspace::cargo_test;
use crate::{Outcome, bugs};

const HERE: &str = "tenure/tests/simulate/bugs";
/// Each bug needs a build of the library, so that build leaves out the real stores, which the simulation does not use.
const TEST_WITH_BUG: &str = "test --quiet --package tenure --no-default-features --test simulate";
const PROMISES: &str = "every_promise_is_kept_in_every_weather";
/// The same for the daemons' random test, which has its own bugs.
const JOBS_BUGS: &str = "tenure/tests/jobs/bugs";
const JOBS_TEST_WITH_BUG: &str = "test --quiet --package tenure --no-default-features --test jobs";
const SEEDS: u64 = 20_000;

pub(crate) fn main(args: &[&str]) -> Outcome {
    let (mut seeds, mut seed, mut rest) = (SEEDS, 0, args.iter().copied());
    while let Some(arg) = rest.next() {
        let target = match arg {
            "--seeds" => &mut seeds,
            "--seed" => &mut seed,
            "--bugs" => return bugs::find(HERE, &rest.collect::<Vec<_>>(), || cargo(TEST_WITH_BUG), hunt),
            "--job-bugs" => {
                return bugs::find(JOBS_BUGS, &rest.collect::<Vec<_>>(), || cargo(JOBS_TEST_WITH_BUG), hunt_in_jobs);
            }
            _ => return Err(format!("`cargo xtask simulate` does not know {arg}: see --help")),
        };
        let value = rest.next().and_then(|value| value.parse().ok());
        *target = value.ok_or_else(|| format!("{arg} needs a number"))?;
    }
    let start = Instant::now();
    run(&mut play(cargo_test("--test simulate"), seeds, seed))?;
    Ok(format!("{seeds} seeds in {:.1} s with the build", start.elapsed().as_secs_f64()))
}

fn play(mut test: Command, seeds: u64, seed: u64) -> Command {
    test.args(["--", "--nocapture", PROMISES]);
    test.env("TENURE_CASES", seeds.to_string()).env("TENURE_SEED", seed.to_string());
    test
}

fn hunt(_: &str, test: Command) -> Outcome {
    let output = play(test, SEEDS, 0).output().map_err(|error| format!("the test did not start: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    let seed = text.lines().find_map(|line| line.split_once("to play it again: ")?.1.rsplit_once(' '));
    let broken = text.lines().find_map(|line| Some(line.split_once(" BROKEN: ")?.1));
    match (seed, broken) {
        (Some((_, seed)), Some(broken)) => Ok(format!("seed {seed}: {}", broken.chars().take(100).collect::<String>())),
        (Some((_, seed)), None) => Ok(format!("seed {seed}, and not again")),
        _ if output.status.success() => Err(format!("{SEEDS} seeds broke no guarantee")),
        _ => Err(format!("the test ended without naming a seed: {}", output.status)),
    }
}

fn hunt_in_jobs(_: &str, mut test: Command) -> Outcome {
    let output = test.args(["--", "--include-ignored", "--nocapture", "random_daemons"]).output();
    let output = output.map_err(|error| format!("the test did not start: {error}"))?;
    if output.status.success() {
        return Err("no seed broke a guarantee".to_owned());
    }
    let stdout = String::from_utf8_lossy(&output.stdout);
    let seed = stdout.lines().rfind(|line| line.starts_with("seed ")).ok_or("the test ended without naming a seed")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let message: String = stderr.lines().skip_while(|line| !line.contains("panicked")).skip(1).map(str::trim).collect();
    Ok(format!("{seed}: {}", message.chars().take(100).collect::<String>()))
}
