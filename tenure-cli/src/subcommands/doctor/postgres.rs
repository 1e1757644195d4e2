//! Checks a Postgres database: connectivity, tables, durability and notifications.

use std::collections::BTreeSet;

use tenure::internals::{Cause, LockTables, PostgresServer, cause};
use tenure::store::PostgresClient;

use super::finding::{CANNOT_OPEN, Findings, IF_LOCKS_MOVE, Level, NO_FIX, with_remark};
use super::rows::rows_or_warning;
use super::server::Role;
use super::{clocks, grants};
use crate::shared::output::count;
use crate::shared::schema;
use crate::shared::store::op_timeout;

/// The oldest supported `server_version_num`.
const OLDEST: u32 = 120_000;

/// Returns whether the server is reachable.
pub(super) async fn check(url: &str, role: Role, findings: &mut Findings) -> bool {
    let client = match op_timeout::retry_if_slow(|| tenure::open(url)).await {
        Ok(client) => client,
        Err(error) => {
            // A permanent error, such as a missing table, does not mean that the server is down.
            let is_up = !error.is_transient();
            let fix: &[&str] = if cause(&error) == Cause::NeedsMigration { &["tenure migrate"] } else { NO_FIX };
            let found = op_timeout::message_with_hint_if_slow(error, op_timeout::HINT);
            findings.error("open", found, CANNOT_OPEN, fix);
            return is_up;
        }
    };

    // This only fails on an invalid URL, and the URL just worked.
    let Ok(mut server) = PostgresServer::new(url) else { return true };
    check_lock_tables(&mut server, findings).await;
    match schema::postgres::differences(&server).await {
        Ok(differences) => findings.tables(&differences),
        Err(error) => {
            findings.warning("skipped", error.to_string(), "As a result, the tables were not checked.", NO_FIX)
        }
    }

    check_primaries(&server, findings).await;
    check_standbys(&mut server, findings).await;
    grants::check_exposure(&mut server, findings).await;
    check_notifications(&client, findings);
    if matches!(role, Role::QuorumNode(_))
        && let Err(error) = clocks::check_store(&**client.store(), role, findings).await
    {
        findings.warning("skipped", error.to_string(), "As a result, the clock was not checked.", NO_FIX);
    }
    check_settings(&mut server, findings).await;
    true
}

/// Checks that `NOTIFY` messages, which wake waiters, arrive. The store tested this when it was opened.
fn check_notifications(client: &tenure::Client, findings: &mut Findings) {
    if client.store().capabilities().notifications {
        findings.ok("notifications", "they arrive");
    } else {
        let why = "Waiters poll every 5 to 100 ms instead. A connection pooler in transaction mode doesn't deliver \
                   notifications. The server may also be slow: a client gives up if it cannot start listening within \
                   10s.";
        let fix = [
            "behind a pooler, add ?listen_url=URL to the store's URL, where URL is a direct connection, \
             percent-encoded",
            "if you have a listen_url, run `tenure doctor` on it: it does not inherit the user, password or sslmode of \
             the store's URL",
            "otherwise, find out what is slowing down the server or the network",
        ];
        findings.note("notifications", "they do not arrive", why, &fix);
    }
}

async fn check_settings(server: &mut PostgresServer, findings: &mut Findings) {
    let statement = "SELECT name || '=' || setting FROM pg_settings WHERE name IN \
                     ('server_version_num', 'transaction_read_only', 'fsync', 'full_page_writes')";
    let settings = rows_or_warning(server, statement, &[], "the server's settings", findings).await;
    for setting in &settings {
        let Some((name, value)) = setting.split_once('=') else { continue };
        match (name, value) {
            ("server_version_num", version) => {
                let is_too_old = version.parse::<u32>().is_ok_and(|number| number < OLDEST);
                if is_too_old {
                    findings.error(
                        "version",
                        version,
                        "Only version 12 and newer are supported.",
                        &["update the server"],
                    );
                } else {
                    findings.ok("version", version);
                }
            }
            ("transaction_read_only", "on") => {
                let fix = [
                    "connect to the primary",
                    "only if no other server has replaced this one: default_transaction_read_only = off",
                ];
                let why = "Locks can be listed here, but not taken. An old primary may be read-only on purpose: writes \
                           to it would be lost, including your application's.";
                findings.error("role", "it is read-only", why, &fix);
            }
            ("fsync" | "full_page_writes", "off") => {
                let why = "If the machine crashes, held locks may be lost and the database may be corrupted.";
                findings.error("durability", format!("{name} = off"), why, &[&format!("set {name} = on")]);
            }
            _ => {}
        }
    }
}

