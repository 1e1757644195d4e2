//! `cargo xtask ci` runs the checks that a change must pass, and `cargo xtask release` also those that a release must pass.

use std::fs::File;
use std::path::PathBuf;
use std::process::Child;
use std::time::Instant;

use crate::passed::Passed;
use crate::run::{command, output, read, run, target_folder};
use crate::test::{self, Tier};
use crate::{
    NOT_RUN, Outcome, chaos, compat, hosts, kubernetes, layers, lint, package, peers, publish, python, servers,
    simulate, subcommands, systems, tree, versions,
};

/// A step returns a remark about what it checked, or could not check.
type Step = (&'static str, fn() -> Outcome);

const OF_A_CHANGE: &[Step] = &[
    ("tree", tree::main),
    ("layers", || {
        subcommands::main().and_then(|_| layers::main(&["tenure", "tenure-transactions", "tenure-cli", "dev/xtask"]))
    }),
    ("fmt", lint::fmt),
    ("python", python::lint),
    ("deny", lint::deny),
    ("advisories", lint::advisories),
    ("test", || test::main(&[])),
    ("build", test::build),
    ("clippy", lint::clippy),
    ("slow", || test::tier(Tier::Ci)),
    ("kubernetes", || test::tier(Tier::Kubernetes)),
    ("page", page),
    ("doctests", test::doctests),
];

const OF_A_RELEASE: &[Step] = &[
    ("loom", test::loom),
    ("docs", lint::docs),
    ("examples", test::examples),
    ("orm", test::orm),
    ("kubeconfig", kubernetes::kubeconfig),
    ("long", || test::tier(Tier::Long)),
    ("optimised", test::optimised),
    ("features", lint::features),
    ("systems", systems::check),
    ("msrv", lint::msrv),
    ("hosts", hosts::main),
    ("fuzz", || run(&mut command("dev/fuzz/lint")).map(|()| String::new())),
    ("crates", publish::crates),
    ("servers", versions::main),
    ("compat", || compat::main(&[])),
    ("semver", compat::semver),
    ("interop", || peers::main("interop.py", &[])),
    ("wine", systems::wine),
    ("simulate", || simulate::main(&["--seeds", "5000"])),
    ("bugs", || simulate::main(&["--bugs"])),
    ("job-bugs", || simulate::main(&["--job-bugs"])),
    ("chaos-bugs", || chaos::main(&["--bugs"])),
    ("deb", package::check),
    ("package", package::release),
    ("pip", python::install_from_source),
    ("wheels", python::wheels),
];

/// The slow tests mostly wait. So in a whole run of `ci`, these steps use the idle processors meanwhile, each in its own process.
const BESIDE_TESTS: [&str; 1] = ["clippy"];

/// These steps write the files of a release. Each run makes them again, so that none is left from another commit.
const MAKE_FILES: [&str; 3] = ["crates", "package", "wheels"];

/// Runs the steps of a change, or those named.
pub(crate) fn main(args: &[&str]) -> Outcome {
    let (named, skipped) = names(args)?;
    servers::ensure_protoc()?;
    let mut table = Table { skipped, ..Table::default() };
    if !named.is_empty() {
        for step in steps().filter(|step| named.contains(&step.0)) {
            table.run(step);
        }
        return table.outcome();
    }
    let mut beside = Vec::new();
    for step in OF_A_CHANGE {
        if BESIDE_TESTS.contains(&step.0) {
            beside.push((step.0, Instant::now(), start_beside_tests(step.0, args)));
        } else {
            table.run(step);
        }
    }
    for (name, since, child) in beside {
        table.add(name, since, child.and_then(|child| finish_beside_tests(name, child)));
    }
    table.outcome()
}

/// Runs all steps that have not passed on this commit, and always `advisories` and [`MAKE_FILES`]. A step that cannot run on this
/// machine fails, unless it is skipped by name.
pub(crate) fn release(args: &[&str]) -> Outcome {
    let (named, skipped) = names(args)?;
    if let [name, ..] = named[..] {
        return Err(format!("a release runs all steps. Use `cargo xtask ci {name}`, or `--skip {name}`"));
    }
    publish::check_sources()?;
    servers::ensure_protoc()?;
    let _ = std::fs::remove_dir_all(package::dist()?);
    let mut table = Table { skipped, is_release: true, ..Table::default() };
    let passed = Passed::on_this_commit()?;
    for step in steps() {
        let name = step.0;
        // New advisories appear without a new commit.
        let is_always_repeated = MAKE_FILES.contains(&name) || name == "advisories";
        if !is_always_repeated && let Some(remark) = passed.remark(name) {
            table.rows += &format!("\n{name:24}ok      earlier  {remark}");
            continue;
        }
        let remark_if_passed = table.run(step);
        passed.check_unchanged()?;
        if let Some(remark) = remark_if_passed {
            passed.add(name, &remark)?;
        }
    }
    // The files must not look ready if a step has failed, or if some are missing. A check that is skipped by name does not count.
    if table.errors.is_empty() && !table.skipped.iter().any(|name| MAKE_FILES.contains(name)) {
        table.run(&("checksums", package::checksums));
    }
    table.outcome()
}

fn steps() -> impl Iterator<Item = &'static Step> {
    OF_A_CHANGE.iter().chain(OF_A_RELEASE)
}

