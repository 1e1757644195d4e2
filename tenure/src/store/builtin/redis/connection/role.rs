//! Only a master may grant locks. A replica with `replica-read-only no` would accept our writes, and a master can be
//! demoted without closing its connections, so a role check is periodically pipelined after a write.

use std::collections::HashMap;
use std::time::Duration;

use redis::{Cmd, Value};

use crate::base::env::Moment;
use crate::base::error::{Cause, Error, ErrorKind, Result};

/// How long to trust a master that would reject writes as a replica. We still recheck, as that setting can change.
const PERIOD_IF_READ_ONLY: Duration = Duration::from_secs(1);
/// The same, for a server that doesn't report the setting.
const PERIOD_IF_UNKNOWN: Duration = Duration::from_millis(100);

/// The role of a KeyDB server that accepts writes while it replicates another master.
pub(super) const ACTIVE_REPLICA: &str = "active-replica";

/// What a server says about itself. A proxy may say nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Identity {
    pub(crate) version: String,
    /// `redis`, `valkey` or a proxy's name. Only `HELLO` has it: in `INFO`, Valkey reports a Redis version.
    program: String,
    /// `standalone`, `cluster` or `sentinel`.
    pub(crate) mode: String,
    role: String,
}

impl Identity {
    /// Parses a `HELLO` or `INFO` reply.
    pub(crate) fn of(answer: &Value) -> Self {
        let hello: HashMap<String, Value> = redis::from_redis_value_ref(answer).unwrap_or_default();
        if hello.is_empty() { Self::of_info(answer) } else { Self::of_hello(&hello) }
    }

    fn of_hello(hello: &HashMap<String, Value>) -> Self {
        let field = |name: &str| -> String {
            hello.get(name).and_then(|value| redis::from_redis_value_ref(value).ok()).unwrap_or_default()
        };
        Self { version: field("version"), program: field("server"), mode: field("mode"), role: field("role") }
    }

    /// Missing fields are treated as empty.
    fn of_info(answer: &Value) -> Self {
        let info: String = redis::from_redis_value_ref(answer).unwrap_or_default();
        let field = |names: &[&str]| -> &str {
            for line in info.lines() {
                if let Some((name, value)) = line.split_once(':')
                    && names.contains(&name)
                {
                    return value;
                }
            }
            ""
        };

        Self {
            version: field(&["redis_version"]).to_owned(),
            program: String::new(),
            // Valkey 8 and later call this field `server_mode`.
            mode: field(&["redis_mode", "server_mode"]).to_owned(),
            role: field(&["role"]).to_owned(),
        }
    }

    pub(crate) fn is_replica(&self) -> bool {
        matches!(self.role.as_str(), "replica" | "slave")
    }

    pub(crate) fn is_active_replica(&self) -> bool {
        self.role == ACTIVE_REPLICA
    }

    pub(crate) fn is_valkey(&self) -> bool {
        self.program == "valkey"
    }

    /// Envoy also calls itself standalone, but under its own name. It can route by a prefix of the lock's name.
    pub(crate) fn claims_to_be_one_server(&self) -> bool {
        self.mode == "standalone" && matches!(self.program.as_str(), "redis" | "valkey" | "")
    }

    /// `name` is the server's address.
    pub(crate) fn check_can_store_locks(&self, name: &str) -> Result<()> {
        let Self { version, mode, .. } = self;
        // Some proxies report no version, and are accepted.
        let major_version: Option<u32> = version.split('.').next().and_then(|major| major.parse().ok());
        let (cause, problem) = if mode == "sentinel" {
            (Cause::Other, format!("is a Sentinel, which cannot grant locks. Use redis-sentinel://{name}/master-name"))
        } else if major_version.is_some_and(|major| major < 6) {
            (Cause::TooOld, format!("has version {version:?}. Use 6.0 or newer"))
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Unsupported, format!("Redis at {name} {problem}")).with_cause(cause))
    }

    /// Rejects a server that has joined or left a cluster since reporting `first`, because that decided our keys. New
    /// clients would take their fencing tokens from other clocks.
    pub(crate) fn check_has_same_mode(&self, first: &Self, name: &str) -> Result<()> {
        let problem = match (first.mode.as_str(), self.mode.as_str()) {
            ("standalone", "cluster") => "has become a cluster node. Restart this program with redis-cluster://",
            ("cluster", "standalone") => "is no longer a cluster. Restart this program",
            _ => return Ok(()),
        };
        let message = format!("Redis at {name} {problem}");
        Err(Error::new(ErrorKind::Unsupported, message))
    }
}

