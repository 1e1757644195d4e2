//! A SQLite file does not grow without limit.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::{place, request};
use rusqlite::Connection;
use tenure::Key;
use tenure::record::{Acquire, Op, Permits};
use tenure::store::{Sqlite, Store};

/// A request for a share of `name`.
fn acquire(name: &str, id: u128, ttl: Duration, meta: usize) -> (Key, Op) {
    let acquire = Acquire { permits: Permits::SHARED, meta: vec![b'x'; meta].into(), ..request(id, ttl) };
    (Key::new(name).unwrap(), Op::Acquire(acquire))
}

fn records(path: &Path) -> u32 {
    Connection::open(path).unwrap().query_row("SELECT count(*) FROM record", [], |row| row.get(0)).unwrap()
}

#[tokio::test]
async fn expired_records_are_deleted_from_the_file() {
    let (_folder, path) = place();
    let store = Sqlite::open(&path).unwrap();
    let used: Vec<_> = (0..1_000).map(|n| acquire(&format!("lock-{n}"), n, Duration::from_secs(1), 0)).collect();
    let start = Instant::now();
    for answer in store.apply_many(&used).await {
        answer.unwrap();
    }
    assert!(records(&path) == 1_000 || start.elapsed() >= Duration::from_secs(1), "some are gone before their time");
    let (key, op) = acquire("in use", 1, Duration::from_secs(100), 0);
    let deadline = Instant::now() + Duration::from_secs(60);
    // Operations that write delete expired records, once a second.
    for n in 0.. {
        let Op::Acquire(op) = &op else { unreachable!() };
        store.apply(&key, &Op::Acquire(Acquire { ttl: op.ttl + Duration::from_secs(n), ..op.clone() })).await.unwrap();
        if records(&path) == 1 {
            break;
        }
        assert!(Instant::now() < deadline, "{} are left", records(&path));
    }
    assert_eq!(store.scan().await.unwrap(), [key]);
}

#[tokio::test]
async fn the_log_is_cut_while_many_write() {
    let (_folder, path) = place();
    let log = path.with_file_name("locks.db-wal");
    let stores = [crate::patient(&path).await, crate::patient(&path).await];
    let mut longest = 0;
    // 64 MiB in all.
    for id in 0..128 {
        let writes = stores.iter().flat_map(|store| [(store, "a"), (store, "b")]).map(|(store, name)| async move {
            let (key, op) = acquire(&format!("{name}-{id}"), id, Duration::from_secs(100), 128 << 10);
            store.apply(&key, &op).await.unwrap();
        });
        futures_util::future::join_all(writes).await;
        longest = longest.max(std::fs::metadata(&log).unwrap().len());
    }
    assert!(longest < 32 << 20, "the log was {longest} bytes long");
}
