//! A shop with two tenants and one lock for each order, on Postgres or behind PgBouncer in transaction mode.
//! Wherever you kill it, a job finishes each order as paid and shipped, or as refunded. An order that is killed
//! before its first write to the journal has not started, and nothing is charged.
//!
//! ```text
//! tenant_shop URL migrate               creates the schemas and tables
//! tenant_shop URL order acme 1 lamp     a saga. A `unicorn` is sold out, and a `piano` leaves time to kill the process
//! tenant_shop URL redeem acme welcome   a two-phase transaction
//! tenant_shop URL recover               runs the jobs until Ctrl-C. A service starts them in each of its processes
//! ```

#![allow(clippy::disallowed_methods, reason = "a program uses the clock and the tasks of tokio")]

use std::sync::Arc;
use std::time::Duration;

use tenure::{Client, Started, WorkError};
use tenure_transactions::coordinator::{Coordinator, TransactionOutcome};
use tenure_transactions::journal::{Journal, PostgresJournal, open_journal};
use tenure_transactions::participant::{PostgresParticipant, SqlWork, Statement};
use tenure_transactions::saga::{Call, Failure, Saga, SagaState};
use tokio_postgres::types::Type;

pub(crate) const TENANTS: [&str; 2] = ["acme", "globex"];

/// Stands for the payment provider and the carrier of one tenant.
struct Services {
    url: String,
    schema: &'static str,
}

impl Services {
    /// Does nothing if the key is known: the request is a repetition, or arrives after its compensation.
    async fn apply(&self, table: &str, key: String, state: &str) -> Result<(), Failure> {
        self.insert(table, key, state, "NOTHING").await
    }

    /// Also stores the key of an action that has not arrived, because it may still be in flight.
    async fn undo(&self, table: &str, key: String, state: &str) -> Result<(), Failure> {
        self.insert(table, key, state, "UPDATE SET state = $2").await
    }

    async fn insert(&self, table: &str, key: String, state: &str, on_conflict: &str) -> Result<(), Failure> {
        let sql = format!("INSERT INTO {}.{table} VALUES ($1, $2) ON CONFLICT (key) DO {on_conflict}", self.schema);
        let request = async {
            // `query_typed` needs no prepared statement, which a pooler may lose.
            connect(&self.url).await?.query_typed(&sql, &[(&key, Type::TEXT), (&state, Type::TEXT)]).await
        };
        // A saga has no timeout, so each request needs its own.
        tokio::time::timeout(Duration::from_secs(60), request).await??;
        Ok(())
    }
}

async fn charge(call: Call<Services>) -> Result<(), Failure> {
    call.context().apply("payments", call.key(), "paid").await
}

async fn refund(call: Call<Services>) -> Result<(), Failure> {
    call.context().undo("payments", call.action_key(), "refunded").await
}

async fn ship(call: Call<Services>) -> Result<(), Failure> {
    match call.input::<String>()?.as_str() {
        "unicorn" => return Err(Failure::fatal("sold out")),
        "piano" => tokio::time::sleep(Duration::from_secs(5)).await,
        _ => {}
    }
    call.context().apply("parcels", call.key(), "shipped").await
}

async fn recall(call: Call<Services>) -> Result<(), Failure> {
    call.context().undo("parcels", call.action_key(), "recalled").await
}

/// The shop of one tenant. Tenants share the store of the locks, so the names of locks and jobs contain the tenant.
#[derive(Clone)]
pub(crate) struct Shop {
    tenant: &'static str,
    client: Client,
    orders: Saga<Services>,
    coordinator: Coordinator,
}

impl Shop {
    pub(crate) async fn open(
        url: &str,
        tenant: &'static str,
        client: Client,
        journal: Arc<dyn Journal>,
    ) -> tenure::Result<Self> {
        // The name is part of each idempotency key, so the tenants' keys differ even for equal order ids.
        let orders = Saga::builder(format!("{tenant}-order"))
            .step("charge", charge, refund)
            .step("ship", ship, recall)
            .build(Services { url: url.to_owned(), schema: tenant }, journal.clone())?;

        // The schema of the gift cards stands for a second database.
        let wallet = PostgresParticipant::connect("wallet", &in_schema(url, tenant)).await?;
        let gifts = PostgresParticipant::connect("gifts", &in_schema(url, &format!("{tenant}_gifts"))).await?;
        let coordinator = Coordinator::new(journal).await?.participant(wallet)?.participant(gifts)?;
        Ok(Self { tenant, client, orders, coordinator })
    }

    /// After an error, the order may still go through. Repeat it only with the same id.
    pub(crate) async fn order(&self, id: &str, item: &str) -> tenure::Result<String> {
        let guard = self.client.lock(format!("{}/order-{id}", self.tenant)).await?;
        let status = self.orders.run(id, &item, &guard).await?;
        Ok(match status.state {
            SagaState::Completed => "paid and shipped".to_owned(),
            SagaState::Compensated => format!("refunded: {status}"),
            _ => format!("not refunded yet: {status}"),
        })
    }

