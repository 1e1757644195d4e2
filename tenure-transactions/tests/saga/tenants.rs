//! The shop of `examples/tenant_shop.rs` behind PgBouncer. One process has an order before and after each write to the
//! journal, and so after and before each step. Then it is killed.
//!
//! Tier: ci, weight 4.

#[path = "../../examples/tenant_shop.rs"]
mod example;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tenure::{Client, Result};
use tenure_transactions::journal::{Entry, Journal, Keep, Written, open_journal};
use testkit::child::{self, Role};
use testkit::{PgBouncer, Postgres, eventually};
use tokio::sync::Notify;

use self::example::{Shop, TENANTS, in_schema};

/// The item of each tenant, and how often its saga writes to the journal. The tenants use the same ids.
const ORDERS: [(&str, &str, u64); 2] = [("acme", "lamp", 3), ("globex", "unicorn", 5)];

/// An order's id names the write at which it stops. Before the first write, there is no order yet.
fn ids(writes: u64) -> impl Iterator<Item = String> {
    (1..=writes).flat_map(|write| [format!("before{write}"), format!("after{write}")]).skip(1)
}

#[derive(Debug)]
struct Stopping {
    journal: Arc<dyn Journal>,
    stopped: Notify,
}

impl Stopping {
    async fn stop_at(&self, id: &str, point: String) {
        if id.ends_with(&point) {
            self.stopped.notify_one();
            std::future::pending().await
        }
    }
}

#[async_trait]
impl Journal for Stopping {
    async fn load(&self, id: &str) -> Result<Option<Entry>> {
        self.journal.load(id).await
    }

    async fn write(&self, id: &str, expected: Option<u64>, value: &[u8], keep: Keep) -> Result<Written> {
        let write = expected.unwrap_or(0) + 1;
        self.stop_at(id, format!("before{write}")).await;
        let written = self.journal.write(id, expected, value, keep).await?;
        self.stop_at(id, format!("after{write}")).await;
        Ok(written)
    }

    async fn forget(&self, id: &str, expected: u64) -> Result<bool> {
        self.journal.forget(id, expected).await
    }

    async fn list(&self) -> Result<Vec<Entry>> {
        self.journal.list().await
    }

    async fn unsettled(&self) -> Result<Vec<Entry>> {
        self.journal.unsettled().await
    }

    async fn require_durable(&self) -> Result<()> {
        self.journal.require_durable().await
    }

    fn location(&self) -> String {
        self.journal.location()
    }
}

async fn patient_client(url: &str) -> Client {
    let store = tenure::open(&in_schema(url, "public")).await.unwrap().store().clone();
    Client::builder(store).ttl(Duration::from_secs(600)).op_timeout(Duration::from_secs(60)).build().unwrap()
}

#[tokio::test]
#[ignore = "child"]
async fn doomed_shop() {
    let Some((_, args)) = child::role() else { return };
    let url = &args[0];
    let client = patient_client(url).await;

    for (tenant, item, writes) in ORDERS {
        let journal = open_journal(&in_schema(url, tenant)).await.unwrap();
        let journal = Arc::new(Stopping { journal, stopped: Notify::new() });
        let shop = Shop::open(url, tenant, client.clone(), journal.clone()).await.unwrap();
        for id in ids(writes) {
            let mut order = Box::pin(shop.order(&id, item));
            tokio::select! {
                ended = &mut order => panic!("{id} has not stopped: {ended:?}"),
                () = journal.stopped.notified() => println!("stopped at {id}"),
            }
            // The order keeps its lock, and never times out.
            std::mem::forget(order);
        }
    }
    child::wait_for_parent();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_ships_or_refunds_each_order_of_a_killed_shop() {
    let server = Postgres::start();
    let pooler = PgBouncer::start(&server);
    let url = testkit::patient(&pooler.url());
    example::migrate(&url).await.unwrap();
    let client = patient_client(&url).await;
    let mut doomed = Role::new("shop").arg(&url).in_test("tenants::doomed_shop").start();
    for id in ORDERS.into_iter().flat_map(|(_, _, writes)| ids(writes)) {
        assert_eq!(doomed.hear("stopped at "), Some(id));
    }

    let mut shops = Vec::new();
    for tenant in TENANTS {
        let journal = open_journal(&in_schema(&url, tenant)).await.unwrap();
        let shop = Shop::open(&url, tenant, client.clone(), journal.clone()).await.unwrap();
        let live = journal.unsettled().await.unwrap();
        shop.recover().await.unwrap();
        assert!(!live.is_empty() && journal.unsettled().await.unwrap() == live, "a live saga was taken over");

        assert_eq!(shop.redeem("welcome").await.unwrap(), "redeemed");
        assert!(shop.redeem("welcome").await.unwrap().starts_with("not redeemed"));
        assert_eq!(server.psql(&format!("SELECT sum(cents) FROM {tenant}.wallet")), "1000");
        shops.push((shop, journal));
    }

    drop(doomed);
    // This only saves the wait for the ttl.
    for lock in client.list().await.unwrap() {
        client.break_lock(lock.name.as_str()).await.unwrap();
    }
    for (shop, journal) in shops {
        let job = shop.start_recovery().unwrap();
        let is_finished = || tokio::runtime::Handle::current().block_on(journal.unsettled()).unwrap().is_empty();
        tokio::task::block_in_place(|| eventually("the job finishes all orders", is_finished));
        job.stop().await.unwrap();
    }

    for (table, states) in [
        ("acme.payments", "paid|5"),
        ("acme.parcels", "shipped|5"),
        ("globex.payments", "refunded|9"),
        ("globex.parcels", "recalled|9"),
    ] {
        assert_eq!(server.psql(&format!("SELECT state, count(*) FROM {table} GROUP BY state")), states, "{table}");
    }
}
