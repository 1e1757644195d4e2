//! Servers that are set up in an unusual way. Each check starts its own.

use std::pin::pin;
use std::time::SystemTime;

use tenure::store::Lazy;
use tenure::{Client, ErrorKind, Result};

use crate::copies::Copies;
use crate::deployment::incident::Incident;
use crate::deployment::{Deployment, Kind, LOCK_AHEAD, LONGEST_TTL, Servers};
use crate::users::User;
use crate::world::{LONG, World, client_at, ended, is_free, ms, patiently};

pub(crate) async fn a_url_of_two_separate_deployments_gives_no_second_holder(world: &World) -> Result<()> {
    let ([one, other], name) = (Deployment::start_twins(world.deployment.kind), world.name());
    for alone in [&one, &other] {
        assert!(is_free(&client_at(&alone.url()).await?, &name).await?);
    }
    // A client may choose by the order in the URL, or by the speed of the servers.
    let mut guards = Vec::new();
    for url in [one.url_beside(&other), other.url_beside(&one)] {
        for _ in 0..8 {
            let attempt = async {
                let client = Client::builder(tenure::store::open(&url).await?).ttl(LONG).build()?;
                client.lock(&*name).try_lock().await
            };
            match attempt.await {
                Ok(guard) => guards.extend(guard),
                // Sentinels that disagree look like a failover, so their refusal is `Unavailable`.
                Err(error) if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Unavailable) => break,
                Err(error) => return Err(error),
            }
        }
    }
    assert!(guards.len() <= 1, "two holders: {guards:?}");
    Ok(())
}

pub(crate) async fn a_member_that_comes_back_as_a_separate_server_grants_nothing(world: &World) -> Result<()> {
    // For this incident, etcd has three members.
    let world = World::apart(Deployment::start(world.deployment.kind, Some(Incident::MinorityDown), LONGEST_TTL));
    let (ours, theirs, name) = world.pair().await;
    let _guard = ours.lock(&*name).await?;
    match &mut *world.deployment.servers() {
        Servers::Etcd(members) => {
            members[0].restart_alone();
            members[1..].iter().for_each(testkit::Etcd::pause);
        }
        Servers::Cluster(cluster) => {
            let master = cluster.master_of(cluster.slot(&name));
            cluster.nodes[master].restart_empty(&[]);
        }
        _ => unreachable!("the catalog has an exception"),
    }
    for _ in 0..4 {
        let second = theirs.lock(&*name).op_timeout(ms(1_500)).try_lock().await;
        assert!(second.as_ref().is_err_and(tenure::Error::is_transient), "{second:?}");
    }
    Ok(())
}

pub(crate) async fn a_server_at_its_limit_of_connections_is_named_and_waited_for(world: &World) -> Result<()> {
    let (world, url, _) = User::App.join(&World::apart(Deployment::start(world.deployment.kind, None, LONGEST_TTL)));
    let limit_postgres = |limit: i32| {
        if let Servers::Postgres(servers) = &*world.deployment.servers() {
            servers.iter().for_each(|server| _ = server.psql(&format!("ALTER ROLE app CONNECTION LIMIT {limit}")));
        }
    };
    let fill = |nodes: &[testkit::Redis]| nodes.iter().map(testkit::Redis::refuse_clients).collect();
    limit_postgres(0);
    let (full, cause) = match &*world.deployment.servers() {
        Servers::Redis(nodes) => (fill(nodes), "maxclients"),
        Servers::Sentinel(group) => (fill(&group.nodes), "maxclients"),
        Servers::Cluster(cluster) => (fill(&cluster.nodes), "maxclients"),
        _ => (Vec::new(), "too many connections"),
    };
    let waiter = tokio::spawn(Client::new(Lazy::new(&url)?).lock(world.name()).into_future());
    for _ in 0..20 {
        let error = tenure::store::open(&url).await.expect_err("it is full");
        assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains(cause), "{error:?}");
    }
    drop(full);
    limit_postgres(-1);
    ended("the waiter gets the lock", waiter).await?.release().await
}

pub(crate) async fn nothing_is_acknowledged_that_the_required_copies_lack(world: &World) -> Result<()> {
    let mut copies = Copies::start(world.deployment.kind);
    let (client, name) = (client_at(&copies.url()).await?, world.name());
    let guard = patiently(async || client.lock(&*name).op_timeout(ms(3_000)).await).await?;
    copies.hang();
    let free = client.lock(world.name()).op_timeout(ms(3_000));
    let (grant, renewal) = tokio::join!(free.try_lock(), guard.refresh());
    assert!(grant.as_ref().is_err_and(tenure::Error::is_transient), "no copy has this grant: {grant:?}");
    assert!(renewal.as_ref().is_err_and(tenure::Error::is_transient), "no copy has this renewal: {renewal:?}");
    Ok(())
}

pub(crate) async fn a_fence_rises_after_a_break_although_the_clock_of_the_client_is_behind(
    world: &World,
) -> Result<()> {
    let world = World::apart(Deployment::start_ahead(world.deployment.kind));
    let (lock, theirs) = (world.client().await.lock(LOCK_AHEAD).build()?, world.client().await);
    let mut guard = lock.lock().await?;
    let info = theirs.info(LOCK_AHEAD).await?;
    assert!(info.read_at > SystemTime::now() + 60 * LONG, "the store is not ahead: {info:?}");
    // Tasks pass the lock on, and the store does not see their fences. A quorum, a ring and Kubernetes make each grant.
    for _ in
        0..if world.deployment.kind.has_members() || world.deployment.kind == Kind::Kubernetes { 10 } else { 2_999 }
    {
        let mut next = pin!(lock.lock().into_future());
        assert!(futures_util::poll!(&mut next).is_pending());
        let before = guard.fence();
        drop(guard);
        guard = next.await?;
        assert!(guard.fence() > before);
    }
    assert_eq!(theirs.break_lock(LOCK_AHEAD).await?.len(), 1);
    let next = theirs.lock(LOCK_AHEAD).await?;
    assert!(next.fence() > guard.fence(), "the fence has fallen from {} to {}", guard.fence(), next.fence());
    next.release().await
}
