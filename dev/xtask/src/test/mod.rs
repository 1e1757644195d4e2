//! `cargo xtask test`, and the steps of `ci` that run the later tiers.
//!
//! `programs.rs` builds and lists the tests, `tier.rs` reads what they declare, `processes.rs` runs them, and `total.rs` counts.

mod processes;
mod programs;
mod tier;
mod total;

use self::programs::{Program, Test};
use self::tier::TIERS;
pub(crate) use self::tier::Tier;
use crate::run::{cargo, errors, read, run, run_some_tests, stdout, target_folder};
use crate::targets::EVERY_TEST;
use crate::workspace::cargo_test;
use crate::{Outcome, bench, kubernetes, python, servers};

pub(crate) fn main(args: &[&str]) -> Outcome {
    let at = args.iter().position(|arg| *arg == "--").unwrap_or(args.len());
    let (mut options, filters) = (args[..at].iter(), args.get(at + 1..).unwrap_or_default());
    let (mut installs, mut lists, mut tiers) = (true, false, Vec::new());
    while let Some(option) = options.next() {
        match *option {
            "--no-install" => installs = false,
            "--list" => lists = true,
            "--tier" => tiers.push(match Tier::named(options.next().unwrap_or(&"")) {
                Ok(tier @ (Tier::Quick | Tier::Ci | Tier::Kubernetes | Tier::Long)) => tier,
                _ => return Err(
                    "--tier needs one of quick, ci, kubernetes and long. The others have `cargo xtask ci page optimised compat`"
                        .to_owned(),
                ),
            }),
            other => {
                return Err(format!(
                    "`cargo xtask test` does not know {other}: write filters after `--`, or see --help"
                ));
            }
        }
    }
    if filters.iter().any(|filter| filter.starts_with('-')) {
        if lists || !tiers.is_empty() {
            return Err(
                "options after `--` go to `cargo test`, which knows no tiers. Leave out --tier and --list".to_owned()
            );
        }
        return plain_cargo_test(filters, installs);
    }
    if let [filter] = filters
        && let Some(name) = filter.strip_prefix(python::FILTER)
        && !lists
    {
        servers::ensure_quick(installs)?;
        return python::test(name);
    }
    if tiers.is_empty() {
        tiers = match filters {
            _ if lists => TIERS.map(|tier| tier.0).into(),
            [] => vec![Tier::Quick],
            _ => vec![Tier::Quick, Tier::Ci],
        };
    }
    let matches = |test: &Test| filters.is_empty() || filters.iter().any(|filter| test.name.contains(filter));
    let is_wanted = |test: &Test| tiers.contains(&test.needs.tier) && matches(test);
    let last = tiers.iter().copied().fold(Tier::Quick, Tier::max);
    if lists {
        servers::check_protoc()?;
        return Ok(list(&programs::build(last)?.0, is_wanted));
    }
    let (programs, unbuilt) = prepare(last, installs)?;
    let rest = left_out(&programs, &unbuilt, |test| matches(test) && !is_wanted(test));
    let mut outcomes = vec![run_tests(&programs, is_wanted)];
    if filters.is_empty() && tiers.contains(&Tier::Quick) {
        outcomes.push(python::test(""));
    }

    let lines: Vec<&str> = outcomes.iter().map(|(Ok(sum) | Err(sum))| sum.as_str()).collect();
    let summary = format!("\n{}\n{rest}", lines.join("\n"));
    if outcomes.iter().all(Result::is_ok) { Ok(summary) } else { Err(summary) }
}

/// Lets cargo run all test programs with these arguments, whatever their tier.
fn plain_cargo_test(args: &[&str], installs: bool) -> Outcome {
    let mut test = cargo_test(&format!("--no-fail-fast --lib --bins {EVERY_TEST} --"));
    test.args(args);
    if args.contains(&"--list") {
        servers::check_protoc()?;
        run(&mut test)?;
    } else {
        servers::ensure(installs)?;
        run_some_tests(&mut test)?;
    }
    Ok(String::new())
}

/// Runs all tests of one tier.
pub(crate) fn tier(tier: Tier) -> Outcome {
    run_tests(&prepare(tier, true)?.0, |test| test.needs.tier == tier)
}

/// Provides what the tests of `last` and of earlier tiers start, and returns the result of [`programs::build`].
fn prepare(last: Tier, installs: bool) -> Result<(Vec<Program>, Vec<String>), String> {
    let hint = |error| format!("{error}\nA plain `cargo test` runs the tests that need no server.");
    if last == Tier::Quick {
        servers::ensure_quick(installs).map_err(hint)?;
    } else {
        servers::ensure(installs).map_err(hint)?;
        build_examples()?;
    }
    programs::build(last)
}

