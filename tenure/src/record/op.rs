//! The operations that a client sends for a lock, and the store's answers.
//!
//! There are three operations. Each is idempotent by its request id: when a reply was lost, the client sends the same
//! operation again and learns the present state.

// Types that may grow are `non_exhaustive`, except for the tests of this project, which list all fields. The other
// types were released without that attribute, and programs may rely on that.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Micros;
use crate::base::error::{Result, invalid};

/// The id of one request for a lock: 128 random bits, new for each.
///
/// It belongs to the request and not to the lock object, so a handle that outlived its hold cannot touch the next
/// holder. Anybody who knows the id can release the lock. It is shown as 32 hex digits.
///
/// The first four bytes may differ at the nodes of a quorum, where they count the attempts at the same request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestId([u8; 16]);

impl RequestId {
    /// How many bits follow the first four bytes, which count the attempts.
    const ATTEMPT_SHIFT: u32 = 96;

    /// An id from 128 bits. They must come from a random source that nobody can guess.
    pub const fn new(bits: u128) -> Self {
        Self(bits.to_be_bytes())
    }

    /// The id as its 16 bytes.
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }

    /// The id of a further attempt at the same request.
    pub(crate) const fn attempt(self, number: u32) -> Self {
        Self::new(self.bits().wrapping_add((number as u128) << Self::ATTEMPT_SHIFT))
    }

    /// How many attempts this id is after `first`.
    pub(crate) const fn attempts_after(self, first: Self) -> u32 {
        (self.bits().wrapping_sub(first.bits()) >> Self::ATTEMPT_SHIFT) as u32
    }

    /// The id without its first four bytes. It is the same for all attempts at a request.
    pub(crate) const fn without_attempt(self) -> Self {
        let later_bytes = (1 << Self::ATTEMPT_SHIFT) - 1;
        Self::new(self.bits() & later_bytes)
    }

    pub(crate) const fn bits(self) -> u128 {
        u128::from_be_bytes(self.0)
    }

    /// The id from its 32 hex digits.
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

/// The owner of a request. Requests of one owner do not exclude each other, so it can hold a lock more than once.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Owner(Arc<str>);

impl Owner {
    /// The longest name, in bytes.
    pub(crate) const MAX: usize = 256;

    /// The owner with that name.
    pub fn new(name: impl Into<Arc<str>>) -> Self {
        Self(name.into())
    }

    /// The owner's name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// How much of a lock a request takes: `permits` out of `limit`.
///
/// | lock | permits | limit |
/// | --- | --- | --- |
/// | mutex, writer | [`Permits::ALL`] | [`Permits::ALL`] |
/// | reader | 1 | [`Permits::ALL`] |
/// | semaphore | n | k |
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Permits {
    permits: u32,
    limit: u32,
}

impl Permits {
    /// As many permits as a lock can have.
    pub const ALL: u32 = u32::MAX;
    /// The permits of a mutex or a writer.
    pub const EXCLUSIVE: Self = Self { permits: Self::ALL, limit: Self::ALL };
    /// The permits of a reader.
    pub const SHARED: Self = Self { permits: 1, limit: Self::ALL };

    /// `permits` out of `limit`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) where this could never be granted: no permits, or more than
    /// the limit.
    pub fn new(permits: u32, limit: u32) -> Result<Self> {
        if permits == 0 || permits > limit {
            return Err(invalid(format!(
                "{permits} permits out of {limit} can never be granted. Ask for at least 1, and for no more than the limit"
            )));
        }
        Ok(Self { permits, limit })
    }

    /// The number of permits taken.
    pub const fn count(self) -> u32 {
        self.permits
    }

    /// The number of permits that the lock has.
    pub const fn limit(self) -> u32 {
        self.limit
    }

