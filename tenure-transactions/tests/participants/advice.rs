//! The advice in an error of Postgres is about the table that has caused the error.

use tenure::Fence;
use tenure_transactions::journal::{Journal, Keep, PostgresJournal};
use tenure_transactions::participant::{Ack, Branch, Participant, PostgresParticipant, SqlWork, Statement};

/// A server with all tables in the schema `shop`, and the URL of a user who may use them.
fn server_and_url() -> (testkit::Postgres, String) {
    let server = testkit::Postgres::start();
    server.psql(&format!(
        "CREATE SCHEMA shop; SET search_path = shop; {} {} CREATE TABLE account (id int); CREATE USER app PASSWORD 'app';
         GRANT USAGE ON SCHEMA shop TO app; GRANT ALL ON ALL TABLES IN SCHEMA shop TO app",
        PostgresJournal::MIGRATION,
        PostgresParticipant::MIGRATION
    ));
    let url = testkit::patient(&format!("postgres://app:app@127.0.0.1:{}/postgres?schema=shop", server.port()));
    (server, url)
}

#[tokio::test]
async fn a_mistake_in_the_work_is_not_blamed_on_the_tables_of_tenure() {
    let (server, url) = server_and_url();
    server.psql("CREATE FUNCTION shop.pay() RETURNS int LANGUAGE sql AS 'SELECT 1'; REVOKE ALL ON FUNCTION shop.pay FROM PUBLIC");
    let participant = PostgresParticipant::connect("shop", &url).await.unwrap();
    let branch = Branch { id: "1".repeat(32).parse().unwrap(), lock: "order".into(), fence: Fence::new(1) };

    for (sql, code) in [
        ("DELETE FROM acount", "42P01"),
        ("UPDATE account SET cents = 1", "42703"),
        ("SELECT refund()", "42883"),
        ("SELECT id FROM account, account other", "42702"),
        ("INSERT INTO account VALUES (1) ON CONFLICT (id) DO NOTHING", "42P10"),
        ("SELECT pay()", "42501"),
    ] {
        let work = Vec::from(SqlWork::new().commit(Statement::new(sql)));
        let said = match participant.prepare(&branch, &work).await {
            Ok(vote) => vote.to_string(),
            Err(error) => error.to_string(),
        };
        assert!(said.contains(code) && said.contains("of the work") && !said.contains("tenure"), "{sql}: {said}");
    }
}

#[tokio::test]
async fn the_advice_for_a_journal_that_cannot_be_written_names_the_cure() {
    let (server, url) = server_and_url();
    for (damage, advice, cure) in [
        ("REVOKE USAGE ON SCHEMA shop FROM app", "USAGE on that schema", "GRANT USAGE ON SCHEMA shop TO app"),
        (
            "ALTER TABLE shop.tenure_journal DROP CONSTRAINT tenure_journal_pkey",
            "add the key that `tenure tx migration` shows",
            "ALTER TABLE shop.tenure_journal ADD PRIMARY KEY (id)",
        ),
        (
            "ALTER TABLE shop.tenure_journal ENABLE ROW LEVEL SECURITY; CREATE POLICY rows ON shop.tenure_journal USING (true);
             ALTER ROLE app SET row_security = off",
            "set it to on",
            "ALTER ROLE app SET row_security = on",
        ),
    ] {
        let write = async || PostgresJournal::connect(&url).await?.write(cure, None, b"", Keep::UntilForgotten).await;
        server.psql(damage);
        let error = write().await.unwrap_err();
        assert!(error.to_string().contains(advice), "{error}");
        server.psql(cure);
        write().await.unwrap();
    }
}

#[tokio::test]
async fn only_a_user_with_row_level_security_needs_the_catalog_of_policies() {
    let (server, url) = server_and_url();
    server.psql("REVOKE SELECT ON pg_catalog.pg_policy FROM PUBLIC");
    let participant = PostgresParticipant::connect("shop", &url).await.unwrap();
    let branch = Branch { id: "1".repeat(32).parse().unwrap(), lock: "order".into(), fence: Fence::new(1) };
    assert_eq!(participant.rollback(&branch).await.unwrap(), Ack::Done);
    let journal = PostgresJournal::connect(&url).await.unwrap();
    assert!(!journal.forget("absent", 1).await.unwrap());

    server.psql("ALTER TABLE shop.tenure_journal ENABLE ROW LEVEL SECURITY");
    let error = journal.forget("absent", 1).await.unwrap_err();
    assert!(error.to_string().contains("pg_policy"), "{error}");
}
