//! The closures that people write for jobs and leaders compile, and do what they say.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use tenure::Client;
use tenure::job::{Job, Run, WorkError};
use tokio::sync::Mutex;
use tokio::sync::mpsc::unbounded_channel;

use crate::world::{secs, sleep};

/// An error of the program, with a source.
#[derive(Debug)]
struct Own(fmt::Error);

impl fmt::Display for Own {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no luck")
    }
}

impl Error for Own {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.0)
    }
}

async fn fails() -> Result<(), Own> {
    Err(Own(fmt::Error))
}

async fn fails_boxed() -> Result<(), Box<dyn Error>> {
    Ok(fails().await?)
}

fn client() -> Client {
    tenure::testing::builder().build().unwrap()
}

fn job(client: &Client, name: &str) -> Job {
    client.job(name).every(secs(60))
}

#[async_trait::async_trait]
trait Service: Send + Sync {
    async fn serve(&self, _: &str) -> Result<(), Own> {
        fails().await
    }
}

impl Service for () {}

#[tokio::test(start_paused = true)]
async fn start_takes_the_usual_closures_and_errors_also_in_a_spawned_task() {
    async fn function(_: Run) -> Result<(), Own> {
        fails().await
    }
    let task = tokio::spawn(async {
        let (client, service, name): (_, Arc<dyn Service>, _) = (client(), Arc::new(()), "shop".to_owned());
        let (second, third, not_sync) = (service.clone(), service.clone(), std::cell::Cell::new(0));
        job(&client, "function").start(function)?;
        job(&client, "call").start(|_| fails())?;
        job(&client, "async closure").start(async move |_| service.serve(&name).await)?;
        job(&client, "async block").start(move |run| async move { second.serve(&run.slot_id()).await })?;
        job(&client, "text")
            .start(async |_| fails_boxed().await.map_err(|error| format!("{error}: {}", fmt::Error)))?;
        job(&client, "?").start(async move |_| {
            not_sync.set(1);
            fails().await?;
            Ok::<_, WorkError>(())
        })?;
        let leading = client.leader("x").start(async move |term| third.serve(&term.fence().to_string()).await)?;
        sleep(90).await;
        leading.stop().await?;
        client.jobs().await
    });
    let errors: Vec<_> = task.await.unwrap().unwrap().into_iter().map(|job| job.last_run.unwrap().error).collect();
    assert_eq!(errors, vec![Some(format!("no luck: {}", fmt::Error)); 6]);
}

#[tokio::test(start_paused = true)]
async fn the_runs_of_a_started_job_share_an_arc_and_each_slot_has_its_own_id() {
    let ids = Arc::new(Mutex::new(Vec::new()));
    let (job, shared) = (client().job("x").every(secs(3) / 2), ids.clone());
    let work = async move |run: Run| {
        shared.lock().await.push(run.slot_id());
        Ok::<_, WorkError>(())
    };
    job.start(work).unwrap();
    sleep(4).await;
    assert_eq!(*ids.lock().await, ["2025-01-01T00:00:01.5Z", "2025-01-01T00:00:03Z"]);
}

#[tokio::test(start_paused = true)]
#[expect(deprecated, reason = "released programs call these methods")]
async fn a_job_records_every_kind_of_error_with_its_source() {
    let client = client();
    tokio::spawn(job(&client, "own").run_with(|_| fails()));
    tokio::spawn(job(&client, "boxed").run_with(|_| fails_boxed()));
    tokio::spawn(job(&client, "? on a boxed one").run_with(async |_| {
        fails_boxed().await?;
        sleep(1).await;
        Ok::<_, Box<dyn Error>>(())
    }));
    tokio::spawn(job(&client, "sendable").run_with(async |_| fails().await.map_err(WorkError::from)));
    tokio::spawn(
        job(&client, "only Send").run_with(async |_| Err::<(), Box<dyn Error + Send>>(Box::new(Own(fmt::Error)))),
    );
    tokio::spawn(job(&client, "text").run_with(async |_| Err(format!("no luck: {}", fmt::Error))));
    job(&client, "? on its own").run_until(sleep(90), async |_| Ok(fails().await?)).await.unwrap();
    let jobs = client.jobs().await.unwrap();
    assert_eq!(jobs.len(), 7);
    for job in jobs {
        assert_eq!(job.last_run.unwrap().error, Some(format!("no luck: {}", fmt::Error)), "{}", job.name);
    }
}

#[tokio::test(start_paused = true)]
#[expect(deprecated, reason = "released programs call these methods")]
async fn the_work_of_a_job_can_borrow_own_and_change_values() {
    let (client, name, (sender, mut sent)) = (client(), "shop".to_owned(), unbounded_channel());
    let (borrowing, owning) = (job(&client, "borrows"), job(&client, "owns"));
    let (their_name, their_sender) = (name.clone(), sender.clone());
    tokio::spawn(async move {
        let work = async |_| Ok(their_sender.send(format!("{their_name} borrowed"))?);
        borrowing.run_until(sleep(90), work).await
    });
    let mut runs = 0;
    let work = async move |_| {
        sleep(1).await;
        runs += 1;
        sender.send(format!("{name} {runs}"))
    };
    tokio::spawn(owning.run_until_with(sleep(150), work)).await.unwrap().unwrap();
    let sent: Vec<_> = std::iter::from_fn(|| sent.try_recv().ok()).collect();
    assert_eq!(sent, ["shop borrowed", "shop 1", "shop 2"]);
}

#[tokio::test(start_paused = true)]
#[expect(deprecated, reason = "released programs call these methods")]
async fn work_that_was_dropped_keeps_its_state_for_the_next_run() {
    let (client, mut begun) = (client(), Vec::new());
    let job = job(&client, "x").max_hold(secs(5));
    let ran = job.run_until_with(sleep(150), async |run| {
        begun.push(run.attempt());
        std::future::pending::<Result<(), Own>>().await
    });
    ran.await.unwrap();
    assert_eq!(begun, [1, 1]);
}

#[tokio::test(start_paused = true)]
#[expect(deprecated, reason = "released programs call these methods")]
async fn the_work_of_a_leader_takes_the_same_closures() {
    let (client, name, (sender, mut sent)) = (client(), "shop".to_owned(), unbounded_channel());
    tokio::spawn(client.leader("own").run_with(|_| fails()));
    let (election, mut terms) = (client.leader("x"), 0);
    tokio::spawn(election.clone().run_with(async move |term| {
        terms += 1;
        sender.send(format!("{name} {terms}"))?;
        term.ending().await;
        fails_boxed().await?;
        Ok::<_, Box<dyn Error>>(())
    }));
    assert_eq!(sent.recv().await.unwrap(), "shop 1");
    election.step_down();
    assert_eq!(sent.recv().await.unwrap(), "shop 2");
}
