//! `cargo xtask ci kubernetes`: the tests that need a kube-apiserver.

use crate::run::{cargo, run};
use crate::{Outcome, servers, versions};

/// Installs the programs of Kubernetes, unless `KUBERNETES_BIN` names their folder, and runs the tests.
pub(crate) fn main() -> Outcome {
    servers::ensure(true)?;
    let mut tests = cargo("test --workspace --all-features --no-fail-fast --tests -- --ignored kubernetes");
    if std::env::var_os("KUBERNETES_BIN").is_none() {
        tests.env("KUBERNETES_BIN", versions::install("kubernetes-server kubernetes-client")?.join("bin"));
    }
    run(&mut tests)?;
    Ok(String::new())
}
