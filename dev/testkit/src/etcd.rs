//! One or several members of an etcd cluster.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Output, Stdio};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tempfile::TempDir;

use crate::missing::missing;
use crate::redis::in_memory;
use crate::{Certificates, eventually, free_port, watch};

/// A member of an etcd cluster of one's own, on free loopback ports, with its files in a folder that goes with it.
#[derive(Debug)]
pub struct Etcd {
    dir: TempDir,
    port: u16,
    options: Vec<String>,
    server: Child,
    watchman: Child,
}

impl Etcd {
    /// Starts a cluster of one member, and waits until it answers.
    pub fn start() -> Self {
        Self::start_cluster(1).pop().expect("one was started")
    }

    /// Starts a cluster, and waits until all its members answer.
    pub fn start_cluster(members: usize) -> Vec<Self> {
        Self::start_with(members, |_| Vec::new())
    }

    /// Starts one member with a second port, which it returns. That port speaks TLS, and wants a client certificate.
    pub fn start_tls(certificates: &Certificates) -> (Self, u16) {
        let port = free_port();
        let options = |plain: &str| {
            vec![
                format!("--listen-client-urls={plain},https://127.0.0.1:{port}"),
                format!("--cert-file={}", certificates.path("server.pem")),
                format!("--key-file={}", certificates.path("server.key")),
                format!("--trusted-ca-file={}", certificates.path("ca.pem")),
                "--client-cert-auth".to_owned(),
            ]
        };
        (Self::start_with(1, options).pop().expect("one was started"), port)
    }

    /// Starts two separate clusters of one member, which have the same ids, as on two machines with the default settings.
    pub fn start_twins() -> [Self; 2] {
        // etcd computes its ids from the peer URL that it advertises. A member that is alone never connects to it.
        let peer = format!("http://127.0.0.1:{}", free_port());
        let options = |_: &str| {
            vec![format!("--initial-advertise-peer-urls={peer}"), format!("--initial-cluster=member-0={peer}")]
        };
        [(); 2].map(|()| Self::start_with(1, options).pop().expect("one was started"))
    }

    /// Starts one member with a quota of a megabyte, for [`fill`](Self::fill).
    pub fn start_small() -> Self {
        Self::start_with(1, |_| vec!["--quota-backend-bytes=1000000".to_owned()]).pop().expect("one was started")
    }

    /// Writes until it raises the alarm NOSPACE.
    pub fn fill(&self) {
        let value = "x".repeat(100_000);
        eventually("etcd is full", || !self.run_etcdctl(&["put", "filler", &value]).status.success());
        assert!(self.etcdctl(&["alarm", "list"]).contains("NOSPACE"));
    }

    /// Removes what [`fill`](Self::fill) wrote, and ends the alarm.
    pub fn make_room(&self) {
        self.etcdctl(&["del", "filler"]);
        self.etcdctl(&["compact", "--physical", &self.revision().to_string()]);
        self.etcdctl(&["defrag"]);
        self.etcdctl(&["alarm", "disarm"]);
    }

    /// The revision, which rises with each change of a key.
    pub fn revision(&self) -> u64 {
        let fields = self.etcdctl(&["get", "any", "--write-out=fields"]);
        let revision = fields.lines().find_map(|line| line.strip_prefix("\"Revision\" : ")?.parse().ok());
        revision.expect("each reply has a revision")
    }

    /// Turns logins on. The users `app` and `reader` have their names as passwords, and the documented rights for `tenure/`.
    pub fn add_users(&self) {
        for (user, right) in [("app", "readwrite"), ("reader", "read")] {
            self.etcdctl(&["user", "add", &format!("{user}:{user}")]);
            self.etcdctl(&["role", "add", user]);
            self.etcdctl(&["role", "grant-permission", user, "--prefix=true", right, "tenure/"]);
            self.etcdctl(&["user", "grant-role", user, user]);
        }
        self.etcdctl(&["user", "add", "root:root"]);
        self.etcdctl(&["user", "grant-role", "root", "root"]);
        self.etcdctl(&["auth", "enable"]);
    }

