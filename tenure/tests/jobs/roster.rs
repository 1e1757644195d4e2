//! The list of machines: what it costs, and when a machine and its jobs are deleted.

use std::collections::BTreeSet;
use std::sync::Arc;

use tenure::internals::job::{Description, Member, Report};
use tenure::job::{MAX_MACHINES, MachineState};
use tenure::{Client, ErrorKind};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

use crate::support::{lose_notes, once};
use crate::world::{Fault, FaultyStore, Log, World, secs, sleep};

/// The part of `tenure cron` that keeps it listed. Dropping it is a crash.
struct Daemon {
    description: watch::Sender<Description>,
    reports: Log<Report>,
    link: FaultyStore,
    exit: oneshot::Sender<()>,
    process: JoinSet<()>,
}

impl Daemon {
    async fn start(world: &World, description: Description) -> Self {
        let (client, link) = world.machine(0);
        for name in &description.host_jobs {
            once(client.job(name).every(secs(3_600))).await.unwrap();
        }

        let (description, latest) = watch::channel(description);
        let (exit, on_exit) = oneshot::channel();
        let reports = Log::new();
        let log = reports.clone();
        let mut process = JoinSet::new();
        process.spawn(async move {
            let mut member = Member::new(&client, |_pid| false);
            tokio::select! {
                never = member.run(latest.clone(), |report| drop(log.begin(report))) => never,
                _ = on_exit => {}
            }
            let description = latest.borrow().clone();
            if member.record_exit(&description).await.unwrap() {
                member.clean_up(&description).await.unwrap();
            }
        });
        Self { description, reports, link, exit, process }
    }

    async fn stop(self) {
        self.exit.send(()).unwrap();
        self.process.join_all().await;
    }
}

fn host(name: &str) -> Description {
    let host_jobs = BTreeSet::from([format!("ship@{name}")]);
    Description { host: name.to_owned(), app: Some("shop".to_owned()), host_jobs, ..Description::default() }
}

fn pod(name: &str) -> Description {
    Description { is_ephemeral: true, ..host(name) }
}

async fn states(world: &World) -> Vec<String> {
    let machines = world.client().machines().await.unwrap();
    machines.iter().map(|machine| format!("{} {}", machine.host, machine.state.as_str())).collect()
}

async fn jobs(world: &World) -> Vec<String> {
    world.client().jobs().await.unwrap().into_iter().map(|job| job.name).collect()
}

