//! Checks whether a server keeps the locks that it granted: when memory is full, after a restart, and after a failover.

use super::finding::{Findings, Level};
use super::server::{Facts, Role};
use crate::shared::duration;

/// From how many percent of maxmemory on to warn.
const FULL: u64 = 80;
/// After how many seconds of silence to warn of a replica. It reports every second.
const LAG: u64 = 3;

pub(super) fn check(facts: &Facts, role: Role, wanted_replicas: u32, findings: &mut Findings) {
    if facts.info.is_some() {
        eviction(facts, findings);
        memory(facts, findings);
        persistence(facts, role, findings);
        replicas(facts, role, wanted_replicas.into(), findings);
    }
}

/// Checks a server that has the notes of jobs.
pub(super) fn notes(facts: &Facts, findings: &mut Findings) {
    if facts.info("aof_enabled") == Some("0") {
        let why = "A restart loses which slots have run, so a job may run again for its latest slot.";
        findings.warning(
            "jobs",
            "it has the state of jobs, but appendonly no",
            why,
            &["appendonly yes", "appendfsync always"],
        );
    }
}

fn eviction(facts: &Facts, findings: &mut Findings) {
    let policy = facts.info("maxmemory_policy").unwrap_or_default();
    let why = "The record of a lock has an expiry, so volatile-* evicts it just as allkeys-* does. Then somebody else gets the \
               lock at once, although it is held.";
    let fix = ["maxmemory-policy noeviction"];
    if policy == "noeviction" {
        findings.ok("eviction", "maxmemory-policy is noeviction");
    } else if facts.number("maxmemory") == 0 {
        let found = format!("maxmemory-policy is {policy}, but nothing is evicted without maxmemory");
        findings.note("eviction", found, why, &fix);
    } else {
        let evicted = facts.number("evicted_keys");
        let found = format!("maxmemory-policy is {policy}; {evicted} keys were evicted since the start");
        findings.error("eviction", found, why, &fix);
    }
}

fn memory(facts: &Facts, findings: &mut Findings) {
    let (limit, used) = (facts.number("maxmemory"), facts.number("used_memory"));
    if limit == 0 {
        let why =
            "If the machine runs out of memory, the kernel kills the server, and data that is not on disk is lost.";
        return findings.note(
            "memory",
            "there is no maxmemory",
            why,
            &["maxmemory 512mb    or what this server may use"],
        );
    }
    let percent = used.saturating_mul(100) / limit;
    let found = format!("{percent} % of maxmemory is used");
    let level = match percent {
        0..FULL => return findings.ok("memory", found),
        FULL..100 => Level::Warning,
        _ => Level::Error,
    };
    let why = "When it is full, locks can still be renewed and released, but no new one can be taken.";
    findings.add(level, "memory", found, why, &["maxmemory 512mb    or more than now; or move other data elsewhere"]);
}

fn persistence(facts: &Facts, role: Role, findings: &mut Findings) {
    let fsync = facts.config("appendfsync");
    let has_log = facts.info("aof_enabled") == Some("1");
    let has_snapshots = facts.config("save").is_some_and(|save| !save.is_empty());
    let found = match (has_log, fsync) {
        (true, Some(fsync)) => format!("appendonly yes, appendfsync {fsync}"),
        (true, None) => "appendonly yes; appendfsync is unknown".to_owned(),
        (false, _) if has_snapshots => "only snapshots (save), appendonly no".to_owned(),
        (false, _) => "appendonly no".to_owned(),
    };
    let (level, why) = match (role, has_log, fsync) {
        (_, true, Some("always")) => return findings.ok("persistence", found),
        (Role::QuorumNode(longest_ttl), ..) => {
            let why = format!(
                "After a restart this node has no vote for {} (longest_ttl), because it may have lost a lock. The other nodes \
                 must be a majority until then. With appendfsync always it can vote at once.",
                duration::text(longest_ttl)
            );
            (Level::Note, why)
        }
        (_, true, fsync) => {
            let (level, time) = if fsync == Some("no") { (Level::Warning, "30") } else { (Level::Note, "2") };
            let why = format!(
                "If the machine crashes, the grants of the last {time} seconds are lost, and others get those locks."
            );
            (level, why)
        }
        (_, false, _) => {
            let why = "A restart loses all locks, or those since the last snapshot. Others get them at once, and the former \
                       holders only notice at their next renewal. A master that restarts empty also empties its replicas. \
                       A job may run again for its latest slot.";
            (Level::Warning, why.to_owned())
        }
    };
    findings.add(level, "persistence", found, &why, &["appendonly yes", "appendfsync always"]);
}

fn replicas(facts: &Facts, role: Role, wanted: u64, findings: &mut Findings) {
    let count = facts.number("connected_slaves");
    if wanted > count {
        let why = "A grant that too few replicas acknowledge is returned, so no lock can be taken.";
        let fix = format!("replicas={count} in the URL, or start the missing replicas");
        findings.error("replicas", format!("replicas={wanted} in the URL, but {count} connected"), why, &[&fix]);
    }
    for number in 0..count {
        replica_lag(facts.info(&format!("slave{number}")).unwrap_or_default(), findings);
    }
    let min_replicas = facts.config("min-replicas-to-write").and_then(|text| text.parse::<u64>().ok());
    match (count, role, min_replicas) {
        (0, _, Some(min_replicas @ 1..)) => {
            let why = "The server refuses all writes, so no lock can be taken, renewed or released.";
            let found = format!("min-replicas-to-write is {min_replicas}, but none is connected");
            findings.error("replicas", found, why, &["start a replica, or min-replicas-to-write 0"]);
        }
        (0, Role::FailsOver, _) => {
            let why = "If this master dies, no replica can take over, and its locks are lost.";
            findings.warning("replicas", "none is connected", why, &["start one: replicaof HOST PORT"]);
        }
        (0, ..) => findings.ok("replicas", "none"),
        (_, _, Some(0)) => {
            let level = if role == Role::FailsOver { Level::Warning } else { Level::Note };
            let why = "A replica that takes over may lack the last grants, and others get those locks. A master that is cut off \
                       keeps granting locks that will be lost. Fences keep rising if the clocks are right.";
            let url = format!("and replicas={count} in the URL");
            let fix = ["min-replicas-to-write 1", "min-replicas-max-lag 2", &url];
            findings.add(level, "replicas", format!("{count} connected, but min-replicas-to-write is 0"), why, &fix);
        }
        _ => findings.ok("replicas", format!("{count} connected")),
    }
}

/// `line` is from `INFO`: `ip=…,port=…,state=online,offset=…,lag=0`.
fn replica_lag(line: &str, findings: &mut Findings) {
    let field = |name: &str| {
        line.split(',')
            .find_map(|field| field.split_once('=').filter(|(other, _)| *other == name))
            .map_or("", |it| it.1)
    };
    let (state, lag) = (field("state"), field("lag").parse::<u64>().unwrap_or(0));
    if state != "online" || lag >= LAG {
        let found = format!("{}:{} is {state}, last seen {lag} s ago", field("ip"), field("port"));
        let why = "If it takes over now, the grants since then are lost.";
        findings.warning("replica-lag", found, why, &["check its log, and the network between the two"]);
    }
}
