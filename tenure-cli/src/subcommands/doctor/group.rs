//! Checks a quorum or a ring as a whole: its size, its members, and whether it can grant locks.

use std::sync::Arc;
use std::time::Duration;

use tenure::ErrorKind;
use tenure::internals::{Node, RedisValue, Server, Session, is_silent};
use tenure::store::{Members, NodeStatus, Quorum, Store};

use super::Seen;
use super::finding::{Finding, Findings, Level};
use crate::shared::duration;
use crate::shared::store::op_timeout;

const DEFAULT_TTL: Duration = Duration::from_secs(30);

pub(super) async fn check_quorum(
    url: &str,
    nodes: &[Node],
    longest_ttl: Duration,
    servers: &[Seen],
    findings: &mut Findings,
) {
    let quorum = op_timeout::connect(|| Quorum::connect(url)).await;
    let votes = quorum.as_ref().map_or(nodes.len() / 2 + 1, Quorum::votes);
    check_size(nodes.len(), votes, findings);
    let why = "This server has several votes, and the quorum depends on it.";
    check_distinct(Level::Error, why, nodes.len(), servers, findings);
    let found = format!("longest_ttl is {}", duration::text(longest_ttl));
    if longest_ttl >= DEFAULT_TTL {
        findings.ok("longest-ttl", found);
    } else {
        let why = "A lock with a longer ttl is refused, and the default ttl is 30s.";
        let fix = [
            "longest_ttl=60s in the URL of every client, then tenure quorum set-options; or a shorter ttl for every lock",
        ];
        findings.note("longest-ttl", found, why, &fix);
    }
    match quorum {
        Ok(quorum) => {
            check_votes(&quorum.status().await, votes, longest_ttl, findings);
            check_members(quorum.members().await, nodes, findings);
        }
        Err(error) => {
            let why = "Without a majority no lock can be taken or renewed. Held locks expire.";
            findings.error("majority", error.to_string(), why, &[&fix_for(&error, "start the nodes that are down")]);
        }
    }
}

pub(super) async fn check_ring(url: &str, nodes: &[Node], servers: &[Seen], findings: &mut Findings) {
    let why = "The locks are spread over names, but not over servers.";
    check_distinct(Level::Warning, why, nodes.len(), servers, findings);
    match op_timeout::connect(|| Quorum::connect(url)).await {
        Ok(ring) => {
            findings.ok("size", format!("{} nodes, each with a part of the locks", nodes.len()));
            check_members(ring.members().await, nodes, findings);
        }
        Err(error) => {
            findings.error(
                "open",
                error.to_string(),
                "No lock can be taken or renewed.",
                &[&fix_for(&error, "see the nodes above")],
            );
        }
    }
}

/// Warns if a server that is used alone belongs to a quorum.
pub(super) async fn check_single(session: &Session, server: &Server, findings: &mut Findings) {
    let answer = session.ask(&["MGET", &format!("{}:quorum", server.prefix())]).await;
    if let Ok([RedisValue::Text(_)]) = answer.as_ref().map(RedisValue::items) {
        let why = "A lock from this server alone does not exclude those who take the same lock from the quorum.";
        let fix = ["name all nodes: redlock://HOST,HOST,HOST; or give these locks their own prefix: ?prefix=NAME"];
        findings.warning("quorum", "this server is a node of a quorum", why, &fix);
    }
}

/// Whether the stored members are not those of the URL.
pub(super) fn has_other_members(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| finding.check == "members" && finding.level == Level::Note)
}

/// Opens a quorum or a ring, and reads its members. Until then it only knows the nodes of the URL.
pub(super) async fn open(url: &str) -> tenure::Result<Arc<dyn Store>> {
    let group = op_timeout::connect(|| Quorum::connect(url)).await?;
    group.members().await?;
    Ok(Arc::new(group))
}

/// The way out of an error: `usual`, unless it is a timeout.
fn fix_for(error: &tenure::Error, usual: &str) -> String {
    if crate::shared::exit::is_silent(error) { fix_for_silence() } else { usual.to_owned() }
}

fn fix_for_silence() -> String {
    format!("nodes that do not answer are down or slow; if they run, {}", op_timeout::GROUP_ADVICE)
}

