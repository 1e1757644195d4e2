//! `cargo xtask package`: the command `tenure` as a static binary, and as a Debian package.

use std::env::consts::ARCH;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use crate::run::{cargo, command, output, read, run, target_folder};
use crate::workspace::cargo_test;
use crate::{NOT_RUN, Outcome, notices, servers, toolchain, venv};

const SUMMARY: &str = "runs a command under a distributed lock, and shows who holds which lock";
const DETAILS: &str =
    "It is flock and cron across machines. It keeps the locks in Redis, Postgres,\n etcd, Kubernetes or SQLite.";
/// The systemd units in [`FILES`]. The package enables none of them.
const UNITS: [&str; 2] = ["tenure-cron.service", "tenure-ui.service"];
const FILES: &str = "tenure-cli/debian";
const LICENSES: &str = "tenure-licenses.txt";
/// The arguments with which cargo builds the static binary.
const SELECTION: &str = "--locked --package tenure-cli --features etcd,kubeconfig";

/// The processors, by the names of Rust and of Debian.
pub(crate) const PROCESSORS: [(&str, &str); 2] = [("x86_64", "amd64"), ("aarch64", "arm64")];

/// Builds for this machine's processor.
pub(crate) fn main() -> Outcome {
    let binary = build(own_processor()?)?;
    package(&binary, &dist()?)
}

/// Builds for all processors, and tries each binary.
pub(crate) fn release() -> Outcome {
    let (own, dist) = (own_processor()?, dist()?);
    servers::ensure(true)?;
    servers::ensure_qemu()?;
    let native = build(own)?;
    package(&native, &dist)?;
    try_in_empty_root(&native, "")?;
    for other in PROCESSORS.into_iter().filter(|other| *other != own) {
        let binary = build(other)?;
        try_in_empty_root(&binary, &format!("qemu-{}-static", other.0))?;
        pack(&binary, &native, &dist, other.1)?;
    }
    Ok(format!("in {}", dist.display()))
}

pub(crate) fn checksums() -> Outcome {
    run(command("sh").args(["-c", "sha256sum tenure* > SHA256SUMS"]).current_dir(dist()?)).map(|()| String::new())
}

/// Packs and installs the binary that the tests have built: a static one takes minutes.
pub(crate) fn check() -> Outcome {
    run(&mut cargo_test("--no-run --test cli"))?;
    package(&target_folder().join("debug/tenure"), &target_folder().join("debug"))
}

/// The folder with the files of a release.
pub(crate) fn dist() -> Result<PathBuf, String> {
    let folder = target_folder().join("dist");
    fs::create_dir_all(&folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    Ok(folder)
}

/// A text that all manifests inherit.
pub(crate) fn setting(name: &str) -> Result<String, String> {
    let manifest = read("Cargo.toml")?;
    let value = manifest.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" = \"")?.strip_suffix('"'));
    value.map(str::to_owned).ok_or_else(|| format!("Cargo.toml has no {name}"))
}

fn own_processor() -> Result<(&'static str, &'static str), String> {
    Ok(PROCESSORS.into_iter().find(|own| own.0 == ARCH).ok_or("there are only packages for x86-64 and arm64")?)
}

/// Builds a static binary into [`dist`]. Zig compiles the C code for another processor, because it comes with musl for each.
fn build((processor, architecture): (&str, &str)) -> Result<PathBuf, String> {
    let (target, binary) =
        (format!("{processor}-unknown-linux-musl"), dist()?.join(format!("tenure-linux-{architecture}")));
    servers::ensure_protoc()?;
    toolchain::add_target(&target)?;
    let mut build = if processor == ARCH {
        servers::ensure_musl()?;
        cargo("build")
    } else {
        let python = venv::environment(&["cargo-zigbuild==0.25.1", venv::ZIG])?;
        let mut build = command(python.with_file_name("cargo-zigbuild"));
        build.arg("zigbuild").env("CARGO_ZIGBUILD_PYTHON_PATH", python);
        build
    };
    run(build.args(SELECTION.split(' ')).args(["--release", "--target", &target]))?;
    run(command("install").arg(target_folder().join(target).join("release/tenure")).arg(&binary))?;
    Ok(binary)
}

fn try_in_empty_root(binary: &Path, emulator: &str) -> Result<(), String> {
    let free =
        TcpListener::bind("127.0.0.1:0").and_then(|socket| socket.local_addr()).map_err(|error| error.to_string())?;
    run(command("sh").arg("dev/xtask/src/empty-root.sh").arg(binary).args([&free.port().to_string(), emulator]))
}

fn package(binary: &Path, to: &Path) -> Outcome {
    let licenses = notices::text(SELECTION, &format!("{ARCH}-unknown-linux-musl"))?;
    fs::write(to.join(LICENSES), licenses).map_err(|error| format!("cannot write {LICENSES}: {error}"))?;
    // The image copies the file with its mode.
    run(command("chmod").arg("644").arg(to.join(LICENSES)))?;
    let Some(architecture) = output(command("dpkg").arg("--print-architecture")) else {
        return Ok(format!("{NOT_RUN}: dpkg is missing, so there is only {}", binary.display()));
    };
    let package = pack(binary, binary, to, architecture.trim())?;
    let version = install(&package, &target_folder().join("deb/installed"))?;
    Ok(format!("{} and {}: {version}", binary.display(), package.display()))
}

