//! The Python package's tests, lints and wheels.

use std::fs;
use std::path::{Path, PathBuf, absolute};
use std::process::Command;

use crate::run::{command, run, stdout, target_folder};
use crate::venv::{ZIG, environment, environment_in, folder, has_python, pip_install};
use crate::workspace::cargo_build;
use crate::{NOT_RUN, Outcome, notices, package, peers, servers, toolchain};

pub(crate) const PACKAGE: &str = "tenure-python";
/// `cargo xtask test` hands a filter that starts with this to pytest.
pub(crate) const FILTER: &str = "python::";

fn group(name: &str) -> String {
    format!("--group={PACKAGE}/pyproject.toml:{name}")
}

/// Runs the tests whose names contain `filter`, except the long ones.
///
/// maturin would compile the library again with other features, so this takes the module from the build of the Rust tests.
pub(crate) fn test(filter: &str) -> Outcome {
    let python = environment(&[&group("test")])?;
    let cli = build_module_and_cli()?;

    let site = folder()?.join("site");
    let _ = fs::remove_dir_all(&site);
    run(command("cp").arg("-R").arg(format!("{PACKAGE}/python")).arg(&site))?;
    let module = target_folder().join(format!("debug/libtenure_python{}", std::env::consts::DLL_SUFFIX));
    fs::copy(&module, site.join("tenure/_native.so")).map_err(|error| format!("{}: {error}", module.display()))?;
    run(pytest(&python, &cli).args(["-k", filter]).env("PYTHONPATH", site))?;
    Ok("the Python tests have passed".to_owned())
}

/// Returns the path of the CLI.
fn build_module_and_cli() -> Result<PathBuf, String> {
    // With a test program among the targets, the crates have the features of the tests.
    stdout(&mut cargo_build("--lib --test cli"))?;
    Ok(folder()?.with_file_name("debug/tenure"))
}

fn pytest(python: &Path, cli: &Path) -> Command {
    let mut pytest = command(python);
    // The tests of one file share their servers.
    pytest.args("-m pytest --quiet --numprocesses 3 --dist loadfile".split(' '));
    pytest.current_dir(PACKAGE).env("TENURE_CLI", cli).env("PYTHONDONTWRITEBYTECODE", "1");
    pytest
}

/// Runs ruff and mypy on the package and on the benchmarks.
pub(crate) fn lint() -> Outcome {
    if !has_python() {
        return Ok(format!("{NOT_RUN}: Python 3.15 with its module venv is missing"));
    }
    let python = environment(&[&group("lint"), &peers::requirements()])?;
    let sources = absolute(format!("{PACKAGE}/python")).map_err(|error| error.to_string())?;
    for (folder, mypy) in
        [(PACKAGE, "--strict python"), (peers::FOLDER, "--disallow-untyped-defs --follow-imports silent .")]
    {
        let mypy = format!("mypy --cache-dir /dev/null {mypy}");
        for check in ["ruff check --no-cache", "ruff format --no-cache --check", &mypy] {
            run(command(&python).arg("-m").args(check.split(' ')).current_dir(folder).env("MYPYPATH", &sources))?;
        }
    }
    Ok(String::new())
}

/// Builds a wheel for each processor into [`package::dist`], and runs all tests on this machine's.
pub(crate) fn wheels() -> Outcome {
    servers::ensure(true)?;
    let python = environment(&["maturin==1.17.3", ZIG])?;
    let dist = absolute(package::dist()?).map_err(|error| error.to_string())?;
    for (processor, _) in package::PROCESSORS {
        build_wheel(&python, &format!("{processor}-unknown-linux-gnu"), &dist)?;
    }

    let outside = tempfile::tempdir().map_err(|error| format!("cannot make a folder: {error}"))?;
    let installed = environment_in(outside.path(), &[&group("test")])?;
    run(pip_install(&installed).args(["--no-index", "--find-links"]).arg(&dist).arg("tenure"))?;
    run(pytest(&installed, &build_module_and_cli()?).args(["-m", ""]))?;
    Ok(format!("in {}", dist.display()))
}

fn build_wheel(python: &Path, target: &str, dist: &Path) -> Result<(), String> {
    toolchain::add_target(target)?;
    let licenses = format!("{PACKAGE}/python/tenure/LICENSES.txt");
    let text = notices::text(&format!("--locked --package {PACKAGE} --features etcd"), target)?;
    fs::write(&licenses, text).map_err(|error| format!("cannot write {licenses}: {error}"))?;

    // Zig links against an old glibc, and compiles the C code for the other processor.
    let mut maturin = command(python);
    maturin.args("-m maturin build --release --features etcd --zig --compatibility manylinux_2_28".split(' '));
    // For another processor, maturin needs the name of the Python version.
    maturin.args(["--interpreter", "python3.15"]);
    maturin.args(["--manifest-path", &format!("{PACKAGE}/Cargo.toml"), "--target", target, "--out"]).arg(dist);
    let built = run(maturin.env("CARGO_ZIGBUILD_PYTHON_PATH", python));
    let _ = fs::remove_file(licenses);
    built
}

/// Installs the folder and the last commit's git URL, each into a new environment outside the checkout, without `protoc`.
pub(crate) fn install_from_source() -> Outcome {
    let checkout = std::env::current_dir().map_err(|error| error.to_string())?;
    let git_url = format!("git+file://{}#subdirectory={PACKAGE}", checkout.display());
    for source in [format!("./{PACKAGE}"), git_url] {
        let outside = tempfile::tempdir().map_err(|error| format!("cannot make a folder: {error}"))?;
        let python = environment_in(outside.path(), &["pip"])?;
        // Optimising would take minutes longer, and check nothing more.
        let mut install = pip_install(&python);
        install.args(["--config-settings", "build-args=--profile dev", &source]).env("PROTOC", "false");
        run(install.env("CARGO_TARGET_DIR", folder()?.join("source")))?;

        let program = "import tenure; tenure.connect('sqlite:locks.db').lock('a').acquire().release()";
        run(command(&python).args(["-c", program]).current_dir(outside.path()))?;
    }
    Ok(String::new())
}
