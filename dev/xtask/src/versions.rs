//! `cargo xtask servers`: runs the conformance tests on other servers than Debian's: the oldest and the newest that can be had.

use std::env;
use std::path::{Path, PathBuf, absolute};

use crate::run::{command, output, run, run_some_tests};
use crate::workspace::cargo_test;
use crate::{NOT_RUN, Outcome};

/// Where a server comes from.
enum Origin {
    /// A package of conda-forge.
    Conda(&'static str),
    /// The sources of a Debian package, also of another release, by their path in the archive.
    Debian(&'static str),
}

/// The program, the stores to test on it, and the tests of what else can go wrong with Redis.
const SERVERS: [(Origin, &str, &[&str], &[&str]); 8] = [
    // It has no permissions for channels, which some tests of refusals need.
    (Origin::Debian("r/redis/redis_6.0.16.orig.tar.gz"), "redis-server", &["redis::"], &["store::faults::"]),
    (Origin::Conda("redis-server=6.2"), "redis-server", &["redis::", "redis_manager::", "sentinel::"], FAULTS),
    (Origin::Conda("redis-server=7.4"), "redis-server", REDIS, FAULTS),
    (Origin::Conda("redis-server"), "redis-server", REDIS, FAULTS),
    (Origin::Debian("v/valkey/valkey_8.1.1+dfsg1.orig.tar.xz"), "valkey-server", REDIS, FAULTS),
    (Origin::Conda("valkey-server"), "valkey-server", REDIS, FAULTS),
    (Origin::Conda("postgresql=12"), "", &["postgres::"], &[]),
    (Origin::Conda("postgresql"), "", &["postgres::"], &[]),
];
const REDIS: &[&str] = &["redis::", "redis_manager::", "sentinel::", "cluster::"];
const FAULTS: &[&str] = &["store::faults::", "store::joined::", "store::refusals::", "store::votes::"];
/// The version of etcd's Go modules.
const ETCD: &str = "v3.7.5";

pub(crate) fn main() -> Outcome {
    if output(command("micromamba").arg("--version")).is_none() {
        return Ok(format!("{NOT_RUN}: micromamba is missing, which installs other versions"));
    }
    if output(command("go").arg("version")).is_none() {
        return Ok(format!("{NOT_RUN}: Go is missing, which builds etcd {ETCD}"));
    }
    let mut tested = Vec::new();
    for (origin, program, stores, faults) in SERVERS {
        // `testkit` looks for the program there.
        let variable = if program.is_empty() { "POSTGRES_BIN" } else { "REDIS_SERVER" };
        let path = match origin {
            Origin::Conda(package) => install(package)?.join("bin").join(program),
            Origin::Debian(sources) => build(sources, program)?,
        };
        let tests = stores.iter().map(|test| ("stores", test)).chain(faults.iter().map(|test| ("redis", test)));
        // Versions differ in what `INFO` and `CONFIG GET` answer.
        let doctor = (!program.is_empty()).then_some(("cli", &"doctor::servers::persistence"));
        let twins: &[&str] = if program.is_empty() { &[] } else { &["twins::", "shortcuts::"] };
        // The testkit's cluster needs Redis 7.
        let skipped: &[&str] = if stores == REDIS { &[] } else { &["--skip", "in_a_cluster"] };
        for (target, test) in tests.chain(doctor).chain(twins.iter().map(|test| ("rule", test))) {
            let mut command = cargo_test("--quiet --test");
            command.args([target, "--", "--include-ignored", test]).args(skipped);
            run_some_tests(command.env(variable, &path))?;
        }
        let program = if path.is_dir() { path.join("postgres") } else { path };
        let version = output(command(program).arg("--version"));
        tested.push(version.unwrap_or_default().split_whitespace().take(3).collect::<Vec<_>>().join(" "));
    }
    test_etcd()?;
    tested.push(format!("etcd {ETCD}"));
    Ok(tested.join(", "))
}

fn test_etcd() -> Result<(), String> {
    // `testkit` starts the first `etcd` and `etcdutl` on the path.
    let mut folders = vec![build_etcd()?];
    folders.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
    let path = env::join_paths(folders).map_err(|error| error.to_string())?;
    // The checks of one process share a server, on which the crowd would starve the others.
    for tests in ["stores -- etcd:: --skip etcd::many_tasks", "stores -- etcd::many_tasks", "etcd -- --test-threads 4"]
    {
        run_some_tests(cargo_test(&format!("--quiet --test {tests}")).env("PATH", &path))?;
    }
    Ok(())
}

/// Builds the official `etcd` and `etcdutl`, and returns their folder.
fn build_etcd() -> Result<PathBuf, String> {
    let folder = folder(&format!("etcd-{ETCD}"))?;
    let go = |args: &[&str]| run(command("go").args(args).current_dir(&folder));
    // `go install` refuses etcd's modules, because they replace each other. So a module of ours requires them.
    if !folder.join("go.mod").exists() {
        std::fs::create_dir_all(&folder).map_err(|error| error.to_string())?;
        go(&["mod", "init", "servers"])?;
    }
    for (program, module) in [("etcd", "go.etcd.io/etcd/server/v3"), ("etcdutl", "go.etcd.io/etcd/etcdutl/v3")] {
        if !folder.join(program).exists() {
            go(&["get", &format!("{module}@{ETCD}")])?;
            go(&["build", "-o", program, module])?;
        }
    }
    Ok(folder)
}

fn folder(name: &str) -> Result<PathBuf, String> {
    absolute(Path::new("target/servers").join(name)).map_err(|error| error.to_string())
}

/// Installs packages of conda-forge, which are separated by spaces, and returns their folder.
pub(crate) fn install(packages: &str) -> Result<PathBuf, String> {
    let folder = folder(&packages.replace(' ', "+"))?;
    if !folder.exists() {
        run(command("micromamba")
            .args(["create", "--quiet", "--yes", "--channel", "conda-forge"])
            .args(packages.split(' '))
            .arg("--prefix")
            .arg(&folder))?;
    }
    Ok(folder)
}

fn build(sources: &str, program: &str) -> Result<PathBuf, String> {
    let archive = Path::new(sources).file_name().unwrap_or_default().to_string_lossy().into_owned();
    let folder = folder(archive.split(".orig").next().unwrap_or_default())?;
    let built = folder.join("src").join(program);
    if !built.exists() {
        let mirrors = output(command("apt-get").args(["indextargets", "--format", "$(REPO_URI)"])).unwrap_or_default();
        let mirror = mirrors.lines().find(|mirror| mirror.ends_with("/debian/"));
        let mirror =
            mirror.ok_or("apt knows no Debian mirror. On Debian, run `apt-get update`. Elsewhere, skip this step")?;
        std::fs::create_dir_all(&folder).map_err(|error| error.to_string())?;
        let packed = folder.join(&archive);
        run(command("/usr/lib/apt/apt-helper")
            .args(["download-file", &format!("{mirror}pool/main/{sources}")])
            .arg(&packed))?;
        run(command("tar").args(["--strip-components=1", "-C"]).arg(&folder).arg("-xf").arg(&packed))?;
        run(command("make").args(["--silent", "-j2", "MALLOC=libc", program, "-C"]).arg(folder.join("src")))?;
    }
    Ok(built)
}
