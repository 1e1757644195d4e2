//! Two applications that schedule a job with the same name.

use tenure::internals::job::{Notice, Plan, Schedule};
use tokio::task::JoinSet;

use crate::daemon::{self, run_process};
use crate::support::{history, info, notes_of_jobs};
use crate::world::{Log, World, secs, sleep};

const HOUR: u64 = 3_600;
const DAY: u64 = 24 * HOUR;

/// A machine that takes the steps of `tenure cron`. It stops when it's dropped.
struct Daemon {
    notices: Log<&'static str>,
    _process: JoinSet<()>,
}

impl Daemon {
    /// It takes `delay` seconds to start a run, so the daemon with the shortest delay wins every slot.
    fn start(world: &World, app: Option<&str>, period: u64, delay: u64) -> Self {
        let client = world.client();
        let schedule = Schedule::every(secs(period), Some("UTC")).unwrap();
        let plan = Plan::new(&client, "x", schedule, 1, None).unwrap().with_app(app.map(str::to_owned));
        let notices = Log::new();
        let log = notices.clone();

        let notify = move |notice| {
            log.begin(match notice {
                Notice::OtherApp(_) => "warning",
                Notice::Conflict { .. } => "alert",
                Notice::ConflictEnded { .. } => "end",
                _ => "something else",
            });
        };
        let lock = client.lock("x").build().unwrap();
        let launch = move |slot| {
            let lock = lock.clone();
            async move {
                sleep(delay).await;
                run_process(&lock, slot, async |_| None).await
            }
        };
        let mut process = JoinSet::new();
        process.spawn(daemon::Daemon::new(launch).with_notices(notify).follow(plan));
        Self { notices, _process: process }
    }
}

async fn conflicting_apps(world: &World) -> Vec<String> {
    info(world).await.conflicting_apps
}

#[tokio::test(start_paused = true)]
async fn a_conflict_is_a_warning_then_an_alert_and_shows_until_a_slot_passes_without_it() {
    for period in [600, 2 * HOUR] {
        let world = World::new(1);
        let shop = Daemon::start(&world, Some("shop"), period, 0);
        let crm = Daemon::start(&world, Some("crm"), period, 2);
        sleep(period + HOUR - 60).await;
        assert_eq!(crm.notices.all(), ["warning"], "{period}");
        assert_eq!(conflicting_apps(&world).await, [""; 0], "{period}");

        // This ends half a period after the slot at which the conflict recurs.
        sleep(period.max(HOUR) - HOUR + 60 + period / 2).await;
        for _ in 0..2 {
            assert_eq!(crm.notices.all(), ["warning", "alert"], "{period}");
            assert_eq!(conflicting_apps(&world).await, ["crm", "shop"], "{period}");
            sleep(period).await;
        }
        assert_eq!(shop.notices.all(), [""; 0], "it has lost no slot");

        drop(crm);
        sleep(period + 10).await;
        assert_eq!(conflicting_apps(&world).await, [""; 0], "{period}");
        assert_eq!(history(&world).await.gaps, [], "no run was withheld");
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_moves_raises_no_alert() {
    for (overlap, expected) in [(0, &[][..]), (HOUR - 600, &["warning"])] {
        let world = World::new(1);
        // The second move is too long after the first to count as a recurrence.
        for (from, to) in [("shop", "crm"), ("crm", "shop")] {
            let old = Daemon::start(&world, Some(from), 600, 0);
            sleep(900).await;
            let new = Daemon::start(&world, Some(to), 600, 2);
            sleep(overlap).await;
            drop(old);
            assert_eq!(conflicting_apps(&world).await, [""; 0]);

            sleep(HOUR + 300).await;
            assert_eq!(new.notices.all(), expected, "to {to}");
            drop(new);
            sleep(DAY).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_two_different_explicit_names_conflict() {
    for (winner, loser) in [(Some("shop"), Some("shop")), (None, Some("shop")), (Some("shop"), None)] {
        let world = World::new(1);
        let _winner = Daemon::start(&world, winner, 600, 0);
        let loser = Daemon::start(&world, loser, 600, 2);
        sleep(2 * HOUR).await;
        assert_eq!(loser.notices.all(), [""; 0]);
        assert_eq!(conflicting_apps(&world).await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_conflict_outlasts_a_restart_and_is_forgotten_with_its_job() {
    let world = World::new(1);
    let shop = Daemon::start(&world, Some("shop"), HOUR, 0);
    sleep(HOUR / 2).await;
    for expected in ["warning", "alert"] {
        let crm = Daemon::start(&world, Some("crm"), HOUR, 2);
        sleep(HOUR).await;
        assert_eq!(crm.notices.all(), [expected]);
    }

    drop(shop);
    let client = world.client();
    client.job("x").forget().await.unwrap();
    assert_eq!(notes_of_jobs(&world).await, [""; 0]);
}
