//! Recovery skips what it must not touch: unreadable records, transactions of other journals, and other participants
//! with the same name.

#![allow(missing_docs, reason = "a test")]
#![allow(clippy::disallowed_methods, reason = "tests have their time from tokio")]

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use tenure::{Error, ErrorKind, EventKind, Fence, Guard, Lock, Result};
use tenure_transactions::TransactionId;
use tenure_transactions::coordinator::{Coordinator, Recovered, TransactionOutcome};
use tenure_transactions::journal::{Entry, Journal, Keep, MemoryJournal, Written};
use tenure_transactions::participant::Participant;
use tenure_transactions::participant::{Ack, Branch, HeuristicAction, Share, ShareState, Vote};

/// A participant in memory. While it is deaf, commits fail with that error.
#[derive(Clone, Debug)]
struct Shelf {
    place: &'static str,
    deaf: Arc<Mutex<Option<ErrorKind>>>,
    shares: Arc<Mutex<BTreeMap<TransactionId, Share>>>,
    fence: Arc<Mutex<Fence>>,
    /// The next lists get these answers in place of the shelf's content.
    lists: Arc<Mutex<VecDeque<Result<Vec<Share>>>>>,
}

impl Shelf {
    fn at(place: &'static str) -> Self {
        Self {
            place,
            deaf: Arc::default(),
            shares: Arc::default(),
            fence: Arc::new(Mutex::new(Fence::NONE)),
            lists: Arc::default(),
        }
    }

    fn state(&self, id: TransactionId) -> Option<ShareState> {
        self.shares.lock().unwrap().get(&id).map(|share| share.state)
    }

    fn settle(&self, branch: &Branch, to: ShareState, otherwise: Ack) -> Ack {
        let mut shares = self.shares.lock().unwrap();
        match shares.get_mut(&branch.id) {
            Some(share) if share.state == ShareState::Staged || share.state == to => {
                share.state = to;
                Ack::Done
            }
            _ => otherwise,
        }
    }
}

#[async_trait]
impl Participant for Shelf {
    fn name(&self) -> &str {
        "stock"
    }

    fn location(&self) -> String {
        self.place.to_owned()
    }

    async fn learn_fence(&self, _: &str, fence: Fence) -> Result<()> {
        let mut newest = self.fence.lock().unwrap();
        *newest = fence.max(*newest);
        Ok(())
    }

    async fn prepare(&self, branch: &Branch, _: &[u8]) -> Result<Vote> {
        let newest = *self.fence.lock().unwrap();
        if newest > branch.fence {
            return Ok(Vote::Stale { newest });
        }
        let is_older = |share: &&Share| share.state == ShareState::Staged && share.branch.fence < branch.fence;
        if let Some(older) = self.shares.lock().unwrap().values().find(is_older) {
            return Ok(Vote::InDoubt { id: older.branch.id });
        }
        let share = Share { branch: branch.clone(), state: ShareState::Staged };
        self.shares.lock().unwrap().insert(branch.id, share);
        Ok(Vote::Prepared)
    }

    async fn commit(&self, branch: &Branch) -> Result<Ack> {
        if let Some(kind) = *self.deaf.lock().unwrap() {
            return Err(Error::new(kind, "deaf"));
        }
        Ok(self.settle(branch, ShareState::Committed, Ack::Heuristic(HeuristicAction::Lose)))
    }

    async fn rollback(&self, branch: &Branch) -> Result<Ack> {
        Ok(self.settle(branch, ShareState::RolledBack, Ack::Done))
    }

    async fn forget(&self, branch: &Branch) -> Result<()> {
        self.shares.lock().unwrap().retain(|id, share| *id != branch.id || share.state == ShareState::Staged);
        Ok(())
    }

    async fn list(&self, lock: Option<&str>) -> Result<Vec<Share>> {
        if let Some(answer) = self.lists.lock().unwrap().pop_front() {
            return answer;
        }
        let shares = self.shares.lock().unwrap();
        Ok(shares.values().filter(|share| lock.is_none_or(|lock| share.branch.lock == lock)).cloned().collect())
    }
}

