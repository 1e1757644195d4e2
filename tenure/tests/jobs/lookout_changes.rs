//! The changes of a job whose only machine comes and goes, while other machines watch it.

use std::future::pending;
use std::sync::Arc;

use futures_util::future::join_all;
use tenure::internals::job::{IfMissing, Lookout, Plan, Recipient, Schedule};
use tenure::job::AlertEvent::{self, Failing, Recovered};
use tenure::job::{Alert, Job, Outcome, WorkError};

use crate::support::{Starts, schedule};
use crate::world::{Log, World, secs, sleep};

const HOUR: u64 = 3_600;

/// Each change, with the machine that reported it.
type Changes = Log<(&'static str, AlertEvent)>;

struct Survivor(Changes);

impl Recipient for Survivor {
    async fn report(&self, alert: &Alert) -> bool {
        if alert.event.is_change() {
            self.0.begin(("survivor", alert.event));
        }
        true
    }

    async fn give_up(&self) {
        pending().await
    }
}

async fn watch(world: &World, changes: &Changes) {
    let hourly = Schedule::every(secs(HOUR), Some("UTC")).unwrap();
    let plan = Arc::new(Plan::new(&world.client(), "x", hourly, 1, None).unwrap().with_change_hook(true));
    let survivor = Survivor(changes.clone());
    let mut lookout = Lookout::new(&plan, IfMissing::Ignore);
    let look = async {
        loop {
            tokio::time::sleep(lookout.look().await).await;
        }
    };
    let report = async {
        loop {
            plan.alerts().until_due().await;
            plan.alerts().deliver(&survivor).await;
        }
    };
    tokio::select! {
        biased;
        () = look => {}
        () = report => {}
    }
}

/// Runs `host` while two other machines watch its job.
async fn with_survivors(world: &World, changes: &Changes, host: impl Future<Output = ()>) {
    let survivors = join_all([watch(world, changes), watch(world, changes)]);
    tokio::select! {
        biased;
        () = host => {}
        _ = survivors => unreachable!("they watch forever"),
    }
}

fn job_of_host(world: &World, changes: &Changes) -> Job {
    let changes = changes.clone();
    world.client().job("x").every(secs(HOUR)).on_change(async move |change: Alert| {
        changes.begin(("host", change.event));
        Ok::<_, WorkError>(())
    })
}

#[tokio::test(start_paused = true)]
async fn a_survivor_reports_each_absence_once_and_the_host_its_recovery() {
    let (world, changes) = (World::new(1), Changes::new());
    let start_host = || schedule(job_of_host(&world, &changes), &Starts::new(), 0);
    let host = async {
        let mut machine = start_host();
        sleep(HOUR + 100).await;
        for _ in 0..2 {
            machine.abort();
            sleep(3 * HOUR).await;
            machine = start_host();
            sleep(2 * HOUR).await;
        }
    };
    with_survivors(&world, &changes, host).await;
    assert_eq!(changes.all(), [("survivor", Failing), ("host", Recovered)].repeat(2));
}

#[tokio::test(start_paused = true)]
async fn a_survivor_does_not_write_back_an_incident_that_the_host_has_resolved() {
    let (world, changes) = (World::new(1), Changes::new());
    let start_host = || schedule(job_of_host(&world, &changes), &Starts::new(), 0);
    let host = async {
        let machine = start_host();
        sleep(HOUR + 100).await;
        machine.abort();
        sleep(3 * HOUR).await;

        let machine = start_host();
        sleep(HOUR).await;
        world.client().job("x").forget().await.unwrap();
        sleep(2 * HOUR).await;
        machine.abort();
        sleep(3 * HOUR).await;
    };
    with_survivors(&world, &changes, host).await;
    assert_eq!(changes.all(), [("survivor", Failing), ("host", Recovered), ("survivor", Failing)]);
}

#[tokio::test(start_paused = true)]
async fn a_host_that_leaves_after_a_run_into_the_next_slot_is_reported_as_failing() {
    let (world, changes) = (World::new(1), Changes::new());
    let host = async {
        let long_work = async |_| {
            sleep(HOUR + 100).await;
            Ok(())
        };
        let outcome = job_of_host(&world, &changes).run_once(long_work).await.unwrap();
        assert!(matches!(outcome, Outcome::Succeeded), "{outcome:?}");
        sleep(3 * HOUR).await;
    };
    with_survivors(&world, &changes, host).await;
    assert_eq!(changes.all(), [("survivor", Failing)]);
}
