//! Several locks at once: all or none.
//!
//! A caller that waits takes the locks in the order of their names. So two clients that want some of the same locks
//! never wait for each other.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use crate::acquire::ClientCore;
use crate::base::env::{Moment, NEVER};
#[cfg(doc)]
use crate::base::error::ErrorKind;
use crate::base::error::{Error, Result, invalid};
use crate::base::join::join_all;
use crate::base::sort;
use crate::client::client::Client;
use crate::client::guard::{Guard, Guards};
use crate::client::lock::Lock;
use crate::client::wait::Wait;
use crate::record::Permits;

impl Client {
    /// Takes all of the locks if all are free now, or none. Returns `None` if one is busy. The requests are sent
    /// together.
    ///
    /// Two calls for the same free locks at the same moment often both return `None`, because each gets a part of the
    /// locks. If one of them must win, use [`lock_all`](Self::lock_all) with a [timeout](Wait::timeout).
    ///
    /// This takes no longer than [`Lock::try_lock`] may take for one of them. Locks that cannot be released by then are
    /// released in the background.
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
    /// [`ErrorKind::Invalid`] if a name is there twice, or a lock is another client's. Otherwise as [`Lock::try_lock`],
    /// for the first lock that failed. [`ErrorKind::Lost`] if one hold has ended before the last was granted.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped, the client undoes in the background what the store may have done.
    pub async fn try_lock_all(&self, locks: &[Lock]) -> Result<Option<Guards>> {
        check_names_and_client(&self.core, locks)?;

        let env = &self.core.store.env;
        // The whole call, with any releases at its end, gets the time that the slowest lock allows for one reply.
        let longest_op_timeout = locks.iter().map(|lock| lock.request.terms.op_timeout).max().unwrap_or_default();
        let return_by = env.now() + longest_op_timeout;

        let mut granted = Vec::new();
        let mut errors = Vec::new();
        for tried in join_all(locks.iter().map(Lock::try_lock)).await {
            match tried {
                Ok(Some(guard)) => granted.push(guard),
                Ok(None) => {}
                Err(error) => errors.push(error),
            }
        }

        let guards = Guards(granted);
        let are_all_granted = guards.len() == locks.len();
        if are_all_granted {
            // A grant is not enough: one hold may have expired while the store took long to grant another.
            let Some(lost) = guards.iter().find(|guard| !guard.is_held()) else { return Ok(Some(guards)) };
            errors.push(lost.held.lost_error(lost.held.hold.loss()));
        }

        // A release that is not done by `return_by` goes on in the background.
        env.timeout(return_by - env.now(), guards.release()).await;
        match errors.into_iter().next() {
            Some(first_error) => Err(first_error),
            None => Ok(None),
        }
    }

    /// Waits until all of the locks are held. [`Wait::timeout`] limits the wait. [`lock_names`](Self::lock_names) takes
    /// names instead of locks.
    ///
    /// It takes one after the other, so a timeout must allow one answer of the store for each lock. If all are probably
    /// free, [`try_lock_all`](Self::try_lock_all) is faster.
    ///
    /// Once a lock has met an outage and has [fallen back](crate::LockBuilder::fallback), each later lock on that node
    /// that gets no answer in time fails with the same error, until the node grants one.
    ///
    /// If a hold is lost while others are waited for, as may happen without renewals, it is taken again.
    /// [`max_hold`](crate::LockBuilder::max_hold) counts for each lock from when it was granted: allow enough time for
    /// all.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] as from [`try_lock_all`](Self::try_lock_all), and those of [`Lock::lock`] for each of the
    /// locks. The earlier locks are then released in the background.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped, everything is released in the background.
    pub fn lock_all(&self, locks: &[Lock]) -> Wait<Guards> {
        let client = self.core.clone();
        let locks = locks.to_vec();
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
        match locks {
            Ok(locks) => self.lock_all(&locks),
            Err(error) => Wait::new(async move |_timeout| Err(error)),
        }
    }
}

struct Wanted<'a> {
    /// The lock's index in the caller's list.
    position: usize,
    lock: &'a Lock,
}

struct Acquired {
    /// The lock's index in the caller's list.
    position: usize,
    guard: Guard,
}

