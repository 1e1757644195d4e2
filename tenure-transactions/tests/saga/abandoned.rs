//! `resume_abandoned` finishes the sagas of dead processes, and touches no others.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure::{Client, ErrorKind, Fallback, Guard, Result};
use tenure_transactions::journal::{Entry, Journal, Keep, MemoryJournal};
use tenure_transactions::saga::{Call, Failure, Saga, SagaState, SagaStatus};
use tokio::time::{Instant, sleep, timeout};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::common::{Fault, FaultyStore, ms, two_clients};

const HOUR: Duration = Duration::from_secs(3600);

/// Takes an hour, and then does what the saga's id says.
async fn act(call: Call<()>) -> Result<(), Failure> {
    sleep(HOUR).await;
    match call.id() {
        "panics" => panic!("a bug in a step"),
        "refunded" | "stuck" => Err(Failure::fatal("sold out")),
        _ => Ok(()),
    }
}

async fn undo(call: Call<()>) -> Result<(), Failure> {
    if call.id() == "stuck" { Err(Failure::fatal("no account")) } else { Ok(()) }
}

struct Scene {
    client: Client,
    other: Client,
    store: FaultyStore,
    journal: Arc<MemoryJournal>,
}

impl Scene {
    fn new() -> Self {
        let (client, other, store) = two_clients();
        Self { client, other, store, journal: Arc::new(MemoryJournal::new()) }
    }

    fn define(&self, name: &str, version: u32) -> Saga<()> {
        Saga::builder(name).version(version).step("act", act, undo).build((), self.journal.clone()).unwrap()
    }

    fn saga(&self) -> Saga<()> {
        self.define("order", 1)
    }

    async fn abandon(&self, saga: &Saga<()>, id: &str, lock: &str) {
        let guard = self.other.lock(lock).await.unwrap();
        begin(saga, id, &guard).await;
        guard.release().await.unwrap();
    }

    async fn resume(&self, saga: &Saga<()>) -> Vec<String> {
        summary(saga.resume_abandoned(|status| Some(self.client.lock(&*status.lock).ttl(HOUR))).await)
    }

    async fn records(&self) -> Vec<Entry> {
        self.journal.list().await.unwrap()
    }
}

async fn begin(saga: &Saga<()>, id: &str, guard: &Guard) {
    timeout(ms(1), saga.run(id, &(), guard)).await.unwrap_err();
}

fn summary(results: Result<Vec<(String, Result<SagaStatus>)>>) -> Vec<String> {
    let describe = |(id, result): (String, Result<SagaStatus>)| match result {
        Ok(status) => format!("{id}: {}", status.state),
        Err(error) => format!("{id}: {:?}", error.kind()),
    };
    results.unwrap().into_iter().map(describe).collect()
}

#[tokio::test(start_paused = true)]
async fn a_saga_that_fails_does_not_stop_the_others() {
    for common_lock in [None, Some("customer")] {
        let scene = Scene::new();
        scene.abandon(&scene.define("order", 2), "other-version", common_lock.unwrap_or("other")).await;
        for id in ["panics", "refunded", "shipped", "stuck"] {
            scene.abandon(&scene.saga(), id, common_lock.unwrap_or(id)).await;
        }
        scene.journal.write("saga:order/torn", None, b"{", Keep::UntilForgotten).await.unwrap();

        let expected = [
            "other-version: Mismatch",
            "panics: Invalid",
            "refunded: compensated",
            "shipped: completed",
            "stuck: stuck",
            "torn: Corrupt",
        ];
        assert_eq!(scene.resume(&scene.saga()).await, expected);
        assert!(scene.other.list().await.unwrap().iter().all(|lock| !lock.is_locked()));
    }
}

