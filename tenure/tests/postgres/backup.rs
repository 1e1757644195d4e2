//! Migrations beside a transaction that keeps the tables in use, as `pg_dump` does.

use super::*;

/// The lock that `pg_dump` takes.
const DUMP: &str = "BEGIN; LOCK TABLE tenure_lock, tenure_request, tenure_note IN ACCESS SHARE MODE";
const WRITER: &str = "BEGIN; LOCK TABLE tenure_request IN ROW EXCLUSIVE MODE";

async fn session(server: &testkit::Postgres, statements: &str) -> tokio_postgres::Client {
    let session = database(server).await;
    session.batch_execute(statements).await.unwrap();
    session
}

/// The other transaction lets only readers in. The server reads the columns of a table for a moment, as it checks the functions.
#[tokio::test]
async fn a_migration_keeps_no_lock_on_a_table_that_is_up_to_date() {
    let server = server();
    let _other = session(&server, "BEGIN; LOCK TABLE tenure_lock, tenure_request, tenure_note IN EXCLUSIVE MODE").await;
    within(Postgres::migrate(&patient(&server.url()))).await.unwrap();
    within(Postgres::repair(&patient(&server.url()))).await.unwrap();
    let kept = "SELECT mode FROM pg_locks JOIN pg_class ON oid = relation WHERE pid = pg_backend_pid() AND relname LIKE 'tenure%'";
    assert_eq!(server.psql(&format!("{} {kept}", Postgres::MIGRATION)), "");
}

#[tokio::test]
async fn a_dump_delays_no_new_index_and_no_upgrade() {
    let without_index = format!("{} DROP INDEX tenure_request_kept", Postgres::MIGRATION);
    for (earlier, dump) in [(&*without_index, DUMP), (&LATEST, DUMP), (EARLIER, "BEGIN; TABLE tenure_lock")] {
        let server = server_with(earlier);
        let _dump = session(&server, dump).await;
        within(Postgres::migrate(&patient(&server.url()))).await.unwrap();
        assert_eq!(server.psql("SELECT count(*) FROM pg_indexes WHERE tablename = 'tenure_request'"), "6");
    }
}

/// The other transaction never ends by itself. So a renewal only succeeds if the migration lets it pass.
#[tokio::test]
async fn a_migration_that_cannot_lock_a_table_lets_renewals_pass_and_says_why() {
    let cases = [
        ("DROP INDEX tenure_request_kept", WRITER),
        ("ALTER TABLE tenure_lock SET UNLOGGED", DUMP),
        ("CREATE USER other; ALTER TABLE tenure_request OWNER TO other", DUMP),
        ("ALTER TABLE tenure_note DROP CONSTRAINT tenure_note_pkey", DUMP),
    ];
    let case = async |(damage, other): (&str, &str)| {
        let server = server();
        let store = store(&server.url()).await;
        assert!(is_held(done(&store, "a", Op::Acquire(Acquire { ttl: secs(3_600), ..request(1) })).await));
        server.psql(damage);
        let other = session(&server, other).await;
        let url = patient(&server.url());
        let renewals = async {
            loop {
                // Unlike the renewal of a lone holder, this request also needs tenure_request.
                done(&store, "a", read(2)).await;
                assert!(is_held(done(&store, "a", renew(1)).await), "{damage}");
                tokio::time::sleep(ms(100)).await;
            }
        };
        let error = tokio::select! {
            result = within(Postgres::repair(&url)) => result.unwrap_err(),
            never = renewals => never,
        };
        assert!(error.is_transient() && error.to_string().contains("such as a backup"), "{damage}: {error}");
        other.batch_execute("COMMIT").await.unwrap();
        within(Postgres::repair(&url)).await.unwrap();
    };
    futures_util::future::join_all(cases.map(case)).await;
}

/// The first command uses up the time of the attempt, while it keeps the renewals waiting.
#[test]
fn the_waits_of_a_migration_do_not_add_up() {
    let server = server();
    server.psql(
        "ALTER TABLE tenure_lock SET UNLOGGED; ALTER TABLE tenure_request SET UNLOGGED; CREATE TABLE limits (n serial, value text);
         CREATE FUNCTION slow() RETURNS event_trigger LANGUAGE plpgsql AS
         $$ BEGIN INSERT INTO limits (value) VALUES (current_setting('lock_timeout')); PERFORM pg_sleep(0.5); END $$;
         CREATE EVENT TRIGGER slow ON ddl_command_start WHEN TAG IN ('ALTER TABLE') EXECUTE FUNCTION slow()",
    );
    server.psql(Postgres::MIGRATION);
    assert_eq!(server.psql("SELECT value FROM limits ORDER BY n OFFSET 1"), "1ms");
}

#[tokio::test]
async fn the_sql_tries_again_and_leaves_the_settings_of_its_caller() {
    let server = server();
    server.psql("ALTER TABLE tenure_lock SET UNLOGGED");
    let dump = session(&server, DUMP).await;
    let tool = session(&server, "BEGIN; SET LOCAL lock_timeout = '1h'").await;
    let end_dump = async {
        let pausing = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        until("an attempt has failed", async || server.psql(pausing) == "1").await;
        dump.batch_execute("COMMIT").await.unwrap();
    };
    let (migrated, ()) = tokio::join!(within(tool.batch_execute(Postgres::MIGRATION)), end_dump);
    migrated.unwrap();
    let settings = "SELECT current_setting('lock_timeout') || ' ' || current_setting('check_function_bodies')";
    assert_eq!(tool.query_one(settings, &[]).await.unwrap().get::<_, &str>(0), "1h on");
}

/// Only the waits for tables are short. Migrations wait for each other without a limit.
#[tokio::test]
async fn many_migrations_wait_for_one_that_is_slow() {
    let server = server_with(&LATEST);
    let slow = session(&server, &format!("BEGIN; {}", Postgres::MIGRATION)).await;
    let url = patient(&server.url());
    let others = futures_util::future::try_join_all((0..8).map(|_| within(Postgres::migrate(&url))));
    let end_slow = async {
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory' AND query_start < now() - interval '1 s'";
        until("all have waited longer than for a table", async || server.psql(waiting) == "8").await;
        slow.batch_execute("COMMIT").await.unwrap();
    };
    tokio::join!(others, end_slow).0.unwrap();
}

/// With a snapshot from before its wait, the second migration would not see the tables of the first.
#[tokio::test]
async fn a_migration_that_has_waited_for_another_creates_no_second_table_under_repeatable_read() {
    let server = server_with("CREATE SCHEMA other");
    let first = session(&server, &format!("BEGIN; {}", Postgres::MIGRATION)).await;
    server.psql("ALTER ROLE postgres SET default_transaction_isolation = 'repeatable read'");
    server.psql("ALTER ROLE postgres SET search_path = other");
    let url = patient(&server.url());
    let end_first = async {
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory'";
        until("the second migration waits", async || server.psql(waiting) == "1").await;
        first.batch_execute("COMMIT").await.unwrap();
    };
    let (second, ()) = tokio::join!(within(Postgres::migrate(&url)), end_first);
    assert_eq!(second.unwrap_err().kind(), ErrorKind::Mismatch);
    assert_eq!(server.psql("SELECT count(*) FROM pg_tables WHERE tablename = 'tenure_lock'"), "1");
}
