//! Jobs and leaders verify their lock in a transaction.

use std::future::pending;

use tenure::internals::job::{Requested, request_stop};
use tenure::job::{Run, Stopped};
use tenure::leader::Term;
use tenure::store::{Postgres, PostgresClient, PostgresError, PostgresTransaction};
use tenure::{Client, ErrorKind, Result, Started, WorkError};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{client, database, secs, server, until, within};

/// The handle that a job's or a leader's work gets.
enum Work {
    Run(Run),
    Term(Term),
}

impl Work {
    fn is_held(&self) -> bool {
        match self {
            Self::Run(run) => run.is_held(),
            Self::Term(term) => term.is_leader(),
        }
    }

    async fn verify(&self, transaction: &mut impl PostgresTransaction) -> Result<()> {
        match self {
            Self::Run(run) => run.verify(transaction).await,
            Self::Term(term) => term.verify(transaction).await,
        }
    }
}

/// A job or a leader whose work hands out its handle, and then lasts until `end` is dropped.
struct Machine {
    handles: UnboundedReceiver<Work>,
    end: watch::Sender<()>,
    started: Started,
}

impl Machine {
    fn start(client: &Client, name: &'static str) -> Self {
        let (sender, handles) = unbounded_channel();
        let (end, mut ended) = watch::channel(());
        let work = move |handle| async move {
            let _ = sender.send(handle);
            let _ = ended.changed().await;
            Ok::<_, WorkError>(())
        };
        let started = match name {
            "job" => client.job(name).every(secs(1)).ttl(secs(600)).start(move |run| work(Work::Run(run))),
            _ => client.leader(name).ttl(secs(600)).start(move |term| work(Work::Term(term))),
        };
        Self { handles, end, started: started.unwrap() }
    }

    async fn work(&mut self) -> Work {
        within(self.handles.recv()).await.unwrap()
    }

    async fn stop(self) {
        drop(self.end);
        within(self.started.stop()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn work_whose_lock_has_expired_is_refused_before_it_notices() {
    for name in ["job", "leader"] {
        let mut clock = testkit::Clock::new();
        let server = testkit::Postgres::start_by_clock(&["fsync=off"], &clock);
        server.psql(Postgres::MIGRATION);
        let mut database = database(&server).await;
        let mut machine = Machine::start(&client(&server).await, name);
        let work = machine.work().await;
        work.verify(&mut database.transaction().await.unwrap()).await.unwrap();

        clock.set(3_600_000_000, 1.0);
        assert!(work.is_held());
        let refused = work.verify(&mut database.transaction().await.unwrap()).await;
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::Lost, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_run_or_term_waits_for_a_verified_transaction() {
    let server = server();
    let mut database = database(&server).await;
    for name in ["job", "leader"] {
        let mut first = Machine::start(&client(&server).await, name);
        let work = first.work().await;
        let mut transaction = database.transaction().await.unwrap();
        work.verify(&mut transaction).await.unwrap();
        first.stop().await;
        assert_eq!(work.verify(&mut transaction).await.unwrap_err().kind(), ErrorKind::Lost);

        let mut second = Machine::start(&client(&server).await, name);
        assert!(timeout(secs(2), second.handles.recv()).await.is_err(), "{name}");
        transaction.commit().await.unwrap();
        second.work().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_names_the_verified_transaction_that_keeps_the_lock() {
    let server = server();
    let (client, mut database) = (client(&server).await, database(&server).await);
    let backend: i32 = database.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    let mut machine = Machine::start(&client, "job");
    let mut transaction = database.transaction().await.unwrap();
    machine.work().await.verify(&mut transaction).await.unwrap();
    let request = request_stop(&client, "job", None, Some(secs(600))).await.unwrap();
    let Requested::Pending(request) = request else { panic!("{request:?}") };
    machine.stop().await;

    let job = client.job("job");
    let (earlier_stop, later_stop) = tokio::join!(request.wait(), job.stop_run(None, None));
    for error in [earlier_stop.unwrap_err(), later_stop.unwrap_err()] {
        assert!(error.is_timeout() && error.to_string().contains(&format!("backend {backend};")), "{error}");
    }
    transaction.rollback().await.unwrap();
    assert_eq!(job.stop_run(None, None).await.unwrap(), Stopped::NotRunning);
}

/// A transaction whose statements never return.
struct Hanging;

impl PostgresTransaction for Hanging {}

#[async_trait::async_trait]
impl PostgresClient for Hanging {
    async fn query(&mut self, _statement: &str, _parameters: &[&str]) -> Result<Vec<String>, PostgresError> {
        pending().await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_verification_that_hangs_does_not_keep_the_lock() {
    let server = server();
    let client = client(&server).await;
    for name in ["job", "leader"] {
        let mut machine = Machine::start(&client, name);
        let work = machine.work().await;
        let mut transaction = Hanging;
        let mut verification = Box::pin(work.verify(&mut transaction));
        assert!(futures_util::poll!(&mut verification).is_pending());

        machine.stop().await;
        until("the lock is free", async || !client.info(name).await.unwrap().is_locked()).await;
    }
}
