//! Locks in a database with an old migration, which lacks the rule in SQL. The client applies the rule itself, and
//! replaces the lock's row if the row is still the same.
//!
//! It is safe beside all other clients of such a database, but a distant client may have to try many times.
//!
//! The record does not show a verified transaction. But such a transaction has locked the row, so the server refuses
//! writes.

use std::sync::Arc;
use std::time::Duration;

use super::row::{Answer, holder_data, name_in_table, to_hex};
use super::statement::class_in_pool;
use super::verify::{TRANSACTION, transaction_as_holder};
use crate::base::env::Env;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::{Entry, Micros, Notification, Op, Outcome, Permits, Record, Reply, RequestId};
use crate::store::builtin::postgres::{Inner, notifications};

/// After a later migration, this statement fails until the store has noticed the migration.
const READ_AGAIN: &str = "SELECT @tenure_read($1)";
const REPLACE: &str = "SELECT @tenure_replace($1, $2::bigint, $3::bigint, $4::bigint, nullif($5, ''), nullif($6, '')::bytea, \
                       $7::boolean, $8::json)";

/// How long a task waits for one of the [`RowMutexes`]. The task that has the mutex may hang on its connection.
const LONGEST_WAIT_FOR_MUTEX: Duration = Duration::from_secs(1);
/// While a verified transaction keeps a request out, the request asks again after this time, because nobody sends a
/// notification when a transaction ends.
const TRANSACTION_POLL: Micros = 20_000;
/// If the server refuses so many writes while the row stays the same, a verified transaction has locked the row. Fewer
/// refusals do not show that, because another client also locks the row for a moment.
const REFUSALS_THAT_SHOW_TRANSACTION: u32 = 4;

/// The tasks of this process change a row one after another, so that they do not make each other try again. Several
/// locks share each mutex.
pub(crate) struct RowMutexes([tokio::sync::Mutex<()>; 64]);

impl RowMutexes {
    pub(crate) fn new() -> Self {
        Self(std::array::from_fn(|_| tokio::sync::Mutex::new(())))
    }

    fn for_lock(&self, name: &str) -> &tokio::sync::Mutex<()> {
        let hash: usize = name.bytes().map(usize::from).sum();
        &self.0[hash % self.0.len()]
    }
}

/// Carries out an operation, starting from the `row` that the server has last returned. It first takes this process's
/// mutex for that row. The work runs in a task, so that a caller that is no longer polled does not keep the mutex.
pub(super) async fn apply(store: &Arc<Inner>, key: &Key, op: &Op, mut row: Answer) -> Result<Reply> {
    let work = {
        let store = store.clone();
        let key = key.clone();
        let op = op.clone();
        async move {
            let mutex = store.row_mutexes.for_lock(key.as_str());
            let _guard = match mutex.try_lock() {
                Ok(guard) => Some(guard),
                Err(_) => {
                    // If the time runs out, the task goes on without the mutex. That is safe, because the server checks
                    // each write.
                    let guard = Env::system().timeout(LONGEST_WAIT_FOR_MUTEX, mutex.lock()).await;
                    // The task that had the mutex may have changed the row.
                    let text =
                        store.database.query_one(class_in_pool(&op), READ_AGAIN, &[&name_in_table(&key)]).await?;
                    row = Answer::parse(&text)?;
                    guard
                }
            };

            apply_and_write(&store, &key, &op, row).await
        }
    };
    store.database.in_task(work).await
}

