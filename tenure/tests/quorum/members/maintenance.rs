//! A change of members costs no hold and no ticket, in a quorum and in a ring.

use tenure::ErrorKind;

use crate::holds::leases;
use crate::*;

/// From three members: one is added, removed or replaced, or all are replaced.
const CHANGES: [&[&str]; 4] = [
    &["node-0", "node-1", "node-2", "node-3"],
    &["node-0", "node-1"],
    &["node-0", "node-1", "node-3"],
    &["node-3", "node-4", "node-5"],
];

/// A new process that names the first three nodes.
fn process(nodes: &[Node], is_ring: bool, seed: u64) -> Peer {
    if !is_ring {
        return members::client(nodes, seed);
    }
    let (quorum, locks, links) = ring::ring(nodes, 3, seed);
    Peer { locks, quorum, env: Env::simulated(seed), links }
}

fn names() -> impl Iterator<Item = String> {
    (0..8).map(|i| format!("lock {i}"))
}

fn change(client: Peer, members: &'static [&str]) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move { client.quorum.change_members(members, |_| ()).await.unwrap() })
}

#[tokio::test(start_paused = true)]
async fn tickets_survive_a_change_while_others_ask_for_their_locks() {
    for (is_ring, members) in [false, true].into_iter().flat_map(|is_ring| CHANGES.map(|one| (is_ring, one))) {
        let nodes = nodes(6);
        let (first, other) = (process(&nodes, is_ring, 1), process(&nodes, is_ring, 2));
        let mut tickets = Vec::new();
        for name in names() {
            tickets.push(first.lock(&name).lease(LONGEST).await.unwrap().ticket().clone());
        }
        leases::exit(&first);
        let change = change(process(&nodes, is_ring, 3), members);
        for seed in 10..22 {
            sleep(secs(3)).await;
            let step = process(&nodes, is_ring, seed);
            for ticket in &tickets {
                assert!(other.lock(ticket.name()).try_lock().await.unwrap().is_none());
                step.locks.resume(ticket.clone()).await.unwrap().refresh().await.unwrap();
            }
            leases::exit(&step);
        }
        assert!(change.is_finished());
        let last = process(&nodes, is_ring, 4);
        for ticket in tickets {
            last.locks.resume(ticket.clone()).await.unwrap().release().await.unwrap();
            assert!(try_lock(&other, ticket.name()).await.fence() > ticket.fence());
        }
    }
}

/// The new members have never heard of these holds.
#[tokio::test(start_paused = true)]
async fn holds_from_before_a_change_are_shown_and_released_during_it() {
    for is_ring in [false, true] {
        let nodes = nodes(6);
        let client = process(&nodes, is_ring, 1);
        let mut lease = client.lock("lease").lease(LONGEST).await.unwrap();
        let guard = client.locks.lock("guard").ttl(LONGEST).watchdog(false).await.unwrap();
        let change = change(process(&nodes, is_ring, 2), CHANGES[3]);
        sleep(MEMBERS_TTL + secs(3)).await;
        for name in ["lease", "guard"] {
            assert_eq!(client.locks.info(name).await.unwrap().holders.len(), 1, "{name}");
        }
        lease.release().await.unwrap();
        guard.release().await.unwrap();
        change.abort();
    }
}

/// Its copy at the former member lasts, and one client still counts on that member.
#[tokio::test(start_paused = true)]
async fn a_lease_that_is_released_right_after_a_change_stays_released() {
    let nodes = nodes(6);
    let (client, changer) = (process(&nodes, true, 1), process(&nodes, true, 2));
    let mut lease = client.lock("a").lease(LONGEST).await.unwrap();
    let change = change(changer.clone(), CHANGES[3]);
    while !change.is_finished() {
        lease.refresh().await.unwrap();
        sleep(ms(20)).await;
    }
    changer.locks.resume(lease.ticket().clone()).await.unwrap().release().await.unwrap();
    assert_eq!(lease.refresh().await.unwrap_err().kind(), ErrorKind::Lost);
}

#[test]
fn former_members_can_be_stopped_as_soon_as_the_change_has_ended() {
    seeds(8, |seed| async move {
        let nodes = nodes(4);
        let client = process(&nodes, true, seed);
        let mut guards = Vec::new();
        for name in names() {
            guards.push(client.locks.lock(name).ttl(ms(900)).await.unwrap());
        }
        sleep(ms(130 * seed)).await;
        change(process(&nodes, true, 100), CHANGES[2]).await.unwrap();
        nodes[2].fault(Fault::Refuse);
        sleep(secs(5)).await;
        assert!(guards.iter().all(Guard::is_held));
    });
}

#[tokio::test(start_paused = true)]
async fn a_client_that_slept_through_several_changes_needs_only_one_of_the_members_that_it_knows() {
    let nodes = nodes(5);
    let (sleeper, changer) = (process(&nodes, false, 1), process(&nodes, false, 2));
    warm_up(&sleeper).await;
    change(changer.clone(), &["node-0", "node-1", "node-3"]).await.unwrap();
    change(changer, &["node-0", "node-4", "node-3"]).await.unwrap();
    nodes[1..3].iter().for_each(|node| node.fault(Fault::Refuse));
    warm_up(&sleeper).await;
}

/// Its locks would depend on a member that cannot keep them.
#[tokio::test(start_paused = true)]
async fn a_member_that_works_cannot_be_removed_while_one_that_stays_has_no_vote() {
    for is_ring in [false, true] {
        let nodes = nodes(3);
        let client = process(&nodes, is_ring, 1);
        warm_up(&client).await;
        nodes[1].restart_empty();
        let error = client.quorum.change_members(CHANGES[1], |_| ()).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("node-1: has no vote"), "{error}");
        assert_eq!(members::names(&client).await.1, None);
        sleep(LONGEST).await;
        client.quorum.change_members(CHANGES[1], |_| ()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_is_notified_by_members_that_its_client_had_not_reached_when_it_began_to_wait() {
    for is_ring in [false, true] {
        let nodes = nodes(6);
        let (holder, waiter) = (process(&nodes, is_ring, 1), process(&nodes, is_ring, 2));
        change(holder.clone(), CHANGES[3]).await.unwrap();
        let guard = try_lock(&holder, "a").await;
        let waiting = tokio::spawn(waiter.locks.lock("a").ttl(LONGEST).queue_ttl(LONGEST).into_future());
        sleep(ms(500)).await;
        guard.release().await.unwrap();
        until("the waiter has it", ms(100), || waiting.is_finished()).await;
    }
}
