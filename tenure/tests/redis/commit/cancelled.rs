//! Futures that are cancelled at any await point: each test polls one `k` times and drops it, for each `k` until it ends.

use super::*;

#[tokio::test]
async fn a_cancelled_commit_writes_everything_or_nothing_and_the_lock_can_be_released() {
    for loses_reply in [false, true] {
        let (server, link, client) = start_behind_link().await;
        for k in 0.. {
            let name = format!("a{k}");
            let guard = lock(&client, &name).await;
            let mut tx = begin(&guard);
            let keys = [format!("first {k}"), format!("second {k}")];
            tx.set(&*keys[0], "1").sadd(&*keys[1], "m");
            let id = tx.id().clone();
            if loses_reply {
                link.lose(1);
            }
            let ended = within(cancelled_after(k, tx.commit())).await;
            drop(guard);
            let is_committed = retry(async || client.resolve(&id).await).await;
            until("the lock is free", async || client.info(&name).await.is_ok_and(|info| !info.is_locked())).await;
            assert_eq!(client.resolve(&id).await.unwrap(), is_committed);
            assert_eq!(keys.map(|key| exists(&server, &key)), [is_committed; 2], "at point {k}");
            if let Some(result) = ended {
                assert_eq!(result.is_ok(), is_committed);
                assert!(k > 0, "expected more await points");
                break;
            }
        }
    }
}

#[tokio::test]
async fn a_cancelled_resolve_can_be_repeated() {
    for loses_reply in [false, true] {
        let (server, link, client) = start_behind_link().await;
        let elsewhere = self::client(&server.url()).await;
        let guard = lock(&client, "a").await;
        for was_committed in [false, true] {
            for k in 0.. {
                // The last round may have left a reply to lose, or a connection that is just being made.
                until("the client is connected", async || client.info("a").await.is_ok()).await;
                let key = format!("data {was_committed} {k}");
                let mut tx = begin(&guard);
                tx.set(&*key, "1");
                let (id, mut tx) = (tx.id().clone(), Some(tx));
                if was_committed {
                    within(tx.take().unwrap().commit()).await.unwrap();
                }
                if loses_reply {
                    link.lose(1);
                }
                let ended = within(cancelled_after(k, client.resolve(&id))).await;
                // If the resolve has not reached the store, the commit succeeds.
                let is_committed = match tx {
                    Some(tx) => within(tx.commit()).await.is_ok(),
                    None => within(elsewhere.resolve(&id)).await.unwrap(),
                };
                assert_eq!(is_committed, exists(&server, &key), "at point {k}");
                assert!(is_committed || !was_committed, "at point {k}");
                assert_eq!(elsewhere.resolve(&id).await.unwrap(), is_committed);
                if let Some(resolved) = ended {
                    assert_eq!(resolved.unwrap(), is_committed);
                    assert!(k > 0, "expected more await points");
                    break;
                }
            }
        }
    }
}
