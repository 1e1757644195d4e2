//! PgBouncer in transaction mode in front of a Postgres server.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::program::{account, give};
use super::{Postgres, watch};
use crate::missing::missing;
use crate::{eventually, free_port};

/// A PgBouncer process, for one test. Each transaction may get another connection to the server.
#[derive(Debug)]
pub struct PgBouncer {
    dir: TempDir,
    port: u16,
    pooler: Child,
    watchman: Child,
}

impl PgBouncer {
    /// Starts it, and waits until it answers.
    pub fn start(server: &Postgres) -> Self {
        Self::start_with(server, "")
    }

    /// The same with further lines of settings, such as `pool_mode = session`.
    pub fn start_with(server: &Postgres, more: &str) -> Self {
        let dir =
            tempfile::Builder::new().prefix("tenure-pgbouncer-").tempdir().expect("a temporary folder can be made");
        let (port, path) = (free_port(), dir.path().join("pgbouncer.ini"));
        let (to, password) = (server.port(), server.password());
        let settings = format!(
            "[databases]\n* = host=127.0.0.1 port={to} user=postgres password={password}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {port}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\ndefault_pool_size = 4\n\
             ignore_startup_parameters = extra_float_digits\n{more}\n"
        );
        std::fs::write(&path, settings).expect("a file can be written");
        give(dir.path());
        give(&path);
        let program = Path::new("/usr/sbin/pgbouncer");
        let mut command = Command::new(if program.exists() { program } else { Path::new("pgbouncer") });
        let log = std::fs::File::create(dir.path().join("log")).expect("the log can be created");
        command.arg(&path).stderr(log);
        if let Some((uid, gid)) = account() {
            command.uid(uid).gid(gid);
        }
        let pooler = command.spawn().unwrap_or_else(|error| missing("pgbouncer", "pgbouncer", error));
        let watchman = watch(pooler.id(), dir.path());
        eventually("pgbouncer listens", || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok());
        Self { dir, port, pooler, watchman }
    }

    /// Adds lines of settings, which override earlier ones, and applies them without closing any connection.
    pub fn reload(&self, more: &str) {
        let reloads = || {
            let log = std::fs::read_to_string(self.dir().join("log")).expect("the log can be read");
            log.matches("got SIGHUP").count()
        };
        let reloads_before = reloads();

        let path = self.dir().join("pgbouncer.ini");
        let settings = std::fs::read_to_string(&path).expect("the settings can be read");
        std::fs::write(path, format!("{settings}{more}\n")).expect("a file can be written");
        kill_process(Pid::from_child(&self.pooler), Signal::HUP).expect("pgbouncer is running");
        // It has one thread, so it serves nobody between that line and the end of the reload.
        eventually("pgbouncer reloads", || reloads() > reloads_before);
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// `postgres://postgres@127.0.0.1:port/postgres`.
    pub fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres", self.port)
    }

    /// The folder with its log.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        // Otherwise it could later kill another process with the same pid.
        for process in [&mut self.watchman, &mut self.pooler] {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
