//! Daemons that share a host name.

use std::collections::BTreeSet;

use tenure::internals::job::{Description, Member, Report, merge_job};
use tenure::job::Skip;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::support::once;
use crate::world::{Fault, FaultyStore, Log, World, secs, sleep};

/// A daemon on `web1`, which changes its name when it's told to. Dropping it is a crash.
struct Daemon {
    description: watch::Sender<Description>,
    reports: Log<&'static str>,
    link: FaultyStore,
    _process: JoinSet<()>,
}

fn web1(boot: Option<&str>) -> Description {
    let host_jobs = BTreeSet::from(["ship@web1".to_owned()]);
    Description { host: "web1".to_owned(), boot: boot.map(str::to_owned), host_jobs, ..Description::default() }
}

impl Daemon {
    async fn start(world: &World, plain: Description) -> Self {
        let (client, link) = world.machine(0);
        let (description, latest) = watch::channel(plain.clone());
        let reports = Log::new();
        let (sender, log) = (description.clone(), reports.clone());
        let handle = move |report| match report {
            Report::SharedName(_) => drop(log.begin("page")),
            Report::NameIsOurs => drop(log.begin("resolve")),
            Report::Rename(host) => {
                log.begin("rename");
                sender.send_replace(Description {
                    host,
                    plain_host: Some(plain.host.clone()),
                    is_ephemeral: true,
                    ..plain.clone()
                });
            }
            Report::NameIsFree => {
                log.begin("take back");
                sender.send_replace(plain.clone());
            }
            _ => {}
        };
        let process = JoinSet::from_iter([async move { Member::new(&client, |_pid| false).run(latest, handle).await }]);
        sleep(7).await;
        Self { description, reports, link, _process: process }
    }
}

async fn hosts(world: &World) -> Vec<String> {
    world.client().machines().await.unwrap().into_iter().map(|machine| machine.host).collect()
}

#[tokio::test(start_paused = true)]
async fn the_younger_machine_gives_way_until_the_other_has_gone() {
    for is_draining in [false, true] {
        let world = World::new(1);
        let elder = Daemon::start(&world, web1(Some("aaaa1111"))).await;
        let younger = Daemon::start(&world, web1(Some("3fa91111"))).await;
        sleep(130).await;
        assert_eq!(hosts(&world).await, ["web1", "web1~3fa9"]);

        // After an outage, every entry looks old.
        for fault in [Fault::Refuse, Fault::None] {
            [&elder, &younger].iter().for_each(|daemon| daemon.link.fault(fault));
            sleep(600).await;
        }
        assert_eq!((elder.reports.all(), younger.reports.all()), (vec![], vec!["rename"]));

        if is_draining {
            elder.description.send_modify(|description| description.is_stopping = true);
            sleep(35).await;
        } else {
            drop(elder);
            sleep(95).await;
        }
        assert_eq!(hosts(&world).await, ["web1"]);
        sleep(600).await;
        assert_eq!(younger.reports.all(), ["rename", "take back"]);
    }
}

#[tokio::test(start_paused = true)]
async fn daemons_that_may_share_a_disk_page_until_one_has_gone() {
    for other_boot in [Some("aaaa1111"), None] {
        let world = World::new(1);
        let one = Daemon::start(&world, web1(Some("aaaa1111"))).await;
        let other = Daemon::start(&world, web1(other_boot)).await;
        sleep(600).await;
        assert_eq!((one.reports.all(), other.reports.all()), (vec!["page"], vec!["page"]));
        drop(other);
        sleep(100).await;
        assert_eq!(one.reports.all(), ["page", "resolve"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_daemon_is_no_twin_if_it_drains_or_splits_no_job() {
    let plain = || web1(Some("aaaa1111"));
    let without_jobs = || Description { host_jobs: BTreeSet::new(), ..plain() };
    for (one, other) in [
        (Description { is_stopping: true, ..plain() }, plain()),
        (Description { app: Some("crm".to_owned()), ..plain() }, plain()),
        (without_jobs(), without_jobs()),
    ] {
        let world = World::new(1);
        let daemons = [Daemon::start(&world, one).await, Daemon::start(&world, other).await];
        sleep(600).await;
        assert!(daemons.iter().all(|daemon| daemon.reports.all().is_empty()));
    }
}

#[tokio::test(start_paused = true)]
async fn the_plain_job_neither_repeats_nor_misses_the_slots_that_ran_under_the_alias() {
    let world = World::new(1);
    let client = world.client();
    let [plain, alias] = ["ship@web1", "ship@web1~3fa9"].map(|name| client.job(name).every(secs(60)));
    once(plain.clone()).await.unwrap();
    for _ in 0..3 {
        sleep(60).await;
        once(alias.clone()).await.unwrap();
    }
    alias.pause("disk swap", None).await.unwrap();

    merge_job(&client, "ship@web1~3fa9", "ship@web1").await.unwrap();
    assert_eq!(alias.info().await.unwrap(), None);
    assert_eq!(plain.info().await.unwrap().unwrap().paused.unwrap().reason, "disk swap");
    plain.resume().await.unwrap();
    assert_eq!(once(plain.clone()).await.unwrap(), Some(Skip::Done));
    sleep(60).await;
    assert_eq!(once(plain.clone()).await.unwrap(), None);
    assert_eq!(plain.history().await.unwrap().unwrap().gaps, []);
}
