//! Transactions and recoveries that are cancelled at any await point.
//!
//! Each test polls a future `k` times and drops it, for each `k` until the future ends. Afterwards a recovery must
//! settle everything.

#![allow(clippy::disallowed_methods, reason = "tests use the clock and the tasks of tokio")]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use tenure::internals::Env;
use tenure::{ErrorKind, Fence, Guard, Result};
use tenure_transactions::TransactionId;
use tenure_transactions::coordinator::{Coordinator, TransactionOutcome};
use tenure_transactions::journal::{Entry, Journal, Keep, MemoryJournal, Written};
use tenure_transactions::participant::Participant;
use tenure_transactions::participant::{Ack, Branch, Share, ShareState, Vote};
use testkit::cancelled_after;

/// A journal with an await point before and after each write.
#[derive(Clone, Debug)]
struct Slow(MemoryJournal);

#[async_trait]
impl Journal for Slow {
    async fn load(&self, id: &str) -> Result<Option<Entry>> {
        tokio::task::yield_now().await;
        self.0.load(id).await
    }

    async fn write(&self, id: &str, expected: Option<u64>, value: &[u8], keep: Keep) -> Result<Written> {
        tokio::task::yield_now().await;
        let written = self.0.write(id, expected, value, keep).await;
        tokio::task::yield_now().await;
        written
    }

    async fn forget(&self, id: &str, expected: u64) -> Result<bool> {
        tokio::task::yield_now().await;
        let forgotten = self.0.forget(id, expected).await;
        tokio::task::yield_now().await;
        forgotten
    }

    async fn list(&self) -> Result<Vec<Entry>> {
        tokio::task::yield_now().await;
        let entries = self.0.list().await;
        tokio::task::yield_now().await;
        entries
    }

    async fn unsettled(&self) -> Result<Vec<Entry>> {
        tokio::task::yield_now().await;
        self.0.unsettled().await
    }

    async fn require_durable(&self) -> Result<()> {
        Ok(())
    }

    fn location(&self) -> String {
        self.0.location()
    }
}

/// A participant with an await point before and after each step.
#[derive(Clone, Debug)]
struct Shelf {
    name: &'static str,
    shares: Arc<Mutex<BTreeMap<TransactionId, (Branch, ShareState)>>>,
}

impl Shelf {
    fn new(name: &'static str) -> Self {
        Self { name, shares: Arc::default() }
    }

    async fn step<T>(&self, step: impl FnOnce(&mut BTreeMap<TransactionId, (Branch, ShareState)>) -> T) -> T {
        tokio::task::yield_now().await;
        let answer = step(&mut self.shares.lock().unwrap());
        tokio::task::yield_now().await;
        answer
    }

    fn states(&self) -> Vec<ShareState> {
        self.shares.lock().unwrap().values().map(|(_, state)| *state).collect()
    }
}

#[async_trait]
impl Participant for Shelf {
    fn name(&self) -> &str {
        self.name
    }

    fn location(&self) -> String {
        "here".to_owned()
    }

    async fn learn_fence(&self, _: &str, _: Fence) -> Result<()> {
        Ok(())
    }

    async fn prepare(&self, branch: &Branch, _: &[u8]) -> Result<Vote> {
        self.step(|shares| shares.entry(branch.id).or_insert((branch.clone(), ShareState::Staged)).1).await;
        Ok(Vote::Prepared)
    }

    async fn commit(&self, branch: &Branch) -> Result<Ack> {
        self.step(|shares| shares.insert(branch.id, (branch.clone(), ShareState::Committed))).await;
        Ok(Ack::Done)
    }

    async fn rollback(&self, branch: &Branch) -> Result<Ack> {
        self.step(|shares| shares.insert(branch.id, (branch.clone(), ShareState::RolledBack))).await;
        Ok(Ack::Done)
    }

    async fn forget(&self, _: &Branch) -> Result<()> {
        Ok(())
    }

