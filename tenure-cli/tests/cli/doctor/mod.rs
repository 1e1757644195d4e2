//! `tenure doctor` on good deployments, and on bad ones that cause each of its findings.

mod clusters;
#[cfg(feature = "etcd")]
mod etcd;
mod files;
mod groups;
mod keys;
mod servers;
mod writes;

use crate::support::{code, tenure, text};
use serde_json::Value;

/// The output of `tenure doctor`.
#[derive(Debug)]
struct Said {
    code: i32,
    findings: Vec<Value>,
}

fn doctor(url: &str) -> Said {
    let output = tenure(url, &["doctor", "--json"]).output().expect("tenure starts");
    let lines = text(&output.stdout);
    let findings = lines.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{output:?}")));
    Said { findings: findings.collect(), code: code(output.status) }
}

impl Said {
    /// The finding of that check. It must have that level and contain those words.
    fn has(&self, level: &str, check: &str, words: &str) -> &Value {
        let is_it = |one: &&Value| {
            one["level"] == level && one["check"] == check && one["found"].as_str().unwrap().contains(words)
        };
        let found = self.findings.iter().find(is_it);
        let found = found.unwrap_or_else(|| panic!("no {level} of {check} with {words:?}: {self:#?}"));
        if level != "ok" {
            assert!(found["why"].as_str().is_some_and(|why| !why.is_empty()), "it says why: {found}");
        }
        found
    }

    /// The check was made and is ok.
    fn is_fine(&self, check: &str) {
        let mut made = self.findings.iter().filter(|one| one["check"] == check).peekable();
        assert!(made.peek().is_some(), "{check} was not made: {self:#?}");
        assert!(made.all(|one| one["level"] == "ok"), "{check} is not ok: {self:#?}");
    }

    /// All checks are ok, except that the named ones may be notes.
    fn is_good_but_for(&self, checks: &[&str]) {
        let bad = self.findings.iter().filter(|one| one["level"] != "ok");
        let bad: Vec<&Value> =
            bad.filter(|one| one["level"] != "note" || !checks.contains(&one["check"].as_str().unwrap())).collect();
        assert!(bad.is_empty(), "{bad:#?}");
        assert_eq!(self.code, 0);
    }
}
