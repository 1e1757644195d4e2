//! A distributed lock. Of all processes on all your machines, one at a time holds it. The locks are in a *store*:
//! Redis, a quorum of Redis servers (Redlock), Postgres, etcd, Kubernetes, or a SQLite file.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> std::io::Result<()> {
//! let client = tenure::open("memory:").await?; // or redis://localhost, sqlite:locks.db, …
//!
//! // This waits for the lock, renews it during the work, and releases it. If the lock is lost, it stops the work.
//! client.lock("search-index").run(|guard| rebuild_index(guard.fence())).await?;
//! # Ok(())
//! # }
//!
//! // Send the fence with every read and write, so that the resource can refuse a holder that comes too late.
//! async fn rebuild_index(fence: tenure::Fence) -> std::io::Result<()> {
//!     println!("rebuilding the index with fence {fence}");
//!     Ok(())
//! }
//! ```
//!
//! # Guarantees
//!
//! * **A lock has one holder at a time**, as long as the store keeps its data and its clock does not jump forward.
//!   An eviction, or a failover to a lagging replica, can lose a lock. The holder notices that at its next renewal.
//! * **A holder that is cut off from the store learns of the loss before its lock expires.**
//!   [`run`](LockBuilder::run) and [`Guard::protect`] then drop the work at its next `await`.
//! * **Each new holder gets a higher [`Fence`]** (a fencing token), though readers of one process may share one. No
//!   lock can stop the late write of a process that was paused. Only the resource can, by refusing lower fences.
//! * **Waiting is fair (FIFO) between processes.** On a quorum, that order is best effort.
//!
//! `docs/guarantees.md` in the repository has the conditions for each store.
//!
//! # Defaults
//!
//! | option | default |
//! | --- | --- |
//! | [`ttl`](LockBuilder::ttl) | 30 s, after which the lock of a dead holder is free |
//! | [`watchdog`](LockBuilder::watchdog) | on: it renews after a third of the ttl, or sooner on a slow store |
//! | [`timeout`](LockBuilder::timeout), [`retry`](LockBuilder::retry) | no limit: a wait lasts through an outage |
//! | [`max_hold`](LockBuilder::max_hold) | no limit: a program that hangs keeps its lock |
//! | [`op_timeout`](LockBuilder::op_timeout) | 2 s for each reply of the store |
//! | [`reentrant`](LockBuilder::reentrant) | off: without an [owner](Client::owner), a task waits for itself |
//!
//! # What tenure does to your process
//!
//! * **It needs tokio.** Poll its futures in a runtime with time and I/O enabled, as `#[tokio::main]` makes it.
//!   Other programs use [`block_on`], which starts a runtime of its own.
//! * **It starts a thread** named `tenure` with the first connection. That thread has the connections and renewals of
//!   all clients, so a blocked runtime loses no lock. `memory:`, a store over your own connection and by default your
//!   own store use your runtime instead. Logging, callbacks, DNS, files and SQLite get further threads as needed.
//!   None of them keeps the process alive.
//! * **It registers an `atexit` hook**, which waits up to a second for the releases of dropped guards. It never waits
//!   beyond a hold's deadline, nor after a lock was lost. [`Client::close`] waits without those limits.
//! * **It registers a `pthread_atfork` handler** on Unix, so that a child leaves its parent's locks alone. The child
//!   must open its own store and client.
//!
//! It installs no signal handler, panic hook, `tracing` subscriber or metrics recorder.
//!
//! # Where to find what
//!
//! | to | use |
//! | --- | --- |
//! | connect, with or without options | [`open`], [`Client::builder`] |
//! | run work under a lock | [`LockBuilder::run`], [`try_run`](LockBuilder::try_run), or in a task of its own [`Guard::run`] |
//! | get a guard, with or without waiting | [`Client::lock`], perhaps with a [`timeout`](LockBuilder::timeout), or [`Client::try_lock`] |
//! | share a lock | [`Client::read`] and [`write`](Client::write), [`Client::semaphore`] |
//! | acquire a lock again that you hold (reentrancy) | [`Client::owner`] |
//! | take several locks, all or none | [`Client::lock_names`], [`Client::lock_all`] |
//! | learn that a lock is lost | [`Guard::protect`], [`Guard::lost`] |
//! | keep a lock after the process ends | [`Lease`] |
//! | run a job once per period, or elect a leader | [`Client::job`] or [`Client::leader`], and then [`start`](job::Job::start) |
//! | go on while the store is down | [`fallback`](ClientBuilder::fallback), [`store::Breaker`] |
//! | keep others out until a transaction on Postgres has ended | `Guard::verify` |
//! | write to Redis only while the lock is held | [`Guard::begin_transaction`] |
//! | see and break locks | [`Client::list`], [`Client::info`], [`Client::break_lock`] |
//! | monitor | [`Client::metrics`], [`Client::events`], [`Client::health`], and the spans and logs of the crate `tracing` |
//! | test your own code | [`testing`] |
//! | work without async | [`run_blocking`](LockBuilder::run_blocking), [`block_on`] |
//! | choose a store, or write one | [`store`] |
//!
//! # Cargo features
//!
//! | feature | adds |
//! | --- | --- |
//! | `redis` (default) | Redis and Valkey, alone, with Sentinels, as a cluster, or as a quorum |
//! | `postgres` | Postgres, also over a pool and in transactions of `tokio-postgres` |
//! | `sqlx-09`, `sqlx` | the same over a pool and in transactions of sqlx 0.9 or 0.8 |
//! | `calendar` | jobs by a cron expression, and in a time zone |
//! | `etcd` | etcd. The build needs `protoc`, the compiler of Protocol Buffers |
//! | `kubernetes` | the Leases of a Kubernetes cluster |
//! | `sqlite` | SQLite files, for the processes of one machine. It compiles SQLite, and excludes other versions of `libsqlite3-sys` |
//! | `metrics` | the metrics for the crate `metrics`, and so for its exporters |
//! | `conformance` | tests for a store of your own |

