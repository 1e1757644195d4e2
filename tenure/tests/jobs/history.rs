//! A job's history, and the notes that hold it.

use std::future::pending;
use std::time::Duration;

use tenure::job::RunResult;
use tenure::store::{Note, NoteStore};
use tenure::{ErrorKind, Key};

use crate::support::{fail, history, info, minutely, once};
use crate::world::{Fault, World, second, secs, sleep};

/// The number of notes, without the one that all jobs share.
async fn notes(world: &World) -> usize {
    let keys = world.memory.list().await.unwrap();
    keys.iter().filter(|key| !key.as_str().starts_with("tenure-job:*:")).count()
}

#[tokio::test(start_paused = true)]
async fn the_latest_twenty_attempts_and_the_latest_failure_are_kept_in_a_few_notes() {
    let long = ["\u{1}".repeat(500), "🦀".repeat(500), "disk full".to_owned()];
    for (seed, failures, most_notes) in [(1, 0, 5), (2, 3, 8), (3, 10, 8)] {
        let (world, mut expected) = (World::new(seed), vec![(0, true)]);
        let job = minutely(&world.client());
        fail(job.clone(), "the first").await;
        for minute in 1..70 {
            sleep(60).await;
            let fails = world.below(10) < failures;
            match fails {
                true => fail(job.clone(), &long[world.below(3)]).await,
                false => assert_eq!(once(job.clone()).await.unwrap(), None),
            }
            expected.insert(0, (minute * 60, fails));
            let kept = history(&world).await;
            let runs: Vec<_> = kept.runs.iter().map(|run| (second(run.slot), run.cause().is_some())).collect();
            assert!(runs.len() >= expected.len().min(20) && expected.starts_with(&runs), "seed {seed}: {runs:?}");
            assert_eq!(second(kept.last_failure.unwrap().slot), expected.iter().find(|run| run.1).unwrap().0);
        }
        assert!(notes(&world).await <= most_notes, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_crash_is_in_the_history_and_an_end_that_comes_late_gives_its_cause() {
    let world = World::new(1);
    let job = minutely(&world.client()).attempts(9);
    assert!(tokio::time::timeout(secs(1), job.run_once(|_| pending())).await.is_err());
    // The next attempt begins as soon as max_hold has released the lock, before the end is recorded.
    let next = async {
        sleep(1).await;
        once(minutely(&world.client()).attempts(9)).await
    };
    let limited = job.max_hold(secs(7));
    assert!(tokio::join!(limited.run_once(|_| pending()), next).0.unwrap_err().is_lost());
    let kept = history(&world).await;
    let runs: Vec<_> = kept.runs.iter().map(|run| (run.attempt, run.result)).collect();
    assert_eq!(runs, [(3, RunResult::Succeeded), (2, RunResult::Failed), (1, RunResult::Interrupted)]);
    let failure = kept.last_failure.unwrap();
    assert_eq!((failure.cause(), &failure.host), (Some("ended by max_hold after 7s"), &kept.runs[0].host));
    assert!((6..=7).contains(&failure.duration.unwrap().as_secs()));
}

#[tokio::test(start_paused = true)]
async fn jobs_with_the_longest_names_have_their_own_data_and_forget_removes_all_of_it() {
    let world = World::new(1);
    let client = world.client();
    let jobs = ["a", "b"].map(|last| client.job(format!("{}xyz{last}", "🦀".repeat(63))).every(secs(60)));
    for (job, text) in jobs.iter().zip(["one", "two"]) {
        once(job.clone()).await.unwrap();
        job.retry().await.unwrap();
        fail(job.clone(), text).await;
        job.pause(text, None).await.unwrap();
    }
    let reasons: Vec<_> = client.jobs().await.unwrap().into_iter().map(|job| job.paused.unwrap().reason).collect();
    assert_eq!((reasons, notes(&world).await), (vec!["one".to_owned(), "two".to_owned()], 8));
    let reserved = world.memory.list().await.unwrap().into_iter().find(|key| key.as_str().ends_with(":pause")).unwrap();
    assert_eq!(once(client.job(reserved.as_str()).every(secs(60))).await.unwrap_err().kind(), ErrorKind::Invalid);

    jobs[0].forget().await.unwrap();
    assert_eq!(jobs[1].history().await.unwrap().unwrap().last_failure.unwrap().cause(), Some("two"));
    jobs[1].forget().await.unwrap();
    assert_eq!(notes(&world).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_is_forgotten_at_any_moment_of_a_run_leaves_nothing() {
    for delay in (400..2_000).step_by(30).chain([5_000]) {
        let world = World::new(1);
        let (job, (client, link)) = (minutely(&world.client()).attempts(2), world.machine(0));
        fail(job.clone(), "a secret").await;
        link.fault(Fault::Delay(40));
        let work = async |_| {
            sleep(if delay < 5_000 { 1 } else { 20 }).await;
            Err("no luck".into())
        };
        let forget = async {
            tokio::time::sleep(Duration::from_millis(delay)).await;
            job.forget().await
        };
        let far = minutely(&client).attempts(2);
        drop(tokio::try_join!(far.run_once(work), forget).unwrap());
        assert_eq!(notes(&world).await, 0, "after {delay} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_damaged_history_is_replaced_and_a_damaged_pause_stops_the_job_until_a_resume() {
    let world = World::new(1);
    let job = minutely(&world.client()).attempts(9);
    fail(job.clone(), "first").await;
    job.pause("", None).await.unwrap();
    for key in world.memory.list().await.unwrap().iter().filter(|key| **key != Key::new("x").unwrap()) {
        world.memory.raise(key, &Note::new(u128::MAX, "?").unwrap()).await.unwrap();
    }
    assert_eq!(once(job.clone()).await.unwrap_err().kind(), ErrorKind::Corrupt);
    assert!(info(&world).await.unreadable.is_some());
    job.resume().await.unwrap();
    fail(job.clone(), "second").await;
    once(job).await.unwrap();
    let kept = history(&world).await;
    assert_eq!(kept.runs.iter().map(|run| run.cause()).collect::<Vec<_>>(), [None, Some("second"), Some("first")]);
    assert_eq!(notes(&world).await, 4);
}
