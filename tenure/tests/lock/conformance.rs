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

use crate::common::ms;

const EXPIRY: &str = "an_expired_hold_frees_the_lock";
const STALL: Duration = Duration::from_secs(5);
const STALL_MICROS: u64 = STALL.as_micros() as u64;

/// How a store differs from an exact one.
#[derive(Clone, Copy, Debug)]
struct Flaws {
    /// The point at which it is held up for [`STALL`]. Each call has two points: before and after it is carried out.
    stall: Option<u64>,
    /// Changes the reply of the operation that was held up, or else of all operations.
    reply: fn(&mut Reply),
    /// How many milliseconds a hold lasts longer than its grant says.
    longer: i64,
    /// It panics if an operation asks for a longer time.
    longest_ttl: Duration,
    /// How long it takes to pass each point.
    latency: Duration,
}

const EXACT: Flaws =
    Flaws { stall: None, reply: |_| (), longer: 0, longest_ttl: Duration::MAX, latency: Duration::ZERO };

/// Points in the check of expiry, which reads the clock twice around the grant, and once more before its next request.
const BEFORE_GRANT: Option<u64> = Some(2);
const AFTER_GRANT: Option<u64> = Some(3);
const AFTER_BUSY: Option<u64> = Some(9);

#[derive(Debug)]
struct Flawed {
    memory: Memory,
    points: AtomicU64,
    flaws: Flaws,
}

impl Flawed {
    /// Passes a point, and returns whether the store was held up there.
    async fn point(&self) -> bool {
        let stalls = self.flaws.stall == Some(self.points.fetch_add(1, Relaxed));
        if stalls {
            tokio::time::sleep(STALL).await;
        }
        if !self.flaws.latency.is_zero() {
            tokio::time::sleep(self.flaws.latency).await;
        }
        stalls
    }
}

#[async_trait]
impl Store for Flawed {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        let ttl = match op {
            Op::Acquire(request) => request.ttl.max(request.queue_ttl),
            Op::Renew(renewal) => renewal.ttl,
            _ => Duration::ZERO,
        };
        assert!(ttl <= self.flaws.longest_ttl, "a ttl of {ttl:?} is too long");

        let (was_held_up, mut op) = (self.point().await, op.clone());
        if let Op::Acquire(request) = &mut op {
            request.ttl = ms((request.ttl.as_millis() as u64).saturating_add_signed(self.flaws.longer));
        }
        let mut reply = self.memory.apply(key, &op).await?;
        move_end(&mut reply, |end| end.saturating_add_signed(-1_000 * self.flaws.longer));
        if self.point().await || was_held_up || self.flaws.stall.is_none() {
            (self.flaws.reply)(&mut reply);
        }
        Ok(reply)
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        self.point().await;
        let snapshot = self.memory.read(key).await;
        self.point().await;
        snapshot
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

/// Checks a promise on a simulated clock, and returns how many points the store has passed.
async fn check(name: &str, flaws: Flaws) -> u64 {
    check_with(name, flaws, |subject| subject).await
}

async fn check_with(name: &str, flaws: Flaws, configure: fn(Subject) -> Subject) -> u64 {
    let store = Arc::new(Flawed { memory: Memory::with_env(Env::simulated(1)), points: 0.into(), flaws });
    let handle: Arc<dyn Store> = store.clone();
    let promise = PROMISES.iter().find(|promise| promise.name() == name).unwrap();
    let subject = Subject::new(move || std::future::ready(handle.clone()));
    assert!(promise.check(configure(subject)).await);
    store.points.load(Relaxed)
}

fn set_retry(reply: &mut Reply, to: Duration) {
    if let Outcome::Busy { retry_in, .. } = &mut reply.outcome {
        *retry_in = to;
    }
}

/// Moves the end that a grant names, while the hold keeps its end.
fn move_end(reply: &mut Reply, to: impl Fn(u64) -> u64) {
    if let Outcome::Held { until, .. } = &mut reply.outcome {
        *until = to(*until);
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_may_limit_its_ttls_to_a_minute() {
    for name in PROMISES.iter().map(|promise| promise.name()).filter(|name| !name.contains("note")) {
        check(name, Flaws { longest_ttl: Duration::from_secs(60), ..EXACT }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn with_long_ttls_a_check_may_take_minutes() {
    let slow = Flaws { latency: ms(1_000), longest_ttl: Duration::from_secs(40 * 60), ..EXACT };
    for name in ["two_names_are_two_locks", "scanning_lists_every_name", "a_renewal_extends_and_never_shortens"] {
        check_with(name, slow, Subject::long_ttls).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_may_be_held_up_in_any_check_of_locks() {
    for name in PROMISES.iter().map(|promise| promise.name()).filter(|name| !name.contains("note")) {
        let points = check(name, EXACT).await;
        // The middle of a long check only repeats its calls.
        for point in (0..points).filter(|point| *point < 30 || point + 10 >= points) {
            println!("{name}, held up at point {point}");
            check(name, Flaws { stall: Some(point), ..EXACT }).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_may_be_held_up_before_it_reads_its_clock_for_a_grant() {
    check(EXPIRY, Flaws { stall: AFTER_GRANT, reply: |reply| move_end(reply, |end| end + STALL_MICROS), ..EXACT })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_store_may_be_held_up_after_it_reads_its_clock_for_a_grant() {
    let flaws = Flaws { reply: |reply| move_end(reply, |end| end - STALL_MICROS), ..EXACT };
    check("a_renewal_never_brings_back_a_hold", flaws).await;
    check(EXPIRY, Flaws { stall: BEFORE_GRANT, ..flaws }).await;
}

#[tokio::test(start_paused = true)]
async fn a_store_may_be_held_up_after_it_finds_a_lock_busy() {
    check(EXPIRY, Flaws { stall: AFTER_BUSY, reply: |reply| reply.now += STALL_MICROS, ..EXACT }).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "expired too soon"]
async fn the_holds_of_a_slow_store_may_not_end_early() {
    check(EXPIRY, Flaws { stall: Some(0), longer: -5, ..EXACT }).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "too late"]
async fn the_holds_of_a_slow_store_may_not_end_late() {
    check(EXPIRY, Flaws { stall: Some(0), longer: 5, ..EXACT }).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "expires too late"]
async fn a_hold_may_not_end_late_although_the_store_says_to_ask_again_at_once() {
    check(EXPIRY, Flaws { longer: 5, reply: |reply| set_retry(reply, ms(0)), ..EXACT }).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "too soon"]
async fn one_early_end_fails_if_no_stall_explains_it() {
    check(EXPIRY, Flaws { reply: |reply| move_end(reply, |end| end + 5_000), ..EXACT }).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "ask again too late"]
async fn one_late_time_to_ask_again_fails_if_no_stall_explains_it() {
    check(EXPIRY, Flaws { stall: AFTER_BUSY, reply: |reply| set_retry(reply, ms(105)), ..EXACT }).await;
}
