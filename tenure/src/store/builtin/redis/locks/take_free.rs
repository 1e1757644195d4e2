//! Takes a free lock without the script. That costs the server half as much.
//!
//! ```text
//!   SET lock 't:<id> <ttl> <inbox> <meta>' NX PX ttl     only succeeds while the lock is free
//!   XADD clock …                                          the fence
//! ```
//!
//! If the lock is busy, the script follows. So that request takes one more round trip, and leaves an entry in the clock. Further
//! requests for that lock go to the script at once, until one is granted with nobody waiting.
//!
//! The clock comes second. So the fence is later than those of all earlier holders, whose locks had to end before the `SET`.
//! Different locks of one write share the `XADD`; see `connection/join.rs`.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::Write;
use std::sync::atomic::AtomicBool;

use redis::{Arg, Cmd, RedisWrite, Value};

use super::lock_script::{fence_of, millis, request_text};
use crate::base::error::{ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Acquire, Op, Outcome, Permits, Reply, micros};
use crate::store::builtin::redis::connection::join::{self, Part};
use crate::store::builtin::redis::topologies::server::Ready;

/// How many of its latest ticks the clock remembers, with the ids of their requests.
pub(super) const REMEMBERED: usize = 100;

/// Whether a lock was free.
pub(crate) enum TakeOutcome {
    Granted(Reply),
    /// It was, and the request holds it now. But there is no usable fence, so the script has to give one.
    WithoutFence,
    /// It was not, or only the script can carry out the operation.
    No,
}

/// Carries out an operation that takes a free lock for one exclusive holder. Others are for the script.
///
/// # Errors
///
/// As [`Ready::write`].
pub(crate) async fn take(
    session: &Ready<'_>,
    slot: u16,
    lock: &str,
    clock: &str,
    op: &Op,
    inbox: &str,
) -> Result<TakeOutcome> {
    let Op::Acquire(acquire) = op else { return Ok(TakeOutcome::No) };
    let is_plain = acquire.permits == Permits::EXCLUSIVE
        && acquire.owner.is_none()
        && acquire.retention.is_zero()
        && acquire.fence == 0;
    if !is_plain || session.has_refused() {
        return Ok(TakeOutcome::No);
    }
    let commands = commands(lock, clock, inbox, acquire);
    if let Some(Arg::Simple(value)) = commands[0].args_iter().nth(2) {
        session.delete().remember(acquire.id, value);
    }
    let slot = (!is_candidate(&acquire.meta)).then_some(slot);
    let answers = match session.write(slot, Part::Take(commands)).await {
        // Nothing was sent. The script waits for the next connection.
        Err(error) if error.kind() == ErrorKind::Unavailable => return Ok(TakeOutcome::No),
        answers => answers?,
    };
    let fence = match &answers[..] {
        [Value::Okay, Value::BulkString(time)] => fence_of(time),
        [Value::Okay, _] => None,
        _ => {
            session.delete().forget(acquire.id);
            return Ok(TakeOutcome::No);
        }
    };
    let Some(fence) = fence else { return Ok(TakeOutcome::WithoutFence) };
    // The stream's id is `milliseconds-number`. Number 0: these are the server's milliseconds. Otherwise its time may have been set
    // back, and is unknown.
    let now = if fence % 1_000 == 0 { fence } else { 0 };
    let outcome = Outcome::Held { fence, until: now + micros(acquire.ttl), waiting: 0 };
    Ok(TakeOutcome::Granted(Reply { outcome, now }))
}

/// Whether this is the metadata of a candidate in an election. It shares no tick, because clients of earlier releases find no fence
/// in a shared one, and their observers see no leader without its fence.
fn is_candidate(meta: &[u8]) -> bool {
    std::str::from_utf8(meta).is_ok_and(|meta| meta.contains(r#""leader":true"#))
}

impl TakeOutcome {
    /// The reply of the script that followed. If the lock was taken before, an error is [`ErrorKind::NoReply`]: the request may hold
    /// the lock.
    pub(crate) fn and_then(self, reply: Result<Reply>) -> Result<Reply> {
        match self {
            Self::WithoutFence => reply.map_err(|error| error.with_kind(ErrorKind::NoReply)),
            Self::Granted(_) | Self::No => reply,
        }
    }
}

/// The locks that were contended at their last request, so that `SET NX` would only cost a round trip. Locks may share a flag.
pub(crate) struct Contended([AtomicBool; 1024]);

impl Contended {
    pub(crate) fn new() -> Self {
        Self([const { AtomicBool::new(false) }; 1024])
    }

    pub(crate) fn of(&self, key: &Key) -> &AtomicBool {
        &self.0[BuildHasherDefault::<DefaultHasher>::new().hash_one(key.as_str()) as usize % self.0.len()]
    }
}

/// The commands that take a free lock.
pub fn commands(lock: &str, clock: &str, inbox: &str, acquire: &Acquire) -> [Cmd; 2] {
    let (id, ttl) = (request_text(acquire.id), millis(acquire.ttl));
    let (mut set, mut xadd) = (join::command(), join::command());
    let mut value = set.arg("SET").arg(lock).writer_for_next_arg();
    // Writing to memory cannot fail.
    _ = value.write_all(&id).and(write!(value, " {ttl} {inbox} ")).and(value.write_all(&acquire.meta));
    drop(value);
    set.arg("NX").arg("PX").arg(ttl);
    // For `tenure doctor`, which looks for clients that disagree on the option `names`.
    let prefix = clock.strip_suffix("clock").or_else(|| Some(clock.rsplit_once("clock")?.0));
    let name = prefix.and_then(|prefix| lock.strip_prefix(prefix));
    let names = if name.is_some_and(|name| name.starts_with('{')) { "prefixed" } else { "plain" };
    xadd.arg("XADD").arg(clock).arg("MAXLEN").arg("~").arg(REMEMBERED).arg("*").arg(names).write_arg(&id);
    [set, xadd]
}
