//! The life of `tenure cron`: several machines, reloads, outages and its end.
//!
//! Tier: ci.

use std::collections::HashSet;
use std::fs;
use std::io::{self, Write};
use std::process::Command;

use rustix::process::Signal;
use serde_json::Value;
use testkit::{Link, eventually};

use super::{Daemon, read, wait_for_lines, write};
use crate::support::pty::Pty;
use crate::support::{Running, Store, UNTIL_SUPERVISED, is_alive, number_in, text, wait_for_file, with_mounts};

/// Waits for the file `end`, or until the test's folder is gone.
const WAIT: &str = "until test -e end || ! test -e shop; do sleep 0.05; done";

fn assert_no_line_repeats(lines: &str) {
    assert_eq!(lines.lines().collect::<HashSet<_>>().len(), lines.lines().count(), "{lines}");
}

#[test]
fn three_machines_run_each_slot_once_and_in_silence() {
    let store = Store::redis();
    write(&store, "@every 1s echo a $TENURE_SLOT >> runs\n@every 1s echo b $TENURE_SLOT >> runs");
    let mut daemons = ["web1", "web2", "web3"].map(|machine| Daemon::of(&store, machine, store.line("cron shop -q")));
    daemons.iter().for_each(|daemon| daemon.wait_for("scheduling 2 jobs"));
    wait_for_lines(&store, "runs", read(&store, "runs").lines().count() + 6);
    daemons[..2].iter_mut().for_each(Daemon::stop);
    wait_for_lines(&store, "runs", read(&store, "runs").lines().count() + 2);
    daemons[2].stop();
    assert_no_line_repeats(&read(&store, "runs"));
    for said in daemons.iter().map(|daemon| daemon.stdout() + &daemon.stderr()) {
        // A busy machine really misses a slot of one second.
        let is_expected = |line: &str| ["scheduling", "stopping", "is overdue"].iter().any(|word| line.contains(word));
        assert!(said.lines().all(is_expected), "{said}");
    }
}

/// A daemon whose jobs have no further slot during the test. `tenure run` has stored them a year ago, so the present slot is due.
fn yearly<'a>(store: &'a Store, options: &str, jobs: &[(&str, &str)]) -> Daemon<'a> {
    let mut clock = testkit::Clock::new();
    clock.set(-366 * 86_400_000_000, 1.0);
    let mut crontab = "CRON_TZ=UTC\n".to_owned();
    for (comment, command) in jobs {
        let name = comment.split(' ').next().unwrap();
        let mut earlier = store.line(&format!("run --every 366d --tz UTC {name} -- true"));
        assert!(earlier.envs(clock.environment()).status().unwrap().success());
        crontab += &format!("# tenure: {comment}\n@every 366d {command}\n");
    }
    write(store, &crontab);
    Daemon::of(store, "web1", store.line(&format!("cron shop {options}")))
}

#[test]
fn a_missed_slot_is_caught_up_with_the_options_of_its_comment() {
    let store = Store::sqlite();
    let _daemon = yearly(&store, "", &[("x --attempts 2", "echo $TENURE_ATTEMPT >> runs; exit 75")]);
    eventually("both have failed", || text(&store.output(&["jobs"]).stdout).contains("failed (attempt 2 of 2)"));
    assert_eq!(read(&store, "runs"), "1\n2\n");
}

#[test]
fn the_options_for_all_lines_keep_the_output_and_give_way_to_the_hook_of_a_line() {
    let store = Store::sqlite();
    let fail = "echo disk full; false";
    let jobs = [("x", fail), ("y --keep-output --on-failure 'echo own'", fail)];
    let mut daemon = yearly(&store, "--keep-output --on-failure env", &jobs);
    daemon.wait_for("x: TENURE_CAUSE=exit code 1");
    daemon.wait_for("y: own");
    daemon.stop();
    assert!(!daemon.stdout().contains("y: TENURE_CAUSE"));
    for name in ["x", "y"] {
        assert!(text(&store.output(&["jobs", "history", name]).stdout).contains("| disk full"), "{name}");
    }
}

#[test]
fn a_reload_warns_if_a_paused_job_leaves_the_file() {
    let store = Store::sqlite();
    let mut daemon = yearly(&store, "", &[("active", "true"), ("paused", "true")]);
    daemon.wait_for("scheduling");
    assert_eq!(store.code(&["jobs", "pause", "paused"]), 0);
    write(&store, "@yearly edited");
    daemon.signal(Signal::HUP);
    daemon.wait_for("write `# tenure: paused` above the line");
    daemon.stop();
    assert!(!daemon.stderr().contains("active is paused"));
}

