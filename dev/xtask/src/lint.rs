//! The checks of the crates that run no test.

use std::process::Command;

use crate::run::{cargo, command, output, read, run, show, stdout, target_folder};
use crate::targets::{AS_JSON, EVERY_TEST, check_compiled, compile, test_targets};
use crate::toolchain::Toolchain;
use crate::workspace::{LIBRARIES, all_features_but_aws_lc, features_in, without};
use crate::{NOT_RUN, Outcome, versions};

/// The Rust worker of `bench --peers` is outside of the workspace.
const PEERS: &str = "--manifest-path dev/benchmarks/peers/rust/Cargo.toml";

/// A TLS feature compiles no code without a store, so the step `features` also checks these sets of `tenure`.
const WITH_TLS: [&str; 3] = ["postgres,tls", "redis,tls-ring", "kubernetes,tls-aws-lc-rs"];

/// Arguments for `cargo tree`, and the crates that such a build must not contain.
const LEFT_OUT: [(&str, &[&str]); 5] = [
    ("--package tenure --features etcd,kubernetes,postgres,sqlx", &["cc", "rustls", "rustls-pki-types", "x509-cert"]),
    ("--package tenure --features etcd,kubernetes,postgres,tls", &["aws-lc-rs", "cc", "ring"]),
    ("--package tenure --features tls-ring", &["aws-lc-rs", "tokio-postgres"]),
    ("--package tenure --features tls-aws-lc-rs", &["ring"]),
    // kube lets rustls choose the provider, which panics if there are two.
    ("--package tenure-cli --all-features", &["aws-lc-rs"]),
];

/// cargo locks its folder, so the checks that run beside the tests have their own.
fn apart(args: &str) -> Command {
    let mut cargo = cargo(args);
    cargo.env("CARGO_TARGET_DIR", target_folder().join("lint"));
    cargo
}

pub(crate) fn fmt() -> Outcome {
    run(&mut cargo("fmt --all --check"))?;
    run(&mut cargo(&format!("fmt {PEERS} --check")))?;
    Ok(String::new())
}

pub(crate) fn clippy() -> Outcome {
    let features = all_features_but_aws_lc();
    run(&mut apart(&format!("clippy --workspace --all-targets {features} -- -D warnings")))?;
    let mut tests = apart(&format!("clippy --workspace {EVERY_TEST} {features} {AS_JSON} -- -D warnings"));
    show(&tests);
    let programs = test_targets()?;
    check_compiled(&programs, &compile(&mut tests)?)?;
    run(&mut apart(&format!("clippy {PEERS} -- -D warnings")))?;
    Ok(format!("with {} test programs", programs.len()))
}

/// Checks each library without features, and with each feature alone: all other steps turn on all of them. It is compiled as in a
/// release, because the compiler finds some errors only then.
pub(crate) fn features() -> Outcome {
    let mut count = 0;
    for library in LIBRARIES {
        let manifest = read(&format!("{library}/Cargo.toml"))?;
        let with_tls = if library == "tenure" { &WITH_TLS[..] } else { &[] };
        for feature in [""].into_iter().chain(features_in(&manifest)).chain(with_tls.iter().copied()) {
            let mut clippy = apart("clippy --quiet --lib --no-default-features");
            clippy
                .env("CARGO_INCREMENTAL", "0")
                .args(["--config", &format!("profile.dev.package.{library}.opt-level=3")]);
            run(clippy.args(["--package", library, "--features", feature, "--", "-D", "warnings"]))?;
            count += 1;
        }
    }
    Ok(format!("{count} builds"))
}

pub(crate) fn deny() -> Outcome {
    check_left_out()?;
    run(&mut cargo_deny("check bans licenses sources")?).map(|()| String::new())
}

fn check_left_out() -> Result<(), String> {
    for (selection, unwanted) in LEFT_OUT {
        let tree = stdout(&mut cargo(&format!("tree --quiet --edges normal,build --prefix none {selection}")))?;
        let mut crates = tree.lines().filter_map(|line| line.split(' ').next());
        if let Some(name) = crates.find(|name| unwanted.contains(name)) {
            return Err(format!("this build must not contain {name}. See `cargo tree {selection} --invert {name}`"));
        }
    }
    Ok(())
}

/// Unlike the other checks of cargo-deny, this one needs a git host, or a clone of the database in the folder `ADVISORY_DB`.
pub(crate) fn advisories() -> Outcome {
    let mut fetch = cargo_deny("fetch db")?;
    fetch.env("GIT_TERMINAL_PROMPT", "0");
    let remark = if let Ok(folder) = std::env::var("ADVISORY_DB") {
        let date = date_of_advisories(&folder)?;
        let folder = std::path::absolute(&folder).map_err(|error| format!("ADVISORY_DB={folder}: {error}"))?;
        // cargo-deny takes no folder, so git gets one in place of the address.
        fetch.env("GIT_CONFIG_COUNT", "1");
        fetch.env("GIT_CONFIG_KEY_0", format!("url.{}.insteadOf", folder.display()));
        fetch.env("GIT_CONFIG_VALUE_0", "https://github.com/RustSec/advisory-db");
        run(&mut fetch)?;
        format!("with the database of {date}")
    } else if run(&mut fetch).is_ok() {
        String::new()
    } else {
        return Ok(format!(
            "{NOT_RUN}: their database cannot be fetched from here, and ADVISORY_DB names no clone of it"
        ));
    };
    run(&mut cargo_deny("check --disable-fetch advisories")?)?;
    Ok(remark)
}

/// The date of the last commit with an advisory. Any other repository would pass the check without one, so it is refused.
fn date_of_advisories(folder: &str) -> Result<String, String> {
    let log = ["-C", folder, "log", "-1", "--format=%cs", "--", "crates/*/RUSTSEC-*.md"];
    match output(command("git").args(log)) {
        Some(date) if !date.trim().is_empty() => Ok(date.trim().to_owned()),
        _ => Err(format!("ADVISORY_DB={folder} has no advisories. Name a git clone of RustSec's advisory-db")),
    }
}

fn cargo_deny(args: &str) -> Result<Command, String> {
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
    let mut deny = prebuilt.map_or_else(|| cargo("deny"), command);
    deny.args(args.split(' '));
    Ok(deny)
}

/// Builds the documentation with the features that docs.rs shows: all but the internals.
pub(crate) fn docs() -> Outcome {
    // Libraries in one call share their dependencies. The last one turns the internals of `tenure` on, so it needs its own.
    for libraries in [&LIBRARIES[..2], &LIBRARIES[2..]] {
        run(apart("doc --lib --no-deps").args(without("internals", libraries)?).env("RUSTDOCFLAGS", "-D warnings"))?;
    }
    Ok(String::new())
}

/// Checks the libraries and the command with the oldest compiler that `Cargo.toml` promises, if it can be installed.
pub(crate) fn msrv() -> Outcome {
    let manifest = read("Cargo.toml")?;
    let version = manifest.lines().find_map(|line| line.strip_prefix("rust-version = \"")?.strip_suffix('"'));
    let version = version.ok_or("Cargo.toml has no rust-version")?;
    let Some(toolchain) = Toolchain::of_version(version) else {
        return Ok(format!("{NOT_RUN}: neither rustup nor micromamba can install Rust {version} here"));
    };
    run(&mut toolchain.cargo(&format!("check --workspace {}", all_features_but_aws_lc())))?;
    Ok(format!("with Rust {version}"))
}
