//! Every commit is reported by an event and by the metrics.
//!
//! These bugs were planted one at a time, and found: a dropped future reports nothing; the duration is zero; a lost lock
//! is counted as late.

use tenure::{Event, EventKind, Metrics};

use super::*;

/// The next event about a commit.
async fn next(events: &mut tenure::Events) -> EventKind {
    loop {
        let Event { name, kind, .. } = within(events.recv()).await.unwrap();
        if matches!(kind, EventKind::Committed { .. } | EventKind::RolledBack { .. } | EventKind::CommitUnknown { .. })
        {
            assert_eq!(name.as_str(), "a");
            return kind;
        }
    }
}

fn counts(metrics: &Metrics) -> [u64; 4] {
    [metrics.committed, metrics.rolled_back, metrics.commits_unknown, metrics.commit.count]
}

#[tokio::test]
async fn every_commit_is_an_event_and_is_counted() {
    let (_server, link, client) = start_behind_link().await;
    let mut events = client.events();
    let guard = lock(&client, "a").await;

    let mut tx = begin(&guard);
    let id = tx.set("data", "1").id().clone();
    tx.commit().await.unwrap();
    let event = next(&mut events).await;
    assert!(matches!(&event, EventKind::Committed { txid, took } if *txid == id && !took.is_zero()), "{event:?}");

    let mut tx = begin(&guard);
    let id = tx.expect("data", "2").id().clone();
    assert_eq!(kind(tx.commit().await), ErrorKind::RolledBack);
    let event = next(&mut events).await;
    let why = "the key \"data\" does not have the expected value";
    assert!(
        matches!(&event, EventKind::RolledBack { txid, message, .. } if *txid == id && message == why),
        "{event:?}"
    );

    // These never began to commit.
    begin(&guard).rollback();
    drop(begin(&guard));
    assert_eq!(counts(&client.metrics()), [1, 1, 0, 2]);

    guard.release().await.unwrap();
    let guard = within(client.lock("a").op_timeout(ms(60))).await.unwrap();
    link.hold_requests();
    let tx = begin(&guard);
    let id = tx.id().clone();
    assert_eq!(kind(within(tx.commit()).await), ErrorKind::NoReply);
    let event = next(&mut events).await;
    assert!(
        matches!(&event, EventKind::CommitUnknown { txid, took, .. } if *txid == id && *took >= ms(60)),
        "{event:?}"
    );

    let tx = begin(&guard);
    let id = tx.id().clone();
    assert!(cancelled_after(1, tx.commit()).await.is_none());
    let event = next(&mut events).await;
    assert!(matches!(&event, EventKind::CommitUnknown { txid, .. } if *txid == id), "{event:?}");
    let metrics = client.metrics();
    assert_eq!(counts(&metrics), [1, 1, 2, 4]);
    assert!(metrics.commit.sum >= ms(60), "{:?}", metrics.commit);
}

#[cfg(feature = "metrics")]
#[tokio::test]
async fn exported_metrics_say_why_a_commit_was_rolled_back() {
    let server = testkit::Redis::start();
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let exporter = recorder.handle();
    let store = within(Redis::connect(&server.url())).await.unwrap();
    let client = Client::builder(Arc::new(store)).recorder(Arc::new(recorder)).build().unwrap();
    let guard = lock(&client, "a").await;
    let mut tx = begin(&guard);
    tx.set("data", "text");
    tx.commit().await.unwrap();
    for reason in ["unexpected", "refused", "resolved", "lost"] {
        let mut tx = begin(&guard);
        match reason {
            "unexpected" => _ = tx.expect_absent("data"),
            "refused" => _ = tx.incr("data", 1),
            "resolved" => _ = client.resolve(tx.id()).await.unwrap(),
            _ => _ = client.break_lock("a").await.unwrap(),
        }
        assert!(tx.commit().await.is_err());
        let line = format!("tenure_rolled_back_total{{kind=\"exclusive\",outcome=\"{reason}\"}} 1\n");
        let text = exporter.render();
        assert!(text.contains(&line), "{line} is missing in {text}");
    }
    let text = exporter.render();
    assert!(text.contains("tenure_committed_total{kind=\"exclusive\"} 1\n"), "{text}");
    assert!(text.contains("tenure_commit_seconds_count{kind=\"exclusive\"} 5"), "{text}");
}
