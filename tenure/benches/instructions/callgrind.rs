//! Runs programs under valgrind's callgrind, and reads their instruction counts.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

/// A process under callgrind, which is killed when this is dropped.
pub(crate) struct Counted {
    pub(crate) process: Child,
    folder: TempDir,
    dumps: usize,
}

impl Counted {
    pub(crate) fn start(program: impl AsRef<OsStr>, configure: impl FnOnce(&mut Command) -> &mut Command) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder can be made");
        let mut command = Command::new("valgrind");
        command.args(["-q", "--tool=callgrind", "--callgrind-out-file=counts"]).arg(program).current_dir(&folder);
        let process = configure(&mut command)
            .spawn()
            .unwrap_or_else(|error| panic!("valgrind cannot be started: {error}; `cargo xtask bench` installs it"));
        Self { process, folder, dumps: 0 }
    }

    /// Starts Redis on the Unix socket `socket` in its [folder](Self::folder), and also on `port` unless that is 0.
    pub(crate) async fn redis(port: u16) -> Self {
        let mut redis = Self::start(testkit::redis_server(), |command| {
            command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--unixsocket", "socket"]);
            command.args(["--save", "", "--hz", "1"]).stdout(Stdio::null())
        });
        while !redis.folder().join("socket").exists() {
            let is_running = matches!(redis.process.try_wait(), Ok(None));
            assert!(is_running, "Redis has ended under valgrind; see its output above");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        redis
    }

    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    pub(crate) fn reset(&self) {
        self.control("--zero");
    }

    /// Returns the number of instructions since the last reset.
    pub(crate) fn instructions(&mut self) -> f64 {
        self.control("--dump");
        self.dumps += 1;
        let dump = std::fs::read_to_string(self.folder().join(format!("counts.{}", self.dumps)));
        let dump = dump.expect("valgrind has written its counts");
        let total = dump.lines().find_map(|line| line.strip_prefix("summary: ")?.parse().ok());
        total.expect("the counts have a sum")
    }

    fn control(&self, order: &str) {
        let output = Command::new("callgrind_control").arg(order).arg(self.process.id().to_string()).output();
        assert!(output.is_ok_and(|output| output.status.success()), "callgrind_control of valgrind has failed");
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