async fn coordinator(journal: &MemoryJournal, shelf: &Shelf) -> Coordinator {
    Coordinator::new(Arc::new(journal.clone())).await.unwrap().participant(shelf.clone()).unwrap()
}

async fn lock(name: &str) -> (tenure::Client, Lock) {
    let client = tenure::open("memory:").await.unwrap();
    let lock = client.lock(name).build().unwrap();
    (client, lock)
}

/// Leaves a committed transaction whose participant does not know the decision.
async fn leave(coordinator: &Coordinator, shelf: &Shelf, guard: &Guard) -> TransactionId {
    *shelf.deaf.lock().unwrap() = Some(ErrorKind::Denied);
    let outcome = coordinator.begin(guard).work("stock", "").commit().await.unwrap();
    *shelf.deaf.lock().unwrap() = None;
    let TransactionOutcome::Committed { id, pending, .. } = outcome else { panic!("{outcome:?}") };
    assert_eq!(pending.len(), 1);
    id
}

/// A journal whose listed transactions are settled by somebody else before they can be read.
#[derive(Debug)]
struct Contested(MemoryJournal);

#[async_trait]
impl Journal for Contested {
    async fn load(&self, id: &str) -> Result<Option<Entry>> {
        self.0.load(id).await
    }

    async fn write(&self, id: &str, expected: Option<u64>, value: &[u8], keep: Keep) -> Result<Written> {
        self.0.write(id, expected, value, keep).await
    }

    async fn forget(&self, id: &str, expected: u64) -> Result<bool> {
        self.0.forget(id, expected).await
    }

    async fn list(&self) -> Result<Vec<Entry>> {
        self.0.list().await
    }

    async fn unsettled(&self) -> Result<Vec<Entry>> {
        let listed = self.0.unsettled().await?;
        for entry in &listed {
            assert!(self.0.forget(&entry.id, entry.version).await?);
        }
        Ok(listed)
    }

    async fn require_durable(&self) -> Result<()> {
        Ok(())
    }

