//! Several locks at once: all or none.
//!
//! Those who wait take the locks in the order of their names. So two clients that want some of the same locks never wait for each
//! other.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::acquire::ClientCore;
#[cfg(doc)]
use crate::base::error::ErrorKind;
use crate::base::error::{Result, invalid};
use crate::client::client::Client;
use crate::client::guard::{Guard, Guards};
use crate::client::lock::Lock;
use crate::client::wait::Wait;

impl Client {
    /// Takes all of the locks if all are free now, or none. Returns `None` if one is busy. The requests are sent together.
    ///
    /// This takes no longer than [`Lock::try_lock`] may take for one of them. Locks that cannot be released by then are released in the
    /// background.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> tenure::Result<()> {
    /// # let client = tenure::open("memory:").await?;
    /// let accounts = [client.lock("account-1").build()?, client.lock("account-2").build()?];
    /// if let Some(guards) = client.try_lock_all(&accounts).await? {
    ///     println!("fences {} and {}", guards[0].fence(), guards[1].fence());
    ///     guards.release().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if a name is there twice, or a lock is another client's. Otherwise as [`Lock::try_lock`], for the first
    /// lock that failed.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped, the client undoes in the background what the store may have done.
    pub async fn try_lock_all(&self, locks: &[Lock]) -> Result<Option<Guards>> {
        check(&self.client, locks)?;
        let env = &self.client.store.env;
        let limit = locks.iter().map(|lock| lock.request.terms.op_timeout).max().unwrap_or_default();
        let until = env.now() + limit;
        let tried = join_all(locks.iter().map(Lock::try_lock)).await;
        let (held, missing): (Vec<_>, Vec<_>) = tried.into_iter().partition(|tried| matches!(tried, Ok(Some(_))));
        let guards = Guards(held.into_iter().flatten().flatten().collect());
        // One may have expired while the store took long to grant another.
        if missing.is_empty() && guards.are_held() {
            return Ok(Some(guards));
        }
        env.timeout(until - env.now(), guards.release()).await;
        missing.into_iter().find(Result::is_err).map_or(Ok(None), |failed| failed.map(|_| None))
    }

    /// Waits until all of the locks are held. [`Wait::timeout`] limits the wait. [`lock_names`](Self::lock_names) takes plain names.
    ///
    /// It takes one after the other. If all are probably free, [`try_lock_all`](Self::try_lock_all) is faster.
    ///
    /// If a hold is lost while others are waited for, as may happen without renewals, it is taken again.
    /// [`max_hold`](crate::LockBuilder::max_hold) counts for each lock from when it was granted: allow enough time for all.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] as from [`try_lock_all`](Self::try_lock_all), and those of [`Lock::lock`] for each of the locks.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped, everything is released in the background.
    pub fn lock_all(&self, locks: &[Lock]) -> Wait<Guards> {
        let (client, locks) = (self.client.clone(), locks.to_vec());
        Wait::new(async move |timeout| lock_all(&client, &locks, timeout).await)
    }

    /// [`lock_all`](Self::lock_all) for the exclusive locks of these names, with the client's options.
    ///
    /// # Errors
    ///
    /// As [`lock_all`](Self::lock_all), and [`ErrorKind::Invalid`] for an invalid name.
    ///
    /// # Cancel safety
    ///
    /// As [`lock_all`](Self::lock_all).
    #[doc(alias("multi_lock", "get_multi_lock", "lock_many"))]
    pub fn lock_names(&self, names: impl IntoIterator<Item: AsRef<str>>) -> Wait<Guards> {
        // A generic `lock_all` would break the programs that rely on the type of its argument.
        let locks: Result<Vec<Lock>> = names.into_iter().map(|name| self.lock(name.as_ref()).build()).collect();
        locks.map_or_else(|error| Wait::new(async move |_| Err(error)), |locks| self.lock_all(&locks))
    }
}

pub(crate) async fn lock_all(client: &Arc<ClientCore>, locks: &[Lock], timeout: Option<Duration>) -> Result<Guards> {
    check(client, locks)?;
    let env = &client.store.env;
    let give_up_at = timeout.map(|timeout| env.now() + timeout);
    let mut wanted: Vec<(usize, &Lock)> = locks.iter().enumerate().collect();
    wanted.sort_by(|(_, a), (_, b)| a.name().cmp(b.name()));
    let mut held = Vec::new();
    while let Some((place, lock)) = wanted.get(held.len()) {
        let guard = lock.acquire(give_up_at.map(|give_up_at| give_up_at - env.now())).await?;
        held.push((place, guard));
        // Take again what was lost during the wait. If such a lock is busy, release all that come after it before waiting for it.
        // Two clients that take their locks in different orders could wait for each other for ever.
        while let Some(lost) = held.iter().position(|(_, guard)| !guard.is_held()) {
            let left = give_up_at.map_or(Duration::MAX, |give_up_at| give_up_at - env.now());
            match env.timeout(left, wanted[lost].1.try_once()).await {
                Some(Ok(Some(again))) => held[lost].1 = Guard::new(again),
                _ => held.truncate(lost),
            }
        }
    }
    held.sort_by_key(|(place, _)| *place);
    Ok(Guards(held.into_iter().map(|(_, guard)| guard).collect()))
}

/// # Errors
///
/// [`ErrorKind::Invalid`] if a name is there twice, or a lock is another client's.
fn check(client: &Arc<ClientCore>, locks: &[Lock]) -> Result<()> {
    let mut names = BTreeSet::new();
    for lock in locks {
        if !names.insert(lock.name()) {
            return Err(invalid(format!("the lock {:?} is in the list twice: give each once", lock.name())));
        }
        if !Arc::ptr_eq(&lock.client, client) {
            return Err(invalid(format!("the lock {:?} is another client's: make it by this one", lock.name())));
        }
    }
    Ok(())
}
