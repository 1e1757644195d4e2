//! Errors of the server, and values that are no lock records. Each error has the right kind and says what to do.

use std::time::Duration;

use redis::{Connection, cmd};
use tenure::record::{Acquire, Op, Outcome, Renew, RequestId, Role};
use tenure::store::Store;
use tenure::{ErrorKind, Loss};
use testkit::Fake;

use crate::*;

async fn refused(store: &Redis, kind: ErrorKind, words: &str) {
    let error = within(store.apply(&key("a"), &acquire(1))).await.unwrap_err();
    assert!(error.kind() == kind && error.to_string().contains(words), "{error}");
}

fn put(server: &mut Connection, command: &[&[u8]]) {
    cmd("DEL").arg(command[1]).exec(server).unwrap();
    cmd(std::str::from_utf8(command[0]).unwrap()).arg(&command[1..]).exec(server).unwrap();
}

#[tokio::test]
async fn a_value_of_another_program_is_not_changed_and_affects_only_its_own_lock() {
    const KEY: &[u8] = b"tenure:{a}";
    let server = testkit::Redis::start();
    let store = connect(&server.url()).await;
    let mut direct = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    let values: [&[&[u8]]; 5] = [
        &[b"SET", KEY, b"t=\x86"],
        &[b"SET", KEY, b"t=\x86 and no more MessagePack"],
        &[b"RPUSH", KEY, b"a", b"list"],
        &[b"SADD", KEY, b"set"],
        &[b"HSET", KEY, b"field", b"value"],
    ];
    let dump = |server: &mut Connection| cmd("DUMP").arg(KEY).query::<Vec<u8>>(server).unwrap();
    for value in values {
        put(&mut direct, value);
        let (kind, words) = if value[0] == b"SET" {
            (ErrorKind::Corrupt, "damaged")
        } else {
            (ErrorKind::Foreign, "not a lock record")
        };
        let before = dump(&mut direct);
        for op in [acquire(1), try_acquire(1), renew(1), release(1)] {
            let ops = [(key("before"), acquire(1)), (key("a"), op), (key("after"), acquire(1))];
            let replies = store.apply_many(&ops).await;
            assert!(replies[0].is_ok() && replies[2].is_ok(), "{replies:?}");
            let error = replies[1].clone().unwrap_err();
            let text = error.to_string();
            assert_eq!(error.kind(), kind, "{error}");
            assert!(text.contains("\"a\"") && text.contains(words), "{error}");
        }
        assert_eq!(store.read(&key("a")).await.unwrap_err().kind(), kind);
        assert_eq!(dump(&mut direct), before, "{value:?}");
    }
    let listed = patient_client(store).list().await.unwrap();
    let listed: Vec<_> = listed.iter().map(|info| (&*info.name, info.unreadable.is_some())).collect();
    assert_eq!(listed, [("a", true), ("after", false), ("before", false)]);
}

/// Any text is the value of another library, which uses `SET key value NX PX`. Those of rslock are random bytes.
#[tokio::test]
async fn a_text_of_another_program_is_a_lock_that_it_holds() {
    let server = testkit::Redis::start();
    let store = connect(&server.url()).await;
    for text in ["", "5f1c", "t:5f1c", "t:5f1c 17-0", "tenure2 \u{1}", "t=", "t=q8Zr0kPw2LxV7nTb5c"] {
        server.command(&["SET", "tenure:{a}", text]);
        for (op, outcome) in [
            (acquire(1), Outcome::Busy { ahead: 0, retry_in: ms(50) }),
            (renew(1), Outcome::NotHeld { was: Role::None }),
            (release(1), Outcome::NotHeld { was: Role::None }),
        ] {
            assert_eq!(done(&store, "a", op).await, outcome, "{text:?}");
        }
        let snapshot = store.read(&key("a")).await.unwrap();
        assert_eq!(snapshot.record.holders[0].meta, text, "it shows who holds the lock");
        server.command(&["DEL", "tenure:{a}"]);
        hold(&store, "a", 1).await;
        done(&store, "a", release(1)).await;
    }
}

#[tokio::test]
async fn a_hold_whose_record_was_replaced_is_lost_at_its_next_renewal() {
    let server = testkit::Redis::start();
    let locks = open(&server.url()).await;
    for command in ["SET", "SADD"] {
        let guard = locks.lock("a").ttl(secs(60)).watchdog_interval(ms(600)).build().unwrap().lock().await.unwrap();
        server.command(&["DEL", "tenure:{a}"]);
        server.command(&[command, "tenure:{a}", "of another program"]);
        // At its deadline it would be `Expired`.
        assert_eq!(within(guard.lost()).await, Loss::Gone, "{command}");
        server.command(&["DEL", "tenure:{a}"]);
    }
}

