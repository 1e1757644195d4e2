//! Collects a Redis server's facts, and checks its connection, version and role.

use std::collections::HashMap;
use std::time::Duration;

use tenure::Error;
use tenure::internals::{Cause, RedisValue, Server, Session, cause};

use super::acl::{self, is_denied};
use super::finding::{Findings, Level, with_remark};
use crate::shared::store::op_timeout;
use crate::shared::{clock, duration};

const PINGS: usize = 10;
/// Slower replies trigger a warning. This is a quorum's default `node_timeout`.
const SLOW: Duration = Duration::from_millis(250);

/// Whether another server can stand in for this one, which determines how durable it must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Nothing replaces it.
    Single,
    /// A quorum node. After losing its data, it can't vote for this long (the longest TTL).
    QuorumNode(Duration),
    /// Sentinel or the cluster may promote a replica in its place.
    FailsOver,
}

#[derive(Debug)]
pub(super) struct Facts {
    /// From `HELLO`, which needs no permission.
    hello: HashMap<String, String>,
    /// From `INFO`; `None` if the server did not answer it.
    pub(super) info: Option<HashMap<String, String>>,
    /// From `CONFIG GET`; `None` if the server did not answer it.
    config: Option<HashMap<String, String>>,
    is_info_denied: bool,
    is_config_denied: bool,
    /// Sorted.
    round_trips: Vec<Duration>,
}

impl Facts {
    /// Queries the server. If it rejects a command, those facts are simply left out.
    pub(super) async fn of(session: &Session) -> Result<Self, Error> {
        // `HELLO 3` switches the connection to RESP3, so only send it if that's already in use.
        let uses_resp3 = session.has_pushes();
        let hello = if uses_resp3 { pairs(&session.ask(&["HELLO", "3"]).await?) } else { HashMap::new() };
        let round_trips = measure_round_trips(session).await?;

        let info_answer = session.ask(&["INFO"]).await?;
        // Only active-active Redis Enterprise databases have a `crdt` section.
        let crdt_answer = session.ask(&["INFO", "crdt"]).await?;
        let has_info = matches!(info_answer, RedisValue::Text(_));
        let info = has_info.then(|| info_fields(&format!("{}\n{}", info_answer.text(), crdt_answer.text())));

        // Before Redis 7.0, `CONFIG GET` takes only one name.
        let questions: [&[&str]; 3] = [
            &["CONFIG", "GET", "appendfsync"],
            &["CONFIG", "GET", "save"],
            &["CONFIG", "GET", "min-replicas-to-write"],
        ];
        let config_answers = session.ask_many(&questions).await?;
        let has_config = config_answers.iter().any(|answer| matches!(answer, RedisValue::List(_)));
        let config = has_config.then(|| config_answers.iter().flat_map(pairs).collect());

        Ok(Self {
            hello,
            info,
            config,
            is_info_denied: is_denied(&info_answer),
            is_config_denied: config_answers.iter().any(is_denied),
            round_trips,
        })
    }

    fn hello(&self, name: &str) -> Option<&str> {
        self.hello.get(name).map(String::as_str)
    }

    pub(super) fn info(&self, name: &str) -> Option<&str> {
        self.info.as_ref()?.get(name).map(String::as_str)
    }

