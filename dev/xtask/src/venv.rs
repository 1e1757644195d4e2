//! The virtual environment that all Python programs here share.

use std::path::{Path, PathBuf, absolute};
use std::process::Command;

use crate::run::{command, output, run, target_folder};

pub(crate) const ZIG: &str = "ziglang==0.17.1";

/// Installs packages into the shared virtual environment, and returns its Python.
pub(crate) fn environment(packages: &[&str]) -> Result<PathBuf, String> {
    environment_in(&folder()?.join("venv"), packages)
}

pub(crate) fn environment_in(folder: &Path, packages: &[&str]) -> Result<PathBuf, String> {
    if !has_python() {
        return Err("This needs Python 3.15 or later as `python3`, with its module venv. Install it".to_owned());
    }
    let python = folder.join("bin/python");
    if !python.exists() {
        run(command("python3").args(["-m", "venv"]).arg(folder))?;
    }
    run(pip_install(&python).args(packages))?;
    Ok(python)
}

pub(crate) fn pip_install(python: &Path) -> Command {
    let mut pip = command(python);
    pip.args(["-m", "pip", "install", "--quiet"]);
    pip
}

pub(crate) fn has_python() -> bool {
    output(command("python3").args(["-c", "import ensurepip, sys; sys.exit(sys.version_info < (3, 15))"])).is_some()
}

pub(crate) fn folder() -> Result<PathBuf, String> {
    absolute(target_folder().join("python")).map_err(|error| format!("there is no target folder: {error}"))
}
