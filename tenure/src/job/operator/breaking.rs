//! Breaking the lock of a running attempt.
//!
//! The next attempt can start before the broken one has recorded its result, and would then report that its process
//! died. So the operator stores the real cause in the attempt's record first.

use tenure_fence::Fence;

use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::client::info::Holder;
use crate::job::stored::holder::holds_lock;
use crate::job::stored::notes::MAX_ROUNDS;
use crate::job::stored::run_record::{Phase, RunRecord, cause_of_break};
use crate::job::stored::state::State;
use crate::job::stored::text::{MAX_TEXT, shorten};

/// Like [`Client::break_holder`], or [`Client::break_lock`] if there's no `holder`. If that ends a job's attempt, the
/// job shows the break as the cause.
///
/// Returns the holders that lost the lock.
///
/// # Errors
///
/// See [`Client::break_lock`]. Failing to store the cause is not an error.
///
/// # Cancel safety
///
/// If the future is dropped, the cause may be stored although the lock wasn't broken. It's only shown if the attempt
/// goes on to lose its lock.
pub async fn break_with_cause(client: &Client, name: &str, holder: Option<&Holder>) -> Result<Vec<Holder>> {
    let key = Key::new(name)?;
    let attempt = running_attempt(client, &key, holder).await;
    if let Some(attempt) = &attempt {
        let cause = shorten(&cause_of_break(&client.describe_process()), MAX_TEXT);
        let _ = set_cause(client, &key, attempt, Some(cause)).await;
    }

    let broken = match holder {
        Some(holder) => {
            let was_holder = client.break_holder(name, holder).await;
            was_holder.map(|was_holder| if was_holder { vec![holder.clone()] } else { Vec::new() })
        }
        None => client.break_lock(name).await,
    };

    let is_surely_unbroken = match &broken {
        Ok(holders) => holders.is_empty(),
        Err(error) => !error.is_ambiguous(),
    };
    if let Some(attempt) = &attempt
        && is_surely_unbroken
    {
        let _ = set_cause(client, &key, attempt, None).await;
    }
    broken
}

/// Returns the fencing token of the job's attempt that holds this lock. Returns `None` if the lock doesn't belong to a
/// job, or if the job's state can't be read right now.
///
/// # Cancel safety
///
/// It only reads.
pub async fn fence_of_holding_attempt(client: &Client, name: &str) -> Option<Fence> {
    let run = holding_attempt(client, &Key::new(name).ok()?).await?;
    Some(Fence::new(run.fence))
}

/// Returns the attempt that the break is going to hit.
async fn running_attempt(client: &Client, key: &Key, holder: Option<&Holder>) -> Option<RunRecord> {
    let run = holding_attempt(client, key).await?;
    let is_target = holder.is_none_or(|holder| run.holder() == Some(holder.id.without_attempt()));
    (is_target && !run.has_ended()).then_some(run)
}

/// Most locks don't belong to a job, so this doesn't wait for notes that are blocked.
async fn holding_attempt(client: &Client, key: &Key) -> Option<RunRecord> {
    let state = client.core.store.env.timeout(client.options.op_timeout, State::poll(client, key)).await?;
    let run = state.ok()??.run?;
    holds_lock(client, key, &run).await.ok()?.then_some(run)
}

async fn set_cause(client: &Client, key: &Key, attempt: &RunRecord, cause: Option<String>) -> Result<()> {
    let mut state = State::read_existing(client, key).await?;
    for _ in 0..MAX_ROUNDS {
        let phase = state.same_run_mut(attempt).map(|run| &mut run.phase);
        match phase {
            Some(Phase::Begun { break_cause }) if *break_cause != cause => break_cause.clone_from(&cause),
            _ => break,
        }
        state = state.write_revision(client, key).await?;
    }
    Ok(())
}
