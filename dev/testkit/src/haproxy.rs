//! A haproxy in front of etcd, which sends a transaction again if its reply is lost.
//!
//! ```text
//!   client ──▶ haproxy ── transactions ──▶ a link ──▶ etcd
//!                 └────── all other calls ──────────▶ etcd
//! ```

use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::missing::missing;
use crate::{Etcd, Link, eventually, free_port};

/// A proxy on a free loopback port.
#[derive(Debug)]
pub struct Haproxy {
    port: u16,
    transactions: Link,
    child: Child,
    _dir: TempDir,
}

impl Haproxy {
    /// Starts the proxy, and waits until it listens.
    pub fn to(server: &Etcd) -> Self {
        let dir = tempfile::tempdir().expect("a temporary folder can be made");
        let file = dir.path().join("haproxy.cfg");
        let port = free_port();
        let transactions = Link::to(server.port());
        std::fs::write(&file, settings(port, transactions.port(), server.port())).expect("the folder can be written");
        let child = Command::new("/usr/sbin/haproxy")
            .args(["-db", "-f"])
            .arg(file)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap_or_else(|error| missing("haproxy", "haproxy", error));
        let proxy = Self { port, transactions, child, _dir: dir };
        eventually("haproxy listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        proxy
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The link that carries the transactions. If it [loses](Link::lose) a reply, etcd gets that transaction twice.
    pub fn transactions(&self) -> &Link {
        &self.transactions
    }
}

impl Drop for Haproxy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Before haproxy repeats a request at the same server, it waits for as long as its `timeout connect`. So that time is short, and
/// the link is named twice.
fn settings(port: u16, link: u16, etcd: u16) -> String {
    format!(
        "global
           maxconn 200
           nbthread 1
         defaults
           mode http
           timeout connect 1m
           timeout client 1h
           timeout server 1h
         frontend etcd
           bind 127.0.0.1:{port} proto h2
           use_backend repeating if {{ path_end /Txn }}
           default_backend direct
         backend repeating
           timeout connect 100ms
           option http-buffer-request
           option redispatch 1
           retry-on all-retryable-errors
           server first 127.0.0.1:{link} proto h2
           server second 127.0.0.1:{link} proto h2
         backend direct
           server etcd 127.0.0.1:{etcd} proto h2
"
    )
}
