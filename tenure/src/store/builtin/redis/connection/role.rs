//! Only a master may grant. A replica with `replica-read-only no` would carry out our writes, and a master becomes a replica
//! without closing its connections. So a question for the role follows a write from time to time, in the same round trip.

use std::collections::HashMap;
use std::time::Duration;

use redis::{Cmd, Value};

use crate::base::env::Moment;
use crate::base::error::{Cause, Error, ErrorKind, Result};

/// How long an answer counts if the server would refuse writes as a replica. Somebody may change that setting.
const IF_READ_ONLY: Duration = Duration::from_secs(1);
/// How long it counts if the server does not tell the setting.
const IF_UNKNOWN: Duration = Duration::from_millis(100);

/// What a server says about itself. A proxy may say nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Identity {
    pub(crate) version: String,
    /// The version is one of Valkey. Only `HELLO` says so: in `INFO`, Valkey gives a version of Redis.
    pub(crate) is_valkey: bool,
    /// `standalone`, `cluster` or `sentinel`.
    pub(crate) mode: String,
    pub(crate) is_replica: bool,
}

impl Identity {
    /// Reads the answer to `HELLO` or `INFO`.
    pub(crate) fn of(answer: &Value) -> Self {
        let hello: HashMap<String, Value> = redis::from_redis_value_ref(answer).unwrap_or_default();
        let info: String =
            if hello.is_empty() { redis::from_redis_value_ref(answer).unwrap_or_default() } else { String::new() };
        let field = |in_hello: &str, in_info: &[&str]| -> String {
            let text = hello.get(in_hello).and_then(|value| redis::from_redis_value_ref(value).ok());
            let mut fields = info.lines().filter_map(|line| line.split_once(':'));
            text.or_else(|| Some(fields.find(|(name, _)| in_info.contains(name))?.1.to_owned())).unwrap_or_default()
        };
        Self {
            version: field("version", &["redis_version"]),
            is_valkey: field("server", &[]) == "valkey",
            // Valkey 8 and later use the second name.
            mode: field("mode", &["redis_mode", "server_mode"]),
            is_replica: matches!(&*field("role", &["role"]), "replica" | "slave"),
        }
    }

    /// Refuses a server that can store no locks. `name` is its address.
    pub(crate) fn check(&self, name: &str) -> Result<()> {
        let Self { version, mode, .. } = self;
        let (cause, problem) = match version.split('.').next().and_then(|major| major.parse::<u32>().ok()) {
            _ if mode == "sentinel" => {
                (Cause::Other, format!("is a Sentinel, which grants no locks. Use redis-sentinel://{name}/master-name"))
            }
            Some(..6) => (Cause::TooOld, format!("has version {version:?}. Use 6.0 or newer")),
            _ => return Ok(()),
        };
        Err(Error::new(ErrorKind::Unsupported, format!("Redis at {name} {problem}")).because(cause))
    }

    /// Refuses a server that has joined a cluster since it said `first`. The store has chosen its keys for one without slots.
    pub(crate) fn check_against(&self, first: &Self, name: &str) -> Result<()> {
        if (&*first.mode, &*self.mode) != ("standalone", "cluster") {
            return Ok(());
        }
        let message =
            format!("Redis at {name} has become a node of a cluster. Start this program again with redis-cluster://");
        Err(Error::new(ErrorKind::Unsupported, message))
    }
}

/// The role of the server behind one connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Role {
    /// The server was a master after `since`. That counts for `period`.
    Master {
        since: Moment,
        period: Duration,
    },
    Replica,
    /// The server does not tell. Or it belongs to a cluster, whose replicas redirect all writes.
    Unchecked,
}

impl Role {
    /// The question whose answer is the `setting` of [`new`](Self::new).
    pub(crate) fn setting() -> Cmd {
        redis::cmd("CONFIG").arg("GET").arg("replica-read-only").take()
    }

    pub(crate) fn new(identity: &Identity, setting: &Value, since: Moment) -> Self {
        let setting: HashMap<String, String> = redis::from_redis_value_ref(setting).unwrap_or_default();
        let period =
            setting.values().next().map_or(IF_UNKNOWN, |on| if on == "yes" { IF_READ_ONLY } else { Duration::ZERO });
        match identity {
            Identity { version, mode, .. } if version.is_empty() || mode == "cluster" => Self::Unchecked,
            Identity { is_replica: true, .. } => Self::Replica,
            _ => Self::Master { since, period },
        }
    }
}

/// What a replica that is read-only answers to a write.
pub(crate) fn refusal() -> Value {
    redis::parse_redis_value(b"-READONLY only a master may grant locks\r\n").expect("it is a reply")
}

#[cfg(test)]
mod tests {
    use super::*;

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
            assert_eq!((&*found.version, &*found.mode, found.is_replica), (version, mode, is_replica), "{info}");
        }
    }
}
