//! A twemproxy in front of a Redis server. It hangs up on each command that it does not know.

use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::missing::missing;
use crate::redis::roundtrip;
use crate::{Redis, eventually, free_port};

/// A proxy on a free loopback port.
#[derive(Debug)]
pub struct Twemproxy {
    port: u16,
    child: Child,
    _dir: TempDir,
}

impl Twemproxy {
    /// Starts the proxy, and waits until it answers.
    pub fn to(server: &Redis) -> Self {
        let (dir, port) = (tempfile::tempdir().expect("a temporary folder can be made"), free_port());
        let (file, server) = (dir.path().join("pools.yml"), server.port());
        let pools = format!("a:\n  listen: 127.0.0.1:{port}\n  redis: true\n  servers:\n   - 127.0.0.1:{server}:1\n");
        std::fs::write(&file, pools).expect("the folder can be written");
        let child = Command::new("/usr/sbin/nutcracker")
            .args(["--stats-addr", "127.0.0.1", "--stats-port", &free_port().to_string(), "--conf-file"])
            .arg(file)
            .stderr(Stdio::null())
            .spawn()
            .unwrap_or_else(|error| missing("nutcracker", "nutcracker", error));
        let proxy = Self { port, child, _dir: dir };
        eventually("twemproxy answers", || roundtrip(port, &["PING"]).is_ok_and(|reply| reply.starts_with("+PONG")));
        proxy
    }

    /// `redis://127.0.0.1:port`.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }
}

impl Drop for Twemproxy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
