//! Finds locks, and reads their records. It runs no script, so it works on a replica, and for a user who may only read.

use std::collections::{BTreeSet, HashMap};

use futures_util::future::try_join_all;
use redis::{Cmd, Value};

use super::lock_script::{Decode, HEAD, REQUEST_LENGTH, fence_of, read_commands, request_text};
use super::{legacy, lock_script};
use crate::base::env::Env;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::Record;
use crate::store::builtin::redis::connection::transport::{FIRST_CURSOR, Transport};
use crate::store::builtin::redis::topologies::server::ServerConnection;
use crate::store::builtin::redis::{Redis, errors};
use crate::store::shared::Snapshot;

/// How many locks are read at a time. Renewals share the connection, and wait for them.
pub(crate) const BATCH: usize = 500;
/// How far the estimated time of a grant may be from its entry in the clock, in milliseconds.
const SLACK: u64 = 1_000;
const LISTING: &str = "listing the locks";

/// How much of the clock is searched for the fences of holders that have not renewed yet.
#[derive(Clone, Copy)]
pub(crate) enum Search {
    All,
    /// Only the entries around the times of the grants. This misses a fence after the server's time was set back.
    NearTheGrants,
}

/// Reads locks that share a server and a clock. There is at least one.
pub(crate) async fn read(store: &Redis, keys: &[Key], search: Search) -> Result<Vec<Result<Snapshot>>> {
    let locks: Vec<String> = keys.iter().map(|key| store.0.keys.encode(key)).collect();
    // All locks have the same server, so any of them leads to it.
    let any_lock = &locks[0];
    let mut commands = Vec::new();
    for lock in &locks {
        // One `TIME` at the end serves all locks.
        let [get, pttl, _time] = read_commands(lock);
        commands.extend([get, pttl]);
    }
    commands.push(redis::cmd("TIME"));
    let mut answers = store.0.servers.read(any_lock, &commands).await?;
    let mut time = answers.pop().unwrap_or_default();
    // The rights `+@read` do not include `TIME`.
    if errors::has_code(&time, "NOPERM") {
        time = own_time();
    }

    let mut answers = answers.into_iter();
    let mut snapshots = Vec::with_capacity(keys.len());
    for (key, lock) in keys.iter().zip(&locks) {
        let value = answers.next().unwrap_or_default();
        let millis_left = answers.next().unwrap_or_default();
        let snapshot = match legacy::find(&store.0.servers, lock, &value).await? {
            Some(old_value) => snapshot(store, key, [old_value, millis_left, time.clone()], legacy::decode),
            None => snapshot(store, key, [value, millis_left, time.clone()], lock_script::decode),
        };
        snapshots.push(snapshot);
    }

    if let Some(command) = fences_command(&store.0.keys.clock(any_lock), &snapshots, search) {
        let entries = store.0.servers.read(any_lock, &[command]).await?.pop().unwrap_or_default();
        add_fences(&mut snapshots, entries);
    }
    Ok(snapshots)
}

/// This machine's time, in the form of an answer to `TIME`: seconds and microseconds.
fn own_time() -> Value {
    let now = Env::system().wall() as i64;
    Value::Array(vec![Value::Int(now / 1_000_000), Value::Int(now % 1_000_000)])
}

/// The lock in the answers to [`read_commands`], unless one of them is an error.
fn snapshot(store: &Redis, key: &Key, answers: [Value; 3], decode: Decode) -> Result<Snapshot> {
    let answers = answers.into_iter().map(|answer| store.check(key, answer)).collect::<Result<_>>()?;
    lock_script::snapshot_with(answers, decode).map_err(|error| store.explain(key, &error))
}

