//! Checks a Kubernetes namespace: the account's rights on Leases, and the clocks of the API servers.

use std::time::Duration;

use tenure::internals::KubernetesHealth;
use tenure::{Error, ErrorKind};

use super::finding::{Findings, Level};
use super::server;
use super::trial::{self, Denial};
use crate::shared::store::{kubernetes, op_timeout};
use crate::shared::{clock, duration};

/// The time for all questions together.
const LIMIT: Duration = Duration::from_secs(30);
/// Replies have their time in whole seconds, so two clocks may be this much further apart than they seem.
const UNSEEN: Duration = Duration::from_secs(2);

/// Returns whether a server answers.
pub(super) async fn check(url: &str, findings: &mut Findings) -> bool {
    let store = match op_timeout::connect(|| kubernetes::open(url)).await {
        Ok(store) => store,
        Err(error) => {
            findings.error("open", error.to_string(), server::CANNOT_OPEN, &[]);
            return !error.is_transient();
        }
    };
    findings.ok("open", "the API server answers");
    let why_skipped = "So the rights and the clocks were not checked.";
    match clock::timeout(LIMIT, KubernetesHealth::of(&store)).await {
        Some(Ok(health)) => {
            check_rights(&health, findings);
            check_clocks(health.clocks_apart, health.skew, health.connections, findings);
        }
        Some(Err(error)) => findings.warning("skipped", error.to_string(), why_skipped, &[]),
        None => {
            let error = Error::new(ErrorKind::NoReply, format!("no answer within {}", duration::text(LIMIT)));
            findings.warning("skipped", error.to_string(), why_skipped, &[]);
        }
    }
    true
}

/// Takes a lock, and deletes its Lease. Otherwise a doctor that serves as a probe would fill the namespace.
pub(super) async fn try_lock(url: &str, findings: &mut Findings) {
    let store = match op_timeout::connect(|| kubernetes::open(url)).await {
        Ok(store) => store,
        Err(error) => {
            trial::report_failure(&error, findings);
            return;
        }
    };
    let keys = trial::check(&store, trial::LIMIT, Denial::IsError, findings).await;
    for key in keys {
        // We ignore the result. A missing right has its own finding, and after any other error the clients delete the Lease later.
        clock::timeout(trial::LIMIT, KubernetesHealth::delete_trial(&store, &key)).await;
    }
}

fn check_rights(health: &KubernetesHealth, findings: &mut Findings) {
    let KubernetesHealth { namespace, missing_rights, .. } = health;
    if missing_rights.is_empty() {
        findings.ok("permissions", format!("the account has all that it needs in the namespace {namespace}"));
    }
    for &verb in missing_rights {
        let (level, why) = match verb {
            "list" => (
                Level::Note,
                "Locks work, but `tenure ls`, `jobs`, `ui` and `exporter` do not, and unused Leases stay.",
            ),
            "delete" => (Level::Note, "Locks work, but `tenure jobs forget` does not, and unused Leases stay."),
            _ => (
                Level::Error,
                "Locks need this right. If the Role has resourceNames, only the locks of those names work.",
            ),
        };
        let found = format!("the account may not {verb} Leases in the namespace {namespace}");
        let rule = format!(
            "- {{apiGroups: [coordination.k8s.io], resources: [leases], verbs: [{verb}]}}    # add it to the Role's rules"
        );
        findings.add(level, "permissions", found, why, &[&rule]);
    }
}

/// `apart` is how far the clocks of the API servers seem to differ, and `skew` is how far the store's option lets them differ.
fn check_clocks(apart: Duration, skew: Duration, connections: usize, findings: &mut Findings) {
    let allowed = format!("skew allows {}", duration::text(skew));
    if apart.is_zero() {
        let found = format!("{connections} new connections show no difference between API servers; {allowed}");
        findings.ok("clock", found);
        return;
    }
    let at_most_apart = apart + UNSEEN;
    let level = if apart > skew {
        Level::Error
    } else if at_most_apart > skew {
        Level::Warning
    } else {
        Level::Note
    };
    let found = format!("the clocks of the API servers are at least {:.1}s apart; {allowed}", apart.as_secs_f64());
    let why = "Locks expire by these clocks. If they differ by more than skew, a lock can have two holders.";
    let mut fix = vec!["synchronize the clocks of the control plane and of its proxies, for example with NTP"];
    let raise_skew = format!("?skew={}s    in the URL of all clients, until then", at_most_apart.as_secs() + 1);
    if level != Level::Note {
        fix.push(&raise_skew);
    }
    findings.add(level, "clock", found, why, &fix);
}
