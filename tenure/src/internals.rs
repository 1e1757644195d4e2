//! For the other crates of this project. Any version may change it.

pub use crate::base::backoff::Backoff;
pub use crate::base::duration::parse as parse_duration;
pub use crate::base::env::{Env, Lending, Moment, Trace, drop_guards_at_exit, own_runtime, spawn, spawn_thread};
pub use crate::base::error::Cause;
pub use crate::base::one_line::OneLine;
pub use crate::base::paging::timeout_per_page;
pub use crate::base::process::{PerProcess, Process};
pub use crate::base::sync::{Mutex, MutexGuard};
pub use crate::base::system::{host_name, set_host_name};
pub use crate::leader::campaign::{Campaign, TermEnd};
#[cfg(feature = "etcd")]
pub use crate::store::builtin::etcd::inspect::EtcdHealth;
#[cfg(feature = "kubernetes")]
pub use crate::store::builtin::kubernetes::inspect::{KubernetesHealth, KubernetesUrl};
pub use crate::store::builtin::layout::{Layout, Node};
#[cfg(feature = "postgres")]
pub use crate::store::builtin::postgres::commands::{End, Params, PostgresServer, requiring_mark};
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
pub use crate::store::builtin::secrets::{
    encode_sqlite_path, has_secrets, needed_files, with_absolute_files, with_absolute_paths, without_secrets,
};
#[cfg(all(feature = "sqlite", unix))]
pub use crate::store::builtin::sqlite::{
    SQLITE_SCHEMA, SqliteFiles, SqliteOpenFile, SqliteOptions, sqlite_create, sqlite_explain, sqlite_options,
};
pub use crate::store::shared::url::shorten_for_message;
use crate::{EventKind, Guard, Lock};

/// The parts of a job, for a caller that holds the lock and runs the work itself.
pub mod job {
    pub use crate::job::internals::*;
}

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

/// A second guard for the same hold, which neither keeps it alive nor releases it.
pub fn view(guard: &Guard) -> Guard {
    guard.view()
}

/// A number that distinguishes the guard's client from all others of this process.
pub fn client_address(guard: &Guard) -> usize {
    std::sync::Arc::as_ptr(guard.store()).addr()
}

/// Reports an event of the guard's lock to its client.
pub fn emit(guard: &Guard, kind: EventKind) {
    guard.store().telemetry.send_event(guard.key(), &Trace::default(), kind);
}
