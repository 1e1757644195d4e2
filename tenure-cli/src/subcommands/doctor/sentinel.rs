//! Checks Sentinels: how many there are, whether they agree on the master, and whether they can fail over.

use std::collections::{BTreeSet, HashMap};

use tenure::internals::{RedisValue, Server};

use super::finding::Findings;
use super::server;
use crate::shared::store::op_timeout;

/// Asks each Sentinel. Returns the master's address according to most of them.
pub(super) async fn check(sentinels: &[Server], master: &str, findings: &mut Findings) -> Option<(String, u16)> {
    let (mut views, mut can_fail_over) = (Vec::new(), false);
    for sentinel in sentinels {
        match ask(sentinel, master).await {
            Err(error) => {
                let why = "There is one Sentinel less to vote for a failover, and to tell clients about it.";
                let found = format!("{}: {error}", sentinel.name());
                findings.warning("sentinel", found, why, &["start it, or correct the URL"]);
            }
            Ok((RedisValue::Refused(error), _)) => {
                let found = format!("{} does not know the master {master:?}: {error}", sentinel.name());
                let fix = [
                    "use the name from `sentinel monitor NAME …` in the URL",
                    "ACL SETUSER watcher on >PASSWORD resetchannels &+switch-master +subscribe +sentinel|get-master-addr-by-name \
                     +sentinel|master +sentinel|replicas +sentinel|ckquorum",
                ];
                findings.error("sentinel", found, "Clients cannot learn from it where the master is.", &fix);
            }
            Ok((view, quorum)) => {
                can_fail_over |= quorum.text().starts_with("OK");
                views.push(server::pairs(&view));
            }
        }
    }
    let first = views.first()?;
    check_count(sentinels.len(), first, findings);
    if !can_fail_over {
        let fix = ["redis-cli -p 26379 SENTINEL CKQUORUM NAME    shows the reason"];
        findings.warning(
            "failover",
            "no Sentinel can start a failover now",
            "If the master dies, nobody takes over.",
            &fix,
        );
    }
    check_down_after(first, findings);
    check_agreement(&views, findings)
}

async fn ask(sentinel: &Server, master: &str) -> tenure::Result<(RedisValue, RedisValue)> {
    let session = op_timeout::connect(|| sentinel.connect()).await?;
    Ok((session.ask(&["SENTINEL", "MASTER", master]).await?, session.ask(&["SENTINEL", "CKQUORUM", master]).await?))
}

fn check_count(named: usize, view: &HashMap<String, String>, findings: &mut Findings) {
    let number = |name: &str| view.get(name).and_then(|text| text.parse::<usize>().ok()).unwrap_or(0);
    let (all, quorum) = (number("num-other-sentinels") + 1, number("quorum"));
    let found = format!("{all} Sentinels, {named} of them in the URL; quorum {quorum}");
    if all < 3 {
        let why = "A failover needs a majority of all Sentinels. With fewer than three, none may be down.";
        findings.warning("sentinels", found, why, &["run three, each on its own machine"]);
    } else if quorum > all / 2 + 1 || quorum < 2 {
        let why = "With a quorum of 1, one Sentinel alone can declare the master dead. With a high one, a few Sentinels that are \
                   down prevent a failover.";
        findings.note("sentinels", found, why, &[&format!("sentinel set NAME quorum {}", all / 2 + 1)]);
    } else if named < all {
        let why = "A client that cannot reach the Sentinels in the URL does not find the master.";
        findings.note("sentinels", found, why, &["name all of them in the URL"]);
    } else {
        findings.ok("sentinels", found);
    }
}

fn check_down_after(view: &HashMap<String, String>, findings: &mut Findings) {
    let Some(millis) = view.get("down-after-milliseconds").and_then(|text| text.parse::<u64>().ok()) else { return };
    let found = format!("down-after-milliseconds is {millis}");
    if millis <= 10_000 {
        return findings.ok("down-after", found);
    }
    let why = "A dead master is replaced some seconds after this time. Locks with a shorter ttl expire before; the default ttl is \
               30s.";
    findings.note("down-after", found, why, &["sentinel down-after-milliseconds NAME 5000"]);
}

fn check_agreement(views: &[HashMap<String, String>], findings: &mut Findings) -> Option<(String, u16)> {
    let address = |view: &HashMap<String, String>| Some((view.get("ip")?.clone(), view.get("port")?.parse().ok()?));
    let addresses: Vec<(String, u16)> = views.iter().filter_map(address).collect();
    let distinct: BTreeSet<&(String, u16)> = addresses.iter().collect();
    let shown: Vec<String> = distinct.iter().map(|(host, port)| format!("{host}:{port}")).collect();
    if distinct.len() > 1 {
        let found = format!("they name several masters: {}", shown.join(", "));
        let why = "A failover is in progress, or some Sentinels are cut off. No lock can be taken until enough of them agree.";
        findings.error("agreement", found, why, &["check again in some seconds; then read their logs"]);
    } else {
        findings.ok("agreement", format!("all name {}", shown.concat()));
    }
    distinct.into_iter().max_by_key(|address| addresses.iter().filter(|other| other == address).count()).cloned()
}
