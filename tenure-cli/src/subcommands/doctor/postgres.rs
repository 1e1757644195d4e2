//! Checks a Postgres database: whether it can be reached and has the table, and how it keeps and reports locks.

use tenure::internals::{Cause, PostgresServer, cause};
use tenure::store::PostgresClient;

use super::finding::Findings;
use super::server::CANNOT_OPEN;

use crate::shared::schema;
use crate::shared::store::op_timeout;

/// The oldest version that works.
const OLDEST: u32 = 120_000;

/// Returns whether the server answers.
pub(super) async fn check(url: &str, findings: &mut Findings) -> bool {
    let client = match op_timeout::connect(|| tenure::open(url)).await {
        Ok(client) => client,
        Err(error) => {
            let is_up = !error.is_transient();
            let fix: &[&str] = if cause(&error) == Cause::NeedsMigration { &["tenure migrate"] } else { &[] };
            findings.error("open", op_timeout::with_advice(error, op_timeout::ADVICE), CANNOT_OPEN, fix);
            return is_up;
        }
    };
    let Ok(mut server) = PostgresServer::new(url) else { return true };
    tables(&server, findings).await;
    findings.tables(schema::postgres::differences(&server).await);
    primaries(&server, findings).await;
    standbys(&mut server, findings).await;
    exposed(&mut server, findings).await;
    if client.store().capabilities().notifications {
        findings.ok("notifications", "they arrive");
    } else {
        let why = "Waiters ask again every 5 to 100 ms instead. A connection pooler in transaction mode delivers none. \
                   The server may also be slow: a client gives up if it cannot start to listen within 10s.";
        let fix = [
            "behind a pooler, add ?listen_url=URL to the store's URL, with a direct connection and percent-encoded",
            "otherwise, look for what delays the server or the network",
        ];
        findings.note("notifications", "they do not arrive", why, &fix);
    }
    for (name, value) in settings(&mut server).await {
        match (&*name, &*value) {
            ("server_version_num", number) if number.parse().is_ok_and(|number: u32| number < OLDEST) => {
                findings.error("version", number, "Only version 12 and newer are supported.", &["update the server"]);
            }
            ("server_version_num", number) => findings.ok("version", number),
            ("transaction_read_only", "on") => {
                let fix = ["connect to the primary, or set default_transaction_read_only = off"];
                findings.error("role", "it accepts no writes", "Locks can be listed here, but not taken.", &fix);
            }
            ("fsync" | "full_page_writes", "off") => {
                let why = "A crash of the machine may lose locks that are held, and damage the database.";
                findings.error("durability", format!("{name} = off"), why, &[&format!("set {name} = on")]);
            }
            _ => {}
        }
    }
    true
}

async fn tables(server: &PostgresServer, findings: &mut Findings) {
    const GRANTS: [&str; 2] = [
        "GRANT SELECT, INSERT, UPDATE, DELETE ON tenure_lock, tenure_request, tenure_note TO this user",
        "grant it EXECUTE on the functions whose names begin with tenure_",
    ];
    const OLD: &str = "With its functions, a restore beside running clients can give a lock several holders, and busy locks may be slow.";
    let (table, others) = match server.lock_tables().await {
        Ok(tables) => tables,
        Err(error) => {
            return findings.error("open", op_timeout::with_advice(error, op_timeout::ADVICE), CANNOT_OPEN, &[]);
        }
    };
    if table.may_lock {
        findings.ok("open", "it has the table for locks, and this user may write to it");
    } else {
        findings.error("open", "this user lacks rights that locks need", "It can still list them.", &GRANTS);
    }
    if !table.is_current {
        findings.warning("migration", "an earlier version ran the last migration", OLD, &["tenure migrate"]);
    } else if table.may_lock && !table.has_all_rights {
        let why = "It cannot share a lock or wait for one, and it loses a hold for which somebody else waits.";
        findings.error("rights", "this user may not use tenure_request", why, &GRANTS[..1]);
    }
    if !others.is_empty() {
        let names: Vec<_> = others.iter().map(|other| &other.schema).take(10).collect();
        let found =
            format!("the locks are in the schema {:?}, and further tables for locks in {names:?}", table.schema);
        let fix = ["give all clients that share locks the same ?schema=NAME", "drop the tables that nobody needs"];
        findings.warning("schema", found, "Clients of different tables do not exclude each other.", &fix);
    }
}

