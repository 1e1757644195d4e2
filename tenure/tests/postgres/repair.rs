//! Tables as a restore leaves them, while it runs or after it has failed.

use tenure::store::Postgres;
use tenure::{Client, ErrorKind, Result};

use crate::{LATEST, client, server, server_with, until};

async fn assert_grants_nothing(client: &Client, names: &[&str]) {
    for lock in names.iter().flat_map(|name| [client.lock(*name), client.read(*name)]) {
        let error = lock.try_lock().await.unwrap_err();
        assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("`tenure migrate`"), "{error}");
    }
}

#[tokio::test]
async fn a_table_without_its_key_or_its_functions_is_an_outage_until_the_migration() -> Result<()> {
    let server = server();
    let client = client(&server).await;
    for damage in [
        "ALTER TABLE tenure_lock DROP CONSTRAINT tenure_lock_pkey",
        "DROP TABLE tenure_lock CASCADE",
        "DROP FUNCTION tenure_apply",
    ] {
        client.lock("used").await?.release().await?;
        server.psql(damage);
        assert_grants_nothing(&client, &["used", "new"]).await;
        server.psql(Postgres::MIGRATION);
    }
    server.psql("ALTER TABLE tenure_request DROP CONSTRAINT tenure_request_pkey");
    assert_eq!(client.read("used").try_lock().await.unwrap_err().kind(), ErrorKind::Unavailable);
    Ok(())
}

#[tokio::test]
async fn a_client_refuses_a_table_without_its_key_also_with_older_functions() {
    let server = server_with(&LATEST);
    server.psql("ALTER TABLE tenure_lock DROP CONSTRAINT tenure_lock_pkey");
    let client = client(&server).await;
    assert_grants_nothing(&client, &["a"]).await;
    server.psql(Postgres::MIGRATION);
    until("it notices the repair", async || client.lock("a").try_lock().await.is_ok()).await;
}

#[tokio::test]
async fn the_repair_keeps_sound_holds_and_gives_a_doubtful_lock_to_nobody() -> Result<()> {
    let server = server();
    let (ours, theirs) = (client(&server).await, client(&server).await);
    let sound = [ours.lock("alone").await?, ours.read("shared").await?, theirs.read("shared").await?];
    let doubtful = ours.lock("twice").await?;
    server.psql(
        "ALTER TABLE tenure_lock DROP CONSTRAINT tenure_lock_pkey; INSERT INTO tenure_lock TABLE tenure_lock;
         ALTER TABLE tenure_request DROP CONSTRAINT tenure_request_pkey; INSERT INTO tenure_request TABLE tenure_request;
         ALTER TABLE tenure_note DROP CONSTRAINT tenure_note_pkey; INSERT INTO tenure_note VALUES ('n', 2, ''), ('n', 1, '');
         INSERT INTO tenure_lock SELECT name, version, fence + 7, until, repeat('1', 32), data FROM tenure_lock WHERE name = 'twice';
         INSERT INTO tenure_lock VALUES ('alone', 1, 1, 0); CREATE PUBLICATION everything FOR ALL TABLES",
    );
    server.psql(Postgres::MIGRATION);
    assert_eq!(server.psql("SELECT version FROM tenure_note"), "2");
    for guard in sound {
        guard.refresh().await?;
    }
    assert!(doubtful.refresh().await.unwrap_err().is_lost());
    assert!(theirs.lock("twice").try_lock().await?.is_none());
    theirs.break_lock("twice").await?;
    assert!(theirs.lock("twice").try_lock().await?.expect("it is free").fence() > doubtful.fence());
    Ok(())
}

#[tokio::test]
async fn holders_that_a_restore_of_one_table_brings_back_end_at_their_next_renewal() -> Result<()> {
    let server = server();
    let client = client(&server).await;
    let take = async || client.semaphore("a", 2).build()?.lease(std::time::Duration::from_secs(3_600)).await;
    let old = [take().await?, take().await?];
    server.psql("CREATE TABLE dump AS TABLE tenure_request; TRUNCATE tenure_lock, tenure_request");
    let new = [take().await?, take().await?];
    server.psql("INSERT INTO tenure_request TABLE dump");
    let mut kept = Vec::new();
    for mut lease in old.into_iter().chain(new) {
        kept.push(lease.refresh().await.is_ok());
    }
    assert_eq!(kept, [false, false, true, true]);
    assert!(client.semaphore("a", 2).try_lock().await?.is_none());
    Ok(())
}

#[tokio::test]
async fn the_migration_repairs_nothing_in_the_middle_of_a_restore() {
    let (server, sql) =
        (server(), "SET application_name = pg_restore; ALTER TABLE tenure_lock DROP CONSTRAINT tenure_lock_pkey");
    let restore = crate::database(&server).await;
    restore.batch_execute(sql).await.unwrap();
    let error = Postgres::migrate(&testkit::patient(&server.url())).await.unwrap_err();
    assert!(error.is_transient() && error.to_string().contains("pg_restore is still running"), "{error}");
}
