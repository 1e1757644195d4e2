//! `cargo xtask test`: installs the servers that the tests need, and runs all tests.
//!
//! The loom models, which try every order of threads, need a build of their own: without features, in `target/loom`.

use std::fmt;
use std::io::IsTerminal;
use std::process::Command;

use crate::run::{cargo, run, watch};
use crate::{Outcome, servers};

/// Runs the tests and returns the sum of what all test programs counted.
pub(crate) fn main(args: &[&str]) -> Outcome {
    let at = args.iter().position(|arg| *arg == "--").unwrap_or(args.len());
    let (options, filter) = (&args[..at], args.get(at + 1..).unwrap_or_default());
    if let Some(other) = options.iter().find(|option| **option != "--no-install") {
        return Err(format!("`cargo xtask test` does not know {other}: write filters after `--`"));
    }
    servers::ensure(options.is_empty())?;
    let mut tests = cargo("test --workspace --all-features --no-fail-fast --");
    if std::io::stdout().is_terminal() {
        // Our pipe would make the test programs leave out the colours.
        tests.arg("--color=always");
    }
    let mut total = Total::default();
    let mut ended = watch(tests.args(filter), |line| total.add(line));
    if filter.is_empty() {
        ended = ended.and(watch(&mut examples(), |line| total.add(line)));
    }
    if filter.iter().all(|name| name.starts_with("model")) {
        let filter = if filter.is_empty() { &["model::model_"] } else { filter };
        ended = ended.and(watch(models().arg("--").args(filter), |line| total.add(line)));
    }
    match ended {
        Ok(()) => Ok(total.to_string()),
        Err(error) if total.programs == 0 => Err(error),
        Err(error) => {
            // A program that crashed has not counted its failure.
            total.failed = total.failed.max(1);
            Err(format!("{error}\n{}{total}", total.failures))
        }
    }
}

/// Builds the test programs of the workspace.
pub(crate) fn build() -> Outcome {
    run(&mut cargo("test --workspace --all-features --no-run")).map(|()| String::new())
}

/// Builds the test programs that run after those of the workspace.
pub(crate) fn build_the_rest() -> Outcome {
    [examples(), models()].iter_mut().try_for_each(|tests| run(tests.arg("--no-run"))).map(|()| String::new())
}

/// They are outside of the workspace, whose lock file cannot have both `sqlx` and `rusqlite`. With the workspace's profile, they share
/// the dependencies that have the same features.
fn examples() -> Command {
    cargo("test --manifest-path examples/Cargo.toml --target-dir target --config profile.dev.debug=false")
}

/// Other tests of the library do not work with loom.
fn models() -> Command {
    let given = |name: &str| std::env::var(name).ok();
    let target = given("CARGO_TARGET_DIR").unwrap_or_else(|| "target".to_owned());
    let flags = given("RUSTFLAGS").unwrap_or_default() + " --cfg loom";
    let mut models = cargo("test --package tenure --lib --no-default-features");
    models.env("CARGO_TARGET_DIR", format!("{target}/loom")).env("RUSTFLAGS", flags.trim_start());
    models
}

#[derive(Default)]
struct Total {
    programs: u32,
    passed: u32,
    failed: u32,
    /// The end of each failed test's output. It is repeated after all tests, so that a log whose start was cut off still has it.
    failures: String,
    /// The heading and the lines of the failure that is being read.
    failure: Vec<String>,
}

/// How many of its last lines are repeated for each failed test.
const FAILURE_LINES: usize = 40;

impl Total {
    /// Reads the next line of a test program, which may have counts or belong to a failure.
    fn add(&mut self, line: &str) {
        self.add_to_failures(line);
        let Some(counts) = line.strip_prefix("test result: ") else { return };
        let count = |what: &str| -> u32 {
            let number = counts.split(what).next().and_then(|before| before.split_whitespace().last());
            number.and_then(|number| number.parse().ok()).unwrap_or(0)
        };
        self.programs += 1;
        self.passed += count(" passed");
        self.failed += count(" failed");
    }

    /// A test program prints `---- name ----` before the output of each failed test, and `failures:` after the last one.
    fn add_to_failures(&mut self, line: &str) {
        let is_heading = line.starts_with("---- ") && line.ends_with(" ----");
        if (is_heading || line == "failures:")
            && let Some((heading, lines)) = std::mem::take(&mut self.failure).split_first()
        {
            let last = &lines[lines.len().saturating_sub(FAILURE_LINES)..];
            self.failures += &format!("{heading}\n{}\n", last.join("\n"));
        }
        if is_heading || !self.failure.is_empty() {
            self.failure.push(line.to_owned());
        }
    }
}

impl fmt::Display for Total {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} passed, {} failed", self.passed, self.failed)
    }
}

#[cfg(test)]
mod tests {
    use super::{FAILURE_LINES, Total};

    #[test]
    fn the_counts_of_all_test_programs_are_summed() {
        let mut total = Total::default();
        total.add("test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.00s");
        total.add("test result: \u{1b}[31mFAILED\u{1b}[m. 4 passed; 2 failed; 0 ignored; 0 measured; 0 filtered out");
        total.add("test the_test_result: 9 passed ... ok");
        assert_eq!((total.programs, total.passed, total.failed), (2, 7, 2));
    }

    #[test]
    fn the_end_of_each_failure_is_kept() {
        let (mut total, long) = (Total::default(), "line\n".repeat(FAILURE_LINES));
        let output =
            format!("test a ... ok\nfailures:\n---- b ----\nbusy\n---- c stdout ----\ncut\n{long}failures:\n    b\n");
        output.lines().for_each(|line| total.add(line));
        assert_eq!(total.failures, format!("---- b ----\nbusy\n---- c stdout ----\n{long}"));
    }
}
