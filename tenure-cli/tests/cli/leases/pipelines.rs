//! The scripts of the page on pipelines, as they stand there, under dash and bash.
//!
//! Tier: ci.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Signal, kill_process_group};

use crate::support::{Running, Store, code, eventually, text, wait_for_file};

const SHELLS: [&str; 2] = ["dash", "bash"];

/// The page's blocks of code in that language.
fn blocks(language: &str) -> Vec<String> {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/ci-steps.md")).unwrap();
    page.split("```").filter_map(|part| part.strip_prefix(language)?.strip_prefix('\n')).map(str::to_owned).collect()
}

/// The whole pipeline in one script, and the first, the middle and the last step of one with separate steps.
fn scripts() -> [String; 4] {
    blocks("sh").try_into().expect("each script of the page has a test")
}

/// The commands of the steps are the lines with `tenure` or the script in them, without the syntax of YAML.
fn commands(block: &str) -> Vec<String> {
    let lines = block.lines().filter(|line| line.contains("tenure ") || line.contains("roll-out.sh"));
    lines.map(|line| line.trim_start_matches([' ', '-']).trim_start_matches("run: ").to_owned()).collect()
}

/// A shell in a process group of its own. It hears all signals, though whoever runs the tests may ignore some.
fn shell(store: &Store, shell: &str, script: &str) -> Command {
    let folder = Path::new(env!("CARGO_BIN_EXE_tenure")).parent().unwrap();
    let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap_or_default());
    let mut command = Command::new("env");
    command.args(["--default-signal", shell, "-c", script]).env("PATH", path).env("TENURE_STORE", &store.url);
    command.current_dir(store.dir.path()).process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Prints 75 if the lock is held.
const PROBE: &str = "tenure run -qn deploy -- true; echo $?";

#[test]
fn the_script_holds_the_lock_in_each_step_and_releases_it_also_after_a_failure() {
    let ([script, ..], store) = (scripts(), Store::sqlite());
    store.script("migrate.sh", PROBE);
    for (name, expected) in SHELLS.into_iter().flat_map(|name| [(name, 0), (name, 3)]) {
        store.script("roll-out.sh", &format!("{PROBE}; exit {expected}"));
        let output = shell(&store, name, &script).output().unwrap();
        assert_eq!((code(output.status), &*text(&output.stdout)), (expected, "75\n75\n"), "{name}: {output:?}");
        assert_eq!(store.counts("deploy"), (0, 0), "{name}");
    }
}

#[test]
fn a_cancelled_script_keeps_the_lock_until_its_step_has_ended_and_then_releases_it() {
    let [script, ..] = scripts();
    // Some runners send a second signal if the first one has not ended the script.
    let cancellations = [&[Signal::TERM][..], &[Signal::INT], &[Signal::HUP], &[Signal::INT, Signal::TERM]];
    // The step outlasts the signals, as one does that cleans up.
    let step =
        format!("trap '' HUP INT TERM; touch begun; while [ -e begun ]; do sleep 0.02; done; sleep 0.2; {PROBE}");
    for name in SHELLS {
        for (signals, to_group) in cancellations.into_iter().flat_map(|signals| [(signals, false), (signals, true)]) {
            let store = Store::sqlite();
            store.script("migrate.sh", &step);
            store.script("roll-out.sh", "echo rolled out");
            let running = Running::start(&mut shell(&store, name, &script));
            wait_for_file(&store.path("begun"));
            for &signal in signals {
                if to_group { kill_process_group(running.pid(), signal).unwrap() } else { running.signal(signal) }
            }
            std::fs::remove_file(store.path("begun")).unwrap();
            let output = running.output();
            let story = format!("{name}, {signals:?}, to the group: {to_group}: {output:?}");
            assert_eq!((&*text(&output.stdout), store.counts("deploy")), ("75\n", (0, 0)), "{story}");
            assert!(signals.iter().any(|signal| code(output.status) == 128 + signal.as_raw()), "{story}");
        }
    }
}