    /// `more` gives further options, for the URL of a member.
    fn start_with(members: usize, more: impl Fn(&str) -> Vec<String>) -> Vec<Self> {
        let peers: Vec<String> = (0..members).map(|_| format!("http://127.0.0.1:{}", free_port())).collect();
        let named: Vec<String> = peers.iter().enumerate().map(|(n, peer)| format!("member-{n}={peer}")).collect();
        let start = |(n, peer): (usize, &String)| Self::start_member(n, peer, &named.join(","), &more);
        let members: Vec<Self> = peers.iter().enumerate().map(start).collect();
        members.iter().for_each(Self::wait);
        members
    }

    fn start_member(n: usize, peer: &str, cluster: &str, more: impl Fn(&str) -> Vec<String>) -> Self {
        let dir = tempfile::Builder::new().prefix("tenure-etcd-").tempdir_in(in_memory());
        let (dir, port) = (dir.expect("a temporary folder can be made"), free_port());
        let (name, client) = (format!("member-{n}"), format!("http://127.0.0.1:{port}"));
        let options = [
            ("name", &*name),
            ("data-dir", &dir.path().join("data").display().to_string()),
            ("listen-client-urls", &client),
            ("advertise-client-urls", &client),
            ("listen-peer-urls", peer),
            ("initial-advertise-peer-urls", peer),
            ("initial-cluster", cluster),
            // A follower that has stalled must not depose the leader. A longer election timeout would raise the shortest ttl.
            ("pre-vote", "true"),
            ("log-level", "error"),
            ("bcrypt-cost", "4"),
        ];
        let options: Vec<String> =
            options.iter().map(|(name, value)| format!("--{name}={value}")).chain(more(&client)).collect();
        let server = launch(&options);
        let watchman = watch(server.id(), dir.path());
        Self { dir, port, options, server, watchman }
    }

    /// Adds the member with number `n` to its cluster. `flags` are those of `etcdctl member add`, such as `--learner`.
    pub fn add_member(&self, n: usize, flags: &[&str]) -> Self {
        let (name, peer) = (format!("member-{n}"), format!("http://127.0.0.1:{}", free_port()));
        let mut cluster = None;
        // etcd refuses a change until its members have been connected for five seconds.
        eventually("the member is added", || {
            let output = self.run_etcdctl(&[&["member", "add", &name, "--peer-urls", &peer], flags].concat());
            let settings = String::from_utf8_lossy(&output.stdout);
            cluster =
                settings.lines().find_map(|line| Some(line.strip_prefix("ETCD_INITIAL_CLUSTER=")?.replace('"', "")));
            cluster.is_some()
        });
        let join = |_: &str| vec!["--initial-cluster-state=existing".to_owned()];
        let member = Self::start_member(n, &peer, &cluster.unwrap_or_default(), join);
        member.wait();
        member
    }

    /// Kills it, and starts it without data as a cluster of its own. If its cluster has grown from it, both have the same id.
    pub fn restart_alone(&mut self) {
        self.kill();
        std::fs::remove_dir_all(self.dir.path().join("data")).expect("it has data");
        let option = |name| self.options.iter().find_map(|option| option.strip_prefix(name)).expect("it was given");
        let cluster = format!("--initial-cluster={}={}", option("--name="), option("--initial-advertise-peer-urls="));
        // The other members must not reach it.
        self.options.extend([cluster, format!("--listen-peer-urls=http://127.0.0.1:{}", free_port())]);
        self.restart();
    }

    /// Another port of it, at which only root may list the members and the alarms, as in etcd 3.5.28 and 3.6.9.
    pub fn port_with_lists_for_root(&self) -> u16 {
        crate::root_only::start(self.port)
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.server.id()
    }

    /// `etcd://127.0.0.1:port`.
    pub fn url(&self) -> String {
        format!("etcd://127.0.0.1:{}", self.port)
    }

