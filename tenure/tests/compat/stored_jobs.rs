//! The jobs in the fixtures.
//!
//! * From format 3 on, `yearly` has run. From format 4 on, it has a history and is paused.
//! * From format 5 on, `missed` has a gap between two runs. It is overdue again, and a machine has reported that alert.
//! * From format 5 on, `triggered` is a line of a crontab. It has one triggered run, and the mark of a trigger that no
//!   machine has taken.
//! * From format 9 on, `stopped` has stored its output, and was stopped after it had been reported as slow.
//! * From format 10 on, `failing` has failed, and its change hook has reported that.
//! * From format 10 on, the daemon that ran `triggered` is on the list of machines, because it was killed.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use serde_json::Value;
use tenure::internals::job::{Delivery, Plan, Recipient, Schedule, read_log};
use tenure::job::Alert;
use tenure::job::{GapReason, RunResult};
use tenure::{Client, Key, block_on};
use testkit::eventually;

use crate::releases::{LATEST, stored_format};
use crate::version::{Daemon, Worker, program, tenure};

/// The period of `missed`.
const PERIOD: Duration = Duration::from_secs(1);

/// Call it before the store's clock is set ahead: a job refuses a clock that differs from the machine's.
pub(crate) fn record(url: &str) {
    tenure(url, &["run", "--every", "366d", "--tz", "UTC", "yearly", "--", "true"]);
    tenure(url, &["jobs", "pause", "yearly", "--reason", "compat"]);
    record_stopped(url);
    if stored_format(LATEST) >= 10 {
        let run = ["--store", url, "run", "--every=366d", "--tz=UTC", "--on-change=true", "failing", "--", "false"];
        assert_eq!(program("tenure").args(run).output().unwrap().status.code(), Some(1));
    }
    record_missed_and_triggered(url);
}

fn record_stopped(url: &str) {
    let folder = tempfile::tempdir().unwrap();
    let mut run = program("tenure");
    run.args(["--store", url, "run", "-q", "--every=366d", "--tz=UTC", "--attempts=5", "--keep-output=all"]);
    run.args(["--warn-after=1s", "--on-failure=touch slow", "stopped", "-c", "echo working; sleep 600"]);
    let mut run = Daemon(run.current_dir(&folder).spawn().unwrap());
    eventually("the hook has run", || folder.path().join("slow").exists());
    tenure(url, &["jobs", "stop", "stopped"]);
    run.0.wait().unwrap();
}

fn record_missed_and_triggered(url: &str) {
    let call = |line: &str| tenure(url, &line.split(' ').collect::<Vec<_>>());
    call("run --every=1s --wait=1m missed -- true");
    sleep(4 * PERIOD);
    call("run --every=1s --wait=1m missed -- true");

    let folder = tempfile::tempdir().unwrap();
    let start = |line: &str| {
        let mut command = program("tenure");
        Daemon(command.args(["--store", url]).args(line.split(' ')).current_dir(&folder).spawn().unwrap())
    };
    fs::write(folder.path().join("shop"), "# tenure: triggered\n@every 366d true\n").unwrap();
    let (cron, worker) = (start("cron -q --tz=UTC shop"), Worker::start(LATEST, url));
    eventually("the source is stored", || call("jobs").contains("shop:2"));
    call("jobs trigger triggered");
    eventually("the run has ended", || worker.ask("count triggered") == "0 0");
    drop(cron);

    // A slot raises its alert after five seconds, and a caller withdraws its trigger after ten.
    let caller = start("jobs trigger triggered");
    sleep(8 * PERIOD);
    drop(caller);

    // The lock is busy, so no run follows the alert.
    worker.take("try write missed 60");
    let hook = call("run --every=1s --wait=3s -q -E 0 --on-failure=env missed -- true");
    assert!(hook.contains("TENURE_CAUSE=overdue"), "the release has raised no alert");
    worker.expect("release", "ok");
}

pub(crate) fn check(release: &str, client: &Client) {
    let format = stored_format(release);
    if format < 3 {
        return;
    }

    let first_formats = [("failing", 10), ("missed", 5), ("stopped", 9), ("triggered", 5), ("yearly", 3)];
    let stored = first_formats.into_iter().filter(|(_, first)| *first <= format).map(|(name, _)| (name, None));
    let jobs = block_on(client.jobs()).unwrap();
    let listed: Vec<_> = jobs.iter().map(|job| (&*job.name, job.unreadable.as_deref())).collect();
    assert_eq!(listed, stored.collect::<Vec<_>>());

    check_last_run(client);
    if format >= 4 {
        check_history_and_pause(client);
    }
    if format >= 5 {
        check_gap(client);
        check_triggers(client);
    }
    if format >= 6 {
        check_marks(client);
    }
    if format >= 9 {
        check_stopped(client);
    }
    if format >= 10 {
        check_incident(client);
    }
    let machines = block_on(client.machines()).unwrap();
    let files: Vec<_> = machines.iter().map(|machine| machine.file.as_str()).collect();
    assert_eq!(files, if format >= 10 { &["shop"][..] } else { &[] });
}