    /// Whether two such requests exclude each other.
    pub const fn is_exclusive(self) -> bool {
        self.permits == self.limit
    }
}

/// An operation that a client sends for a lock.
#[derive(Clone, Debug, PartialEq)]
pub enum Op {
    /// Get the lock, or an entry in its queue, or refresh that entry. It also confirms a grant.
    Acquire(Acquire),
    /// Extend a hold. It never brings back a hold that has ended.
    Renew(Renew),
    /// Give up the hold or the entry in the queue. It never touches another request.
    Release(Release),
}

impl Op {
    /// The request that the operation is about.
    pub fn id(&self) -> RequestId {
        match self {
            Op::Acquire(acquire) => acquire.id,
            Op::Renew(renew) => renew.id,
            Op::Release(release) => release.id,
        }
    }
}

/// See [`Op::Acquire`].
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub struct Acquire {
    /// The request.
    pub id: RequestId,
    /// How much of the lock it takes.
    pub permits: Permits,
    /// How long the hold lasts without renewal.
    pub ttl: Duration,
    /// How long a waiter stays queued without refreshing its entry. Zero: do not queue, and give up an entry in the
    /// queue.
    pub queue_ttl: Duration,
    /// The owner. `None` is a new owner each time.
    pub owner: Option<Owner>,
    /// How many requests of the owner may hold the lock or wait for it at once. Ignored without an owner.
    pub owner_limit: u32,
    /// How long the store remembers the lock's last fence once the lock is free.
    pub retention: Duration,
    /// A description of the holder, which others may read. The store does not look into it.
    pub meta: Bytes,
    /// The lowest fence for this grant. A request that already holds the lock takes this fence where it is later than
    /// the last one. Zero: the store chooses.
    ///
    /// Only a quorum proposes a fence, always with a `retention`. A store that wraps another must change neither.
    /// Without a retention, Redis can forget the fence, and one of 10^16 or more can block the server.
    pub fence: u64,
}

impl Acquire {
    /// A request without an owner that does not queue, and leaves the fence to the store. Set the fields to change
    /// that.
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

/// See [`Op::Renew`].
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub struct Renew {
    /// The request.
    pub id: RequestId,
    /// How long the hold is to last from now. A renewal never shortens it.
    pub ttl: Duration,
    /// The latest fence that the client has for this hold; zero where it has none. A process that passes a lock on
    /// locally gives out fences that the store does not know yet.
    pub fence: u64,
}

impl Renew {
    /// A renewal that names no fence.
    pub const fn new(id: RequestId, ttl: Duration) -> Self {
        Self { id, ttl, fence: 0 }
    }
}

/// See [`Op::Release`].
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub struct Release {
    /// The request.
    pub id: RequestId,
    /// How long the request is refused from now on. It keeps out an `Acquire` that is still on its way. Zero where none
    /// is.
    pub tombstone: Duration,
    /// As [`Renew::fence`]; zero also where the store gave it out itself.
    pub fence: u64,
}

impl Release {
    /// A release that leaves no tombstone and names no fence.
    pub const fn new(id: RequestId) -> Self {
        Self { id, tombstone: Duration::ZERO, fence: 0 }
    }
}

/// The answer to an [`Op`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The request's state after the operation.
    pub outcome: Outcome,
    /// The store's clock when it answered; 0 if it did not say. Then the times in the outcome count from the answer.
    pub now: Micros,
}

/// The state of a request after an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request holds the lock.
    Held {
        /// The fence: it rises with each grant. A resource refuses a fence that is lower than one it has seen.
        fence: u64,
        /// When the hold expires without renewal.
        until: Micros,
        /// How many requests are queued.
        waiting: u32,
    },
    /// The request does not hold the lock. It is queued unless its `queue_ttl` is zero.
    Busy {
        /// At most so many waiters are ahead of it. Zero: it is the next.
        ahead: u32,
        /// Nothing expires before this time has passed. Asking sooner, without a notification, gives the same answer.
        retry_in: Duration,
    },
    /// The request does not hold the lock: the answer to every `Release`, and to a `Renew` without a hold.
    NotHeld {
        /// The role of the request before this operation.
        was: Role,
    },
    /// The request was refused, and waiting would not help.
    Refused(Refusal),
}

/// The role of a request in a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub enum Role {
    /// It holds the lock.
    Holder,
    /// It is queued.
    Waiter,
    /// Neither: it was released, has expired, or was never there.
    None,
}

/// Why a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub enum Refusal {
    /// The lock is in use with another number of permits.
    LimitMismatch {
        /// The number of permits that it has.
        limit: u32,
    },
    /// Two owners that hold the lock both ask for more. Each would wait for the other.
    Deadlock,
    /// The owner has as many requests as it may have.
    OwnerLimit,
    /// The request was released before this operation arrived.
    AlreadyReleased,
    /// The lock has [`Record::MAX_REQUESTS`](super::Record::MAX_REQUESTS) holders and waiters.
    Full,
}

/// The address at which a process receives notifications, such as the name of a Redis channel or of a socket.
///
/// Each store chooses the form. The record keeps the inbox of each holder and waiter, so that the process that releases
/// a lock knows where to notify the next one. An empty inbox means that the process cannot be reached.
pub type Inbox = Arc<str>;

/// A notification about a request, for the process that made it. Notifications are best effort: they may be lost, late
/// or spurious.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notification {
    /// The request.
    pub id: RequestId,
    /// Where to send the notification.
    pub inbox: Inbox,
    /// Its message.
    pub kind: NotificationKind,
}

/// The message of a [`Notification`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotificationKind {
    /// The request was granted under this fence.
    ///
    /// The grant lasts until the waiter's entry in the queue would have expired. The client asks again, which confirms
    /// the grant and gives it its whole ttl. Clients of earlier versions rely on the message alone, so never send a
    /// false one.
    Granted(u64),
    /// Somebody else asks for the lock that the request holds.
    Wanted,
    /// Somebody took the lock away from the request. The text says who, if that is known.
    Broken(Arc<str>),
}

impl Notification {
    /// The notification from the text that its `Display` gives; `None` for any other text. It has arrived at `inbox`.
    pub fn parse(text: &str, inbox: Inbox) -> Option<Self> {
        // The text is `granted <id> <fence>`, `wanted <id>` or `broken <id> <who broke the lock>`. The last part may
        // have spaces.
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

/// The text that is sent.
impl fmt::Display for Notification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            NotificationKind::Granted(fence) => write!(f, "granted {} {fence}", self.id),
            NotificationKind::Wanted => write!(f, "wanted {}", self.id),
            NotificationKind::Broken(by) => write!(f, "broken {} {by}", self.id),
        }
    }
}
