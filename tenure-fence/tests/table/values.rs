//! `Fence` as a SQL parameter and a column value, with each client.

use std::error::Error;

use tenure_fence::Fence;

use crate::postgres::{connect, server};

/// Each token that fits a `BIGINT`, with the text that the database shows for it.
const STORABLE: [(Fence, &str); 3] = [
    (Fence::NONE, "0"),
    (Fence::new(1_800_000_000_000_007), "1800000000000007"),
    (Fence::new((1 << 63) - 1), "9223372036854775807"),
];
const TOO_LARGE: Fence = Fence::new(1 << 63);
const TOO_LARGE_MESSAGE: &str = "invalid fence 9223372036854775808";
const NEGATIVE_MESSAGE: &str = "invalid fence -1";

#[track_caller]
fn assert_says(error: &dyn Error, message: &str) {
    let text = format!("{error}: {}", error.source().map(ToString::to_string).unwrap_or_default());
    assert!(text.contains(message), "{text}");
}

#[test]
fn a_token_converts_to_and_from_i64_and_never_wraps() {
    for (fence, text) in STORABLE {
        let number: i64 = text.parse().unwrap();
        assert_eq!(i64::try_from(fence), Ok(number));
        assert_eq!(Fence::try_from(number), Ok(fence));
    }
    assert!(i64::try_from(TOO_LARGE).is_err());
    assert!(Fence::try_from(-1_i64).is_err());
}

#[tokio::test]
async fn tokio_postgres_binds_and_reads_a_token() {
    let client = connect().await;
    for (fence, text) in STORABLE {
        let row = client.query_one("SELECT $1::bigint, $1::bigint::text", &[&fence]).await.unwrap();
        assert_eq!((row.get::<_, Fence>(0), row.get::<_, &str>(1)), (fence, text));
    }

    assert_says(&client.query_one("SELECT $1::bigint", &[&TOO_LARGE]).await.unwrap_err(), TOO_LARGE_MESSAGE);
    let row = client.query_one("SELECT -1::bigint", &[]).await.unwrap();
    assert_says(&row.try_get::<_, Fence>(0).unwrap_err(), NEGATIVE_MESSAGE);
    assert_says(&client.query_one("SELECT $1::integer", &[&Fence::new(1)]).await.unwrap_err(), "cannot convert");
}

#[tokio::test]
async fn sqlx_binds_and_reads_a_token() {
    use sqlx_core::connection::Connection;
    use sqlx_core::query::query;
    use sqlx_core::row::Row;

    let connection = &mut sqlx_postgres::PgConnection::connect(&server().url()).await.unwrap();
    for (fence, text) in STORABLE {
        let select = query("SELECT $1, $1::text, $2").bind(fence).bind(vec![fence]);
        let row = select.fetch_one(&mut *connection).await.unwrap();
        assert_eq!((row.get::<Fence, _>(0), row.get::<&str, _>(1)), (fence, text));
        assert_eq!(row.get::<Vec<Fence>, _>(2), [fence]);
    }

    let too_large = query("SELECT $1").bind(TOO_LARGE).fetch_one(&mut *connection).await;
    assert_says(&too_large.unwrap_err(), TOO_LARGE_MESSAGE);
    let row = query("SELECT -1::bigint").fetch_one(&mut *connection).await.unwrap();
    assert_says(&row.try_get::<Fence, _>(0).unwrap_err(), NEGATIVE_MESSAGE);
}

#[test]
fn rusqlite_binds_and_reads_a_token() {
    let connection = rusqlite::Connection::open_in_memory().unwrap();
    for (fence, text) in STORABLE {
        let row = connection.query_row("SELECT ?1, CAST(?1 AS TEXT)", [fence], |row| Ok((row.get(0)?, row.get(1)?)));
        assert_eq!(row, Ok((fence, text.to_owned())));
    }

    let read = |row: &rusqlite::Row<'_>| row.get::<_, Fence>(0);
    assert_says(&connection.query_row("SELECT ?1", [TOO_LARGE], read).unwrap_err(), TOO_LARGE_MESSAGE);
    assert_says(&connection.query_row("SELECT -1", [], read).unwrap_err(), NEGATIVE_MESSAGE);
}
