//! Two tenants with equal tables in different schemas, one lock for each order, and a journal with outages.
//!
//! The tenants share the journal, and each recovers all that it finds there. Every outcome that a commit or a recovery
//! reports is compared with the data at once. An order has a counter in Redis and one in its tenant's schema.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use tenure::{Error, ErrorKind, Result};
use tenure_transactions::coordinator::{Coordinator, TransactionOutcome};
use tenure_transactions::journal::{Entry, Journal, Keep, PostgresJournal, Written};
use tenure_transactions::participant::{PostgresParticipant, RedisOp, RedisParticipant, RedisWork, SqlWork, Statement};

use super::{Size, TTL, Teller, insist};
use crate::arena::{Bank, PATIENCE, Servers};

const TENANTS: [&str; 2] = ["north", "south"];
/// The prepare adds this to the counters of an order, and the rollback subtracts it.
const RESERVED: i64 = 1;
/// The commit adds this.
const PAID: i64 = 10;

/// The tenants share the tables of tenure, so a step in the wrong schema succeeds.
pub fn create(servers: &Servers) {
    let tables = [PostgresJournal::MIGRATION, PostgresParticipant::MIGRATION].concat();
    servers.postgres.psql(&format!("CREATE SCHEMA shop; SET search_path = shop; {tables}"));
    for tenant in TENANTS {
        servers.postgres.psql(&format!(
            "CREATE SCHEMA {tenant}; CREATE TABLE {tenant}.booking (id text, n int); CREATE INDEX ON {tenant}.booking (id)"
        ));
    }
}

/// A journal that may go down at any write but the first of a record, before or after it has stored the value.
#[derive(Debug)]
struct Flaky {
    inner: PostgresJournal,
    faults: Option<Size>,
    is_down: AtomicBool,
}

impl Flaky {
    fn may_go_down(&self) -> bool {
        // Outages cost no time, so there are more of them than of other faults.
        let goes_down = self.faults.is_some_and(|size| (0..3).any(|_| size.has_fault()));
        self.is_down.fetch_or(goes_down, Ordering::Relaxed);
        goes_down
    }

    fn reach(&self) -> Result<&PostgresJournal> {
        if self.is_down.load(Ordering::Relaxed) {
            // This kind is not retried, so the coordinator need not wait for its timeout.
            return Err(Error::new(ErrorKind::Denied, "the journal is down"));
        }
        Ok(&self.inner)
    }
}

#[async_trait]
impl Journal for Flaky {
    async fn write(&self, id: &str, expected: Option<u64>, value: &[u8], keep: Keep) -> Result<Written> {
        if expected.is_some() {
            self.may_go_down();
        }
        let written = self.reach()?.write(id, expected, value, keep).await;
        if expected.is_some() && self.may_go_down() {
            return Err(Error::new(ErrorKind::NoReply, "the journal went down"));
        }
        written
    }

    async fn load(&self, id: &str) -> Result<Option<Entry>> {
        self.reach()?.load(id).await
    }

    async fn forget(&self, id: &str, expected: u64) -> Result<bool> {
        self.reach()?.forget(id, expected).await
    }

    async fn list(&self) -> Result<Vec<Entry>> {
        self.reach()?.list().await
    }

    async fn unsettled(&self) -> Result<Vec<Entry>> {
        self.reach()?.unsettled().await
    }

    async fn require_durable(&self) -> Result<()> {
        self.inner.require_durable().await
    }

    fn location(&self) -> String {
        self.inner.location()
    }
}

struct Shop {
    journal: Arc<Flaky>,
    /// One for each tenant.
    coordinators: Vec<Coordinator>,
    redis: redis::aio::MultiplexedConnection,
    postgres: tokio_postgres::Client,
}