/// The steps before `--skip`, and those after it.
fn names<'a>(args: &[&'a str]) -> Result<(Vec<&'a str>, Vec<&'a str>), String> {
    let known: Vec<_> = steps().map(|step| step.0).collect();
    if let Some(other) = args.iter().find(|arg| **arg != "--skip" && !known.contains(arg)) {
        return Err(format!("there is no step {other}; there are {}", known.join(", ")));
    }
    if args.last() == Some(&"--skip") {
        return Err(format!("--skip needs the names of steps; there are {}", known.join(", ")));
    }
    let mut parts = args.split(|arg| *arg == "--skip");
    Ok((parts.next().unwrap_or_default().to_vec(), parts.flatten().copied().collect()))
}

/// The results of the steps. A failure does not keep the later steps from running.
#[derive(Default)]
struct Table<'a> {
    skipped: Vec<&'a str>,
    is_release: bool,
    rows: String,
    /// They are repeated at the end, so that a log whose start was cut off still has them.
    errors: String,
}

impl Table<'_> {
    /// Returns the step's remark if it has run and passed.
    fn run(&mut self, (name, step): &Step) -> Option<String> {
        if self.skipped.contains(name) {
            self.rows += &format!("\n{name:24}skipped");
            return None;
        }
        println!("\n== {name}");
        let since = Instant::now();
        let outcome = step();
        if let Err(error) = &outcome {
            println!("{error}");
        }
        self.add(name, since, outcome.clone());
        outcome.ok().filter(|remark| !remark.contains(NOT_RUN))
    }

    fn add(&mut self, name: &str, since: Instant, outcome: Outcome) {
        let (verdict, remark) = match outcome {
            Ok(remark) if !remark.contains(NOT_RUN) => ("ok", remark.replace('\n', "; ")),
            Ok(remark) if !self.is_release => ("", remark),
            Ok(remark) => return self.add(name, since, Err(format!("{remark}. Mend that, or give `--skip {name}`"))),
            Err(error) => {
                self.errors += &format!("\n== {name} failed: {error}\n");
                ("FAILED", error.lines().last().unwrap_or_default().to_owned())
            }
        };
        self.rows += &format!("\n{name:24}{verdict:7}{:6} s  {remark}", since.elapsed().as_secs());
    }

    fn outcome(self) -> Outcome {
        if self.errors.is_empty() { Ok(self.rows) } else { Err(self.errors + &self.rows) }
    }
}

/// Starts this program for one of [`BESIDE_TESTS`], with a priority that lets it use only idle processors. Its output goes to a file, so that
/// it does not mix with that of the tests.
fn start_beside_tests(name: &str, args: &[&str]) -> Result<Child, String> {
    let start = || {
        let idle = ["chrt", "--idle", "0"];
        let prefix =
            if output(command(idle[0]).args(&idle[1..]).arg("true")).is_some() { idle } else { ["nice", "-n", "19"] };
        let log = File::create(log_of(name))?;
        let mut steps = command(prefix[0]);
        steps.args(&prefix[1..]).arg(std::env::current_exe()?).args(["ci", name]).args(args);
        steps.stdout(log.try_clone()?).stderr(log).spawn()
    };
    start().map_err(|error| format!("{name} did not start: {error}"))
}

fn log_of(name: &str) -> PathBuf {
    target_folder().join(format!("beside-tests-{name}.log"))
}

fn finish_beside_tests(name: &str, mut child: Child) -> Outcome {
    let has_passed = child.wait().is_ok_and(|status| status.success());
    let log = read(&log_of(name).to_string_lossy())?;
    println!("{log}");
    let not_run = log.lines().filter_map(|line| Some(&line[line.find(NOT_RUN)?..]));
    if has_passed { Ok(not_run.collect::<Vec<_>>().join("; ")) } else { Err("see its output above".to_owned()) }
}

/// Lints and type-checks the script of `tenure ui`, and tests the page in Chromium. Only this step needs Node.
fn page() -> Outcome {
    // npm checks the version of Node.js. Debian's is too old, so we don't install it.
    output(command("npm").arg("--version")).ok_or("this needs Node.js 26 or later, with npm. Install it")?;
    servers::ensure_browser()?;
    for args in ["ci --ignore-scripts --no-audit --no-fund", "run check"] {
        run(command("npm").args(args.split(' ')).current_dir("tenure-cli/page"))?;
    }
    test::tier(Tier::Page)
}

#[cfg(test)]
mod tests {
    use super::{NOT_RUN, Step, Table, names};

    #[test]
    fn a_release_fails_for_a_step_that_did_not_run_unless_it_is_skipped_by_name() {
        let steps: [Step; 2] = [("wine", || Ok(format!("{NOT_RUN}: no tool"))), ("fmt", || Ok("later".to_owned()))];
        let run = |is_release, args| {
            let mut table = Table { skipped: names(args).unwrap().1, is_release, ..Table::default() };
            let passed: Vec<_> = steps.iter().filter_map(|step| table.run(step)).collect();
            assert_eq!(passed, ["later"], "only a step that has run counts as passed");
            table.outcome()
        };
        let error = run(true, &[]).unwrap_err();
        assert!(error.contains("`--skip wine`") && error.ends_with("later"), "{error}");
        assert!(run(true, &["--skip", "wine"]).unwrap().contains("skipped"));
        assert!(run(false, &[]).unwrap().contains(NOT_RUN));
        assert!(names(&["--skip"]).is_err() && names(&["--skip", "beer"]).is_err());
    }
}
