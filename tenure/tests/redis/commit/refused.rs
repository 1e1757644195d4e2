//! What prevents a commit. Each time, there are other writes in the transaction, which must not be carried out.

use super::*;

type Stage = fn(&mut Transaction);

#[tokio::test]
async fn one_impossible_step_prevents_all_writes() {
    use ErrorKind::{Invalid, RolledBack};
    let (server, client) = start().await;
    let guard = lock(&client, "a").await;
    let cases: [(&str, ErrorKind, Stage); 21] = [
        ("another value", RolledBack, |tx| _ = tx.expect("text", "two")),
        ("no value", RolledBack, |tx| _ = tx.expect("none", "two")),
        ("not a string", RolledBack, |tx| _ = tx.expect("hash", "two")),
        ("a string instead of nothing", RolledBack, |tx| _ = tx.expect_absent("text")),
        ("a hash instead of nothing", RolledBack, |tx| _ = tx.expect_absent("hash")),
        ("a value that the transaction itself writes", RolledBack, |tx| _ = tx.set("none", "1").expect("none", "1")),
        ("hset", Invalid, |tx| _ = tx.hset("text", "f", "v")),
        ("hdel", Invalid, |tx| _ = tx.hdel("text", "f")),
        ("lpush", Invalid, |tx| _ = tx.lpush("hash", "f")),
        ("rpush", Invalid, |tx| _ = tx.rpush("text", "f")),
        ("sadd", Invalid, |tx| _ = tx.sadd("hash", "f")),
        ("srem", Invalid, |tx| _ = tx.srem("text", "f")),
        ("zadd", Invalid, |tx| _ = tx.zadd("hash", 1.0, "f")),
        ("incr", Invalid, |tx| _ = tx.incr("hash", 1)),
        ("above the largest number", Invalid, |tx| _ = tx.incr("largest", 1)),
        ("above it for a moment", Invalid, |tx| _ = tx.incr("largest", 1).incr("largest", -1)),
        ("below the smallest number", Invalid, |tx| _ = tx.incr("smallest", -1)),
        ("a number after a text", Invalid, |tx| _ = tx.set("none", "text").incr("none", 1)),
        ("a set after a hash", Invalid, |tx| _ = tx.hset("none", "f", "v").sadd("none", "m")),
        ("a number after a set", Invalid, |tx| _ = tx.sadd("none", "m").incr("none", 1)),
        ("too large after an earlier step", Invalid, |tx| _ = tx.set("none", "9223372036854775807").incr("none", 1)),
    ];
    let attempt = async |what: &str, expected, stage: Stage| {
        let mut tx = begin(&guard);
        tx.set("before", "1");
        stage(&mut tx);
        tx.set("after", "1");
        let id = tx.id().clone();
        let error = tx.commit().await.expect_err(what);
        assert_eq!(error.kind(), expected, "{what}: {error}");
        assert!(!exists(&server, "before") && !exists(&server, "after"), "{what}");
        assert!(!client.resolve(&id).await.unwrap());
    };
    server.command(&["SET", "text", "one"]);
    server.command(&["SET", "largest", "9223372036854775807"]);
    server.command(&["SET", "smallest", "-9223372036854775808"]);
    server.command(&["HSET", "hash", "f", "v"]);
    for (what, expected, stage) in cases {
        attempt(what, expected, stage).await;
    }
    for not_a_number in ["007", " 7", "+7", "-0", "7.0", "", "9223372036854775808", "-"] {
        server.command(&["SET", "bad", not_a_number]);
        attempt(not_a_number, Invalid, |tx| _ = tx.incr("bad", 1)).await;
    }

    let mut tx = begin(&guard);
    tx.incr("largest", -1).incr("largest", 1).incr("smallest", i64::MAX).incr("smallest", 1);
    tx.del("hash").sadd("hash", "m").del("text").incr("text", 7);
    tx.commit().await.unwrap();
    let values = ["largest", "smallest", "text"].map(|key| get(&server, key));
    assert_eq!(values, ["9223372036854775807", "0", "7"]);
}

#[tokio::test]
async fn invalid_transactions_are_refused_without_asking_the_store() {
    let (server, link, client) = start_behind_link().await;
    let guard = lock(&client, "a").await;
    let replies = link.carried().replies;
    let cases: [(&str, Stage); 7] = [
        ("the score is not a number", |tx| _ = tx.zadd("k", f64::NAN, "m")),
        ("1 ms to 100 years", |tx| _ = tx.expire("k", Duration::ZERO)),
        ("1 ms to 100 years", |tx| _ = tx.set_for("k", "v", Duration::MAX)),
        ("belongs to a lock", |tx| _ = tx.del("tenure:{a}")),
        ("belongs to a lock", |tx| _ = tx.set("tenure:tx:{a}:0", "C")),
        ("the limits are 1000 steps", |tx| _ = (0..=1_000).fold(tx, |tx, n| tx.set(format!("k{n}"), "v"))),
        ("4194304 bytes", |tx| _ = tx.set("k", vec![b'x'; 5 << 20])),
    ];
    for (words, stage) in cases {
        let mut tx = begin(&guard);
        tx.set("before", "1");
        stage(&mut tx);
        let error = tx.commit().await.expect_err(words);
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(words), "{error}");
    }
    assert_eq!(link.carried().replies, replies);
    assert!(!exists(&server, "before"));
}

