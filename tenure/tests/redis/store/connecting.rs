//! Opening a store: URLs, logins, TLS, sockets, versions and permissions; and how many connections there are.

use std::io::{Read, Write};
use std::net::TcpListener;

use tenure::ErrorKind;
use tenure::record::{Acquire, Op, Outcome, Permits, RequestId, Role};
use tenure::store::{Store, Wakeup};
use testkit::{Fake, TlsRedis};

use crate::*;

#[tokio::test]
async fn the_url_selects_the_database_and_the_user() {
    let server = testkit::Redis::start();
    server.command(&["ACL", "SETUSER", "bob", "on", ">a&b+c", "~*", "&*", "+@all"]);
    let tcp = server.url().replace("redis://", "redis://bob:a&b+c@") + "/3";
    let socket = format!("redis+unix://{}?db=2&user=bob&password=a%26b+c", server.socket().display());
    for (url, database) in [(tcp, "db3:keys=2"), (socket, "db2:keys=2")] {
        let store = connect(&url).await;
        hold(&store, "a", 1).await;
        let keyspace = server.command(&["INFO", "keyspace"]);
        assert!(keyspace.contains(database), "{url}: {keyspace}");
        assert!(server.command(&["CLIENT", "LIST"]).contains("user=bob"), "{url}");
    }
}

/// Over a quorum, a client proposes fences by its own clock, and a record is kept longer than its fence.
#[tokio::test]
async fn no_key_is_kept_longer_than_a_month_even_if_a_clients_clock_is_decades_ahead() {
    let server = testkit::Redis::start();
    let store = connect(&server.url()).await;
    let request = |id| Acquire { permits: Permits::SHARED, fence: 1 << 52, retention: secs(60), ..request(id) };
    let enter = (1..=20).map(|id| Op::Acquire(request(id)));
    for op in enter.chain((1..=20).map(renew)).chain((1..=20).map(release)) {
        store.apply(&key("a"), &op).await.unwrap();
        let left = server.command(&["PTTL", "tenure:{a}"]).trim()[1..].parse::<u64>().unwrap();
        assert!((1..31 * 24 * 3_600_000).contains(&left), "{left} ms after {op:?}");
    }
}

#[tokio::test]
async fn tls_trusts_only_the_authority_in_the_url() {
    let server = TlsRedis::start();
    hold(&connect(&format!("{}?ca={}", server.url(), server.ca().display())).await, "a", 1).await;
    let key_file = server.ca().with_file_name("server.key").display().to_string();
    for (options, kind, words) in [
        (String::new(), ErrorKind::Unsupported, ["certificate", "ca=FILE"]),
        ("?ca=/nowhere.pem".to_owned(), ErrorKind::Invalid, ["/nowhere.pem", ""]),
        (format!("?ca={key_file}"), ErrorKind::Invalid, ["no certificate", &key_file]),
    ] {
        let error = refusal(&(server.url() + &options)).await;
        assert!(error.kind() == kind && words.iter().all(|word| error.to_string().contains(word)), "{error}");
    }
}

#[tokio::test]
async fn a_single_word_before_the_at_sign_is_a_password_that_never_reaches_the_acl_log() {
    let server = testkit::Redis::start();
    server.command(&["ACL", "SETUSER", "guest", "on", "nopass", "~*", "&*", "+@all"]);
    server.command(&["ACL", "SETUSER", "alice", "on", ">pw", "~*", "&*", "+@all"]);
    let at = |login: &str, options: &str| server.url().replace("//", &format!("//{login}")) + options;
    connect(&at("hunter1@", "")).await;
    server.command(&["CONFIG", "SET", "requirepass", "hunter2"]);

    for options in ["", "?protocol=2", "?password="] {
        connect(&at("hunter2@", options)).await;
        connect(&at("guest:@", options)).await;
        let error = refusal(&at("hunter3@", options)).await;
        assert!(error.kind() == ErrorKind::Denied && error.to_string().contains("redis://user:@host"), "{error}");
        assert!(!full_text(&error).contains("hunter"), "{}", full_text(&error));
    }
    connect(&at("", "?user=guest")).await;
    connect(&at("alice@", "?password=pw")).await;
    let with_password = Redis::builder(patient(&at("alice@", ""))).password(tenure::store::Password::new("pw"));
    within(with_password.open()).await.unwrap();

    let mut admin = own_connection(&at(":hunter2@", "")).await;
    let log: redis::Value = redis::cmd("ACL").arg("LOG").query_async(&mut admin).await.unwrap();
    let log = format!("{log:?}");
    assert!(log.contains("default") && !log.contains("hunter"), "{log}");
}

