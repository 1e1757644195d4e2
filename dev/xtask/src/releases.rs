//! The table of releases. For a new one, add its row and run `cargo xtask compat --record`.
//!
//! The stored data of every release has to open, but only the latest release has to run alongside this tree. The
//! compatibility tests and `dev/comparison` include this file.

#![allow(dead_code, reason = "each program uses a part")]

struct Release {
    version: &'static str,
    commit: &'static str,
    stored_format: u8,
}

/// The oldest comes first. The manifests of the first three all say 0.1.0.
const RELEASES: &[Release] = &[
    Release { version: "0.0.1", commit: "2261b23", stored_format: 1 },
    Release { version: "0.1.0", commit: "b513435", stored_format: 2 },
    Release { version: "0.1.1", commit: "5b34e3f", stored_format: 3 },
    Release { version: "0.1.2", commit: "982d7cc", stored_format: 4 },
    Release { version: "0.1.3", commit: "a8ea089", stored_format: 5 },
    Release { version: "0.1.4", commit: "42902af", stored_format: 6 },
    Release { version: "0.1.5", commit: "76db978", stored_format: 6 },
    Release { version: "0.1.6", commit: "775277f", stored_format: 7 },
    Release { version: "0.1.7", commit: "a119f81", stored_format: 8 },
    Release { version: "0.1.8", commit: "334ef02", stored_format: 8 },
    Release { version: "0.1.9", commit: "8838606", stored_format: 8 },
    Release { version: "0.1.10", commit: "b28e29e", stored_format: 8 },
    Release { version: "0.1.11", commit: "c9984597", stored_format: 9 },
    Release { version: "0.2.0", commit: "cfb8878c", stored_format: 10 },
];

pub(crate) const LATEST: &str = RELEASES[RELEASES.len() - 1].version;
/// Stands for this tree in the place of a version.
pub(crate) const TODAY: &str = "today";

pub(crate) fn all() -> impl Iterator<Item = &'static str> {
    RELEASES.iter().map(|release| release.version)
}

/// This version and all later ones.
pub(crate) fn since(version: &str) -> impl Iterator<Item = &'static str> {
    all().skip(position(version))
}

/// The commit also names the release's directories in `dev/compat/fixtures` and `target/compat`.
pub(crate) fn commit(version: &str) -> &'static str {
    RELEASES[position(version)].commit
}

pub(crate) fn stored_format(version: &str) -> u8 {
    RELEASES[position(version)].stored_format
}

fn position(version: &str) -> usize {
    all().position(|known| known == version).unwrap_or_else(|| panic!("{version} is no release: see {}", file!()))
}
