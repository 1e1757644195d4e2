//! One crontab line that has different names on different machines.

use std::sync::Arc;

use tenure::internals::job::{Notice, Order, Plan, Schedule};
use tokio::task::JoinSet;

use crate::daemon::Daemon;
use crate::world::{Log, World, secs, sleep};

const LINE: Option<u32> = Some(7);

/// Runs the line every minute under that name, until the result is dropped.
fn start(world: &World, name: &str, line_hash: Option<u32>, notices: &Log<&'static str>) -> JoinSet<()> {
    let client = world.client();
    let plan = Plan::new(&client, name, Schedule::every(secs(60), None).unwrap(), 1, None).unwrap();
    let notices = notices.clone();
    let notify = move |notice| {
        notices.begin(match notice {
            Notice::Conflict { .. } => "conflict",
            Notice::ConflictEnded { .. } => "end",
            Notice::SameLine(_) => "warning",
            _ => "something else",
        });
    };
    let order = Order::new(Arc::new(plan)).with_source("crontab", 1, "invoices.sh", line_hash);
    JoinSet::from_iter([Daemon::succeeding(&client, name).with_notices(notify).obey(order)])
}

async fn duplicates(world: &World) -> Vec<String> {
    world.client().jobs().await.unwrap().into_iter().flat_map(|job| job.duplicates).collect()
}

#[tokio::test(start_paused = true)]
async fn a_mistyped_name_is_one_conflict_until_either_job_stops_running() {
    for remedy in ["stop", "pause", "forget"] {
        let (world, notices) = (World::new(1), Log::new());
        let right = start(&world, "invoices", LINE, &notices);
        let _other_line = start(&world, "report", Some(8), &notices);
        sleep(130).await;
        let _wrong = start(&world, "invoces", LINE, &notices);
        sleep(600).await;
        assert_eq!(notices.all(), ["conflict"]);
        assert_eq!(duplicates(&world).await, ["invoices", "invoces"]);

        let job = world.client().job("invoices");
        if remedy == "pause" {
            job.pause("renamed", None).await.unwrap();
        } else {
            drop(right);
        }
        if remedy == "forget" {
            job.forget().await.unwrap();
        }
        sleep(180).await;
        assert_eq!(notices.all(), ["conflict", "end"], "{remedy}");
        assert_eq!(duplicates(&world).await, [""; 0], "{remedy}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_safe_way_to_rename_is_no_conflict() {
    let (world, notices) = (World::new(1), Log::new());
    let _old = start(&world, "invoices", LINE, &notices);
    sleep(130).await;
    world.client().job("invoices").pause("renamed", None).await.unwrap();
    let _new = start(&world, "billing", LINE, &notices);
    sleep(600).await;
    assert_eq!((notices.all(), duplicates(&world).await), (vec![], vec![]));
}

#[tokio::test(start_paused = true)]
async fn two_names_from_before_the_upgrade_only_get_a_warning_even_after_an_edit() {
    let (world, notices) = (World::new(1), Log::new());
    for line_hash in [None, LINE, Some(8)] {
        let _first = start(&world, "logs-web1", line_hash, &notices);
        sleep(1).await;
        let _second = start(&world, "logs-web2", line_hash, &notices);
        sleep(600).await;
        assert_eq!(duplicates(&world).await, [""; 0]);
    }
    assert_eq!(notices.all(), ["warning"; 2]);
}

#[tokio::test(start_paused = true)]
async fn correcting_the_name_opens_no_second_conflict() {
    let (world, before, after) = (World::new(1), Log::new(), Log::new());
    let _right = start(&world, "invoices", LINE, &before);
    sleep(70).await;
    let wrong = start(&world, "invoces", LINE, &before);
    sleep(130).await;
    assert_eq!(before.all(), ["conflict"]);

    drop(wrong);
    let _corrected = start(&world, "invoices", LINE, &after);
    sleep(600).await;
    assert_eq!((before.all(), after.all()), (vec!["conflict"], vec![]));
}
