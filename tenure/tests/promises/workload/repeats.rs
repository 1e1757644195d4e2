//! Sends whole operations twice, as a proxy does that has lost a reply. That must have the same effect as sending them once.

use std::sync::Mutex;

use async_trait::async_trait;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure::store::{Op, Outcome, Reply, Role, Store};
use tenure::{Error, Key, Result};

use crate::wrapper::Intercept;

#[derive(Debug)]
pub(super) struct Repeats(Mutex<StdRng>);

impl Repeats {
    pub(super) fn new(seed: u64) -> Self {
        Self(Mutex::new(StdRng::seed_from_u64(seed)))
    }
}

#[async_trait]
impl Intercept for Repeats {
    async fn apply(&self, store: &dyn Store, key: &Key, op: &Op) -> Result<Reply> {
        let drawn = self.0.lock().unwrap().random_range(0..4);
        match drawn {
            0 => {
                let first = store.apply(key, op).await;
                one_reply(first, store.apply(key, op).await)
            }
            1 => {
                let (one, other) = tokio::join!(store.apply(key, op), store.apply(key, op));
                // We do not know their order. But a request that was granted stays granted, so that reply is the later one.
                let is_grant = matches!((op, &one), (Op::Acquire(_), Ok(Reply { outcome: Outcome::Held { .. }, .. })));
                if is_grant { one_reply(other, one) } else { one_reply(one, other) }
            }
            _ => store.apply(key, op).await,
        }
    }
}

/// The second reply, unless the contract of a store needs the first.
fn one_reply(first: Result<Reply>, second: Result<Reply>) -> Result<Reply> {
    // The client has to know if an operation may still arrive.
    if second.as_ref().is_err_and(Error::is_ambiguous) {
        return second;
    }
    if first.as_ref().is_err_and(Error::is_ambiguous) {
        return first;
    }
    // Only the first of two releases finds the holder.
    let has_released = first.as_ref().is_ok_and(|reply| reply.outcome == Outcome::NotHeld { was: Role::Holder });
    if has_released || second.is_err() { first } else { second }
}