/// Clients take any host that accepts writes, so all of these have to be one server.
async fn primaries(server: &PostgresServer, findings: &mut Findings) {
    let statement = "SELECT extract(epoch FROM pg_postmaster_start_time())::text WHERE current_setting('transaction_read_only') = 'off'";
    let (hosts, mut started) = (server.hosts(), std::collections::BTreeSet::new());
    if hosts.len() == 1 {
        return;
    }
    for mut host in hosts {
        started.extend(host.query(statement, &[]).await.unwrap_or_default());
    }
    if started.len() > 1 {
        let (found, why) =
            (format!("{} servers of the URL accept writes", started.len()), "Each of them grants the same lock.");
        findings.error("hosts", found, why, &["list only one primary and its standbys"]);
    }
}

/// Whether a standby confirms grants.
async fn standbys(server: &mut PostgresServer, findings: &mut Findings) {
    // A user without pg_read_all_stats sees a row for each standby, but not its state.
    let statement = "SELECT unnest(ARRAY[current_setting('synchronous_standby_names'), current_setting('synchronous_commit'), \
                     count(*) FILTER (WHERE sync_state IN ('sync', 'quorum') OR state IS NULL)::text, \
                     pg_has_role('pg_read_all_stats', 'USAGE')::text]) FROM pg_stat_replication HAVING NOT pg_is_in_recovery()";
    let Ok([names, level, connected, sees]) =
        <[String; 4]>::try_from(server.query(statement, &[]).await.unwrap_or_default())
    else {
        return;
    };
    if names.is_empty() {
        let why = "A standby that takes over may lack the last grants. Without a standby this has no effect.";
        return findings.note("failover", "no standby confirms grants", why, &["set synchronous_standby_names"]);
    }
    if connected == "0" {
        let fix = ["start the standby, or correct synchronous_standby_names"];
        let why = "Each grant and each renewal waits for one, so none succeeds.";
        findings.error("failover", "no synchronous standby is connected", why, &fix);
    } else if sees == "true" {
        findings.ok("failover", "a synchronous standby confirms grants");
    } else {
        let why = "A program that passes its own pool to the store does not notice if a commit stops waiting for a standby that hangs.";
        let fix = ["GRANT pg_read_all_stats TO this user"];
        findings.note("failover", "grants wait for a synchronous standby, whose state this user cannot see", why, &fix);
    }
    if level == "off" || level == "local" {
        let why = "tenure waits for the standby anyway. But the work that is done under a lock does not, so a failover may undo it. \
                   Clients of earlier versions may not wait either.";
        findings.warning("failover", format!("synchronous_commit = {level}"), why, &["set synchronous_commit = on"]);
    }
}

/// The API of Supabase acts as the role `anon` for everybody who has the project's public key.
async fn exposed(server: &mut PostgresServer, findings: &mut Findings) {
    let statement = "SELECT DISTINCT class.oid::regclass::text FROM pg_class class, pg_roles role \
                     WHERE starts_with(relname, 'tenure_') AND relkind = 'r' AND NOT relrowsecurity \
                     AND rolname IN ('anon', 'authenticated') AND to_regrole('supabase_admin') IS NOT NULL \
                     AND has_table_privilege(role.oid, class.oid, 'SELECT, INSERT, UPDATE, DELETE') ORDER BY 1";
    let tables = server.query(statement, &[]).await.unwrap_or_default().join(", ");
    if !tables.is_empty() {
        let why = "If the API serves their schema, everybody with the project's public key can read or change them.";
        let fix = format!("REVOKE ALL ON {tables} FROM anon, authenticated");
        findings.warning("exposed", format!("the roles of Supabase's API have rights on {tables}"), why, &[&fix]);
    }
}

/// The server's settings that matter for locks.
async fn settings(server: &mut PostgresServer) -> Vec<(String, String)> {
    let statement = "SELECT name || '=' || setting FROM pg_settings WHERE name IN \
                     ('server_version_num', 'transaction_read_only', 'fsync', 'full_page_writes')";
    let lines = server.query(statement, &[]).await.unwrap_or_default();
    lines.iter().filter_map(|line| line.split_once('=')).map(|(name, value)| (name.into(), value.into())).collect()
}
