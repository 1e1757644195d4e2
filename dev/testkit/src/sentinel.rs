//! A master with two replicas, and three Sentinels that watch over them.
//!
//! ```text
//!   Sentinel  Sentinel  Sentinel
//!      └─────────┼─────────┘ watch, and agree on a failover
//!   node 0 ──▶ node 1, node 2       at first node 0 is the master
//! ```

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::missing::missing;
use crate::patience::{ONCE_BROKEN, Patience, WHILE_WHOLE};
use crate::redis::{in_memory, redis_server, roundtrip, roundtrip_within};
use crate::tls::Certificates;
use crate::{Link, Redis, TIMEOUT, eventually, free_port};

/// A replica gets the master's data at once, and not by way of the disk.
const DISKLESS: [&str; 2] = ["--repl-diskless-sync-delay", "0"];

/// The name of the master in the Sentinels.
const MASTER: &str = "mymaster";

/// A deployment of one's own, on free loopback ports.
#[derive(Debug)]
pub struct SentinelGroup {
    /// The servers with the data; the first is the master to begin with.
    pub nodes: Vec<Redis>,
    /// The Sentinels.
    pub sentinels: Vec<Sentinel>,
    /// The port of each node in the Sentinels.
    known_as: Vec<u16>,
    tls: Option<Certificates>,
    /// The link in front of the first node, if there is one.
    pub link: Option<Link>,
}

/// One Sentinel.
#[derive(Debug)]
pub struct Sentinel {
    _dir: TempDir,
    port: u16,
    tls_port: u16,
    child: Child,
    patience: Option<Patience>,
}

impl SentinelGroup {
    /// Starts everything, and waits until each knows of all.
    ///
    /// The Sentinels take a server for dead after ten seconds of silence. One second is enough once the test has paused or killed
    /// a member, or has called [`master_after`](Self::master_after).
    pub fn start() -> Self {
        Self::start_with_replicas(2)
    }

    /// The same with another number of replicas than two.
    pub fn start_with_replicas(count: usize) -> Self {
        Self::start_as(count, None, None)
    }

    /// The same, with a link before the first node: replicas and Sentinels know it by that alone.
    pub fn start_behind_link() -> Self {
        let master = Redis::start_member(&DISKLESS);
        let link = Link::to(master.port());
        Self::start_as(2, Some((master, link)), None)
    }

    /// The same, where everyone speaks TLS to everyone; for commands of a test's own there are ports without.
    pub fn start_with_tls() -> Self {
        Self::start_as(2, None, Some(Certificates::new()))
    }

    fn start_as(count: usize, behind: Option<(Redis, Link)>, tls: Option<Certificates>) -> Self {
        let start = |further: &[&str]| {
            let port = tls.as_ref().map(|_| free_port());
            let secure = tls.as_ref().zip(port).map(|(tls, port)| tls.options(port)).unwrap_or_default();
            let mut options: Vec<&str> = DISKLESS.iter().chain(further).copied().collect();
            options.extend(secure.iter().map(String::as_str));
            options.extend(tls.iter().flat_map(|_| ["--tls-replication", "yes"]));
            let node = Redis::start_member(&options);
            let known_as = port.unwrap_or(node.port());
            (node, known_as)
        };
        let (master, link) = match behind {
            Some((master, link)) => ((master, link.port()), Some(link)),
            None => (start(&[]), None),
        };
        let port = master.1.to_string();
        let replicas: Vec<_> = (0..count).map(|_| start(&["--replicaof", "127.0.0.1", &port])).collect();
        master.0.wait_for_replicas(count);
        let (nodes, known_as): (Vec<_>, Vec<_>) = [master].into_iter().chain(replicas).unzip();
        let sentinels = (0..3).map(|_| Sentinel::start(known_as[0], tls.as_ref())).collect();
        let mut group = Self { nodes, sentinels, known_as, tls, link };
        let patience = Patience::new(group.sentinels.iter().map(Sentinel::port).collect(), shorten_limit);
        group.nodes.iter_mut().for_each(|node| node.patience = Some(patience.clone()));
        group.sentinels.iter_mut().for_each(|sentinel| sentinel.patience = Some(patience.clone()));
        for sentinel in &group.sentinels {
            eventually("the Sentinels know each other and the replicas", || {
                let known = sentinel.command(&["SENTINEL", "MASTER", MASTER]);
                let replicas = sentinel.command(&["SENTINEL", "REPLICAS", MASTER]);
                field(&known, "num-other-sentinels") == Some("2")
                    && field(&known, "num-slaves") == Some(&count.to_string())
                    && replicas.matches("master-link-status\r\n$2\r\nok").count() == count
            });
        }
        group
    }

    /// `redis-sentinel://127.0.0.1:port,…/mymaster`; with TLS `rediss-sentinel://…?ca=path`.
    pub fn url(&self) -> String {
        let hosts = |port: fn(&Sentinel) -> u16| {
            let hosts: Vec<_> = self.sentinels.iter().map(|one| format!("127.0.0.1:{}", port(one))).collect();
            hosts.join(",")
        };
        match &self.tls {
            None => format!("redis-sentinel://{}/{MASTER}", hosts(|one| one.port)),
            Some(tls) => format!("rediss-sentinel://{}/{MASTER}?ca={}", hosts(|one| one.tls_port), tls.ca().display()),
        }
    }

