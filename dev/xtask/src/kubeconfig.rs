//! The build of the command that has kube, and so reads a kubeconfig. Only `package` and `ci kubernetes` compile it.

use std::path::Path;
use std::process::Command;

use crate::run::{cargo, run, target_folder};

/// A cargo command that builds with kube.
pub(crate) fn cargo_with_kube(args: &str) -> Command {
    let flags = std::env::var("RUSTFLAGS").unwrap_or_default() + " --cfg tenure_kubeconfig";
    let mut cargo = cargo(args);
    cargo.env("RUSTFLAGS", flags.trim_start());
    cargo
}

/// Lints and tests that build and the example. `programs` is the folder with kube-apiserver.
pub(crate) fn check(programs: &Path) -> Result<(), String> {
    for args in [
        "clippy --package tenure-cli --bins --example kube --tests -- -D warnings",
        "build --package tenure-cli --example kube",
        "test --package tenure-cli --bins --test kubernetes_cli -- --include-ignored kubeconfig:: as_kubectl::",
    ] {
        // In the usual folder, it would replace the command that other tests run.
        let folder = target_folder().join("kubeconfig");
        run(cargo_with_kube(args).env("CARGO_TARGET_DIR", folder).env("KUBERNETES_BIN", programs))?;
    }
    Ok(())
}