fn check_size(nodes: usize, votes: usize, findings: &mut Findings) {
    let found = format!("{nodes} nodes; {votes} must agree, so {} may be down", nodes - votes);
    let fix = ["use three nodes, or five"];
    match nodes {
        1 | 2 => findings.warning("size", found, "If any node is down, no lock can be taken.", &fix),
        _ if votes == nodes => {
            findings.warning("size", found, "If any node is down, no lock can be taken.", &["give fewer votes"])
        }
        _ if nodes.is_multiple_of(2) && votes == nodes / 2 + 1 => {
            findings.note("size", found, "With one node less, just as many may be down, and locks are faster.", &fix);
        }
        _ => findings.ok("size", found),
    }
}

/// Checks whether two names are the same server.
fn check_distinct(level: Level, why: &str, nodes: usize, servers: &[Seen], findings: &mut Findings) {
    let known: Vec<(&String, &String)> = servers.iter().filter_map(|(name, id)| Some((name, id.as_ref()?))).collect();
    let mut is_distinct = known.len() == nodes;
    for (i, (name, id)) in known.iter().enumerate() {
        if let Some((other, _)) = known[..i].iter().find(|(_, other)| other == id) {
            is_distinct = false;
            let found = format!("{other} and {name} are the same server");
            findings.add(level, "apart", found, why, &["run each node on its own server and machine"]);
        }
    }
    if is_distinct {
        findings.ok("apart", "each node is a server of its own");
    }
}

fn check_votes(nodes: &[NodeStatus], votes: usize, longest_ttl: Duration, findings: &mut Findings) {
    let names = |is: fn(&NodeStatus) -> bool| {
        nodes.iter().filter(|node| is(node)).map(|node| node.name.as_str()).collect::<Vec<_>>()
    };
    let (voting, new) = (names(|node| node.up && node.votes), names(|node| node.up && !node.votes));
    let (down, silent) = (names(|node| !node.up && !is_silent(node)), names(is_silent));
    let mut found = format!("{} of {} members vote", voting.len(), nodes.len());
    if !new.is_empty() {
        let time = duration::text(longest_ttl);
        found += &format!("; no vote until they have run for {time}: {}", new.join(", "));
    }
    if !down.is_empty() {
        found += &format!("; down: {}", down.join(", "));
    }
    let usual = [
        "start the nodes that are down; wait for those that were just started",
        "tenure quorum init    if nobody has used the quorum yet",
        "appendfsync always    so that a node can vote right after a restart",
        "ACL SETUSER USER +info +config|get    if the clients' user may not ask",
    ];
    let mut fix = if new.is_empty() && down.is_empty() { Vec::new() } else { usual.to_vec() };
    let for_silence = fix_for_silence();
    if !silent.is_empty() {
        found += &format!("; down or slow: {}", silent.join(", "));
        fix.push(&for_silence);
    }
    if voting.len() == nodes.len() {
        findings.ok("votes", found);
    } else if voting.len() >= votes {
        findings.note("votes", found, "Locks work, but fewer other nodes may go down.", &fix);
    } else {
        findings.error("votes", found, "That is too few, so no lock can be taken or renewed now.", &fix);
    }
}

fn check_members(members: tenure::Result<Members>, nodes: &[Node], findings: &mut Findings) {
    let Members { members, becoming, .. } = match members {
        Ok(members) => members,
        Err(error) if error.kind() == ErrorKind::Invalid => {
            let why =
                "Two clients with different nodes or options could both get the same lock, so this URL is refused.";
            let fix = ["give the stored members and options in the URL, or change them: tenure quorum --help"];
            return findings.error("members", error.to_string(), why, &fix);
        }
        Err(error) => {
            let why =
                "Clients that cannot read the list of members soon stop granting locks (members_ttl, 10s by default).";
            return findings.error(
                "members",
                error.to_string(),
                why,
                &[&fix_for(&error, "start the members that are down")],
            );
        }
    };
    let old = members.join(", ");
    if let Some(becoming) = becoming {
        let found = format!("a change is in progress or was interrupted: from {old} to {}", becoming.join(", "));
        let why = "Until it ends, a majority of the old and a majority of the new members must agree.";
        return findings.warning("members", found, why, &["tenure quorum finish    or: tenure quorum undo"]);
    }
    let named: Vec<&str> = nodes.iter().map(Node::name).collect();
    if named.len() == members.len() && members.iter().all(|name| named.contains(&name.as_str())) {
        return findings.ok("members", "as in the URL");
    }
    let found = format!("they are {old}, but the URL names {}", named.join(", "));
    let why = "Clients follow changes by themselves, as long as enough of the nodes in the URL are still members.";
    findings.note("members", found, why, &[&format!("name the members in the URL: {}", members.join(","))]);
}
