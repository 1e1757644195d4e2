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
use crate::record::{Entry, Micros, Notification, Op, Outcome, Permits, Record, Reply, RequestId};
use crate::store::builtin::postgres::connection::pool::Class;
use crate::store::builtin::postgres::{Inner, notifications};

/// After a later migration, this statement fails until the store has noticed the migration.
const READ_AGAIN: &str = "SELECT @tenure_read($1)";
const REPLACE: &str = "SELECT @tenure_replace($1, $2::bigint, $3::bigint, $4::bigint, nullif($5, ''), nullif($6, '')::bytea, \
                       $7::boolean, $8::json)";

/// How long a task waits for its turn. The connection of the task before it may hang.
const LONGEST_TURN: Duration = Duration::from_secs(1);
/// While a verified transaction keeps a request out, the request asks again after this time, because nobody sends a notification when
/// a transaction ends.
const TRANSACTION_POLL: Micros = 20_000;
/// If the server refuses so many writes while the row stays the same, a verified transaction has locked the row. Fewer refusals do
/// not show that, because another client also locks the row for a moment.
const REFUSALS: u32 = 4;

/// The tasks of this process change a row one after another, so that they do not make each other try again. Several locks share
/// each mutex.
pub(crate) struct Turns([tokio::sync::Mutex<()>; 64]);

impl Turns {
    pub(crate) fn new() -> Self {
        Self(std::array::from_fn(|_| tokio::sync::Mutex::new(())))
    }

    fn of(&self, name: &str) -> &tokio::sync::Mutex<()> {
        let hash: usize = name.bytes().map(usize::from).sum();
        &self.0[hash % self.0.len()]
    }
}

pub(super) fn class_of(op: &Op) -> Class {
    Class { is_renewal: matches!(op, Op::Renew(_)), ..Class::SLOW }
}

/// Carries out an operation on a row that was read, and on the newer one if it has changed meanwhile.
pub(super) async fn apply(store: &Arc<Inner>, key: &Key, op: &Op, mut row: Answer) -> Result<Reply> {
    let work = {
        let store = store.clone();
        let key = key.clone();
        let op = op.clone();
        async move {
            let turn = store.turns.of(key.as_str());
            let _turn_guard = match turn.try_lock() {
                Ok(guard) => Some(guard),
                Err(_) => {
                    let guard = Env::system().timeout(LONGEST_TURN, turn.lock()).await;
                    // The task that had the turn may have changed the row.
                    let text = store.database.query_one(class_of(&op), READ_AGAIN, &[&encode(&key)]).await?;
                    row = Answer::parse(&text)?;
                    guard
                }
            };
            replace(&store, &key, &op, row).await
        }
    };
    store.database.in_task(work).await
}

/// Applies the rule to the row, and writes the result. If the server refuses the write, it begins again with the server's row.
async fn replace(store: &Inner, key: &Key, op: &Op, mut row: Answer) -> Result<Reply> {
    let mut refusals = 0;
    loop {
        let before = row.record(key)?;
        let is_verified = refusals >= REFUSALS;

        let mut after = before.clone();
        if is_verified {
            add_transaction(&mut after, op, row.now);
        }
        let (reply, notifications) = after.apply(op, row.now, &store.inbox);
        // The transaction was only added for the rule, and must not be stored.
        after.holders.retain(|holder| holder.id != TRANSACTION);
        if after.is_empty() {
            after.limit = before.limit;
        }

        let mut messages: Vec<Message> = notifications.iter().map(Message::of).collect();
        // The first waiter has to ask again. The reply then tells it to ask often enough to see the end of the transaction.
        if is_verified
            && let Some(first_waiter) = after.queue.first()
            && first_waiter.id != op.id()
        {
            messages.push(Message::waking(first_waiter));
        }
        // A client without an inbox gets no notifications.
        messages.retain(|message| !message.inbox.is_empty());

        // A hold is written even if the row has it already: the standby may still lack it, and only a write waits for the standby.
        let is_held = matches!(reply.outcome, Outcome::Held { .. });
        let polls = store.inbox.is_empty();
        let needs_write = is_held || has_changed(&before, &after, op.id(), reply.now, polls);
        if !needs_write {
            // If the request was in the queue before, the holder knows already that it wants the lock.
            let was_queued = before.queue.iter().any(|waiter| waiter.id == op.id());
            if !was_queued {
                for message in messages {
                    let _ = notifications::send(&store.database, &message.inbox, &message.text).await;
                }
            }
            return Ok(reply);
        }

        let change = Change {
            old_version: row.version,
            row: Row::of(&after),
            has_new_holder: has_new_holder(&before, &after),
            messages,
        };
        let answer = write(store, key, op, change).await?;
        if answer.done {
            return Ok(reply);
        }
        let is_same_row = row.version > 0 && answer.version == row.version;
        refusals = if is_same_row {
            refusals + 1
        } else if is_verified {
            // Another client has changed the row. One more refusal confirms the transaction that was found before.
            REFUSALS - 1
        } else {
            0
        };
        row = answer;
    }
}

