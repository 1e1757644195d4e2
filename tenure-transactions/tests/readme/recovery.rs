use std::time::Duration;

use tenure::{Client, Result, Started, WorkError};
use tenure_transactions::{Coordinator, Saga};

pub(crate) fn start_recovery<C>(tenant: &str, client: Client, orders: Saga<C>, payments: Coordinator) -> Result<Started>
where
    C: Send + Sync + 'static,
{
    let job = client.job(format!("{tenant}-recovery")).every(Duration::from_secs(10));
    job.start(async move |_| recover(&client, &orders, &payments).await)
}

/// An error goes into the job's history, and raises its alert.
pub(crate) async fn recover<C>(client: &Client, orders: &Saga<C>, payments: &Coordinator) -> Result<(), WorkError>
where
    C: Send + Sync + 'static,
{
    let (sagas, transactions) = tokio::join!(
        // `client` must use the store in which these sagas took their locks.
        orders.resume_abandoned(|status| Some(client.lock(status.lock.as_str()))),
        // This also rolls back a live transaction that is still undecided after a minute.
        payments.recover_older(Duration::from_secs(60)),
    );

    for (_id, result) in sagas? {
        let status = result?;
        if !status.is_settled() {
            return Err(status.to_string().into());
        }
    }
    let transactions = transactions?;
    if !transactions.is_complete() || !transactions.heuristics.is_empty() {
        return Err("a transaction is not settled, or a participant has lost its work: run `tenure tx recover`".into());
    }
    Ok(())
}
