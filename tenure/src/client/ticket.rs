//! The ticket of a lease, and its text.

use std::fmt;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tenure_fence::Fence;

use crate::base::duration::check_range;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::client::info::to_system_time;
use crate::hold::terms::TTL;
use crate::record::{Micros, Owner, Permits, RequestId};

/// The ticket of a [`Lease`](crate::Lease). Anybody who has it can refresh and release the lease, so **keep it
/// secret.**
///
/// Store it as text by [`encode`](Self::encode) and [`decode`](Self::decode), or by `serde`. Invalid tickets are
/// refused. `Debug` and `Display` do not show the secret part.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Written", into = "Written")]
pub struct Ticket {
    /// The kind of the store, such as `redis`.
    pub(crate) store: String,
    pub(crate) key: Key,
    pub(crate) id: RequestId,
    pub(crate) owner: Owner,
    pub(crate) fence: Fence,
    pub(crate) permits: Permits,
    pub(crate) term: Duration,
    pub(crate) expires: Micros,
    /// Whether the release has to leave a tombstone.
    pub(crate) tombstone: bool,
}

/// The version of [`Written`].
const VERSION: u32 = 1;

/// A ticket as it is serialised.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Written {
    version: u32,
    /// The kind of the store, such as `redis`.
    store: String,
    name: String,
    /// The id of the request that was granted, in hex digits.
    id: String,
    owner: String,
    fence: u64,
    permits: u32,
    limit: u32,
    term_ms: u64,
    /// On the wall clock of the writer, in microseconds since the Unix epoch.
    expires: Micros,
    /// A request with this id may still arrive after the lease is released. So the release has to make the store refuse
    /// that id.
    // The alias is the name of this field in tickets of tenure's first version.
    #[serde(alias = "bury")]
    tombstone: bool,
}

impl Ticket {
    #[doc(hidden)]
    #[cfg(feature = "internals")]
    pub fn id(&self) -> RequestId {
        self.id
    }

    /// The lock's name.
    pub fn name(&self) -> &str {
        self.key.as_str()
    }

    /// The fence of the lease.
    pub fn fence(&self) -> Fence {
        self.fence
    }

    /// The owner of the lease: a random name, unless one was given by [`Client::owner`](crate::Client::owner).
    pub fn owner(&self) -> &str {
        self.owner.as_str()
    }

    /// The time for which each refresh extends the lease.
    pub fn term(&self) -> Duration {
        self.term
    }

    /// When the lease ends unless it is refreshed, by the wall clock of the machine that wrote the ticket. It is for
    /// people to read: the store decides by its own clock.
    pub fn expires(&self) -> SystemTime {
        to_system_time(self.expires)
    }

    /// The ticket as one line of text.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("text and numbers can be encoded")
    }

    /// Reads a ticket from its text.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for other text, and for a ticket of a newer version.
    pub fn decode(text: &str) -> Result<Self> {
        // The error of the parser is left out, because it may quote the secret text.
        serde_json::from_str(text).map_err(|_| refused("is not what `encode` wrote"))
    }
}

fn refused(why: &str) -> Error {
    Error::new(ErrorKind::Invalid, format!("the ticket {why}: give one that a lease returned"))
}

impl TryFrom<Written> for Ticket {
    type Error = Error;

    fn try_from(written: Written) -> Result<Self> {
        let Written { version, store, name, id, owner, fence, permits, limit, term_ms, expires, tombstone } = written;
        if version != VERSION {
            return Err(refused(&format!("has version {version}, and only version {VERSION} is supported")));
        }

        let key = Key::new(name)?;
        let id = RequestId::parse(&id).ok_or_else(|| refused("has no valid id"))?;
        let permits =
            Permits::new(permits, limit).map_err(|error| refused(&format!("has invalid permits ({error})")))?;
        if owner.is_empty() || owner.len() > Owner::MAX {
            return Err(refused("has no valid owner"));
        }
        if fence == 0 {
            return Err(refused("has no fence"));
        }
        let term = Duration::from_millis(term_ms);
        check_range("term", term, TTL)?;

        // The first version of tenure wrote `redis-cluster` for a Redis Cluster. That store now has the kind `redis`.
        let store = if store == "redis-cluster" { "redis".to_owned() } else { store };
        Ok(Self {
            store,
            key,
            id,
            owner: Owner::new(owner),
            fence: Fence::new(fence),
            permits,
            term,
            expires,
            tombstone,
        })
    }
}

impl From<Ticket> for Written {
    fn from(ticket: Ticket) -> Self {
        let Ticket { store, key, id, owner, fence, permits, term, expires, tombstone } = ticket;
        Self {
            version: VERSION,
            store,
            name: key.as_str().to_owned(),
            id: id.to_string(),
            owner: owner.as_str().to_owned(),
            fence: fence.get(),
            permits: permits.count(),
            limit: permits.limit(),
            term_ms: term.as_millis() as u64,
            expires,
            tombstone,
        }
    }
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a lease of {:?} on the lock {:?} with fence {}", self.term, self.key, self.fence)
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Ticket");
        debug.field("name", &self.key).field("fence", &self.fence.get()).field("term", &self.term);
        debug.field("expires", &self.expires()).finish_non_exhaustive()
    }
}
