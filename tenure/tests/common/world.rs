//! One store, the machines that use it, and a log of their work.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure::internals::Env;
use tenure::store::Memory;
use tenure::{Client, ClientBuilder};

pub(crate) use self::faulty::{Fault, FaultyStore};

#[path = "faulty.rs"]
mod faulty;

pub(crate) const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub(crate) async fn sleep(seconds: u64) {
    tokio::time::sleep(secs(seconds)).await;
}

/// Seconds since the simulation began.
pub(crate) fn second(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap().as_secs() - 1_735_689_600
}

#[derive(Clone)]
pub(crate) struct World {
    pub(crate) env: Env,
    pub(crate) memory: Memory,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let env = Env::steady(seed);
        Self { memory: Memory::with_env(env.clone()), env }
    }

    /// A machine whose clock is so many seconds ahead, and its link to the store.
    pub(crate) fn builder(&self, ahead: i64) -> (ClientBuilder, FaultyStore) {
        let env = Env::steady(self.env.random_bits() as u64);
        env.skew((self.env.wall() - env.wall()) as i64 + ahead * 1_000_000);
        let link = FaultyStore::remote(self.memory.clone());
        (Client::builder(Arc::new(link.clone())).env(env), link)
    }

    pub(crate) fn machine(&self, ahead: i64) -> (Client, FaultyStore) {
        let (builder, link) = self.builder(ahead);
        (builder.build().unwrap(), link)
    }

    pub(crate) fn client(&self) -> Client {
        self.machine(0).0
    }

    pub(crate) fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_micros(self.env.wall())
    }

    pub(crate) fn below(&self, limit: usize) -> usize {
        (self.env.random_bits() % limit as u128) as usize
    }
}

/// The pieces of work that have begun. Clones share it.
#[derive(Clone)]
pub(crate) struct Log<T>(Arc<Mutex<Vec<Piece<T>>>>);

struct Piece<T> {
    what: T,
    runs: Weak<()>,
    overlaps: bool,
}

impl<T: Clone + std::fmt::Debug> Log<T> {
    pub(crate) fn new() -> Self {
        Self(Arc::default())
    }

    /// The work runs until the returned value is dropped.
    pub(crate) fn begin(&self, what: T) -> Arc<()> {
        let (runs, overlaps) = (Arc::new(()), self.running().is_some());
        self.0.lock().unwrap().push(Piece { what, runs: Arc::downgrade(&runs), overlaps });
        runs
    }

    pub(crate) fn running(&self) -> Option<T> {
        self.0.lock().unwrap().iter().find(|piece| piece.runs.strong_count() > 0).map(|piece| piece.what.clone())
    }

    /// All that have begun. It panics if two of them ran at the same time.
    pub(crate) fn all(&self) -> Vec<T> {
        let pieces = self.0.lock().unwrap();
        pieces.iter().for_each(|piece| assert!(!piece.overlaps, "{:?} began beside other work", piece.what));
        pieces.iter().map(|piece| piece.what.clone()).collect()
    }
}
