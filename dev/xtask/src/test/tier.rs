//! When a test runs, and how much of the machine it needs. CONTRIBUTING.md shows how a test declares that.

use std::fs;
use std::path::Path;

/// A test is in the last tier that its program, its modules or the test itself declare.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    Quick,
    Ci,
    Kubernetes,
    Page,
    Long,
    /// It checks a limit that only an optimised build reaches.
    Optimised,
    Compat,
    /// It writes fixtures.
    Record,
    /// It is the program of another test's child process.
    Child,
}

/// Each tier's name, and the command that runs it. The last two have no tests to miss.
pub(super) const TIERS: [(Tier, &str, Option<&str>); 9] = [
    (Tier::Quick, "quick", Some("cargo xtask test")),
    (Tier::Ci, "ci", Some("cargo xtask ci slow")),
    (Tier::Kubernetes, "kubernetes", Some("cargo xtask ci kubernetes")),
    (Tier::Page, "page", Some("cargo xtask ci page")),
    (Tier::Long, "long", Some("cargo xtask ci long")),
    (Tier::Optimised, "optimised", Some("cargo xtask ci optimised")),
    (Tier::Compat, "compat", Some("cargo xtask compat")),
    (Tier::Record, "record", None),
    (Tier::Child, "child", None),
];

impl Tier {
    pub(super) fn named(name: &str) -> Result<Self, String> {
        let tier = TIERS.iter().find(|tier| tier.1 == name).map(|tier| tier.0);
        tier.ok_or_else(|| format!("{name:?} is no tier. Use one of {}", TIERS.map(|tier| tier.1).join(", ")))
    }

    pub(super) fn name(self) -> &'static str {
        TIERS[self as usize].1
    }
}

/// The tier and the weight of a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Needs {
    pub(super) tier: Tier,
    /// In eighths of a processor.
    pub(super) weight: usize,
}

impl Needs {
    /// Reads the lines `//! Tier: …` of a program's root file, and of the files of `module` and its parents.
    pub(super) fn of_module(root: &Path, module: &str) -> Result<Self, String> {
        let (mut files, mut folder) = (vec![root.to_owned()], root.with_file_name(""));
        for name in module.split("::").filter(|name| !name.is_empty()) {
            folder.push(name);
            files.extend([folder.with_extension("rs"), folder.join("mod.rs")]);
        }
        files.iter().try_fold(Self { tier: Tier::Quick, weight: 1 }, |needs, file| {
            match fs::read_to_string(file).unwrap_or_default().lines().find_map(|line| line.strip_prefix("//! Tier: "))
            {
                Some(declared) => needs.and(declared).map_err(|error| format!("{}: {error}", file.display())),
                None => Ok(needs),
            }
        })
    }

    /// Adds a declaration such as `ci`, `long, weight 16` or `ci: a reason`.
    pub(super) fn and(self, declared: &str) -> Result<Self, String> {
        let declared = declared.split([':', '.']).next().unwrap_or_default();
        let (tier, weight) = match declared.split_once(", weight ") {
            Some((tier, weight)) => (tier, weight.parse().ok().filter(|weight| *weight > 0)),
            None => (declared, Some(self.weight)),
        };
        let weight = weight.ok_or_else(|| format!("{declared:?} has no valid weight. Give a number from 1 on"))?;
        Ok(Self { tier: self.tier.max(Tier::named(tier)?), weight })
    }
}

#[cfg(test)]
mod tests {
    use super::{Needs, TIERS, Tier};

    #[test]
    fn the_last_tier_and_the_nearest_weight_count() {
        let and = |declared| Needs { tier: Tier::Ci, weight: 2 }.and(declared).map(|needs| (needs.tier, needs.weight));
        assert_eq!(and("long: a reason, weight 3"), Ok((Tier::Long, 2)));
        assert_eq!(and("quick, weight 1. A reason."), Ok((Tier::Ci, 1)));
        assert!(["", "flaky", "ci, weight 0", "ci, weight much"].into_iter().all(|declared| and(declared).is_err()));
        assert!(TIERS.iter().all(|(tier, name, _)| tier.name() == *name));
    }

    #[test]
    fn a_module_has_the_tier_of_its_file_or_of_a_parent() {
        let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tenure/tests/quorum/main.rs");
        let tier = |module| Needs::of_module(root.as_ref(), module).unwrap().tier;
        assert_eq!(["", "ring", "redlock", "redlock::urls"].map(tier), [Tier::Quick, Tier::Quick, Tier::Ci, Tier::Ci]);
    }
}
