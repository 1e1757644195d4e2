//! The store on a Redis Cluster of six real nodes, while slots move and nodes fail.

mod committing;
mod connecting;
pub(crate) mod failing;
mod moving;
mod notifications;

use tenure::record::{Outcome, RequestId};
use tenure::store::{Store, Wakeup, Watch};
use testkit::Cluster;
use tokio::sync::{Mutex, MutexGuard};

use crate::*;

/// Only one cluster runs at a time. With more, nodes answer each other so late that they take it for a failure.
static TURN: Mutex<()> = Mutex::const_new(());

pub(crate) async fn cluster() -> (Cluster, MutexGuard<'static, ()>) {
    let turn = TURN.lock().await;
    let cluster = tokio::task::spawn_blocking(Cluster::start).await.unwrap();
    (cluster, turn)
}

/// A cluster that takes no node for dead while a test runs.
async fn steady_cluster() -> (Cluster, MutexGuard<'static, ()>) {
    let turn = TURN.lock().await;
    (tokio::task::spawn_blocking(|| Cluster::start_with_timeout(600_000)).await.unwrap(), turn)
}

/// Two stores: one for a holder, and one for a waiter.
async fn two_stores(cluster: &Cluster) -> (Redis, Redis) {
    (connect(&cluster.url()).await, connect(&cluster.url()).await)
}

/// `holder` acquires the lock as request 1, and `waiter` queues behind it as request 2 and is subscribed.
async fn queue(holder: &Redis, waiter: &Redis, name: &str) -> Watch {
    hold(holder, name, 1).await;
    let mut watch = waiter.watch(&key(name), RequestId::new(2));
    let outcome = done(waiter, name, acquire(2)).await;
    assert!(matches!(outcome, Outcome::Busy { ahead: 0, .. }), "{outcome:?}");
    // A notification may have been missed before the subscription.
    assert_eq!(within(watch.next()).await, Wakeup::Changed);
    watch
}

/// How many channels have a subscriber at a node.
fn channels(node: &testkit::Redis) -> usize {
    node.try_command(&["PUBSUB", "CHANNELS", "tenure:inbox:*"]).unwrap_or_default().matches("tenure:inbox:").count()
}

/// The clock for fences of the locks in that slot.
fn clock_key(name: &str) -> String {
    format!("tenure:clock:{{{}}}", neighbours(name, 1)[0])
}

/// The slot of a lock: CRC-16, as the cluster's specification has it.
fn slot(name: &str) -> u16 {
    let crc = name.bytes().fold(0_u16, |crc, byte| {
        let shift = |crc: u16, _| if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
        (0..8).fold(crc ^ (u16::from(byte) << 8), shift)
    });
    crc % 16_384
}

/// Other names of locks in the same slot.
fn neighbours(name: &str, count: usize) -> Vec<String> {
    let names = (0..).map(|n: u64| n.to_string()).filter(|other| slot(other) == slot(name));
    names.filter(|other| other != name).take(count).collect()
}
