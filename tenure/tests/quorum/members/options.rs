//! The options of a quorum and a ring, and clients that disagree on them.

use tenure::ErrorKind;
use tenure::record::Renew;

use crate::*;

async fn refusal(client: &Client) -> String {
    let error = client.lock("a").ttl(secs(1)).build().unwrap().try_lock().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    error.to_string()
}

#[tokio::test(start_paused = true)]
async fn a_client_with_other_options_is_refused_also_after_most_nodes_lost_their_data() {
    let nodes = nodes(3);
    let first = Peer::of(&nodes, 1);
    let held = first.locks.lock("a").ttl(LONGEST).watchdog(false).await.unwrap();
    let with = |set: fn(QuorumBuilder, Duration) -> QuorumBuilder| {
        Peer::knowing(&nodes, &nodes, 2, |builder| set(builder, secs(1))).locks
    };
    assert_eq!(with(QuorumBuilder::longest_ttl).info("a").await.unwrap().holders.len(), 1, "it may look");
    for _ in 0..2 {
        for (client, says) in [
            (with(QuorumBuilder::longest_ttl), "longest_ttl=10s (this client: longest_ttl=1s)"),
            (with(QuorumBuilder::members_ttl), "members_ttl=2s"),
            (with(QuorumBuilder::retention), "retention=10s"),
            (ring::ring(&nodes, 3, 3).1, "redlock: (this client: ring:)"),
        ] {
            let refusal = refusal(&client).await;
            assert!(refusal.contains(says) && held.is_held(), "{refusal}");
        }
        nodes[..2].iter().for_each(Node::restart_empty);
        sleep(secs(2)).await;
    }
}

#[test]
fn of_two_first_clients_with_different_options_one_is_refused() {
    seeds(20, |seed| async move {
        let nodes = nodes(3);
        let begin = async |n: u64| {
            let client = Peer::knowing(&nodes, &nodes, 2 * seed + n, |builder| builder.longest_ttl(secs(5 + n)));
            client.delay(ms(10));
            client.lock(&n.to_string()).try_lock().await.is_ok()
        };
        let (one, other) = tokio::join!(begin(0), begin(1));
        assert_ne!(one, other);
    });
}

#[tokio::test(start_paused = true)]
async fn options_change_only_after_the_holds_under_the_old_ones_are_over() {
    let nodes = nodes(3);
    let (old, new) = (Peer::of(&nodes, 1), Peer::knowing(&nodes, &nodes, 2, |builder| builder.longest_ttl(secs(5))));
    let held = try_lock(&old, "a").await;
    old.quorum.set_options(|step| panic!("nothing changes: {step:?}")).await.unwrap();
    new.quorum.set_options(|_| ()).await.unwrap();
    assert!(!held.is_held());
    assert!(try_lock(&new, "a").await.fence() > held.fence());
    assert!(refusal(&old.locks).await.contains("used with longest_ttl=5s"));
}

#[tokio::test(start_paused = true)]
async fn no_renewal_lasts_longer_than_the_longest_ttl() {
    let client = Peer::of(&nodes(3), 1);
    let fence = granted(&client.quorum, &stranger(1, secs(1), 0)).await;
    let renewal = Op::Renew(Renew { id: id(1), ttl: 2 * LONGEST, fence });
    assert_eq!(client.quorum.apply(&key("a"), &renewal).await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn a_lock_needs_as_many_votes_as_the_client_asks_for() {
    let nodes = nodes(5);
    let (strict, plain) = (Peer::knowing(&nodes, &nodes, 1, |builder| builder.votes(4)), Peer::of(&nodes, 2));
    assert_eq!((strict.quorum.votes(), plain.quorum.votes()), (4, 3));
    warm_up(&strict).await;
    nodes[0].fault(Fault::Refuse);
    let held = try_lock(&strict, "a").await;
    assert!(plain.lock("a").try_lock().await.unwrap().is_none());
    nodes[1].fault(Fault::Refuse);
    assert_eq!(strict.lock("b").try_lock().await.unwrap_err().kind(), ErrorKind::Unavailable);
    let other = try_lock(&plain, "c").await;
    sleep(secs(6)).await;
    assert!(!held.is_held() && other.is_held());
    strict.quorum.change_members(&["node-2", "node-3", "node-4"], |_| ()).await.unwrap();
    warm_up(&strict).await;
}

#[tokio::test(start_paused = true)]
async fn weights_decide_the_shares_of_a_ring_and_are_stored_with_its_members() {
    let (nodes, env) = (nodes(3), Env::simulated(1));
    let links: Vec<SimulatedLink> = nodes.iter().map(|node| SimulatedLink::to(node, 1)).collect();
    let builder = builder(Quorum::ring(), &env, &links).node("node-0", Arc::new(links[0].clone()));
    let weighted = builder.weighted_node("node-1", 3, Arc::new(links[1].clone())).build().unwrap();
    let share = |ring: &Quorum| (0..4_000).filter(|i| ring.nodes_of(&key(&i.to_string())) == ["node-0"]).count();
    assert!(share(&weighted).abs_diff(1_000) < 100);
    weighted.init().await.unwrap();
    let (plain, client, _) = ring::ring(&nodes, 2, 2);
    assert!(refusal(&client).await.contains("node-1 (weight 3)"));
    weighted.change_members(&["node-0", "node-2"], |_| ()).await.unwrap();
    assert_eq!(plain.members().await.unwrap().members, ["node-0", "node-2"]);
    assert!(share(&plain).abs_diff(1_000) < 100);
}

#[tokio::test(start_paused = true)]
async fn replicas_answer_readers_and_never_say_who_the_members_are() {
    let (nodes, lagging) = (nodes(4), Node::new("replica"));
    let with_replicas = |builder| {
        nodes.iter().fold(builder, |builder: QuorumBuilder, node| {
            builder.replica(node.name(), Arc::new(SimulatedLink::to(&lagging, 1)))
        })
    };
    let client = Peer::knowing(&nodes[..3], &nodes, 1, with_replicas);
    let _held = try_lock(&client, "a").await;
    members::client(&nodes, 2).quorum.change_members(&["node-1", "node-2", "node-3"], |_| ()).await.unwrap();
    assert_eq!(members::names(&client).await.0, ["node-1", "node-2", "node-3"]);
    assert!(client.locks.info("a").await.unwrap().holders.is_empty());
    lagging.fault(Fault::Hang);
    assert_eq!(client.locks.info("a").await.unwrap().holders.len(), 1);
}