fn check_incident(client: &Client) {
    let schedule = Schedule::every(Duration::from_secs(366 * 86_400), Some("UTC")).unwrap();
    let plan = Plan::new(client, "failing", schedule, 1, None).unwrap().with_change_hook(true);
    assert_eq!(block_on(plan.alerts().deliver(&ExpectsNothing)), Delivery::Complete);
}

struct ExpectsNothing;

impl Recipient for ExpectsNothing {
    async fn report(&self, alert: &Alert) -> bool {
        panic!("the release has reported this already: {alert:?}")
    }

    async fn give_up(&self) {
        std::future::pending().await
    }
}

fn check_last_run(client: &Client) {
    let job = block_on(client.job("yearly").info()).unwrap().expect("the job is stored");
    let run = job.last_run.expect("the job has run");
    assert_eq!((&*job.schedule, run.result, run.attempt), ("every 366d in UTC", RunResult::Succeeded, 1));
}

fn check_history_and_pause(client: &Client) {
    let job = client.job("yearly");
    let runs = block_on(job.history()).unwrap().expect("the history is stored").runs;
    assert_eq!(runs.iter().map(|run| run.result).collect::<Vec<_>>(), [RunResult::Succeeded]);
    let pause = block_on(job.info()).unwrap().unwrap().paused.expect("the job is paused");
    assert_eq!(pause.reason, "compat");
}

fn check_stopped(client: &Client) {
    let job = client.job("stopped");
    let run = block_on(job.info()).unwrap().unwrap().last_run.expect("the job has run");
    assert!(run.cause().is_some_and(|cause| cause.starts_with("stopped by")), "{run:?}");
    let log = block_on(read_log(client, "stopped", &run)).unwrap().expect("the output is stored");
    assert!(log.is_final && log.tail.starts_with(b"working\n"), "{log:?}");

    let (old, new) = states_around_a_pause(client, "stopped");
    assert!(old["stopped"].is_array() && new["stopped"] == old["stopped"] && new["logs"] == true, "{old} {new}");
}

fn check_gap(client: &Client) {
    let history = block_on(client.job("missed").history()).unwrap().expect("the history is stored");
    let ([second, first], [.., gap]) = (&history.runs[..], &history.gaps[..]) else { panic!("{history:?}") };
    let slots = second.slot.duration_since(first.slot).unwrap().as_secs() - 1;
    assert_eq!((gap.first, gap.last), (first.slot + PERIOD, second.slot - PERIOD));
    assert_eq!((gap.slots, gap.reason), (Some(slots), GapReason::NotStarted));
}

fn check_marks(client: &Client) {
    let notes = client.store().note_store().unwrap();
    let key = note_of_missed(client, "reported");
    let marks = || block_on(notes.get(&key)).unwrap().unwrap();
    let stored = marks();
    assert!(next_alert(client).is_none(), "the release has reported this alert already");
    assert_eq!(marks(), stored, "this version has not understood the marks");
    block_on(notes.remove(&key)).unwrap();
    assert!(next_alert(client).is_some(), "only the marks have kept the alert back");
}

fn next_alert(client: &Client) -> Option<Alert> {
    let plan = Plan::new(client, "missed", Schedule::every(PERIOD, None).unwrap(), 1, None).unwrap();
    block_on(plan.with_hook(true).alerts().next()).unwrap()
}

/// The key of the note that has this part of the job `missed`.
fn note_of_missed(client: &Client, part: &str) -> Key {
    let keys = block_on(client.store().note_store().unwrap().list()).unwrap();
    let is_wanted = |key: &Key| key.as_str().starts_with("tenure-job:missed:") && key.as_str().ends_with(part);
    keys.into_iter().find(is_wanted).expect("the note is stored")
}

fn check_triggers(client: &Client) {
    let job = client.job("triggered");
    let runs = block_on(job.history()).unwrap().expect("the history is stored").runs;
    assert_eq!(runs.iter().map(|run| (run.triggered, run.result)).collect::<Vec<_>>(), [(true, RunResult::Succeeded)]);
    let source = block_on(job.info()).unwrap().unwrap().source.expect("the source is stored");
    assert!(source.file.ends_with("shop") && source.line == 2 && source.command == "true", "{source:?}");

    let (old, new) = states_around_a_pause(client, "triggered");
    assert!(old["trigger"].is_u64() && new["trigger"] == old["trigger"], "{old} {new}");
}

/// No call shows some fields of a job's note. But a pause writes the note again, and would drop an unknown field.
fn states_around_a_pause(client: &Client, job: &str) -> (Value, Value) {
    let (notes, key) = (client.store().note_store().unwrap(), Key::new(job).unwrap());
    let state = || serde_json::from_slice::<Value>(&block_on(notes.get(&key)).unwrap().unwrap().value).unwrap();
    let old = state();
    block_on(client.job(job).pause("compat", None)).unwrap();
    let new = state();
    assert_ne!(new, old);
    (old, new)
}