/// Acquires the locks in the order of their names, and returns their guards in the order of `locks`.
pub(crate) async fn lock_all(client: &Arc<ClientCore>, locks: &[Lock], timeout: Option<Duration>) -> Result<Guards> {
    check_names_and_client(client, locks)?;
    let env = &client.store.env;
    let give_up_at = timeout.map(|timeout| env.now() + timeout);
    let time_left = || give_up_at.map(|give_up_at| give_up_at - env.now());

    let mut wanted: Vec<Wanted> = locks.iter().enumerate().map(|(position, lock)| Wanted { position, lock }).collect();
    sort::by_key(&mut wanted, |wanted| wanted.lock.name());

    // `acquired[i]` is the guard of `wanted[i]`.
    let mut acquired: Vec<Acquired> = Vec::new();
    let mut failures = HashMap::new();
    while acquired.len() < wanted.len() {
        let next = &wanted[acquired.len()];
        let guard = acquire(next.lock, give_up_at.unwrap_or(NEVER), &mut failures).await?;
        acquired.push(Acquired { position: next.position, guard });

        // While we waited for `next`, we may have lost an earlier lock. We must not wait for the lost lock while we
        // hold locks with later names, or two clients could wait for each other for ever. So we try to take the lost
        // lock again without waiting.
        while let Some(lost_index) = acquired.iter().position(|acquired| !acquired.guard.is_held()) {
            let time_limit = time_left().unwrap_or(Duration::MAX);
            match env.timeout(time_limit, wanted[lost_index].lock.try_once()).await {
                Some(Ok(Some(held))) => acquired[lost_index].guard = Guard::new(held),
                // This releases all later locks, and the outer loop then waits for the lost one.
                Some(Ok(None) | Err(_)) | None => acquired.truncate(lost_index),
            }
        }
    }

    sort::by_key(&mut acquired, |acquired| acquired.position);
    Ok(Guards(acquired.into_iter().map(|acquired| acquired.guard).collect()))
}

/// An earlier lock of the same call, which its node has failed.
struct Failure<'a> {
    lock: &'a Lock,
    error: Error,
}

impl Failure<'_> {
    /// Whether that lock at the same node would fail too. A semaphore with more permits needs at least as many votes.
    fn applies_to(&self, lock: &Lock) -> bool {
        let limit = |lock: &Lock| lock.request.terms.permits.limit();
        self.error.is_outage() || (limit(self.lock)..Permits::ALL).contains(&limit(lock))
    }
}

/// Acquires one of several locks. `failures` has the last one of each node that has granted nothing since.
///
/// An earlier lock may have used up the timeout before it fell back. This one then has no time to meet the outage itself.
async fn acquire<'a>(lock: &'a Lock, give_up_at: Moment, failures: &mut HashMap<usize, Failure<'a>>) -> Result<Guard> {
    let node = lock.client.store.inner.node_of(lock.request.key());
    let earlier = failures.get(&node).filter(|failure| failure.applies_to(lock));
    let asked_at = lock.client.store.env.now();
    match lock.wait(give_up_at, earlier.map(|failure| &failure.error)).await {
        Ok(held) => {
            // A re-entry and a kept hold show nothing about the node.
            let is_new_grant = held.hold.since >= asked_at && held.hold.passes() == 0;
            if is_new_grant {
                failures.remove(&node);
            }
            Ok(Guard::new(held))
        }
        Err(error) => {
            if error.is_transient() {
                failures.insert(node, Failure { lock, error: error.clone() });
            }
            lock.fall_back_after_wait(error, give_up_at).await
        }
    }
}

fn check_names_and_client(client: &Arc<ClientCore>, locks: &[Lock]) -> Result<()> {
    let mut names = HashSet::new();
    for lock in locks {
        let is_new_name = names.insert(lock.name());
        if !is_new_name {
            return Err(invalid(format!("the lock {:?} is in the list twice: give each once", lock.name())));
        }
        if !Arc::ptr_eq(&lock.client, client) {
            return Err(invalid(format!("the lock {:?} is another client's: make it by this one", lock.name())));
        }
    }
    Ok(())
}
