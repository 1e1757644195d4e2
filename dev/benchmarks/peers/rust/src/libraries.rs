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
        let server = url.as_str().into_connection_info().expect("invalid URL").set_tcp_settings(tcp);
        match settings.library.as_str() {
            "tenure" => {
                let names = if settings.variant == "plain" { "plain" } else { "prefixed" };
                Self::Tenure(tenure::open(&format!("{url}?names={names}")).await.expect("cannot open the store"))
            }
            "rslock" => {
                let mut manager = LockManager::new(vec![server]);
                if settings.poll_ms > 0 {
                    // rslock waits a random number of whole milliseconds below this delay.
                    manager.set_retry(1_000_000, Duration::from_millis(2 * settings.poll_ms + 1));
                }
                Self::Rslock(manager)
            }
            "bare" => {
                let client = redis::Client::open(server).expect("invalid URL");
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
            Self::Tenure(client) => Lock::Tenure(client.lock(key).ttl(ttl).build().expect("invalid lock")),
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
    Rslock { manager: LockManager, key: String, ttl: Duration },
    Bare(BareLock),
}

pub(crate) struct BareLock {
    connection: MultiplexedConnection,
    script: String,
    key: String,
    ttl_ms: u64,
}

impl Lock {
    pub(crate) async fn acquire(&mut self) -> Guard<'_> {
        match self {
            Self::Tenure(lock) => Guard::Tenure(lock.lock().await.expect("cannot acquire")),
            Self::Rslock { manager, key, ttl } => {
                Guard::Rslock(manager.acquire(key.as_str(), *ttl).await.expect("cannot acquire"))
            }
            Self::Bare(lock) => {
                let id: u64 = rand::random();
                let mut set = redis::cmd("SET");
                set.arg(&lock.key).arg(id).arg("NX").arg("PX").arg(lock.ttl_ms);
                let is_granted: bool = set.query_async(&mut lock.connection).await.expect("SET failed");
                assert!(is_granted, "a bare lock cannot wait");
                Guard::Bare { lock, id }
            }
        }
    }
}

pub(crate) enum Guard<'a> {
    Tenure(tenure::Guard),
    Rslock(rslock::LockGuard),
    Bare { lock: &'a mut BareLock, id: u64 },
}

impl Guard<'_> {
    pub(crate) async fn release(self) {
        match self {
            Self::Tenure(guard) => guard.release().await.expect("cannot release"),
            Self::Rslock(guard) => guard.release().await,
            Self::Bare { lock, id } => {
                let mut delete = redis::cmd("EVALSHA");
                delete.arg(&lock.script).arg(1).arg(&lock.key).arg(id);
                let deleted: u32 = delete.query_async(&mut lock.connection).await.expect("EVALSHA failed");
                assert_eq!(deleted, 1, "the lock was lost");
            }
        }
    }
}
