//! A lock with as many holders or waiters as it can have, with the default options.
//!
//! Each check releases the lock and closes its clients while the store is still there. Releases that find their server gone are
//! retried for a minute on tenure's thread, which the next test of the process needs.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use tenure::record::{Record, RequestId};
use tenure::{Client, ErrorKind};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const MOST: usize = Record::MAX_REQUESTS;
/// Longer than the default ttl, and than the longest life of an entry in the queue.
const WATCHED: Duration = Duration::from_secs(35);
const TO_FILL: Duration = Duration::from_secs(300);

/// So many clients hold `most` permits of a semaphore. Returns the error of one more request.
pub(crate) async fn keeps_its_holders(url: &str, clients: usize, most: usize) -> Option<ErrorKind> {
    let clients: Vec<Client> = stream::iter(0..clients).then(|_| tenure::open(url)).try_collect().await.unwrap();
    let other = clients[0].lock("other").await.unwrap();
    let take = |n: usize| clients[n % clients.len()].semaphore("a", 2 * MOST as u32).into_future();
    let guards = timeout(TO_FILL, try_join_all((0..most).map(take))).await.expect("all are granted").unwrap();
    sleep(WATCHED).await;
    assert_eq!((guards.iter().filter(|guard| guard.is_held()).count(), other.is_held()), (most, true));
    let refusal = take(0).await.err().map(|error| error.kind());
    drop((guards, other));
    join_all(clients.iter().map(Client::close)).await;
    refusal
}

pub(crate) async fn keeps_its_waiters(url: &str) {
    let client = tenure::open(url).await.unwrap();
    let holder = client.lock("a").await.unwrap();
    let wait = || client.lock("a").local_queue(false).into_future();
    let mut waiters: JoinSet<_> = (1..MOST).map(|_| wait()).collect();
    let filled = async {
        while queue(&client).await.len() < MOST - 1 {
            sleep(Duration::from_secs(2)).await;
        }
    };
    timeout(TO_FILL, filled).await.expect("all are queued");
    let before = queue(&client).await;
    sleep(WATCHED).await;
    assert!(queue(&client).await == before, "waiters have lost their places");
    assert_eq!(wait().await.unwrap_err().kind(), ErrorKind::Overloaded);
    holder.release().await.unwrap();
    assert!(waiters.join_next().await.unwrap().unwrap().unwrap().is_held());
    waiters.shutdown().await;
    client.close().await;
}

async fn queue(client: &Client) -> Vec<RequestId> {
    loop {
        match client.info("a").await {
            Err(error) if error.is_transient() => sleep(Duration::from_secs(1)).await,
            info => return info.unwrap().waiters.iter().map(|waiter| waiter.id).collect(),
        }
    }
}
