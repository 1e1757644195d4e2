//! Checks the contract of a [`Participant`].

use async_trait::async_trait;
use tenure::Fence;

use crate::TransactionId;
use crate::participant::{Ack, Branch, HeuristicAction, Participant, ShareState, Vote};

/// Work for the participant: it has a stock of 100 items, from which a transaction can take some.
///
/// # Cancel safety
///
/// It only reads.
#[async_trait]
pub trait Bench: Send + Sync {
    /// Work that takes `count` items. They are reserved at prepare, and returned by a rollback.
    fn taking(&self, count: u32) -> Vec<u8>;

    /// The number of items in the stock, without reserved ones.
    async fn left(&self) -> u32;
}

/// Checks everything. The names of all locks begin with `run`, which must be new each time. In the end, 5 items are taken.
///
/// # Panics
///
/// If the participant breaks its contract. The message says how.
pub async fn check(participant: &dyn Participant, bench: &dyn Bench, run: &str) {
    let subject = Subject { participant, bench, run };
    prepared_work_is_reserved_and_committed_once(&subject).await;
    a_rollback_returns_the_reservation_and_refuses_a_later_prepare(&subject).await;
    an_older_fence_is_refused(&subject).await;
    unsettled_work_blocks_later_holders(&subject).await;
    a_forgotten_transaction_is_refused_by_its_fence(&subject).await;
    heuristics_are_reported(&subject).await;
    impossible_work_is_refused_and_leaves_nothing(&subject).await;
}

/// The fences of two holds of a lock.
const OLD_FENCE: Fence = Fence::new(9);
const NEW_FENCE: Fence = Fence::new(10);

/// The numbers of the transactions under one lock.
const FIRST: u128 = 1;
const SECOND: u128 = 2;
const THIRD: u128 = 3;

const ALL_LOCKS: Option<&str> = None;

/// A participant whose calls all have to be answered: an error is a panic.
struct Subject<'a> {
    participant: &'a dyn Participant,
    bench: &'a dyn Bench,
    run: &'a str,
}

impl Subject<'_> {
    /// A transaction under the lock `run/lock`. Its id is a hash of `run`, `lock` and `number`.
    fn transaction(&self, lock: &str, number: u128, fence: Fence) -> Branch {
        let mut hash = number;
        for byte in self.run.bytes().chain(lock.bytes()) {
            hash = hash.wrapping_mul(257).wrapping_add(u128::from(byte));
        }
        Branch { id: TransactionId(hash), lock: format!("{}/{lock}", self.run), fence }
    }

    async fn stock(&self) -> u32 {
        self.bench.left().await
    }

    /// Prepares to take `count` items.
    async fn prepare_taking(&self, tx: &Branch, count: u32) -> Vote {
        self.participant.prepare(tx, &self.bench.taking(count)).await.expect("prepare is answered")
    }

    /// Sends a prepare that has to be refused, and returns the refusal.
    async fn refusal(&self, tx: &Branch) -> Vote {
        match self.prepare_taking(tx, 1).await {
            Vote::Prepared => panic!("it prepared a transaction that it has to refuse"),
            refusal => refusal,
        }
    }

    async fn commit(&self, tx: &Branch) -> Ack {
        self.participant.commit(tx).await.expect("commit is answered")
    }

    async fn rollback(&self, tx: &Branch) -> Ack {
        self.participant.rollback(tx).await.expect("rollback is answered")
    }

    async fn forget(&self, tx: &Branch) {
        self.participant.forget(tx).await.expect("forget is answered");
    }

    /// The state of a transaction in the list for `lock`, or for all locks. `None` if it is not in that list.
    async fn listed(&self, tx: &Branch, lock: Option<&str>) -> Option<ShareState> {
        let shares = self.participant.list(lock).await.expect("list is answered");
        shares.into_iter().find(|share| share.branch == *tx).map(|share| share.state)
    }
}

