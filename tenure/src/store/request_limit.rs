//! Limits the requests for locks that a client has under way. Renewals and releases have no such limit here, so a flood of new
//! requests delays them only a little.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::Semaphore;

use super::builtin::RequestsAtOnce;
use super::shared::Store;
use crate::base::env::Env;
use crate::base::key::Key;

/// Nodes whose numbers differ by a multiple of this share their limit.
const NODES: usize = 8;
/// If no request ends for so long, the limit is lifted. The futures of those under way might never be polled again.
const STALL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(crate) struct RequestLimit {
    at_once: RequestsAtOnce,
    groups: [Arc<Group>; NODES],
}

/// The requests that share one limit.
#[derive(Debug)]
struct Group {
    room: Semaphore,
    ended: AtomicU64,
}

/// A request counts as under way until this is dropped.
#[derive(Debug)]
pub(crate) struct UnderWay(Arc<Group>);

impl RequestLimit {
    pub(super) fn new(at_once: RequestsAtOnce) -> Self {
        let (RequestsAtOnce::PerNode(room) | RequestsAtOnce::PerQuarterOfTheLocks(room)) = at_once;
        let group = |_| Arc::new(Group { room: Semaphore::new(room), ended: AtomicU64::new(0) });
        Self { at_once, groups: std::array::from_fn(group) }
    }

    /// Waits until the store has room for a request for that lock. `None` if the limit was lifted.
    pub(crate) async fn enter(&self, store: &dyn Store, key: &Key, env: &Env) -> Option<UnderWay> {
        let group = &self.groups[match self.at_once {
            RequestsAtOnce::PerNode(_) => store.node_of(key) % NODES,
            RequestsAtOnce::PerQuarterOfTheLocks(_) => {
                BuildHasherDefault::<DefaultHasher>::new().hash_one(key.as_str()) as usize % 4
            }
        }];
        match group.room.try_acquire() {
            Ok(permit) => permit.forget(),
            // In a box, so that the future of a free lock stays small.
            Err(_) => Box::pin(group.wait_for_room(env)).await?,
        }
        Some(UnderWay(group.clone()))
    }
}

impl Group {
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

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Relaxed);
        self.0.room.add_permits(1);
    }
}