    async fn list(&self, lock: Option<&str>) -> Result<Vec<Share>> {
        let named = |branch: &Branch| lock.is_none_or(|lock| branch.lock == lock);
        let shares = |shares: &mut BTreeMap<_, (Branch, ShareState)>| {
            shares.values().filter(|(branch, _)| named(branch)).cloned().collect::<Vec<_>>()
        };
        Ok(self.step(shares).await.into_iter().map(|(branch, state)| Share { branch, state }).collect())
    }
}

async fn hold(client: &tenure::Client) -> Guard {
    client.lock("order").build().unwrap().lock().await.unwrap()
}

/// Two participants and their coordinator.
struct Shop {
    journal: Slow,
    shelves: [Shelf; 2],
    coordinator: Coordinator,
}

impl Shop {
    async fn new() -> Self {
        let shelves = [Shelf::new("a"), Shelf::new("b")];
        let journal = Slow(MemoryJournal::with_env(Env::simulated(7)));
        let coordinator = Coordinator::new(Arc::new(journal.clone())).await.unwrap().env(Env::simulated(7));
        let coordinator = shelves.iter().fold(coordinator, |all, shelf| all.participant(shelf.clone()).unwrap());
        Self { journal, shelves, coordinator }
    }

    /// Begins a transaction, and drops it after `k` polls. Returns whether it ended before.
    async fn cancel_a_transaction(&self, k: usize) -> (TransactionId, bool) {
        let client = tenure::open("memory:").await.unwrap();
        let guard = hold(&client).await;
        let transaction = self.coordinator.begin(&guard).work("a", "one").work("b", "two");
        let id = transaction.id();
        let ended = cancelled_after(k, transaction.commit()).await.is_some();
        (id, ended)
    }

    fn states(&self) -> [Vec<ShareState>; 2] {
        [self.shelves[0].states(), self.shelves[1].states()]
    }

