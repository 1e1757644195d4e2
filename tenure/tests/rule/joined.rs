//! The short ways of the Redis store do what the Rust rule does: shared ticks, `joined.lua`, and the conditional delete of newer
//! servers. Random operations run in a real store and in [`Record::apply`]. Nothing expires meanwhile, as all times are hours.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure::Key;
use tenure::record::{Acquire, Entry, Micros, Op, Outcome, Permits, Record, Release, Renew, RequestId};
use tenure::store::{Redis, Store};

const LOCKS: usize = 24;
const HOUR: Micros = 3_600_000_000;
const NOW: Micros = 1_000 * HOUR;

#[tokio::test]
async fn joined_operations_answer_and_store_the_same_as_the_rule() {
    let seed = std::env::var("TENURE_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0);
    println!("TENURE_SEED={seed}");
    let (server, mut rng) = (testkit::Redis::start(), StdRng::seed_from_u64(seed));
    let store = Redis::connect(&testkit::patient(&server.url())).await.unwrap();
    let keys: Vec<Key> = (0..LOCKS).map(|n| Key::new(n.to_string()).unwrap()).collect();
    let (mut records, mut latest) = (vec![Record::default(); LOCKS], [0; LOCKS]);
    let mut fences: HashMap<RequestId, u64> = HashMap::new();
    for round in 0..240 {
        // Only `apply_many` keeps the order of the operations on one lock.
        let locks: Vec<usize> = match round % 3 {
            0 => (0..LOCKS).collect(),
            1 => (0..rng.random_range(1..100)).map(|_| rng.random_range(0..LOCKS)).collect(),
            _ => (0..8).collect(),
        };
        let (mut ops, mut expected) = (Vec::new(), Vec::new());
        for &n in &locks {
            let mut op = draw(&mut rng, &records[n]);
            expected.push(records[n].apply(&op, NOW, &"".into()).0.outcome);
            // The rule has fences of its own.
            if let Op::Renew(renew) = &mut op {
                renew.fence = fences.get(&renew.id).copied().unwrap_or(0);
            }
            ops.push((keys[n].clone(), op));
        }
        let mut replies = Vec::new();
        match round % 3 {
            0 => replies = join_all(ops.iter().map(|(key, op)| store.apply(key, op))).await,
            1 => replies = store.apply_many(&ops).await,
            _ => {
                for (key, op) in &ops {
                    replies.push(store.apply(key, op).await);
                }
            }
        }
        for (((n, (_, op)), reply), expected) in locks.iter().zip(&ops).zip(replies).zip(expected) {
            let reply = reply.unwrap();
            let context = format!("{op:?} on {n} in round {round}: {reply:?} instead of {expected:?}");
            match (reply.outcome, expected) {
                (Outcome::Held { fence, until, waiting }, Outcome::Held { until: ours, waiting: queued, .. }) => {
                    assert_eq!((hours(until - reply.now), waiting), (hours(ours - NOW), queued), "{context}");
                    match fences.insert(op.id(), fence) {
                        Some(known) => assert_eq!(fence, known, "{context}"),
                        None => assert!(fence > std::mem::replace(&mut latest[*n], fence), "{context}"),
                    }
                }
                (Outcome::Busy { ahead, .. }, Outcome::Busy { ahead: ours, .. }) => assert!(ahead >= ours, "{context}"),
                (outcome, expected) => assert_eq!(outcome, expected, "{context}"),
            }
        }
        for (stored, ours) in store.read_many(&keys).await.into_iter().zip(&records) {
            let stored = stored.unwrap();
            let entries = |record: &Record, now| {
                let entry = |entry: &Entry| (entry.id, hours(entry.until - now), entry.meta.clone());
                [&record.holders, &record.queue].map(|list| list.iter().map(entry).collect::<Vec<_>>())
            };
            assert_eq!(entries(&stored.record, stored.now), entries(ours, NOW), "round {round}");
        }
    }
}

fn hours(time: Micros) -> u64 {
    (time + HOUR / 2) / HOUR
}

/// A new request, or an operation of the holder, of a waiter or of a stranger.
fn draw(rng: &mut StdRng, record: &Record) -> Op {
    let (ttl, stranger) = (Duration::from_micros(rng.random_range(1..5) * HOUR), RequestId::new(rng.random()));
    let known = match rng.random_range(0..10) {
        0 => None,
        1 => record.queue.last(),
        _ => record.holders.first(),
    };
    let id = known.map_or(stranger, |entry| entry.id);
    match rng.random_range(0..10) + if record.holders.is_empty() { 0 } else { 7 } {
        0..9 => {
            let mut acquire = Acquire::new(stranger, Permits::EXCLUSIVE, ttl);
            acquire.queue_ttl = ttl * rng.random_range(0..2);
            acquire.meta = (0..rng.random_range(0..40)).map(|_| rng.random::<u8>()).collect();
            Op::Acquire(acquire)
        }
        9..14 => Op::Renew(Renew { id, ttl, fence: 0 }),
        _ => Op::Release(Release { id, tombstone: Duration::ZERO, fence: 0 }),
    }
}
