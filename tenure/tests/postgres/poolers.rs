//! A pooler shares its sessions, now or after a change of its mode, so we leave nothing in them.

use futures_util::future::join_all;
use tenure::internals::PostgresServer;
use tenure::store::Store;
use testkit::{Link, PgBouncer};

use super::*;

const SESSION_MODE: &str = "pool_mode = session\ndefault_pool_size = 20";

fn logging_server() -> testkit::Postgres {
    let server = testkit::Postgres::start_with(&["fsync=off", "log_statement=all"]);
    server.psql(Postgres::MIGRATION);
    server
}

fn log(server: &testkit::Postgres) -> String {
    std::fs::read_to_string(server.dir().join("log")).unwrap()
}

/// What a store leaves in its sessions.
#[derive(Debug, PartialEq)]
struct Traces {
    named_statements: bool,
    settings: bool,
}

const NO_TRACES: Traces = Traces { named_statements: false, settings: false };

/// Takes, reads and releases locks, alone and in batches.
async fn traces_of_work(server: &testkit::Postgres, store: &Postgres) -> Traces {
    let log_before = log(server).len();
    let client = patient_client(store.clone());
    for tasks in [1, 1, 1, 32, 32] {
        let cycles = (0..tasks).map(async |task| {
            let name = format!("lock-{task}");
            let guard = client.lock(&name).await.unwrap();
            assert_eq!(client.info(&name).await.unwrap().holders.len(), 1);
            guard.release().await.unwrap();
        });
        within(join_all(cycles)).await;
    }

    let log = &log(server)[log_before..];
    Traces { named_statements: log.contains("execute s"), settings: log.contains("statement: SET lock_timeout") }
}

#[tokio::test]
async fn a_pooler_gets_no_named_statement_or_setting_before_or_after_its_mode_changes() {
    let server = logging_server();
    let pooler = PgBouncer::start_with(&server, SESSION_MODE);
    let store = store(&pooler.url()).await;
    assert_eq!(traces_of_work(&server, &store).await, NO_TRACES);

    pooler.reload("pool_mode = transaction");
    assert_eq!(traces_of_work(&server, &store).await, NO_TRACES);
}

#[tokio::test]
async fn each_new_connection_is_judged_on_its_own_when_a_pooler_comes_and_goes() {
    let server = logging_server();
    let pooler = PgBouncer::start(&server);
    let link = Link::to(server.port());
    let store = store(&server.url_through(link.port())).await;
    let all_traces = Traces { named_statements: true, settings: true };
    assert_eq!(traces_of_work(&server, &store).await, all_traces);

    for (port, expected) in [(pooler.port(), NO_TRACES), (server.port(), all_traces)] {
        link.move_to(port);
        link.close_present();
        retry(async || store.ping().await).await;
        assert_eq!(traces_of_work(&server, &store).await, expected);
    }
}

#[tokio::test]
async fn waiters_poll_once_the_listener_has_reconnected_to_a_pooler_in_transaction_mode() {
    let server = logging_server();
    let pooler = PgBouncer::start_with(&server, SESSION_MODE);
    let link = Link::to(pooler.port());
    let store = store(&server.url_through(link.port())).await;
    let listens = || log(&server).matches("statement: LISTEN").count();
    assert!(store.capabilities().notifications);

    link.close_present();
    until("it listens again in session mode", async || listens() == 2).await;

    pooler.reload("pool_mode = transaction");
    link.close_present();
    until("it has no notifications", async || !store.capabilities().notifications).await;
    assert_eq!(listens(), 2);
}

#[tokio::test]
async fn a_journal_has_its_settings_but_leaves_none_in_the_session_of_a_pooler() {
    let server = server();
    let pooler = PgBouncer::start_with(&server, "default_pool_size = 1");
    let question = "SELECT current_setting('lock_timeout')";
    for url in [server.url(), pooler.url()] {
        let journal = within(PostgresServer::connect(&patient(&url))).await.unwrap();
        assert_eq!(within(journal.read(question, &[])).await.unwrap()[0].get::<_, &str>(0), "3s", "{url}");
    }

    let (neighbour, connection) = tokio_postgres::connect(&pooler.url(), tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    assert_eq!(neighbour.query_typed_one(question, &[]).await.unwrap().get::<_, &str>(0), "0");
}

/// Pgpool-II announces the process ID of one server's backend, and chooses a server for each statement.
#[tokio::test]
#[ignore = "ci"]
async fn a_journal_has_its_settings_behind_pgpool() {
    let primary = server();
    let mut standby = testkit::Postgres::start();
    standby.follow(&primary);
    primary.psql("CREATE TABLE seen (timeout text)");

    // With a list of writing functions, `set_config` counts as a read.
    for settings in ["", "write_function_list = 'nextval,setval'"] {
        let pgpool = testkit::Pgpool::start(&primary, &standby, settings);
        let journal = within(PostgresServer::connect(&patient(pgpool.url()))).await.unwrap();
        let statement = "INSERT INTO seen SELECT current_setting('lock_timeout') RETURNING timeout";
        assert_eq!(within(journal.write(statement, &[])).await.unwrap()[0].get::<_, &str>(0), "3s", "{settings}");
    }
}

/// Postgres imitates Supavisor here, by echoing the name.
#[tokio::test]
async fn supavisor_counts_as_a_pooler_without_a_pipelined_question() {
    let server = logging_server();
    let store = store(&format!("{}?application_name=Supavisor", server.url())).await;
    assert_eq!(traces_of_work(&server, &store).await, NO_TRACES);
    assert!(!log(&server).contains("statement: SELECT pg_catalog.pg_backend_pid()"));
}
