//! A machine that watches a job without running it.

use std::sync::Arc;
use tenure::internals::job::{IfMissing, Lookout, Plan, Schedule};
use tenure::job::AlertEvent;
use tokio::task::JoinSet;

use crate::support::{Calls, Starts, alerting, history, minutely, schedule};
use crate::world::{Fault, FaultyStore, World, second, secs, sleep};

/// Watches the minutely job until the result is dropped, and logs the alerts that it gets to report.
fn watch(world: &World, calls: &Calls) -> (JoinSet<()>, FaultyStore) {
    let (client, link) = world.machine(0);
    let plan = Plan::new(&client, "x", Schedule::every(secs(60), Some("UTC")).unwrap(), 1, None).unwrap();
    let plan = Arc::new(plan.with_hook(true));
    let (world, calls) = (world.clone(), calls.clone());
    let mut process = JoinSet::new();
    process.spawn(async move {
        let look = async {
            let mut lookout = Lookout::new(&plan, IfMissing::Create);
            loop {
                tokio::time::sleep(lookout.look().await).await;
            }
        };
        let report = async {
            loop {
                plan.alerts().until_due().await;
                while let Ok(Some(alert)) = plan.alerts().next().await {
                    calls.begin((second(world.now()), alert.event));
                    plan.alerts().settle(&alert, true).await;
                }
            }
        };
        tokio::select! {
            () = look => {}
            () = report => {}
        }
    });
    (process, link)
}

fn events(calls: &Calls) -> Vec<AlertEvent> {
    calls.all().into_iter().map(|(_, event)| event).collect()
}

#[tokio::test(start_paused = true)]
async fn each_absence_of_the_only_machine_raises_one_alert_among_all_machines() {
    let world = World::new(1);
    let (calls, starts) = (Calls::new(), Starts::new());
    let _lookouts = [watch(&world, &calls), watch(&world, &calls)];
    sleep(30).await;
    for absences in 1..=2 {
        let machine = schedule(alerting(minutely(&world.client()), &world, &calls), &starts, 0);
        sleep(300).await;
        assert_eq!(calls.all().len(), absences - 1);
        machine.abort();
        sleep(180).await;
        assert_eq!(events(&calls), vec![AlertEvent::Missed; absences]);
        sleep(3_600).await;
    }
    assert_eq!(calls.all().len(), 2);
    assert!(history(&world).await.gaps[0].cause().starts_with("none of its machines started it"));
}

#[tokio::test(start_paused = true)]
async fn a_lookout_leaves_failures_pauses_and_long_runs_to_the_machine_that_is_up() {
    let world = World::new(1);
    let (ours, theirs) = (Calls::new(), Calls::new());
    let _lookout = watch(&world, &ours);
    let job = alerting(minutely(&world.client()), &world, &theirs);
    let work = async |_| {
        sleep(137).await;
        Err("no luck".into())
    };
    let _machine = tokio::spawn(async move { job.run(work).await });
    sleep(1_800).await;
    minutely(&world.client()).pause("maintenance", None).await.unwrap();
    sleep(1_800).await;

    assert!(events(&theirs).contains(&AlertEvent::Failed));
    assert_eq!(events(&ours), []);
    assert!(history(&world).await.gaps.iter().all(|gap| !gap.cause().contains("none of its machines")));
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_not_blamed_on_a_machine_that_is_slower_to_reconnect() {
    let world = World::new(1);
    let calls = Calls::new();
    let (_lookout, our_link) = watch(&world, &calls);
    let (client, their_link) = world.machine(0);
    let _machine = schedule(minutely(&client), &Starts::new(), 0);
    sleep(200).await;

    our_link.fault(Fault::Refuse);
    their_link.fault(Fault::Refuse);
    sleep(600).await;
    our_link.fault(Fault::None);
    sleep(50).await;
    their_link.fault(Fault::None);
    sleep(600).await;
    assert_eq!(events(&calls), []);
}

#[tokio::test(start_paused = true)]
async fn other_requests_that_keep_failing_only_delay_the_alert() {
    let world = World::new(1);
    let (client, link) = world.machine(0);
    let plan = Arc::new(Plan::new(&client, "x", Schedule::every(secs(60), Some("UTC")).unwrap(), 1, None).unwrap());
    let mut lookout = Lookout::new(&plan, IfMissing::Create);
    for _ in 0..20 {
        link.fault(Fault::Refuse);
        client.job("on-a-dead-node").info().await.unwrap_err();
        link.fault(Fault::None);
        lookout.look().await;
        sleep(30).await;
    }
    assert_eq!(history(&world).await.gaps.len(), 1);
}
