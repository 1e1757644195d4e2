//! What a Redis server says about itself, and checks of its connection, version, role and permissions.

use std::collections::HashMap;
use std::time::Duration;

use tenure::Error;
use tenure::internals::{Cause, RedisValue, Server, Session, cause};

use super::finding::{Findings, Level};
use crate::shared::store::op_timeout;
use crate::shared::{clock, duration};

const PINGS: usize = 10;
/// A slower answer is a warning. It is the default node_timeout of a quorum.
const SLOW: Duration = Duration::from_millis(250);

/// The role of a server, which decides how durable it must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Nothing replaces it.
    Single,
    /// One of a quorum. After it lost its data it has no vote for this long, the longest ttl.
    QuorumNode(Duration),
    /// A replica may replace it, by Sentinels or in a cluster.
    FailsOver,
}

#[derive(Debug, Default)]
pub(super) struct Facts {
    /// From `HELLO`, which every user may ask.
    hello: HashMap<String, String>,
    /// From `INFO` and `CONFIG GET`; `None` if the server did not answer them.
    pub(super) info: Option<HashMap<String, String>>,
    config: Option<HashMap<String, String>>,
    /// Whether the user lacks the right to them.
    is_info_denied: bool,
    is_config_denied: bool,
    /// Sorted.
    round_trips: Vec<Duration>,
}

impl Facts {
    pub(super) async fn of(session: &Session) -> Result<Self, Error> {
        let hello = if session.has_pushes() { pairs(&session.ask(&["HELLO", "3"]).await?) } else { HashMap::new() };
        let mut round_trips = Vec::new();
        for _ in 0..PINGS {
            let sent = clock::now();
            session.ask(&["PING"]).await?;
            round_trips.push(clock::now() - sent);
        }
        round_trips.sort_unstable();
        let info = session.ask(&["INFO"]).await?;
        // Only an active-active database of Redis Enterprise has this section.
        let fields = format!("{}\n{}", info.text(), session.ask(&["INFO", "crdt"]).await?.text());
        let fields = fields.lines().filter_map(|line| line.split_once(':'));
        let fields = fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        // Before Redis 7.0, `CONFIG GET` takes only one name.
        let questions = ["appendfsync", "save", "min-replicas-to-write"].map(|name| ["CONFIG", "GET", name]);
        let config = session.ask_many(&questions.each_ref().map(|words| &words[..])).await?;
        let has_config = config.iter().any(|answer| matches!(answer, RedisValue::List(_)));
        Ok(Self {
            hello,
            info: matches!(info, RedisValue::Text(_)).then_some(fields),
            config: has_config.then(|| config.iter().flat_map(pairs).collect()),
            is_info_denied: is_denied(&info),
            is_config_denied: config.iter().any(is_denied),
            round_trips,
        })
    }

    /// A field of `INFO`.
    pub(super) fn info(&self, name: &str) -> Option<&str> {
        self.info.as_ref()?.get(name).map(String::as_str)
    }

