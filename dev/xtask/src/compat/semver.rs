//! The release step `semver`: cargo-semver-checks compares the public API with that of the latest release.

use super::{REMOVED_FEATURES, UNOPTIMISED_DEPENDENCIES, kept_features};
use crate::Outcome;
use crate::releases::{LATEST, commit};
use crate::run::{cargo, output, run, watch};
use crate::workspace::LIBRARIES;

/// A finding is intended if it contains one of these. Each that can break a program needs an upgrade step in the
/// changelog. Empty this list after a release.
const INTENDED: &[&str] = &[
    // It replaces the bound `'static`, and every such type is `Any`.
    "trait tenure::store::Store gained Any",
];

pub(crate) fn check() -> Outcome {
    if output(&mut cargo("semver-checks --version")).is_none() {
        println!("cargo-semver-checks is missing: installing it with cargo");
        // Its manifest optimises all dependencies, also in a debug build, which is very slow.
        run(cargo("install --quiet --locked --debug cargo-semver-checks").args(UNOPTIMISED_DEPENDENCIES))?;
    }
    for library in LIBRARIES {
        // It accepts any break in a major release.
        let mut check = cargo("semver-checks --color never --release-type minor --only-explicit-features");
        check.args(["--package", library, "--baseline-rev", commit(LATEST)]);
        for feature in kept_features(library)?.iter().filter(|feature| *feature != "internals") {
            check.args(["--features", feature]);
        }
        let mut report = Vec::new();
        let result = watch(&mut check, |line| report.push(line.to_owned()));

        let findings = findings(&report);
        if findings.is_empty() {
            // A failure without a finding means that nothing was checked.
            result?;
        }
        let unintended: Vec<_> = findings.into_iter().filter(|finding| !is_intended(finding)).collect();
        if !unintended.is_empty() {
            return Err(format!("{library} breaks programs of {LATEST}:\n{}", unintended.join("\n")));
        }
    }
    Ok(String::new())
}

/// The report lists the items that break a rule below the line `Failed in:`, and indents them.
fn findings(report: &[String]) -> Vec<&str> {
    let mut findings = Vec::new();
    let mut lines = report.iter();
    while lines.any(|line| line == "Failed in:") {
        findings.extend(lines.by_ref().map_while(|line| line.strip_prefix("  ")));
    }
    findings
}

fn is_intended(finding: &str) -> bool {
    let is_removed_feature = REMOVED_FEATURES.iter().any(|(_, name)| finding.starts_with(&format!("feature {name} ")));
    is_removed_feature || INTENDED.iter().any(|text| finding.contains(text))
}

#[cfg(test)]
mod tests {
    use super::findings;

    #[test]
    fn the_findings_of_all_rules_are_read() {
        let report = "--- failure a ---\n\nDescription:\n  ref: x\n\nFailed in:\n  one\n  two\n\n\
                      --- failure b ---\n\nDescription:\n  ref: y\n\nFailed in:\n  three\n";
        assert_eq!(findings(&report.lines().map(str::to_owned).collect::<Vec<_>>()), ["one", "two", "three"]);
    }
}
