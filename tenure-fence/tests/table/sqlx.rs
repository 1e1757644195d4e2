//! `check_sqlx`. It shares its statement and its messages with `check_tokio_postgres`, so these tests cover only the
//! rest.

use sqlx_core::connection::Connection;
use sqlx_core::executor::Executor;
use sqlx_core::query::query;
use sqlx_core::query_scalar::query_scalar;
use sqlx_postgres::{PgConnection, Postgres};
use tenure_fence::{ErrorKind, Fence, FenceTable};

use crate::postgres::{newest, server, table, until_waiting};
use crate::{INVALID_FENCES, a_late_and_a_present_hold, invalid_names, kind};

async fn connect() -> PgConnection {
    PgConnection::connect(&server().url()).await.expect("the server lets us in")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_that_was_paused_past_its_hold_writes_nothing_by_sqlx() {
    let table = table("sqlx_paused").await;
    let mut connection = connect().await;
    query::<Postgres>("CREATE TABLE sqlx_account (balance bigint)").execute(&mut connection).await.unwrap();
    query::<Postgres>("INSERT INTO sqlx_account VALUES (100)").execute(&mut connection).await.unwrap();
    let (late, present) = a_late_and_a_present_hold().await;
    for (hold, accepted) in [(&present, true), (&late, false), (&present, true)] {
        let mut tx = connection.begin().await.unwrap();
        let checked = table.check_sqlx(&mut tx, "account-7", hold.fence()).await;
        assert_eq!(kind(checked), (!accepted).then_some(ErrorKind::Stale));
        // Whether or not somebody looks.
        let _ = query("UPDATE sqlx_account SET balance = balance - 10").execute(&mut *tx).await;
        let _ = tx.commit().await;
    }
    let balance: i64 =
        query_scalar::<Postgres, _>("SELECT balance FROM sqlx_account").fetch_one(&mut connection).await.unwrap();
    assert_eq!((balance, newest("sqlx_paused").await), (80, Some(i64::try_from(present.fence()).unwrap())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sqlx_asks_to_retry_after_a_conflict() {
    let table = table("sqlx_again").await;
    let (mut one, mut other) = (connect().await, connect().await);
    query::<Postgres>("SET application_name = 'sqlx_again'").execute(&mut other).await.unwrap();
    let mut first = one.begin().await.unwrap();
    table.check_sqlx(&mut first, "r", Fence::new(7)).await.unwrap();
    let checking = table.clone();
    let task = tokio::spawn(async move {
        let mut tx = other.begin().await.unwrap();
        tx.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE").await.unwrap();
        checking.check_sqlx(&mut tx, "r", Fence::new(8)).await
    });
    until_waiting("sqlx_again", 1).await;
    first.commit().await.unwrap();
    let error = task.await.unwrap().unwrap_err();
    assert!(error.kind() == ErrorKind::Retry && error.to_string().contains("40001"), "{error}");
    assert_eq!(newest("sqlx_again").await, Some(7));
}

#[tokio::test]
async fn sqlx_refuses_a_check_without_a_transaction() {
    let table = table("sqlx_outside").await;
    let mut connection = connect().await;
    assert_eq!(kind(table.check_sqlx(&mut connection, "r", Fence::new(1)).await), Some(ErrorKind::Invalid));
    let mut tx = connection.begin().await.unwrap();
    for (fence, expected) in INVALID_FENCES {
        assert_eq!(kind(table.check_sqlx(&mut tx, "r", fence).await), Some(expected), "{fence}");
    }
    for name in invalid_names() {
        assert_eq!(kind(table.check_sqlx(&mut tx, &name, Fence::new(1)).await), Some(ErrorKind::Invalid), "{name:?}");
    }
    tx.rollback().await.unwrap();
    let mut tx = connection.begin().await.unwrap();
    let missing = FenceTable::named("nowhere").unwrap();
    assert_eq!(kind(missing.check_sqlx(&mut tx, "r", Fence::new(1)).await), Some(ErrorKind::Invalid));
    tx.rollback().await.unwrap();
    assert_eq!(newest("sqlx_outside").await, None);
}

#[tokio::test]
async fn sqlx_checks_through_a_pooler() {
    let (table, pooler) = (table("sqlx_pooled").await, testkit::PgBouncer::start(server()));
    for (fence, expected) in [(5, None), (6, None), (4, Some(ErrorKind::Stale))] {
        let mut connection = PgConnection::connect(&pooler.url()).await.unwrap();
        let mut tx = connection.begin().await.unwrap();
        assert_eq!(kind(table.check_sqlx(&mut tx, "r", Fence::new(fence)).await), expected);
        let _ = tx.commit().await;
    }
    assert_eq!(newest("sqlx_pooled").await, Some(6));
}