    /// What `etcdctl` prints.
    ///
    /// # Panics
    ///
    /// When the command fails.
    pub fn etcdctl(&self, args: &[&str]) -> String {
        let output = self.run_etcdctl(args);
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).trim_end().to_owned()
    }

    /// How many bytes it has sent to its clients.
    pub fn bytes_sent(&self) -> f64 {
        let metrics = self.get("/metrics").expect("etcd answers");
        let bytes = metrics.lines().find_map(|line| line.strip_prefix("etcd_network_client_grpc_sent_bytes_total "));
        bytes.and_then(|bytes| bytes.parse().ok()).expect("etcd has this metric")
    }

    /// How many calls of that gRPC method it has received.
    pub fn calls(&self, method: &str) -> u64 {
        let (metrics, name) = (
            self.get("/metrics").expect("etcd answers"),
            format!("grpc_server_started_total{{grpc_method=\"{method}\""),
        );
        let count = metrics.lines().find_map(|line| line.strip_prefix(&name)?.rsplit(' ').next()?.parse().ok());
        count.expect("etcd has this metric")
    }

    /// Stops the process from running (SIGSTOP); it keeps its connections.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        // Its threads may go on answering for a moment after the signal was sent.
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(&self.server)), options).expect("the server is a child");
    }

    /// Lets it go on (SIGCONT).
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Kills it (SIGKILL), and waits until it is gone.
    pub fn kill(&mut self) {
        // Otherwise it could later kill another process with the same pid.
        let _ = self.watchman.kill();
        let _ = self.watchman.wait();
        let _ = self.server.kill();
        let _ = self.server.wait();
    }

    /// Kills it if it still runs and starts it again, with the same ports and files.
    pub fn restart(&mut self) {
        self.relaunch();
        self.wait();
    }

    /// Kills all members, and starts them again with the data of a file from `etcdctl snapshot save`.
    pub fn restore(members: &mut [Self], snapshot: &str) {
        members.iter_mut().for_each(Self::kill);
        for member in &mut *members {
            std::fs::remove_dir_all(member.dir.path().join("data")).expect("it has data");
            let is_needed =
                |option: &&str| ["--name", "--data-dir", "--initial-"].iter().any(|name| option.starts_with(name));
            let options = member.options.iter().map(String::as_str).filter(is_needed);
            let args: Vec<_> = ["snapshot", "restore", snapshot].into_iter().chain(options).collect();
            // etcd 3.6 has this command only in a program that etcd 3.4 lacks.
            if !Command::new("etcdutl").args(&args).output().is_ok_and(|output| output.status.success()) {
                member.etcdctl(&args);
            }
            member.relaunch();
        }
        members.iter().for_each(Self::wait);
    }

    fn relaunch(&mut self) {
        self.kill();
        self.server = launch(&self.options);
        self.watchman = watch(self.server.id(), self.dir.path());
    }

    fn run_etcdctl(&self, args: &[&str]) -> Output {
        let endpoint = format!("--endpoints=127.0.0.1:{}", self.port);
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").args([&endpoint, "--dial-timeout=30s", "--command-timeout=30s"]).args(args);
        command.output().unwrap_or_else(|error| missing("etcdctl", "etcd-client", error))
    }

    /// Waits until the member has a leader and no alarm.
    pub fn wait(&self) {
        eventually("etcd answers", || self.get("/health").is_ok_and(|reply| reply.contains("\"health\":\"true\"")));
    }

    fn get(&self, path: &str) -> std::io::Result<String> {
        let (mut stream, mut reply) = (TcpStream::connect(("127.0.0.1", self.port))?, String::new());
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        stream.read_to_string(&mut reply).map(|_| reply)
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.server.id() as i32).expect("a child has a pid");
        kill_process(pid, signal).expect("the server can be signalled");
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.kill();
    }
}

fn launch(options: &[String]) -> Child {
    let mut command = Command::new("etcd");
    command.args(options).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().unwrap_or_else(|error| missing("etcd", "etcd-server", error))
}
