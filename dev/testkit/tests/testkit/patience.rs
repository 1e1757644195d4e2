//! Groups of servers fail over quickly only after a test has broken a member.

use testkit::{Cluster, SentinelGroup};

#[test]
fn sentinels_are_patient_until_a_test_breaks_a_member() {
    let mut group = SentinelGroup::start();
    let has_limit = |group: &SentinelGroup, n: usize, limit: &str| {
        let fields = group.sentinels[n].command(&["SENTINEL", "MASTER", "mymaster"]);
        fields.contains(&format!("down-after-milliseconds\r\n$4\r\n{limit}\r\n"))
    };
    group.sentinels[1].command(&["SENTINEL", "SET", "mymaster", "down-after-milliseconds", "7000"]);
    assert!(has_limit(&group, 0, "9999"));
    group.nodes[0].kill();
    assert!(has_limit(&group, 0, "1000") && has_limit(&group, 1, "7000"));
}

#[test]
fn a_cluster_is_patient_until_a_test_breaks_a_member() {
    let mut cluster = Cluster::start();
    let limit = |cluster: &Cluster, n: usize| cluster.nodes[n].command(&["CONFIG", "GET", "cluster-node-timeout"]);
    cluster.nodes[1].command(&["CONFIG", "SET", "cluster-node-timeout", "7000"]);
    assert!(limit(&cluster, 0).contains("9999"));
    cluster.nodes[2].kill();
    assert!(limit(&cluster, 0).contains("1000") && limit(&cluster, 1).contains("7000"));
}
