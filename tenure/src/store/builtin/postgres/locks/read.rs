//! Reads locks. It writes nothing, so it works on a standby, and with the right `SELECT` alone.

use std::collections::HashSet;

use super::row::{Answer, encode, from_hex, sorted_keys};
use super::verify::transaction_as_holder;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::{Entry, Micros, Permits, Record, RequestId};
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

/// A transaction that has verified the lock.
struct Verifier {
    /// Its Postgres backend, or zero if the transaction is prepared.
    pid: u32,
    /// The [`mark`] of the holder that it has verified.
    holder_mark: u32,
}

/// One result for each key, in one round trip.
pub(crate) async fn snapshots(store: &Inner, keys: &[Key]) -> Result<Vec<Result<Snapshot>>> {
    let statement = if store.upkeep.has_rule()? { "SELECT @tenure_show($1::json)" } else { ROWS };
    let names = serde_json::Value::from_iter(keys.iter().map(encode)).to_string();
    let mut rows = store.database.query(Class::QUICK, statement, &[&names]).await?.into_iter();
    let mut snapshots = Vec::with_capacity(keys.len());
    for key in keys {
        let row = rows.next().unwrap_or_default();
        snapshots.push(snapshot(key, &row));
    }
    Ok(snapshots)
}

/// Reads what `tenure_show` returns for one lock. It has up to three parts, with `;` between them:
///
/// 1. the lock's row,
/// 2. a record of the other requests: the waiters, the tombstones, and the holders whose hold has ended,
/// 3. the transactions that have verified the lock.
fn snapshot(key: &Key, text: &str) -> Result<Snapshot> {
    let mut parts = text.split(';');
    let row_text = parts.next().unwrap_or_default();
    let others_text = parts.next().unwrap_or_default();
    let verifiers_text = parts.next().unwrap_or_default();

    let row = Answer::parse(row_text)?;
    // The row of a free lock still has the last fence. Only the rule needs that, so the snapshot is empty.
    let is_free = row.until <= row.now;
    let mut record = if is_free { Record::default() } else { row.record(key)? };

    let others = match from_hex(others_text) {
        Some(bytes) if !bytes.is_empty() => Record::from_bytes(&bytes).ok_or_else(|| damaged(key))?,
        _ => Record::default(),
    };
    add_waiters(&mut record, &others);
    add_tombstones(&mut record, &others);
    add_verifiers(&mut record, &others, verifiers_text)?;
    Ok(Snapshot { record, now: row.now })
}

/// Adds the waiters that only the table `tenure_request` has. A waiter that both records have counts once, and a holder is no waiter.
fn add_waiters(record: &mut Record, others: &Record) {
    if others.queue.is_empty() {
        return;
    }
    record.limit = known_limit(record, others);
    let mut seen: HashSet<RequestId> = record.holders.iter().map(|holder| holder.id).collect();
    let mut queue = Vec::new();
    for waiter in others.queue.iter().chain(&record.queue) {
        let is_new = seen.insert(waiter.id);
        if is_new {
            queue.push(waiter.clone());
        }
    }
    record.queue = queue;
}

/// Adds the tombstones that only the table `tenure_request` has.
fn add_tombstones(record: &mut Record, others: &Record) {
    let known: HashSet<RequestId> = record.tombstones.iter().map(|tombstone| tombstone.id).collect();
    let missing = others.tombstones.iter().filter(|tombstone| !known.contains(&tombstone.id));
    record.tombstones.extend(missing.cloned());
}

/// Shows a transaction as a holder if the hold that it has verified has ended, because the transaction still keeps those permits.
fn add_verifiers(record: &mut Record, others: &Record, verifiers_text: &str) -> Result<()> {
    let marks_of_holders: Vec<u32> = record.holders.iter().map(mark).collect();
    for word in verifiers_text.split_whitespace() {
        let verifier = Verifier::parse(word).ok_or_else(|| unexpected(word))?;
        if marks_of_holders.contains(&verifier.holder_mark) {
            continue;
        }
        record.limit = known_limit(record, others);
        let ended_holder = others.holders.iter().find(|holder| mark(holder) == verifier.holder_mark);
        let permits = match ended_holder {
            Some(holder) => holder.permits,
            None => record.limit,
        };
        let meta = verifier.description().into();
        record.holders.push(Entry { meta, ..transaction_as_holder(permits, Micros::MAX) });
    }
    Ok(())
}

/// The number of permits that the lock has. A record with the limit zero does not know it.
fn known_limit(record: &Record, others: &Record) -> u32 {
    if record.limit > 0 {
        record.limit
    } else if others.limit > 0 {
        others.limit
    } else {
        Permits::ALL
    }
}

/// The part of a request's id that `tenure_verify` puts into its advisory lock: the last 32 bits.
fn mark(entry: &Entry) -> u32 {
    u128::from_be_bytes(*entry.id.as_bytes()) as u32
}

impl Verifier {
    /// Reads `pid:mark`.
    fn parse(word: &str) -> Option<Self> {
        let (pid, holder_mark) = word.split_once(':')?;
        Some(Self { pid: pid.parse().ok()?, holder_mark: holder_mark.parse().ok()? })
    }

    /// Tells an operator what holds the lock, and how to end it.
    fn description(&self) -> String {
        let pid = self.pid;
        if pid == 0 {
            "a verified transaction that is prepared; find it in pg_prepared_xacts, and commit it or roll it back"
                .to_owned()
        } else {
            format!("a verified transaction of Postgres backend {pid}; end it with SELECT pg_terminate_backend({pid})")
        }
    }
}
