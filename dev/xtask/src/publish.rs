//! Packs the four crates, and with `cargo xtask publish` uploads them. Both use a copy of the last commit, in which each crate has
//! the licenses, and a README whose links work on crates.io.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::Outcome;
use crate::package::{dist, setting};
use crate::run::{cargo, command, output, read, run};
use crate::workspace::LIBRARIES;

fn names() -> impl Iterator<Item = &'static str> {
    LIBRARIES.into_iter().chain(["tenure-cli"])
}

/// Packs the crates into [`dist`]. cargo builds each from its package alone.
pub(crate) fn crates() -> Outcome {
    let (version, copy) = (setting("version")?, copy_for_publishing()?);
    run(&mut cargo_in(copy.path(), "package", &[]))?;
    let packages = names().map(|name| copy.path().join(format!("target/package/{name}-{version}.crate")));
    run(command("cp").args(packages).arg(dist()?))?;
    Ok(if setting("repository")?.is_empty() { "without the repository's address" } else { "" }.to_owned())
}

pub(crate) fn main(named: &[&str]) -> Outcome {
    if let Some(other) = named.iter().find(|other| names().all(|name| name != **other)) {
        return Err(format!("there is no crate {other}; there are {}", names().collect::<Vec<_>>().join(", ")));
    }
    if !setting("repository")?.starts_with("https://") {
        return Err("crates.io needs the address of this repository. Set `repository` in Cargo.toml, and commit that"
            .to_owned());
    }
    run(&mut cargo_in(copy_for_publishing()?.path(), "publish", named)).map_err(|error| {
        format!("{error}. If some crates are uploaded already, name the others: `cargo xtask publish CRATE…`")
    })?;
    Ok("the crates are published".to_owned())
}

/// Refuses uncommitted changes. Once the repository has an address, it also refuses pages that call the crates unpublished, because
/// nobody can correct a version on crates.io.
pub(crate) fn check_sources() -> Result<(), String> {
    if output(command("git").args(["status", "--porcelain"])).is_none_or(|changes| !changes.is_empty()) {
        return Err("the crates are made from the last commit. Commit your changes first".to_owned());
    }
    let search = ["grep", "-n", "-e", "--git URL", "-e", "not on crates.io", "--", "*README.md", "docs"];
    match output(command("git").args(search)) {
        Some(lines) if !setting("repository")?.is_empty() => {
            Err(format!("{lines}These lines say that the crates are unpublished. Rewrite them, and commit that"))
        }
        _ => Ok(()),
    }
}

/// Calls cargo for the `named` crates, or else for all.
fn cargo_in(copy: &Path, action: &str, named: &[&str]) -> Command {
    // With the target folder of an earlier run, cargo would verify against that run's libraries, which have the same version.
    let mut cargo = cargo(&format!("{action} --locked --all-features --target-dir target"));
    let selected = names().filter(|name| named.is_empty() || named.contains(name));
    cargo.args(selected.flat_map(|name| ["--package", name])).current_dir(copy);
    // This build is thrown away, so it needs neither debug information nor an incremental cache.
    cargo.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0");
    cargo
}

fn copy_for_publishing() -> Result<tempfile::TempDir, String> {
    check_sources()?;
    let copy = tempfile::tempdir().map_err(|error| format!("cannot make a folder: {error}"))?;
    run(command("git").args(["checkout-index", "--all", &format!("--prefix={}/", copy.path().display())]))?;
    let (repository, version) = (setting("repository")?, setting("version")?);
    for name in names() {
        run(command("cp").args(["LICENSE-APACHE", "LICENSE-MIT"]).arg(copy.path().join(name)))?;
    }
    for folder in ["", "tenure-fence/", "tenure-transactions/"].into_iter().filter(|_| !repository.is_empty()) {
        let file = format!("{folder}README.md");
        let text = with_whole_links(&read(&file)?, folder, &repository, &version);
        fs::write(copy.path().join(&file), text).map_err(|error| format!("cannot write {file}: {error}"))?;
    }
    Ok(copy)
}

/// The README of a folder, with links to the files of that version's tag. GitHub and GitLab take this form.
fn with_whole_links(text: &str, folder: &str, repository: &str, version: &str) -> String {
    let (mut parts, repository) = (text.split("]("), repository.trim_end_matches('/').trim_end_matches(".git"));
    let start = parts.next().unwrap_or_default().to_owned();
    parts.fold(start, |text, part| {
        let link = part.split(')').next().unwrap_or_default();
        let view = if link.ends_with(".png") { "raw" } else { "blob" };
        match part.strip_prefix("../") {
            _ if link.starts_with('#') || link.contains("://") => format!("{text}]({part}"),
            Some(part) => format!("{text}]({repository}/{view}/v{version}/{part}"),
            None => format!("{text}]({repository}/{view}/v{version}/{folder}{part}"),
        }
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_links_to_files_get_the_address() {
        let text = "[a](a.md#x) ![b](../b.png) [c](#c) [d](https://example.com)";
        assert_eq!(
            super::with_whole_links(text, "f/", "R.git", "1"),
            "[a](R/blob/v1/f/a.md#x) ![b](R/raw/v1/b.png) [c](#c) [d](https://example.com)"
        );
    }
}