/// The role of the server behind one connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Role {
    /// The server was a master at `since`. After `period`, the next write checks again.
    Master {
        since: Moment,
        period: Duration,
        /// A write has already set out to check ahead of time.
        is_asked_early: bool,
    },
    Replica,
    /// The server doesn't report a role, or is part of a cluster, whose replicas redirect all writes.
    Unchecked,
}

impl Role {
    /// Asks whether the server would reject writes as a replica. Pass the reply to [`new`](Self::new).
    pub(crate) fn read_only_question() -> Cmd {
        redis::cmd("CONFIG").arg("GET").arg("replica-read-only").take()
    }

    /// `read_only_setting` is the reply to `CONFIG GET replica-read-only`, sent at `since`.
    pub(crate) fn new(identity: &Identity, read_only_setting: &Value, since: Moment) -> Self {
        if identity.version.is_empty() || identity.mode == "cluster" {
            return Self::Unchecked;
        }
        if identity.is_replica() {
            return Self::Replica;
        }

        let setting: HashMap<String, String> = redis::from_redis_value_ref(read_only_setting).unwrap_or_default();
        // The map holds just that setting, or is empty if the command was rejected.
        let period = match setting.values().next() {
            // As a replica it would reject our writes, so an occasional check is enough.
            Some(is_read_only) if is_read_only == "yes" => PERIOD_IF_READ_ONLY,
            // As a replica it would accept our writes, so each one must be checked.
            Some(_) => Duration::ZERO,
            None => PERIOD_IF_UNKNOWN,
        };
        Self::Master { since, period, is_asked_early: false }
    }

    /// Whether a write at `now` must be followed by a check. The caller has to send one if so.
    ///
    /// Once a check is due, every write carries one until the first reply arrives, and none is batched. So one write
    /// checks when a quarter of the period is left.
    pub(crate) fn claim_check(&mut self, now: Moment) -> bool {
        match self {
            Self::Master { since, period, is_asked_early } => {
                let age = now - *since;
                let asks_early = !*is_asked_early && age >= *period - *period / 4;
                *is_asked_early |= asks_early;
                asks_early || age >= *period
            }
            Self::Replica => true,
            Self::Unchecked => false,
        }
    }

    /// Whether the server is a master whose next check isn't due yet.
    pub(crate) fn is_known_master(&self, now: Moment) -> bool {
        matches!(*self, Self::Master { since, period, .. } if now - since < period)
    }

    /// Records that the server was still a master when it answered a check sent at `asked_at`.
    pub(crate) fn confirm(&mut self, asked_at: Moment) {
        if let Self::Master { since, is_asked_early, .. } = self {
            *since = asked_at;
            *is_asked_early = false;
        }
    }
}

/// The error that a read-only replica returns for a write.
pub(crate) fn refusal() -> Value {
    redis::parse_redis_value(b"-READONLY only a master may grant locks\r\n").expect("it is a reply")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_write_checks_ahead_of_time_and_all_do_once_the_check_is_due() {
        let at = |millis| Moment::default() + Duration::from_millis(millis);
        let mut role = Role::Master { since: at(0), period: PERIOD_IF_UNKNOWN, is_asked_early: false };
        let claims = [74, 75, 76, 99, 100, 101].map(|millis| role.claim_check(at(millis)));
        assert_eq!(claims, [false, true, false, false, true, true]);

        role.confirm(at(75));
        assert_eq!([102, 150, 151].map(|millis| role.claim_check(at(millis))), [false, true, false]);
    }

    #[test]
    fn the_info_of_redis_and_of_valkey_is_read() {
        for (info, version, mode, is_replica) in [
            ("redis_version:6.2.6 redis_mode:standalone role:master", "6.2.6", "standalone", false),
            ("redis_version:7.0.15 redis_mode:cluster role:slave", "7.0.15", "cluster", true),
            ("redis_version:7.2.4 valkey_version:9.1.0 server_mode:cluster role:slave", "7.2.4", "cluster", true),
            ("redis_version:7.2.4 valkey_version:9.1.0 server_mode:sentinel", "7.2.4", "sentinel", false),
            ("", "", "", false),
        ] {
            let found = Identity::of(&Value::BulkString(format!("# Server {info} ").replace(' ', "\r\n").into()));
            assert_eq!((&*found.version, &*found.mode, found.is_replica()), (version, mode, is_replica), "{info}");
        }
    }
}
