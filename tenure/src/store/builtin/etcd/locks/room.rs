//! How many holders and waiters a lock can have in etcd.

use super::stored::Lock;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Acquire, Op, Record};

/// How many holders a lock can have. Each of them takes three writes for a renewal, and a grant reads them all.
const MAX_HOLDERS: usize = 1_000;

/// Refuses a new request that could become one holder too many. Waiters count, because all of them may be granted at
/// once.
///
/// A mutex or a small semaphore can never have [`MAX_HOLDERS`] holders. Its requests have only the limit
/// [`Record::MAX_REQUESTS`], which `Record::apply` checks.
pub(super) fn check_request_limit(key: &Key, lock: &Lock, op: &Op) -> Result<()> {
    let Op::Acquire(acquire) = op else { return Ok(()) };
    let is_new = !lock.requests.contains_key(&acquire.id);
    let is_full = lock.record.holders.len() + lock.record.queue.len() >= MAX_HOLDERS;
    if is_new && is_full && could_exceed_max_holders(acquire) {
        let why = format!("has {MAX_HOLDERS} holders and waiters, as many as a shared lock can have in etcd");
        let advice = "Try again later, or spread the holders over several locks";
        return Err(Error::new(ErrorKind::Overloaded, format!("the lock {key:?} {why}. {advice}")));
    }
    Ok(())
}

/// The number of holders and waiters at which this request is refused, if it is new.
///
/// Only a request that could become one holder too many gets the lower limit.
pub(super) fn max_requests(acquire: &Acquire) -> usize {
    if could_exceed_max_holders(acquire) { MAX_HOLDERS } else { Record::MAX_REQUESTS }
}

/// Whether the lock's permits are enough for more than [`MAX_HOLDERS`] such requests.
fn could_exceed_max_holders(acquire: &Acquire) -> bool {
    let holders_that_fit = acquire.permits.limit() / acquire.permits.count();
    holders_that_fit as usize > MAX_HOLDERS
}
