//! The operations that a client sends for a lock, and the store's replies.
//!
//! All three operations are idempotent by request ID, so if a reply is lost, the client can resend the operation to
//! learn the current state.

// Types that may grow are `non_exhaustive`, except in our own tests, which list every field. Adding the attribute to
// any of the other types would be a breaking change.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Micros;
use crate::base::error::{Result, invalid};

/// The ID of a lock request: 128 random bits, displayed as 32 hex digits.
///
/// Every request gets a new ID. The ID belongs to the request rather than to the lock object, so a handle that has
/// outlived its hold can't affect the next holder. Anyone who knows the ID can release the lock.
///
/// On a quorum, the first four bytes count the attempts for the same request, so they may differ between nodes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestId([u8; 16]);

impl RequestId {
    /// The bit offset of the attempt counter, which occupies the first four bytes.
    const ATTEMPT_SHIFT: u32 = 96;
    /// The bits of a [broadcast](Self::broadcast) above its topic.
    const BROADCAST: u128 = u64::from_be_bytes(*b"everyone") as u128;

    /// Creates an ID from 128 bits, which must come from an unpredictable random source.
    pub const fn new(bits: u128) -> Self {
        Self(bits.to_be_bytes())
    }

    /// Returns the ID's 16 bytes.
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }

    /// Returns an ID that belongs to no request. A notification with this ID has no inbox, and is meant for every process
    /// that watches the ID. Redis, Postgres and the memory store deliver it, and the others drop it.
    pub(crate) const fn broadcast(topic: u32) -> Self {
        Self::new(Self::BROADCAST << u32::BITS | topic as u128)
    }

    pub(crate) const fn is_broadcast(self) -> bool {
        self.bits() >> u32::BITS == Self::BROADCAST
    }

    /// Returns the ID for a later attempt at the same request.
    pub(crate) const fn attempt(self, number: u32) -> Self {
        Self::new(self.bits().wrapping_add((number as u128) << Self::ATTEMPT_SHIFT))
    }

    /// Returns the number of attempts between `first` and this ID.
    pub(crate) const fn attempts_after(self, first: Self) -> u32 {
        (self.bits().wrapping_sub(first.bits()) >> Self::ATTEMPT_SHIFT) as u32
    }

    /// Clears the attempt counter, leaving the part that all attempts at a request share.
    pub(crate) const fn without_attempt(self) -> Self {
        let later_bytes = (1 << Self::ATTEMPT_SHIFT) - 1;
        Self::new(self.bits() & later_bytes)
    }

    pub(crate) const fn bits(self) -> u128 {
        u128::from_be_bytes(self.0)
    }

    /// Parses an ID from 32 hex digits, returning `None` for any other input.
    pub fn parse(text: &str) -> Option<Self> {
        let is_32_hex_digits = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_32_hex_digits {
            return None;
        }
        u128::from_str_radix(text, 16).ok().map(Self::new)
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.bits())
    }
}

impl fmt::Debug for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The owner of a request.
///
/// Requests with the same owner don't exclude each other, so an owner can hold a lock more than once (reentrancy).
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Owner(Arc<str>);

impl Owner {
    /// The maximum length of a name, in bytes.
    pub(crate) const MAX: usize = 256;

    /// Creates an owner with the given name.
    pub fn new(name: impl Into<Arc<str>>) -> Self {
        Self(name.into())
    }

    /// Returns the owner's name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The share of a lock that a request takes: `permits` out of `limit`.
///
/// | lock | permits | limit |
/// | --- | --- | --- |
/// | mutex, writer | [`Permits::ALL`] | [`Permits::ALL`] |
/// | reader | 1 | [`Permits::ALL`] |
/// | semaphore | n | k |
/// | [resizable](crate::LockBuilder::resizable) semaphore | n · ⌊c / k⌋ | c, which is `u32::MAX - 1` |
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Permits {
    permits: u32,
    limit: u32,
}

impl Permits {
    /// The maximum number of permits that a lock can have.
    pub const ALL: u32 = u32::MAX;
    /// The permits that a mutex or a writer takes.
    pub const EXCLUSIVE: Self = Self { permits: Self::ALL, limit: Self::ALL };
    /// The permits that a reader takes.
    pub const SHARED: Self = Self { permits: 1, limit: Self::ALL };

    /// The limit that the store sees for every resizable semaphore.
    pub(crate) const RESIZABLE: u32 = Self::ALL - 1;
    /// The maximum limit of a resizable semaphore, which equals the maximum number of holders per lock.
    pub(crate) const MAX_RESIZABLE_LIMIT: u32 = 10_000;

    /// Creates a share of `permits` out of `limit`.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if `permits` is zero or greater than `limit`, since
    /// such a request could never be granted.
    pub fn new(permits: u32, limit: u32) -> Result<Self> {
        if permits == 0 || permits > limit {
            return Err(invalid(format!(
                "{permits} permits out of {limit} can never be granted. Ask for at least 1, and for no more than the limit"
            )));
        }
        Ok(Self { permits, limit })
    }

