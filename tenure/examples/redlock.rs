//! Redlock: a majority of independent nodes grants each lock. The three nodes are in memory here. With Redis servers,
//! run `tenure quorum init` once, and call `tenure::open("redlock://r1,r2,r3")`.
//!
//! `cargo run -p tenure --example redlock` prints:
//!
//! ```text
//! 0 of 3 nodes are down: granted
//! 1 of 3 nodes are down: granted
//! 2 of 3 nodes are down: Unavailable
//! ```

use std::time::Duration;

use tenure::Client;
use tenure::store::Quorum;
use tenure::testing::TestStore;

#[tokio::main(flavor = "current_thread")]
async fn main() -> tenure::Result<()> {
    let nodes = [TestStore::new(), TestStore::new(), TestStore::new()];
    let mut quorum = Quorum::builder().node_timeout(Duration::from_secs(2));
    for (name, node) in ["r1", "r2", "r3"].into_iter().zip(&nodes) {
        quorum = quorum.node(name, node.builder().build()?.store().clone());
    }
    let quorum = quorum.build()?;
    // Only for new nodes. After a loss of data, `init` could give a lock a second holder.
    quorum.init().await?;
    let client = Client::new(quorum);

    for (down, node) in nodes.iter().enumerate() {
        print!("{down} of 3 nodes are down: ");
        match client.lock(format!("invoice-{down}")).try_lock().await {
            Ok(Some(guard)) => {
                println!("granted");
                guard.release().await?;
            }
            Ok(None) => println!("busy"),
            Err(error) => println!("{:?}", error.kind()),
        }
        node.set_down(true);
    }
    Ok(())
}