/// Asks the server to make the change. The answer says whether it has, and has the present row.
async fn write(store: &Inner, key: &Key, op: &Op, change: Change) -> Result<Answer> {
    let pairs = change.messages.into_iter().map(|message| vec![message.inbox, message.text]);
    let messages = serde_json::Value::from_iter(pairs).to_string();
    let parameters: [&str; 8] = [
        &encode(key),
        &change.old_version.to_string(),
        &change.row.fence.to_string(),
        &change.row.until.to_string(),
        &change.row.holder,
        &change.row.data,
        &change.has_new_holder.to_string(),
        &messages,
    ];
    let text = store.database.write_one(class_of(op), REPLACE, &parameters).await?;
    Answer::parse(&text)
}

/// An owner that enters again is no new holder. Its requests share a fence.
fn has_new_holder(before: &Record, after: &Record) -> bool {
    let held_before =
        |holder: &Entry| before.holders.iter().any(|earlier| earlier.id == holder.id || earlier.fence == holder.fence);
    !after.holders.iter().all(held_before)
}

/// Whether the request `id` has changed the record enough to write it. The expiry of the record as a whole does not count.
///
/// If the waiter `polls`, the later expiry of its entry in the queue only counts once half of the entry's time has passed.
fn has_changed(before: &Record, after: &Record, id: RequestId, now: Micros, polls: bool) -> bool {
    let ignores_refresh = polls && is_entry_fresh(before, after, id, now);
    let without_expiries = |record: &Record| {
        let mut record = record.clone();
        record.expires = 0;
        for waiter in &mut record.queue {
            if ignores_refresh && waiter.id == id {
                waiter.until = 0;
            }
        }
        record
    };
    without_expiries(before) != without_expiries(after)
}

/// Whether the waiter's old entry still has more than half of the time that its refreshed entry has.
fn is_entry_fresh(before: &Record, after: &Record, id: RequestId, now: Micros) -> bool {
    let time_left = |record: &Record| {
        let waiter = record.queue.iter().find(|waiter| waiter.id == id)?;
        Some(waiter.until - now)
    };
    match (time_left(before), time_left(after)) {
        (Some(old), Some(refreshed)) => old > refreshed / 2,
        _ => false,
    }
}

/// A transaction that has verified the lock keeps everybody else out. So to the rule it is one more holder, with all permits.
fn add_transaction(record: &mut Record, op: &Op, now: Micros) {
    if record.is_empty()
        && let Op::Acquire(acquire) = op
    {
        record.limit = acquire.permits.limit();
    }
    let until = now + TRANSACTION_POLL;
    let all_permits = record.limit.max(1);
    record.expires = record.expires.max(until);
    record.holders.push(transaction_as_holder(all_permits, until));
}

/// A write that replaces a lock's row, if the row still has `old_version`.
struct Change {
    old_version: u64,
    row: Row,
    has_new_holder: bool,
    /// The server sends these with the write.
    messages: Vec<Message>,
}

/// A notification, as it is sent.
struct Message {
    inbox: String,
    text: String,
}

impl Message {
    fn of(notification: &Notification) -> Self {
        Self { inbox: notification.inbox.to_string(), text: notification.to_string() }
    }

    /// Makes a waiter ask again.
    fn waking(waiter: &Entry) -> Self {
        Self { inbox: waiter.inbox.to_string(), text: format!("wake {}", waiter.id) }
    }
}

/// A row to be written. An empty text stands for `NULL`.
struct Row {
    fence: u64,
    until: Micros,
    holder: String,
    data: String,
}

impl Row {
    /// A free lock and a lone exclusive holder have short forms. Any other row has the whole record in `data`.
    fn of(record: &Record) -> Self {
        let Record { fence, limit, retention, expires, holders, queue, tombstones } = record;
        let has_only_holders = queue.is_empty() && tombstones.is_empty() && *retention == 0;
        let is_plain =
            |holder: &Entry| holder.permits == Permits::ALL && *limit == Permits::ALL && holder.owner.is_none();
        match holders.as_slice() {
            [] if has_only_holders => Self { fence: *fence, until: 0, holder: String::new(), data: String::new() },
            [holder] if has_only_holders && is_plain(holder) => Self {
                fence: *fence,
                until: holder.until,
                holder: holder.id.to_string(),
                data: holder_data(&holder.inbox, &holder.meta),
            },
            _ => Self { fence: *fence, until: *expires, holder: String::new(), data: to_hex(&record.to_bytes()) },
        }
    }
}
