//! Recognises servers that are unsafe for locks: those that evict keys or are one of several masters, and builds on
//! which our scripts go wrong.
//!
//! A server that doesn't tell passes, because many proxies have no `INFO`. `tenure doctor` warns about those.

use redis::{Cmd, Value};

use super::data_loss::field;
use super::role::ACTIVE_REPLICA;
use crate::base::error::{Error, invalid};
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::url::AcceptedRisks;

/// What makes a server unfit, if anything.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fitness {
    pub(crate) server: String,
    pub(crate) unsupported: Option<Unsupported>,
    /// Its `maxmemory-policy`, if it evicts keys.
    pub(crate) eviction_policy: Option<String>,
    /// It's KeyDB with `active-replica yes`, and replicates another master.
    pub(crate) is_active_replica: bool,
    /// It's an Active-Active database of Redis Enterprise or Redis Cloud.
    pub(crate) is_crdt: bool,
    /// The server lacks `INFO memory`, or this user may not call it.
    pub(crate) is_question_rejected: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unsupported {
    Bits32,
    /// Dragonfly, or another server whose Lua isn't 5.1.
    OtherLua,
}

impl Unsupported {
    /// Parses the `INFO server` reply.
    pub(crate) fn of(server_info: &Value) -> Option<Self> {
        if field(server_info, "dragonfly_version").is_some() {
            return Some(Self::OtherLua);
        }
        field(server_info, "arch_bits").filter(|bits| bits == "32").map(|_| Self::Bits32)
    }
}

impl Fitness {
    /// Knows nothing yet.
    pub(crate) fn of(server: &str) -> Self {
        Self { server: server.to_owned(), ..Self::default() }
    }

    /// The commands for [`record`](Self::record), about the settings that can change under a connection. Managed
    /// services often lack `CONFIG GET`, but they do have `INFO`. An ACL may only allow some of its sections.
    pub(crate) fn questions() -> [Cmd; 2] {
        [Self::memory_question(), redis::cmd("INFO").arg("replication").take()]
    }

    pub(crate) fn memory_question() -> Cmd {
        redis::cmd("INFO").arg("memory").take()
    }

    /// Records the replies to the [`questions`](Self::questions). An error such as `BUSY` lifts no refusal.
    pub(crate) fn record(&mut self, memory_info: &Value, replication_info: &Value) {
        if let Value::ServerError(error) = memory_info {
            self.is_question_rejected = errors::is_lasting_rejection(error);
        } else {
            self.is_question_rejected = false;
            self.eviction_policy = eviction_policy(memory_info);
        }
        if let Some(role) = field(replication_info, "role") {
            self.is_active_replica = role == ACTIVE_REPLICA;
        }
    }

    /// The command for [`record_crdt`](Self::record_crdt). A database is created as Active-Active, so the answer only
    /// changes with the connection.
    pub(crate) fn crdt_question() -> Cmd {
        redis::cmd("INFO").arg("crdt").take()
    }

    pub(crate) fn record_crdt(&mut self, crdt_info: &Value) {
        if !matches!(crdt_info, Value::ServerError(_)) {
            self.is_crdt = field(crdt_info, "crdt_config_version").is_some();
        }
    }

    /// The error for new locks, if the server is unfit.
    ///
    /// Its kind is `Invalid`, because neither a fallback handler nor a breaker may take it for a failure of the store.
    pub(crate) fn refusal(&self, accepted: AcceptedRisks) -> Option<Error> {
        const MOVE_LOCKS: &str = "Stop all clients, and move the locks to a 64-bit Redis or Valkey";
        let problem = match (self.unsupported, &self.eviction_policy) {
            (Some(Unsupported::Bits32), _) => {
                format!("is a 32-bit build, whose scripts truncate timestamps and fencing tokens. {MOVE_LOCKS}")
            }
            (Some(Unsupported::OtherLua), _) => {
                format!("is Dragonfly or another server without Lua 5.1, on which a contended lock fails. {MOVE_LOCKS}")
            }
            (None, _) if (self.is_active_replica || self.is_crdt) && !accepted.active_active => {
                "is one of several masters (active-active), each of which can grant the same lock. Stop all clients, \
                 and move the locks to a Redis with one master. To accept the risk of two holders, add \
                 active_active=allow to the URL or set TENURE_ACTIVE_ACTIVE=allow in this process's environment"
                    .to_owned()
            }
            (None, Some(policy)) if !accepted.eviction => format!(
                "has maxmemory-policy {policy}, so it can evict a held lock and grant it again. Set maxmemory-policy \
                 noeviction, or use a separate Redis if this one is a cache. To accept the risk of two holders, add \
                 eviction=allow to the URL or set TENURE_EVICTION=allow in this process's environment"
            ),
            (None, _) => return None,
        };
        Some(invalid(format!("Redis at {} {problem}", self.server)))
    }
}

/// The server's `maxmemory-policy`, if it evicts keys. Locks have an expiry, so `volatile-*` evicts them too.
fn eviction_policy(memory_info: &Value) -> Option<String> {
    // A service that hides its limit still has one.
    let is_unlimited = field(memory_info, "maxmemory").is_some_and(|limit| limit == "0");
    let evicts = |policy: &String| policy.starts_with("volatile-") || policy.starts_with("allkeys-");
    field(memory_info, "maxmemory_policy").filter(|policy| evicts(policy) && !is_unlimited)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(lines: &str) -> Value {
        Value::BulkString(lines.replace(' ', "\r\n").into())
    }

    #[test]
    fn a_server_evicts_if_its_policy_does_and_its_memory_may_be_limited() {
        for (lines, evicts) in [
            ("maxmemory:100 maxmemory_human:100B maxmemory_policy:volatile-lru", true),
            ("maxmemory:100 maxmemory_policy:allkeys-random", true),
            ("maxmemory_policy:volatile-lru", true),
            ("maxmemory:0 maxmemory_policy:allkeys-lru", false),
            ("maxmemory:100 maxmemory_policy:noeviction", false),
            ("used_memory:100", false),
        ] {
            assert_eq!(eviction_policy(&info(lines)).is_some(), evicts, "{lines}");
        }
    }

    #[test]
    fn an_error_lifts_no_refusal_and_only_a_lasting_one_ends_the_checks() {
        for (error, is_rejected) in [
            ("NOPERM this user has no permissions to run the 'info' command", true),
            ("ERR unknown command 'INFO'", true),
            ("BUSY Redis is busy running a script", false),
            ("upstream failure", false),
        ] {
            let mut fitness = Fitness::of("");
            fitness.record(&info("maxmemory_policy:volatile-lru"), &info("role:active-replica"));
            let reply = redis::parse_redis_value(format!("-{error}\r\n").as_bytes()).unwrap();
            fitness.record(&reply, &reply);
            assert!(fitness.eviction_policy.is_some() && fitness.is_active_replica, "{error}");
            assert_eq!(fitness.is_question_rejected, is_rejected, "{error}");
        }
    }

    #[test]
    fn unsupported_builds_are_recognised_by_their_info() {
        for (lines, expected) in [
            ("redis_version:7.0.15 arch_bits:64", None),
            ("redis_version:7.0.15 arch_bits:32", Some(Unsupported::Bits32)),
            ("redis_version:7.4.0 dragonfly_version:df-v1.27.1 arch_bits:64", Some(Unsupported::OtherLua)),
            ("", None),
        ] {
            assert_eq!(Unsupported::of(&info(lines)), expected, "{lines}");
        }
    }
}
