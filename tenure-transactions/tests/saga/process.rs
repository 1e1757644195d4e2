//! A simulated process: its client, its connection to the journal, and its death.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tenure::internals::Env;
use tenure::{Client, Error, ErrorKind, Result};
use tenure_transactions::journal::{Entry as Kept, Journal, Keep, MemoryJournal, Written};
use tenure_transactions::saga::{Saga, SagaState, SagaStatus};
use tokio::sync::Notify;

use super::world::{Entry, STEPS, World, attempt};
use crate::common::{Fault, FaultyStore, another, ms};

/// What the processes share.
#[derive(Clone, Debug)]
pub(crate) struct Shared {
    pub(crate) env: Env,
    pub(crate) world: World,
    pub(crate) store: tenure::store::Memory,
    pub(crate) journal: MemoryJournal,
}

impl Shared {
    pub(crate) fn new(seed: u64, faults: u32) -> Self {
        let env = Env::simulated(seed);
        let (store, journal) = (tenure::store::Memory::with_env(env.clone()), MemoryJournal::with_env(env.clone()));
        Self { world: World::new(seed, faults), store, journal, env }
    }

    pub(crate) async fn status(&self) -> SagaStatus {
        status(&self.journal).await
    }
}

async fn status(journal: &MemoryJournal) -> SagaStatus {
    let kept = journal.load("saga:order/42").await.unwrap().expect("the saga was begun");
    SagaStatus::read(&kept).unwrap().expect("the record is a saga")
}

/// A simulated process.
#[derive(Clone, Debug)]
pub(crate) struct Process {
    pub(crate) world: World,
    pub(crate) store: FaultyStore,
    pub(crate) client: Client,
    journal: Connection,
    death: Arc<Notify>,
}

/// The number of the write to the journal at which the process dies, and whether it dies before it.
pub(crate) type DeathAt = Option<(usize, bool)>;

impl Process {
    pub(crate) fn new(shared: &Shared, death_at: DeathAt) -> Self {
        let mut store = FaultyStore::new(shared.env.clone());
        store.memory = shared.store.clone();
        let (death, world) = (Arc::new(Notify::new()), shared.world.clone());
        let journal = Connection {
            to: shared.journal.clone(),
            world: world.clone(),
            death: death.clone(),
            death_at: Arc::new(std::sync::Mutex::new(death_at)),
        };
        Self { client: another(&store, &shared.env), world, store, journal, death }
    }

    pub(crate) fn saga(&self) -> Saga<Process> {
        let mut saga = Saga::builder("order").retry(|| [ms(100), ms(200), ms(400)]);
        saga = saga.retry_compensation(|| [ms(100); 20]);
        for (at, step) in STEPS.iter().enumerate() {
            saga = saga.step(
                *step,
                move |call| attempt(call, at),
                move |call| async move { attempt(call, at).await.map(drop) },
            );
        }
        saga.build(self.clone(), Arc::new(self.journal.clone())).unwrap()
    }

    /// The saga's record.
    pub(crate) async fn written(&self) -> SagaStatus {
        status(&self.journal.to).await
    }

    /// Ends the process.
    pub(crate) async fn die(&self) -> ! {
        self.death.notify_one();
        std::future::pending().await
    }

    /// Runs until the saga has ended, and returns true. Returns false if the process dies.
    pub(crate) async fn run(self) -> bool {
        let death = self.death.clone();
        tokio::select! {
            biased;
            () = death.notified() => {
                // A dead process sends nothing more, in particular not the release of its lock.
                self.store.fault(Fault::Hang);
                self.world.note(Entry::Died);
                false
            }
            () = self.work() => true,
        }
    }