/// Builds the package from a folder that has its files at their places. The `native` binary writes the manual and the completions.
fn pack(binary: &Path, native: &Path, to: &Path, architecture: &str) -> Result<PathBuf, String> {
    let (version, folder) = (setting("version")?, &target_folder().join("deb"));
    let _ = fs::remove_dir_all(folder);
    let root = folder.join("root");
    let place = |path: &str| -> Result<PathBuf, String> {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap_or(&root)).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(path)
    };
    let write = |path: &str, text: &str| -> Result<(), String> {
        fs::write(place(path)?, text).map_err(|error| format!("cannot write {path}: {error}"))
    };
    let copied = fs::copy(binary, place("usr/bin/tenure")?);
    copied.map_err(|error| format!("{} cannot be copied: {error}", binary.display()))?;
    let man = place("usr/share/man/man1/tenure.1")?;
    run(command(native).arg("manual").args(man.parent()))?;
    run(command("sh").args(["-c", "gzip --best --no-name \"$1\"/*", "gzip"]).args(man.parent()))?;
    for (shell, path) in [
        ("bash", "usr/share/bash-completion/completions/tenure"),
        ("zsh", "usr/share/zsh/vendor-completions/_tenure"),
        ("fish", "usr/share/fish/vendor_completions.d/tenure.fish"),
    ] {
        let script = output(command(native).args(["completions", shell]));
        write(path, &script.ok_or("the command prints no completions")?)?;
    }
    for unit in UNITS {
        write(&format!("usr/lib/systemd/system/{unit}"), &read(&format!("{FILES}/{unit}"))?)?;
    }
    for script in ["postinst", "prerm", "postrm"] {
        run(command("install")
            .args(["-m", "755", &format!("{FILES}/{script}")])
            .arg(place(&format!("DEBIAN/{script}"))?))?;
    }
    // The package has only the folder for the configuration and the crontab. `place` writes no file.
    place("etc/tenure/config.toml")?;
    write("usr/share/doc/tenure/copyright", &read(&to.join(LICENSES).to_string_lossy())?)?;
    write("usr/share/doc/tenure/NEWS", &read("CHANGELOG.md")?)?;
    let size = output(command("du").args(["-sk", "--apparent-size"]).arg(&root)).ok_or("du has failed")?;
    let size = size.split_whitespace().next().unwrap_or_default();
    write(
        "DEBIAN/control",
        &format!(
            "Package: tenure\nVersion: {version}\nArchitecture: {architecture}\nMaintainer: the tenure project\nSection: admin\n\
             Priority: optional\nInstalled-Size: {size}\nRecommends: ca-certificates\nDescription: {SUMMARY}\n {DETAILS}\n"
        ),
    )?;
    // The modes must not depend on the umask, or on the setgid bit of the checkout.
    run(command("chmod").args(["-R", "u=rwX,go=rX,a-s"]).arg(&root))?;
    let package = to.join(format!("tenure_{version}_{architecture}.deb"));
    run(command("dpkg-deb").args(["--root-owner-group", "--build"]).args([&root, &package]))?;
    Ok(package)
}

/// Installs the package below a folder, tries it, and purges it. Returns what the command says of itself.
fn install(package: &Path, root: &Path) -> Result<String, String> {
    let state = root.join("var/lib/dpkg");
    for folder in ["info", "updates", "triggers"] {
        fs::create_dir_all(state.join(folder)).map_err(|error| format!("{}: {error}", state.display()))?;
    }
    fs::write(state.join("status"), "").map_err(|error| format!("{}: {error}", state.display()))?;
    let root = root.canonicalize().map_err(|error| format!("{}: {error}", root.display()))?;
    let options = ["--force-not-root", "--force-bad-path", "--force-script-chrootless"];
    // With --root alone, dpkg still records the installation in this machine's own log.
    let places = [format!("--root={}", root.display()), format!("--log={}", state.join("log").display())];
    run(command("dpkg").args(&places).args(options).arg("--install").arg(package))?;
    let store = format!("sqlite:{}", root.join("locks.db").display());
    let shell = |line: &str| run(command("sh").args(["-ec", line]).current_dir(&root).env("TENURE_STORE", &store));
    // A script without `#!` needs our own fallback only with musl, and the tests are built with glibc.
    shell(r#"echo '[ "$1" = "a b" ]' > script; chmod +x script; usr/bin/tenure run package -- ./script 'a b'"#)?;
    verify_units(&root)?;
    let version = output(command(root.join("usr/bin/tenure")).arg("--version"));
    let wanted = "etc/systemd/system/multi-user.target.wants";
    shell(&format!("mkdir -p {wanted}; touch etc/tenure/crontab; ln -sr usr/lib/systemd/system/* {wanted}"))?;
    run(command("dpkg").args(&places).args(options).args(["--purge", "tenure"]))?;
    // The services must be disabled, and the user's files must stay.
    shell(&format!("rmdir {wanted}; rm etc/tenure/crontab"))?;
    version.map(|version| version.trim().to_owned()).ok_or_else(|| "the installed command does not run".to_owned())
}

/// Lets systemd check the installed units, if this machine has systemd.
fn verify_units(root: &Path) -> Result<(), String> {
    if !output(command("systemd-analyze").arg("--help")).is_some_and(|help| help.contains("--recursive-errors")) {
        println!("the units were not checked: that needs the systemd-analyze of systemd 250 or later");
        return Ok(());
    }
    for unit in UNITS {
        // systemd checks that the unit's program exists, so it gets a copy of the unit with the path below `root`.
        let text = read(&root.join("usr/lib/systemd/system").join(unit).to_string_lossy())?;
        let (copy, program) = (root.join(unit), format!("={}/usr/bin/tenure", root.display()));
        fs::write(&copy, text.replace("=/usr/bin/tenure", &program)).map_err(|error| format!("{unit}: {error}"))?;
        // With this option, a warning about the unit is an error.
        run(command("systemd-analyze").args(["verify", "--man=no", "--recursive-errors=no"]).arg(copy))?;
    }
    Ok(())
}
