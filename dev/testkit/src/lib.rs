//! Starts the real servers that tests and benchmarks need: own folder, own port, own pid, ended by pid when dropped.

#![allow(clippy::disallowed_methods, reason = "tests live in real time")]

pub mod alerts;
pub mod bench;
mod cancel;
mod clock;
mod cluster;
mod etcd;
mod fake;
mod gateway;
mod kubernetes;
mod link;
mod postgres;
mod proxy;
mod redis;
mod root_only;
mod sentinel;
mod tls;
mod twemproxy;

pub use cancel::cancelled_after;
pub use clock::Clock;
pub use cluster::Cluster;
pub use etcd::Etcd;
pub use fake::Fake;
pub use gateway::Gateway;
pub use kubernetes::{Account, KubectlProxy, Kubernetes, Scheduler, kubernetes_bin};
pub use link::{Carried, Link};
pub use postgres::{PgBouncer, Postgres, Standby, postgres_bin, watch};
pub use proxy::Proxy;
pub use redis::{Full, Redis, redis_server};
pub use sentinel::{Sentinel, SentinelGroup};
pub use tls::{Certificates, TlsPostgres, TlsRedis};
pub use twemproxy::Twemproxy;

use std::hash::{BuildHasher, Hasher, RandomState};
use std::net::TcpListener;
use std::ops::Range;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// A loopback port that is free, and that this process is given only once: a server that is started again finds its port free.
/// It is below those from which systems choose ports for connections.
pub fn free_port() -> u16 {
    static FIRST: LazyLock<u64> = LazyLock::new(|| RandomState::new().build_hasher().finish());
    static GIVEN: AtomicU64 = AtomicU64::new(0);
    loop {
        let n = FIRST.wrapping_add(GIVEN.fetch_add(1, Relaxed)) % u64::from(PORTS.end - PORTS.start);
        let port = PORTS.start + n as u16;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}

const PORTS: Range<u16> = 10_000..32_768;

/// How long a test waits for something that must happen.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until `condition` is true.
///
/// # Panics
///
/// If it is not true within 30 seconds.
pub fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {what}");
        sleep(Duration::from_millis(5));
    }
}
