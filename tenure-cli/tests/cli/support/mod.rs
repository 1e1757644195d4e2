//! Helpers: a store, the command on it, and processes that end with their test.
//!
//! A test checks order and causes, and not how soon something happens. It sets the wait that must not happen to an hour.

#![allow(dead_code, reason = "each test file uses its part of it")]

pub(crate) mod pty;

use std::io::{Read, Write, stderr};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

use jiff::Timestamp;
use rustix::io::ioctl_fionbio;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde_json::Value;
use tempfile::TempDir;
pub(crate) use testkit::eventually;

/// A process that has not ended after this time hangs.
const HANGS_AFTER: Duration = Duration::from_secs(300);

/// A part of a script that waits until `tenure` supervises it.
pub(crate) const UNTIL_SUPERVISED: &str =
    r#"trap 'supervised=1' WINCH; kill -WINCH $PPID; until [ "$supervised" ]; do sleep 0.01; done"#;

/// Sets up a situation that must arise within a time limit, such as a ttl. `set_up` gets that limit in seconds. If it sees that the
/// machine was too slow, it returns `None` and gets a longer limit. The test's assertions come after this call, and are made once.
pub(crate) fn arrange<T>(situation: &str, set_up: impl FnMut(u64) -> Option<T>) -> T {
    [1, 4, 16].into_iter().find_map(set_up).unwrap_or_else(|| panic!("this situation did not arise: {situation}"))
}

/// A store for one test.
pub(crate) struct Store {
    pub(crate) dir: TempDir,
    pub(crate) redis: Option<testkit::Redis>,
    pub(crate) postgres: Option<testkit::Postgres>,
    /// Servers that keep their data through a restart.
    nodes: Vec<testkit::Redis>,
    pub(crate) url: String,
}

impl Store {
    /// In a file.
    pub(crate) fn sqlite() -> Self {
        let dir = tempfile::tempdir().expect("a temporary folder can be made");
        let url = format!("sqlite:{}", dir.path().join("locks.db").display());
        Self { dir, redis: None, postgres: None, nodes: Vec::new(), url }
    }

    /// In a Redis server of its own.
    pub(crate) fn redis() -> Self {
        let redis = testkit::Redis::start();
        let url = redis.url();
        Self {
            dir: tempfile::tempdir().expect("a temporary folder can be made"),
            redis: Some(redis),
            postgres: None,
            nodes: Vec::new(),
            url,
        }
    }

    /// In a Postgres server of its own, with the table for locks.
    pub(crate) fn postgres() -> Self {
        let postgres = testkit::Postgres::start_with(&["fsync=off", "max_connections=300"]);
        let store = Self { postgres: Some(postgres), ..Self::at(String::new()) };
        let store = Self { url: store.postgres.as_ref().map(testkit::Postgres::url).unwrap_or_default(), ..store };
        assert_eq!(store.code(&["migrate"]), 0);
        store
    }

    /// In a Redis server that keeps its data through a restart.
    pub(crate) fn durable_redis() -> Self {
        let redis = testkit::Redis::start_durable();
        let url = redis.url();
        Self { nodes: vec![redis], ..Self::at(url) }
    }

    /// In three such servers, which have a vote from the start.
    pub(crate) fn quorum() -> Self {
        let nodes: Vec<_> = (0..3).map(|_| testkit::Redis::start_durable()).collect();
        let hosts: Vec<String> = nodes.iter().map(|node| format!("127.0.0.1:{}", node.port())).collect();
        let store =
            Self { nodes, ..Self::at(format!("redlock://{}?longest_ttl=60m&node_timeout=2s", hosts.join(","))) };
        assert_eq!(store.code(&["quorum", "init"]), 0);
        store
    }

    /// Kills the servers that keep their data.
    pub(crate) fn kill(&mut self) {
        self.nodes.iter_mut().for_each(testkit::Redis::kill);
        self.postgres.iter_mut().for_each(testkit::Postgres::kill);
    }

    /// Starts them again.
    pub(crate) fn restart(&mut self) {
        self.nodes.iter_mut().for_each(testkit::Redis::restart);
        self.postgres.iter_mut().for_each(testkit::Postgres::restart);
    }

    /// The store at that URL.
    pub(crate) fn at(url: String) -> Self {
        Self {
            dir: tempfile::tempdir().expect("a temporary folder can be made"),
            redis: None,
            postgres: None,
            nodes: Vec::new(),
            url,
        }
    }

    /// A file in the test's folder.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// `tenure` with those arguments, on this store.
    pub(crate) fn tenure(&self, args: &[&str]) -> Command {
        tenure(&self.url, args)
    }

    /// The same in the test's folder, with arguments that are separated by spaces.
    pub(crate) fn line(&self, line: &str) -> Command {
        let mut command = self.tenure(&line.trim_end().split(' ').collect::<Vec<_>>());
        command.current_dir(self.dir.path()).env("PWD", self.dir.path());
        command
    }

