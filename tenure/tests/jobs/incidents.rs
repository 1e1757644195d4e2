//! Incidents that a success doesn't resolve by itself: those of slow runs, forgotten jobs and daemons.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use tenure::internals::job::{Closer, Incident, Incidents, forget_all, has_open_incident};
use tenure::job::AlertEvent::{Failing, Recovered};
use tenure::job::{Alert, AlertReason, Job, WorkError};
use tenure::{Client, Key};
use tokio::task::JoinSet;

use crate::support::{fail, lose_notes, minutely, once};
use crate::world::{Fault, FaultyStore, Log, World, secs, sleep};

/// The key, the event and the reason of each report.
type Pages = Log<String>;

fn page(pages: &Pages, change: &Alert) {
    pages.begin(format!("{} {} {}", change.job, change.event.as_str(), change.reason.as_str()));
}

fn paging(job: Job, pages: &Pages) -> Job {
    let pages = pages.clone();
    job.on_change(async move |change| {
        page(&pages, &change);
        Ok::<_, WorkError>(())
    })
}

/// Runs `scenario` beside two daemons of the application that resolve its orphans.
async fn with_closers(world: &World, app: Option<&str>, pages: &Pages, scenario: impl AsyncFnOnce([FaultyStore; 2])) {
    let [(one, first_link), (other, second_link)] = [(); 2].map(|()| world.machine(0));
    let close = async |client: &Client| {
        let report = async |change: &Alert| {
            page(pages, change);
            true
        };
        Closer::default().run(client, |orphans_app| orphans_app == app, report).await
    };
    tokio::select! {
        never = close(&one) => never,
        never = close(&other) => never,
        () = scenario([first_link, second_link]) => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_attempt_opens_the_incident_once_and_a_success_resolves_it() {
    let (world, pages) = (World::new(1), Pages::new());
    let mut machines = JoinSet::new();
    for _ in 0..3 {
        let job = paging(world.client().job("x").every(secs(600)).warn_after(secs(20)), &pages);
        let work = |run: tenure::job::Run| async move {
            sleep(if crate::world::second(run.slot()) == 600 { 100 } else { 1 }).await;
            Ok(())
        };
        machines.spawn(async move { job.run(work).await });
    }
    sleep(619).await;
    assert_eq!(pages.all(), [""; 0]);
    sleep(2).await;
    assert_eq!(pages.all(), ["x failing slow"]);
    sleep(81).await;
    assert_eq!(pages.all(), ["x failing slow", "x recovered succeeded"]);
    sleep(3_600).await;
    assert_eq!(pages.all().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn the_incidents_of_forgotten_jobs_are_resolved_once_and_leave_nothing_behind() {
    let (world, pages) = (World::new(1), Pages::new());
    let client = world.client();
    let names: Vec<String> = (0..100).map(|number| format!("a-job-with-a-long-name-{number:02}")).collect();
    for name in &names {
        fail(paging(client.job(name).every(secs(60)), &pages), "disk full").await;
    }
    once(paging(client.job("healthy").every(secs(60)), &pages)).await.unwrap();

    with_closers(&world, None, &pages, async |[link, _]| {
        let keys: Vec<Key> = names.iter().map(|name| Key::new(name.as_str()).unwrap()).collect();
        assert!(forget_all(&client, &keys).await.iter().all(Result::is_ok));
        client.job("healthy").forget().await.unwrap();
        sleep(240).await;
        let mut resolved = pages.all().split_off(names.len());
        resolved.sort();
        assert_eq!(resolved, names.iter().map(|name| format!("{name} recovered forgotten")).collect::<Vec<_>>());
        assert!(!has_open_incident(&client, &names[0]).await.unwrap());

        sleep(1_200).await;
        let before = link.requests();
        sleep(600).await;
        assert_eq!(link.requests() - before, 10, "an idle daemon reads the list once a minute");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_job_that_comes_back_is_only_resolved_by_a_success() {
    let (world, pages) = (World::new(1), Pages::new());
    let job = paging(minutely(&world.client()), &pages);
    fail(job.clone(), "disk full").await;
    with_closers(&world, None, &pages, async |_| {
        job.forget().await.unwrap();
        sleep(60).await;
        fail(job.clone(), "disk full").await;
        sleep(600).await;
        assert_eq!(pages.all(), ["x failing failed"]);
        once(job).await.unwrap();
        assert_eq!(pages.all(), ["x failing failed", "x recovered succeeded"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_jobs_incident_is_resolved_even_if_the_store_loses_the_list() {
    for is_list_replaced in [false, true] {
        let (world, pages) = (World::new(1), Pages::new());
        let [job, other] = ["x", "y"].map(|name| paging(world.client().job(name).every(secs(60)), &pages));
        fail(job.clone(), "disk full").await;
        job.forget().await.unwrap();
        with_closers(&world, None, &pages, async |_| {
            sleep(10).await;
            lose_notes(&world, |_| true).await;
            if is_list_replaced {
                fail(other.clone(), "disk full").await;
                other.forget().await.unwrap();
            }
            sleep(600).await;
        })
        .await;
        let reports: Vec<_> = pages.all().into_iter().filter(|page| page.starts_with("x ")).collect();
        assert_eq!(reports, ["x failing failed", "x recovered forgotten"]);
    }
}

#[tokio::test(start_paused = true)]
async fn another_application_leaves_an_orphan_alone() {
    let (world, pages) = (World::new(1), Pages::new());
    let job = paging(minutely(&world.client()), &pages);
    fail(job.clone(), "disk full").await;
    job.forget().await.unwrap();
    with_closers(&world, Some("crm"), &pages, async |_| sleep(600).await).await;
    assert_eq!(pages.all(), ["x failing failed"]);
}

fn conflict() -> Incident {
    let key = "tenure:conflict:x".to_owned();
    Incident { key, app: Some("shop".to_owned()), reason: AlertReason::Conflict, cause: String::new() }
}

/// Reports the incidents, and lists them in the store. The hook fails while `is_broken` is set.
async fn serve(incidents: &Incidents<&'static str>, client: &Client, pages: &Pages, is_broken: &AtomicBool) -> ! {
    let hook = async |change: &Alert, hook: &&'static str| {
        pages.begin(format!("{hook} {}", change.event.as_str()));
        !is_broken.load(Relaxed)
    };
    let report = async {
        loop {
            incidents.until_due().await;
            incidents.report_next(&hook).await;
        }
    };
    tokio::select! {
        never = report => never,
        never = incidents.keep_listed(client) => never,
    }
}

#[tokio::test(start_paused = true)]
async fn an_incident_reaches_each_hook_once_and_lasts_as_long_as_a_witness() {
    let (world, pages, is_broken) = (World::new(1), Pages::new(), Arc::new(AtomicBool::new(false)));
    let incidents = Incidents::new(world.env.clone());
    let scenario = async {
        for (hook, witness) in [("mail", "a"), ("mail", "b"), ("pager", "c")] {
            incidents.open(conflict(), hook, witness);
        }
        sleep(1).await;
        incidents.withdraw(|witness| witness != "b");
        sleep(3_600).await;
        assert_eq!(pages.all(), ["mail failing", "pager failing", "pager recovered"]);

        is_broken.store(true, Relaxed);
        incidents.withdraw(|_| true);
        sleep(10).await;
        is_broken.store(false, Relaxed);
        sleep(3_600).await;
        assert_eq!(pages.all()[3..], ["mail recovered"; 3], "it's tried at once, after 5 s, and 30 s later");
    };
    let client = world.client();
    tokio::select! {
        never = serve(&incidents, &client, &pages, &is_broken) => never,
        () = with_closers(&world, Some("shop"), &pages, async |_| scenario.await) => {}
    }
}

#[tokio::test(start_paused = true)]
async fn an_incident_outlasts_an_outage_and_is_resolved_once_its_daemon_is_gone() {
    let (world, pages, is_broken) = (World::new(1), Pages::new(), AtomicBool::new(false));
    with_closers(&world, Some("shop"), &pages, async |[one, other]| {
        sleep(20).await;
        let (client, link) = world.machine(0);
        let incidents = Incidents::new(world.env.clone());
        incidents.open(conflict(), "pager", "x");
        let outage = async {
            for fault in [Fault::None, Fault::Refuse, Fault::None] {
                [&link, &one, &other].iter().for_each(|link| link.fault(fault));
                sleep(630).await;
            }
        };
        tokio::select! {
            never = serve(&incidents, &client, &pages, &is_broken) => never,
            () = outage => {}
        }
        assert_eq!(pages.all(), ["pager failing"]);
        sleep(240).await;
        assert_eq!(pages.all(), ["pager failing", "tenure:conflict:x recovered ended"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_new_hook_resolves_the_page_that_the_old_one_has_opened() {
    let (incidents, calls) = (Incidents::new(World::new(1).env.clone()), Log::new());
    let report = async |change: &Alert, hook: &&'static str| {
        calls.begin((*hook, change.event));
        true
    };
    let incident = Incident { key: "k".to_owned(), app: None, reason: AlertReason::Outage, cause: String::new() };
    incidents.open(incident, "old", "x");
    incidents.report_next(&report).await;

    incidents.move_to_hook(&"new", |_| true);
    incidents.withdraw(|_| true);
    incidents.report_next(&report).await;
    assert_eq!(calls.all(), [("old", Failing), ("new", Recovered)]);
}

#[tokio::test(start_paused = true)]
async fn a_new_hook_reports_the_recovery_that_a_broken_one_could_not() {
    let (incidents, calls) = (Incidents::new(World::new(1).env.clone()), Log::new());
    let report = async |change: &Alert, hook: &&'static str| {
        calls.begin((*hook, change.event));
        *hook != "broken"
    };
    incidents.open(conflict(), "broken", "x");
    incidents.report_next(&report).await;
    incidents.withdraw(|_| true);
    incidents.report_next(&report).await;

    incidents.move_to_hook(&"of another job", |witness| witness == "y");
    incidents.move_to_hook(&"repaired", |witness| witness == "x");
    for _ in 0..2 {
        incidents.report_next(&report).await;
        sleep(3_600).await;
    }
    assert_eq!(calls.all(), [("broken", Failing), ("broken", Recovered), ("repaired", Recovered)]);
}

#[tokio::test(start_paused = true)]
async fn a_hook_that_another_job_still_has_keeps_its_recovery() {
    let (incidents, calls) = (Incidents::new(World::new(1).env.clone()), Log::new());
    let report = async |change: &Alert, hook: &&'static str| {
        calls.begin((*hook, change.event));
        true
    };
    for witness in ["x", "y"] {
        incidents.open(conflict(), "shared", witness);
    }
    incidents.report_next(&report).await;
    incidents.withdraw(|_| true);

    incidents.move_to_hook(&"new", |witness| witness == "y");
    for _ in 0..2 {
        incidents.report_next(&report).await;
    }
    assert_eq!(calls.all(), [("shared", Failing), ("shared", Recovered), ("new", Recovered)]);
}

#[tokio::test(start_paused = true)]
async fn an_incident_that_nobody_hears_of_is_not_listed() {
    let world = World::new(1);
    let (client, link) = world.machine(0);
    let incidents = Incidents::<Option<&str>>::new(world.env.clone()).only_heard_if(Option::is_some);
    incidents.open(conflict(), None, "x");
    incidents.update_list(&client).await.unwrap();
    assert_eq!(link.requests(), 0);
}