#[test]
fn a_script_that_is_cancelled_while_it_waits_frees_no_lock_and_keeps_none() {
    let [script, ..] = scripts();
    for (name, to_group) in SHELLS.into_iter().flat_map(|name| [(name, false), (name, true)]) {
        let store = Store::sqlite();
        store.script("migrate.sh", "echo migrated");
        let ticket = text(&store.output(&["acquire", "deploy", "--for", "1h"]).stdout);
        let mut running = Running::start(shell(&store, name, &script).env("TENURE_TICKET", &ticket));
        eventually("it waits", || store.counts("deploy") == (1, 1));
        if to_group {
            kill_process_group(running.pid(), Signal::TERM).unwrap()
        } else {
            running.signal(Signal::TERM)
        }
        running.child().wait().unwrap();
        let released = store.line("release --json").env("TENURE_TICKET", &ticket).output().unwrap();
        assert!(text(&released.stdout).contains(r#""already_released":false"#), "{name}: {released:?}");
        // This waits for `tenure acquire`, too, which has the same stderr.
        assert_eq!((&*text(&running.output().stdout), store.counts("deploy")), ("", (0, 0)), "{name}");
    }
}

#[test]
fn the_last_step_of_a_pipeline_that_gave_up_does_not_free_the_lock_of_another() {
    let [_, first, middle, last] = scripts();
    for name in SHELLS {
        let store = Store::sqlite();
        store.script("roll-out.sh", PROBE);
        let step = |run: &str, script: &str| {
            let output = shell(&store, name, script).env("RUN_ID", run).output().unwrap();
            (code(output.status), text(&output.stdout))
        };
        let done = (0, String::new());
        assert_ne!(step("", &first).0, 0, "all runs without an id would share a file");
        assert_eq!(step("1", &first), done);
        assert_eq!(step("2", &first.replace("-w 10m", "-w 0")).0, 75);
        assert_eq!(step("2", &last), done);
        assert_eq!(step("1", &middle), (0, "75\n".to_owned()), "{name}");
        assert_eq!((step("1", &last), store.counts("deploy")), (done, (0, 0)), "{name}");
    }
}

#[test]
fn the_steps_for_github_and_gitlab_hold_the_lock_and_release_it() {
    let blocks: Vec<String> = blocks("yaml");
    assert_eq!(blocks.len(), 3);
    for block in &blocks[1..] {
        let (store, commands) = (Store::sqlite(), commands(block));
        store.script("roll-out.sh", PROBE);
        let step = |script: &String| {
            let output =
                shell(&store, "bash", script).envs([("RUNNER_TEMP", "."), ("CI_JOB_ID", "7")]).output().unwrap();
            assert!(output.status.success(), "{script}: {output:?}");
            text(&output.stdout)
        };
        assert_eq!(step(commands.last().unwrap()), "", "the last step of a job that never got the lock");
        assert_eq!((&*commands.iter().map(step).collect::<String>(), store.counts("deploy")), ("75\n", (0, 0)));
    }
}

#[test]
fn a_step_that_github_cancels_gets_the_signal_and_keeps_the_lock_until_its_work_has_ended() {
    for block in &blocks("yaml")[..2] {
        let store = Store::sqlite();
        let work = "trap '' INT; touch begun; while [ -e begun ]; do sleep 0.02; done";
        store.script("roll-out.sh", &format!("trap 'touch told' INT; ({work}) & wait; wait"));
        // The runner gives bash a file. With a further command, `bash -c` also stays above the step.
        let start = |step: &String| {
            let mut shell = shell(&store, "bash", &format!("{step}\nexit"));
            Running::start(shell.envs([("RUNNER_TEMP", "."), ("GITHUB_RUN_ID", "7")]))
        };
        let steps = commands(block);
        let middle = steps.len() / 2;
        steps[..middle].iter().for_each(|step| assert_eq!(start(step).code(), 0));
        let cancelled = start(&steps[middle]);
        wait_for_file(&store.path("begun"));
        cancelled.signal(Signal::INT);
        wait_for_file(&store.path("told"));
        cancelled.signal(Signal::KILL);
        let last = steps.get(middle + 1).map(start);
        eventually("the last step waits", || last.is_none() || store.counts("deploy-step-7") == (1, 1));
        assert_eq!(store.counts("deploy"), (1, 0));
        std::fs::remove_file(store.path("begun")).unwrap();
        eventually("the lock is released", || store.counts("deploy") == (0, 0));
    }
}
