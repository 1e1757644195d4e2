//! `cargo xtask ci kubernetes`: the tests that need a kube-apiserver.

use std::path::PathBuf;

use crate::run::{cargo, run};
use crate::{Outcome, kubeconfig, servers, versions};

pub(crate) fn main() -> Outcome {
    servers::ensure(true)?;
    let mut tests = cargo("test --workspace --all-features --no-fail-fast --tests -- --ignored kubernetes");
    let programs = programs()?;
    run(tests.env("KUBERNETES_BIN", &programs))?;
    kubeconfig::check(&programs)?;
    Ok(String::new())
}

/// The folder with the programs of Kubernetes. Installs them, unless `KUBERNETES_BIN` names it.
pub(crate) fn programs() -> Result<PathBuf, String> {
    match std::env::var_os("KUBERNETES_BIN") {
        Some(folder) => Ok(folder.into()),
        None => Ok(versions::install("kubernetes-server kubernetes-client")?.join("bin")),
    }
}