#[test]
fn a_retry_gets_one_more_attempt() {
    let store = Store::sqlite();
    let mut daemon = yearly(&store, "", &[("x", "echo $TENURE_ATTEMPT >> runs; false")]);
    daemon.wait_for("`tenure jobs retry`");
    daemon.stop();
    assert_eq!(store.code(&["jobs", "retry", "x"]), 0);
    // A daemon that runs already would take up to a minute to notice it.
    let _daemon = Daemon::of(&store, "web2", store.line("cron shop"));
    wait_for_lines(&store, "runs", 2);
    assert_eq!(read(&store, "runs"), "1\n2\n");
}

#[test]
fn a_paused_job_does_not_run_until_it_is_resumed() {
    let store = Store::sqlite();
    let _daemon =
        Daemon::start(&store, "# tenure: x\n@every 1s echo $TENURE_SLOT >> x\n# tenure: y\n@every 1s echo >> y");
    let pass = |slots| wait_for_lines(&store, "y", read(&store, "y").lines().count() + slots);
    wait_for_lines(&store, "x", 1);
    assert_eq!(store.code(&["jobs", "pause", "x", "--reason", "test"]), 0);
    let paused = jiff::Timestamp::now();
    pass(3);
    let last = || read(&store, "x").lines().last().unwrap().parse::<jiff::Timestamp>().unwrap();
    assert!(last() <= paused);
    assert_eq!(store.code(&["jobs", "resume", "x"]), 0);
    eventually("it runs again", || last() > paused);
}

#[test]
fn a_reload_changes_the_jobs_and_disturbs_no_run_and_a_bad_file_changes_nothing() {
    let store = Store::sqlite();
    let tick = |word| format!("# tenure: tick\n@every 1s echo $TENURE_SLOT >> ticks; echo {word}\n");
    let slow = format!("# tenure: slow\n@every 1s echo >> began; {WAIT}; echo whole\n");
    let mut daemon = Daemon::start(&store, &(tick("old") + &slow));
    wait_for_file(&store.path("began"));

    write(&store, &(tick("bad") + "61 * * * * true"));
    daemon.signal(Signal::HUP);
    daemon.wait_for("kept the old jobs: shop:3: ");
    wait_for_lines(&store, "ticks", read(&store, "ticks").lines().count() + 2);

    write(&store, &(tick("new") + "@every 1s echo added"));
    daemon.signal(Signal::HUP);
    daemon.wait_for("tick: new");
    daemon.wait_for(": added");
    daemon.wait_for("`tenure jobs forget slow`");
    fs::write(store.path("end"), "").unwrap();
    daemon.wait_for("slow: whole");
    let ticks = read(&store, "ticks").lines().count();
    eventually("three more slots have run", || {
        daemon.signal(Signal::HUP);
        std::thread::sleep(std::time::Duration::from_millis(100));
        read(&store, "ticks").lines().count() >= ticks + 3
    });
    daemon.stop();
    assert!(!daemon.stdout().contains("bad") && read(&store, "began") == "\n");
    assert_no_line_repeats(&read(&store, "ticks"));
}

#[test]
fn term_lets_a_run_end_within_the_grace() {
    let store = Store::sqlite();
    let mut daemon = yearly(&store, "--grace 10m", &[("x", &format!("touch began; {WAIT}; echo whole"))]);
    wait_for_file(&store.path("began"));
    daemon.signal(Signal::TERM);
    daemon.wait_for("waiting up to 10m for 1 running job");
    fs::write(store.path("end"), "").unwrap();
    assert_eq!((daemon.code(), daemon.stdout()), (0, "x: whole\n".to_owned()));
    assert!(text(&store.output(&["jobs"]).stdout).contains("succeeded"));
}

#[test]
fn after_the_grace_a_run_gets_term_and_then_kill() {
    let store = Store::sqlite();
    let stubborn = format!("trap 'echo got TERM' TERM; echo $$ > pid; {WAIT}");
    let mut daemon = yearly(&store, "--grace 0", &[("x", &stubborn)]);
    let pid = number_in(&store.path("pid"));
    daemon.stop();
    assert!(daemon.stdout().contains("x: got TERM"));
    eventually("the command is gone", || !is_alive(pid));
}

