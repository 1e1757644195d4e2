//! Settings on Postgres: each step has ours, and passes none on to other steps or to other clients of a pooler.

use std::sync::Arc;
use std::time::Duration;

use tenure::{ErrorKind, Fence};
use tenure_transactions::coordinator::{Coordinator, TransactionOutcome};
use tenure_transactions::journal::{Journal, Keep, PostgresJournal};
use tenure_transactions::participant::{Ack, Branch, Participant, PostgresParticipant, SqlWork, Statement, Vote};
use tokio_postgres::NoTls;

fn branch(id: usize) -> Branch {
    Branch { id: format!("{id:032x}").parse().unwrap(), lock: id.to_string(), fence: Fence::new(1) }
}

#[tokio::test]
async fn a_setting_in_the_work_lasts_for_its_step() {
    let server = testkit::Postgres::start();
    server.psql(
        "CREATE SCHEMA tenant; CREATE TABLE tenant.paid (); CREATE ROLE customer; GRANT USAGE ON SCHEMA tenant TO customer;
         GRANT ALL ON tenant.paid TO customer",
    );
    let url = testkit::patient(&server.url()) + "&pool_size=1";
    let participant = PostgresParticipant::connect("shop", &url).await.unwrap();
    participant.migrate().await.unwrap();

    let cases = [
        ("SET LOCAL search_path = tenant", "INSERT INTO paid SELECT"),
        ("SET LOCAL ROLE customer", "INSERT INTO tenant.paid SELECT WHERE current_user = 'customer'"),
        ("SET LOCAL app.id = 7", "INSERT INTO tenant.paid SELECT WHERE current_setting('app.id') = '7'"),
        ("SET search_path = tenant", "INSERT INTO paid SELECT"),
        ("SET ROLE customer", "INSERT INTO tenant.paid SELECT WHERE current_user = 'customer'"),
    ];
    for (n, (setting, insert)) in cases.into_iter().enumerate() {
        let set = || Statement::new(setting);
        let pay = || Statement::new(insert).rows(1);
        let only_in_reserve = Vec::from(SqlWork::new().reserve(set()).commit(pay()));
        let vote = participant.prepare(&branch(n), &only_in_reserve).await.unwrap();
        assert!(matches!(vote, Vote::Unable(_)), "{setting}: {vote:?}");

        let work = Vec::from(SqlWork::new().reserve(set()).commit(set()).commit(pay()).rollback(set()).rollback(pay()));
        for id in [100 + n, 200 + n] {
            assert_eq!(participant.prepare(&branch(id), &work).await.unwrap(), Vote::Prepared, "{setting}");
        }
        assert_eq!(participant.commit(&branch(100 + n)).await.unwrap(), Ack::Done);
        assert_eq!(participant.rollback(&branch(200 + n)).await.unwrap(), Ack::Done);
    }
    assert_eq!(server.psql("SELECT count(*) FROM tenant.paid"), "10");

    // These statements would succeed without the setting, but perhaps on the wrong rows.
    server.psql("CREATE TABLE paid (); CREATE ROLE admin SUPERUSER");
    let cases = [
        ("SET LOCAL search_path = tenant", "INSERT INTO paid SELECT", "repeat the SET LOCAL"),
        ("SET LOCAL ROLE customer", "INSERT INTO tenant.paid SELECT", "repeat the SET LOCAL"),
        ("SET LOCAL search_path = tenant, public", "INSERT INTO tenant.paid SELECT", "is prepared"),
        ("SET LOCAL ROLE admin", "INSERT INTO paid SELECT", "is prepared"),
    ];
    for (n, (setting, insert, says)) in cases.into_iter().enumerate() {
        let reserve = || SqlWork::new().reserve(Statement::new(setting));
        let pay = || Statement::new(insert);
        for (id, work) in [(300 + n, reserve().commit(pay())), (400 + n, reserve().rollback(pay()))] {
            let vote = participant.prepare(&branch(id), &Vec::from(work)).await.unwrap();
            assert!(vote.to_string().contains(says), "{setting}: {vote}");
        }
    }
}