impl Shop {
    async fn open(bank: &Bank, faults: Option<Size>) -> Self {
        let inner = PostgresJournal::connect(&format!("{}&schema=shop", bank.postgres)).await.unwrap();
        let journal = Arc::new(Flaky { inner, faults, is_down: AtomicBool::new(false) });
        let points = RedisParticipant::connect("points", &testkit::patient(&bank.redis)).await.unwrap();

        let mut coordinators = Vec::new();
        for tenant in TENANTS {
            let url = format!("{}&search_path={tenant},shop", bank.postgres);
            let orders = PostgresParticipant::connect("orders", &url).await.unwrap();
            let coordinator = Coordinator::new(journal.clone()).await.unwrap().timeout(PATIENCE);
            coordinators.push(coordinator.participant(orders).unwrap().participant(points.clone()).unwrap());
        }

        let (postgres, connection) = tokio_postgres::connect(&bank.postgres, tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        Self { journal, coordinators, redis: super::redis::connection(bank).await, postgres }
    }

    /// Each participant that is not pending must hold what the outcome says.
    async fn witness(&self, outcome: &TransactionOutcome) {
        let (expected, pending, heuristics) = match outcome {
            TransactionOutcome::Committed { pending, heuristics, .. } => (RESERVED + PAID, pending, heuristics),
            TransactionOutcome::RolledBack { pending, heuristics, .. } => (0, pending, heuristics),
            TransactionOutcome::Unknown { .. } => return,
        };
        assert!(heuristics.is_empty(), "{outcome:?}");
        let has_confirmed = |participant| pending.iter().all(|(name, _)| name != participant);
        let id = outcome.id().to_string();

        if has_confirmed("points") {
            let found: Option<i64> = redis::cmd("GET").arg(&id).query_async(&mut self.redis.clone()).await.unwrap();
            assert_eq!(found.unwrap_or(0), expected, "Redis contradicts {outcome:?}");
        }
        if has_confirmed("orders") {
            let sums =
                TENANTS.map(|tenant| format!("(SELECT coalesce(sum(n), 0) FROM {tenant}.booking WHERE id = $1)"));
            let row = self.postgres.query_one(&format!("SELECT {}", sums.join(", ")), &[&id]).await.unwrap();
            let mut found: [i64; 2] = [row.get(0), row.get(1)];
            found.sort_unstable();
            assert_eq!(found, [0, expected], "Postgres contradicts {outcome:?}");
        }
    }

    async fn recover(&self, age: Duration) {
        for coordinator in &self.coordinators {
            let recovered = coordinator.recover_older(age).await;
            self.journal.is_down.store(false, Ordering::Relaxed);
            for outcome in recovered.iter().flat_map(|recovered| &recovered.outcomes) {
                self.witness(outcome).await;
            }
        }
    }
}

pub async fn work(bank: &Bank, teller: &mut Teller) {
    let shop = Shop::open(bank, Some(teller.size)).await;
    let client = teller.client().await;
    loop {
        let orders = teller.next();
        if orders.is_empty() {
            return;
        }
        for order in orders {
            let lock = client.lock(format!("order/{}", order.entry)).build().unwrap();
            let guard = insist(async || lock.lock().await).await;
            let tx = shop.coordinators[order.to as usize % TENANTS.len()].begin(&guard);
            let id = tx.id().to_string();
            let add = |by| RedisOp::Add { key: id.clone(), by };
            let book = |n: i64| Statement::new("INSERT INTO booking VALUES ($1, $2)").param(&*id).param(n);
            let points = RedisWork::new().reserve(add(RESERVED)).commit(add(PAID)).rollback(add(-RESERVED));
            let booking = SqlWork::new().reserve(book(RESERVED)).commit(book(PAID)).rollback(book(-RESERVED));

            teller.plan(&order, &id);
            teller.disturb();
            teller.size.pause();
            let outcome = tx.work("points", points).work("orders", booking).commit().await.unwrap();
            shop.journal.is_down.store(false, Ordering::Relaxed);

            let what = match outcome {
                TransactionOutcome::Committed { .. } => "committed",
                TransactionOutcome::RolledBack { .. } => "rolled-back",
                TransactionOutcome::Unknown { .. } => "unknown",
            };
            teller.note(&order, what);
            shop.witness(&outcome).await;
        }
        shop.recover(TTL).await;
    }
}

/// Recovers the rest, and compares each order's final outcome with the data and the log. Returns a summary.
pub async fn finish(bank: &Bank, logged: impl Iterator<Item = &super::Logged>) -> String {
    let shop = Shop::open(bank, None).await;
    shop.recover(Duration::ZERO).await;
    assert_eq!(shop.journal.unsettled().await.unwrap(), []);

    let mut committed = 0;
    let mut unknown = 0;
    for order in logged {
        let id = order.id.parse().unwrap();
        let outcome = match shop.coordinators[0].resolve(id).await {
            Err(reason) if reason.kind() == ErrorKind::Missing => {
                TransactionOutcome::RolledBack { id, reason, pending: Vec::new(), heuristics: [].into() }
            }
            outcome => outcome.unwrap(),
        };
        shop.witness(&outcome).await;
        if let Some(end) = &order.end {
            assert_eq!(end == "committed", outcome.is_committed(), "{order:?} ended as {outcome:?}");
        }
        committed += u64::from(outcome.is_committed());
        unknown += u64::from(order.was_unknown);
    }
    assert!(committed > 0, "no order was committed");
    format!("{committed} committed, {unknown} unknown at first")
}