#[test]
#[ignore = "ci: a busy machine could miss its time limits"]
fn a_job_that_has_ended_while_the_store_is_down_is_not_logged_as_killed() {
    let mut store = Store::durable_redis();
    let files = Store::at(store.url.clone());
    write(&files, &format!("# tenure: x\n@every 1s touch began; {WAIT}"));
    let mut daemon = Daemon::of(&files, "web1", files.line("cron shop --grace 0"));
    wait_for_file(&files.path("began"));
    store.kill();
    fs::write(files.path("end"), "").unwrap();
    daemon.wait_for("x has ended (exit code 0)");
    daemon.stop();
    let log = daemon.stderr();
    assert!(log.contains("cannot record the result of x") && log.contains("x succeeded"), "{log}");
    assert!(!log.contains("still runs") && !log.contains("killed"), "{log}");
}

#[test]
fn a_second_machine_waits_for_the_delay_after_the_failure_of_the_first() {
    for (option, least) in [("", 1.0), ("--attempt-delay 1500ms", 1.5)] {
        let store = Store::sqlite();
        let comment = format!("x --attempts 2 {option}");
        let _first = yearly(
            &store,
            "",
            &[(&comment, &format!("date +\\%s.\\%N >> runs; {WAIT}; date +\\%s.\\%N >> runs; false"))],
        );
        let second = Daemon::of(&store, "web2", store.line("cron shop"));
        second.wait_for("scheduling");
        wait_for_lines(&store, "runs", 1);
        fs::write(store.path("end"), "").unwrap();
        wait_for_lines(&store, "runs", 3);
        let times: Vec<f64> = read(&store, "runs").lines().map(|time| time.parse().unwrap()).collect();
        assert!(times[2] - times[1] >= least, "{option}: {times:?}");
    }
}

#[test]
fn kill_reaches_all_processes_of_a_job_and_is_recorded() {
    let store = Store::sqlite();
    store.script("worker", &format!("trap 'touch $1.term' TERM; echo $$ > $1; {WAIT}"));
    // TERM ends the shell of the first line, and not that of the second.
    let jobs = [("x --ttl 1h", "./worker x | cat"), ("y --ttl 1h --on-lost warn", "trap : TERM; ./worker y; true")];
    let mut daemon = yearly(&store, "--grace 0", &jobs);
    let pids = ["x", "y"].map(|name| number_in(&store.path(name)));
    daemon.signal(Signal::TERM);
    ["x.term", "y.term"].into_iter().for_each(|name| wait_for_file(&store.path(name)));
    daemon.signal(Signal::INT);
    assert_eq!(daemon.code(), 0);
    assert_eq!((pids.map(is_alive), store.counts("x"), store.counts("y")), ([false; 2], (0, 0), (0, 0)));
    for name in ["x", "y"] {
        let history = text(&store.output(&["jobs", "history", name]).stdout);
        let cause = "killed by SIGKILL; tenure cron was shutting down, and sent SIGKILL\n";
        assert!(history.contains(cause), "{history}");
    }
}

#[test]
fn a_run_that_fails_after_its_daemon_was_killed_says_so() {
    let store = Store::sqlite();
    let command = format!("echo started; {WAIT}; while echo more; do sleep 0.05; done; exit 1");
    let mut daemon = yearly(&store, "", &[("x", &command), ("y --keep-output", &command)]);
    daemon.wait_for("x: started");
    daemon.wait_for("y: started");
    daemon.signal(Signal::KILL);
    daemon.code();
    fs::write(store.path("end"), "").unwrap();

    for name in ["x", "y"] {
        let history = || text(&store.output(&["jobs", "history", name]).stdout);
        eventually("the run has failed", || history().contains("failed"));
        assert!(history().contains("; tenure cron had died, so the command could no longer write"), "{}", history());
    }
}

#[test]
fn a_run_that_outlives_its_daemon_does_not_blame_it_for_a_later_term() {
    // Process 1 adopts the run and ends it, as systemd does after the daemon was killed.
    let script = r#"
        $TENURE run --every 366d --tz UTC x -- true && $TENURE jobs retry x
        printf '%s\n' CRON_TZ=UTC '# tenure: x' "@every 366d echo \$PPID > $PWD/watchdog; exec sleep 600" > shop
        timeout -s KILL 120 unshare --pid --mount-proc --kill-child sh -c '
            $TENURE cron shop &
            until test -s watchdog; do sleep 0.05; done
            run=$(grep PPid /proc/$(cat watchdog)/status | cut -f2)
            kill -KILL $!; wait $!
            kill -TERM $run
            while test -e /proc/$run; do sleep 0.05; done'
        $TENURE jobs history x"#;
    with_mounts(script, |output| {
        assert!(text(&output.stdout).contains("killed by SIGTERM; tenure run was shut down by SIGTERM"), "{output:?}");
    });
}