    /// A numeric `INFO` field, or 0 if it's missing.
    pub(super) fn number(&self, name: &str) -> u64 {
        self.info(name).and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    pub(super) fn config(&self, name: &str) -> Option<&str> {
        self.config.as_ref()?.get(name).map(String::as_str)
    }
}

/// Returns ping times, shortest first.
async fn measure_round_trips(session: &Session) -> Result<Vec<Duration>, Error> {
    let mut round_trips = Vec::new();
    for _ in 0..PINGS {
        let sent = clock::now();
        session.ask(&["PING"]).await?;
        round_trips.push(clock::now() - sent);
    }
    round_trips.sort_unstable();
    Ok(round_trips)
}

/// Parses the `name:value` lines of an `INFO` reply.
fn info_fields(text: &str) -> HashMap<String, String> {
    let fields = text.lines().filter_map(|line| line.split_once(':'));
    fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

pub(super) fn pairs(answer: &RedisValue) -> HashMap<String, String> {
    let (pairs, _) = answer.items().as_chunks();
    pairs.iter().map(|[name, value]| (name.text(), value.text())).collect()
}

/// A command that the server rejected, and the checks skipped as a result.
pub(super) struct Skipped<'a> {
    pub(super) server: &'a Server,
    pub(super) command: &'a str,
    /// `true` if the user lacks permission, `false` if the server doesn't have the command.
    pub(super) is_denied: bool,
    pub(super) unchecked: &'a str,
}

impl Skipped<'_> {
    pub(super) fn report(self, level: Level, why: &str, findings: &mut Findings) {
        let Self { server, command, is_denied, unchecked } = self;
        let reason = if is_denied { "this user may not call" } else { "the server has no" };
        let found = format!("{reason} {command}, so these were not checked: {unchecked}");
        let fix = if is_denied {
            // ACL rules spell `CONFIG GET` as `config|get`.
            let right = command.to_lowercase().replace(' ', "|");
            with_remark(
                &acl::set_user(server, &format!("+{right}")),
                "or use another user: --store redis://admin:password@host",
            )
        } else {
            "remove rename-command from its configuration, or ask your provider".to_owned()
        };
        findings.add(level, "skipped", found, why, &[&fix]);
    }
}

/// Reports a server that we can't connect to, or that has stopped responding.
pub(super) fn report_unreachable(server: &Server, error: &Error, findings: &mut Findings) {
    let advice = match cause(error) {
        Cause::Silent => {
            "the server is down or slow; try `redis-cli -h HOST PING` from this machine, or --op-timeout 10s"
        }
        _ => "start the server, or correct the URL; try `redis-cli -h HOST PING` from this machine",
    };
    // Permanent errors and `Cause::Full` (too many connections) already say what to do.
    let needs_advice = error.is_transient() && cause(error) != Cause::Full;
    let fix_for_login = acl::fix_for_login(server);
    let fix = if cause(error) == Cause::NoRight {
        fix_for_login.iter().map(String::as_str).collect()
    } else if needs_advice {
        vec![advice]
    } else {
        Vec::new()
    };

    let found = op_timeout::message_with_hint_if_slow(error.clone(), op_timeout::HINT);
    let why = "Locks on it cannot be taken, renewed or released. Held locks expire.";
    findings.error("connection", found, why, &fix);
}

pub(super) fn check(server: &Server, facts: &Facts, role: Role, findings: &mut Findings) {
    check_round_trips(&facts.round_trips, findings);

    let valkey_version = facts.info("valkey_version");
    let is_valkey = valkey_version.is_some() || facts.hello("server") == Some("valkey");
    let product = if is_valkey { &VALKEY } else { &REDIS };
    // Valkey also reports a `redis_version` that isn't its own version, so try that field last. A proxy may report
    // neither a version nor a role.
    if let Some(version) = valkey_version.or(facts.hello("version")).or(facts.info("redis_version")) {
        check_version(product, version, findings);
    }

    check_is_only_master(server, facts, findings);
    report_refused_commands(server, facts, role, findings);
}

/// Reports a rejected `INFO` or `CONFIG GET`. Quorum clients need both.
fn report_refused_commands(server: &Server, facts: &Facts, role: Role, findings: &mut Findings) {
    const QUORUM_NEEDS_IT: &str = "Clients need it too: without it, a node has no vote for the longest ttl every time \
                                   a client starts, because the node might have lost its data.";
    const MAY_EVICT: &str = "Without INFO, clients can't refuse a server that evicts keys, or wait after a restart, so \
                             a lock can have two holders. Until you can use INFO, \
                             check yourself that maxmemory-policy is noeviction.";
    let is_quorum_node = matches!(role, Role::QuorumNode(_));

    if facts.info.is_none() {
        let unchecked = "eviction, memory, persistence, replicas, and whether two names are the same server";
        let skipped = Skipped { server, command: "INFO", is_denied: facts.is_info_denied, unchecked };
        skipped.report(Level::Warning, if is_quorum_node { QUORUM_NEEDS_IT } else { MAY_EVICT }, findings);
    }
    if facts.config.is_none() {
        let unchecked = "appendfsync, save and min-replicas-to-write";
        let skipped = Skipped { server, command: "CONFIG GET", is_denied: facts.is_config_denied, unchecked };
        if is_quorum_node {
            skipped.report(Level::Warning, QUORUM_NEEDS_IT, findings);
        } else {
            skipped.report(Level::Note, "Locks work without it.", findings);
        }
    }
}