async fn notes(world: &World) -> Vec<tenure::Key> {
    world.client().store().note_store().unwrap().list().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn each_of_two_hundred_machines_makes_few_requests_and_learns_of_a_dead_one() {
    let world = World::new(1);
    let starts = (0..200).map(|number| Daemon::start(&world, host(&format!("web{number}"))));
    let mut daemons = futures_util::future::join_all(starts).await;
    sleep(60).await;
    assert_eq!(states(&world).await.iter().filter(|state| state.ends_with(" up")).count(), 200);

    // Each of them first copies eight others, one a minute.
    sleep(480).await;
    let before: Vec<usize> = daemons.iter().map(|daemon| daemon.link.requests()).collect();
    sleep(600).await;
    for (daemon, before) in daemons.iter().zip(before) {
        let requests = daemon.link.requests() - before;
        assert!((40..=45).contains(&requests), "{requests} requests in ten minutes");
    }

    drop(daemons.remove(7));
    sleep(300).await;
    assert!(states(&world).await.contains(&"web7 down".to_owned()));
    for daemon in &daemons {
        assert_eq!(daemon.reports.all(), [Report::Unattended(host("web7").host_jobs)]);
    }

    let _returned = Daemon::start(&world, host("web7")).await;
    sleep(200).await;
    assert!(daemons.iter().all(|daemon| daemon.reports.all()[1..] == [Report::Unattended(BTreeSet::new())]));
}

#[tokio::test(start_paused = true)]
async fn a_machine_beyond_the_limit_says_so_once_and_is_listed_when_there_is_room() {
    let world = World::new(1);
    let client = Client::builder(Arc::new(world.memory.clone())).env(world.env.clone()).build().unwrap();
    let plain = |number: usize| Description { host: format!("web{number}"), ..Description::default() };
    let mut members = Vec::new();
    for number in 0..MAX_MACHINES {
        let mut member = Member::new(&client, |_pid| false);
        member.round(&plain(number), |report| panic!("{report:?}")).await.unwrap();
        members.push(member);
    }

    let mut last = Member::new(&client, |_pid| false);
    let mut reports = Vec::new();
    for _ in 0..2 {
        last.round(&plain(MAX_MACHINES), |report| reports.push(report)).await.unwrap();
    }
    assert!(matches!(&reports[..], [Report::Unlisted(why)] if why.contains("maximum of 600 machines")), "{reports:?}");
    assert_eq!(client.machines().await.unwrap().len(), MAX_MACHINES);

    assert!(members[100].record_exit(&plain(100)).await.unwrap());
    members[100].clean_up(&plain(100)).await.unwrap();
    for _ in 0..2 {
        last.round(&plain(MAX_MACHINES), |_| ()).await.unwrap();
    }
    assert!(client.machines().await.unwrap().iter().any(|machine| machine.host == "web600"));
}

#[tokio::test(start_paused = true)]
async fn replacing_twenty_pods_leaves_nothing_behind_and_asks_for_no_alert() {
    let world = World::new(1);
    let mut old = Vec::new();
    for number in 0..20 {
        old.push(Daemon::start(&world, pod(&format!("old{number}"))).await);
    }

    let mut new = Vec::new();
    for (number, daemon) in old.into_iter().enumerate() {
        // The new release has no such line, so only the old pods know their jobs.
        let description = Description { host_jobs: BTreeSet::new(), ..pod(&format!("new{number}")) };
        new.push(Daemon::start(&world, description).await);
        sleep(10).await;
        if number % 2 == 0 {
            daemon.stop().await;
            assert!(!jobs(&world).await.contains(&format!("ship@old{number}")));
        }
    }
    sleep(360).await;
    assert_eq!((jobs(&world).await, states(&world).await.len()), (vec![], 20));

    for daemon in new {
        assert!(daemon.reports.all().iter().all(|report| matches!(report, Report::Deleted(_))));
        daemon.stop().await;
    }
    let notes = notes(&world).await;
    let parts: Vec<_> = notes.iter().map(|note| note.as_str().rsplit(':').next().unwrap()).collect();
    assert_eq!(parts, ["changes", "forgotten", "roster0"], "only the notes that all jobs share");
}

#[tokio::test(start_paused = true)]
async fn nothing_is_deleted_for_being_slower_to_return_from_an_outage() {
    let world = World::new(1);
    let quick = Daemon::start(&world, pod("quick")).await;
    let slow = Daemon::start(&world, pod("slow")).await;
    sleep(100).await;
    for daemon in [&quick, &slow] {
        daemon.link.fault(Fault::Refuse);
    }
    sleep(600).await;
    quick.link.fault(Fault::None);
    sleep(80).await;
    slow.link.fault(Fault::None);
    sleep(600).await;
    assert_eq!(jobs(&world).await, ["ship@quick", "ship@slow"]);
    assert_eq!(states(&world).await, ["quick up", "slow up"]);
}

#[tokio::test(start_paused = true)]
async fn the_first_machine_to_return_from_an_outage_does_not_mark_the_others_as_absent() {
    let world = World::new(1);
    let web1 = Daemon::start(&world, host("web1")).await;
    sleep(15).await;
    let web2 = Daemon::start(&world, host("web2")).await;
    sleep(85).await;
    for (fault, seconds) in [(Fault::Refuse, 612), (Fault::None, 300)] {
        web1.link.fault(fault);
        web2.link.fault(fault);
        sleep(seconds).await;
    }
    assert_eq!(web1.reports.all(), []);
    assert_eq!(web2.reports.all(), []);
}

#[tokio::test(start_paused = true)]
async fn the_machines_list_themselves_again_after_the_store_has_lost_everything() {
    let world = World::new(1);
    let web1 = Daemon::start(&world, host("web1")).await;
    let web2 = Daemon::start(&world, host("web2")).await;
    sleep(100).await;
    let client = world.client();
    for key in notes(&world).await {
        client.store().note_store().unwrap().remove(&key).await.unwrap();
    }
    sleep(70).await;
    assert_eq!(states(&world).await, ["web1 up", "web2 up"]);
    assert_eq!(web1.reports.all(), []);

    web2.stop().await;
    sleep(70).await;
    assert_eq!(web1.reports.all(), [Report::Unattended(host("web2").host_jobs)]);
}

#[tokio::test(start_paused = true)]
async fn a_daemon_that_exits_after_its_successor_has_started_leaves_it_everything() {
    let world = World::new(1);
    let first = Daemon::start(&world, pod("pod")).await;
    sleep(10).await;
    first.description.send_modify(|description| {
        description.is_stopping = true;
        description.running = vec!["long".to_owned()];
    });
    sleep(2).await;
    let machine = world.client().machines().await.unwrap().remove(0);
    assert_eq!((machine.state, machine.running), (MachineState::Stopping, vec!["long".to_owned()]));

    let _second = Daemon::start(&world, pod("pod")).await;
    sleep(2).await;
    first.stop().await;
    assert_eq!(states(&world).await, ["pod up"]);
    assert_eq!(jobs(&world).await, ["ship@pod"]);
}

#[tokio::test(start_paused = true)]
async fn the_jobs_of_an_ephemeral_host_stay_until_its_last_daemon_has_gone() {
    let world = World::new(1);
    let _survivor = Daemon::start(&world, Description { host_jobs: BTreeSet::new(), ..host("web1") }).await;
    let shop = Daemon::start(&world, pod("pod")).await;
    let host_jobs = BTreeSet::from(["post@pod".to_owned()]);
    let blog = Daemon::start(&world, Description { app: Some("blog".to_owned()), host_jobs, ..pod("pod") }).await;
    sleep(10).await;

    shop.stop().await;
    sleep(600).await;
    assert_eq!(jobs(&world).await, ["post@pod", "ship@pod"]);
    blog.stop().await;
    assert_eq!((jobs(&world).await, states(&world).await), (vec![], vec!["web1 up".to_owned()]));
}

#[tokio::test(start_paused = true)]
#[ignore = "ci: it simulates eight days"]
async fn a_dead_host_stays_listed_for_as_long_as_it_has_jobs() {
    let world = World::new(1);
    let _survivor = Daemon::start(&world, host("web1")).await;
    let with_jobs = Daemon::start(&world, host("web2")).await;
    let without = Daemon::start(&world, Description { host_jobs: BTreeSet::new(), ..host("web3") }).await;
    sleep(10).await;
    drop((with_jobs, without));

    sleep(6 * 86_400).await;
    assert_eq!(states(&world).await, ["web1 up", "web2 down", "web3 down"]);
    sleep(2 * 86_400).await;
    assert_eq!(states(&world).await, ["web1 up", "web2 down"]);
    assert_eq!(jobs(&world).await, ["ship@web1", "ship@web2"]);
}

#[tokio::test(start_paused = true)]
async fn forgetting_a_host_deletes_any_number_of_jobs_but_none_of_a_running_daemon() {
    let world = World::new(1);
    let mut retired = host("web1");
    retired.host_jobs.extend((0..30).map(|number| format!("{number:0200}@web1")));
    retired.running = retired.host_jobs.iter().cloned().collect();
    let retired = Daemon::start(&world, retired).await;
    let _current = Daemon::start(&world, Description { file: "renamed".to_owned(), ..host("web1") }).await;
    sleep(10).await;
    let client = world.client();
    assert_eq!(client.machines().await.unwrap()[0].running_count, 31);
    assert_eq!(client.forget_machine("web1").await.unwrap_err().kind(), ErrorKind::Invalid);

    retired.stop().await;
    let forgotten = client.forget_machine("web1").await.unwrap();
    assert_eq!((forgotten.deleted_jobs.len(), forgotten.kept_jobs), (30, vec!["ship@web1".to_owned()]));
    assert_eq!(jobs(&world).await, ["ship@web1"]);
    assert_eq!(states(&world).await, ["web1 up"]);
}

#[tokio::test(start_paused = true)]
async fn hosts_that_are_dead_when_the_store_loses_its_data_or_die_with_it_stay_listed() {
    for dead_for in [0, 300] {
        let world = World::new(1);
        let survivor = Daemon::start(&world, host("web1")).await;
        let _restarted = Daemon::start(&world, host("web2")).await;
        let mut dead = Vec::new();
        for description in [host("web3"), host("web4"), pod("pod")] {
            dead.push(Daemon::start(&world, description).await);
        }
        sleep(600).await;
        drop(dead);
        sleep(dead_for).await;

        lose_notes(&world, |_| true).await;
        sleep(240).await;
        assert_eq!(states(&world).await, ["web1 up", "web2 up", "web3 down", "web4 down"], "{dead_for} s");
        let unattended = Report::Unattended(&host("web3").host_jobs | &host("web4").host_jobs);
        assert_eq!(survivor.reports.all().last(), Some(&unattended), "{dead_for} s");
        if dead_for == 0 {
            // No lookout has a copy of these.
            assert_eq!(jobs(&world).await, ["ship@web3", "ship@web4"]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_machine_is_not_written_back() {
    let world = World::new(1);
    let survivor = Daemon::start(&world, host("web1")).await;
    let dead = Daemon::start(&world, host("web2")).await;
    sleep(60).await;
    drop(dead);
    sleep(300).await;

    survivor.link.fault(Fault::Refuse);
    world.client().forget_machine("web2").await.unwrap();
    lose_notes(&world, |key| key.ends_with(":roster0")).await;
    survivor.link.fault(Fault::None);
    sleep(600).await;
    assert_eq!(states(&world).await, ["web1 up"]);
}