    fn location(&self) -> String {
        self.0.location()
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_skips_what_somebody_else_settles_meanwhile() {
    let (journal, shelf) = (MemoryJournal::new(), Shelf::at("here"));
    let (_locks, lock) = lock("order").await;
    let guard = lock.lock().await.unwrap();
    let id = leave(&coordinator(&journal, &shelf).await, &shelf, &guard).await;
    guard.release().await.unwrap();
    let contested = Coordinator::new(Arc::new(Contested(journal))).await.unwrap().participant(shelf.clone()).unwrap();
    let recovered = recover(&contested, &lock).await;
    // The staged transaction is an orphan now: it may belong to another journal.
    assert!(recovered.outcomes.is_empty() && recovered.orphans.len() == 1, "{recovered:?}");
    assert_eq!(shelf.state(id), Some(ShareState::Staged));
}

#[tokio::test(start_paused = true)]
async fn a_failed_repetition_is_no_alarm_only_if_a_second_list_shows_the_share_settled() {
    let shelf = Shelf::at("here");
    let (_locks, lock) = lock("order").await;
    let coordinator = coordinator(&MemoryJournal::new(), &shelf).await;
    leave(&coordinator, &shelf, &lock.lock().await.unwrap()).await;
    let staged = shelf.list(None).await.unwrap();
    assert!(recover(&coordinator, &lock).await.is_complete());

    *shelf.deaf.lock().unwrap() = Some(ErrorKind::Denied);
    let committed = vec![Share { state: ShareState::Committed, ..staged[0].clone() }];
    let down = Error::new(ErrorKind::Unavailable, "down");
    for (second_list, alarms) in [(Ok(Vec::new()), 0), (Ok(committed), 0), (Ok(staged.clone()), 1), (Err(down), 1)] {
        *shelf.lists.lock().unwrap() = [Ok(staged.clone()), second_list.clone()].into();
        assert_eq!(recover(&coordinator, &lock).await.away.len(), alarms, "{second_list:?}");
    }
}

/// Recovers as the next holder.
async fn recover(coordinator: &Coordinator, lock: &Lock) -> Recovered {
    let guard = lock.lock().await.unwrap();
    coordinator.recover(&guard).await.unwrap()
}

/// The id of a damaged record.
fn damaged(n: u32) -> String {
    format!("{n:032x}")
}

#[tokio::test]
async fn unreadable_records_are_reported_and_do_not_stop_recovery() {
    let (journal, shelf) = (MemoryJournal::new(), Shelf::at("here"));
    let (client, lock) = lock("l").await;
    let coordinator = coordinator(&journal, &shelf).await;
    let mut events = client.events();
    let id = leave(&coordinator, &shelf, &lock.lock().await.unwrap()).await;
    let later = r#"{"kind":"two-phase","format":9,"lock":"another"}"#;
    for (n, value) in [(1, "{torn"), (2, later), (3, &later.replace("another", "l"))] {
        journal.write(&damaged(n), None, value.as_bytes(), Keep::UntilForgotten).await.unwrap();
    }
    journal.write("saga:order/42", None, b"{torn", Keep::UntilForgotten).await.unwrap();

    let recovered = recover(&coordinator, &lock).await;
    assert_eq!(recovered.outcomes.iter().map(TransactionOutcome::id).collect::<Vec<_>>(), [id]);
    assert_eq!(shelf.state(id), None, "done and forgotten");
    let ids: Vec<_> = recovered.unreadable.iter().map(|(id, error)| (id.clone(), error.kind())).collect();
    let expected = [(damaged(1), ErrorKind::Corrupt), (damaged(3), ErrorKind::Unsupported)];
    assert_eq!(ids, expected, "only those that may belong to this lock");
    assert!(!recovered.is_complete());
    let mut seen = Vec::new();
    while seen.len() < 2 {
        match events.recv().await.unwrap().kind {
            EventKind::Transaction { state: "committed", message, .. } => seen.push(message),
            EventKind::Transaction { .. } => panic!("unexpected event after {seen:?}"),
            _ => {}
        }
    }
    assert_eq!(seen, ["committed; not yet acknowledged by stock", "recovered: committed"]);
    for n in [1, 3] {
        let event = events.recv().await.unwrap().kind;
        assert!(
            matches!(&event, EventKind::Transaction { id, state: "unreadable", .. } if *id == damaged(n)),
            "{event:?}"
        );
    }

    let recovered = coordinator.recover_older(Duration::ZERO).await.unwrap();
    let ids: Vec<_> = recovered.unreadable.into_iter().map(|(id, _)| id).collect();
    assert_eq!(ids, [damaged(1), damaged(2), damaged(3)], "those of all locks");
    assert_eq!(coordinator.list().await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_transaction_with_an_unreadable_record_stays_staged() {
    let (journal, shelf) = (MemoryJournal::new(), Shelf::at("here"));
    let (_locks, lock) = lock("l").await;
    let coordinator = coordinator(&journal, &shelf).await;
    let id = leave(&coordinator, &shelf, &lock.lock().await.unwrap()).await;
    let entry = journal.load(&id.to_string()).await.unwrap().unwrap();
    // A journal does not list records that expire as unsettled. So only the participant leads to this one.
    journal.write(&entry.id, Some(entry.version), b"{torn", Keep::For(Duration::from_secs(60))).await.unwrap();
    let recovered = recover(&coordinator, &lock).await;
    assert_eq!(recovered.unreadable.len(), 1, "{recovered:?}");
    assert_eq!(recovered.unreadable[0].0, id.to_string());
    assert_eq!(shelf.state(id), Some(ShareState::Staged));
}

#[tokio::test]
async fn transactions_of_another_journal_are_not_forgotten() {
    let (ours, theirs, shelf) = (MemoryJournal::new(), MemoryJournal::new(), Shelf::at("here"));
    let (_locks, lock) = lock("l").await;
    let (ours, theirs) = (coordinator(&ours, &shelf).await, coordinator(&theirs, &shelf).await);
    let id = leave(&theirs, &shelf, &lock.lock().await.unwrap()).await;
    // The commit arrives late, and its reply is lost.
    shelf.shares.lock().unwrap().get_mut(&id).unwrap().state = ShareState::Committed;
    assert!(recover(&ours, &lock).await.is_complete());
    assert_eq!(shelf.state(id), Some(ShareState::Committed), "a coordinator with another journal told it to forget");
    let recovered = recover(&theirs, &lock).await;
    let [TransactionOutcome::Committed { heuristics, .. }] = &recovered.outcomes[..] else { panic!("{recovered:?}") };
    assert!(heuristics.is_empty());
    assert_eq!(shelf.state(id), None, "its own coordinator told it to forget");
}

#[tokio::test]
async fn a_participant_at_another_location_is_not_told_unless_it_has_moved() {
    let (journal, there, here) = (MemoryJournal::new(), Shelf::at("there"), Shelf::at("here"));
    let (_locks, lock) = lock("l").await;
    let id = leave(&coordinator(&journal, &there).await, &there, &lock.lock().await.unwrap()).await;
    let wrong = coordinator(&journal, &here).await;
    let recovered = recover(&wrong, &lock).await;
    let [TransactionOutcome::Committed { pending, heuristics, .. }] = &recovered.outcomes[..] else {
        panic!("{recovered:?}")
    };
    assert_eq!((pending.len(), heuristics.len()), (1, 0), "{recovered:?}");
    assert_eq!(pending[0].1.kind(), ErrorKind::Mismatch);
    let message = pending[0].1.to_string();
    assert!(message.contains("at there") && message.contains("at here"), "{message}");
    assert_eq!(there.state(id), Some(ShareState::Staged));

    // The participant and its data have moved.
    let moved = Shelf { place: "here", ..there.clone() };
    let recovered = recover(&coordinator(&journal, &moved).await.moved("stock", "there"), &lock).await;
    assert!(recovered.is_complete(), "{recovered:?}");
    assert_eq!(recovered.outcomes.len(), 1);
}

/// The process before was killed, and this one has the same fence.
#[tokio::test]
async fn who_takes_over_a_hold_recovers_the_transactions_of_the_process_before() {
    let (journal, shelf) = (MemoryJournal::new(), Shelf::at("here"));
    let (client, _lock) = lock("l").await;
    let lock = client.owner("job-7").lock("l").build().unwrap();
    let guard = lock.lock().await.unwrap();
    let id = leave(&coordinator(&journal, &shelf).await, &shelf, &guard).await;
    let same = lock.lock().await.unwrap();
    assert_eq!(same.fence(), guard.fence());
    let recovered = coordinator(&journal, &shelf).await.recover(&same).await.unwrap();
    assert_eq!(recovered.outcomes.iter().map(TransactionOutcome::id).collect::<Vec<_>>(), [id]);
    assert_eq!(shelf.state(id), None, "done and forgotten");
}

#[tokio::test]
async fn a_transaction_that_may_have_read_old_data_is_rolled_back() {
    let (journal, shelf) = (MemoryJournal::new(), Shelf::at("here"));
    let (_client, lock) = lock("l").await;
    let coordinator = coordinator(&journal, &shelf).await;
    let id = leave(&coordinator, &shelf, &lock.lock().await.unwrap()).await;
    // It forgets to recover.
    let guard = lock.lock().await.unwrap();
    let outcome = coordinator.begin(&guard).work("stock", "").commit().await.unwrap();
    let TransactionOutcome::RolledBack { reason, .. } = outcome else { panic!("{outcome:?}") };
    assert!(reason.to_string().contains(&id.to_string()), "{reason}");
    let outcome = coordinator.begin(&guard).work("stock", "").commit().await.unwrap();
    assert!(matches!(outcome, TransactionOutcome::Committed { .. }), "{outcome:?}");
}

#[tokio::test]
async fn after_a_recovery_the_holder_before_cannot_commit() {
    let (journal, shelf) = (MemoryJournal::new(), Shelf::at("here"));
    let coordinator = coordinator(&journal, &shelf).await;
    // Two stores, as if a failover had lost the lock.
    let ((_one, early), (_other, late)) = (lock("l").await, lock("l").await);
    let early = early.lock().await.unwrap();
    tokio::time::sleep(Duration::from_millis(2)).await;
    assert!(coordinator.recover(&late.lock().await.unwrap()).await.unwrap().is_complete());
    let outcome = coordinator.begin(&early).work("stock", "").commit().await.unwrap();
    let TransactionOutcome::RolledBack { reason, .. } = outcome else { panic!("{outcome:?}") };
    assert!(reason.to_string().contains("newer holder"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_is_under_way_is_left_alone_under_its_own_hold_only() {
    let (journal, shelf) = (MemoryJournal::new(), Shelf::at("here"));
    let (ours, theirs) = (coordinator(&journal, &shelf).await, coordinator(&journal, &shelf).await);
    let ((_one, lock), (_other, later)) = (self::lock("l").await, self::lock("l").await);
    let guard = lock.lock().await.unwrap();
    *shelf.deaf.lock().unwrap() = Some(ErrorKind::Unavailable);
    let committing = ours.begin(&guard).work("stock", "").commit();
    let recovering = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(theirs.recover(&guard).await.unwrap().outcomes.is_empty(), "it is not left over");
        // As if a failover had lost the lock.
        let later = later.lock().await.unwrap();
        assert!(later.fence() > guard.fence());
        *shelf.deaf.lock().unwrap() = None;
        assert_eq!(theirs.recover(&later).await.unwrap().outcomes.len(), 1, "the data may change until it is settled");
    };
    let (outcome, ()) = tokio::join!(committing, recovering);
    assert!(outcome.unwrap().is_committed());
}

#[tokio::test(start_paused = true)]
async fn a_transaction_never_overtakes_an_earlier_one_of_its_hold() {
    let (journal, shelf) = (MemoryJournal::new(), Shelf::at("here"));
    let (_client, lock) = lock("l").await;
    let (coordinator, guard) = (coordinator(&journal, &shelf).await, lock.lock().await.unwrap());
    let first = leave(&coordinator, &shelf, &guard).await;

    *shelf.deaf.lock().unwrap() = Some(ErrorKind::Denied);
    let outcome = coordinator.begin(&guard).work("stock", "").commit().await.unwrap();
    let TransactionOutcome::RolledBack { reason, .. } = outcome else { panic!("{outcome:?}") };
    assert!(reason.to_string().contains(&format!("{first} of this hold is not settled there: deaf")), "{reason}");

    *shelf.deaf.lock().unwrap() = None;
    assert!(coordinator.begin(&guard).work("stock", "").commit().await.unwrap().is_committed());
    assert_eq!(shelf.state(first), None, "done and forgotten");
}

#[tokio::test(start_paused = true)]
async fn transactions_that_one_hold_runs_at_once_take_turns() {
    let (journal, shelf) = (MemoryJournal::new(), Shelf::at("here"));
    let (_client, lock) = lock("l").await;
    let (coordinator, guard) = (coordinator(&journal, &shelf).await, lock.lock().await.unwrap());
    *shelf.deaf.lock().unwrap() = Some(ErrorKind::Unavailable);
    let commit = || coordinator.begin(&guard).work("stock", "").commit();
    let watch = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(journal.list().await.unwrap().len(), 1, "the second one has begun");
        *shelf.deaf.lock().unwrap() = None;
    };
    let (first, second, ()) = tokio::join!(commit(), commit(), watch);
    assert!(first.unwrap().is_committed() && second.unwrap().is_committed());
}
