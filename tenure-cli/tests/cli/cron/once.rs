//! Runs each of many crontab lines once, in a directory of its own.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::{Daemon, write};
use crate::support::{Store, eventually, text};

#[derive(Debug, PartialEq)]
pub(super) struct Outcome {
    pub(super) code: i64,
    pub(super) stdout: Vec<String>,
    /// The files in the line's directory, with their text.
    pub(super) files: BTreeMap<String, String>,
}

/// Puts these programs on the lines' `PATH`, which this returns. `work` and `pg_dump` fail if an argument is `broken`.
pub(super) fn fake_programs(store: &Store) -> String {
    fs::create_dir(store.path("bin")).unwrap();
    let work = r#"case " $* " in *" broken "*) exit 3;; esac; echo "rows $*""#;
    for (name, script) in [("work", work), ("pg_dump", work), ("gzip", "cat"), ("curl", r#"echo "$@" >> sent"#)] {
        store.script(&format!("bin/{name}"), script);
    }
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_tenure"), store.path("bin/tenure")).unwrap();
    format!("{}:/usr/bin:/bin", store.path("bin").display())
}

pub(super) fn new_directory(store: &Store, name: &str) -> PathBuf {
    fs::create_dir(store.path(name)).unwrap();
    store.path(name)
}

pub(super) fn files_in(directory: &Path) -> BTreeMap<String, String> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    entries
        .map(|file| (file.file_name().into_string().unwrap(), text(&fs::read(file.path()).unwrap_or_default())))
        .collect()
}

/// `variables` go above all `commands`.
pub(super) fn run_once(store: &Store, variables: &str, commands: &[String]) -> Vec<Outcome> {
    let names: Vec<String> = (0..commands.len()).map(|index| format!("line{index}")).collect();
    let mut crontab = format!("CRON_TZ=UTC\n{variables}\n");
    for (name, command) in names.iter().zip(commands) {
        let home = new_directory(store, name);
        let command = command.replace('\\', r"\\").replace('%', r"\%");
        crontab += &format!("HOME={}\n# tenure: {name}\n@every 366d {command}\n", home.display());
    }
    write(store, &crontab);

    let mut daemon = Daemon::of(store, "web1", store.line("cron --json --parallel 4 shop"));
    for name in &names {
        eventually("the job is stored", || store.output(&["jobs", "trigger", name]).status.success());
    }
    eventually("all lines have run", || daemon.stderr().matches("run-ended").count() == names.len());
    daemon.stop();

    let log = daemon.stdout() + &daemon.stderr();
    let events: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).expect(line)).collect();
    let outcome = |name: &String| {
        let own = || events.iter().filter(|event| event["name"] == *name);
        let lines = own().filter(|event| event["stream"] == "stdout");
        Outcome {
            code: own().find_map(|event| event["exit_code"].as_i64()).unwrap(),
            stdout: lines.map(|event| event["text"].as_str().unwrap().to_owned()).collect(),
            files: files_in(&store.path(name)),
        }
    };
    names.iter().map(outcome).collect()
}