fn run_tests(programs: &[Program], is_wanted: impl Fn(&Test) -> bool) -> Outcome {
    let mut variables = Vec::new();
    if tests(programs).any(|test| is_wanted(test) && test.starts_api_servers()) {
        variables.push(("KUBERNETES_BIN", kubernetes::programs()?));
    }
    match processes::batches(programs, is_wanted) {
        batches if batches.is_empty() => Err("no test was selected. `cargo xtask test --list` names all".to_owned()),
        batches => processes::run(batches, &variables).outcome(),
    }
}

fn tests(programs: &[Program]) -> impl Iterator<Item = &Test> {
    programs.iter().flat_map(|program| &program.tests)
}

fn list(programs: &[Program], is_wanted: impl Fn(&Test) -> bool) -> String {
    let mut lines = Vec::new();
    for program in programs {
        let wanted = program.tests.iter().filter(|test| is_wanted(test));
        lines.extend(wanted.map(|test| format!("{} {} {}", program.name, test.name, test.needs.tier.name())));
    }
    lines.sort();
    lines.join("\n")
}

/// Says what has not run, and how to run it.
fn left_out(programs: &[Program], unbuilt: &[String], is_left_out: impl Fn(&Test) -> bool) -> String {
    let mut text = "\nLeft out:\n".to_owned();
    for (tier, name, command) in TIERS {
        let count = tests(programs).filter(|test| test.needs.tier == tier && is_left_out(test)).count();
        if let Some(command) = command.filter(|_| count > 0) {
            text += &format!("  {count} of the built tests, in the tier {name}: `{command}`\n");
        }
    }
    if !unbuilt.is_empty() {
        text += &format!("  the test programs {}\n", unbuilt.join(", "));
    }
    text + "  the doctests and the loom models: `cargo xtask ci doctests loom`\n\
            `.ci/run` runs these, but not loom, the tiers long, optimised and compat, or the programs in examples/. \
            `cargo xtask release` runs everything."
}

/// Builds all test programs and examples of the workspace.
pub(crate) fn build() -> Outcome {
    build_examples()?;
    Ok(format!("{} test programs", programs::build(Tier::Ci)?.0.len()))
}

/// Builds the examples, which tests of the later tiers start. `cargo test` only does that if no option selects targets.
fn build_examples() -> Result<(), String> {
    stdout(&mut cargo_test("--no-run")).map(drop)
}

/// Runs the examples of the API docs and of the manual.
pub(crate) fn doctests() -> Outcome {
    servers::ensure(true)?;
    run(&mut cargo_test("--quiet --doc")).map(|()| String::new())
}

/// Runs the programs of `examples/`. They are outside of the workspace, whose lock file cannot have both `sqlx` and `rusqlite`. With
/// the workspace's profile, they share the dependencies that have the same features.
pub(crate) fn examples() -> Outcome {
    servers::ensure(true)?;
    let mut programs = cargo("test --quiet --manifest-path examples/Cargo.toml --config profile.dev.debug=false");
    run(programs.arg("--target-dir").arg(target_folder()))?;
    let printed = errors(programs.args(["--color", "never", "--test", "guesses"]))?;
    for (guess, item) in read("examples/guesses.rs")?.lines().filter_map(|line| line.split_once("; // ")) {
        if !printed.contains(&format!("help: `{item}`")) {
            return Err(format!("{printed}\nthe compiler does not name `{item}` for `{}`", guess.trim()));
        }
    }
    Ok(String::new())
}

/// Lints and tests the programs of `examples/orm`.
pub(crate) fn orm() -> Outcome {
    const MANIFEST: &str = "--manifest-path examples/orm/Cargo.toml";
    servers::ensure(true)?;
    run(&mut cargo(&format!("fmt {MANIFEST} --check")))?;
    for (subcommand, more) in [("clippy", "--all-targets -- -D warnings"), ("test", "")] {
        let mut command = cargo(&format!("{subcommand} --quiet {MANIFEST} --config profile.dev.debug=false"));
        run(command.arg("--target-dir").arg(target_folder()).args(more.split_whitespace()))?;
    }
    Ok(String::new())
}

/// Runs the crowds on SQLite in an optimised build, which the store's limits assume. It shares the build of the benchmarks.
pub(crate) fn optimised() -> Outcome {
    let mut crowds = cargo(&format!("test --profile bench {} --test sqlite", bench::SELECTION));
    run_some_tests(crowds.args(["--", "--ignored", "--test-threads", "1", "crowds::"])).map(|()| String::new())
}

/// Runs the models that try every order of threads. They need a build of their own, in which the library's other tests do not work.
pub(crate) fn loom() -> Outcome {
    let mut models = cargo("test --package tenure --lib --no-default-features -- model::model_");
    let flags = std::env::var("RUSTFLAGS").unwrap_or_default() + " --cfg loom";
    models.env("CARGO_TARGET_DIR", target_folder().join("loom")).env("RUSTFLAGS", flags.trim_start());
    run_some_tests(&mut models).map(|()| String::new())
}
