//! A store that answers everything, but later than any default time limit allows.

use std::time::Duration;

use futures_util::future::try_join_all;
use tenure::{Client, EventKind, Guard, Result};
use tokio::time::sleep;

use crate::deployment::Limits;
use crate::world::{FarClient, LONG, World, ended, is_free, ms, queued, report_trouble};

/// The first renewal may have been sent before the network has changed.
async fn until_renewed_twice(guard: &Guard) {
    for _ in 0..2 {
        let mut left = Duration::MAX;
        while std::mem::replace(&mut left, guard.remaining()) >= left {
            sleep(ms(20)).await;
        }
    }
}

pub(crate) async fn a_slow_store_costs_no_hold_and_grants_a_free_lock(world: &World) -> Result<()> {
    let (FarClient { client, links }, theirs) = (world.far_client_with(Limits::Default).await, world.client().await);
    let client = Client::builder(client.store().clone()).ttl(LONG).on_event(report_trouble).build()?;
    let take = |n: u64| client.lock(world.name()).watchdog_interval(ms(700 * n)).into_future();
    let (guards, free) = (try_join_all((1..=3).map(take)).await?, world.name());
    links.iter().for_each(|link| link.delay(ms(1_100)));
    let renewals = try_join_all(guards.iter().map(|guard| guard.protect(until_renewed_twice(guard))));
    let wait = async {
        let guard = client.lock(&*free).timeout(LONG).await?;
        assert!(!is_free(&theirs, &free).await?);
        Ok(guard)
    };
    tokio::try_join!(renewals, wait).map(drop)
}

pub(crate) async fn a_dead_connection_costs_no_hold_whatever_the_limits_of_the_store(world: &World) -> Result<()> {
    let FarClient { client, links } = world.far_client_with(Limits::Long).await;
    let client = Client::builder(client.store().clone()).ttl(LONG).on_event(report_trouble).build()?;
    let guard = client.lock(world.name()).watchdog_interval(ms(700)).await?;
    links.iter().for_each(testkit::Link::hold_replies);
    sleep(ms(3_000)).await;
    links.iter().for_each(testkit::Link::heal);
    guard.protect(until_renewed_twice(&guard)).await?;
    links.iter().for_each(testkit::Link::silence_present);
    guard.protect(until_renewed_twice(&guard)).await
}

pub(crate) async fn a_waiter_that_gets_no_answers_says_so_and_leaves_the_lock_to_others(world: &World) -> Result<()> {
    let (far, theirs, name) = (world.far_client().await, world.client().await, world.name());
    let guard = theirs.lock(&*name).await?;
    let lock = far.client.lock(&*name).ttl(ms(4_000)).queue_ttl(ms(2_000)).op_timeout(ms(500));
    let waiter = queued(&far.client, lock).await;
    let mut events = far.client.events();
    far.links.iter().for_each(testkit::Link::hold_replies);
    guard.release().await?;
    while !matches!(events.recv().await.unwrap().kind, EventKind::NodeDown { .. }) {}
    theirs.lock(&*name).timeout(LONG).await?.release().await?;
    far.links.iter().for_each(testkit::Link::heal);
    ended("the waiter gets the lock", waiter).await.map(drop)
}
