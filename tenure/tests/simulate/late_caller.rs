//! A task that requests many free locks at once, and takes its time between the results. The other tasks of its process must get
//! their locks as soon as without it, which `pending.rs` checks.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use tenure::{Client, Guard};
use tokio::time::sleep;

use crate::history::History;

pub(crate) async fn run(history: Arc<History>, client: Client) {
    let (count, ttl) = (history.scenario.late_requests, history.scenario.locks[0].ttl);
    let request = |n| client.lock(format!("late {n}")).ttl(ttl).into_future();
    let mut results = stream::iter(0..count).map(request).buffer_unordered(count);
    while let Some(result) = results.next().await {
        history.check(result.as_ref().is_ok_and(Guard::is_held), || format!("a late caller got {result:?}"));
        drop(result);
        // The last grants expire before they are polled.
        sleep(ttl.mul_f64(1.2 / count as f64)).await;
    }
}