/// The command that asks the clock for the fences of holders that have taken a free lock and not renewed it yet. `None` if there is
/// no such holder.
fn fences_command(clock: &str, snapshots: &[Result<Snapshot>], search: Search) -> Option<Cmd> {
    let mut granted_at_millis = Vec::new();
    for snapshot in snapshots.iter().flatten() {
        for holder in &snapshot.record.holders {
            // A holder of another library lacks a fence too, but its `since` is 0.
            if holder.fence == 0 && holder.since > 0 {
                granted_at_millis.push(holder.since / 1_000);
            }
        }
    }
    let first = *granted_at_millis.iter().min()?;
    let last = *granted_at_millis.iter().max()?;
    let mut command = redis::cmd("XRANGE");
    match search {
        Search::All => command.arg(clock).arg("-").arg("+"),
        Search::NearTheGrants => command.arg(clock).arg(first.saturating_sub(SLACK)).arg(last + SLACK),
    };
    Some(command)
}

/// Adds the fences from the answer to [`fences_command`]. A fence remains unknown if there were many grants since.
fn add_fences(snapshots: &mut [Result<Snapshot>], answer: Value) {
    // Each entry of the clock has a time, which gives the fence, and one field with its value.
    let entries: Vec<(String, [String; 2])> = redis::from_redis_value(answer).unwrap_or_default();
    let mut time_of_request = HashMap::new();
    for (time, [_field, requests]) in &entries {
        // Requests that shared an entry follow each other in its value.
        for request in requests.as_bytes().chunks(REQUEST_LENGTH) {
            // The last entry of a request counts. Earlier ones are of attempts that failed.
            time_of_request.insert(request, time);
        }
    }
    for snapshot in snapshots.iter_mut().flatten() {
        let Record { fence: highest_fence, holders, .. } = &mut snapshot.record;
        for holder in holders {
            if holder.fence == 0
                && let Some(time) = time_of_request.get(&request_text(holder.id)[..])
                && let Some(fence) = fence_of(time.as_bytes())
            {
                holder.fence = fence;
                *highest_fence = fence.max(*highest_fence);
            }
        }
    }
}

/// The names of all locks that have a record, sorted.
pub(crate) async fn scan(store: &Redis) -> Result<Vec<Key>> {
    if let Some(pattern) = store.0.keys.pattern() {
        let redis_keys = store.0.servers.scan(LISTING, &pattern).await?;
        return Ok(store.0.keys.decode_all(redis_keys));
    }
    // With plain names, no pattern matches the locks.
    let masters = store.0.servers.masters();
    let locks_of_masters = try_join_all(masters.iter().map(|master| scan_plain(store, master))).await?;
    let sorted: BTreeSet<Key> = locks_of_masters.into_iter().flatten().collect();
    Ok(Vec::from_iter(sorted))
}

/// With plain names any key may be a lock, so this looks at the beginning of each value that the user may read.
async fn scan_plain(store: &Redis, master: &ServerConnection) -> Result<Vec<Key>> {
    let keys = &store.0.keys;
    let mut locks = Vec::new();
    let mut next_cursor = Some(FIRST_CURSOR.to_vec());
    while let Some(cursor) = next_cursor {
        let page = master.scan_page(LISTING, &cursor, ["TYPE", "string"]).await?;
        // A key of the form `prefix:{name}` is the lock of a client without plain names.
        let plain_keys = page.keys.iter().filter(|key| keys.decode(key).is_none());
        let candidates: Vec<Key> = plain_keys.filter_map(|key| keys.decode_known_lock(key)).collect();
        let commands: Vec<Cmd> = candidates.iter().map(|key| head_command(store, key)).collect();
        let heads = master.send(&commands).await.map_err(errors::of_reading)?;
        for (key, head) in candidates.into_iter().zip(&heads) {
            if let Value::BulkString(head) = head
                && lock_script::is_ours(head)
            {
                locks.push(key);
            }
        }
        next_cursor = page.next_cursor;
    }
    Ok(locks)
}

/// The command that reads the beginning of a value. If the user may not call `GETRANGE`, it reads the whole value.
fn head_command(store: &Redis, key: &Key) -> Cmd {
    if store.0.probed.has_ranges {
        let last_byte = HEAD - 1;
        redis::cmd("GETRANGE").arg(key.as_str()).arg(0).arg(last_byte).take()
    } else {
        redis::cmd("GET").arg(key.as_str()).take()
    }
}
