use std::sync::Arc;
use std::time::Duration;

use tenure::{Client, Result, Started, WorkError};
use tenure_transactions::journal::Journal;
use tenure_transactions::saga::{Saga, SagaState, SagaStatus, StepState};

/// The first attempt at a compensation, and its twelve retries. A fatal failure ends them earlier.
const ALL_ATTEMPTS: u32 = 13;

pub(crate) fn start_retries<C>(
    name: String,
    client: Client,
    saga: Saga<C>,
    journal: Arc<dyn Journal>,
) -> Result<Started>
where
    C: Send + Sync + 'static,
{
    let job = client.job(format!("{name}-retries")).every(Duration::from_secs(15 * 60));
    job.start(async move |_| retry_stuck(&name, &client, &saga, &*journal).await)
}

/// `name` is that of the saga. The run fails for as long as a saga stays stuck.
pub(crate) async fn retry_stuck<C>(
    name: &str,
    client: &Client,
    saga: &Saga<C>,
    journal: &dyn Journal,
) -> Result<(), WorkError>
where
    C: Send + Sync + 'static,
{
    let mut failures = Vec::new();
    for entry in journal.unsettled().await? {
        let Ok(Some(status)) = SagaStatus::read(&entry) else { continue };
        if status.saga != name || status.state != SagaState::Stuck {
            continue;
        }
        if !status.steps.iter().any(|step| step.state == StepState::Undoing && step.attempts >= ALL_ATTEMPTS) {
            failures.push(format!("needs manual attention: {status}"));
            continue;
        }

        let Some(guard) = client.lock(status.lock.as_str()).try_lock().await? else { continue };
        match saga.retry(&status.id, &guard).await {
            Ok(status) if status.is_settled() => {}
            Ok(status) => failures.push(status.to_string()),
            Err(error) => failures.push(error.to_string()),
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("; ").into()) }
}