#![cfg_attr(docsrs, feature(doc_cfg))]
// A store from another crate must be able to name each type that it meets.
#![cfg_attr(not(feature = "internals"), warn(unnameable_types))]
#![warn(clippy::fn_params_excessive_bools, clippy::match_bool, clippy::needless_for_each, clippy::option_option)]

mod acquire;
mod base;
mod client;
#[cfg(feature = "conformance")]
pub mod conformance;
mod deprecated;
mod hold;
pub mod job;
pub mod leader;
// `store` exports its types. With `internals` they also have this path, which the tests of this project use.
#[cfg(feature = "internals")]
pub mod record;
#[cfg(not(feature = "internals"))]
mod record;
pub mod store;
mod telemetry;
pub mod testing;

#[cfg(all(test, loom))]
#[path = "loom/world.rs"]
mod world;

pub use base::env::block_on;
pub use base::error::{Error, ErrorKind, Result};
pub use base::health::NodeHealth;
pub use base::key::Key;
pub use base::loss::Loss;
pub use client::client::{Client, ClientBuilder, open};
pub use client::codec::{Codec, Json};
pub use client::commit::Transaction;
pub use client::guard::{Guard, Guards};
pub use client::info::{Holder, LockInfo};
pub use client::lease::Lease;
pub use client::lock::fallback::Fallback;
pub use client::lock::{Lock, LockBuilder};
pub use client::ticket::Ticket;
pub use client::wait::Wait;
#[doc(hidden)]
#[allow(unused_imports, unreachable_pub)]
pub use deprecated::in_root::*;
pub use hold::hold::HoldState;
pub use leader::{Started, WorkError};
pub use record::Txid;
pub use telemetry::event::{Event, EventKind, Events};
pub use telemetry::metrics::{Histogram, Metrics};
pub use tenure_fence::Fence;

