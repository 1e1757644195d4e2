//! The client on a memory store that can fail, under a paused clock.

#![allow(clippy::disallowed_methods, reason = "tests have their time and their tasks from tokio")]

mod acquiring;
mod arguments;
mod cancel;
#[path = "../common/mod.rs"]
mod common;
mod conformance;
mod guesses;
mod holding;
mod local_queue;
#[path = "../common/log.rs"]
mod log;
mod many_names;
mod outages;
mod properties;
mod rate_limits;

use std::time::Duration;

use common::ms;
use tenure::record::{Acquire, Permits, RequestId};
use tenure::{Client, EventKind, Events, Guard, Lock};
use tokio::task::JoinHandle;

/// The mutex that most tests are about.
fn mutex(client: &Client) -> Lock {
    client.lock("a").build().unwrap()
}

/// A task that waits for the lock.
fn waiter(lock: &Lock) -> JoinHandle<tenure::Result<Guard>> {
    tokio::spawn(lock.lock().into_future())
}

/// The events that were not read yet.
async fn unread(events: &mut Events) -> Vec<EventKind> {
    let mut unread = Vec::new();
    while let Ok(Some(event)) = tokio::time::timeout(ms(0), events.recv()).await {
        unread.push(event.kind);
    }
    unread
}

/// A request for the whole lock, as a store gets it.
fn request(id: u128, ttl: Duration, queue_ttl: Duration) -> Acquire {
    Acquire {
        id: RequestId::new(id),
        permits: Permits::EXCLUSIVE,
        ttl,
        queue_ttl,
        owner: None,
        owner_limit: 1,
        retention: ms(60_000),
        meta: Default::default(),
        fence: 0,
    }
}
