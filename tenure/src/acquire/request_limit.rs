//! Limits the requests for locks that a client has under way. Renewals and releases have no such limit here, so a flood
//! of new requests delays them only a little.
//!
//! A request waits here before its `op_timeout` and its ttl begin. A quorum has a narrower gate of its own, which this
//! limit cannot replace: that gate also counts the requests that were cancelled and their releases, and it is never
//! lifted.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::base::env::Env;

/// How many requests may be under way at one node.
const UNDER_WAY: usize = 256;
/// Nodes whose numbers differ by a multiple of this share their limit.
const NODES: usize = 8;
/// If no request ends for so long, the limit is lifted. The futures of those under way might never be polled again.
const STALL: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(crate) struct RequestLimit([Arc<Node>; NODES]);

#[derive(Debug)]
struct Node {
    room: Semaphore,
    ended: AtomicU64,
}

/// A request counts as under way until this is dropped.
pub(crate) struct Slot(Arc<Node>);

impl RequestLimit {
    /// Waits until the node has room for a request. `None` if the limit was lifted.
    pub(crate) async fn slot(&self, node: usize, env: &Env) -> Option<Slot> {
        let node = &self.0[node % NODES];
        match node.room.try_acquire() {
            Ok(permit) => permit.forget(),
            // In a box, so that the future of a free lock stays small.
            Err(_) => Box::pin(node.wait_for_room(env)).await?,
        }
        Some(Slot(node.clone()))
    }
}

impl Node {
    async fn wait_for_room(&self, env: &Env) -> Option<()> {
        let (mut room, mut patience) = (pin!(self.room.acquire()), STALL);
        loop {
            let ended = self.ended.load(Relaxed);
            match env.timeout(patience, &mut room).await {
                Some(permit) => return permit.ok().map(|permit| permit.forget()),
                None if self.ended.load(Relaxed) == ended => return None,
                None => patience *= 2,
            }
        }
    }
}

impl Default for Node {
    fn default() -> Self {
        Self { room: Semaphore::new(UNDER_WAY), ended: AtomicU64::new(0) }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Relaxed);
        self.0.room.add_permits(1);
    }
}