    async fn check_settled(&self, when: &str) {
        let [a, b] = self.states();
        assert_eq!(a, b, "{when}");
        assert!(!a.contains(&ShareState::Staged), "{when}: {a:?}");
        assert!(self.journal.unsettled().await.unwrap().is_empty(), "{when}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_holder_settles_a_transaction_cancelled_at_any_point() {
    let (mut committed, mut rolled_back) = (0, 0);
    for k in 0.. {
        let client = tenure::open("memory:").await.unwrap();
        let Shop { journal, shelves, coordinator } = Shop::new().await;

        let first = hold(&client).await;
        let transaction = coordinator.begin(&first).work("a", "one").work("b", "two");
        let id = transaction.id();
        let ended = cancelled_after(k, transaction.commit()).await;
        first.release().await.unwrap();

        let next = hold(&client).await;
        assert!(next.fence() > Fence::NONE);
        // The recovery is cancelled at each of its points too.
        for n in 0.. {
            let Some(recovered) = cancelled_after(n, coordinator.recover(&next)).await else { continue };
            let recovered = recovered.unwrap();
            assert!(recovered.away.is_empty() && recovered.orphans.is_empty(), "{k}, {n}: {recovered:?}");
            break;
        }
        let [a, b] = [shelves[0].states(), shelves[1].states()];
        assert_eq!(a, b, "dropped after {k} polls");
        assert!(!a.contains(&ShareState::Staged), "dropped after {k} polls: {a:?}");
        assert!(journal.unsettled().await.unwrap().is_empty(), "dropped after {k} polls");
        let is_committed = a == [ShareState::Committed];
        match coordinator.resolve(id).await {
            Ok(TransactionOutcome::Committed { .. }) => assert!(is_committed, "dropped after {k} polls"),
            Ok(TransactionOutcome::RolledBack { .. }) => assert!(!is_committed, "dropped after {k} polls"),
            // It never began.
            Err(_) => assert!(a.is_empty(), "dropped after {k} polls"),
            other => panic!("dropped after {k} polls: {other:?}"),
        }
        *if is_committed { &mut committed } else { &mut rolled_back } += 1;
        if let Some(outcome) = ended {
            assert!(matches!(outcome, Ok(TransactionOutcome::Committed { .. })), "{outcome:?}");
            break;
        }
    }
    assert!(
        committed > 3 && rolled_back > 3,
        "expected points before and after the decision: {committed}, {rolled_back}"
    );
}

/// Cancels a transaction at each of its points. For each of them, cancels `ends` at each of its points. Then runs `again`.
async fn at_all_points(ends: impl AsyncFn(&Shop, TransactionId), again: impl AsyncFn(&Shop, TransactionId)) {
    for n in 0.. {
        let mut is_last = false;
        for k in 0.. {
            let shop = Shop::new().await;
            let (id, ended) = shop.cancel_a_transaction(n).await;
            is_last = ended;
            let is_over = cancelled_after(k, ends(&shop, id)).await.is_some();
            again(&shop, id).await;
            shop.check_settled(&format!("dropped after {n} and {k} polls")).await;
            if is_over {
                break;
            }
        }
        if is_last {
            assert!(n > 4, "expected more await points");
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn resolve_can_be_cancelled_at_any_point() {
    let ends = async |shop: &Shop, id| drop(shop.coordinator.resolve(id).await);
    let again = async |shop: &Shop, id| match shop.coordinator.resolve(id).await {
        Ok(outcome) => assert_eq!(outcome.is_committed(), shop.states()[0] == [ShareState::Committed]),
        Err(error) => assert!(error.kind() == ErrorKind::Missing && shop.states() == [[], []], "{error}"),
    };
    at_all_points(ends, again).await;
}

#[tokio::test(start_paused = true)]
async fn recover_older_can_be_cancelled_at_any_point() {
    let ends = async |shop: &Shop, _| drop(shop.coordinator.recover_older(Duration::ZERO).await);
    let again = async |shop: &Shop, _| {
        let recovered = shop.coordinator.recover_older(Duration::ZERO).await.unwrap();
        assert!(recovered.away.is_empty() && recovered.orphans.is_empty(), "{recovered:?}");
    };
    at_all_points(ends, again).await;
}

#[tokio::test(start_paused = true)]
async fn list_changes_nothing_when_cancelled() {
    let shop = Shop::new().await;
    shop.cancel_a_transaction(9).await;
    let (before, states) = (shop.journal.list().await.unwrap(), shop.states());
    assert!(!before.is_empty());
    for k in 0.. {
        let listed = cancelled_after(k, shop.coordinator.list()).await;
        assert_eq!((shop.journal.list().await.unwrap(), shop.states()), (before.clone(), states.clone()));
        if let Some(records) = listed {
            assert!(k > 2 && records.unwrap().len() == 1, "expected more await points");
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn remove_can_be_cancelled_at_any_point() {
    let mut left = [0, 0];
    for k in 0.. {
        let shop = Shop::new().await;
        let (id, ended) = shop.cancel_a_transaction(1_000).await;
        assert!(ended);
        let removed = cancelled_after(k, shop.coordinator.remove(id)).await;
        let still = shop.coordinator.list().await.unwrap().len();
        left[still] += 1;
        match shop.coordinator.remove(id).await {
            Ok(()) => assert_eq!(still, 1),
            Err(error) => assert!(error.kind() == ErrorKind::Missing && still == 0, "{error}"),
        }
        assert!(shop.coordinator.list().await.unwrap().is_empty());
        assert_eq!(
            shop.states(),
            [[ShareState::Committed], [ShareState::Committed]],
            "the participants keep their results"
        );
        if let Some(removed) = removed {
            assert!(removed.is_ok() && still == 0);
            break;
        }
    }
    assert!(left.iter().all(|&n| n > 1), "expected points before and after the removal: {left:?}");
}

#[allow(dead_code, reason = "the test is that this compiles")]
fn every_future_is_send(coordinator: &'static Coordinator, guard: &'static Guard, id: TransactionId) {
    fn is_send(_: impl Send) {}
    is_send(coordinator.begin(guard).commit());
    is_send((coordinator.recover(guard), coordinator.recover_older(Duration::ZERO), coordinator.resolve(id)));
    is_send((coordinator.list(), coordinator.remove(id)));
}
