//! Quorums and rings: how many nodes, whether they are apart, and whether they can decide.
//!
//! Tier: ci.

use testkit::Redis;

use super::{Said, doctor, tenure};
use crate::support::{Running, eventually, text};

fn durable(count: usize) -> Vec<Redis> {
    let nodes = (0..count).map(|_| Redis::start_durable());
    let limited = |node: Redis| {
        node.command(&["CONFIG", "SET", "maxmemory", "256mb"]);
        node
    };
    nodes.map(limited).collect()
}

fn hosts<'a>(nodes: impl IntoIterator<Item = &'a Redis>) -> String {
    nodes.into_iter().map(|node| format!("127.0.0.1:{}", node.port())).collect::<Vec<_>>().join(",")
}

/// Lets the nodes of a new quorum vote at once.
fn init(url: &str) {
    let output = tenure(url, &["quorum", "init"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn of_the_group(said: &Said, check: &str) -> bool {
    said.findings.iter().any(|one| one["check"] == check && one["place"].as_str().unwrap().starts_with("the "))
}

#[test]
fn a_good_group_has_no_findings() {
    for scheme in ["redlock", "ring"] {
        let nodes = durable(3);
        let url = format!("{scheme}://{}", hosts(&nodes));
        init(&url);
        assert!(tenure(&url, &["run", "a", "--", "true"]).status().unwrap().success());
        let said = doctor(&url);
        said.is_good_but_for(&["version"]);
        for check in ["size", "apart", "members"] {
            assert!(of_the_group(&said, check), "{scheme}: {check}: {said:#?}");
        }
    }
}

#[test]
fn an_unsafe_choice_of_nodes_is_found() {
    let nodes = durable(4);
    doctor(&format!("redlock://{}", hosts(&nodes))).has("note", "size", "4 nodes");
    doctor(&format!("redlock://{}", hosts(&nodes[..2]))).has("warning", "size", "2 nodes");
    doctor(&format!("redlock://{}?longest_ttl=10s", hosts(&nodes[..3]))).has("note", "longest-ttl", "10s");

    // The same server under another name.
    let port = nodes[0].port();
    let twice = format!("{},localhost:{port}", hosts(&nodes[..2]));
    let said = doctor(&format!("redlock://{twice}"));
    said.has("error", "apart", &format!("127.0.0.1:{port} and localhost:{port}"));
    assert_eq!(said.code, 78);
    doctor(&format!("ring://{twice}")).has("warning", "apart", "are the same server");
}

#[test]
fn nodes_that_are_down_or_have_no_vote_are_found() {
    let mut nodes = durable(3);
    let url = format!("redlock://{}", hosts(&nodes));
    init(&url);
    nodes[2].kill();
    let said = doctor(&url);
    said.has("error", "connection", &nodes[2].port().to_string());
    said.has("note", "votes", "down");
    nodes[1].kill();
    let said = doctor(&url);
    said.has("error", "majority", "too few nodes");
    assert_eq!(said.code, 78);
    nodes[0].kill();
    assert_eq!(doctor(&url).code, 69);

    // New nodes that store nothing on disk.
    let mut young = [Redis::start(), Redis::start(), Redis::start()];
    let url = format!("redlock://{}", hosts(&young));
    let said = doctor(&url);
    said.has("error", "votes", "no vote until they have run for");
    said.has("note", "persistence", "appendonly no");
    init(&url);
    young[0].restart();
    doctor(&url).has("note", "votes", "2 of 3");
}

/// Without these rights, a client waits a minute before it counts a node's vote.
#[test]
fn nodes_without_the_right_to_ask_for_their_age_have_no_vote() {
    let nodes = durable(3);
    init(&format!("redlock://{}", hosts(&nodes)));
    let rules = "ACL SETUSER locks on >pw resetchannels ~tenure:* &tenure:inbox:* +evalsha +script|load +publish +subscribe +scan \
                 +ping +time +get +set +del +pttl +pexpire +xadd +xrange +mget +type";
    for node in &nodes {
        node.command(&rules.split(' ').collect::<Vec<_>>());
    }
    let said = doctor(&format!("redlock://locks:pw@{}", hosts(&nodes)));
    said.has("warning", "skipped", "INFO");
    said.has("error", "votes", "0 of 3");
    for node in &nodes {
        node.command(&["ACL", "SETUSER", "locks", "+info", "+config|get"]);
    }
    doctor(&format!("redlock://locks:pw@{}", hosts(&nodes))).is_fine("votes");
}

#[test]
fn a_url_that_differs_from_the_members_is_found() {
    let nodes = durable(3);
    init(&format!("redlock://{}", hosts(&nodes)));
    doctor(&format!("redlock://{}", hosts(nodes.iter().rev()))).is_fine("members");
    let found =
        doctor(&format!("redlock://{}", hosts(&nodes[..1]))).has("error", "members", &hosts(&nodes[..1])).clone();
    assert!(nodes.iter().all(|node| found["found"].as_str().unwrap().contains(&node.port().to_string())), "{found}");
    doctor(&nodes[0].url()).has("warning", "quorum", "is a node of a quorum");
}

#[test]
fn members_that_changed_and_a_change_that_stopped() {
    let nodes = durable(4);
    let options = "?longest_ttl=1s&members_ttl=1s&retention=1s";
    let url = format!("redlock://{}{options}", hosts(&nodes[..3]));
    init(&url);
    let (old, new) = (hosts(&nodes[2..3]), hosts(&nodes[3..]));
    let replaced = tenure(&url, &["quorum", "replace", &old, &new]).output().unwrap();
    assert!(replaced.status.success(), "{replaced:?}");
    let said = doctor(&url);
    let found = said.has("note", "members", &new);
    assert!(found["fix"][0].as_str().unwrap().contains(&new), "{found}");
    let members = hosts([&nodes[0], &nodes[1], &nodes[3]]);
    doctor(&format!("redlock://{members}{options}")).is_fine("members");

    // The change takes a minute, so that it can be interrupted.
    let url = format!("redlock://{members}?longest_ttl=50s&members_ttl=1s&retention=1s");
    doctor(&url).has("error", "members", "longest_ttl=1s (this client: longest_ttl=50s)");
    let set = tenure(&url, &["quorum", "set-options"]).output().unwrap();
    assert!(set.status.success(), "{set:?}");
    let mut change = Running::start(&mut tenure(&url, &["quorum", "remove", &new]));
    let is_under_way = || {
        let output = tenure(&url, &["quorum", "status", "--json"]).output().unwrap();
        String::from_utf8_lossy(&output.stdout).contains("\"becoming\":[")
    };
    eventually("the change is under way", is_under_way);
    change.child().kill().unwrap();
    let said = doctor(&url);
    let found = said.has("warning", "members", "interrupted");
    assert!(found["fix"][0].as_str().unwrap().contains("tenure quorum finish"), "{found}");
    drop(change);
}

#[test]
fn a_node_that_is_a_cluster_is_named_as_the_cause() {
    let bus = testkit::free_port().to_string();
    let node =
        Redis::start_with(&["--cluster-enabled", "yes", "--cluster-port", &bus, "--cluster-announce-ip", "127.0.0.1"]);
    assert_eq!(node.command(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]), "");
    eventually("it serves its slots", || node.command(&["CLUSTER", "INFO"]).contains("cluster_state:ok"));

    for scheme in ["redlock", "ring"] {
        node.command(&["FLUSHALL"]);
        let url = format!("{scheme}:?node=redis-cluster%3A%2F%2F127.0.0.1%3A{}", node.port());
        for args in [&["quorum", "init"][..], &["run", "-n", "a", "--", "true"]] {
            let output = tenure(&url, args).output().unwrap();
            assert!(text(&output.stderr).contains("a Redis Cluster cannot"), "{output:?}");
        }
        doctor(&url).has("warning", "cluster-node", "is a Redis Cluster");
    }
}

#[test]
fn each_node_with_a_wrong_clock_is_reported() {
    let mut clock = testkit::Clock::new();
    let right = Redis::start();
    let redis = Redis::start_by_clock(&clock);
    let postgres = testkit::Postgres::start_by_clock(&[], &clock);
    assert!(tenure(&postgres.url(), &["migrate"]).status().unwrap().success());
    let encode = |url: String| url.bytes().map(|byte| format!("%{byte:02X}")).collect::<String>();
    let url = format!("redlock:?node={}", [right.url(), redis.url(), postgres.url()].map(encode).join("&node="));
    init(&url);

    clock.set(90_000_000, 1.0);
    let said = doctor(&url);
    let warnings = said.findings.iter().filter(|one| one["check"] == "clock" && one["level"] == "warning");
    assert_eq!(warnings.filter(|one| one["why"].as_str().unwrap().contains("retention")).count(), 2, "{said:#?}");
}
