//! Writes that the store itself checks against the lock.

use tenure::{ErrorKind, Result};

use crate::deployment::Kind;
use crate::world::{World, is_free, kind_of, ms, soon};

pub(crate) async fn a_commit_writes_everything_or_nothing_and_only_for_the_holder(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let key = format!("state:{{{name}}}");
    let write = async |guard: &tenure::Guard, before: Option<&str>, after: &str| {
        let mut transaction = guard.begin_transaction()?;
        match before {
            Some(before) => transaction.expect(&*key, before),
            None => transaction.expect_absent(&*key),
        };
        transaction.set(&*key, after);
        transaction.commit().await
    };
    let old = ours.lock(&*name).await?;
    if let Err(refusal) = old.begin_transaction() {
        let instead = if world.deployment.kind == Kind::Postgres { "`guard.verify`" } else { "`FenceTable`" };
        let message = refusal.to_string();
        assert!(message.contains(instead) && message.contains("`Coordinator`"), "{message}");
    }
    write(&old, None, "open").await?;
    assert_eq!(kind_of(write(&old, None, "wrong").await), ErrorKind::RolledBack);
    theirs.break_lock(&name).await?;
    let new = theirs.lock(&*name).await?;
    assert_eq!(kind_of(write(&old, Some("open"), "stale").await), ErrorKind::Lost);
    write(&new, Some("open"), "paid").await
}

pub(crate) async fn a_verified_transaction_keeps_the_lock_until_it_ends(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    // With other stores, the user's database is apart from the locks.
    let database = (world.deployment.kind != Kind::Postgres).then(testkit::Postgres::start_fast);
    let url = database.as_ref().map_or_else(|| world.deployment.url(), testkit::Postgres::url);
    let (mut session, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);

    let mut transaction = session.transaction().await.unwrap();
    let guard = ours.lock(&*name).ttl(ms(3_000)).watchdog(false).await?;
    guard.verify(&mut transaction).await?;
    world.until_expired(std::time::Instant::now() + ms(3_000)).await;
    assert!(!is_free(&theirs, &name).await?);
    transaction.commit().await.unwrap();
    soon("the lock is free", theirs.lock(&*name).queue_ttl(ms(1_000))).await.map(drop)
}