#[tokio::test]
async fn a_wrong_login_is_refused_and_no_message_shows_a_password() {
    let server = testkit::Redis::start();
    let at = |login: &str| server.url().replace("redis://", &format!("redis://{login}"));
    server.command(&["ACL", "SETUSER", "alice", "on", ">hunter2/", "~*", "&*", "+@all"]);
    server.command(&["ACL", "SETUSER", "guest", "on", "nopass", "~*", "&*", "+@all"]);
    let store = connect(&at("alice:hunter2%2F@")).await;
    assert!(!format!("{store:?} {store:#?}").contains("hunter2"));
    connect(&at("guest:@")).await;
    server.command(&["CONFIG", "SET", "requirepass", "hunter2"]);
    connect(&at(":hunter2@")).await;

    // This server repeats the login in its answer: the first 128 bytes, with spaces for line breaks.
    let without_hello = testkit::Redis::start_with(&["--rename-command", "HELLO", "", "--rename-command", "AUTH", ""]);
    let login = |password: &str| without_hello.url().replace("redis://", &format!("redis://u:{password}@"));
    for (url, kind, words) in [
        (at("alice:hunter3@"), ErrorKind::Denied, ""),
        (server.url(), ErrorKind::Denied, "requires a password"),
        (login("hunter3"), ErrorKind::Unsupported, "AUTH"),
        (login("hunter3%0A"), ErrorKind::Unsupported, "AUTH"),
        (login(&"hunter3".repeat(20)), ErrorKind::Unsupported, "AUTH"),
    ] {
        let error = refusal(&url).await;
        assert!(error.kind() == kind && error.to_string().contains(words), "{error}");
        assert!(!full_text(&error).contains("hunter3"), "{}", full_text(&error));
    }
}

#[tokio::test]
async fn a_server_older_than_6_2_is_refused() {
    for (version, is_supported) in
        [("5.0.14", false), ("6.0.20", true), ("6.2.0", true), ("8.1.1", true), ("255.255.255", true)]
    {
        let server = Fake::start(move |words| match &*words[0] {
            "HELLO" => Fake::hello(version),
            _ => "+OK\r\n".into(),
        });
        let store = within(Redis::connect(&server.url())).await;
        assert_eq!(store.is_ok(), is_supported, "{version}");
        if let Err(error) = store {
            assert_eq!(error.kind(), ErrorKind::Unsupported);
            assert!(error.to_string().contains(version) && error.to_string().contains("6.0"), "{error}");
        }
    }
}

/// A web server: it answers anything with an error of its own.
fn web_server() -> u16 {
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            let _ = client.read(&mut [0; 1024]);
            let _ = client.write_all(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n");
        }
    });
    port
}