fn check_round_trips(sorted: &[Duration], findings: &mut Findings) {
    let Some(&worst) = sorted.last() else { return };
    let median = sorted[sorted.len() / 2];
    let found = format!("median {}, at worst {} of {}", duration::text(median), duration::text(worst), sorted.len());
    if worst < SLOW {
        findings.ok("round-trip", found);
        return;
    }

    let why = "Each acquisition takes at least this long, and a ttl must be at least six times as long. In a quorum, a node \
               that is slower than node_timeout (250ms by default) counts as down.";
    let fix = ["run clients closer to the server, or use a longer ttl; in a quorum, node_timeout=1s in the URL"];
    findings.warning("round-trip", found, why, &fix);
}

#[derive(Clone, Copy)]
struct Version {
    major: u32,
    minor: u32,
    patch: u32,
}

impl Version {
    const fn new(major: u32, minor: u32, patch: u32) -> Self {
        Self { major, minor, patch }
    }

    /// Parses a version such as `8.4.0-rc1`. Missing components are 0.
    fn parse(text: &str) -> Self {
        let mut numbers = text.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
        let major = numbers.next().unwrap_or(0);
        let minor = numbers.next().unwrap_or(0);
        let patch = numbers.next().unwrap_or(0);
        Self { major, minor, patch }
    }

    fn release_line(self) -> (u32, u32) {
        (self.major, self.minor)
    }
}

struct Product {
    name: &'static str,
    /// The first version of each release line without CVE-2025-49844, the oldest line first. Later lines never had it.
    first_patched: &'static [Version],
    /// The advice for any other version.
    install: &'static str,
}

const REDIS: Product = Product {
    name: "redis",
    first_patched: &[
        Version::new(6, 2, 20),
        Version::new(7, 2, 11),
        Version::new(7, 4, 6),
        Version::new(8, 0, 4),
        Version::new(8, 2, 2),
    ],
    install: "install 6.2.20, 7.2.11, 7.4.6, 8.0.4, 8.2.2 or later",
};

const VALKEY: Product = Product {
    name: "valkey",
    first_patched: &[Version::new(7, 2, 11), Version::new(8, 0, 6), Version::new(8, 1, 4)],
    install: "install 7.2.11, 8.0.6, 8.1.4 or later",
};

impl Product {
    fn is_patched(&self, version: Version) -> bool {
        let line = version.release_line();
        match self.first_patched.iter().find(|patched| patched.release_line() == line) {
            Some(patched) => version.patch >= patched.patch,
            None => self.first_patched.last().is_some_and(|newest| line > newest.release_line()),
        }
    }
}

/// Checks that the version is supported and has the fix for CVE-2025-49844.
fn check_version(product: &Product, text: &str, findings: &mut Findings) {
    let version = Version::parse(text);
    let found = format!("{} {text}", product.name);
    let install = product.install;
    let danger = "Any user who may run scripts can run code in this server (CVE-2025-49844), unless your distribution has patched \
                  it under the same version number.";

    if version.major < 6 {
        findings.error("version", found, "Locks need 6.0 or later.", &[install]);
    } else if product.is_patched(version) {
        findings.ok("version", found);
    } else if version.release_line() == (7, 0) {
        // Only distributions patch 7.0, without changing its version number, and most 7.0 servers are patched that way.
        findings.note("version", found, danger, &["ask your distribution whether its 7.0 is patched", install]);
    } else {
        findings.warning("version", found, danger, &[install]);
    }
}