#[test]
fn usr2_reloads_and_a_stray_signal_is_only_logged() {
    let store = Store::sqlite();
    let mut daemon = Daemon::start(&store, "@yearly true");
    daemon.wait_for("scheduling");
    for (signal, said) in
        [(Signal::USR2, "reloaded"), (Signal::USR1, "ignored SIGUSR1"), (Signal::ALARM, "ignored SIGALRM")]
    {
        daemon.signal(signal);
        daemon.wait_for(said);
    }
    daemon.stop();
}

#[test]
fn the_prompt_of_a_job_or_its_hook_fails_although_the_daemon_has_a_terminal() {
    let store = Store::sqlite();
    write(&store, "# tenure: x --on-failure 'cat /dev/tty || echo alert'\n@every 1s cat /dev/tty");
    let mut pty = Pty::start(&store.tenure(&["cron", store.path("shop").to_str().unwrap()]));
    pty.expect("x: alert");
    pty.type_in("\x03");
    assert!(pty.wait().0.success());
}

#[test]
fn the_hook_runs_for_a_job_that_kills_its_run_in_each_attempt() {
    let store = Store::sqlite();
    let comment = "# tenure: x --on-failure 'echo alert: $TENURE_CAUSE'";
    let daemon =
        Daemon::start(&store, &format!("{comment}\n@every 1s {UNTIL_SUPERVISED}; kill -9 ${{TENURE_OWNER##*:}}"));
    daemon.wait_for("x: alert: its process died");
    daemon.wait_for("Z x failed after ");
}

