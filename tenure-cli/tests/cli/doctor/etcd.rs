//! `tenure doctor` on etcd.
//!
//! Tier: ci.

use crate::support::{Store, code, text};

/// The exit code, and the findings that are not ok.
fn doctor(url: String) -> (i32, String) {
    let output = Store::at(url).output(&["--json", "doctor"]);
    let findings = text(&output.stdout);
    (code(output.status), findings.lines().filter(|line| !line.contains(r#""level":"ok""#)).collect())
}

#[test]
fn the_doctor_finds_separate_clusters_and_addresses_that_do_not_answer() {
    let twins = testkit::Etcd::start_twins();
    let [one, twin] = twins.each_ref().map(testkit::Etcd::port);
    twins.iter().for_each(testkit::Etcd::add_users);
    let dead = testkit::free_port();
    for (ports, expected, says) in [
        (&[one, one][..], 0, ""),
        (&[one, twin], 78, "different clusters"),
        (&[one, one, twin], 78, "different clusters"),
        (&[one, one, dead], 78, "cannot be reached"),
        (&[one, dead], 69, "may be a separate etcd"),
    ] {
        let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let (code, findings) = doctor(format!("etcd://reader:reader@{}?connect_timeout=30s", hosts.join(",")));
        assert!(code == expected && findings.contains(says), "{ports:?}: {code} {findings}");
    }
}

#[test]
fn the_doctor_finds_a_full_etcd() {
    let etcd = testkit::Etcd::start_small();
    etcd.fill();
    etcd.add_users();
    let (code, findings) = doctor(format!("etcd://reader:reader@127.0.0.1:{}", etcd.port()));
    assert!(code == 78 && findings.contains("NOSPACE") && findings.contains("alarm disarm"), "{code} {findings}");
}

#[test]
fn the_doctor_tries_a_lock_if_only_root_may_list_the_alarms() {
    let etcd = testkit::Etcd::start_small();
    etcd.add_users();
    let url = |user: &str| format!("etcd://{user}:{user}@127.0.0.1:{}", etcd.port_with_lists_for_root());
    let said = super::doctor(&url("app"));
    said.is_good_but_for(&["skipped"]);
    said.has("note", "skipped", "alarms");
    said.is_fine("lock");
    let said = super::doctor(&url("reader"));
    said.is_good_but_for(&["skipped", "lock"]);
    said.has("note", "lock", "cannot try");

    etcd.etcdctl(&["--user=root:root", "auth", "disable"]);
    etcd.fill();
    etcd.etcdctl(&["auth", "enable"]);
    let said = super::doctor(&url("app"));
    said.has("error", "lock", "alarm disarm");
    assert_eq!(said.code, 78);
}

#[test]
fn the_advised_permission_cures_a_user_and_keeps_its_own() {
    let etcd = testkit::Etcd::start();
    etcd.add_users();
    let url = |prefix: &str| format!("etcd://app:app@127.0.0.1:{}?prefix={prefix}", etcd.port());
    let said = super::doctor(&url("other"));
    let found = said.has("error", "open", "etcdctl role")["found"].as_str().unwrap();
    let advice = found.split_once("etcdctl ").unwrap().1.replace("ROLE", "app");
    let words: Vec<&str> = ["--user=root:root"].into_iter().chain(advice.split(' ').take(6)).collect();
    etcd.etcdctl(&words);
    for prefix in ["other", "tenure"] {
        super::doctor(&url(prefix)).is_fine("lock");
    }
}
