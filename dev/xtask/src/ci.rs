//! `cargo xtask ci`: the checks that a change must pass, the fast ones first.

use std::fs::File;
use std::path::PathBuf;
use std::process::Child;
use std::time::Instant;

use crate::run::{cargo, command, output, read, run, target_folder};
use crate::toolchain::Toolchain;
use crate::{Outcome, compat, layers, package, peers, servers, simulate, subcommands, systems, test, tree, versions};

type Step = (&'static str, fn() -> Outcome);

/// Each step returns a remark about what it checked, or could not check.
const STEPS: &[Step] = &[
    ("tree", tree::main),
    ("layers", || subcommands::main().and_then(|_| layers::main(&["tenure", "tenure-cli"]))),
    ("fmt", fmt),
    ("python", peers::lint),
    ("clippy", clippy),
    ("extras", test::build_the_rest),
    ("features", features),
    ("docs", docs),
    ("systems", systems::check),
    ("deny", deny),
    ("build", test::build),
    ("test", || test::main(&[])),
    ("page", page),
];

/// The tests mostly wait. So when all steps run, these steps use the idle processors during the tests.
/// Each group has a process of its own. Steps that share cargo's folder would only wait for each other, so they are one group.
const BESIDE_TESTS: [&[&str]; 2] = [&["clippy", "extras", "features", "docs"], &["systems"]];

/// The steps that only run if they are named: before a release, and after a change of what they check.
const NAMED_STEPS: &[Step] = &[
    ("long", long),
    ("msrv", msrv),
    ("crates", crates),
    ("servers", versions::main),
    ("deb", package::check),
    ("simulate", || simulate::main(&["--seeds", "5000"])),
    ("compat", || compat::main(&[])),
    ("wine", systems::wine),
    ("kubernetes", crate::kubernetes::main),
];

/// The libraries that are published. The command is published, too.
pub(crate) const LIBRARIES: [&str; 3] = ["tenure-fence", "tenure", "tenure-transactions"];

/// Runs the steps of each change, or those named, until one fails.
pub(crate) fn main(names: &[&str]) -> Outcome {
    let all = || STEPS.iter().chain(NAMED_STEPS);
    if let Some(other) = names.iter().find(|name| all().all(|(step, _)| step != *name)) {
        let steps: Vec<_> = all().map(|(name, _)| *name).collect();
        return Err(format!("there is no step {other}; there are {}", steps.join(", ")));
    }
    servers::ensure_protoc()?;
    let (mut summary, mut outcome, mut beside) = (String::new(), Ok(String::new()), Vec::new());
    let steps: Vec<&Step> = match names {
        [] => STEPS.iter().filter(|(name, _)| !BESIDE_TESTS.concat().contains(name)).collect(),
        names => all().filter(|(name, _)| names.contains(name)).collect(),
    };
    for (name, step) in steps {
        if names.is_empty() && *name == "test" {
            beside.extend(BESIDE_TESTS.map(|group| (group, start_beside_tests(group))));
        }
        println!("\n== {name}");
        let start = Instant::now();
        outcome = step().map_err(|error| format!("{name}: {error}"));
        let seconds = start.elapsed().as_secs_f64();
        let remark = outcome.as_deref().unwrap_or("FAILED");
        println!("== {name}: {seconds:.1} s");
        summary += &format!("{name:8}{seconds:8.1} s  {remark}\n");
        if outcome.is_err() {
            break;
        }
    }
    for (group, child) in beside {
        outcome = child.and_then(|child| finish_beside_tests(group, child)).and(outcome);
    }
    println!("\n{summary}");
    outcome
}

/// Starts this program for a group of [`BESIDE_TESTS`], with a priority that lets it use only idle processors. Its output goes to a file, so that
/// it does not mix with that of the tests.
fn start_beside_tests(group: &[&str]) -> Result<Child, String> {
    let start = || {
        let idle = ["chrt", "--idle", "0"];
        let prefix =
            if output(command(idle[0]).args(&idle[1..]).arg("true")).is_some() { idle } else { ["nice", "-n", "19"] };
        let log = File::create(log_of(group))?;
        let mut steps = command(prefix[0]);
        steps.args(&prefix[1..]).arg(std::env::current_exe()?).arg("ci").args(group);
        steps.stdout(log.try_clone()?).stderr(log).spawn()
    };
    start().map_err(|error| format!("{} did not start: {error}", group.join(", ")))
}

fn log_of(group: &[&str]) -> PathBuf {
    target_folder().join(format!("beside-tests-{}.log", group[0]))
}

fn finish_beside_tests(group: &[&str], mut child: Child) -> Result<(), String> {
    let has_passed = child.wait().is_ok_and(|status| status.success());
    println!("{}", read(&log_of(group).to_string_lossy())?);
    if has_passed { Ok(()) } else { Err(format!("one of {} failed: see above", group.join(", "))) }
}

fn fmt() -> Outcome {
    run(&mut cargo("fmt --all --check"))?;
    Ok(String::new())
}

fn clippy() -> Outcome {
    run(&mut cargo("clippy --workspace --all-targets --all-features -- -D warnings"))?;
    Ok(String::new())
}

/// Checks each library without features, and with each feature alone: all other steps turn on all of them. It is compiled as in a
/// release, because the compiler finds some errors only then.
fn features() -> Outcome {
    let mut count = 0;
    for library in LIBRARIES {
        let manifest = read(&format!("{library}/Cargo.toml"))?;
        for feature in [""].into_iter().chain(features_in(&manifest)) {
            let mut clippy = cargo("clippy --quiet --lib --no-default-features");
            clippy
                .env("CARGO_INCREMENTAL", "0")
                .args(["--config", &format!("profile.dev.package.{library}.opt-level=3")]);
            run(clippy.args(["--package", library, "--features", feature, "--", "-D", "warnings"]))?;
            count += 1;
        }
    }
    Ok(format!("{count} builds"))
}

pub(crate) fn features_in(manifest: &str) -> impl Iterator<Item = &str> {
    let section = manifest.lines().skip_while(|line| *line != "[features]").skip(1);
    let lines = section.take_while(|line| !line.starts_with('[')).filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| Some(line.split_once(" = ")?.0)).filter(|name| *name != "default")
}

