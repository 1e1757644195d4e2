//! Several operations on one record, and the size to which a record may grow.
//!
//! The rule walks over all entries for each operation. But most operations of a crowd only touch their own entry, so they skip
//! that walk. Each client still reads and writes the whole record for its batch, which limits the number of clients.
//!
//! Against a build that always walks, 100 waiters ask 1.2 times as fast, and 1,000 waiters 1.7 times (medians of nine rounds).

use std::collections::HashSet;
use std::time::Duration;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Acquire, Entry, Inbox, Micros, Notification, Op, Outcome, Record, Renew, Reply, micros};

/// The most holders and waiters of a lock, multiplied by the number of their clients. So many entries are read and written in
/// each round of renewals, while nobody else can use the file.
const MOST_WORK: usize = 1_000_000;

/// Carries out operations on the lock `key` in their order, all at the time `now`.
pub(super) fn apply(
    key: &Key,
    record: &mut Record,
    ops: &[&Op],
    now: Micros,
    inbox: &Inbox,
) -> (Vec<Result<Reply>>, Vec<Notification>) {
    let (mut replies, mut notifications) = (Vec::with_capacity(ops.len()), Vec::new());
    // Only this client adds entries here, so the others are counted once.
    let mut clients = None;
    // The last outcome. The rule has then removed what has expired, and granted what fits.
    let mut last = None;
    let mut skipped = None;
    for op in ops {
        let size = record.holders.len() + record.queue.len();
        if matches!(op, Op::Acquire(_)) && (size + 1).pow(2) > MOST_WORK {
            let clients = *clients.get_or_insert_with(|| count_clients(record, now, inbox));
            if let Err(error) = check_room(key, record, op, clients, now) {
                replies.push(Err(error));
                continue;
            }
        }
        let quick = match (op, last) {
            (Op::Renew(op), Some(_)) => renew(record, op, now),
            (Op::Acquire(op), Some(Outcome::Busy { retry_in, .. })) => wait(record, op, retry_in, now, inbox),
            _ => None,
        };
        skipped = quick.and(Some(op));
        let outcome = quick.unwrap_or_else(|| {
            let (reply, of_this) = record.apply(op, now, inbox);
            notifications.extend(of_this);
            reply.outcome
        });
        last = Some(outcome);
        replies.push(Ok(Reply { outcome, now }));
    }
    // Only the rule sets the expiry of the record. Repeating an operation changes nothing else.
    if let Some(op) = skipped {
        record.apply(op, now, inbox);
    }
    (replies, notifications)
}

/// Does what the rule does for a holder that keeps its fence.
fn renew(record: &mut Record, op: &Renew, now: Micros) -> Option<Outcome> {
    let holder = record.holders.iter_mut().find(|entry| entry.id == op.id).filter(|holder| op.fence <= holder.fence)?;
    holder.until = holder.until.max(now + micros(op.ttl));
    Some(Outcome::Held { fence: holder.fence, until: holder.until, waiting: record.queue.len() as u32 })
}

/// Does what the rule does for a waiter without an owner, if there is a queue. The lock has just been busy for another request.
/// So the holder has been notified of waiters, and nothing expires sooner than `retry_in`.
fn wait(record: &mut Record, op: &Acquire, retry_in: Duration, now: Micros, inbox: &Inbox) -> Option<Outcome> {
    if op.owner.is_some() || op.queue_ttl.is_zero() || record.queue.is_empty() || record.limit != op.permits.limit() {
        return None;
    }
    let (id, permits, until) = (op.id, op.permits.count(), now + micros(op.queue_ttl));
    let new =
        Entry { id, owner: None, permits, since: now, until, fence: 0, inbox: inbox.clone(), meta: op.meta.clone() };
    let ahead = record.queue.iter().position(|entry| entry.id == id).unwrap_or(record.queue.len());
    if let Some(old) = record.queue.get_mut(ahead) {
        // With other permits or another owner it might fit.
        if old.permits != permits || old.owner.is_some() {
            return None;
        }
        *old = Entry { since: old.since, until: old.until.max(until), ..new };
    } else {
        let is_known = record.holders.iter().any(|it| it.id == id) || record.tombstones.iter().any(|it| it.id == id);
        if is_known || record.holders.len() + ahead >= Record::MAX_REQUESTS {
            return None;
        }
        record.queue.push(new);
    }
    record.retention = micros(op.retention);
    Some(Outcome::Busy { ahead: ahead as u32, retry_in: retry_in.min(op.queue_ttl) })
}

