//! The servers of one store, and the processor time that they use.

use std::any::Any;
use std::fs;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tenure::Client;
use tenure::store::{Postgres, Quorum};
use testkit::Link;
use tokio::time::sleep;

pub(crate) const STORES: [&str; 6] = ["redis", "redlock", "ring", "postgres", "etcd", "sqlite"];

pub(crate) struct Servers {
    pub(crate) store: &'static str,
    pub(crate) url: String,
    /// If there is one server.
    pub(crate) port: Option<u16>,
    _running: Box<dyn Any>,
}

impl Servers {
    pub(crate) async fn start(store: &'static str) -> Self {
        let (url, port, _running): (_, _, Box<dyn Any>) = match store {
            "redis" => {
                let server = testkit::Redis::start();
                (server.url(), Some(server.port()), Box::new(server))
            }
            "redlock" | "ring" => {
                let servers = [(); 3].map(|()| testkit::Redis::start());
                let hosts = servers.each_ref().map(|server| format!("127.0.0.1:{}", server.port()));
                let url = format!("{store}://{}", hosts.join(","));
                Quorum::connect(&url).await.expect("they are up").init().await.expect("they are new");
                (url, None, Box::new(servers))
            }
            "postgres" => {
                let server = testkit::Postgres::start_with(&["max_connections=600"]);
                Postgres::migrate(&server.url()).await.expect("it is up");
                (server.url(), Some(server.port()), Box::new(server))
            }
            "etcd" => {
                let server = testkit::Etcd::start();
                (server.url(), Some(server.port()), Box::new(server))
            }
            _ => {
                let folder = tempfile::tempdir().expect("there is room");
                (format!("sqlite:{}/locks.db", folder.path().display()), None, Box::new(folder))
            }
        };
        Self { store, url, port, _running }
    }

    /// The numbers of waiting clients. The other stores have a process, a stream or a thread for each client.
    pub(crate) fn crowds(&self) -> &'static [usize] {
        if matches!(self.store, "redis" | "redlock" | "ring") { &[10, 100, 1_000] } else { &[10, 100] }
    }

    pub(crate) async fn client(&self) -> Client {
        tenure::open(&self.url).await.expect("it is up")
    }

    pub(crate) async fn clients(&self, n: usize) -> Vec<Client> {
        let mut clients = Vec::new();
        for _ in 0..n {
            clients.push(self.client().await);
        }
        clients
    }

    pub(crate) async fn far_client(&self, round_trip: Duration) -> Option<(Link, Client)> {
        let link = Link::to(self.port?);
        link.delay(round_trip / 2);
        let url = self.url.replace(&format!(":{}", self.port?), &format!(":{}", link.port()));
        Some((link, tenure::open(&url).await.expect("it is up")))
    }

    /// The servers' processor time for each step that `done` counts, in microseconds, after a warm-up.
    pub(crate) async fn cost_of_each(&self, done: &AtomicU64) -> f64 {
        sleep(Duration::from_secs(2)).await;
        let (cpu, count) = (self.cpu_micros(), done.load(Relaxed));
        sleep(Duration::from_secs(3)).await;
        (self.cpu_micros() - cpu) / (done.load(Relaxed) - count).max(1) as f64
    }

    /// SQLite has no server, so its clients count.
    fn cpu_micros(&self) -> f64 {
        cpu_of("self", self.store == "sqlite")
    }
}

/// The processor time of a process's descendants, and its own if it `counts`.
fn cpu_of(pid: &str, counts: bool) -> f64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let of_thread = |thread: fs::DirEntry| {
        let read = |file: &str| fs::read_to_string(thread.path().join(file)).unwrap_or_default();
        let nanos: Option<f64> = read("schedstat").split(' ').next().and_then(|nanos| nanos.parse().ok());
        let children: f64 = read("children").split_whitespace().map(|child| cpu_of(child, true)).sum();
        children + nanos.filter(|_| counts).unwrap_or(0.0) / 1e3
    };
    threads.map(of_thread).sum()
}

pub(crate) fn allow_many_connections() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("a process may use its hard limit");
}
