//! Slots that move to another node while their locks are in use.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use tenure::ErrorKind;
use tenure::record::Role;

use super::*;

#[tokio::test]
async fn holders_and_waiters_survive_a_move_of_their_slot() {
    let (cluster, _turn) = cluster().await;
    let (holder, waiter) = two_stores(&cluster).await;
    let mut watch = queue(&holder, &waiter, "a").await;
    // They make the record a crowd.
    all_done(&waiter, "a", (10..50).map(acquire)).await;
    let other = &neighbours("a", 2)[1];
    hold(&holder, other, 3).await;
    let slot = slot("a");
    let (from, to) = (cluster.master_of(slot), (cluster.master_of(slot) + 1) % 3);

    cluster.begin_move(slot, from, to);
    // The source serves the keys that it still has.
    assert!(matches!(done(&waiter, "a", acquire(2)).await, Outcome::Busy { ahead: 0, .. }));
    let renewals = [(key(other), renew(3)), (key("a"), renew(1))];
    let replies = within(holder.apply_many(&renewals)).await;
    assert!(replies.into_iter().all(|reply| is_held(reply.unwrap().outcome)));

    cluster.move_keys(slot, from, to);
    assert!(is_held(done(&holder, "a", renew(1)).await), "the key is at the target, and the slot is not");
    assert_eq!(holders(&holder, "a").await.len(), 1);

    cluster.end_move(slot, from, to);
    assert!(is_held(done(&holder, "a", renew(1)).await), "the source replies MOVED");
    // The waiter is subscribed at the source.
    assert_eq!(done(&holder, "a", release(1)).await, Outcome::NotHeld { was: Role::Holder });
    let fence = granted(&mut watch).await;
    let outcome = done(&waiter, "a", acquire(2)).await;
    assert!(matches!(outcome, Outcome::Held { fence: held, .. } if held == fence), "{outcome:?}");
    assert_eq!(done(&holder, other, release(3)).await, Outcome::NotHeld { was: Role::Holder });
}

#[tokio::test]
async fn locks_of_one_slot_share_calls_and_are_sent_alone_while_it_moves() {
    let (cluster, _turn) = cluster().await;
    let store = connect(&cluster.url()).await;
    let names = [neighbours("a", 12), vec!["b".to_owned(), "c".to_owned()]].concat();
    let all = async |op: fn(u128) -> tenure::record::Op| {
        let ops: Vec<_> = names.iter().zip(1..).map(|(name, id)| (key(name), op(id))).collect();
        within(store.apply_many(&ops)).await.into_iter().map(|reply| reply.unwrap().outcome).collect::<Vec<_>>()
    };
    let slot = slot("a");
    let (from, to) = (cluster.master_of(slot), (cluster.master_of(slot) + 1) % 3);
    assert!(all(acquire).await.into_iter().all(is_held));
    let before = calls(&cluster.nodes[from], "evalsha");
    assert!(all(renew).await.into_iter().all(is_held));
    assert!(calls(&cluster.nodes[from], "evalsha") - before <= 5);

    cluster.begin_move(slot, from, to);
    let (port, moved) = (cluster.nodes[to].port().to_string(), format!("tenure:{{{}}}", names[5]));
    assert_eq!(cluster.nodes[from].command(&["MIGRATE", "127.0.0.1", &port, &moved, "0", "60000"]), "");
    assert!(all(renew).await.into_iter().all(is_held));
    cluster.move_keys(slot, from, to);
    cluster.end_move(slot, from, to);
    assert_eq!(all(release).await, [Outcome::NotHeld { was: Role::Holder }; 14]);
}

/// Half of the slot's keys are at the target: the lock or the clock, one without the other.
#[tokio::test]
async fn a_lock_is_renewed_and_released_while_half_of_its_slot_has_moved() {
    let (cluster, _turn) = cluster().await;
    let store = connect(&cluster.url()).await;
    assert!(is_held(done(&store, "a", acquire(1)).await));
    done(&store, "a", acquire(3)).await;
    let slot = slot("a");
    let (from, to) = (cluster.master_of(slot), (cluster.master_of(slot) + 1) % 3);
    cluster.begin_move(slot, from, to);
    // The source has lost the clock, and cannot create it again.
    assert_eq!(cluster.nodes[from].command(&["DEL", &clock_key("a")]), ":1\r\n");
    assert!(is_held(done(&store, "a", renew(1)).await));
    assert!(matches!(done(&store, "a", acquire(3)).await, Outcome::Busy { .. }), "a waiter keeps its place");
    assert_eq!(done(&store, "a", release(3)).await, Outcome::NotHeld { was: Role::Waiter });
    assert_eq!(done(&store, "a", release(1)).await, Outcome::NotHeld { was: Role::Holder });
    let error = store.apply(&key("a"), &acquire(2)).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("moving"), "{error}");
    cluster.move_keys(slot, from, to);
    cluster.end_move(slot, from, to);
    assert!(is_held(done(&store, "a", acquire(2)).await));
    assert_eq!(done(&store, "a", release(2)).await, Outcome::NotHeld { was: Role::Holder });
}

