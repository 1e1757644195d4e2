//! Checks a Redis Cluster: whether all slots are served, and whether each master has a replica.

use tenure::internals::{RedisValue, Server, Session};

use super::finding::Findings;
use crate::shared::store::op_timeout;

/// Asks the first node that answers. Returns the masters, or that node if it does not tell them.
pub(super) async fn check(seeds: &[Server], findings: &mut Findings) -> Vec<Server> {
    let Some((seed, session)) = connect(seeds, findings).await else { return Vec::new() };
    let answers = session.ask_many(&[&["CLUSTER", "INFO"], &["CLUSTER", "NODES"]]).await;
    if let Ok([RedisValue::Text(info), RedisValue::Text(nodes)]) = answers.as_deref() {
        check_slots(&String::from_utf8_lossy(info), findings);
        return check_nodes(seed, &String::from_utf8_lossy(nodes), findings);
    }
    let refusal = answers.into_iter().flatten().find_map(|answer| match answer {
        RedisValue::Refused(error) => Some(error),
        _ => None,
    });
    let found = format!("{} does not describe its cluster: {}", seed.name(), refusal.unwrap_or_default());
    let why = "It is no cluster, or this user may not ask. Only this server was checked.";
    let fix = [
        "use redis:// if it is no cluster or has one address for all shards; otherwise ACL SETUSER USER +cluster|info +cluster|nodes",
    ];
    findings.warning("cluster", found, why, &fix);
    vec![seed.clone()]
}

async fn connect<'a>(seeds: &'a [Server], findings: &mut Findings) -> Option<(&'a Server, Session)> {
    let mut first = None;
    for seed in seeds {
        match op_timeout::connect(|| seed.connect()).await {
            Ok(session) => first = first.or(Some((seed, session))),
            Err(error) => {
                let why = "A client that reaches none of the nodes in the URL does not find the cluster.";
                findings.warning("seed", error.to_string(), why, &["start it, or name other nodes in the URL"]);
            }
        }
    }
    first
}

fn check_slots(info: &str, findings: &mut Findings) {
    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or("?");
    let (state, slots) = (field("cluster_state"), field("cluster_slots_ok"));
    let found = format!("state {state}, {slots} of 16384 slots are served");
    if (state, slots) == ("ok", "16384") {
        return findings.ok("slots", found);
    }
    let why =
        "Locks in the other slots cannot be taken or renewed; with cluster-require-full-coverage yes, no lock can.";
    findings.error("slots", found, why, &["redis-cli --cluster check HOST:PORT    then: --cluster fix"]);
}

/// Each line of `nodes` is `id ip:port@bus[,host] flags master … slots`. Returns the masters with slots.
fn check_nodes(seed: &Server, nodes: &str, findings: &mut Findings) -> Vec<Server> {
    let nodes = nodes.lines().map(|line| line.split(' ').collect::<Vec<&str>>()).filter(|fields| fields.len() >= 8);
    let is_down = |fields: &Vec<&str>| fields[2].split(',').any(|flag| flag.starts_with("fail") || flag == "noaddr");
    let (down, up): (Vec<_>, Vec<_>) = nodes.partition(is_down);
    for fields in down {
        let why =
            "If it is a master, its locks wait for a replica to take over. If it is a replica, it cannot take over.";
        let fix = ["start it, or redis-cli --cluster del-node HOST:PORT ID"];
        findings.warning("node", format!("{} is {}", fields[1], fields[2]), why, &fix);
    }
    let (mut masters, mut without_replica) = (Vec::new(), Vec::new());
    for fields in up.iter().filter(|fields| fields[2].contains("master") && fields.len() > 8) {
        let address = fields[1].split(['@', ',']).next().unwrap_or_default();
        let Some((host, port)) = address.rsplit_once(':') else { continue };
        if !up.iter().any(|other| other[3] == fields[0]) {
            without_replica.push(address);
        }
        if let Ok(port) = port.parse() {
            masters.push(if host.is_empty() { seed.clone() } else { seed.at(host, port) });
        }
    }
    if without_replica.is_empty() {
        findings.ok("spares", format!("{} masters, each with a replica", masters.len()));
    } else {
        let found = format!("no replica: {}", without_replica.join(", "));
        let why = "If this master dies, its slots and all locks in them are lost.";
        findings.warning("spares", found, why, &["redis-cli --cluster add-node NEW:PORT HOST:PORT --cluster-slave"]);
    }
    masters
}
