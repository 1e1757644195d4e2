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
            let members = self.members().await?.members;
            let mut wanted = names(&members);
            check_is_new(&wanted, name)?;
            wanted.push(name);
            self.change_members(&wanted, ignore_step).await
        }

        "use `change_members`" pub async fn remove(&self, name: &str) -> Result<()> {
            let members = self.members().await?.members;
            let mut wanted = names(&members);
            let index = index_of(&wanted, name)?;
            wanted.remove(index);
            self.change_members(&wanted, ignore_step).await
        }

        "use `change_members`" pub async fn replace(&self, old: &str, new: &str) -> Result<()> {
            let members = self.members().await?.members;
            let mut wanted = names(&members);
            check_is_new(&wanted, new)?;
            let index = index_of(&wanted, old)?;
            wanted[index] = new;
            self.change_members(&wanted, ignore_step).await
        }

        "use `change_members`" pub async fn finish_change(&self, report: impl Fn(ChangeStep) + Send + Sync) -> Result<()> {
            let Some(becoming) = self.members().await?.becoming else { return Ok(()) };
            self.change_members(&names(&becoming), report).await
        }

        "use `change_members`" pub async fn undo_change(&self, report: impl Fn(ChangeStep) + Send + Sync) -> Result<()> {
            let present = self.members().await?;
            let is_changing = present.becoming.is_some();
            if !is_changing {
                return Ok(());
            }
            self.change_members(&names(&present.members), report).await
        }
    }
}

fn check_is_new(members: &[&str], name: &str) -> Result<()> {
    if members.contains(&name) {
        return Err(invalid(format!("{name:?} is already a member")));
    }
    Ok(())
}

fn index_of(members: &[&str], name: &str) -> Result<usize> {
    let index = members.iter().position(|member| *member == name);
    index.ok_or_else(|| invalid(format!("{name:?} is not a member: the members are {}", members.join(", "))))
}

/// The old methods do not report the steps of a change.
fn ignore_step(_step: ChangeStep) {}

fn names(members: &[String]) -> Vec<&str> {
    members.iter().map(String::as_str).collect()
}