    /// A number in `INFO`; 0 if it is missing.
    pub(super) fn number(&self, name: &str) -> u64 {
        self.info(name).and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    pub(super) fn config(&self, name: &str) -> Option<&str> {
        self.config.as_ref()?.get(name).map(String::as_str)
    }
}

/// The names and values of a map.
pub(super) fn pairs(answer: &RedisValue) -> HashMap<String, String> {
    answer.items().chunks_exact(2).map(|pair| (pair[0].text(), pair[1].text())).collect()
}

/// Whether the user lacks a right. Other refusals come from a server without that command.
pub(super) fn is_denied(answer: &RedisValue) -> bool {
    matches!(answer, RedisValue::Refused(why) if why.contains("NOPERM"))
}

/// Reports the checks that were left out, because the server refused `command`.
pub(super) fn skipped(
    command: &str,
    is_denied: bool,
    unchecked: &str,
    (level, why): (Level, &str),
    findings: &mut Findings,
) {
    let (cause, fix) = if is_denied {
        let right = command.to_lowercase().replace(' ', "|");
        let fix = format!("ACL SETUSER USER +{right}    or use another user: --store redis://admin:password@host");
        ("this user may not call", fix)
    } else {
        ("the server has no", "remove rename-command from its configuration, or ask your provider".to_owned())
    };
    findings.add(level, "skipped", format!("{cause} {command}, so these were not checked: {unchecked}"), why, &[&fix]);
}

pub(super) fn unreachable(error: &Error, findings: &mut Findings) {
    let fix = match cause(error) {
        Cause::Silent => {
            "the server is down or slow; try `redis-cli -h HOST PING` from this machine, or --op-timeout 10s"
        }
        _ => "start the server, or correct the URL; try `redis-cli -h HOST PING` from this machine",
    };
    // Other errors have their own way out.
    let fix = (error.is_transient() && cause(error) != Cause::Full).then_some(fix);
    let why = "Locks on it cannot be taken, renewed or released. Those that are held expire.";
    findings.error("connection", op_timeout::with_advice(error.clone(), op_timeout::ADVICE), why, fix.as_slice());
}

pub(super) fn check(facts: &Facts, role: Role, findings: &mut Findings) {
    check_round_trips(&facts.round_trips, findings);
    let valkey = facts.info("valkey_version").map(str::to_owned);
    let is_valkey = valkey.is_some() || facts.hello.get("server").is_some_and(|server| server == "valkey");
    let version = valkey.or_else(|| facts.hello.get("version").cloned());
    // A proxy may tell neither its version nor its role.
    if let Some(version) = version.as_deref().or(facts.info("redis_version")) {
        check_version(if is_valkey { "valkey" } else { "redis" }, version, findings);
    }
    check_role(facts, findings);
    let unseen = "eviction, memory, persistence, replicas, and whether two names are the same server";
    let settings = "appendfsync, save and min-replicas-to-write";
    let effect = match role {
        Role::QuorumNode(_) => (
            Level::Warning,
            "Clients need it, too: without it, a node has no vote for the longest ttl after each start of a client, because it \
             might have lost its data.",
        ),
        Role::Single | Role::FailsOver => (Level::Note, "Only the doctor needs this command, locks do not."),
    };
    if facts.info.is_none() {
        skipped("INFO", facts.is_info_denied, unseen, effect, findings);
    }
    if facts.config.is_none() {
        skipped("CONFIG GET", facts.is_config_denied, settings, effect, findings);
    }
}

fn check_round_trips(round_trips: &[Duration], findings: &mut Findings) {
    let (Some(median), Some(worst)) = (round_trips.get(round_trips.len() / 2), round_trips.last()) else { return };
    let [shown, at_worst] = [median, worst].map(|time| duration::text(*time));
    let found = format!("median {shown}, at worst {at_worst} of {}", round_trips.len());
    if *worst < SLOW {
        return findings.ok("round-trip", found);
    }
    let why = "Each acquisition takes at least this long, and a ttl must be at least six times as long. In a quorum, a node \
               that is slower than node_timeout (250ms by default) counts as down.";
    let fix = ["run clients closer to the server, or use a longer ttl; in a quorum, node_timeout=1s in the URL"];
    findings.warning("round-trip", found, why, &fix);
}

type Version = (u32, u32, u32);

/// The first versions of each release line without CVE-2025-49844. Later lines never had it.
const PATCHED: [(&str, &[Version], &str); 2] = [
    (
        "redis",
        &[(6, 2, 20), (7, 2, 11), (7, 4, 6), (8, 0, 4), (8, 2, 2)],
        "install 6.2.20, 7.2.11, 7.4.6, 8.0.4, 8.2.2 or later",
    ),
    ("valkey", &[(7, 2, 11), (8, 0, 6), (8, 1, 4)], "install 7.2.11, 8.0.6, 8.1.4 or later"),
];

fn check_version(name: &str, version: &str, findings: &mut Findings) {
    let mut numbers = version.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
    let mut number = || numbers.next().unwrap_or(0);
    let (major, minor, patch) = (number(), number(), number());
    let (_, patched, install) = PATCHED[usize::from(name == "valkey")];
    let line = patched.iter().find(|line| (line.0, line.1) == (major, minor));
    let is_newer = patched.last().is_some_and(|last| (major, minor) > (last.0, last.1));
    let found = format!("{name} {version}");
    let why = "Any user who may run scripts can run code in this server (CVE-2025-49844), unless your distribution has patched \
               it under the same version number.";
    match (major, minor) {
        (..=5, _) => findings.error("version", found, "Locks need 6.0 or later.", &[install]),
        _ if is_newer || line.is_some_and(|line| patch >= line.2) => findings.ok("version", found),
        // Only distributions patch 7.0, so most of those that are in use are patched.
        (7, 0) => findings.note("version", found, why, &["ask your distribution whether its 7.0 is patched", install]),
        _ => findings.warning("version", found, why, &[install]),
    }
}

fn check_role(facts: &Facts, findings: &mut Findings) {
    // Redis Enterprise, and KeyDB.
    if facts.info("crdt_config_version").is_some() || facts.info("role") == Some("active-replica") {
        let why = "Each master grants locks without asking the others. So clients in two regions can hold the same lock, and \
                   their fences are not in order.";
        let fix = [
            "use a database with one master for locks, or redlock:// with an independent server in each of three regions",
        ];
        return findings.warning("active-active", "it is one of several masters that copy each other", why, &fix);
    }
    let Some(role) = facts.hello.get("role").map(String::as_str).or(facts.info("role")) else { return };
    if role == "master" {
        return findings.ok("role", "master");
    }
    let master = facts.info("master_host").zip(facts.info("master_port"));
    let master = master.map_or("HOST:PORT".to_owned(), |(host, port)| format!("{host}:{port}"));
    let fix = format!("connect to its master: redis://{master}; or use redis-sentinel://, which finds the master");
    findings.error("role", format!("it is a {role}"), "A replica cannot grant locks.", &[&fix]);
}

pub(super) const CANNOT_OPEN: &str = "No lock can be taken while the store cannot be opened.";

pub(super) fn insecure(findings: &mut Findings) {
    let why = "Anybody on the network can pose as the server, read the password, and grant locks.";
    let fix = ["remove #insecure, ssl_cert_reqs or skip_verify from the URL, and add ca=FILE"];
    findings.warning("tls", "the server's certificate is not checked", why, &fix);
}

pub(super) fn check_connection(server: &Server, session: &Session, findings: &mut Findings) {
    if server.is_insecure() {
        insecure(findings);
    }
    if !session.has_pushes() {
        let why = "Without notifications, waiters ask again every 5 to 100 ms.";
        let fix = ["remove protocol=2 from the URL, or turn RESP3 on at the server or proxy"];
        findings.note("protocol", "the connection uses RESP2", why, &fix);
    }
}

/// Opens the store, which fails if the user lacks a permission.
pub(super) async fn permissions(server: &Server, findings: &mut Findings) {
    let (user, prefix) = (server.user().unwrap_or("locks"), server.prefix());
    let error = match server.lacking_rights().await {
        Err(error) => error,
        Ok((lacks_ranges, lacks_common_clock)) => {
            findings.ok("permissions", "all that locks need");
            if lacks_ranges {
                let why = "Each operation then rewrites the lock's whole queue. Hundreds of waiting processes overload the server.";
                let fix = format!("ACL SETUSER {user} +getrange +setrange    then restart the clients");
                findings.note("crowds", "this user may not call GETRANGE and SETRANGE", why, &[&fix]);
            }
            if lacks_common_clock {
                let why = "With names=plain, clients of all prefixes share their locks. Their fences only rise by a common clock.";
                let fix = format!("ACL SETUSER {user} ~tenure:clock*    then restart the clients");
                findings.warning("fences", "this user may not write the key tenure:clock", why, &[&fix]);
            }
            return;
        }
    };
    let further = [&["+getrange +setrange"], &server.further_rights()[..]].concat().join(" ");
    match cause(&error) {
        Cause::NoRight => {
            let why = "Locks and their listings need these permissions, and no others.";
            let fix = format!(
                "ACL SETUSER {user} on >PASSWORD resetchannels ~{prefix}:* &{prefix}:inbox:* +evalsha +script|load +publish +subscribe +scan \
                 +ping +time +get +set +del +pttl +pexpire +xadd +xrange +mget +type {further}"
            );
            let for_6_0 = format!("on Redis 6.0, leave out resetchannels and &{prefix}:inbox:*, and add +hello");
            findings.error("permissions", error.to_string(), why, &[&fix, &for_6_0]);
        }
        // The check of the version has reported it.
        Cause::TooOld => {}
        _ => findings.error("open", error.to_string(), CANNOT_OPEN, &[]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_judged_by_their_release_line() {
        for (name, version, level) in [
            ("redis", "5.0.14", Level::Error),
            ("redis", "6.0.20", Level::Warning),
            ("redis", "6.2.19", Level::Warning),
            ("redis", "6.2.20", Level::Ok),
            ("redis", "7.0.15", Level::Note),
            ("redis", "7.2.10", Level::Warning),
            ("redis", "7.2.11", Level::Ok),
            ("redis", "7.4.5", Level::Warning),
            ("redis", "8.0.4", Level::Ok),
            ("redis", "8.2.1", Level::Warning),
            ("redis", "8.2.2", Level::Ok),
            ("redis", "8.4.0-rc1", Level::Ok),
            ("valkey", "8.0.5", Level::Warning),
            ("valkey", "8.1.4", Level::Ok),
            ("valkey", "9.0.0", Level::Ok),
            ("redis", "", Level::Error),
        ] {
            let mut findings = Findings::default();
            check_version(name, version, &mut findings);
            assert_eq!(findings.worst(), level, "{name} {version}");
        }
    }
}
