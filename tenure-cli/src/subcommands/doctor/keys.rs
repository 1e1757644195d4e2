//! Scans the keys under our prefix for locks without an expiry, and for values that are not locks.

use tenure::Error;
use tenure::internals::{RedisValue, Server, Session};

use super::finding::{Findings, Level};
use super::names::{Names, is_record};
use super::server::{is_denied, skipped};
use crate::shared::output::count;

/// How many keys the server scans in one step. SCAN walks over all its keys, ours or not.
const PAGE: usize = 10_000;
/// How many keys a finding names.
const NAMED: usize = 3;

/// Looks at about `limit` keys. Returns whether it saw the note of a job.
pub(super) async fn check(
    session: &Session,
    server: &Server,
    limit: usize,
    findings: &mut Findings,
) -> Result<bool, Error> {
    let (mut locks, mut without_expiry, mut foreign) = (0, Vec::new(), Vec::new());
    let (mut scanned, mut cursor) = (0, "0".to_owned());
    let (mut names, mut has_notes) = (Names::default(), false);
    let (step, note) = (limit.clamp(1, PAGE), format!("{}:note:{{", server.prefix()));
    while scanned == 0 || (cursor != "0" && scanned < limit) {
        let page = session.ask(&["SCAN", &cursor, "COUNT", &step.to_string()]).await?;
        if let RedisValue::Refused(_) = page {
            let why = "Locks do not need it. `tenure ls`, `tenure jobs`, the exporter and a change of members do.";
            let unchecked = "keys without an expiry, values of other programs, and the option names";
            skipped("SCAN", is_denied(&page), unchecked, (Level::Note, why), findings);
            return Ok(has_notes);
        }
        let found = page.items().get(1).map_or(&[][..], RedisValue::items);
        let (keys, others): (Vec<_>, Vec<_>) =
            found.iter().map(RedisValue::text).partition(|key| server.is_lock(key.as_bytes()));
        has_notes |= others.iter().any(|key| key.starts_with(&note));
        names.look(session, server, &keys, &others).await?;
        let commands: Vec<[&str; 2]> = keys.iter().flat_map(|key| [["PTTL", key], ["TYPE", key]]).collect();
        let answers = session.ask_many(&commands.iter().map(|words| &words[..]).collect::<Vec<_>>()).await?;
        if answers.iter().any(|answer| matches!(answer, RedisValue::Refused(_))) {
            // Locks need the same permissions, so their check reports what is missing.
            return Ok(has_notes);
        }
        for (key, answer) in keys.into_iter().zip(answers.chunks_exact(2)) {
            match (&answer[0], answer[1].text().as_str()) {
                // It has expired since.
                (RedisValue::Number(-2), _) | (_, "none") => {}
                (RedisValue::Number(-1), "string") => without_expiry.push(key),
                (_, "string") => locks += 1,
                (_, "hash") if is_record(&session.ask(&["HGET", &key, "h"]).await?) => locks += 1,
                _ => foreign.push(key),
            }
        }
        cursor = page.items().first().map(RedisValue::text).unwrap_or_default();
        scanned += step;
    }
    let scope = if cursor == "0" { String::new() } else { format!(", among the first {scanned} keys of the server") };
    if without_expiry.is_empty() && foreign.is_empty() {
        findings.ok("keys", format!("{}, each with an expiry{scope}", count(locks, "lock")));
    }
    if !without_expiry.is_empty() {
        let found =
            format!("{} without an expiry{scope}: {}", count(without_expiry.len(), "lock"), some(&without_expiry));
        let why = "Locks always have an expiry, so another program has set or changed them. They stay taken for ever.";
        let fix = ["redis-cli PEXPIRE KEY 86400000    one day, which is longer than anybody holds this lock"];
        findings.error("expiry", found, why, &fix);
    }
    if !foreign.is_empty() {
        let found = format!("{} of another program{scope}: {}", count(foreign.len(), "value"), some(&foreign));
        let why = "They have the keys of locks, so these locks cannot be taken. Their values are never changed.";
        let prefix = server.prefix();
        let fix = format!("remove them, or give all locks another prefix: ?prefix={prefix}-locks in every URL");
        findings.warning("foreign", found, why, &[&fix]);
    }
    names.report(findings);
    Ok(has_notes)
}

/// The first of the keys.
fn some(keys: &[String]) -> String {
    let more = if keys.len() > NAMED { " and others" } else { "" };
    format!("{}{more}", keys[..keys.len().min(NAMED)].join(", "))
}
