//! One server: reaching it, its version, its settings, its rights, its clock, its replicas.
//!
//! Tier: ci.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use testkit::{Fake, Link, Redis};

use super::advice::follow_acl;
use super::{doctor, tenure};
use crate::support::pty::Pty;
use crate::support::{eventually, text};

/// A server with good settings. An old version of the installed Redis is still a note.
fn good() -> Redis {
    Redis::start_with(&["--appendonly", "yes", "--appendfsync", "always", "--maxmemory", "256mb"])
}

#[test]
fn a_good_server_has_no_findings() {
    let server = good();
    doctor(&server.url()).is_good_but_for(&["version"]);
    assert!(tenure(&server.url(), &["run", "a", "--", "true"]).status().unwrap().success());
    let said = doctor(&server.url());
    said.is_good_but_for(&["version"]);
    for check in ["round-trip", "role", "eviction", "memory", "persistence", "replicas", "clock", "permissions", "keys"]
    {
        said.is_fine(check);
    }
    said.has("ok", "keys", "0 locks");
}

#[test]
fn eviction_and_memory() {
    let server = good();
    for policy in ["volatile-ttl", "allkeys-lru"] {
        server.command(&["CONFIG", "SET", "maxmemory-policy", policy]);
        server.command(&["CONFIG", "SET", "maxmemory", "256mb"]);
        let said = doctor(&server.url());
        let found = said.has("error", "eviction", policy);
        assert_eq!(said.code, 78);
        assert!(found["fix"][0].as_str().unwrap().contains("separate Redis"), "{found}");
        assert!(found["fix"][1].as_str().unwrap().ends_with("maxmemory-policy noeviction"), "{found}");
        assert!(found["fix"][2].as_str().unwrap().contains("eviction=allow"), "{found}");
        let said = doctor(&format!("{}?eviction=allow", server.url()));
        said.has("warning", "eviction", policy);
        said.has("ok", "lock", "taken and released");
        server.command(&["CONFIG", "SET", "maxmemory", "0"]);
        let said = doctor(&server.url());
        said.has("note", "eviction", policy);
        said.has("note", "memory", "maxmemory is not set");
        assert_eq!(said.code, 0);
    }
    server.command(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
    server.command(&["CONFIG", "SET", "maxmemory", &nearly_full_limit(&server)]);
    doctor(&server.url()).has("warning", "memory", "% of maxmemory");
    server.command(&["CONFIG", "SET", "maxmemory", "1mb"]);
    let said = doctor(&server.url());
    said.has("error", "memory", "% of maxmemory");
    assert_eq!(said.code, 78);
}

#[test]
fn the_advice_to_move_the_locks_says_what_happens_to_jobs() {
    let cache = Redis::start_with(&["--maxmemory", "256mb", "--maxmemory-policy", "allkeys-lru"]);
    let said = doctor(&cache.url());
    let why = said.has("error", "eviction", "allkeys-lru")["why"].as_str().unwrap();
    assert!(why.contains("paused jobs resume") && why.contains("the current slot can run again"), "{why}");
}

#[test]
fn the_advice_on_eviction_and_memory_includes_the_replicas() {
    let master = Redis::start_with(&["--maxmemory-policy", "volatile-lru", "--repl-diskless-sync-delay", "0"]);
    let names_replicas = |level: &str, check: &str| {
        let said = doctor(&master.url());
        let found = said.has(level, check, "maxmemory");
        assert!(found["why"].as_str().unwrap().contains("each replica"), "{found}");
    };
    names_replicas("note", "memory");
    master.command(&["CONFIG", "SET", "maxmemory", &nearly_full_limit(&master)]);
    names_replicas("warning", "memory");
    names_replicas("error", "eviction");

    master.command(&["CONFIG", "SET", "maxmemory", "256mb"]);
    master.command(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
    let _replica = Redis::start_with(&["--replicaof", &format!("127.0.0.1 {}", master.port())]);
    master.wait_for_replicas(1);
    doctor(&master.url()).has("ok", "eviction", "check that on each replica");
}

/// The `maxmemory` of which the server uses 90 %.
fn nearly_full_limit(server: &Redis) -> String {
    let info = server.command(&["INFO", "memory"]);
    let used = info.lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse::<u64>().unwrap();
    (used * 100 / 90).to_string()
}

#[test]
fn the_advised_maxmemory_has_room_for_the_data() {
    let server = Redis::start();
    for key in ["a", "b"] {
        server.command(&["SETRANGE", key, "280000000", "x"]);
    }
    for (limit, level) in [("0", "note"), (&nearly_full_limit(&server), "warning")] {
        server.command(&["CONFIG", "SET", "maxmemory", limit]);
        let said = doctor(&server.url());
        let fix = said.has(level, "memory", "maxmemory")["fix"][0].as_str().unwrap();
        server.command(&["CONFIG", "SET", "maxmemory", fix.split(' ').nth(1).unwrap()]);
        doctor(&server.url()).has("ok", "memory", "% of maxmemory");
    }
}

#[test]
fn persistence() {
    let server = good();
    for (fsync, level) in [("everysec", "note"), ("no", "warning"), ("always", "ok")] {
        server.command(&["CONFIG", "SET", "appendfsync", fsync]);
        let said = doctor(&server.url());
        let found = said.has(level, "persistence", fsync);
        assert!(!found.to_string().contains("starts empty"), "{found}");
    }
    server.command(&["CONFIG", "SET", "appendonly", "no"]);
    let said = doctor(&server.url());
    let found = said.has("warning", "persistence", "appendonly no");
    assert_eq!(found["fix"], serde_json::json!(["appendonly yes", "appendfsync always"]));
    assert!(found.to_string().contains("CONFIG SET first"), "{found}");
    assert_eq!(said.code, 78);
    server.command(&["CONFIG", "SET", "save", "60 1"]);
    doctor(&server.url()).has("warning", "persistence", "only snapshots");
}

#[test]
fn replicas_and_roles() {
    let master = good();
    let of = format!("127.0.0.1 {}", master.port());
    let replica = Redis::start_with(&["--replicaof", &of, "--repl-diskless-sync-delay", "0"]);
    master.wait_for_replicas(1);
    let said = doctor(&master.url());
    let found = said.has("note", "replicas", "min-replicas-to-write is 0");
    assert!(found["fix"].is_null(), "{found}");
    assert!(!said.has("note", "failover-risk", "two holders").to_string().contains("replicas=1"));
    master.command(&["CONFIG", "SET", "min-replicas-to-write", "2"]);
    doctor(&master.url()).has("error", "replicas", "is 2, but only 1 connected");
    master.command(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    for (replicas, risk) in [(0, "two holders"), (1, "locks stop")] {
        let said = doctor(&format!("{}?replicas={replicas}", master.url()));
        said.has("note", "replicas", "1 connected, and min-replicas-to-write is 1");
        said.has("note", "failover-risk", risk);
    }
    doctor(&format!("{}?replicas=2", master.url())).has("error", "replicas", "replicas=2 in the URL, but 1 connected");
    master.command(&["CONFIG", "SET", "min-replicas-max-lag", "0"]);
    doctor(&master.url()).has("note", "replicas", "min-replicas-max-lag is 0");
    master.command(&["CONFIG", "SET", "min-replicas-max-lag", "10"]);

    let said = doctor(&replica.url());
    let found = said.has("error", "role", "it is a replica");
    assert!(found["fix"][0].as_str().unwrap().contains(&format!("127.0.0.1:{}", master.port())), "{found}");
    assert_eq!(said.code, 78);

    replica.pause();
    eventually("the replica lags", || {
        let info = master.command(&["INFO", "replication"]);
        let lag = info.lines().find_map(|line| {
            line.strip_prefix("slave0:")?.rsplit_once("lag=")?.1.split(',').next()?.parse::<u64>().ok()
        });
        lag.is_some_and(|lag| lag >= 3)
    });
    doctor(&master.url()).has("warning", "replica-lag", "last seen");
    drop(replica);
    eventually("the replica is gone", || master.command(&["INFO", "replication"]).contains("connected_slaves:0"));
    doctor(&master.url()).has("error", "replicas", "none is connected");
}

/// It refuses `HELLO` without a protocol.
#[test]
fn the_version_of_redis_6_0_is_read() {
    let server = Fake::start(|words| match words {
        [hello] if hello == "HELLO" => "-ERR wrong number of arguments for 'hello' command\r\n".into(),
        [hello, ..] if hello == "HELLO" => Fake::hello("6.0.16"),
        _ => "+OK\r\n".into(),
    });
    doctor(&server.url()).has("warning", "version", "6.0.16");
}

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

/// Its `CONFIG GET` takes one name. `cargo xtask servers` runs `persistence` on the real server.
#[test]
fn the_settings_of_redis_6_are_read() {
    let server = Fake::start(|words| match (&*words[0], &words[1..]) {
        ("HELLO", _) => Fake::hello("6.2.6"),
        ("INFO", _) => bulk("aof_enabled:1\r\n"),
        ("CONFIG", [_, name]) if name == "appendfsync" => format!("%1\r\n{}{}", bulk(name), bulk("no")),
        ("CONFIG", [_, _]) => "%0\r\n".into(),
        ("CONFIG", _) => "-ERR Unknown subcommand or wrong number of arguments for 'GET'. Try CONFIG HELP.\r\n".into(),
        _ => "+OK\r\n".into(),
    });
    let said = doctor(&server.url());
    said.has("warning", "persistence", "appendfsync no");
    assert!(said.findings.iter().all(|one| one["check"] != "skipped"), "{said:#?}");
}

#[test]
fn a_command_that_the_server_lacks_is_not_blamed_on_the_rights() {
    for (missing, level, words) in
        [("CONFIG", "note", "has no CONFIG GET"), ("INFO", "warning", "has no INFO"), ("SCAN", "note", "has no SCAN")]
    {
        let server = Redis::start_with(&["--appendonly", "yes", "--rename-command", missing, ""]);
        let said = doctor(&server.url());
        said.has(level, "skipped", words);
        said.is_fine("permissions");
        assert!(!format!("{said:?}").contains("may not") && !format!("{said:?}").contains("ACL"), "{said:#?}");
    }
}

#[test]
fn a_proxy_that_hangs_up_is_named() {
    let server = Redis::start();
    doctor(&testkit::Twemproxy::to(&server).url()).has("error", "connection", "twemproxy");
}

/// Fakes say what Redis Enterprise and KeyDB document.
#[test]
fn active_active_replication_is_reported() {
    for (section, fields) in [(Some("crdt"), "crdt_config_version:1"), (None, "role:active-replica")] {
        let server = Fake::start(move |words| match &*words[0] {
            "HELLO" => Fake::hello("7.4.6"),
            "INFO" if words.get(1).map(String::as_str) == section => bulk(fields),
            "INFO" => bulk(""),
            _ => "+OK\r\n".into(),
        });
        let said = doctor(&server.url());
        let found = said.has("error", "active-active", "several masters");
        assert!(found["fix"][1].as_str().unwrap().contains("active_active=allow"), "{found}");
        doctor(&format!("{}?active_active=allow", server.url())).has("warning", "active-active", "several masters");
        assert!(said.findings.iter().all(|one| one["check"] != "role"), "{said:#?}");
    }
}

#[test]
fn the_suggested_permissions_are_enough() {
    let server = good();
    server.command(&["ACL", "SETUSER", "app", "on", ">pw", "~tenure:*", "+ping"]);
    let url = server.url().replace("redis://", "redis://app:pw@");
    let said = doctor(&url);
    let found = said.has("error", "permissions", "NOPERM");
    assert_eq!(said.code, 78);
    assert!(found["fix"].to_string().contains("+hello"), "Redis 6.0 needs it");
    follow_acl(&said, "", |words| server.command(words));
    server.command(&["ACL", "SETUSER", "app", "-info", "-config"]);
    assert!(tenure(&url, &["run", "a", "--", "true"]).status().unwrap().success());

    let said = doctor(&url);
    said.is_fine("permissions");
    said.has("warning", "skipped", "INFO");
    said.has("note", "skipped", "CONFIG GET");
    said.is_fine("keys");
    assert_eq!(said.code, 78, "eviction wasn't checked");
    // With the further rights that `doctor` suggests, nothing is skipped.
    server.command(&["ACL", "SETUSER", "app", "+info", "+config|get"]);
    doctor(&url).is_good_but_for(&["version"]);

    let said = doctor(&server.url().replace("redis://", "redis://app:wrong@"));
    said.has("error", "connection", "password");
    assert!(!format!("{said:?}").contains("wrong@"), "{said:?}");
    assert_eq!(said.code, 69);
}

#[test]
fn the_user_from_the_manual_passes_unless_the_server_evicts() {
    let server = good();
    let page = include_str!("../../../../docs/stores/redis.md");
    let create_user = page.lines().find(|line| line.starts_with("ACL SETUSER locks")).unwrap();
    assert_eq!(server.command(&create_user.split(' ').collect::<Vec<_>>()), "");
    let url = server.url().replace("redis://", "redis://locks:password@");
    doctor(&url).is_good_but_for(&["version", "skipped", "persistence"]);

    server.command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    doctor(&url).has("error", "eviction", "allkeys-lru");
}

#[test]
fn silence_and_slowness() {
    let server = good();
    let link = Link::to_redis(server.port());
    link.delay_each_reply(Duration::from_millis(300));
    let said = doctor(&format!("{}?connect_timeout=1h&response_timeout=1h", link.redis_url()));
    assert!(super::is_healthy(said.has("warning", "round-trip", "at worst")), "it names the slow round trip: {said:?}");
    server.pause();
    let said = doctor(&format!("{}?connect_timeout=300ms", server.url()));
    said.has("error", "connection", "300ms");
    assert_eq!(said.code, 69);
    server.resume();
    let nobody = format!("redis://127.0.0.1:{}", testkit::free_port());
    assert_eq!(doctor(&nobody).code, 69);
}

/// A fake server that is too old, and whose clock is a minute ahead.
#[test]
fn old_versions_and_wrong_clocks() {
    let old = Fake::start(|words| match words[0].as_str() {
        "HELLO" => Fake::hello("5.0.14"),
        "PING" => "+PONG\r\n".into(),
        "TIME" => {
            let ahead = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + Duration::from_secs(60);
            format!("*2\r\n{}{}", bulk(&ahead.as_secs().to_string()), bulk(&ahead.subsec_micros().to_string()))
        }
        _ => "-NOPERM no\r\n".into(),
    });
    let said = doctor(&old.url());
    said.has("error", "version", "5.0.14");
    let found = said.has("warning", "clock", "ahead of");
    assert!(
        found["found"].as_str().unwrap().starts_with("59") || found["found"].as_str().unwrap().starts_with("1m"),
        "{found}"
    );
}

#[test]
fn findings_are_readable_lines() {
    let server = Redis::start();
    let output = tenure(&server.url(), &["doctor"]).output().unwrap();
    let plain = text(&output.stdout);
    assert!(plain.contains(&format!("\n127.0.0.1:{}\n", server.port())) && !plain.contains('\x1b'), "{plain}");
    assert!(
        plain.contains("  warning  persistence: appendonly no\n") && plain.contains("→ appendonly yes\n"),
        "{plain}"
    );
    assert!(plain.lines().filter(|line| !line.contains('→')).all(|line| line.chars().count() <= 112), "{plain}");
    assert!(plain.contains("1 warning, "), "{plain}");
    let (status, seen) = Pty::start(&tenure(&server.url(), &["doctor"])).wait();
    assert_eq!(status.code(), Some(78));
    assert!(seen.contains("\x1b[33mwarning\x1b[0m"), "{seen:?}");
}

#[test]
fn rights_that_only_some_locks_need_are_named() {
    let server = good();
    server.command(&["ACL", "SETUSER", "shop", "on", ">pw", "~shop:*", "&*", "+@all", "-setrange"]);
    let url = server.url().replace("//", "//shop:pw@") + "?prefix=shop&names=plain";
    let said = doctor(&url);
    said.has("note", "crowds", "SETRANGE");
    said.has("warning", "fences", "tenure:clock");
    server.command(&["ACL", "SETUSER", "shop", "-@write"]);
    doctor(&url).has("error", "permissions", "NOPERM");
}

#[test]
fn unchecked_certificates_and_resp2_are_reported() {
    let server = testkit::TlsRedis::start();
    let said = doctor(&format!("{}?protocol=2#insecure", server.url()));
    said.has("warning", "tls", "not checked");
    said.has("note", "protocol", "RESP2");
    said.is_fine("role");
    let output = tenure(&server.url(), &["doctor"]).env("SSL_CERT_FILE", server.ca()).output().unwrap();
    let said = text(&output.stdout);
    assert!(said.contains("everything that locks need") && !said.contains("tls:"), "{said}");
}
