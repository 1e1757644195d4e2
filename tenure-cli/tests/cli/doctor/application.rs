//! An operator follows the first cure of each finding, on servers that also have an application's data. Afterwards the
//! application still reads and writes, and locks work.
//!
//! Tier: ci.

use serde_json::Value;
use testkit::{Cluster, Postgres, Redis, SentinelGroup};

use super::{doctor, is_healthy};
use crate::support::{Store, eventually};

/// Calls `follow` with the first cure of each finding, until no warning or error is left. `follow` may change the URL,
/// and returns whether it knows the cure. Only a note may have one that it does not know.
fn follow_cures(url: &str, mut follow: impl FnMut(&str, &Value, &mut String) -> bool) -> Store {
    let mut url = url.to_owned();
    for round in 0..5 {
        let mut findings = doctor(&url).findings;
        // A test cannot update the installed server.
        findings.retain(|finding| !is_healthy(finding) && finding["check"] != "version");
        if round > 0 && findings.iter().all(|finding| finding["level"] == "note") {
            return Store::at(url);
        }
        for finding in &findings {
            let cure = finding["fix"][0].as_str().unwrap_or_default().split("    ").next().unwrap();
            assert!(follow(cure, finding, &mut url) || finding["level"] == "note", "{finding:#}");
        }
    }
    panic!("the cures do not help: {:#?}", doctor(&url));
}

fn assert_locks(store: &Store) {
    assert_eq!(store.code(&["run", "-w", "60s", "cart", "--", "true"]), 0);
}

/// Settings go to all `servers`. The `spare` one is for locks alone.
fn cure_redis(url: &str, servers: &[Redis], spare: &Redis) -> Store {
    follow_cures(url, |cure, finding, url| {
        let is_spare = finding["place"].as_str().unwrap().ends_with(&format!(":{}", spare.port()));
        let servers = if is_spare { std::slice::from_ref(spare) } else { servers };
        match cure.split(' ').collect::<Vec<_>>()[..] {
            [name, value] => {
                for server in servers {
                    assert_eq!(server.command(&["CONFIG", "SET", name, value]), "", "{cure}");
                }
            }
            ["redis-cli", "PEXPIRE", "KEY", time] => {
                for key in finding["found"].as_str().unwrap().split_once(": ").unwrap().1.split(", ") {
                    servers[0].command(&["PEXPIRE", key, time]);
                }
            }
            ["stop", "all", "clients,", .., prefix, "in", "every", "URL"] => *url = servers[0].url() + prefix,
            ["move", "the", "locks", "to", "a", "separate", ..] => *url = spare.url(),
            ["check", "its", "log,", ..] => servers[0].wait_for_replicas(1),
            _ => return false,
        }
        true
    })
}

const BALANCE: &str = "shop:{customer}";

fn assert_reads_and_writes(server: &Redis) {
    assert_eq!(server.command(&["PTTL", BALANCE]).trim(), ":-1");
    assert_eq!(server.command(&["INCR", BALANCE]).trim(), ":101");
}

fn wait_for_copy(master: &Redis, replicas: &[Redis]) {
    master.command(&["SET", BALANCE, "100"]);
    eventually("the replicas have it", || replicas.iter().all(|one| one.command(&["GET", BALANCE]).contains("100")));
}

#[test]
fn on_a_default_redis_with_the_applications_prefix() {
    let servers = [Redis::start()];
    let [server] = &servers;
    server.command(&["SET", BALANCE, "100"]);
    server.command(&["HSET", "shop:{cart}", "book", "2"]);
    server.command(&["SET", "shop:{lock}", &format!("t:{:032} 60000  ", 1)]);

    assert_locks(&cure_redis(&format!("{}?prefix=shop", server.url()), &servers, &Redis::start()));
    assert_reads_and_writes(server);
    assert_eq!(server.command(&["HINCRBY", "shop:{cart}", "book", "1"]).trim(), ":3");
}

#[test]
fn on_a_full_cache() {
    let servers = [Redis::start_with(&["--maxmemory", "8mb", "--maxmemory-policy", "allkeys-lru"])];
    let fill = |name: &str| {
        for n in 0..200 {
            assert_eq!(servers[0].command(&["SETRANGE", &format!("{name}:{n}"), "99999", "x"]).trim(), ":100000");
        }
    };
    fill("before");
    let spare = Redis::start();
    let store = cure_redis(&servers[0].url(), &servers, &spare);
    fill("after");
    let policy = servers[0].command(&["CONFIG", "GET", "maxmemory-policy"]);
    assert!(policy.contains("allkeys-lru"), "it would refuse writes at any limit: {policy}");
    assert_locks(&store);
}

#[test]
fn behind_sentinels_also_after_a_failover() {
    for replicas in [1, 2] {
        let mut group = SentinelGroup::start_with_replicas(replicas);
        wait_for_copy(&group.nodes[0], &group.nodes[1..]);
        let store = cure_redis(&group.url(), &group.nodes, &Redis::start());

        group.nodes[0].kill();
        let master = &group.nodes[group.master_after(0)];
        master.wait_for_replicas(replicas - 1);
        assert_reads_and_writes(master);
        assert_locks(&store);
    }
}

#[test]
fn on_a_cluster_also_after_a_failover() {
    let mut cluster = Cluster::start();
    let old = cluster.master_of(cluster.slot(BALANCE));
    cluster.nodes[old].command(&["SET", BALANCE, "100"]);
    let has_key = |node: &Redis| node.command(&["KEYS", "shop:*"]).contains(BALANCE);
    let replica = || (0..cluster.nodes.len()).find(|n| *n != old && has_key(&cluster.nodes[*n]));
    eventually("the replica has it", || replica().is_some());
    let new = replica().unwrap();
    let store = cure_redis(&cluster.url(), &cluster.nodes, &Redis::start());

    cluster.nodes[old].kill();
    eventually("the replica serves it", || cluster.nodes[new].command(&["EXISTS", BALANCE]).trim() == ":1");
    assert_reads_and_writes(&cluster.nodes[new]);
    assert_locks(&store);
}

#[test]
fn on_postgres_also_after_the_loss_of_a_standby() {
    for count in 0..=2 {
        let server = Postgres::start();
        server.psql("CREATE TABLE orders AS SELECT 1 AS id");
        let mut standbys: Vec<Postgres> = (0..count).map(|_| Postgres::start()).collect();
        for standby in &mut standbys {
            standby.follow_asynchronously(&server);
        }
        let streaming = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND flush_lsn IS NOT NULL";
        eventually("the standbys follow", || server.psql(streaming) == count.to_string());

        let follow = |cure: &str, _: &Value, url: &mut String| {
            if cure == "tenure migrate" {
                return Store::at(url.clone()).code(&["migrate"]) == 0;
            }
            if cure.contains("synchronous_standby_names") {
                assert_eq!(count, 2, "commits would hang: {cure}");
                server.psql(&format!("ALTER SYSTEM SET {cure}"));
                server.psql("SELECT pg_reload_conf()");
                eventually("they confirm", || server.psql(&format!("{streaming} AND sync_state = 'quorum'")) == "2");
                return true;
            }
            false
        };
        // The notes only appear after the migration.
        follow_cures(&testkit::patient(&server.url()), follow);
        let store = follow_cures(&testkit::patient(&server.url()), follow);
        assert_eq!(server.psql("SHOW synchronous_standby_names").is_empty(), count < 2);

        standbys.pop();
        assert_eq!(server.psql("INSERT INTO orders VALUES (2); SELECT sum(id) FROM orders"), "3");
        assert_locks(&store);
    }
}