async fn prepared_work_is_reserved_and_committed_once(subject: &Subject<'_>) {
    let before = subject.stock().await;
    let tx = subject.transaction("once", FIRST, NEW_FENCE);
    for _ in 0..2 {
        assert_eq!(subject.prepare_taking(&tx, 5).await, Vote::Prepared);
        assert_eq!(subject.stock().await, before - 5, "prepared work has to be reserved once");
    }
    let staged = Some(ShareState::Staged);
    for (lock, expected) in [(Some(tx.lock.as_str()), staged), (ALL_LOCKS, staged), (Some("another"), None)] {
        assert_eq!(subject.listed(&tx, lock).await, expected, "the list for {lock:?} is wrong");
    }
    for _ in 0..2 {
        assert_eq!(subject.commit(&tx).await, Ack::Done);
        assert_eq!(subject.stock().await, before - 5, "the commit has to happen once");
    }
    assert_eq!(subject.prepare_taking(&tx, 5).await, Vote::Prepared, "a late prepare changes nothing");
    assert_eq!(subject.stock().await, before - 5, "a prepare after the commit has reserved again");
}

async fn a_rollback_returns_the_reservation_and_refuses_a_later_prepare(subject: &Subject<'_>) {
    let before = subject.stock().await;
    // The rollback arrives after the prepare in the first round, and before it in the second.
    for (lock, is_prepared) in [("rollback", true), ("tombstone", false)] {
        let tx = subject.transaction(lock, FIRST, NEW_FENCE);
        if is_prepared {
            subject.prepare_taking(&tx, 5).await;
        }
        for _ in 0..2 {
            assert_eq!(subject.rollback(&tx).await, Ack::Done);
            assert_eq!(subject.stock().await, before, "the reservation has to be returned once");
        }
        assert_eq!(subject.refusal(&tx).await, Vote::RolledBack);
        // The lock has not seen a newer fence, so the tombstone has to stay.
        subject.forget(&tx).await;
        assert_eq!(subject.refusal(&tx).await, Vote::RolledBack);
    }
    assert_eq!(subject.stock().await, before);
}

async fn an_older_fence_is_refused(subject: &Subject<'_>) {
    let new = subject.transaction("fence", FIRST, NEW_FENCE);
    let old = subject.transaction("fence", SECOND, OLD_FENCE);
    let same_hold = subject.transaction("fence", THIRD, NEW_FENCE);
    let before = subject.stock().await;
    subject.prepare_taking(&new, 1).await;
    assert_eq!(subject.refusal(&old).await, Vote::Stale { newest: new.fence });
    subject.rollback(&new).await;
    assert_eq!(subject.refusal(&old).await, Vote::Stale { newest: new.fence }, "the rollback has deleted the fence");
    assert_eq!(subject.prepare_taking(&same_hold, 1).await, Vote::Prepared, "a hold can have several transactions");
    subject.rollback(&same_hold).await;

    // The participant also has to refuse an older fence after it has only learned the newer one.
    let early = subject.transaction("learn", FIRST, OLD_FENCE);
    let late = subject.transaction("learn", SECOND, NEW_FENCE);
    // The older fence comes last, and must not replace the newer one.
    for fence in [late.fence, early.fence] {
        subject.participant.learn_fence(&late.lock, fence).await.expect("learn_fence is answered");
    }
    assert_eq!(subject.refusal(&early).await, Vote::Stale { newest: late.fence }, "it has not learned the fence");
    assert_eq!(subject.prepare_taking(&late, 1).await, Vote::Prepared);
    subject.rollback(&late).await;
    assert_eq!(subject.stock().await, before);
}