/// A record has another form for up to four requests than for more. While a permission is missing, changing the form fails.
/// The holder keeps the lock, the record has an expiry, and the queue goes on when the permission is back.
#[tokio::test]
async fn a_holder_keeps_its_lock_when_the_user_loses_any_permission() {
    let server = testkit::Redis::start();
    let rights = super::connecting::documented_rights();
    server.command(&[&["ACL", "SETUSER", "locks", "on", ">pw"], &rights[..]].concat());
    let store = connect(&server.url().replace("redis://", "redis://locks:pw@")).await;
    let long = Duration::from_secs(300);
    let queue = |id| Op::Acquire(Acquire { ttl: long, queue_ttl: long, ..request(id) });
    for right in rights.iter().filter(|right| right.starts_with('+')) {
        for requests in [4, 6] {
            let name = format!("{right} {requests}");
            for id in 1..=requests {
                done(&store, &name, queue(id)).await;
            }
            let renewal = Op::Renew(Renew { id: RequestId::new(1), ttl: 2 * long, fence: 0 });
            let ops = [release(3), queue(20), queue(21), renewal, release(2), release(4)];
            server.command(&["ACL", "SETUSER", "locks", &right.replace('+', "-")]);
            for op in &ops {
                let _ = store.apply(&key(&name), op).await;
                let expiry = server.command(&["PTTL", &format!("tenure:{{{name}}}")]);
                assert!(!expiry.starts_with(":-"), "without {right}, after {op:?}: {expiry}");
                let stranger = store.apply(&key(&name), &try_acquire(30)).await;
                assert!(!stranger.is_ok_and(|reply| is_held(reply.outcome)), "without {right}, after {op:?}");
            }
            server.command(&["ACL", "SETUSER", "locks", right]);
            for op in ops {
                done(&store, &name, op).await;
            }
            for id in [1].into_iter().chain(5..=requests).chain([20, 21]) {
                assert_eq!(holders(&store, &name).await, [RequestId::new(id)], "{name}");
                done(&store, &name, release(id)).await;
            }
        }
    }
}