/// The number of clients that hold the lock or wait for it, with this one.
fn count_clients(record: &Record, now: Micros, inbox: &Inbox) -> usize {
    let entries = record.holders.iter().chain(&record.queue).filter(|entry| entry.until > now);
    let others: HashSet<_> = entries.map(|entry| &entry.inbox).filter(|other| *other != inbox).collect();
    others.len() + 1
}

/// Refuses a new request that would make the renewals of the others too slow.
fn check_room(key: &Key, record: &Record, op: &Op, clients: usize, now: Micros) -> Result<()> {
    let entries = || record.holders.iter().chain(&record.queue).filter(|entry| entry.until > now);
    let most = MOST_WORK / clients;
    // The rule has a limit of its own.
    if most >= Record::MAX_REQUESTS || entries().count() < most || entries().any(|entry| entry.id == op.id()) {
        return Ok(());
    }
    let message = format!(
        "the lock {key:?} has as many holders and waiters as a SQLite file can renew: {most} for {clients} clients. Use several \
         locks, fewer processes, or a store with a server"
    );
    Err(Error::new(ErrorKind::Overloaded, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::env::Env;
    use crate::record::{Owner, Permits, Release, RequestId};

    fn request(id: u64, permits: Permits, ttl: Duration) -> Acquire {
        let (id, retention, meta) = (RequestId::new(id.into()), Duration::ZERO, Default::default());
        Acquire { id, permits, ttl, queue_ttl: ttl, owner: None, owner_limit: 3, retention, meta, fence: 0 }
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_does_what_the_rule_does() {
        let (env, key, inbox) = (Env::simulated(7), Key::new("a").unwrap(), Inbox::from("ours"));
        let below = |end: u64| env.bits() as u64 % end;
        let (mut record, mut now) = (Record::default(), 1_000_000);
        for _ in 0..3_000 {
            now += below(300);
            let op = |_| {
                let (id, ttl) = (below(12), Duration::from_micros(1 + below(2_000)));
                let permits = if (id % 4 == 0) ^ (below(20) == 0) { Permits::EXCLUSIVE } else { Permits::SHARED };
                let usual = request(id, permits, ttl);
                match below(16) {
                    0 => Op::Release(Release { id: usual.id, tombstone: ttl * below(2) as u32 / 8, fence: 0 }),
                    1 => Op::Renew(Renew { id: usual.id, ttl, fence: now + below(3) }),
                    2 => Op::Acquire(Acquire { owner: Some(Owner::new("o")), ..usual }),
                    3 => Op::Acquire(Acquire { queue_ttl: Duration::ZERO, ..usual }),
                    4 => Op::Acquire(Acquire { retention: ttl, ..usual }),
                    5 => Op::Acquire(Acquire { meta: "other".into(), ..usual }),
                    6..10 => Op::Renew(Renew { id: usual.id, ttl, fence: 0 }),
                    _ => Op::Acquire(usual),
                }
            };
            let (ops, mut expected): (Vec<Op>, _) = ((0..below(12)).map(op).collect(), record.clone());
            let (replies, notifications) = apply(&key, &mut record, &ops.iter().collect::<Vec<_>>(), now, &inbox);
            for (op, reply) in ops.iter().zip(replies) {
                let (by_rule, of_rule) = expected.apply(op, now, &inbox);
                match (reply.unwrap().outcome, by_rule.outcome) {
                    (Outcome::Busy { ahead, retry_in }, Outcome::Busy { ahead: place, retry_in: latest }) => {
                        assert!(ahead == place && retry_in <= latest, "{op:?}");
                    }
                    (outcome, by_rule) => assert_eq!(outcome, by_rule, "{op:?}"),
                }
                assert!(of_rule.iter().all(|notification| notifications.contains(notification)), "{op:?}");
            }
            assert_eq!(record, expected, "{ops:?}");
        }
    }

    #[test]
    fn a_lock_of_many_clients_refuses_new_requests_and_serves_those_that_it_has() {
        let (key, reader) =
            (Key::new("a").unwrap(), |id| Op::Acquire(request(id, Permits::SHARED, Duration::from_secs(30))));
        for (clients, most) in [(1_000, 1_000), (500, 2_000)] {
            let mut record = Record::default();
            let mut ask = |id: u64, now| {
                let inbox = Inbox::from((id % clients).to_string());
                apply(&key, &mut record, &[&reader(id)], now, &inbox)
                    .0
                    .remove(0)
                    .map(drop)
                    .map_err(|error| error.kind())
            };
            assert!((0..most).all(|id| ask(id, 1).is_ok()));
            assert_eq!((ask(most, 1), ask(0, 1)), (Err(ErrorKind::Overloaded), Ok(())));
            assert_eq!(ask(most, 31_000_000), Ok(()), "the others have expired");
        }
    }
}