#[tokio::test]
async fn a_transaction_can_have_a_thousand_steps() {
    let (server, client) = start().await;
    let guard = lock(&client, "a").await;
    let mut tx = begin(&guard);
    (0..480).for_each(|n| _ = tx.set(format!("k{n}"), "v").incr(format!("n{n}"), 1));
    (0..3_000).for_each(|n| _ = tx.sadd("many", format!("m{n}")));
    tx.commit().await.unwrap();
    assert_eq!(server.command(&["SCARD", "many"]).trim(), ":3000");
    assert_eq!(get(&server, "n479"), "1");
}

#[tokio::test]
async fn a_server_without_memory_writes_nothing() {
    let (server, client) = start().await;
    let guard = lock(&client, "a").await;
    server.command(&["SET", "kept", "1"]);
    let mut tx = begin(&guard);
    // Redis allows a deletion without memory, so the script must not begin with it.
    tx.del("kept").set("before", "1");
    let id = tx.id().clone();
    server.command(&["CONFIG", "SET", "maxmemory", "1"]);
    let error = tx.commit().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("out of memory"), "{error}");
    assert!(exists(&server, "kept") && !exists(&server, "before"));
    assert!(!client.resolve(&id).await.unwrap(), "it can be resolved without memory");
    server.command(&["CONFIG", "SET", "maxmemory", "0"]);
}

#[tokio::test]
async fn a_user_who_may_not_do_everything_writes_nothing() {
    let (server, _admin) = start().await;
    let rights = "ACL SETUSER some on >secret resetchannels ~tenure:* &tenure:inbox:* +evalsha +script|load +publish +subscribe \
                  +scan +ping +time +get +set +del +pttl +pexpire +xadd +xrange +mget +type ~data:* ~other:* +incrby";
    server.command(&rights.split_whitespace().collect::<Vec<_>>());
    let client = client(&server.url().replace("redis://", "redis://some:secret@")).await;
    let guard = lock(&client, "a").await;
    let refused = async |stage: Stage| {
        let mut tx = begin(&guard);
        tx.set("data:1", "1");
        stage(&mut tx);
        let error = tx.commit().await.unwrap_err();
        assert!(!exists(&server, "data:1") && !exists(&server, "data:2"));
        error
    };
    let error = refused(|tx| _ = tx.incr("data:2", 1).rpush("data:3", "x")).await;
    assert!(error.kind() == ErrorKind::Denied && error.to_string().contains("RPUSH on \"data:3\""), "{error}");
    assert_eq!(refused(|tx| _ = tx.set("elsewhere", "1")).await.kind(), ErrorKind::Denied);
    // A permission for the script on these keys is not one for the commands in it.
    let selector = ["~third:*", "resetkeys", "~tenure:*", "%R~data:*", "(~data:* +evalsha +mget)"];
    server.command(&[&["ACL", "SETUSER", "some"][..], &selector].concat());
    refused(|_| ()).await;
}

#[tokio::test]
async fn stores_without_data_say_what_to_do_instead() {
    use tenure::store::{Memory, Quorum};
    let memory = || Arc::new(Memory::new()) as Arc<dyn Store>;
    let quorum = Quorum::builder().node("a", memory()).node("b", memory()).node("c", memory()).build().unwrap();
    let ring = Quorum::ring().node("a", memory()).build().unwrap();
    let stores: [Arc<dyn Store>; 3] = [memory(), Arc::new(quorum), Arc::new(ring)];
    for store in stores {
        let client = Client::builder(store).build().unwrap();
        let error = lock(&client, "a").await.begin_transaction().unwrap_err();
        assert!(
            error.kind() == ErrorKind::Unsupported && error.to_string().to_lowercase().contains("check the fence"),
            "{error}"
        );
        let txid = "a@1.0123456789abcdef0123456789abcdef".parse().unwrap();
        assert_eq!(kind(client.resolve(&txid).await), ErrorKind::Unsupported);
    }
}

#[tokio::test]
async fn a_degraded_guard_has_no_transactions() {
    let mut server = testkit::Redis::start();
    let store = Arc::new(Redis::connect(&server.url()).await.unwrap());
    let client = Client::builder(store).fallback(|_, _| async { Ok(tenure::Fallback::Unlocked) });
    let client = client.retry(|| []).build().unwrap();
    server.kill();
    let guard = lock(&client, "a").await;
    assert!(guard.is_degraded());
    let error = guard.begin_transaction().unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("degraded"), "{error}");
}
