//! The API server for the tests, and the build of the command that reads a kubeconfig.

use std::path::PathBuf;

use crate::run::{cargo, run, run_some_tests};
use crate::workspace::all_features_but_aws_lc;
use crate::{Outcome, servers, versions};

/// The folder with the programs of Kubernetes. Installs them, unless `KUBERNETES_BIN` names it.
pub(crate) fn programs() -> Result<PathBuf, String> {
    if let Some(folder) = std::env::var_os("KUBERNETES_BIN") {
        return Ok(folder.into());
    }
    versions::install("kubernetes-server kubernetes-client").map(|folder| folder.join("bin")).map_err(|error| {
        format!("{error}. Install micromamba, or set KUBERNETES_BIN to a folder with kube-apiserver, kube-scheduler and kubectl")
    })
}

/// Tests the command with the feature `kubeconfig`, and the example that needs it.
pub(crate) fn kubeconfig() -> Outcome {
    servers::ensure(true)?;
    let programs = programs()?;
    let features = all_features_but_aws_lc();
    run(&mut cargo(&format!("build --workspace {features} --example kube")))?;
    for tests in ["--bin tenure -- kubernetes::", "--test kubernetes_cli -- --include-ignored kubeconfig::"] {
        run_some_tests(cargo(&format!("test --workspace {features} {tests}")).env("KUBERNETES_BIN", &programs))?;
    }
    Ok(String::new())
}