#[tokio::test]
async fn a_server_without_memory_grants_nothing_but_renews_and_releases() {
    let server = testkit::Redis::start();
    let store = connect(&server.url()).await;
    hold(&store, "b", 1).await;
    hold(&store, "contended", 1).await;
    done(&store, "contended", acquire(2)).await;
    server.command(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
    server.command(&["CONFIG", "SET", "maxmemory", "1"]);
    refused(&store, ErrorKind::Unavailable, "raise maxmemory").await;
    assert_eq!(server.command(&["EXISTS", "tenure:{a}"]), ":0\r\n");
    assert!(is_held(done(&store, "b", renew(1)).await));
    let replies = store.apply_many(&[(key("c"), acquire(2)), (key("b"), release(1))]).await;
    assert_eq!(replies[0].as_ref().unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(replies[1].as_ref().unwrap().outcome, Outcome::NotHeld { was: Role::Holder });
    assert_eq!(done(&store, "contended", release(1)).await, Outcome::NotHeld { was: Role::Holder });
    assert!(is_held(done(&store, "contended", renew(2)).await));
    server.command(&["CONFIG", "SET", "maxmemory", "0"]);
    hold(&store, "a", 1).await;
}

#[tokio::test]
async fn errors_of_the_server_have_the_right_kind_and_say_what_to_do() {
    for (line, kind, words) in [
        ("LOADING Redis is loading the dataset in memory", ErrorKind::Unavailable, "loading"),
        ("MISCONF Redis is configured to save RDB snapshots", ErrorKind::Unavailable, "disk"),
        ("CLUSTERDOWN The cluster is down", ErrorKind::Unavailable, "CLUSTER INFO"),
        ("NOREPLICAS Not enough good replicas to write.", ErrorKind::Unavailable, "min-replicas-to-write"),
        ("MASTERDOWN Link with MASTER is down", ErrorKind::Unavailable, "lost its master"),
        ("BUSY Redis is busy running a script.", ErrorKind::Unavailable, "SCRIPT KILL"),
        ("MOVED 1 127.0.0.1:1", ErrorKind::Unsupported, "cluster"),
        ("NOAUTH Authentication required.", ErrorKind::Denied, "password"),
        ("ERR Error running script: user_script:1: oops", ErrorKind::NoReply, "part of it"),
        ("ERR This Redis command is not allowed from script", ErrorKind::NoReply, "such as TIME"),
        ("ERR Unknown Redis command called from script", ErrorKind::NoReply, "such as TIME"),
        ("ERR unknown command 'EVALSHA'", ErrorKind::Unsupported, "EVALSHA"),
        ("ERR Could not find scripting engine 'lua'", ErrorKind::Unsupported, "Load its Lua module"),
        ("ERR Error compiling script (new function): user_script:1: oops", ErrorKind::Unsupported, "refused"),
        ("NOSCRIPT No matching script.", ErrorKind::Unavailable, "SCRIPT FLUSH"),
    ] {
        let server = Fake::start(move |command| match &*command[0] {
            "HELLO" => Fake::hello("7.2.0"),
            "EVALSHA" | "EVAL" if command.get(5).is_some_and(|word| word == "acquire") => format!("-{line}\r\n"),
            "SET" => "$-1\r\n".into(),
            _ => "+OK\r\n".into(),
        });
        refused(&connect(&server.url()).await, kind, words).await;
    }
}

/// The client takes a free lock with `SET`, and the fence comes second.
#[tokio::test]
async fn a_free_lock_that_was_taken_without_a_fence_is_released() {
    let server = testkit::Redis::start();
    let rights = super::connecting::documented_rights();
    server.command(&[&["ACL", "SETUSER", "locks", "on", ">pw"], &rights[..]].concat());
    let locks = open(&server.url().replace("redis://", "redis://locks:pw@")).await;
    server.command(&["ACL", "SETUSER", "locks", "-xadd"]);
    let lock = locks.lock("a").build().unwrap();
    let error = lock.try_lock().await.unwrap_err();
    assert!(error.to_string().contains("`tenure doctor` prints the command"), "{error}");
    server.command(&["ACL", "SETUSER", "locks", "+xadd"]);
    until("it is released", async || !lock.is_locked().await.unwrap()).await;
    lock.try_lock().await.unwrap().expect("it is free").release().await.unwrap();
}

#[tokio::test]
async fn a_dropped_guard_is_released_as_soon_as_its_user_may_do_it_again() {
    let server = testkit::Redis::start();
    let rights = super::connecting::documented_rights();
    server.command(&[&["ACL", "SETUSER", "locks", "on", ">pw"], &rights[..]].concat());
    let locks = open(&server.url().replace("redis://", "redis://locks:pw@")).await;
    let lock = locks.lock("a").ttl(Duration::from_secs(600)).build().unwrap();
    let guard = lock.lock().await.unwrap();
    server.command(&["ACL", "SETUSER", "locks", "-evalsha"]);
    drop(guard);
    until("the release is refused", async || {
        calls(&server, "evalsha") > 0 || server.command(&["ACL", "LOG"]).contains("evalsha")
    })
    .await;
    server.command(&["ACL", "SETUSER", "locks", "+evalsha"]);
    until("it is released", async || !lock.is_locked().await.unwrap()).await;
}

#[tokio::test]
async fn invalid_metadata_is_not_decoded_and_does_no_harm() {
    let server = testkit::Redis::start();
    let locks = open(&server.url()).await;
    let json = |purpose: usize| format!(r#"{{"host":"h","pid":1,"purpose":"{}"}}"#, "x".repeat(purpose)).into_bytes();
    let fits = json(1_024 - json(0).len());
    let too_long = json(fits.len());
    let metas = [(fits, true), (too_long, false), (vec![0xff; 1_024], false), (vec![b'['; 1 << 20], false)];
    for (id, (meta, is_valid)) in (1..).zip(metas) {
        let acquire = Op::Acquire(Acquire { meta: meta.clone().into(), ..request(id) });
        assert!(is_held(locks.store().apply(&key("a"), &acquire).await.unwrap().outcome));
        let info = locks.info("a").await.unwrap();
        let holder = &info.holders[0];
        assert!(holder.meta == meta, "all {} bytes can be read", meta.len());
        assert_eq!(holder.pid.is_some(), is_valid, "{} bytes", meta.len());
        let decoded = holder.meta_as::<serde_json::Value>(&tenure::Json).map_err(|error| error.kind());
        assert_eq!(decoded.err(), (!is_valid).then_some(ErrorKind::Corrupt));
        assert_eq!(locks.list().await.unwrap().len(), 1);
        assert_eq!(locks.break_lock("a").await.unwrap().len(), 1);
    }
}
