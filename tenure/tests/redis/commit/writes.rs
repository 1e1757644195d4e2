//! A commit writes all of its steps, or none.

use super::*;

/// `random.rs` compares the effect of every command with that of Redis.
#[tokio::test]
async fn everything_is_written_in_one_round_trip() {
    let (server, link, client) = start_behind_link().await;
    server.command(&["SET", "number", "40"]);
    let guard = lock(&client, "a").await;
    let mut tx = begin(&guard);
    tx.expect("number", "40").expect_absent("nothing").incr("number", 2).del("old").zadd("sorted", f64::INFINITY, "y");
    tx.set_for("brief", "b", ms(60_000)).hset("new", "a", "1").expire("new", ms(90_000));
    tx.set("zero\0key", b"\xff\x00".to_vec());
    until("it is subscribed", async || server.command(&["PUBSUB", "CHANNELS"]).contains("tenure:inbox")).await;
    client.info("a").await.unwrap();
    let (replies, id) = (link.carried().replies, tx.id().clone());
    let hellos = calls(&server, "hello");
    tx.commit().await.unwrap();
    // A question for the server's role may share the round trip.
    assert_eq!(link.carried().replies, replies + 1 + (calls(&server, "hello") - hellos) as usize);
    assert_eq!([get(&server, "number"), get(&server, "brief")], ["42", "b"]);
    assert!(["sorted", "new", "zero\0key"].iter().all(|key| exists(&server, key)));

    // The server has lost the scripts.
    server.command(&["SCRIPT", "FLUSH"]);
    assert!(client.resolve(&id).await.unwrap());
    server.command(&["SCRIPT", "FLUSH"]);
    let mut tx = begin(&guard);
    tx.incr("number", 1);
    tx.commit().await.unwrap();
    assert_eq!(get(&server, "number"), "43");
}

#[tokio::test]
async fn a_transaction_that_is_not_committed_writes_nothing() {
    let (server, client) = start().await;
    let guard = lock(&client, "a").await;
    let ends: [fn(Transaction); 2] = [drop, Transaction::rollback];
    for end in ends {
        let mut tx = begin(&guard);
        tx.set("data", "1");
        let id = tx.id().clone();
        end(tx);
        assert!(!exists(&server, "data") && !client.resolve(&id).await.unwrap());
    }
}

#[tokio::test]
async fn an_outcome_is_kept_for_its_time() {
    let (server, client) = start().await;
    let guard = lock(&client, "a").await;
    let mut tx = begin(&guard);
    tx.set("data", "1");
    let committed = tx.id().clone();
    tx.commit().await.unwrap();
    assert!(client.resolve(&committed).await.unwrap());
    assert!(!client.resolve(begin(&guard).id()).await.unwrap());
    let keys = outcomes(&server);
    assert_eq!(keys.len(), 2, "{keys:?}");
    for key in keys {
        assert!(!server.command(&["PTTL", &key]).starts_with(":-1"), "{key} has no expiry");
    }

    let mut late = begin(&guard).outcome_retention(ms(1_000));
    late.set("late", "1");
    let id = late.id().clone();
    until("its time is over", async || clock(&server) > id.until).await;
    assert_eq!(kind(late.commit().await), ErrorKind::RolledBack);
    assert!(!exists(&server, "late"));
    assert_eq!(kind(client.resolve(&id).await), ErrorKind::Missing);

    let committed = within(async {
        loop {
            let brief = begin(&guard).outcome_retention(ms(1_000));
            let id = brief.id().clone();
            match brief.commit().await {
                Ok(()) => break id,
                Err(error) => assert!(clock(&server) >= id.until, "it arrived in its time: {error}"),
            }
        }
    });
    let committed = committed.await;
    until("the outcome is forgotten", async || {
        let outcome = client.resolve(&committed).await.map_err(|error| error.kind());
        assert!(matches!(outcome, Ok(true) | Err(ErrorKind::Missing)), "{outcome:?}");
        outcome.is_err()
    })
    .await;
    assert!(clock(&server) >= committed.until, "it was forgotten too soon");
    for invalid in [ms(999), Duration::MAX] {
        assert_eq!(kind(begin(&guard).outcome_retention(invalid).commit().await), ErrorKind::Invalid);
    }
}

/// An id can be made up.
#[tokio::test]
async fn every_outcome_expires_within_31_days() {
    let (server, client) = start().await;
    let made_up = format!("a@ffffffffffffffff.{:032x}", 2).parse().unwrap();
    assert!(!client.resolve(&made_up).await.unwrap());
    let left = server.command(&["PTTL", &outcomes(&server)[0]]).trim()[1..].parse::<i64>().unwrap();
    assert!((1..=31 * 24 * 3_600_000).contains(&left), "it expires in {left} ms");
}

/// Once, it counted from the grant, and every commit under an old lease was too late.
#[tokio::test]
async fn the_time_for_a_commit_counts_from_its_beginning() {
    let (server, client) = start().await;
    let other = self::client(&server.url()).await;
    let lease = client.lock("leased").build().unwrap().lease(ms(30_000)).await.unwrap();
    let holder = lock(&client, "notified").await;
    let waiting = tokio::spawn(other.lock("notified").into_future());
    until("somebody waits", async || !client.info("notified").await.unwrap().waiters.is_empty()).await;
    let before = clock(&server);
    holder.release().await.unwrap();
    let resumed = other.resume(lease.ticket().clone()).await.unwrap();
    for guard in [resumed.into_guard(), within(waiting).await.unwrap().unwrap()] {
        let mut tx = begin(&guard).outcome_retention(ms(60_000));
        // A grant tells the server's time in milliseconds.
        assert!(tx.id().until > before + 59_999_000, "{} has less than a minute from {before}", tx.id());
        tx.set("data", "1");
        tx.commit().await.unwrap();
    }
}

#[tokio::test]
async fn a_transaction_of_a_lock_takes_and_releases_it() {
    let (server, _link, client) = start_behind_link().await;
    let lock = client.lock("a").ttl(secs(600)).build().unwrap();
    let other = self::client(&server.url()).await.lock("a").await.unwrap();
    assert!(lock.begin_transaction().timeout(ms(100)).await.is_err(), "it waits for the lock");
    other.release().await.unwrap();
    for end in ["commit", "rollback", "drop"] {
        let mut tx = lock.begin_transaction().timeout(secs(60)).await.unwrap();
        assert!(lock.is_locked().await.unwrap());
        tx.set("data", end);
        match end {
            "commit" => tx.commit().await.unwrap(),
            "rollback" => tx.rollback(),
            _ => drop(tx),
        }
        until("it is released", async || !lock.is_locked().await.unwrap()).await;
        assert_eq!(get(&server, "data"), "commit");
    }
}