    /// Which of the nodes a majority of the Sentinels has as the master.
    ///
    /// # Panics
    ///
    /// When there is none within a minute.
    pub fn master(&self) -> usize {
        let mut found = None;
        eventually("a majority of the Sentinels agrees", || {
            let told = self.sentinels.iter().filter_map(Sentinel::master_port);
            let told: Vec<_> = told.collect();
            let votes = |port: u16| told.iter().filter(|other| **other == port).count();
            found = (0..self.nodes.len()).find(|n| votes(self.known_as[*n]) > self.sentinels.len() / 2);
            found.is_some()
        });
        found.expect("it was found")
    }

    /// Waits until the Sentinels have another node than that as the master, and which it is.
    pub fn master_after(&self, old: usize) -> usize {
        self.sentinels.iter().flat_map(|sentinel| &sentinel.patience).for_each(Patience::end);
        eventually("another node is the master", || self.master() != old);
        self.master()
    }

    /// Asks the Sentinels to make another node the master, as an administrator would. They may give it up half-way, so ask
    /// until it is so.
    pub fn fail_over(&self) {
        self.sentinels[0].command(&["SENTINEL", "FAILOVER", MASTER]);
    }
}

impl Sentinel {
    fn start(master: u16, tls: Option<&Certificates>) -> Self {
        let dir = tempfile::Builder::new().prefix("tenure-sentinel-").tempdir_in(in_memory());
        let dir = dir.expect("a temporary folder can be made");
        for _ in 0..5 {
            let (port, tls_port) = (free_port(), free_port());
            let mut settings = tls.map(|tls| tls.settings(tls_port)).unwrap_or_default();
            settings.extend(tls.map(|_| ("tls-replication", "yes".to_owned())));
            if let Some(child) = launch(&dir, port, master, &settings) {
                let sentinel = Self { _dir: dir, port, tls_port, child, patience: None };
                // So that a test takes seconds, not minutes.
                sentinel.command(&[
                    "SENTINEL",
                    "DEBUG",
                    "publish-period",
                    "200",
                    "info-period",
                    "300",
                    "ask-period",
                    "200",
                ]);
                // After a stall of two seconds, a Sentinel begins no failover for this time. The default is 30 seconds.
                sentinel.command(&["SENTINEL", "DEBUG", "tilt-period", "1000"]);
                return sentinel;
            }
        }
        let log = std::fs::read_to_string(dir.path().join("log")).unwrap_or_default();
        panic!("a Sentinel did not start; its log says:\n{log}");
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// One command over a connection of its own; the reply as it came, in RESP2.
    pub fn command(&self, args: &[&str]) -> String {
        roundtrip_within(TIMEOUT, self.port, args)
            .unwrap_or_else(|error| panic!("{args:?} on port {}: {error}", self.port))
    }

    /// The port of the master; `None` if this Sentinel does not answer.
    fn master_port(&self) -> Option<u16> {
        let reply = roundtrip(self.port, &["SENTINEL", "GET-MASTER-ADDR-BY-NAME", MASTER]).ok()?;
        reply.lines().nth(4)?.parse().ok()
    }

    /// Stops the process from running (SIGSTOP); it keeps its connections.
    pub fn pause(&self) {
        self.patience.iter().for_each(Patience::end);
        self.signal(Signal::STOP);
    }

    /// Lets it go on (SIGCONT).
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Kills it (SIGKILL), and waits until it is gone.
    pub fn kill(&mut self) {
        self.patience.iter().for_each(Patience::end);
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.child.id() as i32).expect("a child has a pid");
        kill_process(pid, signal).expect("the Sentinel can be signalled");
    }
}

impl Drop for Sentinel {
    fn drop(&mut self) {
        self.patience = None;
        self.kill();
    }
}

fn shorten_limit(port: u16) {
    let known = roundtrip(port, &["SENTINEL", "MASTER", MASTER]).unwrap_or_default();
    if field(&known, "down-after-milliseconds") == Some(WHILE_WHOLE) {
        let _ = roundtrip(port, &["SENTINEL", "SET", MASTER, "down-after-milliseconds", ONCE_BROKEN]);
    }
}

fn launch(dir: &TempDir, port: u16, master: u16, settings: &[(&str, String)]) -> Option<Child> {
    let path = dir.path().join("sentinel.conf");
    let settings: String = settings.iter().map(|(name, value)| format!("{name} {value}\n")).collect();
    let text = format!(
        "{settings}port {port}\nbind 127.0.0.1\ndir {}\nsentinel monitor {MASTER} 127.0.0.1 {master} 2\n\
         sentinel down-after-milliseconds {MASTER} {WHILE_WHOLE}\nsentinel failover-timeout {MASTER} 5000\n\
         sentinel parallel-syncs {MASTER} 2\n",
        dir.path().display()
    );
    std::fs::write(&path, text).expect("a temporary file can be written");
    let log = std::fs::File::create(dir.path().join("log")).expect("the log can be created");
    let mut child = Command::new(redis_server())
        .arg(&path)
        .arg("--sentinel")
        .stdin(Stdio::null())
        .stdout(log.try_clone().expect("a file handle can be cloned"))
        .stderr(log)
        .spawn()
        .unwrap_or_else(|error| missing(redis_server().display(), "redis-server", error));
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        if child.try_wait().ok().flatten().is_some() {
            return None;
        }
        if roundtrip(port, &["PING"]).is_ok_and(|reply| reply.starts_with("+PONG")) {
            return Some(child);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let _ = child.kill();
    let _ = child.wait();
    None
}

/// A field of a Sentinel's reply.
fn field<'a>(reply: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = reply.lines();
    lines.by_ref().find(|line| *line == name)?;
    lines.nth(1)
}