#[tokio::test(start_paused = true)]
async fn live_foreign_and_stuck_sagas_are_left_alone() {
    let scene = Scene::new();
    let saga = scene.saga();
    scene.abandon(&saga, "stuck", "stuck").await;
    assert_eq!(scene.resume(&saga).await, ["stuck: stuck"]);
    scene.abandon(&saga, "foreign", "foreign").await;
    scene.abandon(&scene.define("orders", 1), "other-name", "other-name").await;
    let here = scene.client.lock("here").await.unwrap();
    let there = scene.other.lock("there").await.unwrap();
    begin(&saga, "here", &here).await;
    begin(&scene.define("order", 2), "there", &there).await;
    let before = scene.records().await;

    let resumed = saga.resume_abandoned(|status| (status.id != "foreign").then(|| scene.client.lock(&*status.lock)));
    assert_eq!(summary(timeout(ms(100), resumed).await.expect("it does not wait")), [""; 0]);
    assert_eq!(scene.records().await, before);
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_could_be_granted_beside_a_live_saga_is_refused() {
    let scene = Scene::new();
    let client = &scene.client;
    scene.abandon(&scene.saga(), "1", "a").await;
    let before = scene.records().await;

    for (lock, kind) in [
        (client.read("a"), ErrorKind::Invalid),
        (client.semaphore("a", 2), ErrorKind::Invalid),
        (client.owner("shop").lock("a"), ErrorKind::Invalid),
        (client.lock("a").reentrant(2), ErrorKind::Invalid),
        (client.lock("b"), ErrorKind::Mismatch),
    ] {
        let resumed = scene.saga().resume_abandoned(|_| Some(lock.clone())).await;
        assert_eq!(summary(resumed), [format!("1: {kind:?}")]);
    }
    assert_eq!(scene.records().await, before);
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_the_store_is_returned_and_asks_no_fallback_handler() {
    static ASKED: AtomicU32 = AtomicU32::new(0);
    let scene = Scene::new();
    scene.abandon(&scene.saga(), "1", "a").await;
    let lock = scene.client.lock("a").fallback(|name, _| async move {
        ASKED.fetch_add(1, SeqCst);
        Ok(Fallback::Lock(tenure::open("memory:").await?.lock(name).build()?))
    });

    scene.store.fault(Fault::Refuse);
    assert_eq!(summary(scene.saga().resume_abandoned(|_| Some(lock.clone())).await), ["1: Unavailable"]);
    assert_eq!(ASKED.load(SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn eight_sagas_run_at_once_however_long_they_take() {
    for (count, hours) in [(8, 1), (9, 2), (16, 2)] {
        let scene = Scene::new();
        for id in (0..count).map(|id: usize| id.to_string()) {
            scene.abandon(&scene.saga(), &id, &id).await;
        }

        let start = Instant::now();
        let resumed = scene.resume(&scene.saga()).await;
        assert_eq!(resumed.iter().filter(|line| line.ends_with("completed")).count(), count);
        assert_eq!(start.elapsed().as_secs() / HOUR.as_secs(), hours);
    }
}

#[tokio::test(start_paused = true)]
async fn a_saga_that_became_stuck_after_the_listing_is_left_alone() {
    let scene = Scene::new();
    let saga = scene.saga();
    // These delay the turn of the live saga until it is stuck.
    for id in (0..8).map(|id: usize| id.to_string()) {
        scene.abandon(&saga, &id, &id).await;
    }

    let live = scene.other.lock("stuck").ttl(HOUR).run(async |guard| saga.run("stuck", &(), &guard).await);
    let (ended, resumed) = tokio::join!(live, async {
        sleep(HOUR / 2).await;
        scene.resume(&saga).await
    });
    assert_eq!(ended.unwrap().state, SagaState::Stuck);
    assert_eq!(resumed.len(), 8, "{resumed:?}");
}

/// Collects the warnings of all tests. A subscriber of one thread can miss a line that another thread logs first.
#[derive(Clone, Default)]
struct Warnings(Arc<Mutex<Vec<String>>>);

impl<S: tracing::Subscriber> Layer<S> for Warnings {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        self.0.lock().unwrap().push(format!("{event:?}"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_saga_that_cannot_be_continued_is_logged() {
    let warnings = Warnings::default();
    let subscriber = tracing_subscriber::registry().with(warnings.clone()).with(LevelFilter::WARN);
    tracing::subscriber::set_global_default(subscriber).unwrap();
    let count = |text| warnings.0.lock().unwrap().iter().filter(|line| line.contains(text)).count();
    let scene = Scene::new();
    scene.abandon(&scene.define("logged", 1), "1", "a").await;
    scene.journal.write("saga:logged/torn", None, b"{", Keep::UntilForgotten).await.unwrap();
    let deployed = scene.define("logged", 2);

    assert_eq!(scene.resume(&deployed).await, ["1: Mismatch", "torn: Corrupt"]);
    assert_eq!((count("logged/1"), count("logged/torn")), (1, 1));

    let guard = scene.client.lock("a").await.unwrap();
    assert_eq!(summary(deployed.resume_all(&guard).await), ["1: Mismatch", "torn: Corrupt"]);
    assert_eq!(count("logged/1"), 2);
}
