//! The warnings about options that a job, a lock or a lease ignores.

use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use tenure::testing::builder;
use tenure::{Client, Error, Fallback, LockBuilder, Result, WorkError};
use tracing::field::Field;
use tracing::subscriber::{DefaultGuard, set_default, set_global_default};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::world::{secs, sleep};

/// The warnings that this thread logs.
#[derive(Clone, Default)]
struct Warnings(Arc<Mutex<Vec<String>>>);

impl Warnings {
    fn record() -> (Self, DefaultGuard) {
        // Without a subscriber, the threads of other tests would turn the log off for all.
        let _ = set_global_default(tracing_subscriber::registry());
        let warnings = Self::default();
        (warnings.clone(), set_default(tracing_subscriber::registry().with(warnings)))
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }

    #[track_caller]
    fn assert_one_names(&self, option: &str) {
        let warnings = self.take();
        assert!(warnings.len() == 1 && warnings[0].contains(&format!("`{option}`")), "{option}: {warnings:?}");
    }
}

impl<S: Subscriber> Layer<S> for Warnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if *event.metadata().level() == Level::WARN && field.name() == "message" {
                self.0.lock().unwrap().push(format!("{value:?}"));
            }
        });
    }
}

async fn work<A>(_: A) -> Result<(), WorkError> {
    Ok(())
}

async fn go_on(_: String, _: Error) -> Result<Fallback, WorkError> {
    Ok(Fallback::Unlocked)
}

fn client() -> Client {
    builder().build().unwrap()
}

async fn lease_twice(lock: LockBuilder) -> Result<()> {
    lock.clone().build()?.lease(secs(60)).await?.release().await?;
    lock.build()?.try_lease(secs(60)).await?.unwrap().release().await
}

#[tokio::test(start_paused = true)]
async fn a_schedule_warns_once_that_its_timeout_stops_no_run() -> Result<()> {
    let (warnings, _recording) = Warnings::record();
    let job = || client().job("a").every(secs(60)).timeout(secs(5));

    let started = job().start(work)?;
    sleep(200).await;
    started.stop().await?;
    warnings.assert_one_names("max_hold");

    job().run_until(sleep(200), work).await?;
    warnings.assert_one_names("max_hold");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_client_warns_once_of_each_option_that_its_leases_ignore() -> Result<()> {
    let (warnings, _recording) = Warnings::record();
    let shared = client();
    for (option, lock) in [
        ("max_hold", shared.lock("a").max_hold(secs(5))),
        ("watchdog", shared.lock("a").watchdog(true)),
        ("fallback", shared.lock("a").fallback(go_on)),
        ("purpose", shared.lock("a").purpose("backup").meta("{}")),
        ("watchdog_interval", client().lock("a").watchdog_interval(secs(5))),
    ] {
        lease_twice(lock).await?;
        warnings.assert_one_names(option);
    }

    lease_twice(shared.lock("b").max_hold(secs(5))).await?;
    assert_eq!(warnings.take(), [""; 0]);
    Ok(())
}

#[test]
fn a_lock_that_is_only_tried_warns_of_its_retries() -> Result<(), WorkError> {
    let (warnings, _recording) = Warnings::record();
    let lock = || Client::new(tenure::store::Memory::new()).lock("a").retry_every(3, secs(1));

    tenure::block_on(lock().try_lock())?;
    warnings.assert_one_names("retry");
    tenure::block_on(lock().try_run(work))?;
    warnings.assert_one_names("retry");
    lock().try_run_blocking(|_| Ok::<_, Error>(()))?;
    warnings.assert_one_names("retry");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_defaults_of_a_client_and_options_in_use_cause_no_warning() -> Result<(), WorkError> {
    let (warnings, _recording) = Warnings::record();
    let defaults = builder().max_hold(secs(600)).watchdog(true).retry_every(3, secs(1)).fallback(go_on);
    let client = defaults.purpose("shop").build()?;

    client.lock("a").meta("{}").try_run(work).await?;
    lease_twice(client.lock("a").ttl(secs(60)).watchdog(false).retry_every(1, secs(1))).await?;
    client.leader("leader").run_until(sleep(3), work).await?;
    client.job("plain").every(secs(60)).run_until(sleep(100), work).await?;

    let lock = client.lock("a").max_hold(secs(5)).retry_every(1, secs(1)).purpose("backup").build()?;
    lock.try_run(work).await?;
    lock.run(work).await?;

    let job = client.job("job").every(secs(60)).timeout(secs(5));
    let _outcome = job.run_once(work).await?;
    job.max_hold(secs(600)).run_until(sleep(100), work).await?;

    assert_eq!(warnings.take(), [""; 0]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_attempt_delay_that_allows_no_second_attempt_causes_a_warning() {
    let (warnings, _subscribed) = Warnings::record();
    let job = || client().job("x").every(secs(60)).attempts(2).attempt_delay(secs(30));
    for (job, says) in [
        (job(), &[][..]),
        (job().attempts(1), &["only one attempt"]),
        (job().late(secs(30)), &["too late"]),
        (job().attempt_delay(secs(60)), &["before the next slot"]),
    ] {
        job.start(work).unwrap().stop().await.unwrap();
        let warned = warnings.take();
        assert!(
            warned.len() == says.len() && warned.iter().zip(says).all(|(all, part)| all.contains(part)),
            "{warned:?}"
        );
    }

    for (seconds_of_work, leaves_time) in [(0, true), (40, false)] {
        let slow = async |_| {
            sleep(seconds_of_work).await;
            Err("no luck".into())
        };
        let _ = job().run_once(slow).await.unwrap();
        assert_eq!(warnings.take().iter().all(|line| !line.contains("leaves no time")), leaves_time);
    }
}