    /// Moves the value of a gift card into the wallet.
    pub(crate) async fn redeem(&self, card: &str) -> tenure::Result<String> {
        let guard = self.client.lock(format!("{}/card-{card}", self.tenant)).await?;
        if !self.coordinator.recover(&guard).await?.is_complete() {
            return Ok("not started: an earlier attempt is not settled yet".to_owned());
        }

        let debit = SqlWork::new()
            .reserve(Statement::new("UPDATE cards SET used = true WHERE code = $1 AND NOT used").param(card).rows(1))
            .rollback(Statement::new("UPDATE cards SET used = false WHERE code = $1").param(card));
        let credit = SqlWork::new().commit(Statement::new("INSERT INTO wallet VALUES ($1, 1000)").param(card));
        Ok(match self.coordinator.begin(&guard).work("gifts", debit).work("wallet", credit).commit().await? {
            TransactionOutcome::Committed { .. } => "redeemed".to_owned(),
            TransactionOutcome::RolledBack { reason, .. } => format!("not redeemed: {reason}"),
            TransactionOutcome::Unknown { id, .. } => format!("outcome unknown: the job settles transaction {id}"),
        })
    }

    pub(crate) fn start_recovery(self) -> tenure::Result<Started> {
        let job = self.client.job(format!("{}-recovery", self.tenant)).every(Duration::from_secs(10));
        job.start(async move |_| self.recover().await)
    }

    /// Finishes what dead processes have left. An error goes into the job's history, and raises its alert.
    /// A stuck saga fails at most one run, and is not retried. `docs/sagas.md` has a job for that.
    pub(crate) async fn recover(&self) -> Result<(), WorkError> {
        let (sagas, transactions) = tokio::join!(
            self.orders.resume_abandoned(|status| Some(self.client.lock(status.lock.as_str()))),
            self.coordinator.recover_older(Duration::from_secs(60)),
        );

        for (_, result) in sagas? {
            let status = result?;
            if !status.is_settled() {
                return Err(status.to_string().into());
            }
            println!("{status}");
        }
        let transactions = transactions?;
        if !transactions.is_complete() || !transactions.heuristics.is_empty() {
            return Err("a transaction is not settled, or has lost its work: run `tenure tx recover`".into());
        }
        Ok(())
    }
}

/// `pgbouncer=true` also works without a pooler.
pub(crate) fn in_schema(url: &str, schema: &str) -> String {
    let separator = if url.contains('?') { '&' } else { '?' };
    format!("{url}{separator}pgbouncer=true&schema={schema}")
}

async fn connect(url: &str) -> Result<tokio_postgres::Client, tokio_postgres::Error> {
    let (database, connection) = tokio_postgres::connect(url, tokio_postgres::NoTls).await?;
    tokio::spawn(connection);
    Ok(database)
}

pub(crate) async fn migrate(url: &str) -> Result<(), WorkError> {
    tenure::store::Postgres::migrate(&in_schema(url, "public")).await?;
    for tenant in TENANTS {
        let gifts = format!("{tenant}_gifts");
        let tables = format!(
            "CREATE SCHEMA IF NOT EXISTS {tenant};
             CREATE TABLE IF NOT EXISTS {tenant}.payments (key text PRIMARY KEY, state text);
             CREATE TABLE IF NOT EXISTS {tenant}.parcels (key text PRIMARY KEY, state text);
             CREATE TABLE IF NOT EXISTS {tenant}.wallet (card text, cents bigint);
             CREATE SCHEMA IF NOT EXISTS {gifts};
             CREATE TABLE IF NOT EXISTS {gifts}.cards AS SELECT 'welcome' AS code, false AS used"
        );
        connect(url).await?.batch_execute(&tables).await?;

        PostgresJournal::connect(&in_schema(url, tenant)).await?.migrate().await?;
        PostgresParticipant::connect("wallet", &in_schema(url, tenant)).await?.migrate().await?;
        PostgresParticipant::connect("gifts", &in_schema(url, &gifts)).await?.migrate().await?;
    }
    Ok(())
}

#[allow(dead_code, reason = "the tests include this file for its shop")]
#[tokio::main]
async fn main() -> Result<(), WorkError> {
    const USAGE: &str = "usage: tenant_shop URL (migrate | order TENANT ID ITEM | redeem TENANT CARD | recover)";
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let (url, command) = args.split_first().ok_or(USAGE)?;
    if command == ["migrate"] {
        return migrate(url).await;
    }

    let client = tenure::open(&in_schema(url, "public")).await?;
    let shop_of = async |name: &str| -> Result<Shop, WorkError> {
        let tenant = TENANTS.into_iter().find(|tenant| *tenant == name).ok_or("the tenants are acme and globex")?;
        let journal = open_journal(&in_schema(url, tenant)).await?;
        Ok(Shop::open(url, tenant, client.clone(), journal).await?)
    };

    match command {
        ["order", tenant, id, item] => println!("{}", shop_of(tenant).await?.order(id, item).await?),
        ["redeem", tenant, card] => println!("{}", shop_of(tenant).await?.redeem(card).await?),
        ["recover"] => {
            let acme = shop_of("acme").await?.start_recovery()?;
            let globex = shop_of("globex").await?.start_recovery()?;
            tokio::select! {
                _ = tokio::signal::ctrl_c() => {}
                ended = acme.wait() => ended?,
                ended = globex.wait() => ended?,
            }
        }
        _ => return Err(USAGE.into()),
    }
    client.close().await;
    Ok(())
}