    /// Runs a script in the test's folder. It finds `tenure` and this store.
    pub(crate) fn shell(&self, script: &str) -> Output {
        let folder = Path::new(env!("CARGO_BIN_EXE_tenure")).parent().expect("it is in a folder");
        let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap_or_default());
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).env("PATH", path).env("TENURE_STORE", &self.url).current_dir(self.dir.path());
        without_pipeline(&mut shell);
        shell.output().expect("sh starts")
    }

    /// Writes a program into the test's folder. A shell does it: a file that this process has open for writing may be inherited by
    /// another test's child, and cannot be run then.
    pub(crate) fn script(&self, name: &str, text: &str) {
        let output = self.shell(&format!("cat > {name} <<'END'\n#!/bin/sh\n{text}\nEND\nchmod +x {name}"));
        assert!(output.status.success(), "{output:?}");
    }

    /// Moves the link `current` to a new folder in `releases`, whose program `work` prints the folder's name and its arguments.
    pub(crate) fn deploy(&self, release: &str) {
        std::fs::create_dir_all(self.path("releases").join(release)).expect("a folder can be made");
        self.script(&format!("releases/{release}/work"), &format!("echo {release} \"$@\""));
        std::os::unix::fs::symlink(format!("releases/{release}"), self.path("next")).expect("a link can be made");
        std::fs::rename(self.path("next"), self.path("current")).expect("a link can be moved");
    }

    /// Like [`line`](Self::line), as a shell starts it after `cd current`.
    pub(crate) fn line_in_current(&self, line: &str) -> Command {
        let mut command = self.line(line);
        command.current_dir(self.path("current")).env("PWD", self.path("current"));
        command
    }

    /// The output and the exit code.
    pub(crate) fn output(&self, args: &[&str]) -> Output {
        Running::start(self.tenure(args).stdout(Stdio::piped()).stderr(Stdio::piped())).output()
    }

    /// The exit code it ends with.
    pub(crate) fn code(&self, args: &[&str]) -> i32 {
        code(self.output(args).status)
    }

    /// Starts it, and lets it run. It hears signals as from a terminal, though whoever runs the tests may ignore some, as a
    /// shell does for what it runs in the background, and nohup.
    pub(crate) fn start(&self, args: &[&str]) -> Running {
        let mut command = through(&["env", "--default-signal"], &self.tenure(args));
        Running::start(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()))
    }

    /// Starts a command that holds a lock, and waits until it does.
    pub(crate) fn hold(&self, args: &[&str]) -> Running {
        let marker = self.path(&format!("holding-{}", args.join("-").replace('/', "_")));
        let script = format!("touch '{}'; exec sleep 3600", marker.display());
        let running = self.start(&[&["run"], args, &["--", "sh", "-c", &script]].concat());
        wait_for_file(&marker);
        running
    }

    /// Asserts that a lock stays held, and returns a waiter that exits with 0 once it has been released.
    ///
    /// A waiter names the holder when it has waited for a second and the store has answered, however long that takes.
    /// A short `--wait` would prove no more, and exits with 69 on a machine that is too busy to answer within it.
    pub(crate) fn wait_behind_holder(&self, name: &str) -> Running {
        let mut waiter = self.start(&["run", "-v", "--wait=1h", name, "--", "true"]);
        waiter.wait_for_message(", held ");
        waiter
    }

    /// What `show --json` says of a lock.
    pub(crate) fn show(&self, name: &str) -> Value {
        let output = self.output(&["show", name, "--json"]);
        serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
    }

    /// When the first hold of that lock expires.
    pub(crate) fn expiry(&self, name: &str) -> Timestamp {
        self.show(name)["holders"][0]["until"].as_str().expect("the lock is held").parse().expect("it is a time")
    }

    pub(crate) fn wait_for_renewal(&self, name: &str) {
        // A renewal moves the expiry by far more than any rounding does.
        let before = self.expiry(name) + Duration::from_millis(100);
        eventually("the hold is renewed", || {
            std::thread::sleep(Duration::from_millis(100));
            self.expiry(name) > before
        });
    }

    /// How many hold that lock, and how many wait for it.
    pub(crate) fn counts(&self, name: &str) -> (usize, usize) {
        let info = self.show(name);
        let count = |field: &str| info[field].as_array().map_or(0, Vec::len);
        (count("holders"), count("waiters"))
    }
}

/// `tenure` with those arguments, on the store at that URL.
pub(crate) fn tenure(url: &str, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(args).env("TENURE_STORE", url).env_remove("NO_COLOR").stdin(Stdio::null());
    without_pipeline(&mut command);
    command
}

/// The tests may themselves run in a pipeline, which tenure would notice.
fn without_pipeline(command: &mut Command) {
    for name in ["GITHUB_ACTIONS", "GITLAB_CI", "JENKINS_URL", "TENURE_TICKET"] {
        command.env_remove(name);
    }
}

/// The same command, started by another program such as `env`.
pub(crate) fn through(program: &[&str], command: &Command) -> Command {
    let mut outer = Command::new(program[0]);
    outer.args(&program[1..]).arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => outer.env(name, value),
            None => outer.env_remove(name),
        };
    }
    outer
}

