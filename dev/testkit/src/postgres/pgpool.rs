//! Pgpool-II in front of a primary and its standby.

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use super::Postgres;
use super::program::{account, give};
use crate::missing::missing;
use crate::{eventually, free_port};

const PROGRAM: &str = "/usr/sbin/pgpool";

/// A Pgpool-II for one test. It sends every read that it may balance to the standby.
#[derive(Debug)]
pub struct Pgpool {
    _dir: TempDir,
    url: String,
    /// Stops Pgpool-II when its stdin closes.
    shell: Child,
}

impl Pgpool {
    /// Starts it with further lines of settings, and waits until it listens.
    pub fn start(primary: &Postgres, standby: &Postgres, more: &str) -> Self {
        if let Err(error) = std::fs::metadata(PROGRAM) {
            missing("pgpool", "pgpool2", error);
        }
        let dir = tempfile::Builder::new().prefix("tenure-pgpool-").tempdir().expect("a temporary folder can be made");
        give(dir.path());
        let folder = dir.path().display();
        let port = free_port();

        let mut settings = format!(
            "backend_clustering_mode = 'streaming_replication'\nlisten_addresses = '127.0.0.1'\nport = {port}\n\
             pcp_listen_addresses = ''\npid_file_name = '{folder}/pid'\npool_passwd = ''\nnum_init_children = 16\n\
             sr_check_user = 'postgres'\nsr_check_password = '{}'\n{more}\n",
            primary.password()
        );
        for (n, server) in [primary, standby].into_iter().enumerate() {
            let to = server.port();
            settings +=
                &format!("backend_hostname{n} = '127.0.0.1'\nbackend_port{n} = {to}\nbackend_weight{n} = {n}\n");
        }
        // Each version ignores the names that it does not know.
        for name in ["socket_dir", "unix_socket_directories", "work_dir", "pcp_socket_dir", "logdir"] {
            settings += &format!("{name} = '{folder}'\n");
        }
        let path = dir.path().join("pgpool.conf");
        std::fs::write(&path, settings).expect("a file can be written");
        give(&path);

        let script = format!("{PROGRAM} -n -f pgpool.conf -F /dev/null > log 2>&1 & read -r _; kill -QUIT $!; wait");
        let mut command = Command::new("sh");
        command.args(["-c", &script]).current_dir(&dir).stdin(Stdio::piped()).process_group(0);
        if let Some((uid, gid)) = account() {
            command.uid(uid).gid(gid);
        }
        let shell = command.spawn().expect("sh can be started");
        let log = dir.path().join("log");
        eventually("pgpool starts", || {
            std::fs::read_to_string(&log).is_ok_and(|log| log.contains("successfully started"))
        });
        Self { _dir: dir, url: primary.url_through(port), shell }
    }

    /// The primary's URL with the port of Pgpool-II.
    pub fn url(&self) -> &str {
        &self.url
    }
}

impl Drop for Pgpool {
    fn drop(&mut self) {
        // Waiting closes the shell's stdin.
        let _ = self.shell.wait();
    }
}