#[tokio::test]
async fn transactions_pass_a_pooler_with_their_settings_and_leave_none() {
    let server = testkit::Postgres::start_with(&["synchronous_commit=off"]);
    server.psql("CREATE SCHEMA tenant; CREATE TYPE tenant.state AS ENUM ('paid'); CREATE TABLE tenant.orders (state tenant.state)");
    // All clients get the same session.
    let pooler = testkit::PgBouncer::start_with(&server, "default_pool_size = 1");
    let url = testkit::patient(&pooler.url()) + "&pgbouncer=true&schema=tenant";
    let journal = PostgresJournal::connect(&url).await.unwrap();
    let participant = PostgresParticipant::connect("shop", &url).await.unwrap();
    journal.migrate().await.unwrap();
    participant.migrate().await.unwrap();
    for table in ["orders", "tenure_journal", "tenure_share", "tenure_share_fence"] {
        server.psql(&format!("ALTER TABLE tenant.{table} ADD CHECK (current_setting('synchronous_commit') = 'on')"));
    }

    let coordinator = Coordinator::new(Arc::new(journal.clone())).await.unwrap().timeout(Duration::from_secs(60));
    let coordinator = coordinator.participant(participant.clone()).unwrap();
    let client = tenure::open("memory:").await.unwrap();
    let pay = async |order: &str| {
        let guard = client.lock(order).await.unwrap();
        assert!(coordinator.recover(&guard).await.unwrap().is_complete());
        let work = SqlWork::new().commit(Statement::new("INSERT INTO orders VALUES ($1)").param("paid").rows(1));
        let outcome = coordinator.begin(&guard).work("shop", work).commit().await.unwrap();
        assert!(matches!(&outcome, TransactionOutcome::Committed { pending, .. } if pending.is_empty()), "{outcome:?}");
    };
    tokio::join!(pay("a"), pay("b"), pay("c"));
    assert_eq!(server.psql("SELECT count(*) FROM tenant.orders"), "3");

    let (other, connection) = tokio_postgres::connect(&pooler.url(), NoTls).await.unwrap();
    let left = "SELECT ARRAY(SELECT name FROM pg_prepared_statements UNION SELECT name FROM pg_settings
        WHERE source = 'session' AND name NOT IN ('application_name', 'client_encoding'))";
    tokio::select! {
        row = other.query_typed_one(left, &[]) => assert_eq!(row.unwrap().get::<_, Vec<&str>>(0), [""; 0]),
        ended = connection => panic!("{ended:?}"),
    }

    let mut standby = server.add_standby();
    standby.hang(&server);
    let error = journal.write("late", None, b"", Keep::UntilForgotten).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoReply, "{error}");
    assert!(journal.load("late").await.is_err(), "nobody may act on it yet");
    assert_eq!(journal.peek_unsettled().await.unwrap().len(), 1);
    let error = participant.prepare(&branch(1), &Vec::from(SqlWork::new())).await.unwrap_err();
    assert!(error.to_string().contains("standby"), "{error}");
}

#[tokio::test]
async fn the_role_and_search_path_of_a_poolers_other_client_are_ignored() {
    let server = testkit::Postgres::start();
    server.psql(&format!("{} CREATE SCHEMA other; CREATE ROLE stranger", PostgresJournal::MIGRATION));
    let pooler = testkit::PgBouncer::start_with(&server, "default_pool_size = 1");
    let (other, connection) = tokio_postgres::connect(&pooler.url(), NoTls).await.unwrap();
    tokio::select! {
        set = other.batch_execute("SET search_path = other; SET ROLE stranger") => set.unwrap(),
        ended = connection => panic!("{ended:?}"),
    }

    let url = testkit::patient(&pooler.url()) + "&pgbouncer=true";
    let participant = PostgresParticipant::connect("shop", &url).await.unwrap();
    assert_eq!(participant.site().await.unwrap().schemas.unwrap(), ["public"]);
    let journal = PostgresJournal::connect(&url).await.unwrap();
    journal.write("ours", None, b"", Keep::UntilForgotten).await.unwrap();
}

#[tokio::test]
#[ignore = "ci"]
async fn a_read_that_pgpool_sends_to_a_standby_never_uses_the_wrong_schema_or_role() {
    const CURE: &str = "app_name_redirect_preference_list = 'tenure:primary'";
    let primary = testkit::Postgres::start();
    let tables = [PostgresJournal::MIGRATION, PostgresParticipant::MIGRATION].concat();
    primary.psql(&format!("{tables} CREATE ROLE acme SUPERUSER; CREATE SCHEMA acme; SET search_path = acme; {tables}"));
    primary.psql("INSERT INTO acme.tenure_journal (id, version, value) VALUES ('ours', 1, '')");
    let mut standby = testkit::Postgres::start();
    standby.follow(&primary);

    let schema = async |url: &str| {
        let site = PostgresParticipant::connect("shop", url).await?.site().await?;
        Ok::<_, tenure::Error>(site.schemas.unwrap().remove(0))
    };
    let entries = async |url: &str| PostgresJournal::connect(url).await?.list().await;
    for setting in ["", CURE] {
        let pgpool = testkit::Pgpool::start(&primary, &standby, setting);
        let plain = testkit::patient(pgpool.url());
        assert_eq!(schema(&plain).await.unwrap(), "public");
        assert!(entries(&plain).await.unwrap().is_empty());

        // Whether Pgpool-II balances these reads depends on its version.
        let check_refusal =
            |error: tenure::Error| assert!(setting.is_empty() && error.to_string().contains(CURE), "{error}");
        for option in ["&schema=acme", "&schema=acme&pgbouncer=true", "&options=-crole%3Dacme"] {
            let url = plain.clone() + option;
            match schema(&url).await {
                Ok(schema) => assert_eq!(schema, "acme", "{option}"),
                Err(error) => check_refusal(error),
            }
            match entries(&url).await {
                Ok(entries) => assert_eq!(entries.len(), 1, "{option}"),
                Err(error) => check_refusal(error),
            }
        }
    }
}
