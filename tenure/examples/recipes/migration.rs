//! A rolling deployment with migrations: each new instance first updates the schema, one at a time, and never while an old
//! instance uses it.

use std::sync::Arc;
use std::time::Duration;

use tenure::store::Store;
use tenure::{Client, Error, ErrorKind, Guard, Result};

use super::resource::Row;

/// The migrations in order. Each can be repeated, or is one transaction together with its entry in the schema.
const MIGRATIONS: [&str; 3] = ["create orders", "add orders.state", "index orders.state"];

/// Each instance calls this when it starts. The schema does not change while it keeps the guard.
pub(crate) async fn start(client: &Client, schema: &Row<Vec<&'static str>>, known: usize) -> Result<Guard> {
    if schema.get().len() < known {
        // Waits until all old instances have stopped.
        let guard = client.write("schema").await?;
        // Another instance may have applied some of them while this one waited.
        for migration in &MIGRATIONS[..known] {
            if !schema.read(guard.fence())?.contains(migration) {
                guard.protect(tokio::time::sleep(Duration::from_millis(20))).await?;
                schema.update(guard.fence(), |applied| applied.push(migration))?;
            }
        }
        guard.release().await?;
    }
    let guard = client.read("schema").await?;
    match schema.get().len() == known {
        true => Ok(guard),
        false => Err(Error::new(ErrorKind::Unsupported, "a newer instance has changed the schema. Start that version")),
    }
}

/// Five new instances start at once, while two old ones are still running.
pub(crate) async fn show(store: &Arc<dyn Store>) -> Result<()> {
    let schema = Row::new(vec![]);
    let client = || Client::builder(store.clone()).ttl(Duration::from_secs(2)).build();
    let old = [client()?, client()?];
    let serving = [start(&old[0], &schema, 1).await?, start(&old[1], &schema, 1).await?];
    assert_eq!(schema.get(), MIGRATIONS[..1]);

    // The old instances exclude the migration.
    let impatient = client()?.write("schema").build()?.lock().timeout(Duration::from_millis(50)).await;
    assert_eq!(impatient.unwrap_err().kind(), ErrorKind::Timeout);
    let new = [client()?, client()?, client()?, client()?, client()?];
    let starting = futures_util::future::join_all(new.iter().map(|client| start(client, &schema, MIGRATIONS.len())));
    let drain = async {
        for guard in serving {
            assert_eq!(schema.get(), MIGRATIONS[..1], "nothing changes while an old instance runs");
            tokio::time::sleep(Duration::from_millis(100)).await;
            guard.release().await?;
        }
        Ok(())
    };
    let (started, drained): (_, Result<()>) = tokio::join!(starting, drain);
    drained?;
    let started = started.into_iter().collect::<Result<Vec<Guard>>>()?;
    println!("{} instances run with {:?}", started.len(), schema.get());
    assert_eq!(schema.get(), MIGRATIONS, "each was applied once, in order");
    assert!(started.iter().all(Guard::is_held), "and now they run side by side");
    for guard in started {
        guard.release().await?;
    }
    Ok(())
}
