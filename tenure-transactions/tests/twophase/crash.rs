//! A process is killed at a point of a transaction, and others recover.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tenure_transactions::coordinator::TransactionOutcome;
use testkit::child::Role;

use crate::arena::{Bank, BankClient, CENTS, SERVERS, Transfer};
use crate::point::{Act, Hook, is_decided};

#[derive(Debug, Serialize, Deserialize)]
struct Order {
    bank: Bank,
    point: String,
}

/// Kills the process at a point.
#[derive(Debug)]
struct KillAt {
    point: String,
}

impl KillAt {
    async fn reach(&self, point: String) {
        if point == self.point {
            let this = rustix::process::getpid();
            rustix::process::kill_process(this, rustix::process::Signal::KILL).unwrap();
            std::future::pending::<()>().await;
        }
    }
}

#[async_trait]
impl Hook for KillAt {
    async fn before(&self, call: &str) -> Act {
        self.reach(format!("before {call}")).await;
        Act::Continue
    }

    async fn after(&self, call: &str) {
        self.reach(format!("after {call}")).await;
    }

    fn delay(&self, _: BoxFuture<'static, ()>) {}
}

pub fn transfer(entry: &str) -> Transfer {
    Transfer { entry: entry.to_owned(), from: 0, to: 1, cents: 100 }
}

/// The process that is killed.
pub fn worker(order: &str) {
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
    let Order { bank, point } = serde_json::from_str(order).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client = BankClient::open(&bank, Some(Arc::new(KillAt { point }))).await;
        let guard = client.only_lock().lock().await.unwrap();
        let tx = client.put(client.coordinator.begin(&guard), &transfer("t1"));
        println!("{:?}", tx.commit().await.unwrap());
    });
}

/// Kills a process at a point. Then two others recover at the same time.
pub fn at(point: &str) {
    let bank = SERVERS.bank(&format!("crash-{}", point.replace(' ', "-")), 2);
    let order = serde_json::to_string(&Order { bank: bank.clone(), point: point.to_owned() }).unwrap();
    let mut worker = Role::new("worker").arg(order).start();
    let signal = std::os::unix::process::ExitStatusExt::signal(&worker.wait());
    assert_eq!(signal, Some(9), "the process was not killed {point}: {:?}", worker.hear(""));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let (one, other) = tokio::join!(BankClient::open(&bank, None), BankClient::open(&bank, None));
        // The fence protects the bank, so there is no need to wait until the lock expires.
        one.client.break_lock(&format!("{}/bank", bank.name)).await.unwrap();
        let guard = one.only_lock().lock().await.unwrap();
        // The other client recovers at the same time, without a lock of its own.
        let beside = other.coordinator.clone();
        let beside = async { beside.recover(&guard).await };
        let (first, second) = tokio::join!(one.coordinator.recover(&guard), beside);
        let (first, second) = (first.unwrap(), second.unwrap());
        assert!(first.is_complete() && second.is_complete(), "{first:?} {second:?}");
        let expected: &[&str] = if is_decided(point) { &["t1"] } else { &[] };
        settled(&one, expected, point).await;
        // The next transaction works, and then the participants forget the first one.
        let tx = one.put(one.coordinator.begin(&guard), &transfer("t2")).commit().await.unwrap();
        assert!(matches!(&tx, TransactionOutcome::Committed { pending, .. } if pending.is_empty()), "{tx:?}");
        let expected: Vec<&str> = expected.iter().copied().chain(["t2"]).collect();
        settled(&one, &expected, point).await;
        let rows = format!("SELECT count(*) FROM tenure_share WHERE lock = '{}/bank'", bank.name);
        assert_eq!(
            SERVERS.postgres.psql(&rows).trim(),
            "1",
            "{point}: the participant keeps more than the last transaction"
        );
        let fields = SERVERS.redis.command(&["HLEN", &format!("tenure:share:redis:{}/bank", bank.name)]);
        assert_eq!(fields.trim(), ":4", "{point}: the participant keeps more than the last transaction");
    });
}

/// Checks that exactly the expected transfers have happened, and that nothing is left.
pub async fn settled(client: &BankClient, expected: &[&str], point: &str) {
    let (balances, ledgers) = SERVERS.read(&client.bank);
    assert_eq!(
        balances.values().sum::<i64>(),
        i64::from(client.bank.accounts) * CENTS,
        "{point}: the sum of all balances changed: {ledgers:?}"
    );
    for ledger in ledgers {
        assert_eq!(ledger.iter().map(String::as_str).collect::<Vec<_>>(), expected, "{point}");
    }
    assert_eq!(client.remains().await, Vec::<String>::new(), "{point}");
    assert_eq!(client.unfinished().await, Vec::<String>::new(), "{point}");
}
