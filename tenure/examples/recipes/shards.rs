//! Spreads shards evenly over the live instances of a service.
//!
//! Only a shard's lock confers ownership. A wrong view of the members can't give a shard two owners, but it can leave
//! one unowned for a while.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tenure::record::RequestId;
use tenure::store::Store;
use tenure::{Client, Guard, Result};

const SHARDS: usize = 12;
/// After this many rounds in a row, a free shard is adopted even above the quota, because some member is stuck.
const ROUNDS_UNTIL_ADOPTION: u32 = 10;

struct Instance {
    client: Client,
    /// A read lock that every live instance holds.
    membership: Guard,
    /// Do each shard's work under its guard, and stop it before you release the guard.
    owned: BTreeMap<usize, Guard>,
    members: Vec<RequestId>,
    adopted: usize,
    rounds_with_free_shards: u32,
}

impl Instance {
    async fn join(client: Client) -> Result<Self> {
        let membership = client.read("shards/members").await?;
        Ok(Self {
            client,
            membership,
            owned: BTreeMap::new(),
            members: Vec::new(),
            adopted: 0,
            rounds_with_free_shards: 0,
        })
    }

    /// Call this about once a second.
    async fn rebalance(&mut self) -> Result<()> {
        if self.membership.is_lost() {
            self.membership = self.client.read("shards/members").await?;
        }
        self.owned.retain(|_, guard| !guard.is_lost());

        let holders = self.client.info("shards/members").await?.holders;
        let members: Vec<RequestId> = holders.iter().map(|holder| holder.id).collect();
        let Some(rank) = members.iter().position(|id| *id == self.membership.id()) else { return Ok(()) };
        if members != self.members {
            self.members = members.clone();
            self.adopted = 0;
        }
        // The oldest members take the remainder, so the quotas add up to the number of shards.
        let share = SHARDS / members.len() + usize::from(rank < SHARDS % members.len());

        while self.owned.len() > share + self.adopted
            && let Some((_, guard)) = self.owned.pop_last()
        {
            guard.release().await?;
        }
        self.take_free_shards(share).await
    }

    async fn take_free_shards(&mut self, share: usize) -> Result<()> {
        let adopts = self.rounds_with_free_shards >= ROUNDS_UNTIL_ADOPTION;
        let mut has_left_one = false;
        for shard in 0..SHARDS {
            let lock = self.client.lock(format!("shards/{shard}"));
            if self.owned.contains_key(&shard) {
                continue;
            }
            if self.owned.len() >= share && !adopts {
                has_left_one |= !lock.is_locked().await?;
            } else if let Some(guard) = lock.try_lock().await? {
                self.owned.insert(shard, guard);
            }
        }
        self.adopted = self.owned.len().saturating_sub(share);
        self.rounds_with_free_shards = if has_left_one { self.rounds_with_free_shards + 1 } else { 0 };
        Ok(())
    }

    async fn leave(self) -> Result<()> {
        self.membership.release().await?;
        for guard in self.owned.into_values() {
            guard.release().await?;
        }
        Ok(())
    }
}

/// Makes that many rounds, and returns how many shards each instance has.
async fn settle(instances: &mut [Instance], rounds: u32) -> Result<Vec<usize>> {
    for _ in 0..rounds {
        for instance in instances.iter_mut() {
            instance.rebalance().await?;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(instances.iter().map(|instance| instance.owned.len()).collect())
}

pub(crate) async fn show(store: &Arc<dyn Store>) -> Result<()> {
    let join = async || Instance::join(Client::builder(store.clone()).build()?).await;
    let mut instances = vec![join().await?, join().await?];
    assert_eq!(settle(&mut instances, 2).await?, [6, 6]);

    for _ in 0..3 {
        instances.push(join().await?);
    }
    assert_eq!(settle(&mut instances, 2).await?, [3, 3, 2, 2, 2]);

    instances.remove(0).leave().await?;
    assert_eq!(settle(&mut instances, 2).await?, [3, 3, 3, 3]);

    let stuck = join().await?;
    let loads = settle(&mut instances, ROUNDS_UNTIL_ADOPTION + 3).await?;
    assert_eq!(loads.iter().sum::<usize>(), SHARDS, "the others adopt the shards of a member that takes none");

    stuck.leave().await?;
    instances.push(join().await?);
    assert_eq!(settle(&mut instances, 2).await?, [3, 3, 2, 2, 2], "its replacement gets them back");

    for instance in instances {
        instance.leave().await?;
    }
    println!("{SHARDS} shards stayed evenly spread as instances joined and left");
    Ok(())
}