/// Checks the lock table that the URL resolves to, and looks for lock tables in other schemas.
async fn check_lock_tables(server: &mut PostgresServer, findings: &mut Findings) {
    let LockTables { chosen: table, others } = match server.lock_tables().await {
        Ok(tables) => tables,
        Err(error) => {
            let found = op_timeout::message_with_hint_if_slow(error, op_timeout::HINT);
            findings.error("open", found, CANNOT_OPEN, NO_FIX);
            return;
        }
    };

    grants::check(server, &table, findings).await;
    grants::check_row_security(&table, findings);

    if !others.is_empty() {
        let names: Vec<_> = others.iter().map(|other| &other.schema).take(10).collect();
        let found =
            format!("the locks are in the schema {:?}, and there are other lock tables in {names:?}", table.schema);
        let fix = ["stop all clients that share locks, and give them the same ?schema=NAME"];
        let why = format!(
            "Clients that use different tables do not exclude each other. The other tables may belong to another \
             application. {IF_LOCKS_MOVE}"
        );
        let level = if server.names_one_schema() { Level::Note } else { Level::Warning };
        findings.add(level, "schema", found, &why, &fix);
    }
}

/// Checks that only one server in the URL is writable. Clients may use any such server, so two could grant one lock.
async fn check_primaries(server: &PostgresServer, findings: &mut Findings) {
    let hosts = server.hosts();
    if hosts.len() == 1 {
        return;
    }

    // Each writable host returns its start time, which is the same for two names of one server.
    let statement = "SELECT extract(epoch FROM pg_postmaster_start_time())::text WHERE current_setting('transaction_read_only') = 'off'";
    let mut start_times = BTreeSet::new();
    for mut host in hosts {
        let Ok(rows) = host.query(statement, &[]).await else { continue };
        start_times.extend(rows);
    }

    if start_times.len() > 1 {
        let found = format!("{} servers in the URL accept writes", start_times.len());
        let why = "Each of them grants the same lock.";
        findings.error("hosts", found, why, &["stop all clients, and list only one primary and its standbys"]);
    }
}

