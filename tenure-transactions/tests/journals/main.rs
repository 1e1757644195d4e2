//! All journals pass the conformance test, and say correctly whether they are durable.

#![allow(missing_docs, reason = "a test")]

use tenure::ErrorKind;
use tenure_transactions::conformance::journal::check;
use tenure_transactions::journal::{
    Journal, Keep, MemoryJournal, PostgresJournal, RedisJournal, SqliteJournal, Written, open_journal,
};

#[tokio::test]
async fn memory_conforms() {
    let retention = MemoryJournal::new();
    check(&retention, &retention.clone(), "run").await;
}

#[tokio::test]
async fn sqlite_conforms() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", folder.path().join("journal.db").display());
    let (one, other) = (SqliteJournal::connect(&url).await.unwrap(), SqliteJournal::connect(&url).await.unwrap());
    check(&one, &other, "run").await;
    drop((one, other));
    // Records survive the journals that wrote them.
    let again = SqliteJournal::connect(&url).await.unwrap();
    assert_eq!(again.load("run/expect").await.unwrap().unwrap().version, 2);
}

#[tokio::test]
async fn a_deletion_whose_commit_fails_on_sqlite_has_an_unknown_outcome() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("journal.db");
    let journal = SqliteJournal::connect(&format!("sqlite:{}", path.display())).await.unwrap();
    journal.write("a", None, b"", Keep::UntilForgotten).await.unwrap();

    // A deferred constraint lets the statement succeed, and its commit fail.
    let pin = "CREATE TABLE pin (id TEXT REFERENCES entry DEFERRABLE INITIALLY DEFERRED); INSERT INTO pin VALUES ('a')";
    rusqlite::Connection::open(&path).unwrap().execute_batch(pin).unwrap();

    let error = journal.forget("a", 1).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoReply, "{error}");
    assert!(journal.load("a").await.unwrap().is_some());
}

#[tokio::test]
async fn redis_conforms() {
    let server = testkit::Redis::start();
    let url = testkit::patient(&format!("{}?prefix=shop", server.url()));
    let (one, other) = (RedisJournal::connect(&url).await.unwrap(), RedisJournal::connect(&url).await.unwrap());
    check(&one, &other, "run").await;
    assert!(server.command(&["EXISTS", "shop:journal:{run/expect}"]).contains(":1"));
    // Scripts are loaded again when the server has lost them.
    server.command(&["SCRIPT", "FLUSH"]);
    assert_eq!(one.write("run/flushed", None, b"", Keep::UntilForgotten).await.unwrap(), Written::Done(1));
}

#[tokio::test]
async fn postgres_conforms() {
    let server = testkit::Postgres::start();
    let (one, other) = (
        PostgresJournal::connect(&testkit::patient(&server.url())).await.unwrap(),
        PostgresJournal::connect(&testkit::patient(&server.url())).await.unwrap(),
    );
    let error = one.load("a").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Missing, "{error}");
    let (first, second) = tokio::join!(one.migrate(), other.migrate());
    first.and(second).unwrap();
    check(&one, &other, "run").await;
}

#[tokio::test]
async fn postgres_is_durable_only_if_it_syncs_before_it_replies() {
    let server = testkit::Postgres::start_fast();
    let error = open_journal(&testkit::patient(&server.url())).await.unwrap().require_durable().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    assert!(error.to_string().contains("fsync"), "{error}");
    let wrong = server.url().replace("postgres:", "nobody:s3cret");
    let error = open_journal(&wrong).await.unwrap_err();
    assert!(!error.to_string().contains("s3cret") && !format!("{error:?}").contains("s3cret"), "{error:?}");
}

#[tokio::test]
async fn redis_is_durable_only_if_it_syncs_before_it_replies() {
    let server = testkit::Redis::start_durable();
    let journal = open_journal(&testkit::patient(&server.url())).await.unwrap();
    journal.require_durable().await.unwrap();
    server.command(&["CONFIG", "SET", "maxmemory", "100mb"]);
    for (setting, value, fine) in [
        ("appendonly", "no", "yes"),
        ("appendfsync", "everysec", "always"),
        ("maxmemory-policy", "allkeys-lru", "volatile-lru"),
    ] {
        server.command(&["CONFIG", "SET", setting, value]);
        let error = journal.require_durable().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        assert!(error.to_string().contains(setting), "{setting}: {error}");
        assert_eq!(error.to_string().contains("CONFIG SET first"), setting == "appendonly", "{error}");
        server.command(&["CONFIG", "SET", setting, fine]);
        journal.require_durable().await.unwrap();
    }
}

/// Retries through the end of the old connection, and returns the first lasting result of a write.
async fn write_after_reconnecting(journal: &dyn Journal) -> tenure::Result<()> {
    loop {
        match journal.write("a", None, b"decision", Keep::UntilForgotten).await {
            Err(error) if error.is_transient() => {}
            result => return result.map(drop),
        }
    }
}

