//! Limits on the number of holders and waiters per lock.

use super::stored::Lock;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Acquire, Op, Record};
use crate::store::builtin::etcd::driver::DRIVER;

/// Holders are capped because each one costs three writes per renewal, and a grant reads all of them.
const MAX_HOLDERS: usize = DRIVER.properties.max_holders as usize;

/// Refuses a new request that could exceed the holder limit. Waiters count, because they could all be granted at once.
///
/// A mutex or a small semaphore can never reach [`MAX_HOLDERS`], so it's only subject to [`Record::MAX_REQUESTS`],
/// which `Record::apply` enforces.
pub(super) fn check_request_limit(key: &Key, lock: &Lock, op: &Op) -> Result<()> {
    let Op::Acquire(acquire) = op else { return Ok(()) };
    let is_new = !lock.requests.contains_key(&acquire.id);
    let is_full = lock.record.holders.len() + lock.record.queue.len() >= MAX_HOLDERS;
    if is_new && is_full && could_exceed_max_holders(acquire) {
        let why = format!("has {MAX_HOLDERS} holders and waiters, which is the maximum for a shared lock on etcd");
        let advice = "Try again later, or spread the holders over several locks";
        return Err(Error::new(ErrorKind::Overloaded, format!("the lock {key:?} {why}. {advice}")));
    }
    Ok(())
}

/// Returns the number of holders and waiters at which this request would be refused if it were new.
pub(super) fn max_requests(acquire: &Acquire) -> usize {
    if could_exceed_max_holders(acquire) { MAX_HOLDERS } else { Record::MAX_REQUESTS }
}

fn could_exceed_max_holders(acquire: &Acquire) -> bool {
    let holders_that_fit = acquire.permits.limit() / acquire.permits.count();
    holders_that_fit as usize > MAX_HOLDERS
}