/// The exit code of a process as a shell shows it.
pub(crate) fn code(status: ExitStatus) -> i32 {
    status.code().or_else(|| Some(128 + status.signal()?)).expect("it has ended")
}

/// A process that is killed when this value is dropped.
pub(crate) struct Running {
    child: Option<Child>,
    /// The part of its stderr that was read already.
    said: Vec<u8>,
}

impl Running {
    pub(crate) fn start(command: &mut Command) -> Self {
        let child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
        Self { child: Some(child), said: Vec::new() }
    }

    pub(crate) fn child(&mut self) -> &mut Child {
        self.child.as_mut().expect("it runs")
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_child(self.child.as_ref().expect("it runs"))
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("it can be signalled");
    }

    /// Writes to its stdin, and closes that.
    pub(crate) fn feed(&mut self, input: &[u8]) {
        self.child().stdin.take().expect("its stdin is piped").write_all(input).expect("it reads");
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        self.child().try_wait().expect("it can be waited for").is_some()
    }

    /// Waits until `condition` is true; `None` if the process has ended by then.
    pub(crate) fn runs_until(&mut self, what: &str, mut condition: impl FnMut() -> bool) -> Option<()> {
        eventually(what, || condition() || self.has_ended());
        (!self.has_ended()).then_some(())
    }

    /// Waits until its stderr has that text. The text stays a part of its [`output`](Self::output).
    pub(crate) fn wait_for_message(&mut self, message: &str) {
        let pipe = self.child.as_mut().and_then(|child| child.stderr.as_mut()).expect("its stderr is piped");
        ioctl_fionbio(&*pipe, true).expect("it is a pipe");
        eventually(message, || {
            let is_open = pipe.read_to_end(&mut self.said).is_err();
            let said = text(&self.said);
            assert!(is_open || said.contains(message), "it has ended without {message:?}: {said}");
            said.contains(message)
        });
        ioctl_fionbio(&*pipe, false).expect("it is a pipe");
    }

    /// Waits until it ends.
    pub(crate) fn output(mut self) -> Output {
        // The id of a process that has ended may belong to another one.
        let pid = (!self.has_ended()).then(|| self.pid());
        let (child, (sender, ended)) = (self.child.take().expect("it runs"), channel());
        std::thread::spawn(move || sender.send(child.wait_with_output()));
        let Ok(output) = ended.recv_timeout(HANGS_AFTER) else {
            let _ = pid.map(|pid| kill_process(pid, Signal::KILL));
            panic!("the process or one of its children has not ended within {HANGS_AFTER:?}");
        };
        let output = output.expect("it can be waited for");
        Output { stderr: [&self.said[..], &output.stderr].concat(), ..output }
    }

    /// Waits until it ends, with a code.
    pub(crate) fn code(self) -> i32 {
        code(self.output().status)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

pub(crate) fn wait_for_file(path: &Path) {
    eventually(&format!("{} exists", path.display()), || path.exists());
}

/// Waits until a file has a line, and reads that as a number.
pub(crate) fn number_in(path: &Path) -> i64 {
    let read = || std::fs::read_to_string(path).ok().filter(|text| text.ends_with('\n'));
    eventually(&format!("{} has a line", path.display()), || read().is_some());
    read().expect("it has a line").trim().parse().expect("it is a number")
}

/// Whether a process runs. A zombie does not.
pub(crate) fn is_alive(pid: i64) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
    let process = Pid::from_raw(i32::try_from(pid).expect("a pid")).expect("a pid");
    test_kill_process(process).is_ok() && state.is_some_and(|state| state != 'Z')
}

/// Runs a script that mounts things, beside an empty folder `disk`. Where the system does not let it, says that
/// the test was left out.
pub(crate) fn with_mounts(script: &str, check: impl FnOnce(Output)) {
    let store = Store::sqlite();
    std::fs::create_dir(store.path("disk")).unwrap();
    // As root, and as another user in a namespace where it is root.
    let allowed = ["--mount", "--mount --map-root-user"].into_iter().find(|flags| {
        let probe = Command::new("unshare")
            .args(flags.split(' '))
            .args(["mount", "-t", "tmpfs", "none"])
            .arg(store.dir.path())
            .output();
        probe.is_ok_and(|output| output.status.success())
    });
    let Some(flags) = allowed else {
        // The output of a successful test is not shown, so this goes to the terminal.
        let _ = writeln!(stderr(), "NOT TESTED, for nothing may be mounted here: {script}");
        return;
    };
    let tenure = store.tenure(&[]);
    let mut command = Command::new("env");
    command
        .args(["--default-signal", "unshare"])
        .args(flags.split(' '))
        .args(["sh", "-c", script])
        .current_dir(store.dir.path());
    command.env("TENURE", tenure.get_program()).env("TENURE_STORE", "sqlite:locks.db").stdin(Stdio::null());
    check(command.output().unwrap());
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
