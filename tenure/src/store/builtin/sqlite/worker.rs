//! The operations on the records of a file.

use std::sync::mpsc;

use rusqlite::{Connection, OptionalExtension, Transaction};
use tokio::sync::oneshot;

use super::batch;
use super::clock::Clock;
use super::file::File;
use super::format::Format;
use super::notifications::send;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Inbox, Notification, Op, Record, Reply};
use crate::store::shared::{Hub, Snapshot};

/// The state of a store on the file's thread.
pub(super) struct Worker {
    pub(super) file: File,
    pub(super) clock: Clock,
    pub(super) hub: Hub,
    pub(super) inbox: Inbox,
    pub(super) requests: mpsc::Receiver<Request>,
}

/// An operation, and where to send the answer.
pub(super) struct Request {
    pub(super) key: Key,
    pub(super) op: Op,
    pub(super) reply_to: oneshot::Sender<Result<Reply>>,
}

/// The most operations in one transaction, so that none takes too long.
const MOST: usize = 256;

impl Worker {
    /// Carries out all requests that have arrived, in one transaction: it costs much more than an operation in it.
    pub(super) fn apply(&self) {
        // The call for an earlier request may have taken all of them.
        let Ok(first) = self.requests.try_recv() else { return };
        let mut requests = vec![first];
        // More may arrive while it waits for other processes.
        let mut gather = || {
            requests.extend(self.requests.try_iter().take(MOST - requests.len()));
            requests.iter().any(|request| !matches!(request.op, Op::Acquire(_)))
        };
        let tx = self.file.write(&mut gather);
        gather();
        requests.retain(|request| !request.reply_to.is_closed());
        // The operations on one lock keep their order.
        requests.sort_by(|one, other| one.key.cmp(&other.key));
        let replies = tx.and_then(|tx| self.carry_out(tx, &requests));
        let replies = replies.unwrap_or_else(|error| requests.iter().map(|_| Err(error.clone())).collect());
        for (request, reply) in requests.into_iter().zip(replies) {
            // It fails if the caller has given up.
            let _ = request.reply_to.send(reply);
        }
        self.file.checkpoint();
    }

    /// An error of SQLite rolls back the whole transaction. An error of a single operation is its answer.
    fn carry_out(&self, tx: Transaction<'_>, requests: &[Request]) -> Result<Vec<Result<Reply>>> {
        self.clock.follow(&tx, self.file.format).map_err(|error| self.file.explain(error))?;
        let mut notifications = Vec::new();
        let mut replies = Vec::with_capacity(requests.len());
        for requests in requests.chunk_by(|one, other| one.key == other.key) {
            replies.extend(
                self.apply_to_lock(&tx, requests, &mut notifications).map_err(|error| self.file.explain(error))?,
            );
        }
        self.purge(&tx).map_err(|error| self.file.explain(error))?;
        self.file.commit(tx)?;
        // These go before the answers, because the process may end as soon as it has them.
        let (ours, others): (Vec<_>, Vec<_>) = notifications.into_iter().partition(|one| one.inbox == self.inbox);
        ours.iter().for_each(|notification| self.hub.deliver(notification));
        send(others);
        Ok(replies)
    }

    /// Carries out operations on one lock. Its record may be long, so it is read and written once for all of them.
    fn apply_to_lock(
        &self,
        tx: &Transaction<'_>,
        requests: &[Request],
        notifications: &mut Vec<Notification>,
    ) -> rusqlite::Result<Vec<Result<Reply>>> {
        let key = &requests[0].key;
        let before = match load(tx, self.file.format, key)? {
            Ok(record) => record,
            Err(error) => return Ok(vec![Err(error); requests.len()]),
        };
        let (mut record, ops): (_, Vec<_>) = (before.clone(), requests.iter().map(|request| &request.op).collect());
        let (replies, of_these) = batch::apply(key, &mut record, &ops, self.clock.now(), &self.inbox);
        notifications.extend(of_these);
        if record.expires <= self.clock.now() {
            tx.prepare_cached("DELETE FROM record WHERE name = ?1")?.execute([key.as_str()])?;
        } else if record != before {
            self.file.format.save(tx, key.as_str(), &record)?;
        }
        Ok(replies)
    }

    /// Deletes records that have expired without a release. One of the processes does so, once a second.
    ///
    /// The next fence of a deleted record comes from the clock, so the clock must not go back. Its latest time is written a second
    /// ahead, so that most transactions need not write it.
    fn purge(&self, tx: &Transaction<'_>) -> rusqlite::Result<()> {
        let now = self.clock.now() as i64;
        let is_due = tx.prepare_cached("UPDATE clock SET seen = ?1 + 1000000 WHERE seen <= ?1")?.execute([now])? > 0;
        if is_due {
            tx.prepare_cached("DELETE FROM record WHERE expires <= ?1")?.execute([now])?;
        }
        Ok(())
    }

    pub(super) fn read(&self, keys: &[Key]) -> Result<Vec<Result<Snapshot>>> {
        self.file.check_in_place()?;
        let records: Vec<_> = self.file.run(|connection| {
            let tx = connection.unchecked_transaction()?;
            keys.iter().map(|key| load(&tx, self.file.format, key)).collect()
        })?;
        let now = self.clock.now();
        Ok(records.into_iter().map(|record| Ok(Snapshot { record: record?.snapshot_at(now), now })).collect())
    }

    pub(super) fn scan(&self) -> Result<Vec<Key>> {
        self.file.check_in_place()?;
        // Names compare byte by byte, here as in Rust.
        let scan = "SELECT name FROM record WHERE expires > ?1 ORDER BY name";
        let names: Vec<String> = self.file.run(|connection| {
            connection.prepare_cached(scan)?.query_map([self.clock.now() as i64], |row| row.get(0))?.collect()
        })?;
        names.into_iter().map(Key::new).collect()
    }
}

fn load(connection: &Connection, format: Format, key: &Key) -> rusqlite::Result<Result<Record>> {
    let mut find = connection.prepare_cached("SELECT value FROM record WHERE name = ?1")?;
    let value: Option<Vec<u8>> = find.query_row([key.as_str()], |row| row.get(0)).optional()?;
    let record = value.map_or(Some(Record::default()), |value| format.decode(&value));
    Ok(record.ok_or_else(|| {
        let message = format!(
            "lock {key:?}: its record in the file is damaged. It was left alone. Use another name, or delete its row of the table \
             `record` when nobody holds the lock"
        );
        Error::new(ErrorKind::Corrupt, message)
    }))
}
