//! What a crash of a Redis with its default settings does to jobs.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use super::{Daemon, read, wait_for_lines, write};
use crate::support::{Store, eventually, text};

const YEARLY: &str = "run --every=366d --tz=UTC x -- true";

/// `site` has the daemon's files, so that the test can restart the `store` meanwhile.
fn start<'a>(site: &'a Store, store: &Store, jobs: &[&str]) -> Daemon<'a> {
    write(site, &jobs.iter().map(|name| format!("# tenure: {name}\n@every 366d true\n")).collect::<String>());
    let mut command = site.line("cron --tz=UTC shop");
    command.arg("--on-failure=echo $TENURE_EVENT >> hooks");
    let daemon = Daemon::of(site, "web1", command);
    until_read(store, jobs.len());
    daemon
}

/// A daemon creates the marks of a job's alerts once it has saved the job.
fn until_read(store: &Store, jobs: usize) {
    eventually("the daemon has read its jobs", || count_notes(store, "reported") == jobs);
}

fn count_notes(store: &Store, part: &str) -> usize {
    redis(store).command(&["KEYS", &format!("*:{part}*")]).matches("tenure-job:").count()
}

fn redis(store: &Store) -> &testkit::Redis {
    store.redis.as_ref().unwrap()
}

fn restart(store: &mut Store) {
    store.redis.as_mut().unwrap().restart();
}

fn job(store: &Store) -> Value {
    let jobs: Value = serde_json::from_slice(&store.output(&["--json", "jobs"]).stdout).unwrap_or_default();
    jobs[0].clone()
}

#[test]
fn a_daemon_restores_its_jobs_and_runs_its_hook_once() {
    for has_snapshot in [false, true] {
        let mut store = Store::redis();
        let site = Store::at(store.url.clone());
        assert_eq!(store.line("run --every=366d --tz=UTC x -- false").status().unwrap().code(), Some(1));
        if has_snapshot {
            redis(&store).command(&["SAVE"]);
        }
        assert_eq!(store.code(&["jobs", "retry", "x"]), 0);
        assert!(store.line(YEARLY).status().unwrap().success());
        assert_eq!(store.code(&["jobs", "pause", "x", "--reason=wrong totals"]), 0);
        let before = job(&store);

        let mut daemon = start(&site, &store, &["x", "y"]);
        restart(&mut store);

        eventually("both jobs are restored", || daemon.stderr().matches("were written back").count() == 2);
        let after = job(&store);
        assert_eq!((&after["paused"], &after["last_run"]), (&before["paused"], &before["last_run"]));
        assert!(after["paused"].is_object() && after["last_run"].is_object(), "{after}");
        wait_for_lines(&site, "hooks", 1);
        daemon.stop();
        assert_eq!(read(&site, "hooks"), "data-loss\n");
    }
}

#[test]
fn a_job_that_was_forgotten_just_before_a_restart_stays_forgotten() {
    let mut store = Store::redis();
    let site = Store::at(store.url.clone());
    assert!(store.line(YEARLY).status().unwrap().success());
    assert_eq!(store.code(&["jobs", "pause", "x", "--reason=wrong totals"]), 0);
    let mut daemon = start(&site, &store, &["x"]);

    // The daemon gets no chance to notice the deletion before the restart.
    daemon.signal(Signal::STOP);
    assert_eq!(store.code(&["jobs", "forget", "x"]), 0);
    redis(&store).command(&["SAVE"]);
    restart(&mut store);
    daemon.signal(Signal::CONT);

    daemon.wait_for("the store no longer has the job");
    until_read(&store, 1);
    let job = job(&store);
    assert!(job["paused"].is_null() && job["last_run"].is_null(), "{job}");
    daemon.stop();
    assert_eq!(read(&site, "hooks"), "");
}

/// Pauses the job `x`, and returns once the daemon has read that pause.
fn pause_and_let_daemon_see(store: &Store) {
    let monitor = TcpStream::connect(("127.0.0.1", redis(store).port())).unwrap();
    monitor.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
    let mut lines = BufReader::new(&monitor).lines().map(Result::unwrap);
    (&monitor).write_all(b"MONITOR\r\n").unwrap();
    lines.next();
    assert_eq!(store.code(&["jobs", "pause", "x", "--reason=wrong totals"]), 0);

    // The operator's announcement, the daemon's read of the pause, and its next poll, which shows that it has the reply.
    let announcement = lines.find(|line| line.contains("EVALSHA") && line.contains(":changes")).unwrap();
    let operator = announcement.split(['[', ']']).nth(1).unwrap().to_owned();
    let mut reads =
        lines.filter(|line| line.contains("\"GET\"") && !line.contains(&operator) && !line.contains("lua]"));
    reads.find(|line| line.contains(":pause")).unwrap();
    reads.find(|line| line.contains(":changes")).unwrap();
}

#[test]
fn a_pause_during_a_run_is_restored_and_the_slot_is_not_started_again() {
    let mut store = Store::redis();
    let site = Store::at(store.url.clone());
    write(&site, "# tenure: x\n@every 366d echo >> runs; sleep 600");
    let daemon = Daemon::of(&site, "web1", site.line("cron --tz=UTC shop"));
    eventually("the job is stored", || job(&store).is_object());
    assert_eq!(store.code(&["jobs", "retry", "x"]), 0);
    wait_for_lines(&site, "runs", 1);
    pause_and_let_daemon_see(&store);

    restart(&mut store);
    daemon.wait_for("were written back");
    assert_eq!(job(&store)["paused"]["reason"], "wrong totals");
    assert_eq!(store.code(&["jobs", "resume", "x"]), 0);
    store.line("run --every=366d --tz=UTC x -- touch again").status().unwrap();
    assert!(!store.path("again").exists());
}

#[test]
fn without_a_daemon_a_possible_repeat_is_reported_but_a_first_try_is_not() {
    let mut store = Store::redis();
    let warns = |store: &Store| text(&store.line(YEARLY).output().unwrap().stderr).contains("for the second time");
    assert!(!warns(&store));

    // The snapshot has only the run of the year before.
    redis(&store).command(&["FLUSHALL"]);
    let file = Store::sqlite();
    super::alerts::run_earlier(&file, 1);
    copy_state(&file, &store);
    redis(&store).command(&["SAVE"]);
    restart(&mut store);
    assert!(warns(&store));
    assert!(!warns(&store), "the slot is done");
}

fn copy_state(from: &Store, to: &Store) {
    let copy = async {
        let key = tenure::Key::new("x")?;
        let state = tenure::store::open(&from.url).await?.note_store().unwrap().get(&key).await?.unwrap();
        tenure::store::open(&to.url).await?.note_store().unwrap().raise(&key, &state).await
    };
    tenure::block_on(copy).unwrap();
}

#[test]
fn flushdb_does_not_resume_a_paused_job_and_forget_resets_it() {
    let store = Store::redis();
    write(&store, "# tenure: x\n@every 366d true");
    let daemon = Daemon::of(&store, "web1", store.line("cron --tz=UTC shop"));
    eventually("the job is stored", || job(&store).is_object());
    pause_and_let_daemon_see(&store);

    redis(&store).command(&["FLUSHDB"]);
    daemon.wait_for("were written back");
    assert_eq!(job(&store)["paused"]["reason"], "wrong totals");

    assert_eq!(store.code(&["jobs", "forget", "--match=*", "--yes"]), 0);
    eventually("the job is stored again", || {
        daemon.signal(Signal::HUP);
        job(&store).is_object()
    });
    assert!(job(&store)["paused"].is_null());
}