/// If a reply went to the wrong request, an operation was carried out twice or a record was left behind, two would hold the
/// lock, or a fence would fall.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exclusion_holds_while_a_slot_moves_through_all_nodes() {
    let (cluster, _turn) = cluster().await;
    let names: Vec<String> = [vec!["a".to_owned()], neighbours("a", 3)].concat();
    let (is_over, rounds) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let books: Arc<Vec<(AtomicBool, AtomicU64)>> = Arc::new(names.iter().map(|_| Default::default()).collect());
    let mut tasks = Vec::new();
    for _ in 0..2 {
        let locks = open(&cluster.url()).await;
        for worker in 0..4 {
            let lock = locks.lock(&*names[worker]).local_queue(false).build().unwrap();
            let (is_over, rounds, books) = (is_over.clone(), rounds.clone(), books.clone());
            tasks.push(tokio::spawn(async move {
                let (inside, last) = &books[worker];
                while !is_over.load(SeqCst) {
                    let guard = within(lock.lock()).await.unwrap();
                    assert!(!inside.swap(true, SeqCst), "two hold the lock");
                    let before = last.swap(guard.fence().get(), SeqCst);
                    assert!(before < guard.fence().get(), "{} after {before}", guard.fence());
                    tokio::task::yield_now().await;
                    inside.store(false, SeqCst);
                    guard.release().await.unwrap();
                    rounds.fetch_add(1, SeqCst);
                }
            }));
        }
    }
    let progress = async |least: u64| {
        let before = rounds.load(SeqCst);
        until("they go on", async || rounds.load(SeqCst) >= before + least).await;
    };
    progress(100).await;
    let slot = slot("a");
    for _ in 0..6 {
        let from = cluster.master_of(slot);
        let to = (from + 1) % 3;
        cluster.begin_move(slot, from, to);
        tokio::time::sleep(ms(20)).await;
        // The second pass moves the keys that the source created after the first one.
        cluster.move_keys(slot, from, to);
        tokio::time::sleep(ms(20)).await;
        cluster.move_keys(slot, from, to);
        cluster.end_move(slot, from, to);
        progress(50).await;
    }
    is_over.store(true, SeqCst);
    for task in tasks {
        within(task).await.unwrap();
    }
}

#[tokio::test]
async fn listings_include_a_master_that_the_client_has_never_used() {
    use tenure::store::{Note, NoteStore};

    let (cluster, _turn) = steady_cluster().await;
    let for_locks = connect(&cluster.url()).await;
    let for_notes = connect(&cluster.url()).await;
    let for_plain_names = connect(&format!("{}?names=plain", cluster.url())).await;
    hold(&for_locks, "a", 1).await;
    hold(&for_plain_names, "a", 1).await;
    for_notes.raise(&key("a"), &Note::new(1, b"a".to_vec()).unwrap()).await.unwrap();

    // A replica leaves the cluster, and joins it again as an empty master.
    let from = cluster.master_of(slot("a"));
    let to = 3;
    cluster.nodes[to].command(&["CLUSTER", "RESET", "SOFT"]);
    cluster.meet();
    cluster.until("it is a master", |node| node.command(&["CLUSTER", "NODES"]).matches("master ").count() == 4);
    cluster.until_whole();
    cluster.begin_move(slot("a"), from, to);
    cluster.move_keys(slot("a"), from, to);
    cluster.end_move(slot("a"), from, to);
    let id = cluster.id(to);
    cluster.until("all nodes know its slot", |node| node.command(&["CLUSTER", "SLOTS"]).contains(&id));

    assert_eq!(for_locks.scan().await.unwrap(), [key("a")]);
    assert_eq!(for_plain_names.scan().await.unwrap(), [key("a")]);
    assert_eq!(for_notes.list().await.unwrap(), [key("a")]);
}

#[tokio::test]
async fn listings_keep_a_master_that_names_its_old_address() {
    let (mut cluster, _turn) = steady_cluster().await;
    let moved = &mut cluster.nodes[0];
    moved.kill();
    // A node that has returned at a new address has the old one in this file.
    let path = moved.dir().join("nodes.conf");
    let address = format!("127.0.0.1:{}@", moved.port());
    let nodes = std::fs::read_to_string(&path).unwrap();
    std::fs::write(path, nodes.replace(&address, &address.replace("127.0.0.1", "127.0.0.9"))).unwrap();
    moved.restart();
    cluster.until_whole();
    assert!(cluster.nodes[0].command(&["CLUSTER", "SLOTS"]).contains("127.0.0.9"), "the node corrects its address");

    let store = connect(&format!("redis-cluster://127.0.0.1:{}", cluster.nodes[1].port())).await;
    // The first answer counts, which is a matter of chance.
    for _ in 0..100 {
        store.scan().await.unwrap();
    }
}
