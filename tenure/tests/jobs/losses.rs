//! A store that loses data or goes down, and the jobs and results that must outlast that.

use tenure::internals::job::{Notice, Plan, Schedule};
use tenure::job::{AlertEvent, RunResult};

use crate::daemon::Daemon;
use crate::support::{Calls, Starts, alerting, history, info, lose_notes, minutely, once, schedule};
use crate::world::{Fault, Log, World, second, secs, sleep};

fn events(calls: &Calls) -> Vec<AlertEvent> {
    calls.all().into_iter().map(|(_, event)| event).collect()
}

#[tokio::test(start_paused = true)]
async fn a_success_during_an_outage_is_recorded_however_long_that_lasts() {
    for outage in [3, 45, 600] {
        let (world, starts, calls) = (World::new(outage), Starts::new(), Calls::new());
        let (clients, links): (Vec<_>, Vec<_>) = (0..3).map(|_| world.machine(0)).unzip();
        let machines = clients.iter().map(|client| {
            let job = client.job("x").every(secs(3_600)).attempts(2).ttl(secs(9));
            schedule(alerting(job, &world, &calls), &starts, 0)
        });
        let machines: Vec<_> = machines.collect();
        sleep(3_602).await;

        links.iter().for_each(|link| link.fault(Fault::Refuse));
        sleep(outage).await;
        // The machine that has the result comes back last.
        let (winner, others): (Vec<_>, Vec<_>) =
            links.iter().partition(|link| link.requests() == links.iter().map(|link| link.requests()).max().unwrap());
        others.iter().for_each(|link| link.fault(Fault::None));
        sleep(8).await;
        winner.iter().for_each(|link| link.fault(Fault::None));
        sleep(120).await;

        assert_eq!(starts.all(), [(3_600, 1)], "{outage} s");
        assert_eq!(info(&world).await.last_run.unwrap().result, RunResult::Succeeded, "{outage} s");
        assert_eq!(events(&calls), [], "{outage} s");
        machines.iter().for_each(|machine| machine.abort());
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_outlasts_the_loss_of_any_notes() {
    let losses: [fn(&str) -> bool; 4] = [|_| true, |key| key == "x", |key| key != "x", |key| key.ends_with(":pause")];
    for (number, is_lost) in losses.into_iter().enumerate() {
        let (world, starts, calls) = (World::new(1), Starts::new(), Calls::new());
        let machine = schedule(alerting(minutely(&world.client()), &world, &calls), &starts, 0);
        sleep(70).await;
        let job = world.client().job("x");
        job.pause("migration", None).await.unwrap();
        sleep(5).await;

        lose_notes(&world, is_lost).await;
        sleep(300).await;
        assert_eq!(starts.all(), [(60, 1)], "loss {number}");
        assert_eq!(info(&world).await.paused.unwrap().reason, "migration", "loss {number}");
        assert_eq!(events(&calls), [AlertEvent::DataLoss], "loss {number}");

        assert!(job.resume().await.unwrap());
        sleep(10).await;
        assert_eq!(starts.all().len(), 2, "loss {number}");
        machine.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_whose_note_is_lost_holds_without_a_scheduler_until_it_is_resumed() {
    let world = World::new(1);
    let job = minutely(&world.client());
    once(job.clone()).await.unwrap();
    job.pause("migration", None).await.unwrap();
    lose_notes(&world, |key| key.ends_with(":pause")).await;
    sleep(60).await;

    assert_eq!(once(job.clone()).await.unwrap(), Some(tenure::job::Skip::Paused));
    assert!(job.resume().await.unwrap());
    sleep(60).await;
    assert_eq!(once(job).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_job_is_not_restored_however_many_were_forgotten_with_it() {
    for others in [0, 100] {
        let (world, starts, calls) = (World::new(1), Starts::new(), Calls::new());
        let (client, link) = world.machine(0);
        let machine = schedule(alerting(minutely(&client), &world, &calls), &starts, 0);
        sleep(70).await;
        let operator = world.client();
        operator.job("x").pause("migration", None).await.unwrap();
        sleep(5).await;

        link.fault(Fault::Refuse);
        operator.job("x").forget().await.unwrap();
        for number in 0..others {
            let other = operator.job(number.to_string()).every(secs(60));
            once(other.clone()).await.unwrap();
            other.forget().await.unwrap();
        }
        sleep(10).await;
        link.fault(Fault::None);
        sleep(100).await;
        assert!(info(&world).await.paused.is_none(), "{others}");
        assert!(history(&world).await.runs.iter().all(|run| second(run.slot) > 60), "{others}");
        assert_eq!(events(&calls), []);
        machine.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn a_daemon_restores_its_job_after_it_was_denied_for_a_long_time() {
    let world = World::new(1);
    let (client, link) = world.machine(0);
    let plan = Plan::new(&client, "x", Schedule::every(secs(3_600), None).unwrap(), 1, None).unwrap();
    let notices = Log::new();
    let log = notices.clone();
    let notify = move |notice| match notice {
        Notice::Stuck(_) => drop(log.begin("stuck")),
        Notice::Unstuck => drop(log.begin("unstuck")),
        _ => {}
    };
    tokio::spawn(Daemon::succeeding(&client, "x").with_notices(notify).follow(plan));
    sleep(3_610).await;
    world.client().job("x").pause("migration", None).await.unwrap();
    sleep(5).await;
    let before = info(&world).await;

    link.fault(Fault::Deny);
    lose_notes(&world, |_| true).await;
    sleep(600).await;
    link.fault(Fault::None);
    sleep(11).await;
    let after = info(&world).await;
    assert_eq!((after.paused, after.last_run), (before.paused, before.last_run));
    assert_eq!(notices.all(), ["stuck", "unstuck"]);
}
