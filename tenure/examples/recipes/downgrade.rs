//! Turns a write lock into a read lock, without letting another writer in between.

use std::sync::Arc;
use std::time::Duration;

use tenure::store::Store;
use tenure::{Client, Guard, Result};

/// A write lock under an owner that nobody else uses. Without an owner, its read would have to queue behind itself.
struct Writer {
    owner: Client,
    guard: Guard,
}

impl Writer {
    async fn acquire(client: &Client, name: &str) -> Result<Self> {
        let owner = client.owner(format!("{:032x}", rand::random::<u128>()));
        let guard = owner.write(name).await?;
        Ok(Self { owner, guard })
    }

    /// Returns `None` if the write lock was lost, so that another writer may have come in between.
    async fn downgrade(self) -> Result<Option<Guard>> {
        let reader = self.owner.read(self.guard.name()).try_lock().await?;
        // Only a re-entry shares the writer's token.
        let reader = reader.filter(|reader| reader.fence() == self.guard.fence());
        let _ = self.guard.release().await;
        Ok(reader)
    }
}

pub(crate) async fn show(store: &Arc<dyn Store>) -> Result<()> {
    let ours = Client::builder(store.clone()).build()?;
    let rival = Client::builder(store.clone()).build()?;

    let writer = Writer::acquire(&ours, "document").await?;
    let waiting_rival = tokio::spawn(rival.write("document").into_future());
    while ours.info("document").await?.waiters.is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let reader = writer.downgrade().await?.expect("the lock wasn't lost");
    assert_eq!(ours.info("document").await?.waiters.len(), 1, "the rival is still waiting");
    reader.release().await?;
    waiting_rival.await.expect("the task doesn't panic")?.release().await?;

    let writer = Writer::acquire(&ours, "document").await?;
    rival.break_lock("document").await?;
    rival.write("document").await?.release().await?;
    assert!(writer.downgrade().await?.is_none(), "the token reveals the other writer");

    println!("a downgrade kept a waiting writer out, and noticed a lost lock");
    Ok(())
}
