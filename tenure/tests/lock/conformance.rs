//! The conformance tests tell a store that is held up from one whose holds expire at the wrong time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use async_trait::async_trait;
use tenure::conformance::{PROMISES, Subject};
use tenure::internals::Env;
use tenure::record::{Op, Outcome, Reply, RequestId};
use tenure::store::{Capabilities, Memory, Snapshot, Store, Watch};
use tenure::{Key, Result};
use tokio::time::Instant;

use crate::common::ms;

const EXPIRY: &str = "an_expired_hold_frees_the_lock";
const STALL: Duration = Duration::from_millis(20);
const STALL_MICROS: u64 = STALL.as_micros() as u64;

/// Gets the number of a call, and changes its reply.
type Change = fn(u64, &mut Reply);

/// A store that is held up for [`STALL`] in each call whose reply is changed.
#[derive(Debug)]
struct Stalling {
    memory: Memory,
    env: Env,
    begun: Instant,
    calls: AtomicU64,
    change: Change,
}

impl Stalling {
    /// Returns the number of this call. The store's clock moves 5 ms with each, so the machine's speed changes no result.
    fn tick(&self) -> u64 {
        let call = self.calls.fetch_add(1, Relaxed);
        self.env.shift(5_000 * call as i64 - self.begun.elapsed().as_micros() as i64);
        call
    }
}

#[async_trait]
impl Store for Stalling {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        let call = self.tick();
        let exact = self.memory.apply(key, op).await?;
        let mut reply = exact;
        (self.change)(call, &mut reply);
        if reply != exact {
            std::thread::sleep(STALL);
        }
        Ok(reply)
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        self.tick();
        self.memory.read(key).await
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        self.memory.scan().await
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        self.memory.watch(key, id)
    }

    fn capabilities(&self) -> Capabilities {
        self.memory.capabilities()
    }
}

async fn check(name: &str, change: Change) {
    let env = Env::simulated(1);
    let memory = Memory::with_env(env.clone());
    let store: Arc<dyn Store> = Arc::new(Stalling { memory, env, begun: Instant::now(), calls: 0.into(), change });
    let promise = PROMISES.iter().find(|promise| promise.name() == name).unwrap();
    assert!(promise.check(Subject::new(move || std::future::ready(store.clone()))).await);
}

/// Moves the end that a grant names, while the hold keeps its end.
fn move_end(reply: &mut Reply, to: impl Fn(u64) -> u64) {
    if let Outcome::Held { until, .. } = &mut reply.outcome {
        *until = to(*until);
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_may_be_held_up_before_it_reads_its_clock_for_a_grant() {
    check(EXPIRY, |call, reply| move_end(reply, |end| if call == 0 { end + STALL_MICROS } else { end })).await;
}

#[tokio::test(start_paused = true)]
async fn a_store_may_be_held_up_after_it_reads_its_clock_for_a_grant() {
    check("a_renewal_never_brings_back_a_hold", |_, reply| move_end(reply, |end| end - STALL_MICROS)).await;
    check(EXPIRY, |call, reply| move_end(reply, |end| if call == 0 { end - STALL_MICROS } else { end })).await;
}

#[tokio::test(start_paused = true)]
async fn a_store_may_be_held_up_after_it_finds_a_lock_busy() {
    check(EXPIRY, |call, reply| reply.now += if call == 1 { STALL_MICROS } else { 0 }).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "too soon"]
async fn the_holds_of_a_slow_store_may_not_end_early() {
    check(EXPIRY, |_, reply| move_end(reply, |end| end + 5_000)).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "too late"]
async fn the_holds_of_a_slow_store_may_not_end_late() {
    check(EXPIRY, |_, reply| move_end(reply, |end| end - 5_000)).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "too soon"]
async fn one_early_end_fails_if_no_stall_explains_it() {
    check(EXPIRY, |call, reply| move_end(reply, |end| if call == 0 { end + 60_000_000 } else { end })).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "too late"]
async fn one_late_time_to_ask_again_fails_if_no_stall_explains_it() {
    check(EXPIRY, |call, reply| {
        if let (1, Outcome::Busy { retry_in, .. }) = (call, &mut reply.outcome) {
            *retry_in += ms(60_000);
        }
    })
    .await;
}
