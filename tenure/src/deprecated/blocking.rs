//! The API without async, on top of `block_on`.

// `#[inline]` leaves the compilation of these functions to the few programs that call them.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use super::in_root::HoldInfo;
use super::methods::with_timeout;
use crate::base::env::spawn;
use crate::base::sync::Mutex;
use crate::{
    Client, Events, Fence, HoldState, LockBuilder, LockInfo, Loss, Metrics, NodeHealth, Result, Ticket, Txid, Wait,
    block_on,
};

type Begin = Wait<crate::Transaction>;

#[inline]
pub fn open(url: &str) -> Result<Locks> {
    block_on(crate::open(url)).map(Locks)
}

#[derive(Clone, Debug)]
pub struct Locks(Client);

impl Locks {
    pub fn lock(&self, describe: impl FnOnce(&Client) -> LockBuilder) -> Result<Lock> {
        describe(&self.0).build().map(Lock)
    }

    #[inline]
    pub fn resume(&self, ticket: Ticket) -> Result<Lease> {
        block_on(self.0.resume(ticket)).map(Lease::new)
    }

    #[inline]
    pub fn begin_transaction(&self, locks: &[Lock], describe: impl FnOnce(Begin) -> Begin) -> Result<Transaction> {
        let locks: Vec<_> = locks.iter().map(|lock| lock.0.clone()).collect();
        block_on(describe(self.0.begin_transaction(&locks))).map(Transaction)
    }

    #[inline]
    pub fn resolve(&self, txid: &Txid) -> Result<bool> {
        block_on(self.0.resolve(txid))
    }

    #[inline]
    pub fn list(&self) -> Result<Vec<LockInfo>> {
        block_on(self.0.list())
    }

    pub fn events(&self) -> Events {
        self.0.events()
    }

    pub fn metrics(&self) -> Metrics {
        self.0.metrics()
    }

    pub fn health(&self) -> Vec<NodeHealth> {
        self.0.health()
    }

    #[inline]
    pub fn close(&self) {
        block_on(self.0.close())
    }
}

#[derive(Clone, Debug)]
pub struct Lock(crate::Lock);

impl Lock {
    #[inline]
    pub fn try_lock(&self) -> Result<Option<Guard>> {
        Ok(block_on(self.0.try_lock())?.map(Guard))
    }

    #[inline]
    pub fn lock(&self, timeout: Option<Duration>) -> Result<Guard> {
        block_on(with_timeout(self.0.lock(), timeout)).map(Guard)
    }

    #[inline]
    pub fn lease(&self, term: Duration, timeout: Option<Duration>) -> Result<Lease> {
        block_on(with_timeout(self.0.lease(term), timeout)).map(Lease::new)
    }

    #[inline]
    pub fn begin_transaction(&self, describe: impl FnOnce(Begin) -> Begin) -> Result<Transaction> {
        block_on(describe(self.0.begin_transaction())).map(Transaction)
    }

    #[inline]
    pub fn is_locked(&self) -> Result<bool> {
        block_on(self.0.is_locked())
    }

    #[inline]
    pub fn info(&self) -> Result<LockInfo> {
        block_on(self.0.info())
    }
}

#[derive(Debug)]
#[must_use = "the lock is released when the guard is dropped"]
pub struct Guard(crate::Guard);

impl Guard {
    pub fn name(&self) -> &str {
        self.0.name()
    }

    pub fn fence(&self) -> Fence {
        self.0.fence()
    }

    pub fn is_degraded(&self) -> bool {
        self.0.is_degraded()
    }

    pub fn info(&self) -> HoldInfo {
        self.0.info()
    }

    pub fn is_held(&self) -> bool {
        self.0.is_held()
    }

    pub fn state(&self) -> HoldState {
        self.0.state()
    }

    pub fn remaining(&self) -> Duration {
        self.0.remaining()
    }

    #[inline]
    pub fn refresh(&self) -> Result<()> {
        block_on(self.0.refresh())
    }

    #[inline]
    pub fn on_lost(&self, report: impl FnOnce(Loss) + Send + 'static) {
        let lost = self.0.lost();
        let report_loss = async { report(lost.await) };
        // `spawn` needs a runtime, which `block_on` has. The task goes on without its handle.
        block_on(async { drop(spawn(report_loss)) });
    }

    #[inline]
    pub fn begin_transaction(&self, describe: impl FnOnce(Begin) -> Begin) -> Result<Transaction> {
        let begun = self.0.begin_transaction();
        // There is no lock to wait for, but `describe` takes a `Wait`.
        let wait = Wait::new(async move |_timeout| begun);
        block_on(describe(wait)).map(Transaction)
    }

    #[inline]
    pub fn release(self) -> Result<bool> {
        was_held(block_on(self.0.release()))
    }
}

/// The mutex is there because `release` takes `&self`.
#[derive(Debug)]
pub struct Lease {
    ticket: Ticket,
    lease: Mutex<crate::Lease>,
}

impl Lease {
    fn new(lease: crate::Lease) -> Self {
        Self { ticket: lease.ticket().clone(), lease: Mutex::new(lease) }
    }

    pub fn fence(&self) -> Fence {
        self.ticket.fence()
    }

    pub fn ticket(&self) -> &Ticket {
        &self.ticket
    }

    pub fn remaining(&self) -> Duration {
        self.lease.lock().remaining()
    }

    #[inline]
    pub fn refresh(&mut self) -> Result<()> {
        let lease = self.lease.get_mut();
        block_on(lease.refresh())?;
        self.ticket = lease.ticket().clone();
        Ok(())
    }

    #[inline]
    pub fn release(&self) -> Result<bool> {
        was_held(block_on(self.lease.lock().release()))
    }

    #[inline]
    pub fn into_guard(self) -> Guard {
        let lease = self.lease.into_inner();
        // The guard's renewals need a runtime, which `block_on` has.
        Guard(block_on(async { lease.into_guard() }))
    }
}

/// The old result of a release: `false` instead of the error for a lost lock.
fn was_held(released: Result<()>) -> Result<bool> {
    match released {
        Ok(()) => Ok(true),
        Err(error) if error.is_lost() => Ok(false),
        Err(error) => Err(error),
    }
}

#[derive(Debug)]
#[must_use = "a transaction that is dropped is rolled back"]
pub struct Transaction(crate::Transaction);

impl Transaction {
    #[inline]
    pub fn commit(self) -> Result<()> {
        block_on(self.0.commit())
    }

    pub fn rollback(self) {
        self.0.rollback()
    }
}

impl Deref for Transaction {
    type Target = crate::Transaction;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Transaction {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}