    async fn work(&self) {
        let saga = self.saga();
        loop {
            let lock = self.client.lock("order-42").ttl(ms(1_000)).queue_ttl(ms(300)).build().unwrap();
            let Ok(guard) = lock.lock().await else {
                tokio::time::sleep(ms(500)).await;
                self.store.fault(Fault::None);
                continue;
            };
            self.world.note(Entry::Granted { fence: guard.fence() });
            let ended = match saga.run("42", &"a lamp", &guard).await {
                Ok(status) if status.state == SagaState::Stuck => saga.retry("42", &guard).await,
                ended => ended,
            };
            match ended {
                Ok(status) if status.is_settled() => return,
                Ok(_) => {}
                // Another process may have taken the saga over, or the journal does not answer for a while.
                Err(error) => assert!(error.is_lost() || error.is_transient(), "{error}"),
            }
            drop(guard);
            tokio::time::sleep(ms(500)).await;
            self.store.fault(Fault::None);
        }
    }
}

/// The connection to the journal. It loses and delays messages, and the process may die at any of them.
#[derive(Clone, Debug)]
struct Connection {
    to: MemoryJournal,
    world: World,
    death: Arc<Notify>,
    death_at: Arc<std::sync::Mutex<DeathAt>>,
}

impl Connection {
    async fn die(&self) -> ! {
        self.death.notify_one();
        std::future::pending().await
    }

    /// Whether the process dies at this write; if so, whether before it.
    fn dies(&self) -> Option<bool> {
        let mut death_at = self.death_at.lock().unwrap();
        match &mut *death_at {
            Some((0, before)) => Some(*before),
            Some((left, _)) => {
                *left -= 1;
                None
            }
            None => None,
        }
    }

    async fn deliver(&self, id: &str, expected: Option<u64>, value: &[u8], keep: Keep) -> Result<Written> {
        let written = self.to.write(id, expected, value, keep).await?;
        if let Written::Done(_) = written {
            let entry = Kept { id: id.to_owned(), version: 1, value: value.to_vec() };
            let fence = SagaStatus::read(&entry)?.expect("only sagas are written here").fence;
            self.world.note(Entry::Wrote { fence });
        }
        Ok(written)
    }
}

#[async_trait]
impl Journal for Connection {
    async fn load(&self, id: &str) -> Result<Option<Kept>> {
        tokio::time::sleep(ms(1)).await;
        self.to.load(id).await
    }

    async fn write(&self, id: &str, expected: Option<u64>, value: &[u8], keep: Keep) -> Result<Written> {
        tokio::time::sleep(ms(1)).await;
        match self.dies() {
            Some(true) => self.die().await,
            Some(false) => {
                self.deliver(id, expected, value, keep).await?;
                self.die().await
            }
            None => {}
        }
        match self.world.fault(30) {
            1 | 2 => Err(Error::new(ErrorKind::Unavailable, "the journal is not available")),
            3 | 4 => {
                self.deliver(id, expected, value, keep).await?;
                Err(Error::new(ErrorKind::NoReply, "the reply was lost"))
            }
            5 => self.die().await,
            6 => {
                self.deliver(id, expected, value, keep).await?;
                self.die().await
            }
            late @ 7..=9 => {
                // Until this write arrives, its sender may have tried again, lost its lock, or died.
                let (connection, id, value) = (self.clone(), id.to_owned(), value.to_vec());
                tokio::spawn(async move {
                    tokio::time::sleep(Duration::from_millis(700) * (late as u32 - 6)).await;
                    let _ = connection.deliver(&id, expected, &value, keep).await;
                });
                match late {
                    7 => Err(Error::new(ErrorKind::NoReply, "the request was delayed")),
                    _ => std::future::pending().await,
                }
            }
            _ => self.deliver(id, expected, value, keep).await,
        }
    }

    async fn forget(&self, id: &str, expected: u64) -> Result<bool> {
        self.to.forget(id, expected).await
    }

    async fn list(&self) -> Result<Vec<Kept>> {
        panic!("only unfinished sagas should be read")
    }

    async fn unsettled(&self) -> Result<Vec<Kept>> {
        self.to.unsettled().await
    }

    fn location(&self) -> String {
        self.to.location()
    }
}
