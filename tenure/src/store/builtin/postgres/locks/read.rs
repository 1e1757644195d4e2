//! Reads locks. It writes nothing, so it works on a standby, and with the right `SELECT` alone.

use std::collections::HashSet;

use super::row::{Answer, encode, from_hex, sorted_keys};
use super::verify::transaction_as_holder;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::{Entry, Micros, Permits, Record};
use crate::store::builtin::postgres::Inner;
use crate::store::builtin::postgres::connection::pool::Class;
use crate::store::builtin::postgres::errors::{damaged, unexpected};
use crate::store::shared::Snapshot;

/// What `tenure_show` returns, from the locks' rows alone.
const ROWS: &str = r"
    SELECT concat_ws(' ', 'f', (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, coalesce((
        SELECT concat_ws(' ', version, fence, until, coalesce(holder, '-'), coalesce(E'\\x' || encode(data, 'hex'), '-'))
        FROM @tenure_lock WHERE name = wanted), '0 0 0 - -'))
    FROM json_array_elements_text($1::json) wanted";

/// The locks that have not expired, and those that a transaction has verified.
const NAMES: &str = "SELECT name FROM @tenure_lock WHERE until > (SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint) \
                     OR hashtext(tableoid || name) IN (SELECT classid::int FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 2)";

pub(crate) async fn names(store: &Inner) -> Result<Vec<Key>> {
    sorted_keys(&store.database.query(Class::SLOW, NAMES, &[]).await?)
}

/// One result for each key, in one round trip.
pub(crate) async fn snapshots(store: &Inner, keys: &[Key]) -> Result<Vec<Result<Snapshot>>> {
    let statement = if store.upkeep.has_rule()? { "SELECT @tenure_show($1::json)" } else { ROWS };
    let names = serde_json::Value::from_iter(keys.iter().map(encode)).to_string();
    let mut rows = store.database.query(Class::QUICK, statement, &[&names]).await?.into_iter();
    Ok(keys.iter().map(|key| snapshot(key, &rows.next().unwrap_or_default())).collect())
}

fn snapshot(key: &Key, text: &str) -> Result<Snapshot> {
    let mut parts = text.split(';');
    let row = Answer::parse(parts.next().unwrap_or_default())?;
    // The rule needs the last fence of a free lock, which is no news to others.
    let mut record = if row.until > row.now { row.record(key)? } else { Record::default() };
    let rest = match parts.next().and_then(from_hex).filter(|bytes| !bytes.is_empty()) {
        Some(bytes) => Record::from_bytes(&bytes).ok_or_else(|| damaged(key))?,
        None => Record::default(),
    };
    add_requests(&mut record, &rest);
    let holders: Vec<u32> = record.holders.iter().map(mark).collect();
    for verifier in parts.next().unwrap_or_default().split_whitespace() {
        let read = verifier.split_once(':').and_then(|(pid, id)| Some((pid.parse().ok()?, id.parse().ok()?)));
        let (pid, id): (u32, u32) = read.ok_or_else(|| unexpected(verifier))?;
        if !holders.contains(&id) {
            record.limit = limit(&record, &rest);
            let permits =
                rest.holders.iter().find(|ended| mark(ended) == id).map_or(record.limit, |ended| ended.permits);
            let text = match pid {
                0 => "a verified transaction that is prepared; find it in pg_prepared_xacts, and commit it or roll it back".to_owned(),
                _ => format!("a verified transaction of Postgres backend {pid}; end it with SELECT pg_terminate_backend({pid})"),
            };
            record.holders.push(Entry { meta: text.into(), ..transaction_as_holder(permits, Micros::MAX) });
        }
    }
    Ok(Snapshot { record, now: row.now })
}

/// Adds the waiters and tombstones that only `tenure_request` has.
fn add_requests(record: &mut Record, rest: &Record) {
    if !rest.queue.is_empty() {
        record.limit = limit(record, rest);
        let mut seen: HashSet<_> = record.holders.iter().map(|entry| entry.id).collect();
        record.queue = rest.queue.iter().chain(&record.queue).filter(|entry| seen.insert(entry.id)).cloned().collect();
    }
    let known: HashSet<_> = record.tombstones.iter().map(|tombstone| tombstone.id).collect();
    record.tombstones.extend(rest.tombstones.iter().filter(|tombstone| !known.contains(&tombstone.id)).cloned());
}

fn limit(record: &Record, rest: &Record) -> u32 {
    [record.limit, rest.limit].into_iter().find(|limit| *limit > 0).unwrap_or(Permits::ALL)
}

/// The part of a request's id that `tenure_verify` puts into its advisory lock.
fn mark(entry: &Entry) -> u32 {
    u128::from_be_bytes(*entry.id.as_bytes()) as u32
}