/// Checks whether grants are replicated synchronously.
async fn check_standbys(server: &mut PostgresServer, findings: &mut Findings) {
    // Returns seven values, one per row.
    let statement = concat!(
        "SELECT unnest(ARRAY[",
        "current_setting('synchronous_standby_names'), ",
        "current_setting('synchronous_commit'), ",
        // Connected synchronous replicas. Without `pg_read_all_stats`, every replica's state reads as NULL. Those may
        // be synchronous, so count them too.
        "count(*) FILTER (WHERE sync_state IN ('sync', 'quorum') OR state IS NULL)::text, ",
        // The same, plus those that could replace a synchronous replica.
        "count(*) FILTER (WHERE sync_state IN ('sync', 'quorum', 'potential') OR state IS NULL)::text, ",
        // Whether we can see the replicas' states.
        "pg_has_role('pg_read_all_stats', 'USAGE')::text, ",
        "quote_ident(current_user), ",
        // Replicas that could take over. That excludes backups, and logical subscribers, which are the only ones
        // connected to a database.
        "count(*) FILTER (WHERE application_name !~ '^(pg_basebackup|pg_receivewal|barman_)' ",
        "AND coalesce(state, 'streaming') = 'streaming' AND (SELECT datid FROM pg_stat_get_activity(pid)) IS NULL)::text",
        "]) FROM pg_stat_replication ",
        // Return no rows on a replica.
        "HAVING NOT pg_is_in_recovery()",
    );
    let rows = rows_or_warning(server, statement, &[], "the standbys", findings).await;
    // No rows means that the server is a replica, or that the query failed.
    let [standby_names, synchronous_commit, connected_standbys, with_spares, may_see_states, user, successors] =
        rows.as_slice()
    else {
        return;
    };

    if standby_names.is_empty() {
        note_unconfirmed_grants(successors.parse().unwrap_or(0), findings);
        return;
    }
    let needed = standbys_needed(standby_names);
    let connected = connected_standbys.parse().unwrap_or(0);
    if connected < needed {
        let found = match connected {
            0 => "no synchronous standby is connected".to_owned(),
            _ => format!("only {connected} of {needed} synchronous standbys are connected"),
        };
        let fix = ["start the standby, or correct synchronous_standby_names"];
        let why = "Every grant and renewal waits for a missing standby, so none of them succeeds.";
        findings.error("failover", found, why, &fix);
        // With the advice below, the application's commits would hang too.
        return;
    }

    if may_see_states == "true" {
        findings.ok("failover", "a synchronous standby confirms grants");
    } else {
        let why = "A program that passes its own pool to the store does not notice if a commit stops waiting for an \
             unresponsive standby.";
        let grant =
            with_remark(&format!("GRANT pg_read_all_stats TO {user}"), "as a superuser; the user needs INHERIT");
        let fix = [grant.as_str()];
        findings.note("failover", "grants wait for a synchronous standby, whose state this user cannot see", why, &fix);
    }

    if with_spares.parse() == Ok(needed) {
        note_no_spare_standby(needed, findings);
    }

    if synchronous_commit == "off" || synchronous_commit == "local" {
        let why = "tenure still waits for the standby, but the work done under a lock does not, so a failover may undo \
                   it. Older clients may not wait either. With the fix, all of your application's commits hang while \
                   too few standbys confirm them.";
        let found = format!("synchronous_commit = {synchronous_commit}");
        findings.warning("failover", found, why, &["set synchronous_commit = on"]);
    }
}

/// The number in a setting such as `ANY 2 (a, b)` or `2 (a, b)`. A plain list needs one standby.
fn standbys_needed(standby_names: &str) -> u32 {
    let before_quoted_names = standby_names.split('"').next().unwrap_or_default();
    let number = before_quoted_names.split_once('(').and_then(|(method, _)| method.split_whitespace().next_back());
    number.and_then(|number| number.parse().ok()).unwrap_or(1)
}

fn note_no_spare_standby(needed: u32, findings: &mut Findings) {
    let found = format!("commits wait for {}, and there is no spare", count(needed as usize, "standby"));
    let why = "While a synchronous standby is down, all commits hang, including your application's, and held locks \
               expire. Without a synchronous standby, a failover can lose the latest grants, and other clients can \
               then take those locks.";
    let fix = [
        "add a standby that synchronous_standby_names matches, and keep the number that commits wait for",
        "only if you accept that loss in a failover: synchronous_standby_names = ''",
    ];
    findings.note("failover", found, why, &fix);
}

/// With fewer than two `standbys`, losing one server would block all commits, so no setting is suggested.
fn note_unconfirmed_grants(standbys: u32, findings: &mut Findings) {
    let found = format!("no standby confirms grants; {standbys} connected");
    let risks = "A standby that takes over may be missing the latest grants, and other clients can then take those \
                 locks. A synchronous standby has them, but all commits hang while no standby confirms them, including \
                 your application's.";
    if standbys < 2 {
        findings.note("failover", found, &format!("{risks} You therefore need at least two standbys."), NO_FIX);
        return;
    }

    let setting =
        with_remark("synchronous_standby_names = 'ANY 1 (*)'", "or their names, if other programs replicate too");
    findings.note("failover", found, risks, &[&setting, "in a failover, promote the most up-to-date standby"]);
}