#[test]
fn only_the_machine_that_makes_an_attempt_logs_its_start_and_its_end() {
    let store = Store::redis();
    write(&store, "# tenure: x\n@every 1s echo $TENURE_SLOT | tee -a runs >> $MACHINE; exit 3");
    let mut daemons = ["web1", "web2"].map(|machine| Daemon::of(&store, machine, store.line("cron shop --json")));
    daemons.iter().for_each(|daemon| daemon.wait_for("scheduling"));
    wait_for_lines(&store, "runs", 2);
    for daemon in &mut daemons {
        daemon.stop();
        let events: Vec<Value> = daemon.stderr().lines().map(|line| serde_json::from_str(line).expect(line)).collect();
        for (kind, code) in [("run-started", None), ("run-ended", Some(3))] {
            let mut slots = Vec::new();
            for event in events.iter().filter(|event| event["event"] == kind) {
                assert!(
                    event["name"] == "x" && event["attempt"] == 1 && event["exit_code"].as_i64() == code,
                    "{event}"
                );
                event["time"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
                slots.push(event["slot"].as_str().unwrap());
            }
            assert_eq!(slots, read(&store, daemon.machine).lines().collect::<Vec<_>>(), "{kind}");
        }
    }
}

#[test]
fn it_outlasts_an_outage_at_its_start_and_a_later_one() {
    let store = Store::redis();
    let link = Link::to_redis(store.redis.as_ref().unwrap().port());
    link.refuse_new();
    write(&store, "@every 1s echo old");
    let daemon = Daemon::of(&store, "web1", store.line(&format!("cron shop --store {}", link.redis_url())));
    daemon.wait_for("waiting for the store");
    // The second job is always too late, so it notices the outage even if the first one is just running.
    write(&store, "# tenure: --ttl 5s\n@every 1s echo $TENURE_SLOT >> runs\n# tenure: --late 1us\n@every 1s true");
    daemon.signal(Signal::HUP);
    daemon.wait_for("reloaded");
    link.accept_new();
    wait_for_lines(&store, "runs", 1);

    link.refuse_new();
    link.close_present();
    eventually("it reports the second outage", || daemon.stderr().matches("waiting for the store").count() > 1);
    let before = read(&store, "runs").lines().count();
    link.accept_new();
    wait_for_lines(&store, "runs", before + 2);
    daemon.wait_for("the store is back");
    assert_no_line_repeats(&read(&store, "runs"));
    assert_eq!(daemon.stdout(), "");
}

#[test]
fn many_due_lines_take_turns_on_postgres_and_their_variables_do_not_change_the_store() {
    let store = Store::postgres();
    let line = |n| format!("@every 2s mkdir busy || echo >> overlaps; sleep 0.2; rmdir busy; echo $PGSSLMODE >> {n}\n");
    write(&store, &format!("PGSSLMODE=verify-full\nPGSERVICE=none\n{}", (0..4).map(line).collect::<String>()));
    let mut daemon = Daemon::of(&store, "web1", store.line("cron shop --parallel 1"));
    (0..4).for_each(|n| wait_for_lines(&store, &n.to_string(), 1));
    daemon.stop();
    assert!(read(&store, "0").starts_with("verify-full\n") && !store.path("overlaps").exists());
}

#[test]
fn a_job_that_has_waited_for_room_runs_the_latest_slot() {
    let store = Store::sqlite();
    // One of the two slow jobs always waits, so a job that gives up its turn waits for more than its --late again.
    let slow = "@every 100ms echo >> began; sleep 2 # 1\n@every 100ms echo >> began; sleep 2 # 2\n";
    write(&store, slow);
    let daemon = Daemon::of(&store, "web1", store.line("cron shop --parallel 1"));
    wait_for_file(&store.path("began"));
    write(&store, &format!("{slow}# tenure: --late 1500ms\n@every 100ms touch ran"));
    daemon.signal(Signal::HUP);
    wait_for_file(&store.path("ran"));
}

#[test]
fn a_job_keeps_its_stored_zone_until_the_crontab_gives_one() {
    let store = Store::sqlite();
    let line = "# tenure: x\n@yearly true";
    let start = |machine, zone, options| {
        let mut command = store.line(&format!("cron shop {options}"));
        command.env("TZ", zone);
        Daemon::of(&store, machine, command)
    };
    let is_stored = |zone: &str| text(&store.output(&["jobs"]).stdout).contains(zone);
    write(&store, line);
    let mut first = start("web1", "Asia/Tokyo", "");
    eventually("the job is stored", || is_stored("Asia/Tokyo"));
    first.stop();
    start("web2", "UTC", "--tz localtime").wait_for("x runs in Asia/Tokyo");
    let last = start("web3", "America/Lima", "");
    last.wait_for("x runs in Asia/Tokyo");
    assert!(is_stored("Asia/Tokyo"));

    write(&store, &format!("CRON_TZ=America/Lima\n{line}"));
    last.signal(Signal::HUP);
    eventually("the job has the given zone", || is_stored("America/Lima"));
}

#[test]
fn output_that_nobody_reads_stops_no_job_no_reload_and_no_signal() {
    let store = Store::sqlite();
    let (_unread, pipe) = io::pipe().unwrap();
    let mut filler = pipe.try_clone().unwrap();
    std::thread::spawn(move || filler.write_all(&vec![0; 2 << 20]));
    write(&store, "@every 1s touch began");
    let process = Running::start(store.line("cron shop").stdout(pipe.try_clone().unwrap()).stderr(pipe));
    let mut daemon = Daemon { process: Some(process), store: &store, machine: "web1" };
    wait_for_file(&store.path("began"));
    write(&store, "MAILTO=warning\n@every 1s touch reloaded; seq 50000; touch printed");
    daemon.signal(Signal::HUP);
    wait_for_file(&store.path("reloaded"));
    wait_for_file(&store.path("printed"));
    daemon.stop();
}

#[test]
fn term_ends_the_wait_for_a_crontab_from_a_pipe() {
    let store = Store::sqlite();
    assert!(Command::new("mkfifo").arg(store.path("shop")).status().unwrap().success());
    let mut daemon = Daemon::of(&store, "web1", store.line("cron shop"));
    // This returns when the daemon has opened the other end.
    let _writer = fs::File::options().write(true).open(store.path("shop")).unwrap();
    daemon.signal(Signal::TERM);
    daemon.code();
}

#[test]
fn jobs_go_on_after_an_upgrade_has_removed_the_program() {
    let store = Store::sqlite();
    // A link needs the same file system, and is much cheaper than a copy.
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    fs::hard_link(env!("CARGO_BIN_EXE_tenure"), folder.path().join("tenure")).unwrap();
    write(&store, "@every 1s echo >> runs");
    let mut command = Command::new(folder.path().join("tenure"));
    command.args(["cron", "--store", &store.url, "shop"]).current_dir(store.dir.path());
    let daemon = Daemon::of(&store, "web1", command);
    daemon.wait_for("scheduling");
    folder.close().unwrap();
    wait_for_lines(&store, "runs", read(&store, "runs").lines().count() + 2);
}
