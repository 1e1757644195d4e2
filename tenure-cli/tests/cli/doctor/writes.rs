//! Stores that answer, and refuse to write.
//!
//! Tier: ci.

use std::sync::Arc;

use tenure::store::Postgres;
use testkit::{Fake, Redis};

use super::{doctor, tenure};
use crate::support::Store;

/// `doctor` takes a lock until `refuse` has run. After that it reports those words.
fn finds(url: &str, refuse: impl FnOnce(), words: &str) {
    let before = doctor(url);
    refuse();
    let said = doctor(url);
    said.has("error", "lock", words);
    assert_eq!(said.code, 78);
    before.is_fine("lock");
}

#[test]
fn one_redis_that_cannot_write_to_its_disk_is_found_in_each_topology() {
    let server = Redis::start();
    finds(&server.url(), || server.break_disk(), "MISCONF");
    let group = testkit::SentinelGroup::start();
    finds(&group.url(), || group.nodes[group.master()].break_disk(), "MISCONF");
    drop(group);
    for scheme in ["redlock", "ring"] {
        let nodes = [(); 3].map(|()| Redis::start_durable());
        let url = format!("{scheme}://{}", nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port())).join(","));
        assert!(tenure(&url, &["quorum", "init"]).output().unwrap().status.success());
        finds(&url, || nodes[1].break_disk(), "MISCONF");
    }
}

#[test]
fn each_master_of_a_cluster_has_to_grant_a_lock() {
    let cluster = testkit::Cluster::start_with_timeout(10_000);
    for master in &cluster.nodes[..3] {
        finds(&cluster.url(), || master.break_disk(), &format!("{} cannot write", master.port()));
        master.command(&["CONFIG", "SET", "save", ""]);
    }
}

#[test]
fn a_member_that_the_url_does_not_name_has_to_grant_a_lock() {
    let nodes = [(); 3].map(|()| Redis::start_durable());
    let [one, other, new] = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port()));
    let url = format!("ring://{one},{other}?longest_ttl=1s&members_ttl=1s&retention=1s&node_timeout=5s");
    for args in [&["quorum", "init"][..], &["quorum", "add", &new]] {
        let output = tenure(&url, args).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    finds(&url, || nodes[2].break_disk(), "MISCONF");
}

#[test]
fn a_postgres_that_refuses_new_rows_is_found_also_behind_a_pooler_and_in_a_quorum() {
    let server = testkit::Postgres::start();
    server.psql(Postgres::MIGRATION);
    server.psql(
        "CREATE FUNCTION no_room() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE disk_full; END $$;
         CREATE TRIGGER no_room BEFORE INSERT ON tenure_lock EXECUTE FUNCTION no_room()",
    );
    let pooler = testkit::PgBouncer::start(&server);
    let node = server.url().replace(':', "%3A").replace('/', "%2F").replace('@', "%40");
    for url in [server.url(), pooler.url(), format!("redlock:?node={node}")] {
        server.psql("ALTER TABLE tenure_lock DISABLE TRIGGER no_room");
        finds(&url, || _ = server.psql("ALTER TABLE tenure_lock ENABLE TRIGGER no_room"), "53100");
    }
}

#[test]
fn a_store_that_only_refuses_renewals_is_found() {
    let server = testkit::Postgres::start();
    server.psql(Postgres::MIGRATION);
    let trigger = "
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no renewals'; END $$;
        CREATE TRIGGER refuse BEFORE UPDATE ON tenure_lock FOR EACH ROW WHEN (old.holder = new.holder)
        EXECUTE FUNCTION refuse()";
    finds(&testkit::patient(&server.url()), || _ = server.psql(trigger), "no renewals");
}

/// A proxy that replaces a text in each script. It has no `SCRIPT LOAD`, because the digests would change.
fn rewriting_proxy(from: &'static str, to: &'static str, server: &Arc<Redis>) -> Fake {
    let server = Arc::downgrade(server);
    Fake::start(move |words| {
        if ["HELLO", "SCRIPT"].contains(&words[0].as_str()) {
            return format!("-ERR unknown command '{}'\r\n", words[0]);
        }
        let Some(server) = server.upgrade() else { return String::new() };
        let words: Vec<String> = words.iter().map(|word| word.replace(from, to)).collect();
        let reply = server.command(&words.iter().map(String::as_str).collect::<Vec<_>>());
        if reply.is_empty() { "+OK\r\n".to_owned() } else { reply }
    })
}

#[test]
fn a_feature_that_scripts_lack_is_named() {
    let server = Arc::new(Redis::start());
    // No script may call `SAVE`.
    for (feature, from, to) in [
        ("the command TIME", "call('TIME')", "call('SAVE')"),
        ("the library cmsgpack", "cmsgpack.", "gone."),
        ("the library struct", "struct.", "gone."),
    ] {
        let proxy = rewriting_proxy(from, to, &server);
        let said = doctor(&proxy.url());
        assert_eq!(said.has("error", "scripts", feature)["found"], format!("they cannot use {feature}"));
    }
}

#[test]
fn a_sqlite_file_that_another_process_keeps_locked_is_found() {
    let store = Store::sqlite();
    assert_eq!(store.code(&["run", "a", "--", "true"]), 0);
    let other = rusqlite::Connection::open(store.path("locks.db")).unwrap();
    let url = format!("sqlite:{}", store.path("locks.db").display());
    finds(&url, || other.execute_batch("BEGIN IMMEDIATE").unwrap(), "kept locked");
}

#[test]
fn a_user_who_may_only_take_some_locks_is_told_that_none_was_tried() {
    let server = Redis::start();
    server.command(&["ACL", "SETUSER", "shop", "on", ">pw", "~tenure:*", "~deploy", "&*", "+@all"]);
    doctor(&(server.url().replace("//", "//shop:pw@") + "?names=plain")).has("note", "lock", "cannot try");
}

#[test]
fn the_lock_of_the_doctor_is_released_and_stores_no_members() {
    let server = Redis::start();
    for url in [server.url(), server.url().replace("redis", "ring")] {
        doctor(&url).is_fine("lock");
        // The keys of locks and of a list of members have braces.
        assert_eq!(server.command(&["KEYS", "*{*"]), "*0\r\n");
    }
}