#[tokio::test]
async fn a_redis_that_comes_back_without_its_durable_settings_gets_no_write() {
    let mut server = testkit::Redis::start();
    let make_durable = |server: &testkit::Redis| {
        server.command(&["CONFIG", "SET", "appendfsync", "always"]);
        server.command(&["CONFIG", "SET", "appendonly", "yes"]);
    };
    make_durable(&server);
    let journal = open_journal(&testkit::patient(&server.url())).await.unwrap();
    journal.require_durable().await.unwrap();

    server.kill();
    server.restart();
    let error = write_after_reconnecting(&*journal).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("appendonly yes"), "{error}");
    make_durable(&server);
    write_after_reconnecting(&*journal).await.unwrap();
}

#[tokio::test]
async fn a_postgres_without_fsync_gets_no_write_after_a_failover() {
    let (durable, careless) = (testkit::Postgres::start(), testkit::Postgres::start_fast());
    careless.psql(&format!("ALTER USER postgres PASSWORD '{}'", durable.password()));
    let link = testkit::Link::to(durable.port());
    let journal = open_journal(&testkit::patient(&durable.url_through(link.port()))).await.unwrap();
    journal.require_durable().await.unwrap();

    link.move_to(careless.port());
    link.close_present();
    let error = write_after_reconnecting(&*journal).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("fsync"), "{error}");
}

#[tokio::test]
async fn a_sqlite_journal_acknowledges_no_write_once_its_file_is_gone() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("journal.db");
    let journal = open_journal(&format!("sqlite:{}", path.display())).await.unwrap();
    std::fs::remove_file(path).unwrap();
    let error = journal.write("a", None, b"decision", Keep::UntilForgotten).await.unwrap_err();
    assert!(error.to_string().contains("removed or replaced"), "{error}");
}

#[tokio::test]
async fn acknowledged_writes_survive_a_crash_of_a_durable_redis() {
    let mut server = testkit::Redis::start_durable();
    let journal = open_journal(&testkit::patient(&server.url())).await.unwrap();
    journal.write("a", None, b"decided", Keep::UntilForgotten).await.unwrap();
    server.restart();
    let again = open_journal(&testkit::patient(&server.url())).await.unwrap();
    assert_eq!(again.load("a").await.unwrap().unwrap().value, b"decided");
}

#[tokio::test]
async fn urls_without_a_journal_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let locks = folder.path().join("locks.db");
    drop(tenure::store::Sqlite::open(&locks).unwrap());
    let error = open_journal(&format!("sqlite:{}", locks.display())).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Foreign, "{error}");
    let absent = format!("sqlite:{}?create=false", folder.path().join("absent.db").display());
    assert_eq!(open_journal(&absent).await.unwrap_err().kind(), ErrorKind::Missing);
    let error = open_journal("etcd://al:s3cret@host").await.unwrap_err().to_string();
    assert!(error.contains("sqlite:path") && !error.contains("s3cret"), "{error}");
    let error = open_journal("redis-sentinel://al:s3cret@host/main").await.unwrap_err().to_string();
    assert!(!error.contains("s3cret"), "{error}");
    let server = testkit::Redis::start();
    server.command(&["SET", "tenure:journal:{a}", "somebody's"]);
    let journal = open_journal(&testkit::patient(&server.url())).await.unwrap();
    let error = journal.write("a", None, b"", Keep::UntilForgotten).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Foreign, "{error}");
}

#[tokio::test]
async fn the_database_of_another_program_is_refused_and_stays_as_it_is() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("shop.db");
    rusqlite::Connection::open(&file).unwrap().execute_batch("CREATE TABLE orders (id)").unwrap();
    let before = std::fs::read(&file).unwrap();
    let error = open_journal(&format!("sqlite:{}", file.display())).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Foreign, "{error}");
    assert!(std::fs::read(&file).unwrap() == before, "the file has changed");
}

/// After a write without a reply, the coordinator loads the entry and acts on it.
#[tokio::test]
async fn postgres_vouches_for_no_entry_that_its_synchronous_standby_lacks() {
    let server = testkit::Postgres::start_with(&["fsync=off", "synchronous_commit=local", "client_min_messages=error"]);
    server.psql(PostgresJournal::MIGRATION);
    let mut standby = server.add_standby();
    let journal = PostgresJournal::connect(&testkit::patient(&server.url())).await.unwrap();
    assert_eq!(journal.write("a", None, b"open", Keep::UntilForgotten).await.unwrap(), Written::Done(1));
    assert_eq!(journal.load("a").await.unwrap().unwrap().version, 1);
    standby.hang(&server);
    let error = journal.write("a", Some(1), b"commit", Keep::UntilForgotten).await.unwrap_err();
    assert!(error.kind() == ErrorKind::NoReply && error.to_string().contains("standby"), "{error}");
    assert!(journal.load("a").await.unwrap_err().is_transient());
    assert!(journal.unsettled().await.unwrap_err().is_transient());
    assert_eq!(journal.list().await.unwrap().len(), 1, "an operator can still look");
}
