use std::time::Duration;
use tenure::{Client, Started, WorkError};

async fn work(task: &str) -> Result<(), WorkError> {
    println!("{task}");
    Ok(())
}

async fn start(client: &Client) -> Result<[Started; 2], WorkError> {
    // If the lock is busy, this returns `None` at once.
    client.lock("import").try_run(async |_| work("import").await).await?;

    // One of all processes runs the job in each hour.
    let job = client.job("cleanup").every(Duration::from_secs(3600)).start(async |_| work("clean up").await)?;

    // One process leads, and another takes over if it dies.
    let leader = client.leader("mailer").start(async |term| {
        work("lead").await?;
        term.ending().await;
        Ok::<_, WorkError>(())
    })?;
    Ok([job, leader]) // call `stop` on each at the shutdown
}
