//! `cargo xtask compat`: checks this tree against the fixtures of all releases, and against the latest release itself,
//! which it builds from the git history into `target/compat`.
//!
//! `api.rs` compiles that release's programs, and `semver.rs` compares the public APIs.

mod api;
mod semver;

use std::fs;
use std::path::{Path, PathBuf, absolute};

pub(crate) use self::semver::check as semver;
use crate::bugs::copy_tree;
use crate::releases::{LATEST, commit};
use crate::run::{cargo, command, run, run_some_tests};
use crate::workspace::{cargo_test, features_in};
use crate::{Outcome, kubernetes, servers};

const PARTS: [&str; 4] = ["api", "fixtures", "fleet", "network"];
const FOLDER: &str = "target/compat";
/// The CLI, and the programs in `dev/compat`.
const PROGRAMS: [&str; 6] = ["tenure", "auto_traits", "crashes", "payer", "service", "worker"];
const UNOPTIMISED_DEPENDENCIES: [&str; 2] = ["--config", "profile.dev.package.\"*\".opt-level=0"];
/// The latest release's features that this tree has removed on purpose, each with its library.
const REMOVED_FEATURES: &[(&str, &str)] = &[("tenure", "sqlx-09"), ("tenure-fence", "sqlx-09")];

pub(crate) fn main(args: &[&str]) -> Outcome {
    // The part `network` reads the options that follow it.
    let last_part = args.iter().position(|arg| *arg == "network").map_or(args.len(), |at| at + 1);
    let (named, network_options) = args.split_at(last_part);
    let parts = if named.is_empty() { &PARTS } else { named };
    if let Some(other) = parts.iter().find(|part| !PARTS.contains(part) && **part != "--record") {
        return Err(format!("`cargo xtask compat` does not know {other}: see --help"));
    }
    servers::ensure(true)?;
    let run_part = |part: &&str| match *part {
        "api" => api::check(),
        "fixtures" => fixtures(),
        "fleet" => fleet(),
        "network" => network(network_options),
        _ => record(),
    };
    let outcomes: Vec<Outcome> = parts.iter().map(run_part).collect();
    let line = |outcome: &Outcome| outcome.clone().unwrap_or_else(|error| format!("FAILED: {error}"));
    let summary = outcomes.iter().map(line).collect::<Vec<_>>().join("\n");
    if outcomes.iter().all(Result::is_ok) { Ok(summary) } else { Err(summary) }
}

fn fixtures() -> Outcome {
    test("--test compat -- --include-ignored --skip fleet:: --skip record_fixtures")?;
    test("--test participants -- earlier::")?;
    test("--test cli -- compat::")?;
    Ok("the fixtures of all releases pass".to_owned())
}

fn fleet() -> Outcome {
    build()?;
    test("--test cli -- --ignored finish_each_others_payments")?;
    test("--test compat -- --ignored fleet::")?;
    Ok(format!("this tree and {LATEST} share their locks, jobs and transactions"))
}

fn record() -> Outcome {
    build()?;
    test("--test compat --test cli --test participants -- --ignored record_fixtures")?;
    Ok(format!("wrote dev/compat/fixtures/{}", commit(LATEST)))
}

fn network(options: &[&str]) -> Outcome {
    build()?;
    let folder = absolute(FOLDER).map_err(failed)?;
    run(cargo_test("--quiet --bench comparison --").args(options).env("TENURE_RELEASES", folder))?;
    Ok(format!("the comparison with {LATEST} has found nothing that is not listed"))
}

fn test(args: &str) -> Result<(), String> {
    let folder = absolute(FOLDER).map_err(failed)?;
    run_some_tests(cargo_test(args).env("TENURE_RELEASES", folder).env("KUBERNETES_BIN", kubernetes::programs()?))
}

/// The folder with the sources of the latest release.
fn sources() -> Result<PathBuf, String> {
    let folder = Path::new(FOLDER).join(commit(LATEST));
    if !folder.exists() {
        let (archive, unpacked) = (folder.with_extension("tar"), folder.with_extension("new"));
        fs::create_dir_all(&unpacked).map_err(failed)?;
        run(command("git").args(["archive", commit(LATEST), "--output"]).arg(&archive))
            .map_err(|error| format!("{error}. This needs the whole history: `git fetch --unshallow`"))?;
        run(command("tar").arg("-xf").arg(&archive).arg("-C").arg(&unpacked))?;
        mark_version(&unpacked, commit(LATEST))?;
        fs::rename(unpacked, &folder).map_err(failed)?;
    }
    Ok(folder)
}

/// Workspaces that share a target folder need different versions. Otherwise cargo takes the build of one for that of the other.
fn mark_version(workspace: &Path, mark: &str) -> Result<(), String> {
    let path = workspace.join("Cargo.toml");
    let manifest = fs::read_to_string(&path).map_err(failed)?;
    let version = manifest.lines().find(|line| line.starts_with("version = ")).ok_or("Cargo.toml has no version")?;
    let marked = format!("{}+{mark}\"", version.trim_end_matches('"'));
    fs::write(path, manifest.replacen(version, &marked, 1)).map_err(failed)
}

/// Builds the [`PROGRAMS`] with the latest release, into its folder `bin`.
fn build() -> Result<(), String> {
    let (folder, target) = (sources()?, Path::new(FOLDER).join("target"));
    // That crate has all the dependencies that the programs need.
    copy_tree(Path::new("dev/compat"), &folder.join("tenure-transactions/src/bin")).map_err(failed)?;
    // The feature `kubeconfig` stays off, because kube takes minutes to compile.
    let mut build = cargo("build --quiet --package tenure-cli --package tenure-transactions --features etcd");
    build.args(PROGRAMS.map(|program| format!("--bin={program}")));
    build.args(["--config", "profile.dev.debug=false"]).args(UNOPTIMISED_DEPENDENCIES).env("CARGO_INCREMENTAL", "0");
    run(build.arg("--manifest-path").arg(folder.join("Cargo.toml")).arg("--target-dir").arg(&target))?;
    fs::create_dir_all(folder.join("bin")).map_err(failed)?;
    for program in PROGRAMS {
        let copy = folder.join("bin").join(program);
        // A program that is running cannot be overwritten.
        let _ = fs::remove_file(&copy);
        fs::copy(target.join("debug").join(program), copy).map_err(failed)?;
    }
    Ok(())
}

/// The features that a library had in the latest release, and must still have.
fn kept_features(library: &str) -> Result<Vec<String>, String> {
    let manifest = fs::read_to_string(sources()?.join(library).join("Cargo.toml")).map_err(failed)?;
    let kept = features_in(&manifest).filter(|feature| !REMOVED_FEATURES.contains(&(library, feature)));
    Ok(kept.map(str::to_owned).collect())
}

fn failed(error: std::io::Error) -> String {
    format!("cannot prepare {FOLDER}: {error}. Delete that folder, and try again")
}
