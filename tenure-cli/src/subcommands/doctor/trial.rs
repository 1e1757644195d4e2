//! Takes a lock and releases it. No setting shows every reason for which a store refuses to write.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tenure::record::{Acquire, Op, Outcome, Permits, Release, RequestId};
use tenure::store::Store;
use tenure::{Error, ErrorKind, Key};

use super::finding::Findings;
use crate::shared::store::op_timeout;
use crate::shared::{clock, duration};

/// The time limit for one lock. It is also the ttl, which ends the lock if its release fails.
pub(super) const LIMIT: Duration = Duration::from_secs(10);
/// Among so many names, each server of a cluster or a ring has one, unless it has less than a thousandth of all locks.
const NAMES: u32 = 10_000;

/// Tries a lock on each server among which the store spreads its locks. `may_be_denied`: this user may rightly lack the right to it.
/// Returns the names of those locks.
pub(super) async fn check(store: &dyn Store, ttl: Duration, may_be_denied: bool, findings: &mut Findings) -> Vec<Key> {
    let run: u64 = rand::random();
    let names = (0..NAMES).flat_map(|n| Key::new(format!("tenure-doctor-{run:016x}-{n}")));
    let by_server: BTreeMap<usize, Key> = names.map(|key| (store.node_of(&key), key)).collect();
    let trials = join_all(by_server.values().map(|key| take_and_release(store, key, ttl))).await;
    store.flush().await;
    check_speed(trials.iter().flatten().copied().max().unwrap_or_default(), findings);
    let errors: Vec<Error> = trials.into_iter().filter_map(Result::err).collect();
    if errors.is_empty() {
        findings.ok("lock", "one was taken and released");
    }
    for error in errors {
        if may_be_denied && error.kind() == ErrorKind::Denied {
            let why = "So nobody has checked that the store grants locks.";
            let fix = ["run `tenure doctor` as a user who may take the locks tenure-doctor-*"];
            findings.note("lock", format!("this user cannot try to take one: {error}"), why, &fix);
        } else {
            failed(&error, findings);
        }
    }
    by_server.into_values().collect()
}

pub(super) fn failed(error: &Error, findings: &mut Findings) {
    let why = "The doctor could not take and release a lock here, so clients cannot either.";
    findings.error("lock", error.to_string(), why, &[]);
}

fn check_speed(slowest: Duration, findings: &mut Findings) {
    let limit = op_timeout::or(op_timeout::DEFAULT);
    if slowest > limit / 2 {
        let ([took, limit], enough) = ([slowest, limit].map(duration::text), (4 * slowest).as_secs() + 1);
        let found = format!("the store is slow: an answer took {took}, and the limit is {limit}");
        let why = "Beyond the limit, reads and attempts that do not wait fail. Holders and waiters need answers within a \
                   quarter of the ttl.";
        let raise = format!("--op-timeout {enough}s    or TENURE_OP_TIMEOUT={enough}s; in a program, op_timeout");
        findings.warning("op-timeout", found, why, &["look for what delays the server or the network", &raise]);
    }
}

/// Returns how long the slower of the two answers took.
async fn take_and_release(store: &dyn Store, key: &Key, ttl: Duration) -> Result<Duration, Error> {
    let id = RequestId::new(rand::random());
    let trial = async {
        let began = clock::now();
        let taken = store.apply(key, &Op::Acquire(Acquire::new(id, Permits::EXCLUSIVE, ttl))).await?;
        if !matches!(taken.outcome, Outcome::Held { .. }) {
            return Err(Error::new(
                ErrorKind::Unavailable,
                format!("the free lock {key:?} was not granted. Try again"),
            ));
        }
        let granted = clock::now();
        store.apply(key, &Op::Release(Release::new(id))).await?;
        Ok((granted - began).max(clock::now() - granted))
    };
    let limit = LIMIT.max(2 * op_timeout::or(op_timeout::DEFAULT));
    clock::timeout(limit, trial).await.unwrap_or_else(|| {
        let limit = duration::text(limit);
        let message = format!("lock {key:?}: no answer within {limit}. Look for what blocks the server's writes");
        Err(Error::new(ErrorKind::NoReply, message))
    })
}
