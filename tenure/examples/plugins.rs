//! Two plug-ins, in memory: a codec for the metadata of locks, and a callback for events. `own_store.rs` plugs in a
//! store, and `monitored.rs` a metrics recorder.
//!
//! `cargo run -p tenure --example plugins` prints:
//!
//! ```text
//! the holder pays the invoices [42, 43]
//! callback: billing was released
//! ```

use std::sync::Arc;

use serde::{Serialize, de::DeserializeOwned};
use tenure::store::Memory;
use tenure::{Client, Codec, Error, ErrorKind, Event, EventKind, Result};

struct MessagePack;

impl Codec for MessagePack {
    fn encode<T: Serialize>(&self, value: &T) -> Result<Vec<u8>> {
        rmp_serde::to_vec(value).map_err(|error| Error::new(ErrorKind::Invalid, error.to_string()))
    }

    fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T> {
        rmp_serde::from_slice(bytes).map_err(|error| Error::new(ErrorKind::Corrupt, error.to_string()))
    }
}

/// It runs on a thread of its own, so it may block.
fn audit(event: &Event) {
    if let EventKind::Released { .. } = event.kind {
        println!("callback: {} was released", event.name.as_str());
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let client = Client::builder(Arc::new(Memory::new())).on_event(audit).build()?;
    let guard = client.lock("billing").meta_as(&MessagePack, &[42, 43]).await?;

    for holder in client.info("billing").await?.holders {
        let invoices: Vec<u32> = holder.meta_as(&MessagePack)?;
        println!("the holder pays the invoices {invoices:?}");
    }

    guard.release().await?;
    // This waits until the callback has received all events.
    client.close().await;
    Ok(())
}