/// The advisories need a git host, the other checks do not.
fn deny() -> Outcome {
    let mut prebuilt = None;
    if output(&mut cargo("deny --version")).is_none() {
        println!("cargo-deny is missing: installing it from conda-forge if there is micromamba, or else with cargo");
        prebuilt = versions::install("cargo-deny").ok().map(|folder| folder.join("bin/cargo-deny"));
        prebuilt = prebuilt.filter(|program| program.exists());
        if prebuilt.is_none() {
            // An optimised build would take minutes longer and save a second.
            run(&mut cargo("install --quiet --locked --debug cargo-deny"))?;
        }
    }
    let deny = |args: &str| {
        let mut deny = prebuilt.as_ref().map_or_else(|| cargo("deny"), command);
        deny.args(args.split(' '));
        deny
    };
    run(&mut deny("check bans licenses sources"))?;
    if run(deny("fetch db").env("GIT_TERMINAL_PROMPT", "0")).is_err() {
        return Ok("advisories NOT checked: their database cannot be fetched from here".to_owned());
    }
    run(&mut deny("check --disable-fetch advisories"))?;
    Ok(String::new())
}

/// Builds the documentation with the features that docs.rs shows: all but the internals.
fn docs() -> Outcome {
    // Libraries in one call share their dependencies. The last one turns the internals of `tenure` on, so it needs its own.
    for libraries in [&LIBRARIES[..2], &LIBRARIES[2..]] {
        run(cargo("doc --lib --no-deps").args(without("internals", libraries)?).env("RUSTDOCFLAGS", "-D warnings"))?;
    }
    Ok(String::new())
}

/// The arguments that select the libraries with all features but one.
pub(crate) fn without(feature: &str, libraries: &[&str]) -> Result<Vec<String>, String> {
    let mut args = Vec::new();
    for library in libraries {
        let manifest = read(&format!("{library}/Cargo.toml"))?;
        // Not `library/feature`: a library is its own dev-dependency, and cargo would take that for the dependency's feature.
        let features = features_in(&manifest).filter(|name| *name != feature);
        // But cargo refuses these two names if `tenure-transactions` is selected, which has optional dependencies of the same names.
        let features = features.map(|name| match name {
            "rusqlite" | "tokio-postgres" if libraries.contains(&"tenure-transactions") => format!("tenure/{name}"),
            name => name.to_owned(),
        });
        args.extend([format!("--package={library}"), format!("--features={}", features.collect::<Vec<_>>().join(","))]);
    }
    Ok(args)
}

/// Lints and type-checks the script of `tenure ui`, and tests the page in Chromium. Only this step needs Node.
fn page() -> Outcome {
    servers::ensure_browser()?;
    for args in ["ci --ignore-scripts --no-audit --no-fund", "run check"] {
        run(command("npm").args(args.split(' ')).current_dir("tenure-cli/page"))?;
    }
    run(&mut cargo("test --workspace --all-features --test cli -- --ignored the_page_works_in_chromium"))?;
    Ok(String::new())
}

/// The tests that take too long for each change: above all, each promise on each store after each incident.
fn long() -> Outcome {
    servers::ensure(true)?;
    // A test with 10,000 holders needs a processor of its own. The promises choose their number of threads themselves.
    let mut tests =
        cargo("test --workspace --all-features --no-fail-fast --tests -- --ignored long_ --skip kubernetes");
    run(tests.env("RUST_TEST_THREADS", "1"))?;
    Ok(String::new())
}

/// Checks the libraries with the oldest compiler that `Cargo.toml` promises, if it can be installed.
fn msrv() -> Outcome {
    let manifest = read("Cargo.toml")?;
    let version = manifest.lines().find_map(|line| line.strip_prefix("rust-version = \"")?.strip_suffix('"'));
    let version = version.ok_or("Cargo.toml has no rust-version")?;
    let Some(toolchain) = Toolchain::of_version(version) else {
        return Ok(format!("NOT checked: neither rustup nor micromamba can install Rust {version} here"));
    };
    // sqlx 0.9 needs a newer compiler.
    let packages = without("sqlx-09", &LIBRARIES)?;
    run(toolchain.cargo("check --lib").args(packages))?;
    Ok(format!("with Rust {version}"))
}

/// Packs the published crates. `cargo package` also builds each from its package, which takes minutes: do that before publishing.
fn crates() -> Outcome {
    let packages = LIBRARIES.iter().chain(&["tenure-cli"]).flat_map(|name| ["--package", name]);
    run(cargo("package --quiet --allow-dirty --no-verify").args(packages))?;
    Ok(String::new())
}

#[cfg(test)]
mod tests {
    use super::features_in;

    #[test]
    fn all_features_but_the_default_are_found() {
        let manifest = "[lib]\nname = \"x\"\n[features]\ndefault = [\"a\"]\n## a = b\na = [\n]\n\nb = []\n[dependencies]\nc = \"1\"";
        assert_eq!(features_in(manifest).collect::<Vec<_>>(), ["a", "b"]);
    }
}
