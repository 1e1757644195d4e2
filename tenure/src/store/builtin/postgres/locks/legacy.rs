//! Locks in a database whose migration is older than the rule in SQL. The client applies the rule itself, and replaces
//! the row if the row is still the same.
//!
//! It is safe beside all other clients of such a database, but a distant client may have to try many times.

use std::sync::Arc;
use std::time::Duration;

use super::row::{Answer, encode, holder_data, to_hex};
use super::verify::{TRANSACTION, transaction_as_holder};
use crate::base::env::Env;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::{Entry, Micros, Op, Outcome, Permits, Record, Reply, RequestId};
use crate::store::builtin::postgres::connection::pool::Class;
use crate::store::builtin::postgres::{Inner, notifications};

/// After a later migration, this statement fails until the store has noticed the migration.
const READ_AGAIN: &str = "SELECT @tenure_read($1)";
const REPLACE: &str = "SELECT @tenure_replace($1, $2::bigint, $3::bigint, $4::bigint, nullif($5, ''), nullif($6, '')::bytea, \
                       $7::boolean, $8::json)";

/// How long a task waits for its turn. The connection of the task before may hang.
const LONGEST_TURN: Duration = Duration::from_secs(1);
/// When a request that a verified transaction keeps out asks again. Nobody notifies of the end of a transaction.
const VERIFIED: Micros = 20_000;
/// A competitor locks the row for a moment, too. Only so many refusals of one version show a verified transaction.
const REFUSALS: u32 = 4;

/// The tasks of this process change the rows of a group one after another. So they do not make each other try again.
pub(crate) struct Turns([tokio::sync::Mutex<()>; 64]);

impl Turns {
    pub(crate) fn new() -> Self {
        Self(std::array::from_fn(|_| Default::default()))
    }

    fn of(&self, name: &str) -> &tokio::sync::Mutex<()> {
        &self.0[name.bytes().map(usize::from).sum::<usize>() % self.0.len()]
    }
}

pub(super) fn class_of(op: &Op) -> Class {
    Class { is_renewal: matches!(op, Op::Renew(_)), ..Class::SLOW }
}

/// Carries out an operation on a row that was read, and on the newer one if it has changed meanwhile.
pub(super) async fn apply(store: &Arc<Inner>, key: &Key, op: &Op, mut row: Answer) -> Result<Reply> {
    let (database, store, key, op) = (&store.database, store.clone(), key.clone(), op.clone());
    let reply = database.in_task(async move {
        let turn = store.turns.of(key.as_str());
        let mut _turn = turn.try_lock().ok();
        if _turn.is_none() {
            _turn = Env::system().timeout(LONGEST_TURN, turn.lock()).await;
            row = Answer::parse(&store.database.query_one(class_of(&op), READ_AGAIN, &[&encode(&key)]).await?)?;
        }
        replace(&store, &key, &op, row).await
    });
    reply.await
}

async fn replace(store: &Inner, key: &Key, op: &Op, mut row: Answer) -> Result<Reply> {
    let mut refusals = 0;
    loop {
        let (before, is_verified) = (row.record(key)?, refusals >= REFUSALS);
        let mut record = before.clone();
        if is_verified {
            add_transaction(&mut record, op, row.now);
        }
        let (reply, notifications) = record.apply(op, row.now, &store.inbox);
        record.holders.retain(|holder| holder.id != TRANSACTION);
        if record.is_empty() {
            record.limit = before.limit;
        }
        let mut messages: Vec<_> =
            notifications.iter().map(|one| vec![one.inbox.to_string(), one.to_string()]).collect();
        // Its next reply tells it to ask often enough to see the end of the transaction.
        let next = record.queue.first().filter(|next| is_verified && next.id != op.id());
        messages.extend(next.map(|next| vec![next.inbox.to_string(), format!("wake {}", next.id)]));
        messages.retain(|message| !message[0].is_empty());
        // A hold that the row has already may be missing on the standby. Only a write waits for that.
        if !matches!(reply.outcome, Outcome::Held { .. })
            && is_unchanged(&before, &record, op.id(), reply.now, store.inbox.is_empty())
        {
            // The holder knows already that a waiter in the queue wants the lock.
            if before.queue.iter().all(|entry| entry.id != op.id()) {
                for message in messages {
                    let _ = notifications::send(&store.database, &message[0], &message[1]).await;
                }
            }
            return Ok(reply);
        }
        // An owner that enters again shares a fence.
        let is_new =
            |holder: &Entry| !before.holders.iter().any(|other| other.id == holder.id || other.fence == holder.fence);
        let has_new_holder = record.holders.iter().any(is_new).to_string();
        let messages = serde_json::Value::from(messages).to_string();
        let Row { fence, until, holder, data } = Row::of(&record);
        let (version, fence, until) = (row.version.to_string(), fence.to_string(), until.to_string());
        let parameters = [&*encode(key), &version, &fence, &until, &holder, &data, &has_new_holder, &messages];
        let answer = Answer::parse(&store.database.write_one(class_of(op), REPLACE, &parameters).await?)?;
        if answer.done {
            return Ok(reply);
        }
        // After a change by somebody else, one more refusal confirms a transaction that was found before.
        refusals = match answer.version == row.version && row.version > 0 {
            true => refusals + 1,
            false if is_verified => REFUSALS - 1,
            false => 0,
        };
        row = answer;
    }
}

/// Whether the row need not be written. A waiter that polls only refreshes its entry when half of its time has passed.
fn is_unchanged(before: &Record, after: &Record, id: RequestId, now: Micros, polls: bool) -> bool {
    let left = |record: &Record| record.queue.iter().find(|entry| entry.id == id).map(|entry| entry.until - now);
    let is_fresh = polls && left(before).zip(left(after)).is_some_and(|(old, new)| old > new / 2);
    let without_times = |record: &Record| {
        let mut record = Record { expires: 0, ..record.clone() };
        record.queue.iter_mut().filter(|entry| is_fresh && entry.id == id).for_each(|entry| entry.until = 0);
        record
    };
    without_times(before) == without_times(after)
}

/// A transaction that has verified the lock keeps everybody else out. So to the rule it is one more holder.
fn add_transaction(record: &mut Record, op: &Op, now: Micros) {
    if let (true, Op::Acquire(acquire)) = (record.is_empty(), op) {
        record.limit = acquire.permits.limit();
    }
    record.expires = record.expires.max(now + VERIFIED);
    record.holders.push(transaction_as_holder(record.limit.max(1), now + VERIFIED));
}

/// A row to be written.
struct Row {
    fence: u64,
    until: Micros,
    holder: String,
    data: String,
}

impl Row {
    fn of(record: &Record) -> Self {
        let Record { fence, limit, retention, expires, holders, queue, tombstones } = record;
        let is_alone = queue.is_empty() && tombstones.is_empty() && *retention == 0;
        match &holders[..] {
            [] if is_alone => Self { fence: *fence, until: 0, holder: String::new(), data: String::new() },
            [one] if is_alone && one.permits == Permits::ALL && *limit == Permits::ALL && one.owner.is_none() => Self {
                fence: *fence,
                until: one.until,
                holder: one.id.to_string(),
                data: holder_data(&one.inbox, &one.meta),
            },
            _ => Self { fence: *fence, until: *expires, holder: String::new(), data: to_hex(&record.to_bytes()) },
        }
    }
}
