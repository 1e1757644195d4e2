//! Checks the permissions of a Redis user, and writes the commands that add the missing ones.
//!
//! The user exists already, and an application may depend on it. So the commands only add, and set no password. Redis
//! refuses a whole command that adds a pattern to a user with `~*` or `&*`, so a pattern only joins the other rights if
//! the server has shown that the user lacks it.

use tenure::Error;
use tenure::internals::{Cause, LackingRights, RedisValue, Server, Session, cause};

use super::finding::{CANNOT_OPEN, Findings, NO_FIX, with_remark};

/// The commands that all locks need, besides one that loads scripts. The last two are optional, but they make long
/// queues cheaper.
const COMMANDS: &str = "+evalsha +publish +subscribe +scan +ping +time +get +set +del +pttl +pexpire +xadd +xrange +mget +type +getrange +setrange";
const SENTINEL_COMMANDS: &str =
    "+subscribe +sentinel|get-master-addr-by-name +sentinel|master +sentinel|replicas +sentinel|ckquorum";
const UNLESS_ALL_KEYS: &str = "unless the user has ~*";
const UNLESS_ALL_CHANNELS: &str = "unless the user has &*, or this is Redis 6.0";
const ON_EACH_SERVER: &str = "do that on each server, also on replicas, and keep it with ACL SAVE or CONFIG REWRITE";

/// Whether the user lacks a right. Other refusals come from a server without that command.
pub(super) fn is_denied(answer: &RedisValue) -> bool {
    matches!(answer, RedisValue::Refused(why) if why.contains("NOPERM"))
}

/// Whether the server denies a key, a channel or a database, and not the command. The error begins with the user's name,
/// which may contain such a `noun` too.
fn denies_access(answer: &RedisValue, noun: &str) -> bool {
    let RedisValue::Refused(why) = answer else { return false };
    why.split_once("permissions to access").is_some_and(|(_, what)| what.contains(noun))
}

/// The command that adds `rules` to the server's user. `USER` is a placeholder, if the URL does not show the name.
pub(super) fn set_user(server: &Server, rules: &str) -> String {
    format!("ACL SETUSER {} {rules}", server.user().unwrap_or("USER"))
}

/// Reports the permissions that the user lacks, both necessary and optional ones.
pub(super) async fn check(server: &Server, findings: &mut Findings) {
    // This fails if a necessary right is missing, and otherwise says which optional rights are missing.
    let LackingRights { lacks_ranges, lacks_common_clock } = match server.lacking_rights().await {
        Ok(lacking) => lacking,
        Err(error) => return report_failure_to_open(server, &error, findings).await,
    };
    findings.ok("permissions", "all that locks need");

    // With GETRANGE and SETRANGE, an operation reads and writes only a part of a lock's record.
    if lacks_ranges {
        let why =
            "Each operation then rewrites the lock's whole queue. Hundreds of waiting processes overload the server.";
        let fix = with_remark(&set_user(server, "+getrange +setrange"), "then restart the clients");
        // The check is called "crowds", because the right only matters for locks with very many waiters.
        findings.note("crowds", "this user may not call GETRANGE and SETRANGE", why, &[&fix]);
    }

    // The common clock is the key `tenure:clock`. With `names=plain`, the clients of all prefixes take their fences
    // from it.
    if lacks_common_clock {
        let why =
            "With names=plain, clients of all prefixes share their locks. Their fences only rise by a common clock.";
        let fix = with_remark(&set_user(server, "~tenure:clock*"), "then restart the clients");
        findings.warning("fences", "this user may not write the key tenure:clock", why, &[&fix]);
    }
}

async fn report_failure_to_open(server: &Server, error: &Error, findings: &mut Findings) {
    match cause(error) {
        Cause::NoRight => {
            let fix = match server.connect().await {
                Ok(session) => fix_for_locks(server, &session).await,
                Err(_) => fix_for_login(server),
            };
            let fix: Vec<&str> = fix.iter().map(String::as_str).collect();
            let why = "Locks and their listings need these permissions, and no others.";
            findings.error("permissions", error.to_string(), why, &fix);
        }
        // The check of the version has reported it.
        Cause::TooOld => {}
        _ => findings.error("open", error.to_string(), CANNOT_OPEN, NO_FIX),
    }
}

