//! Several clients work on one ticket at once, and the nodes answer each of them at different moments.

use tenure::{ErrorKind, Lease};

use super::leases::{KINDS, exit, extend_at, lock_of};
use crate::*;

/// A lease with 100 ms left, which the last member lacks.
struct Scene {
    nodes: Vec<Node>,
    /// The client whose requests the test delays.
    slow: Peer,
    /// The lease, as `slow` has it.
    lease: Lease,
    other: Peer,
}

impl Scene {
    async fn new(kind: &str, members: usize, is_changing: bool) -> Self {
        let nodes = nodes(members + 1);
        let peer = |seed| Peer::knowing(&nodes[..members], &nodes, seed, |builder| builder);
        let (slow, other, changer) = (peer(1), peer(2), peer(3));
        warm_up(&changer).await;
        if is_changing {
            let names: Vec<String> = nodes.iter().map(|node| node.name().to_owned()).collect();
            let change = async move {
                let names: Vec<&str> = names.iter().map(String::as_str).collect();
                changer.quorum.change_members(&names, |_| ()).await
            };
            tokio::spawn(change);
            sleep(MEMBERS_TTL).await;
        }
        let lease = lock_of(&slow, kind).lease(secs(1)).await.unwrap();
        sleep(ms(900)).await;
        nodes[members - 1].edit("a", |record| record.holders.clear());
        // Nobody has to read the members during the test.
        for peer in [&slow, &other] {
            assert_eq!(members::names(peer).await.1.is_some(), is_changing);
        }
        Self { nodes, slow, lease, other }
    }
}

/// Moves the lease to another majority: the last member takes it in, and the first one misses the extension.
async fn move_lease(other: &Peer, ticket: tenure::Ticket) -> Lease {
    sleep(ms(20)).await;
    let mut lease = other.locks.resume(ticket).await.unwrap();
    other.links[0].fault(Fault::Refuse);
    lease.extend(LONGEST).await.unwrap();
    exit(other);
    lease
}

async fn is_free(nodes: &[Node], members: usize) -> bool {
    let rival = Peer::knowing(&nodes[..members], nodes, 4, |builder| builder);
    rival.lock("a").try_lock().await.unwrap().is_some()
}

/// The last member answers before it takes the lease in, and the first one after its copy has expired.
#[tokio::test(start_paused = true)]
async fn a_lease_that_moves_while_the_nodes_are_read_is_not_lost() {
    for ((kind, members), is_changing) in KINDS.map(|kind| (kind, false)).into_iter().chain([(KINDS[0], true)]) {
        for operation in ["resume", "refresh", "extend", "release"] {
            let case = format!("{operation} of a {kind}, during a change: {is_changing}");
            let Scene { nodes, slow, mut lease, other } = Scene::new(kind, members, is_changing).await;
            let ticket = lease.ticket().clone();
            slow.links[0].fault(Fault::SlowReads(ms(200)));
            let overlapping = async {
                match operation {
                    "resume" => slow.locks.resume(ticket.clone()).await.map(drop),
                    "refresh" => lease.refresh().await,
                    "extend" => lease.extend(secs(2)).await,
                    _ => lease.release().await,
                }
            };
            let (result, _moved) = tokio::join!(overlapping, move_lease(&other, ticket.clone()));
            assert_eq!(result.map_err(|error| error.kind()), Ok(()), "{case}");
            sleep(secs(3)).await;
            let holds = nodes[1..members].iter().filter(|node| node.crowd("a").0 == 1).count();
            assert_eq!(holds, if operation == "release" { 0 } else { members - 1 }, "{case}");
            if kind == "mutex" {
                assert_eq!(is_free(&nodes, members).await, operation == "release", "{case}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_moves_between_the_survey_and_the_release_was_not_lost() {
    for (last, expected) in [(ms(200), Ok(())), (2 * LIMIT, Err(ErrorKind::NoReply))] {
        let Scene { nodes, slow, mut lease, other } = Scene::new("mutex", 3, false).await;
        slow.links.iter().for_each(|link| link.fault(Fault::SlowWrites(ms(200))));
        slow.links[2].fault(Fault::SlowWrites(last));
        let ticket = lease.ticket().clone();
        let (released, _moved) = tokio::join!(lease.release(), move_lease(&other, ticket));
        assert_eq!(released.map_err(|error| error.kind()), expected);
        assert!(is_free(&nodes, 3).await);
    }
}

/// The verdict is right here. But a copy is still under way, and another client extends the lease as soon as it has arrived.
#[tokio::test(start_paused = true)]
async fn a_read_that_finds_a_lease_ended_does_not_undo_a_later_extension() {
    let Scene { nodes, slow, lease, other } = Scene::new("mutex", 3, false).await;
    extend_at(&nodes[0]);
    let entry = nodes[0].record("a").holders.remove(0);
    let copy =
        Op::Acquire(Acquire { id: entry.id, owner: entry.owner, ttl: ms(100), fence: entry.fence, ..request(0) });
    sleep(ms(150)).await;
    slow.links[0].fault(Fault::SlowWrites(ms(200)));
    let extend = async {
        sleep(ms(50)).await;
        nodes[2].apply_now(&key("a"), &copy);
        other.links[1].fault(Fault::Refuse);
        let mut lease = other.locks.resume(lease.ticket().clone()).await.unwrap();
        lease.extend(LONGEST).await.unwrap();
        lease
    };
    let (resumed, extended) = tokio::join!(slow.locks.resume(lease.ticket().clone()), extend);
    assert_eq!(resumed.unwrap_err().kind(), ErrorKind::Lost);
    sleep(secs(1)).await;
    assert!(extended.is_held() && !is_free(&nodes, 3).await);
}

/// One node says that 100 ms are left, and the other one answers 200 ms later.
#[tokio::test(start_paused = true)]
async fn no_node_takes_in_a_lease_that_has_ended_between_two_answers() {
    let Scene { nodes, slow, lease, other } = Scene::new("mutex", 3, false).await;
    extend_at(&nodes[0]);
    slow.links[0].fault(Fault::SlowWrites(ms(200)));
    assert!(!slow.locks.resume(lease.ticket().clone()).await.is_ok_and(|lease| lease.is_held()));
    sleep(ms(10)).await;
    assert_eq!(nodes[2].crowd("a"), (0, 0));
    assert_eq!(other.locks.resume(lease.ticket().clone()).await.unwrap_err().kind(), ErrorKind::Lost);
}
