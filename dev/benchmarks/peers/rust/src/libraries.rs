//! One interface for `tenure`, `rslock`, and a bare `SET NX PX` without a lock library.

use std::time::Duration;

use redis::IntoConnectionInfo;
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use rslock::LockManager;
use serde::Deserialize;

const DELETE_OWN: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

#[derive(Clone, Deserialize, PartialEq, Eq, Hash)]
pub(crate) struct Settings {
    library: String,
    variant: String,
    port: u16,
    /// The other nodes of a quorum.
    #[serde(default)]
    more_ports: Vec<u16>,
    ttl_ms: u64,
    poll_ms: u64,
}

/// The client of the measured library. All tasks of the process share it.
pub(crate) enum Client {
    Tenure(tenure::Client),
    Rslock(LockManager),
    Bare { connection: MultiplexedConnection, script: String },
}

impl Client {
    pub(crate) async fn open(settings: &Settings) -> Self {
        let url = format!("redis://127.0.0.1:{}", settings.port);
        // Unlike the other clients, redis-rs leaves Nagle's algorithm on by default.
        let tcp = TcpSettings::default().set_nodelay(settings.variant == "nodelay");
        let ports = std::iter::once(&settings.port).chain(&settings.more_ports);
        let hosts: Vec<_> = ports.map(|port| format!("127.0.0.1:{port}")).collect();
        let server = |host: &String| {
            format!("redis://{host}").into_connection_info().expect("invalid URL").set_tcp_settings(tcp.clone())
        };
        match settings.library.as_str() {
            "tenure" if hosts.len() > 1 => {
                let url = format!("redlock://{}", hosts.join(","));
                let quorum = tenure::store::Quorum::connect(&url).await.expect("cannot open the quorum");
                quorum.init().await.expect("cannot initialise the quorum");
                Self::Tenure(tenure::Client::new(quorum))
            }
            "tenure" => {
                let names = if settings.variant == "plain" { "plain" } else { "prefixed" };
                Self::Tenure(tenure::open(&format!("{url}?names={names}")).await.expect("cannot open the store"))
            }
            "rslock" => {
                let mut manager = LockManager::new(hosts.iter().map(server).collect());
                if settings.poll_ms > 0 {
                    // rslock waits a random number of whole milliseconds below this delay.
                    manager.set_retry(1_000_000, Duration::from_millis(2 * settings.poll_ms + 1));
                }
                Self::Rslock(manager)
            }
            "bare" => {
                let client = redis::Client::open(server(&hosts[0])).expect("invalid URL");
                let mut connection = client.get_multiplexed_async_connection().await.expect("cannot connect");
                let load = redis::cmd("SCRIPT").arg("LOAD").arg(DELETE_OWN).take();
                let script = load.query_async(&mut connection).await.expect("cannot load the script");
                Self::Bare { connection, script }
            }
            other => panic!("unknown library: {other}"),
        }
    }

    pub(crate) fn lock(&self, key: &str, settings: &Settings) -> Lock {
        let ttl = Duration::from_millis(settings.ttl_ms);
        match self {
            Self::Tenure(client) => {
                let new_locks = || NewLocks { client: client.clone(), prefix: key.to_owned(), ttl, count: 0 };
                match settings.variant.as_str() {
                    "run" => Lock::TenureRun(new_locks()),
                    "dropped" => Lock::TenureDropped(new_locks()),
                    _ => Lock::Tenure(client.lock(key).ttl(ttl).build().expect("invalid lock")),
                }
            }
            Self::Rslock(manager) => Lock::Rslock { manager: manager.clone(), key: key.to_owned(), ttl },
            Self::Bare { connection, script } => Lock::Bare(BareLock {
                connection: connection.clone(),
                script: script.clone(),
                key: key.to_owned(),
                ttl_ms: settings.ttl_ms,
            }),
        }
    }
}

/// One task's lock.
pub(crate) enum Lock {
    Tenure(tenure::Lock),
    TenureRun(NewLocks),
    /// The guard is dropped, so the task does not wait for the release.
    TenureDropped(NewLocks),
    Rslock {
        manager: LockManager,
        key: String,
        ttl: Duration,
    },
    Bare(BareLock),
}

impl Lock {
    /// Acquires the lock, does the work, and releases the lock.
    pub(crate) async fn hold(&mut self, work: impl Future<Output = ()> + Send) {
        match self {
            Self::Tenure(lock) => {
                let guard = lock.lock().await.expect("cannot acquire");
                work.await;
                guard.release().await.expect("cannot release");
            }
            Self::TenureRun(locks) => {
                let ran = locks.next().run(async |_| {
                    work.await;
                    Ok::<_, tenure::Error>(())
                });
                ran.await.expect("cannot acquire or release");
            }
            Self::TenureDropped(locks) => {
                let _guard = locks.next().await.expect("cannot acquire");
                work.await;
            }
            Self::Rslock { manager, key, ttl } => {
                let guard = manager.acquire(key.as_str(), *ttl).await.expect("cannot acquire");
                work.await;
                guard.release().await;
            }
            Self::Bare(lock) => {
                let id = rand::random();
                lock.acquire(id).await;
                work.await;
                lock.release(id).await;
            }
        }
    }
}

/// Locks of tenure whose names never repeat, like those of invoices.
pub(crate) struct NewLocks {
    client: tenure::Client,
    prefix: String,
    ttl: Duration,
    count: u64,
}

impl NewLocks {
    fn next(&mut self) -> tenure::LockBuilder {
        self.count += 1;
        self.client.lock(format!("{}-{}", self.prefix, self.count)).ttl(self.ttl)
    }
}

pub(crate) struct BareLock {
    connection: MultiplexedConnection,
    script: String,
    key: String,
    ttl_ms: u64,
}

impl BareLock {
    async fn acquire(&mut self, id: u64) {
        let mut set = redis::cmd("SET");
        set.arg(&self.key).arg(id).arg("NX").arg("PX").arg(self.ttl_ms);
        let is_granted: bool = set.query_async(&mut self.connection).await.expect("SET failed");
        assert!(is_granted, "a bare lock cannot wait");
    }

    async fn release(&mut self, id: u64) {
        let mut delete = redis::cmd("EVALSHA");
        delete.arg(&self.script).arg(1).arg(&self.key).arg(id);
        let deleted: u32 = delete.query_async(&mut self.connection).await.expect("EVALSHA failed");
        assert_eq!(deleted, 1, "the lock was lost");
    }
}