async fn unsettled_work_blocks_later_holders(subject: &Subject<'_>) {
    let old = subject.transaction("doubt", FIRST, OLD_FENCE);
    let new = subject.transaction("doubt", SECOND, NEW_FENCE);
    let before = subject.stock().await;
    subject.prepare_taking(&old, 1).await;
    assert_eq!(subject.refusal(&new).await, Vote::InDoubt { id: old.id });
    subject.participant.learn_fence(&new.lock, new.fence).await.expect("learn_fence is answered");
    assert_eq!(
        subject.refusal(&new).await,
        Vote::InDoubt { id: old.id },
        "it knows the fence, and forgot the staged work"
    );
    assert_eq!(subject.prepare_taking(&old, 1).await, Vote::Prepared, "the older transaction is still staged");
    subject.rollback(&old).await;
    assert_eq!(subject.prepare_taking(&new, 1).await, Vote::Prepared);
    subject.rollback(&new).await;
    assert_eq!(subject.stock().await, before);
}

async fn a_forgotten_transaction_is_refused_by_its_fence(subject: &Subject<'_>) {
    let tx = subject.transaction("forget", FIRST, OLD_FENCE);
    let next = subject.transaction("forget", SECOND, NEW_FENCE);
    let before = subject.stock().await;
    let lock = Some(tx.lock.as_str());
    subject.prepare_taking(&tx, 1).await;
    subject.forget(&tx).await;
    assert_eq!(subject.listed(&tx, lock).await, Some(ShareState::Staged), "staged work was forgotten");
    subject.rollback(&tx).await;
    assert_eq!(subject.listed(&tx, lock).await, Some(ShareState::RolledBack), "the outcome was forgotten too early");
    subject.forget(&tx).await;
    assert_eq!(subject.listed(&tx, lock).await, None, "a forgotten transaction is listed");
    assert_eq!(subject.refusal(&tx).await, Vote::RolledBack);
    // The prepare of a newer hold may delete the tombstone. Then the fence has to refuse the old transaction.
    subject.prepare_taking(&next, 1).await;
    let refusal = subject.refusal(&tx).await;
    assert!(matches!(refusal, Vote::Stale { .. } | Vote::RolledBack), "wrong refusal: {refusal}");
    subject.rollback(&next).await;
    subject.forget(&next).await;
    // Late messages after everything is over leave nothing.
    assert_eq!(subject.rollback(&tx).await, Ack::Done);
    subject.forget(&tx).await;
    for tx in [&tx, &next] {
        assert_eq!(subject.listed(tx, lock).await, None, "a late rollback has left something");
    }
    assert_eq!(subject.stock().await, before);
}

async fn heuristics_are_reported(subject: &Subject<'_>) {
    let tx = subject.transaction("heuristic", FIRST, NEW_FENCE);
    let unprepared = subject.transaction("heuristic", SECOND, NEW_FENCE);
    let before = subject.stock().await;
    subject.prepare_taking(&tx, 1).await;
    subject.rollback(&tx).await;
    assert_eq!(subject.commit(&tx).await, Ack::Heuristic(HeuristicAction::RollBack));
    assert_eq!(subject.commit(&unprepared).await, Ack::Heuristic(HeuristicAction::Lose));
    assert_eq!(subject.stock().await, before, "a commit without staged work has changed the stock");
    // This transaction takes no items, because it is committed and the stock must stay as it is.
    assert_eq!(
        subject.prepare_taking(&unprepared, 0).await,
        Vote::Prepared,
        "a commit without staged work has left something"
    );
    subject.commit(&unprepared).await;
    assert_eq!(subject.rollback(&unprepared).await, Ack::Heuristic(HeuristicAction::Commit));
}

async fn impossible_work_is_refused_and_leaves_nothing(subject: &Subject<'_>) {
    let before = subject.stock().await;
    let tx = subject.transaction("unable", FIRST, NEW_FENCE);
    let vote = subject.prepare_taking(&tx, before + 1).await;
    assert!(matches!(vote, Vote::Unable(_)), "more was reserved than the stock has");
    let vote = subject.participant.prepare(&tx, b"not its work").await.expect("prepare is answered");
    assert!(matches!(vote, Vote::Unable(_)), "invalid work was accepted");
    assert_eq!(subject.stock().await, before);
    assert_eq!(subject.listed(&tx, ALL_LOCKS).await, None, "refused work is staged");
}
