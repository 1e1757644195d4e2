//! What the user's program does to its locks: it blocks, has several runtimes, or forks.

use std::future::pending;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use tenure::job::Outcome;
use tenure::{Client, Error, Guard, Result};
use testkit::child::Role;
use tokio::runtime::Builder;
use tokio::sync::{Barrier, oneshot};

use crate::child;
use crate::world::{World, eventually, is_free, ms, report_trouble, soon};

/// A busy machine renews a hold with this ttl in time.
pub(crate) const TTL: Duration = Duration::from_secs(5);

/// Runs a program on a thread of its own, with a world of the same deployment.
fn start<T: Send + 'static>(
    world: &World,
    program: impl FnOnce(World) -> Result<T> + Send + 'static,
) -> impl Future<Output = Result<T>> {
    let (its_world, (done, result)) = (World::new(world.deployment.clone(), None), oneshot::channel());
    std::thread::spawn(move || _ = done.send(program(its_world)));
    async { result.await.expect("the program has not panicked") }
}

/// Reports that the program is ready, and blocks its thread until the check drops the sender of `resume`.
fn block(ready: oneshot::Sender<()>, resume: &Receiver<()>) {
    ready.send(()).unwrap();
    let _ = resume.recv();
}

pub(crate) async fn holds_are_renewed_while_the_program_is_blocked(world: &World) -> Result<()> {
    let (theirs, names) = (world.client().await, [(); 4].map(|()| world.name()));
    let ((ready, is_ready), (resume, resumes)) = (oneshot::channel(), channel());
    let [lock, semaphore, leader, job] = names.clone();
    let program = start(world, move |world| {
        // Its runtime has one thread, so blocking it is the same as blocking all workers of a larger one.
        crate::run(async {
            let (client, begun, ended) = (world.builder().await.ttl(TTL).build()?, Barrier::new(3), Barrier::new(2));
            let permit = client.semaphore(semaphore, 1).await?;
            let lead = async |_| {
                begun.wait().await;
                pending().await
            };
            let attempt = async |_| {
                begun.wait().await;
                ended.wait().await;
                Ok(())
            };
            let work = async |_| {
                begun.wait().await;
                block(ready, &resumes);
                Ok::<_, Error>(())
            };
            let locked = async {
                let result = client.lock(lock).run(work).await;
                ended.wait().await;
                result
            };
            let (election, job) = (client.leader(leader).ttl(TTL), client.job(job).every(ms(3_600_000_000)).ttl(TTL));
            let (result, outcome) = tokio::select! {
                ended = election.run(lead) => panic!("the election has ended: {ended:?}"),
                results = async { tokio::join!(locked, job.run_once(attempt)) } => results,
            };
            assert!(matches!(outcome?, Outcome::Succeeded) && client.metrics().lost == 0);
            result.and(permit.release().await)
        })
    });
    soon("the program blocks", is_ready).await.unwrap();
    let leader = theirs.leader(&*names[2]).current().await?.expect("it leads");
    world.until_expired(Instant::now() + TTL).await;
    assert!(!is_free(&theirs, &names[0]).await?);
    assert!(theirs.semaphore(&*names[1], 1).try_lock().await?.is_none());
    assert_eq!(theirs.leader(&*names[2]).current().await?.map(|now| now.fence), Some(leader.fence));
    drop(resume);
    program.await
}

pub(crate) async fn a_hold_does_not_depend_on_the_runtime_that_opened_its_client(world: &World) -> Result<()> {
    let (theirs, names) = (world.client().await, [(); 2].map(|()| world.name()));
    let ((ready, is_ready), (resume, resumes), its_names) = (oneshot::channel(), channel(), names.clone());
    let program = start(world, move |world| {
        let runtimes = [(); 2].map(|()| Builder::new_current_thread().enable_all().build().unwrap());
        let open = async || -> Result<Client> {
            let client = world.builder().await.ttl(TTL).on_event(report_trouble).build()?;
            client.lock(world.name()).await?.release().await.map(|()| client)
        };
        let (first, second) = (runtimes[0].block_on(open())?, runtimes[1].block_on(open())?);
        let [_resting, ending] = runtimes;
        let guard = ending.block_on(second.lock(&*its_names[1]).into_future())?;
        drop(ending);
        first.lock(&*its_names[0]).run_blocking(|_| {
            block(ready, &resumes);
            Ok::<_, Error>(())
        })?;
        // The guard is dropped outside of any runtime.
        Ok(guard.is_held())
    });
    soon("the program blocks", is_ready).await.unwrap();
    world.until_expired(Instant::now() + TTL).await;
    assert!(!is_free(&theirs, &names[0]).await?, "the runtime of its client rests");
    assert!(!is_free(&theirs, &names[1]).await?, "the runtime of its client has ended");
    drop(resume);
    assert!(program.await?);
    Ok(())
}

pub(crate) async fn a_blocked_program_releases_dropped_guards_and_notices_a_broken_lock(world: &World) -> Result<()> {
    let (theirs, names) = (world.client().await, [(); 2].map(|()| world.name()));
    let ((send, guards), (_resume, resumes), [dropped, broken]) = (oneshot::channel(), channel::<()>(), names.clone());
    let _program = start(world, move |world| {
        crate::run(async {
            let client = world.client().await;
            send.send([client.lock(dropped).await?, client.lock(broken).await?]).unwrap();
            let _ = resumes.recv();
            Ok(())
        })
    });
    let [dropped, broken]: [Guard; 2] = soon("the program blocks", guards).await.unwrap();
    std::thread::spawn(move || drop(dropped)).join().unwrap();
    eventually("the lock is free", async || is_free(&theirs, &names[0]).await).await?;
    theirs.break_lock(&names[1]).await?;
    world.after_break(&broken).await;
    eventually("the hold has ended", async || Ok(!broken.is_held())).await
}

pub(crate) async fn a_log_that_nobody_reads_costs_no_hold(world: &World) -> Result<()> {
    child::run("stuck_log", world).await
}

pub(crate) async fn after_a_fork_a_new_client_works_and_an_inherited_one_fails(world: &World) -> Result<()> {
    child::run("fork", world).await
}

pub(crate) async fn clients_share_their_threads_which_let_the_process_end(world: &World) -> Result<()> {
    child::run("many_clients", world).await
}

pub(crate) async fn a_guard_that_is_dropped_as_main_returns_is_released(world: &World) -> Result<()> {
    let (theirs, name) = (world.client().await, world.name());
    let mut process = Role::new("drop_at_exit").arg(world.deployment.url()).arg(&name).arg("-").arg("-").start();
    let begun = Instant::now();
    while process.is_running() {
        tokio::time::sleep(ms(10)).await;
    }
    assert!(process.wait().success());
    // The process waits for one second at most.
    let may_have_given_up = begun.elapsed() >= ms(1_000);
    eventually("the lock is free", async || Ok(may_have_given_up || is_free(&theirs, &name).await?)).await
}