    /// Returns the same fraction of [`RESIZABLE`](Self::RESIZABLE), so that requests with different limits can mix.
    ///
    /// A permit's share is rounded down, so `limit` of them always fit. The remainder is less than `limit`, which is
    /// far less than one share, so there is never room for another.
    pub(crate) fn to_resizable(self) -> Result<Self> {
        let Self { permits, limit } = self;
        if limit > Self::MAX_RESIZABLE_LIMIT {
            return Err(invalid(format!(
                "a resizable semaphore can't have a limit of {limit}. Use at most {}, or use a fixed limit",
                Self::MAX_RESIZABLE_LIMIT
            )));
        }
        Ok(Self { permits: permits * (Self::RESIZABLE / limit), limit: Self::RESIZABLE })
    }

    /// Returns the number of permits that the request takes.
    pub const fn count(self) -> u32 {
        self.permits
    }

    /// Returns the lock's total number of permits.
    pub const fn limit(self) -> u32 {
        self.limit
    }

    /// Returns `true` if the request takes all of the lock's permits.
    pub const fn is_exclusive(self) -> bool {
        self.permits == self.limit
    }
}

/// An operation on a lock, sent by a client to the store.
#[derive(Clone, Debug, PartialEq)]
pub enum Op {
    /// Acquires the lock, joins its queue, or refreshes an existing queue entry. Also used to confirm a grant.
    Acquire(Acquire),
    /// Extends a hold. This never revives a hold that has ended.
    Renew(Renew),
    /// Gives up the request's hold or queue entry. This never affects another request.
    Release(Release),
}

impl Op {
    /// Returns the ID of the request that this operation applies to.
    pub fn id(&self) -> RequestId {
        match self {
            Op::Acquire(acquire) => acquire.id,
            Op::Renew(renew) => renew.id,
            Op::Release(release) => release.id,
        }
    }
}

/// The arguments of [`Op::Acquire`].
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub struct Acquire {
    /// The request's ID.
    pub id: RequestId,
    /// The share of the lock that the request takes.
    pub permits: Permits,
    /// How long the hold lasts unless it is renewed.
    pub ttl: Duration,
    /// How long the request stays queued unless its entry is refreshed. If zero, the request doesn't queue, and gives
    /// up any entry it already has.
    pub queue_ttl: Duration,
    /// The request's owner. `None` acts as a different owner every time.
    pub owner: Option<Owner>,
    /// The maximum number of the owner's requests that may hold or wait for the lock at once. Ignored if there is no
    /// owner.
    pub owner_limit: u32,
    /// How long the store remembers the lock's last fencing token after the lock becomes free.
    pub retention: Duration,
    /// A description of the holder that others can read. It is opaque to the store.
    pub meta: Bytes,
    /// The minimum fencing token for this grant, or zero to let the store choose.
    ///
    /// If the request already holds the lock, it adopts this token, provided that it's higher than the lock's last one.
    ///
    /// Only a quorum proposes a token, and it always sets a `retention` too. A store that wraps another must not change
    /// either field. Without a retention, Redis can forget the token, and a token of 10^16 or more can block the
    /// server.
    pub fence: u64,
}

impl Acquire {
    /// Creates a request that has no owner, doesn't queue, and lets the store choose the fencing token.
    ///
    /// Set the public fields to change these defaults.
    pub fn new(id: RequestId, permits: Permits, ttl: Duration) -> Self {
        Self {
            id,
            permits,
            ttl,
            queue_ttl: Duration::ZERO,
            owner: None,
            owner_limit: 1,
            retention: Duration::ZERO,
            meta: Bytes::new(),
            fence: 0,
        }
    }
}

/// The arguments of [`Op::Renew`].
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub struct Renew {
    /// The request's ID.
    pub id: RequestId,
    /// How long the hold should last from now. A renewal never shortens a hold.
    pub ttl: Duration,
    /// The client's latest fencing token for this hold, or zero if it has none. A process that hands a lock between its
    /// own tasks issues tokens that the store hasn't seen yet.
    pub fence: u64,
}

impl Renew {
    /// Creates a renewal without a fencing token.
    pub const fn new(id: RequestId, ttl: Duration) -> Self {
        Self { id, ttl, fence: 0 }
    }
}

/// The arguments of [`Op::Release`].
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub struct Release {
    /// The request's ID.
    pub id: RequestId,
    /// How long the store should reject this request from now on, to stop an `Acquire` that is still in flight. Zero if
    /// none is in flight.
    pub tombstone: Duration,
    /// Like [`Renew::fence`], but also zero if the store issued the token itself.
    pub fence: u64,
}

impl Release {
    /// Creates a release without a tombstone or a fencing token.
    pub const fn new(id: RequestId) -> Self {
        Self { id, tombstone: Duration::ZERO, fence: 0 }
    }
}

/// The store's reply to an [`Op`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The request's state after the operation.
    pub outcome: Outcome,
    /// The time of the reply according to the store's clock, or 0 if the store didn't report it. In that case, the
    /// times in the outcome are relative to the reply.
    pub now: Micros,
}

