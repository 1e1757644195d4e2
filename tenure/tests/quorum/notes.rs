//! Notes: one writer of a version wins, a reader never goes back, and a change of members loses none.

use futures_util::future::join_all;
use tenure::ErrorKind;
use tenure::store::{Note, NoteStore};

use crate::*;

fn note(version: u128, value: impl ToString) -> Note {
    Note::new(version, value.to_string()).unwrap()
}

#[test]
fn of_several_writers_of_a_version_one_wins_and_under_faults_at_most_one() {
    seeds(40, |seed| async move {
        let (nodes, has_faults) = (nodes(3), seed % 2 == 0);
        let clients: Vec<Peer> = (0..4).map(|i| Peer::of(&nodes, seed * 10 + i)).collect();
        for (i, client) in clients.iter().enumerate() {
            warm_up(client).await;
            client.delay(ms(20));
            if has_faults {
                client.links[i % 3].fault([Fault::Refuse, Fault::LoseReply, Fault::Hang][seed as usize % 3]);
            }
        }
        let wins = async |(i, client): (usize, &Peer)| {
            client.quorum.raise(&key("a"), &note(1, i)).await.unwrap() == note(1, i)
        };
        let winners = join_all(clients.iter().enumerate().map(wins)).await.into_iter().filter(|won| *won).count();
        assert!(winners == 1 || (has_faults && winners == 0), "{winners} winners");
    });
}

#[tokio::test(start_paused = true)]
async fn a_note_that_was_read_once_is_read_by_every_majority() {
    let (nodes, name) = (nodes(3), key("a"));
    let (one, other) = (Peer::of(&nodes, 1), Peer::of(&nodes, 2));
    one.quorum.raise(&name, &note(1, "first")).await.unwrap();
    // Its writer died after one node.
    one.links[0].raise(&name, &note(2, "second")).await.unwrap();
    one.links[2].fault(Fault::Refuse);
    other.links[0].fault(Fault::Refuse);
    for client in [&one, &other] {
        assert_eq!(client.quorum.get(&name).await.unwrap(), Some(note(2, "second")));
    }
    assert_eq!(other.quorum.raise(&name, &note(1, "late")).await.unwrap(), note(2, "second"));
    assert_eq!(
        other.quorum.note_store().unwrap().remove(&name).await.unwrap_err().kind(),
        ErrorKind::Unavailable,
        "one node keeps it"
    );
}

#[tokio::test(start_paused = true)]
async fn notes_survive_a_change_of_all_members() {
    for is_ring in [false, true] {
        let nodes = nodes(6);
        let store = if is_ring { ring::ring(&nodes, 3, 1).0 } else { members::client(&nodes, 1).quorum };
        let names: Vec<_> = (10..50).map(|i| key(&format!("job {i}"))).collect();
        for name in &names {
            store.raise(name, &note(1, name)).await.unwrap();
        }
        let meanwhile = async {
            sleep(secs(5)).await;
            assert_eq!(store.raise(&names[0], &note(1, "again")).await.unwrap(), note(1, &names[0]));
        };
        tokio::join!(store.change_members(&["node-3", "node-4", "node-5"], |_| ()), meanwhile).0.unwrap();
        nodes[..3].iter().for_each(|node| node.fault(Fault::Refuse));
        assert_eq!(store.list().await.unwrap(), names);
        for name in &names {
            assert_eq!(store.get(name).await.unwrap(), Some(note(1, name)));
        }
        store.note_store().unwrap().remove(&names[0]).await.unwrap();
        assert_eq!(store.list().await.unwrap(), names[1..]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_ring_does_not_grow_without_the_notes_of_a_node_that_is_down() {
    let (nodes, all) = (nodes(4), ["node-0", "node-1", "node-2", "node-3"]);
    let (ring, ..) = ring::ring(&nodes, 3, 1);
    for i in 0..40 {
        ring.raise(&key(&i.to_string()), &note(1, i)).await.unwrap();
    }
    nodes[0].fault(Fault::Refuse);
    let error = ring.change_members(&all, |_| ()).await.unwrap_err().to_string();
    assert!(error.contains("could not be copied") && error.contains("node-0"), "{error}");
    nodes[0].fault(Fault::None);
    ring.change_members(&all, |_| ()).await.unwrap();
    assert_eq!(ring.list().await.unwrap().len(), 40);
}

#[tokio::test(start_paused = true)]
async fn a_removed_note_stays_removed_when_a_former_member_returns() {
    for is_ring in [false, true] {
        let nodes = nodes(4);
        let store = if is_ring { ring::ring(&nodes, 3, 1).0 } else { members::client(&nodes, 1).quorum };
        let names: Vec<_> = (10..30).map(|i| key(&format!("job {i}"))).collect();
        for name in &names {
            store.raise(name, &note(9, "old")).await.unwrap();
        }
        store.change_members(&["node-0", "node-1", "node-3"], |_| ()).await.unwrap();
        for name in &names {
            store.note_store().unwrap().remove(name).await.unwrap();
        }
        // These begin again with a lower version.
        for name in &names[..10] {
            store.raise(name, &note(1, "new")).await.unwrap();
        }
        store.change_members(&["node-0", "node-1", "node-2"], |_| ()).await.unwrap();
        assert_eq!(store.list().await.unwrap(), names[..10]);
        for name in &names[..10] {
            assert_eq!(store.get(name).await.unwrap(), Some(note(1, "new")));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_with_notes_of_its_own_cannot_join_and_keeps_them() {
    let nodes = nodes(4);
    let client = members::client(&nodes, 1);
    client.links[3].raise(&key("theirs"), &note(1, "")).await.unwrap();
    let error = client.quorum.change_members(&["node-0", "node-1", "node-3"], |_| ()).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("theirs"), "{error}");
    assert_eq!(client.links[3].list().await.unwrap(), [key("theirs")]);
}

/// Otherwise the note would be gone until the node is back.
#[tokio::test(start_paused = true)]
async fn a_note_is_removed_nowhere_while_a_node_is_down() {
    let (nodes, name) = (nodes(3), key("a"));
    let client = Peer::of(&nodes, 1);
    client.quorum.raise(&name, &note(1, "")).await.unwrap();
    nodes[2].fault(Fault::Refuse);
    let error = client.quorum.note_store().unwrap().remove(&name).await.unwrap_err();
    assert!(error.to_string().contains("node-2"), "{error}");
    assert_eq!(client.quorum.get(&name).await.unwrap(), Some(note(1, "")));
}

/// A reader that wrote what it had found would need the right to write, and would undo a `forget` that is under way.
#[tokio::test(start_paused = true)]
async fn a_listing_of_jobs_writes_no_note() {
    let (nodes, name) = (nodes(3), key("a"));
    let client = Peer::of(&nodes, 1);
    let _ = client.locks.job("a").every(secs(600)).ttl(secs(2)).run_once(|_| async { Ok(()) }).await.unwrap();
    NoteStore::remove(&client.links[0], &name).await.unwrap();
    assert_eq!(client.locks.jobs().await.unwrap().len(), 1);
    assert_eq!(client.links[0].get(&name).await.unwrap(), None);
}
