//! Lost replies, late requests and crashes: a transaction is decided once.

use tenure::store::{Commit, CommitHold, Verdict};

use super::*;

#[tokio::test]
async fn a_commit_whose_reply_is_lost_is_carried_out_once() {
    let (server, link, client) = start_behind_link().await;
    let guard = lock(&client, "a").await;
    for n in 1..=5 {
        let mut tx = begin(&guard);
        tx.incr("count", 1).rpush("list", "x");
        link.lose(1);
        within(tx.commit()).await.unwrap();
        link.wait_for_loss();
        assert_eq!(get(&server, "count"), n.to_string());
        assert_eq!(server.command(&["LLEN", "list"]).trim(), format!(":{n}"));
    }
}

#[tokio::test]
async fn a_commit_that_arrives_after_it_was_resolved_is_refused() {
    let (server, link, client) = start_behind_link().await;
    let guard = lock(&client, "a").await;
    let mut tx = begin(&guard);
    tx.set("data", "1");
    let id = tx.id().to_string().parse().unwrap();
    link.hold_requests();
    let commit = tokio::spawn(tx.commit());
    let elsewhere = self::client(&server.url()).await;
    assert!(!elsewhere.resolve(&id).await.unwrap());
    link.deliver();
    assert_eq!(kind(within(commit).await.unwrap()), ErrorKind::RolledBack);
    assert!(!exists(&server, "data") && !elsewhere.resolve(&id).await.unwrap());
    assert!(guard.is_held());
}

#[tokio::test]
async fn a_refused_commit_stays_refused_when_it_would_succeed_later() {
    let (server, client) = start().await;
    let guard = lock(&client, "a").await;
    let mut tx = begin(&guard);
    tx.expect("data", "1").set("data", "2");
    let hold = CommitHold { lock: Key::new("a").unwrap(), id: guard.id(), fence: guard.fence().get() };
    let delayed = Commit {
        txid: tx.id().clone(),
        holds: vec![hold],
        steps: tx.steps().to_vec(),
        retention: Duration::from_secs(60),
    };
    assert_eq!(kind(tx.commit().await), ErrorKind::RolledBack);
    server.command(&["SET", "data", "1"]);
    let verdict = commit_store(&client).commit(&delayed).await.unwrap();
    assert!(matches!(verdict, Verdict::Unexpected { .. }), "{verdict:?}");
    assert_eq!(get(&server, "data"), "1");
}

#[tokio::test]
async fn a_commit_without_a_reply_can_be_resolved_later() {
    let (server, link, client) = start_behind_link().await;
    let direct = self::client(&server.url()).await;
    for arrives in [true, false] {
        let name = format!("lock {arrives}");
        let guard = client.lock(&*name).op_timeout(ms(60)).build().unwrap().lock().await.unwrap();
        let (mut tx, key) = (begin(&guard), format!("data {arrives}"));
        tx.set(&*key, "1");
        let id = tx.id().clone();
        if arrives {
            link.hold_replies();
        } else {
            link.hold_requests();
        }
        assert_eq!(kind(within(tx.commit()).await), ErrorKind::NoReply);
        until("it has arrived", async || !arrives || exists(&server, &key)).await;
        assert_eq!(direct.resolve(&id).await.unwrap(), arrives);
        link.deliver();
        until("the connection works again", async || client.info("a").await.is_ok()).await;
        assert_eq!((client.resolve(&id).await.unwrap(), exists(&server, &key)), (arrives, arrives));
    }
}

#[tokio::test]
async fn a_commit_whose_outcome_was_forgotten_is_not_reported_as_rolled_back() {
    for _ in 0..SET_UPS {
        let (server, link, client) = start_behind_link().await;
        let guard = lock(&client, "a").await;
        let mut tx = begin(&guard).outcome_retention(ms(1_000));
        let end = tx.set("data", "1").id().until;
        link.refuse_new();
        link.lose(1);
        let commit = tokio::spawn(tx.commit());
        until("its time is over", async || clock(&server) > end).await;
        if !exists(&server, "data") {
            // The commit did not arrive in its time, so there is no outcome to forget.
            commit.abort();
            continue;
        }
        until("the outcome is forgotten", async || outcomes(&server).is_empty()).await;
        let before = calls(&server, "evalsha");
        link.accept_new();
        until("the client asks again", async || calls(&server, "evalsha") > before).await;
        assert_eq!(kind(within(commit).await.unwrap()), ErrorKind::NoReply);
        return;
    }
    panic!("no commit was carried out");
}

#[tokio::test]
async fn outcomes_survive_a_crash_of_a_durable_server() {
    let mut server = testkit::Redis::start_durable();
    let client = client(&server.url()).await;
    let guard = lock(&client, "a").await;
    let mut tx = begin(&guard);
    tx.set("data", "1").rpush("list", "x");
    let id = tx.id().clone();
    tx.commit().await.unwrap();
    // A commit without a reply is sent again for twice this time.
    let guard = within(client.lock("b").op_timeout(ms(300))).await.unwrap();
    server.kill();
    let mut tx = begin(&guard);
    tx.set("late", "1");
    assert!(within(tx.commit()).await.is_err());
    server.restart();
    until("the server answers again", async || client.info("a").await.is_ok()).await;
    assert!(client.resolve(&id).await.unwrap());
    assert!(exists(&server, "data") && exists(&server, "list") && !exists(&server, "late"));
}

#[tokio::test]
async fn concurrent_commits_are_carried_out_once_each() {
    let (server, link, client) = start_behind_link().await;
    let tasks: Vec<_> = (0..20)
        .map(|n| {
            let lock = client.lock(format!("lock {}", n % 3)).build().unwrap();
            tokio::spawn(async move {
                for _ in 0..5 {
                    let guard = lock.lock().await.unwrap();
                    let mut tx = begin(&guard);
                    tx.incr("count", 1);
                    tx.commit().await.unwrap();
                }
            })
        })
        .collect();
    link.lose_nth(40);
    for task in tasks {
        // An acquisition may fail when its connection is lost.
        let _ = within(task).await;
    }
    let count: usize = get(&server, "count").parse().unwrap();
    assert!(count > 20 && count == outcomes(&server).len(), "{count} {:?}", outcomes(&server));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_needs_as_many_replicas_as_a_grant() {
    let master = testkit::Redis::start_with(&["--repl-diskless-sync-delay", "0"]);
    let replica = testkit::Redis::start_with(&["--replicaof", "127.0.0.1", &master.port().to_string()]);
    master.wait_for_replicas(1);
    let url = format!("{}?replicas=1", master.url());
    let client = self::client(&url).await;
    let guard = lock(&client, "first").await;
    let mut tx = begin(&guard);
    tx.set("data", "1");
    tx.commit().await.unwrap();
    assert_eq!(get(&replica, "data"), "1");

    let client = Client::builder(client.store().clone()).build().unwrap();
    let guard = within(client.lock("a").op_timeout(ms(400))).await.unwrap();
    let mut tx = begin(&guard);
    tx.set("data", "2");
    let id = tx.id().clone();
    replica.pause();
    assert_eq!(kind(within(tx.commit()).await), ErrorKind::NoReply);
    until("only the master has it, so it can still be lost", async || get(&master, "data") == "2").await;
    // Redis counts the replicas that have the last write of a connection. The other one has not written anything.
    let elsewhere = Client::new(connect(&url).await);
    for client in [&client, &elsewhere] {
        assert_eq!(kind(client.resolve(&id).await), ErrorKind::NoReply);
    }
    replica.resume();
    assert!(retry(async || elsewhere.resolve(&id).await).await);
    assert_eq!(get(&replica, "data"), "2");
}