/// Checks that the server is a master, and the only one accepting writes for its data.
fn check_is_only_master(server: &Server, facts: &Facts, findings: &mut Findings) {
    // Redis Enterprise and KeyDB support active-active setups, in which several masters replicate to each other.
    let is_active_redis_enterprise = facts.info("crdt_config_version").is_some();
    let is_active_keydb = facts.info("role").or(facts.hello("role")) == Some("active-replica");
    if is_active_redis_enterprise || is_active_keydb {
        report_active_active(server, findings);
        return;
    }

    // A proxy may not report its role.
    let Some(role) = facts.hello("role").or(facts.info("role")) else { return };
    if role == "master" {
        findings.ok("role", "master");
        return;
    }

    let master = match (facts.info("master_host"), facts.info("master_port")) {
        (Some(host), Some(port)) => format!("{host}:{port}"),
        _ => "HOST:PORT".to_owned(),
    };
    let fix = format!("connect to its master: redis://{master}; or use redis-sentinel://, which finds the master");
    findings.error("role", format!("it is a {role}"), "A replica cannot grant locks.", &[&fix]);
}

fn report_active_active(server: &Server, findings: &mut Findings) {
    let mut fix = vec![
        "stop all clients, and use a database with one master for locks, or redlock:// with an independent server in \
         each of three regions",
    ];
    let (level, consequence) = if server.allows_active_active() {
        (Level::Warning, "Clients use this server anyway, because active-active is allowed.")
    } else {
        fix.push(
            "or, to accept the risk of two holders: add active_active=allow to the URL, or set \
             TENURE_ACTIVE_ACTIVE=allow",
        );
        (Level::Error, "Clients refuse to take locks on this server.")
    };

    let why = format!(
        "{consequence} Each master grants locks without asking the others. Clients in two regions can therefore hold \
         the same lock, and their fencing tokens are not ordered."
    );
    findings.add(level, "active-active", "it is one of several masters that replicate to each other", &why, &fix);
}

pub(super) fn warn_of_insecure_tls(findings: &mut Findings) {
    let why = "Anyone on the network can impersonate the server, read the password, and grant locks.";
    let fix = ["remove #insecure, ssl_cert_reqs or skip_verify from the URL, and add ca=FILE"];
    findings.warning("tls", "the server's certificate is not checked", why, &fix);
}

pub(super) fn check_connection(server: &Server, session: &Session, findings: &mut Findings) {
    if server.is_insecure() {
        warn_of_insecure_tls(findings);
    }

    if !session.has_pushes() {
        // Notifications need push messages, which only RESP3 has.
        let why = "Without notifications, waiters poll every 5 to 100 ms.";
        let fix = ["remove protocol=2 from the URL, or enable RESP3 on the server or proxy"];
        findings.note("protocol", "the connection uses RESP2", why, &fix);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_judged_by_their_release_line() {
        for (product, version, level) in [
            (REDIS, "5.0.14", Level::Error),
            (REDIS, "6.0.20", Level::Warning),
            (REDIS, "6.2.19", Level::Warning),
            (REDIS, "6.2.20", Level::Ok),
            (REDIS, "7.0.15", Level::Note),
            (REDIS, "7.2.10", Level::Warning),
            (REDIS, "7.2.11", Level::Ok),
            (REDIS, "7.4.5", Level::Warning),
            (REDIS, "8.0.4", Level::Ok),
            (REDIS, "8.2.1", Level::Warning),
            (REDIS, "8.2.2", Level::Ok),
            (REDIS, "8.4.0-rc1", Level::Ok),
            (VALKEY, "8.0.5", Level::Warning),
            (VALKEY, "8.1.4", Level::Ok),
            (VALKEY, "9.0.0", Level::Ok),
            (REDIS, "", Level::Error),
        ] {
            let mut findings = Findings::default();
            check_version(&product, version, &mut findings);
            assert_eq!(findings.worst(), level, "{} {version}", product.name);
        }
    }
}
