//! The steps `systems` and `wine` of `cargo xtask ci`: Windows and macOS, as far as Linux can check them.

use std::path::absolute;
use std::process::Command;

use crate::run::{cargo, errors, run, target_folder};
use crate::toolchain::{Toolchain, add_target};
use crate::workspace::{LIBRARIES, without};
use crate::{NOT_RUN, Outcome, servers};

const WINDOWS: &str = "x86_64-pc-windows-msvc";
const MACOS: &str = "aarch64-apple-darwin";
/// Debian can link programs for this target.
const MINGW: &str = "x86_64-pc-windows-gnu";

/// The builds that must fail on Windows. Each has its arguments for cargo, and the beginning of the only error that it may print.
const REFUSED: [(&str, &str); 2] = [
    ("--package tenure --no-default-features --features sqlite", "tenure's SQLite store does not work on Windows: "),
    ("--package tenure-cli", "the command `tenure` does not work on Windows: "),
];

/// Runs clippy for both systems. Each further set of features would compile many dependencies again, so there are few.
pub(crate) fn check() -> Outcome {
    let Some(toolchain) = Toolchain::with_targets(&[WINDOWS, MACOS]) else {
        return Ok(format!("{NOT_RUN}: neither rustup nor micromamba can install Rust for Windows and macOS here"));
    };
    let no_cc = absolute("dev/xtask/src/no-cc.sh").map_err(|error| error.to_string())?;
    let clippy = |target: &str, args: &str| {
        let mut clippy = toolchain.cargo(&format!("clippy --quiet --color never --target {target} {args}"));
        // cargo locks its folder, and the tests are built at the same time.
        clippy.env("CARGO_TARGET_DIR", target_folder().join("systems")).env("CARGO_INCREMENTAL", "0");
        clippy.envs(["CC", "AR"].map(|tool| (format!("{tool}_{}", target.replace('-', "_")), &no_cc)));
        clippy
    };
    let strictly = |clippy: &mut Command| run(clippy.args(["--", "-D", "warnings"]));
    strictly(clippy(WINDOWS, "--lib").args(without("sqlite", &LIBRARIES)?))?;
    strictly(&mut clippy(WINDOWS, "--package tenure --no-default-features"))?;
    // The command needs all three libraries with all stores, and clippy checks them with it.
    strictly(&mut clippy(MACOS, "--package tenure-cli --features etcd"))?;
    for (args, sentence) in REFUSED {
        let printed = errors(&mut clippy(WINDOWS, args))?;
        if !is_only_error(&printed, sentence) {
            return Err(format!("expected only the error \"{sentence}…\", but the compiler printed:\n{printed}"));
        }
    }
    Ok(format!("{WINDOWS} and {MACOS}, not run"))
}

fn is_only_error(printed: &str, sentence: &str) -> bool {
    let messages = printed.lines().filter(|line| line.starts_with("error") || line.starts_with("warning"));
    let messages: Vec<&str> = messages.filter(|line| !line.starts_with("error: could not compile")).collect();
    matches!(messages[..], [only] if only.starts_with(&format!("error: {sentence}")))
}

/// Builds the tests of `dev/wine` for Windows, and runs them under Wine.
pub(crate) fn wine() -> Outcome {
    if add_target(MINGW).is_err() {
        return Ok(format!("{NOT_RUN}: rustup cannot install {MINGW} here"));
    }
    servers::ensure(true)?;
    servers::ensure_wine()?;
    run(&mut cargo("build --quiet --package on-wine"))?;
    let runner = absolute(target_folder().join("debug/on-wine")).map_err(|error| error.to_string())?;
    let mut tests = cargo(&format!("test --package on-wine --lib --target {MINGW}"));
    // One test writes the files of libpq, which would apply to the connections of another.
    tests.env("RUST_TEST_THREADS", "1");
    run(tests.arg("--config").arg(format!("target.{MINGW}.runner = [{runner:?}]")))?;
    Ok(String::new())
}

#[cfg(test)]
mod tests {
    use super::is_only_error;

    #[test]
    fn a_refusal_is_one_error_and_nothing_else() {
        let refusal = "error: no: do this\n --> a.rs:1:1\n\nerror: could not compile `a` due to 1 previous error\n";
        assert!(is_only_error(refusal, "no: "));
        assert!(!is_only_error(refusal, "another: ") && !is_only_error("", "no: "));
        for more in ["error[E0432]: unresolved import", "warning: unused import"] {
            assert!(!is_only_error(&format!("{refusal}{more}"), "no: "));
        }
    }
}