#[tokio::test]
async fn a_url_that_leads_to_a_wrong_server_fails_soon_and_says_what_to_use() {
    let (plain, tls, group) = (testkit::Redis::start(), TlsRedis::start(), testkit::SentinelGroup::start());
    let without_xadd = testkit::Redis::start_with(&["--rename-command", "XADD", ""]);
    // It accepts connections and never answers.
    let silent = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let at = |port: u16| format!("127.0.0.1:{port}");
    let tls_port = tls.url().rsplit(':').next().unwrap().parse().unwrap();
    let mut unclear = Vec::new();
    for (scheme, place, kind, words) in [
        ("redis", at(group.nodes[1].port()), ErrorKind::Unsupported, "is a replica and cannot grant locks"),
        ("redis", at(testkit::free_port()), ErrorKind::Unavailable, "refused"),
        ("redis+unix", "/nowhere/at/all.sock".to_owned(), ErrorKind::Unavailable, ""),
        ("redis", at(silent.local_addr().unwrap().port()), ErrorKind::Unavailable, "1s"),
        ("redis", at(web_server()), ErrorKind::Unavailable, "does not answer like Redis"),
        ("redis", at(group.sentinels[0].port()), ErrorKind::Unsupported, "is a Sentinel"),
        ("redis", at(without_xadd.port()), ErrorKind::Unsupported, "unknown command XADD"),
        ("redis", at(tls_port), ErrorKind::Unavailable, "use rediss://"),
        ("rediss", at(plain.port()), ErrorKind::Unavailable, "use redis://"),
    ] {
        // Only the silent servers need the limit. A plain Redis is silent when it gets the start of TLS.
        let limits =
            if words == "1s" || scheme == "rediss" { "connect_timeout=1s&response_timeout=60m" } else { NO_TIMEOUTS };
        let url = format!("{scheme}://{place}?{limits}");
        let locked = async { tenure::open(&url).await?.lock("deploy").build()?.lock().await };
        let Ok(Err(error)) = tokio::time::timeout(secs(60), locked).await else {
            unclear.push(format!("{url}: no error"));
            continue;
        };
        let text = error.to_string();
        if error.kind() != kind || text.len() > 250 || !text.contains(words) || !text.contains(&place) {
            unclear.push(format!("{url}: {}", full_text(&error)));
        }
    }
    assert!(unclear.is_empty(), "{unclear:#?}");
}

pub(super) fn documented_rights() -> Vec<&'static str> {
    crate::documented_rights(include_str!("../../../src/store/builtin/redis/mod.rs"), "locks")
}

#[tokio::test]
async fn the_documented_rights_are_sufficient_and_each_is_needed() {
    let server = testkit::Redis::start();
    let grant = |rights: &[&str]| {
        server.command(&["ACL", "DELUSER", "locks"]);
        assert_eq!(server.command(&[&["ACL", "SETUSER", "locks", "on", ">pw"], rights].concat()), "");
    };
    let rights = documented_rights();
    let url = server.url().replace("redis://", "redis://locks:pw@");
    grant(&rights);
    let store = connect(&url).await;
    store.ping().await.unwrap();
    let watch = store.watch(&key("a"), RequestId::new(2));
    hold(&store, "a", 1).await;
    done(&store, "a", acquire(2)).await;
    done(&store, "a", release(1)).await;
    store.read(&key("a")).await.unwrap();
    assert_eq!(store.scan().await.unwrap(), [key("a")]);
    drop((watch, store));

    // Only older servers need `resetchannels`, only listings need `+scan`, and locks work without `+info`.
    for right in rights.iter().filter(|right| !["resetchannels", "+scan", "+info"].contains(right)) {
        grant(&rights.iter().filter(|other| *other != right).copied().collect::<Vec<_>>());
        let error = refusal(&url).await;
        assert_eq!(error.kind(), ErrorKind::Denied, "without {right}: {error}");
        assert!(error.to_string().contains("`tenure doctor`"), "{error}");
        if error.to_string().contains("protocol=2") {
            assert!(["+publish", "+subscribe", "&tenure:inbox:*"].contains(right), "without {right}: {error}");
            hold(&connect(&format!("{url}?protocol=2")).await, right, 1).await;
        }
    }
}

