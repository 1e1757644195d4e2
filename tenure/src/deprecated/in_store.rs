//! Names in the module `store`, and methods of its types.

use std::time::Duration;

use super::old;
pub use super::register::{Atomic, Loaded, Register, Traits};
pub use super::ring::{Ring, RingBuilder};
use crate::Result;
use crate::base::error::invalid;
use crate::store::builtin::quorum::{ChangeStep, Quorum, QuorumBuilder};
use crate::store::shared::{Snapshot, Wakeup};

old! {
    "use `Redis`" #[cfg(feature = "redis")] pub type RedisCluster = crate::store::builtin::redis::Redis;
    "use `Snapshot`" pub type Seen = Snapshot;
    "use `Wakeup`" pub type Push = Wakeup;
}

impl QuorumBuilder {
    old! {
        "use `retention`" pub fn token_memory(self, memory: Duration) -> Self {
            self.retention(memory)
        }

        "use `members_ttl`" pub fn view_lease(self, lease: Duration) -> Self {
            self.members_ttl(lease)
        }
    }
}

impl Quorum {
    old! {
        "use `change_members`" pub async fn add(&self, name: &str) -> Result<()> {
            exchange(self, None, Some(name)).await
        }

        "use `change_members`" pub async fn remove(&self, name: &str) -> Result<()> {
            exchange(self, Some(name), None).await
        }

        "use `change_members`" pub async fn replace(&self, old: &str, new: &str) -> Result<()> {
            exchange(self, Some(old), Some(new)).await
        }

        "use `change_members`" pub async fn finish_change(&self, report: impl Fn(ChangeStep) + Send + Sync) -> Result<()> {
            let Some(becoming) = self.members().await?.becoming else { return Ok(()) };
            self.change_members(&names(&becoming), report).await
        }

        "use `change_members`" pub async fn undo_change(&self, report: impl Fn(ChangeStep) + Send + Sync) -> Result<()> {
            let now = self.members().await?;
            if now.becoming.is_some() { self.change_members(&names(&now.members), report).await } else { Ok(()) }
        }
    }
}

async fn exchange(quorum: &Quorum, old: Option<&str>, new: Option<&str>) -> Result<()> {
    let members = quorum.members().await?.members;
    let mut members = names(&members);
    if let Some(new) = new.filter(|new| members.contains(new)) {
        return Err(invalid(format!("{new:?} is already a member")));
    }
    match (old, members.iter().position(|member| Some(*member) == old)) {
        (None, _) => members.extend(new),
        (_, Some(place)) => drop(members.splice(place..=place, new)),
        (Some(old), None) => {
            return Err(invalid(format!("{old:?} is not a member: the members are {}", members.join(", "))));
        }
    }
    quorum.change_members(&members, drop).await
}

fn names(members: &[String]) -> Vec<&str> {
    members.iter().map(String::as_str).collect()
}
