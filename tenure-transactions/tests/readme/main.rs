//! The jobs that the README and `docs/sagas.md` show. `recovery.rs` and `retries.rs` have their text.

#![allow(clippy::disallowed_methods, reason = "tests use the clock and the tasks of tokio")]
#![allow(dead_code, reason = "the tests call the work of a job without its schedule")]

mod recovery;
mod retries;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use tenure::Fence;
use tenure_transactions::journal::{Journal, Keep, MemoryJournal, open_journal};
use tenure_transactions::participant::{Branch, Participant, RedisParticipant, RedisWork, Vote};
use tenure_transactions::saga::{Call, Failure, SagaState};
use tenure_transactions::{Coordinator, Saga};

use self::recovery::recover;
use self::retries::retry_stuck;

#[test]
fn the_manual_shows_the_jobs_that_are_tested() {
    let public = |code: &str| code.replace("pub(crate) ", "");
    assert!(include_str!("../../README.md").contains(&public(include_str!("recovery.rs"))));
    assert!(include_str!("../../docs/sagas.md").contains(&public(include_str!("retries.rs"))));
}

#[derive(Default)]
struct Bank {
    is_away: AtomicBool,
    calls_for_closed_account: AtomicU32,
}

fn orders(bank: Arc<Bank>, journal: Arc<dyn Journal>) -> Saga<Arc<Bank>> {
    let refund = |call: Call<Arc<Bank>>| async move {
        if call.id() == "closed" {
            call.context().calls_for_closed_account.fetch_add(1, SeqCst);
            return Err(Failure::fatal("the account is closed"));
        }
        if call.context().is_away.load(SeqCst) { Err(Failure::transient("no answer")) } else { Ok(()) }
    };
    let ship = |_| async { Err::<(), _>(Failure::fatal("sold out")) };
    Saga::builder("order").step("ship", ship, refund).build(bank, journal).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_refund_is_retried_after_an_outage_but_not_after_a_fatal_failure() {
    let client = tenure::testing::builder().build().unwrap();
    let journal = Arc::new(MemoryJournal::new());
    let bank = Arc::new(Bank { is_away: true.into(), ..Bank::default() });
    let orders = orders(bank.clone(), journal.clone());
    for id in ["closed", "outage"] {
        let guard = client.lock(id).await.unwrap();
        assert_eq!(orders.run(id, &(), &guard).await.unwrap().state, SagaState::Stuck);
        guard.release().await.unwrap();
    }

    let run_job = async || retry_stuck("order", &client, &orders, &*journal).await.unwrap_err().to_string();
    assert!(run_job().await.contains("no answer"));
    bank.is_away.store(false, SeqCst);
    let failure = run_job().await;
    assert!(failure.contains("the account is closed") && !failure.contains("no answer"), "{failure}");
    assert_eq!(orders.status("outage").await.unwrap().unwrap().state, SagaState::Compensated);
    assert_eq!(bank.calls_for_closed_account.load(SeqCst), 1);
}

/// A tenant with its own journal, and with its own name for its participant on a shared Redis.
struct Tenant {
    journal: Arc<dyn Journal>,
    points: RedisParticipant,
    payments: Coordinator,
}

impl Tenant {
    async fn new(redis: &testkit::Redis, name: &str) -> Self {
        let url = testkit::patient(&redis.url());
        let journal = open_journal(&format!("{url}&prefix={name}")).await.unwrap();
        let points = RedisParticipant::connect(format!("{name}-points"), &url).await.unwrap();
        let payments = Coordinator::new(journal.clone()).await.unwrap().timeout(Duration::from_secs(60));
        Self { payments: payments.participant(points.clone()).unwrap(), journal, points }
    }

    async fn run_job(&self) -> Result<(), tenure::WorkError> {
        let client = tenure::open("memory:").await.unwrap();
        recover(&client, &orders(Arc::default(), self.journal.clone()), &self.payments).await
    }
}

fn branch() -> Branch {
    Branch { id: "7".repeat(32).parse().unwrap(), lock: "order-1".into(), fence: Fence::new(1) }
}

#[tokio::test]
async fn the_job_of_one_tenant_ignores_the_live_payment_of_another_on_a_shared_redis() {
    let redis = testkit::Redis::start_durable();
    let acme = Tenant::new(&redis, "acme").await;
    let globex = Tenant::new(&redis, "globex").await;
    assert_eq!(globex.points.prepare(&branch(), &Vec::from(RedisWork::new())).await.unwrap(), Vote::Prepared);
    acme.run_job().await.unwrap();
    globex.run_job().await.expect_err("its own journal has no record of this work");
}

#[tokio::test]
async fn the_job_fails_until_an_operator_has_looked_at_lost_work() {
    let redis = testkit::Redis::start_durable();
    let acme = Tenant::new(&redis, "acme").await;
    let Branch { id, lock, fence } = branch();
    let record = serde_json::json!({
        "kind": "two-phase", "format": 1, "id": id, "lock": lock, "fence": fence, "since": 1,
        "decision": "commit", "done": false, "participants": { "acme-points": acme.points.location() },
    });
    acme.journal.write(&id.to_string(), None, record.to_string().as_bytes(), Keep::UntilForgotten).await.unwrap();

    for run in ["that finds the loss", "after it"] {
        acme.run_job().await.expect_err(run);
    }
    assert!(acme.payments.recover_older(Duration::ZERO).await.unwrap().is_complete());
    acme.payments.remove(id).await.unwrap();
    acme.run_job().await.unwrap();
}