/// The state of a request after an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request holds the lock.
    Held {
        /// The fencing token, which increases with each grant. A resource rejects any token lower than one it has
        /// already seen.
        fence: u64,
        /// When the hold expires unless it is renewed.
        until: Micros,
        /// The number of queued requests.
        waiting: u32,
    },
    /// The request wasn't granted. It is now queued, unless its `queue_ttl` is zero.
    Busy {
        /// An upper bound on the number of waiters ahead of this request. Zero means that it is next.
        ahead: u32,
        /// The time until anything in the record can expire. Unless a notification arrives, retrying sooner gives the
        /// same result.
        retry_in: Duration,
    },
    /// The request doesn't hold the lock. This is the reply to every `Release`, and to a `Renew` that finds no hold.
    NotHeld {
        /// The request's role before this operation.
        was: Role,
    },
    /// The request was refused. Waiting would not help, except after [`Refusal::TooEarly`].
    Refused(Refusal),
}

/// A request's role in a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub enum Role {
    /// The request holds the lock.
    Holder,
    /// The request is queued.
    Waiter,
    /// The request was released, has expired, or never existed.
    None,
}

/// The reason why a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub enum Refusal {
    /// The lock is in use with a different permit limit.
    LimitMismatch {
        /// The lock's current limit.
        limit: u32,
    },
    /// Two owners that hold the lock are both asking for more permits, so each would wait for the other.
    Deadlock,
    /// The owner has reached its [limit on requests](Acquire::owner_limit).
    OwnerLimit,
    /// The request was released before this operation arrived.
    AlreadyReleased,
    /// The lock already has [`Record::MAX_REQUESTS`](super::Record::MAX_REQUESTS) holders and waiters.
    Full,
    /// The server has granted the lock, but so soon after a restart that a holder it has forgotten may still be running.
    ///
    /// The request keeps its grant and must not use it yet. Send the request again, or release it. This comes from the
    /// Redis store, never from [`Record::apply`](super::Record::apply).
    TooEarly {
        /// The time until the grant may be used.
        retry_in: Duration,
    },
}

/// The address at which a process receives notifications, such as a Redis channel or a socket name.
///
/// Each store chooses its own format. The record stores the inbox of every holder and waiter, so that a process
/// releasing a lock knows where to notify the next waiter. An empty inbox means that the process can't be reached.
pub type Inbox = Arc<str>;

/// A message about a request, sent to the process that made it.
///
/// Notifications are best effort: they may be lost, late or spurious.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notification {
    /// The request's ID.
    pub id: RequestId,
    /// Where to send the notification.
    pub inbox: Inbox,
    /// What happened.
    pub kind: NotificationKind,
}

/// The event that a [`Notification`] reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotificationKind {
    /// The request was granted with this fencing token.
    ///
    /// The grant lasts only until the waiter's queue entry would have expired. The client usually sends the request
    /// again, which confirms the grant and extends it to the full TTL. Never send this for a request that wasn't
    /// granted.
    Granted(u64),
    /// Someone else is requesting the lock that this request holds.
    Wanted,
    /// Someone broke the lock that this request held. The string says who, if known.
    Broken(Arc<str>),
}

impl Notification {
    /// Parses a notification that arrived at `inbox` from its `Display` text, returning `None` for any other input.
    pub fn parse(text: &str, inbox: Inbox) -> Option<Self> {
        // The format is `granted <id> <fence>`, `wanted <id>` or `broken <id> <who>`, where `<who>` may contain spaces.
        let mut words = text.splitn(3, ' ');
        let first_word = words.next()?;
        let id = RequestId::parse(words.next()?)?;
        let rest = words.next().unwrap_or_default();

        let kind = match first_word {
            "granted" => NotificationKind::Granted(rest.parse().ok()?),
            "wanted" => NotificationKind::Wanted,
            "broken" => NotificationKind::Broken(Arc::from(rest)),
            _ => return None,
        };
        Some(Self { id, inbox, kind })
    }
}

/// Formats the notification as it is sent over the wire.
impl fmt::Display for Notification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            NotificationKind::Granted(fence) => write!(f, "granted {} {fence}", self.id),
            NotificationKind::Wanted => write!(f, "wanted {}", self.id),
            NotificationKind::Broken(by) => write!(f, "broken {} {by}", self.id),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn share(permits: u32, limit: u32) -> u64 {
        Permits::new(permits, limit).unwrap().to_resizable().unwrap().count().into()
    }

    #[test]
    fn shares_are_exact_at_every_limit() {
        let capacity = u64::from(Permits::RESIZABLE);
        for limit in 1..=10_000 {
            let one = share(1, limit);
            for permits in [1, limit.div_ceil(3), limit.div_ceil(2), limit] {
                let room = (capacity - share(permits, limit)) / one;
                assert_eq!(room, u64::from(limit - permits), "{permits} of {limit}");
            }
            // A lower limit always means a larger share, so no mix can hold more permits than its highest limit.
            assert!(limit == 1 || share(1, limit - 1) > one, "{limit}");
        }
    }
}