/// Whether the user may use the keys or the channels of locks.
enum Pattern {
    Allowed,
    Lacking,
    /// The server has refused the commands before it looked at their key or channel.
    Unknown,
}

impl Pattern {
    /// Reads the answers to commands on one key or channel. `noun` says which it is.
    fn of(answers: &[RedisValue], noun: &str) -> Self {
        if answers.iter().any(|answer| denies_access(answer, noun)) {
            Self::Lacking
        } else if answers.is_empty() || answers.iter().any(is_denied) {
            Self::Unknown
        } else {
            Self::Allowed
        }
    }
}

/// The lines that give the user all rights for locks.
async fn fix_for_locks(server: &Server, session: &Session) -> Vec<String> {
    let prefix = server.prefix();
    let ask = async |commands: &[&[&str]]| session.ask_many(commands).await.unwrap_or_default();
    // Nobody uses this key or this channel. The expiry is invalid, so `SET` writes nothing.
    let key = format!("{prefix}:doctor");
    let on_key = ask(&[&["GET", &key], &["SET", &key, "", "PX", ""]]).await;
    let on_channel = ask(&[&["PUBLISH", &format!("{prefix}:inbox:doctor"), ""]]).await;
    let on_loading = ask(&[&["SCRIPT", "LOAD", "return 0"]]).await;

    let has_no_script_load = matches!(&on_loading[..], [answer @ RedisValue::Refused(_)] if !is_denied(answer));
    let mut rules = vec![if has_no_script_load { "+eval" } else { "+script|load" }, COMMANDS];
    let mut further_lines = Vec::new();
    let keys = format!("~{prefix}:*");
    let channels = format!("&{prefix}:inbox:*");
    for (rule, pattern, remark) in [
        (&keys, Pattern::of(&on_key, "key"), UNLESS_ALL_KEYS),
        (&channels, Pattern::of(&on_channel, "channel"), UNLESS_ALL_CHANNELS),
    ] {
        match pattern {
            Pattern::Allowed => {}
            Pattern::Lacking => rules.push(rule),
            Pattern::Unknown => further_lines.push(with_remark(&set_user(server, rule), remark)),
        }
    }

    // Some options in the URL need rights of their own.
    for rule in server.further_rights() {
        if rule.starts_with('~') {
            further_lines.push(with_remark(&set_user(server, rule), UNLESS_ALL_KEYS));
        } else {
            rules.push(rule);
        }
    }
    if on_key.iter().any(|answer| denies_access(answer, "database")) {
        further_lines.push(allow_database(server));
    }

    let mut lines = vec![set_user(server, &rules.join(" "))];
    lines.extend(further_lines);
    lines.push("on Redis 6.0, add +hello, and leave out a rule with | if the user has that whole command".to_owned());
    lines.push(ON_EACH_SERVER.to_owned());
    lines
}

/// The lines for a user who lacks a right that connecting needs.
pub(super) fn fix_for_login(server: &Server) -> Vec<String> {
    vec![set_user(server, "+hello +select"), allow_database(server)]
}

/// The rule `db=` replaces the user's list of databases.
fn allow_database(server: &Server) -> String {
    let remark = "on Valkey, if ACL GETUSER shows a list of databases: that list, and the database of the URL";
    with_remark(&set_user(server, "db=LIST"), remark)
}

/// The lines that give the user of a Sentinel all rights.
pub(super) fn fix_for_sentinel(sentinel: &Server) -> [String; 2] {
    let channel = set_user(sentinel, "&+switch-master");
    [
        with_remark(&set_user(sentinel, SENTINEL_COMMANDS), "on this Sentinel"),
        with_remark(&channel, UNLESS_ALL_CHANNELS),
    ]
}
