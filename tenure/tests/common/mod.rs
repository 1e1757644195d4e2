//! Clients of a memory store that can fail, for tests under a paused clock.

#![allow(dead_code, unreachable_pub, unused_imports, reason = "each test program uses a part of it")]
#![allow(clippy::disallowed_methods, reason = "tests have their time and their tasks from tokio")]

use std::sync::Arc;

use tenure::internals::Env;
use tenure::store::Store;
use tenure::{Client, Key};

pub use self::faulty::{Fault, FaultyStore, Named, Send};
pub use self::requests::ms;

mod faulty;
pub mod requests;

/// A client, and its store.
pub fn client() -> (Client, FaultyStore) {
    let env = Env::simulated(7);
    let store = FaultyStore::new(env.clone());
    (another(&store, &env), store)
}

/// A client as in another process.
pub fn another(store: &FaultyStore, env: &Env) -> Client {
    Client::builder(Arc::new(store.clone())).env(env.clone()).build().expect("the defaults are valid")
}

/// Two clients on one store.
pub fn two_clients() -> (Client, Client, FaultyStore) {
    let env = Env::simulated(7);
    let store = FaultyStore::new(env.clone());
    (another(&store, &env), another(&store, &env), store)
}

/// The numbers of holders and waiters.
pub async fn crowd(store: &FaultyStore, name: &str) -> (usize, usize) {
    let seen = store.read(&Key::new(name).unwrap()).await.unwrap();
    (seen.record.holders.len(), seen.record.queue.len())
}

/// Runs all tasks until they wait. No time passes.
pub async fn run_ready() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}