#[tokio::test]
async fn thousands_of_locks_are_listed_and_no_other_keys() {
    let server = testkit::Redis::start();
    let store = connect(&server.url()).await;
    for other in ["tenure:inbox", "tenure:{%7b}", "tenure2:{a}"] {
        server.command(&["SET", other, "of another program"]);
    }
    let ops: Vec<_> = (0..3_500).map(|i| (key(&format!("lock {i:04}")), acquire(1))).collect();
    let replies = within(store.apply_many(&ops)).await;
    assert!(replies.into_iter().all(|reply| is_held(reply.unwrap().outcome)));
    let names: Vec<_> = ops.into_iter().map(|(key, _)| key).collect();
    assert_eq!(store.scan().await.unwrap(), names);
    let other = connect(&format!("{}?prefix=other", server.url())).await;
    assert_eq!(other.scan().await.unwrap(), []);
    hold(&other, "lock 0000", 1).await;
}

#[tokio::test]
async fn a_dropped_connect_leaves_no_connection() {
    let server = testkit::Redis::start();
    let (url, mut polls, mut is_done) = (patient(&server.url()), 0, false);
    while !is_done {
        {
            let mut opening = std::pin::pin!(tenure::open(&url));
            for _ in 0..polls {
                is_done = futures_util::poll!(opening.as_mut()).is_ready();
                if is_done {
                    break;
                }
                tokio::time::sleep(ms(1)).await;
            }
        }
        until("its connection is closed", async || connections(&server) == 0).await;
        polls += 1;
    }

    // A server that is quick may have left few of these points. This one cannot answer.
    let link = testkit::Link::to_redis(server.port());
    link.hold_replies();
    let url = format!("{}?{NO_TIMEOUTS}", link.redis_url());
    tokio::select! {
        _ = tenure::open(&url) => panic!("no reply can come"),
        () = until("it has connected", async || connections(&server) == 1) => {}
    }
    link.deliver();
    until("its connection is closed", async || connections(&server) == 0).await;
}

#[tokio::test]
async fn all_tasks_of_a_client_share_one_connection() {
    let server = testkit::Redis::start();
    let locks = open(&server.url()).await;
    let hold = |i| locks.lock(format!("lock {i}")).into_future();
    let guards = futures_util::future::join_all((0..200).map(hold)).await;
    assert!(guards.iter().all(Result::is_ok) && connections(&server) == 1);
}

/// If the reply to anything that is sent after a subscription could be an error, all later replies would go to the wrong request.
#[tokio::test]
async fn replies_keep_their_order_after_a_subscription_of_a_user_who_may_not_ping() {
    let server = testkit::Redis::start();
    server.command(&["ACL", "SETUSER", "locks", "on", ">pw", "~*", "&*", "+@all"]);
    let store = connect(&server.url().replace("redis://", "redis://locks:pw@")).await;
    server.command(&["ACL", "SETUSER", "locks", "-ping"]);
    hold(&store, "a", 1).await;
    let mut watch = store.watch(&key("a"), RequestId::new(2));
    assert!(matches!(done(&store, "a", acquire(2)).await, Outcome::Busy { .. }));
    assert_eq!(within(watch.next()).await, Wakeup::Changed, "it is subscribed");
    assert!(is_held(done(&store, "a", renew(1)).await));
    assert!(matches!(done(&store, "a", acquire(2)).await, Outcome::Busy { .. }));
    assert_eq!(done(&store, "a", renew(3)).await, Outcome::NotHeld { was: Role::None });
}

/// A process gives out fences itself while it passes a lock on, behind the server's time.
#[tokio::test]
async fn a_reply_has_the_servers_time_also_after_that_was_set_back() {
    let mut clock = testkit::Clock::new();
    let server = testkit::Redis::start_by_clock(&clock);
    let store = connect(&server.url()).await;
    hold(&store, "a", 1).await;
    clock.set(-3_600_000_000, 1.0);
    let real = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_micros() as u64;
    for name in ["b", "c"] {
        let reply = store.apply(&key(name), &acquire(1)).await.unwrap();
        let Outcome::Held { fence, .. } = reply.outcome else { panic!("it is free") };
        assert!(fence > real - 60_000_000 && reply.now < real - 3_500_000_000, "{reply:?} at {real}");
    }
}