/// Applies the rule to the row, and writes the result. If the server refuses the write, this begins again with the
/// server's row.
///
/// The server refuses if another client has changed the row, or if a verified transaction keeps the lock. Several
/// refusals for an unchanged row show such a transaction, and from then on the rule treats it as a holder.
async fn apply_and_write(store: &Inner, key: &Key, op: &Op, mut row: Answer) -> Result<Reply> {
    let mut refusals = 0;
    loop {
        let before = row.record(key)?;
        let is_kept_by_transaction = refusals >= REFUSALS_THAT_SHOW_TRANSACTION;

        let mut after = before.clone();
        if is_kept_by_transaction {
            add_transaction(&mut after, op, row.now);
        }
        let (reply, notifications_of_rule) = after.apply(op, row.now, &store.inbox);

        // The transaction was only added for the rule, and must not be stored.
        after.holders.retain(|holder| holder.id != TRANSACTION);
        // Without holders and waiters, the limit means nothing, and is not worth a write.
        if after.is_empty() {
            after.limit = before.limit;
        }

        let mut messages: Vec<Message> = notifications_of_rule.iter().map(Message::of).collect();
        // Nobody sends a notification when the transaction ends, so the first waiter has to poll. Once woken, it finds
        // the transaction too, and starts to do so.
        if is_kept_by_transaction
            && let Some(first_waiter) = after.queue.first()
            && first_waiter.id != op.id()
        {
            messages.push(Message::waking(first_waiter));
        }
        messages.retain(|message| !message.inbox.is_empty());

        // We may only report a hold that the synchronous standby has too, and only a write waits for the standby.
        let is_held = matches!(reply.outcome, Outcome::Held { .. });
        let client_polls = store.inbox.is_empty();
        let needs_write = is_held || has_changed(&before, &after, op.id(), reply.now, client_polls);
        if !needs_write {
            // A queued request polls, and would repeat its messages each time. The holder has already been notified.
            let was_queued = before.queue.iter().any(|waiter| waiter.id == op.id());
            if !was_queued {
                // There is no write that could carry the messages.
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

        // The version zero means that the lock has no row, so no transaction can have locked one.
        let is_same_row = row.version > 0 && answer.version == row.version;
        refusals = if is_same_row {
            refusals + 1
        } else if is_kept_by_transaction {
            // Another client has changed the row, so the transaction may have ended. The next round tries without the
            // transaction, but a single further refusal is enough to show it again.
            REFUSALS_THAT_SHOW_TRANSACTION - 1
        } else {
            0
        };
        row = answer;
    }
}

/// Asks the server to make the change. The answer says whether the server has made it, and contains the row as it is
/// now.
async fn write(store: &Inner, key: &Key, op: &Op, change: Change) -> Result<Answer> {
    // The server takes the messages as a JSON list of `[inbox, text]`.
    let pairs = change.messages.into_iter().map(|message| vec![message.inbox, message.text]);
    let messages = serde_json::Value::from_iter(pairs).to_string();
    let parameters: [&str; 8] = [
        &name_in_table(key),
        &change.old_version.to_string(),
        &change.row.fence.to_string(),
        &change.row.until.to_string(),
        &change.row.holder,
        &change.row.data,
        &change.has_new_holder.to_string(),
        &messages,
    ];

    let text = store.database.write_one(class_in_pool(op), REPLACE, &parameters).await?;
    Answer::parse(&text)
}

/// Whether `after` has a holder that `before` lacks. A further request of an owner that already holds the lock does not
/// count. It has the same fence as that owner's earlier request.
fn has_new_holder(before: &Record, after: &Record) -> bool {
    let held_before =
        |holder: &Entry| before.holders.iter().any(|earlier| earlier.id == holder.id || earlier.fence == holder.fence);
    !after.holders.iter().all(held_before)
}

/// Whether the request `id` has changed the record enough to write it. The expiry of the record as a whole does not
/// count.
///
/// A waiter *refreshes* its entry in the queue each time it asks: the entry gets a later expiry. If `client_polls`, the
/// waiter asks very often. Then we ignore its refresh until half of the entry's time has passed.
fn has_changed(before: &Record, after: &Record, id: RequestId, now: Micros, client_polls: bool) -> bool {
    let ignores_refresh = client_polls && old_entry_has_half_its_time(before, after, id, now);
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
fn old_entry_has_half_its_time(before: &Record, after: &Record, id: RequestId, now: Micros) -> bool {
    let time_left = |record: &Record| {
        let waiter = record.queue.iter().find(|waiter| waiter.id == id)?;
        Some(waiter.until - now)
    };
    match (time_left(before), time_left(after)) {
        (Some(old), Some(refreshed)) => old > refreshed / 2,
        // The request has entered or left the queue, or is not in it at all.
        _ => false,
    }
}

/// Adds a verified transaction to the record as one more holder, with all permits, so that the rule keeps everybody
/// else out.
fn add_transaction(record: &mut Record, op: &Op, now: Micros) {
    // A lock without holders and waiters takes its limit from the request.
    if record.is_empty()
        && let Op::Acquire(acquire) = op
    {
        record.limit = acquire.permits.limit();
    }

    // This holder expires soon, so the rule tells a waiter to ask again by then.
    let until = now + TRANSACTION_POLL;
    // The limit may still be zero, but a holder needs at least one permit.
    let all_permits = record.limit.max(1);
    // The rule clears a record that has expired as a whole. So the record must last as long as this holder.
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
    /// The row that stores a record. A free lock and a lone exclusive holder have short forms. Any other row has the
    /// whole record in `data`.
    fn of(record: &Record) -> Self {
        let Record { fence, limit, retention, expires, holders, queue, tombstones } = record;
        // The short forms cannot store waiters, tombstones or a retention.
        let has_only_holders = queue.is_empty() && tombstones.is_empty() && *retention == 0;
        let is_exclusive_without_owner =
            |holder: &Entry| holder.permits == Permits::ALL && *limit == Permits::ALL && holder.owner.is_none();

        match holders.as_slice() {
            [] if has_only_holders => Self { fence: *fence, until: 0, holder: String::new(), data: String::new() },
            [holder] if has_only_holders && is_exclusive_without_owner(holder) => Self {
                fence: *fence,
                until: holder.until,
                holder: holder.id.to_string(),
                data: holder_data(&holder.inbox, &holder.meta),
            },
            _ => Self { fence: *fence, until: *expires, holder: String::new(), data: to_hex(&record.to_bytes()) },
        }
    }
}
