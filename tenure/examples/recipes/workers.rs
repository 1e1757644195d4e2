//! A semaphore: at most three workers at once, on all machines together.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use tenure::store::Store;
use tenure::{Client, Result};
use tokio::sync::Barrier;

/// How many videos may be encoded at the same time.
const PERMITS: u32 = 3;

pub(crate) async fn encode(client: &Client, video: u32, encoder: impl AsyncFn(u32)) -> Result<()> {
    let guard = client.semaphore("encoders", PERMITS).await?;
    // A worker that loses its permit stops, because somebody else will get it.
    guard.protect(encoder(video)).await?;
    guard.release().await?;
    Ok(())
}

/// Two machines and twenty videos.
pub(crate) async fn show(store: &Arc<dyn Store>) -> Result<()> {
    let machines = [Client::builder(store.clone()).build()?, Client::builder(store.clone()).build()?];
    let now = AtomicU32::new(0);
    let most = AtomicU32::new(0);
    let done = AtomicU32::new(0);
    let first_workers = Barrier::new(PERMITS as usize);
    let encoder = async |_: u32| {
        most.fetch_max(now.fetch_add(1, SeqCst) + 1, SeqCst);
        // The first workers wait for each other, so that all permits are in use at once however slow the store is.
        if done.load(SeqCst) == 0 {
            let met = tokio::time::timeout(Duration::from_secs(60), first_workers.wait()).await;
            met.expect("exactly as many workers as permits begin together");
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
        now.fetch_sub(1, SeqCst);
        done.fetch_add(1, SeqCst);
    };
    let all = (0..20).map(|video| encode(&machines[video as usize % 2], video, &encoder));
    futures_util::future::join_all(all).await.into_iter().collect::<Result<()>>()?;
    let (most, done) = (most.into_inner(), done.into_inner());
    println!("{done} videos, at most {most} at once");
    assert_eq!((most, done), (PERMITS, 20), "no permit is granted twice, and none is unused");
    Ok(())
}
