//! Lets an operator's change wait for the holder of the job's lock.
//!
//! A machine decides on an attempt while holding the lock, and records it a few round trips later. A change that
//! arrives in between can't stop that attempt, so the operator waits until it appears in the job's state.

use std::time::Duration;

use super::run_record::RunRecord;
use super::state::State;
use super::text::{MAX_TEXT, shorten};
use crate::base::backoff::Backoff;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::one_line::OneLine;
use crate::client::client::Client;
use crate::client::info::{Freshness, Holder, LockInfo};
use crate::store::ask;

/// A machine that takes longer than this between deciding on an attempt and recording it rereads the pause.
pub(in crate::job) const SLOW_START: Duration = Duration::from_secs(4);
/// The wait is limited, because the holder may be dead or may be using the lock for something else.
const WAIT_FOR_HOLDER: Duration = Duration::from_secs(5);

/// Reads the job's lock, tolerating a slow store.
pub(in crate::job) async fn lock_info(client: &Client, key: &Key) -> Result<LockInfo> {
    let limit = client.options.op_timeout;
    let snapshot = ask::for_job_with_timeout(&client.core.store, key, limit, |store, key| store.read(key)).await?;
    Ok(LockInfo::new(key, snapshot, Freshness::Current))
}

pub(in crate::job) async fn holds_lock(client: &Client, key: &Key, run: &RunRecord) -> Result<bool> {
    Ok(matches!(HeldBy::read(client, key, run).await?, HeldBy::Attempt))
}

/// What holds the job's lock, from one attempt's point of view.
pub(in crate::job) enum HeldBy {
    Attempt,
    /// A verified transaction that has outlived its hold. The text names its backend, and says how to end it.
    Transaction(String),
    /// The lock is free, or has another holder.
    Neither,
}

impl HeldBy {
    pub(in crate::job) async fn read(client: &Client, key: &Key, run: &RunRecord) -> Result<Self> {
        let holders = lock_info(client, key).await?.holders;
        if holders.iter().any(|holder| Some(holder.id.without_attempt()) == run.holder()) {
            return Ok(Self::Attempt);
        }
        Ok(holders.iter().find_map(describe_transaction).map_or(Self::Neither, Self::Transaction))
    }
}

/// Returns `None` for any other holder. A transaction has neither a fencing token nor an expiry, and its metadata is
/// its description.
pub(in crate::job) fn describe_transaction(holder: &Holder) -> Option<String> {
    let is_transaction = holder.fence.is_none() && holder.until.is_none();
    is_transaction.then(|| OneLine(shorten(&String::from_utf8_lossy(&holder.meta), MAX_TEXT)).to_string())
}

pub(in crate::job) async fn until_released(client: &Client, key: &Key, run: &RunRecord, limit: Duration) {
    let check_released = || async {
        let is_holder = holds_lock(client, key, run).await?;
        Ok(!is_holder)
    };
    poll_until(client, limit, check_released).await;
}

/// Waits until the lock is free, or its holder has recorded an attempt. Returns `false` if that took too long.
pub(in crate::job) async fn until_lock_free_or_attempt_recorded(client: &Client, key: &Key) -> bool {
    poll_until(client, WAIT_FOR_HOLDER, || is_free_or_recorded(client, key)).await
}

async fn is_free_or_recorded(client: &Client, key: &Key) -> Result<bool> {
    let holders = lock_info(client, key).await?.holders;
    let Some(holder) = holders.first() else { return Ok(true) };
    let latest_run = State::read(client, key).await?.and_then(|state| state.run);
    Ok(latest_run.is_some_and(|run| run.holder() == Some(holder.id.without_attempt())))
}

/// Polls `ask` with backoff until it returns `true`. Returns `false` after `limit` or a non-transient error.
async fn poll_until<F>(client: &Client, limit: Duration, ask: impl Fn() -> F) -> bool
where
    F: Future<Output = Result<bool>>,
{
    let env = &client.core.store.env;
    let mut backoff = Backoff::default();
    let polling = async {
        loop {
            match ask().await {
                Ok(true) => return true,
                Err(error) if !error.is_transient() => return false,
                Ok(false) | Err(_) => {
                    let pause = backoff.next_jittered_delay(env);
                    env.sleep(pause).await;
                }
            }
        }
    };
    env.timeout(limit, polling).await.unwrap_or(false)
}