/// For the other crates of this project. Any version may change it.
#[cfg(feature = "internals")]
pub mod internals {
    pub use crate::base::backoff::Backoff;
    pub use crate::base::duration::parse as parse_duration;
    pub use crate::base::env::{Env, Moment, Trace, spawn, spawn_thread};
    pub use crate::base::error::Cause;
    pub use crate::base::one_line::OneLine;
    pub use crate::base::sync::{Mutex, MutexGuard};
    #[cfg(feature = "etcd")]
    pub use crate::store::builtin::etcd::inspect::EtcdHealth;
    #[cfg(feature = "kubernetes")]
    pub use crate::store::builtin::kubernetes::inspect::{KubernetesHealth, KubernetesUrl};
    pub use crate::store::builtin::layout::{Layout, Node};
    #[cfg(feature = "postgres")]
    pub use crate::store::builtin::postgres::commands::{End, Params, PostgresServer};
    #[cfg(feature = "postgres")]
    pub use crate::store::builtin::postgres::row_security::RowSecurity;
    #[cfg(feature = "postgres")]
    pub use crate::store::builtin::postgres::schema::{LockTable, LockTables};
    pub use crate::store::builtin::quorum::voters::{Group, Voters, votes_needed};
    #[cfg(feature = "redis")]
    pub use crate::store::builtin::redis::commands::{RedisCommands, RedisScript};
    #[cfg(feature = "redis")]
    pub use crate::store::builtin::redis::inspect::{LackingRights, RedisValue, Server, Session};
    #[cfg(feature = "redis")]
    pub use crate::store::builtin::redis::locks::{
        commit as redis_commit, lock_script as redis_script, take_free as redis_take_free, votes as redis_votes,
    };
    pub use crate::store::builtin::secrets::{has_secrets, needed_files, with_absolute_files, without_secrets};
    #[cfg(all(feature = "sqlite", unix))]
    pub use crate::store::builtin::sqlite::{
        SQLITE_SCHEMA, SqliteOpenFile, SqliteOptions, sqlite_create, sqlite_explain, sqlite_options,
    };
    pub use crate::store::shared::url::shorten_for_message;
    use crate::{EventKind, Guard, Lock};

    /// Whether a transaction in the store's database can verify a lock, and then holds it until it ends.
    pub fn verifies_transactions(store: &dyn crate::store::Store) -> bool {
        crate::store::properties(store).verifies_transactions
    }

    /// Why the error arose.
    pub fn cause(error: &crate::Error) -> Cause {
        error.cause()
    }

    /// The same error with that cause.
    pub fn because(error: crate::Error, cause: Cause) -> crate::Error {
        error.with_cause(cause)
    }

    /// Whether the node has not answered in time, so that it may only be slow.
    pub fn is_silent(node: &crate::store::NodeStatus) -> bool {
        node.is_silent
    }

    /// The default `queue_ttl` of the store's locks.
    pub fn default_queue_ttl(store: &dyn crate::store::Store) -> std::time::Duration {
        crate::store::properties(store).waiting.queue_ttl
    }

    /// Says that the store has only just come back, so that runs which it has cut off may still record their ends.
    pub fn opened_after_outage(client: &crate::Client) {
        client.core.store.health.record_recovery(client.core.store.env.now());
    }

    /// Whether a grant of this lock proves that nobody else holds it: it is exclusive, and has no owner.
    pub fn is_plain_mutex(lock: &Lock) -> bool {
        lock.request.terms.permits == crate::record::Permits::EXCLUSIVE && lock.request.owner.is_none()
    }

    /// The same lock without its fallback handler.
    pub fn without_fallback(lock: Lock) -> Lock {
        Lock { fallback: None, ..lock }
    }

    /// The clock and randomness of the guard's client.
    pub fn env(guard: &Guard) -> Env {
        guard.store().env.clone()
    }

    /// A number that distinguishes the guard's client from all others of this process.
    pub fn client_address(guard: &Guard) -> usize {
        std::sync::Arc::as_ptr(guard.store()).addr()
    }

    /// Reports an event of the guard's lock to its client.
    pub fn emit(guard: &Guard, kind: EventKind) {
        guard.store().telemetry.send_event(guard.key(), &Trace::default(), kind);
    }
}

/// Compiles the examples in the pages of the manual.
#[cfg(doctest)]
mod manual {
    macro_rules! pages {
        ($($name:ident: $path:literal,)*) => {
            $(#[doc = include_str!(concat!("../../", $path))] struct $name;)*
        };
    }

    pages! {
        Readme: "README.md",
        Commits: "docs/commits.md",
        Connect: "docs/connect.md",
        Errors: "docs/errors.md",
        Etcd: "docs/stores/etcd.md",
        Jobs: "docs/jobs.md",
        Kubernetes: "docs/stores/kubernetes.md",
        Leaders: "docs/leaders.md",
        Locks: "docs/locks.md",
        Migrate: "docs/migrate.md",
        Monitoring: "docs/monitoring.md",
        Quorum: "docs/stores/quorum.md",
        Redis: "docs/stores/redis.md",
        Sqlite: "docs/stores/sqlite.md",
        Troubleshooting: "docs/troubleshooting.md",
    }

    #[cfg(feature = "postgres")]
    pages! {
        Postgres: "docs/stores/postgres.md",
    }
}
