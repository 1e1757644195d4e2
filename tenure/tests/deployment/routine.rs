//! The everyday work of an operator, beside running clients. All functions here block their thread.

use std::path::Path;
use std::process::Command;

use tempfile::TempDir;
use tenure::{block_on, store};
use testkit::{Etcd, Postgres};

use super::kubernetes::Namespace;
use super::servers::sqlite;
use super::{Deployment, Kind, Servers};

/// A routine that must cost no hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Routine {
    Vacuum,
    Reindex,
    Migrate,
    /// etcd is compacted and defragmented.
    Compact,
    /// A manifest that has the Leases without a holder is applied again.
    Reapply,
    /// Redis saves its data, and loads it again.
    Reload,
}

impl Routine {
    pub(crate) const ALL: [Self; 6] =
        [Self::Vacuum, Self::Reindex, Self::Migrate, Self::Compact, Self::Reapply, Self::Reload];

    pub(crate) fn can_happen_to(self, kind: Kind) -> bool {
        match self {
            Self::Vacuum | Self::Reindex => matches!(kind, Kind::Postgres | Kind::PostgresQuorum | Kind::Sqlite),
            Self::Migrate => matches!(kind, Kind::Postgres | Kind::PostgresQuorum),
            Self::Compact => matches!(kind, Kind::Etcd | Kind::Kubernetes),
            Self::Reapply => kind == Kind::Kubernetes,
            Self::Reload => {
                matches!(kind, Kind::Redis | Kind::RedisQuorum | Kind::Ring | Kind::Sentinel | Kind::Cluster)
            }
        }
    }

    /// A manifest has the Leases of these `locks`.
    pub(crate) fn happen(self, deployment: &Deployment, locks: &[&str]) {
        match (self, &*deployment.servers()) {
            (Self::Vacuum, Servers::Postgres(servers)) => {
                primaries(servers)
                    .for_each(|server| _ = server.psql("VACUUM FULL tenure_lock, tenure_request, tenure_note"));
            }
            (Self::Reindex, Servers::Postgres(servers)) => primaries(servers).for_each(|server| {
                server.psql("REINDEX SCHEMA public");
                server.psql("REINDEX SCHEMA CONCURRENTLY public");
            }),
            (Self::Migrate, Servers::Postgres(servers)) => {
                primaries(servers).for_each(|server| {
                    block_on(store::Postgres::migrate(&testkit::patient(&server.url()))).unwrap();
                });
            }
            (Self::Vacuum, Servers::Sqlite(folder)) => sqlite(folder).execute_batch("VACUUM").unwrap(),
            (Self::Reindex, Servers::Sqlite(folder)) => sqlite(folder).execute_batch("REINDEX").unwrap(),
            (Self::Compact, Servers::Etcd(members)) => compact(members),
            (Self::Compact, Servers::Kubernetes(namespace)) => compact(std::slice::from_ref(namespace.server().etcd())),
            (Self::Reapply, Servers::Kubernetes(namespace)) => {
                let lease = |name| {
                    format!(
                        "---\n{{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {{name: {name}}}, \
                         spec: {{holderIdentity: '', leaseDurationSeconds: 15}}}}\n"
                    )
                };
                namespace.server().apply(&namespace.account.namespace, &locks.iter().map(lease).collect::<String>());
            }
            (Self::Reload, servers) => command(servers, &["DEBUG", "RELOAD"]),
            _ => unreachable!("{self:?} cannot happen to {:?}", deployment.kind),
        }
    }
}

/// Deletes the Leases of these locks, and with them the records of their holds.
pub(crate) fn delete_leases(deployment: &Deployment, locks: &[&str]) {
    let Servers::Kubernetes(namespace) = &*deployment.servers() else { unreachable!("only Kubernetes has Leases") };
    kubectl(namespace, &[&["delete", "lease", "--ignore-not-found", "--wait=false"], locks].concat());
}

/// A copy of all data of a store, made with the store's own tools.
pub(crate) struct Dump(TempDir);

/// Two tables that take as long to load as large ones do. `pg_restore` loads one before tenure's tables, and one after them.
const OTHER_TABLES: &str = "
    CREATE FUNCTION slow(int) RETURNS bool LANGUAGE sql AS 'SELECT pg_sleep(0.3) IS NOT NULL';
    CREATE TABLE accounts (n int CHECK (public.slow(n))); INSERT INTO accounts VALUES (1);
    CREATE TABLE visits (n int CHECK (public.slow(n))); INSERT INTO visits VALUES (1)";

impl Dump {
    pub(crate) fn of(deployment: &Deployment) -> Self {
        let this = Self(tempfile::tempdir().unwrap());
        match &*deployment.servers() {
            Servers::Postgres(servers) => primaries(servers).for_each(|server| {
                if server.psql("SELECT to_regclass('accounts')").is_empty() {
                    server.psql(OTHER_TABLES);
                }
                run(server.client("pg_dump").args(["--format=custom", "--file", &this.file(server.port())])).unwrap();
            }),
            Servers::Sqlite(folder) => copy_sqlite(&folder.path().join("locks.db"), this.file(0).as_ref()).unwrap(),
            Servers::Etcd(members) => _ = members[0].etcdctl(&["snapshot", "save", &this.file(0)]),
            Servers::Kubernetes(namespace) => {
                let leases = kubectl(namespace, &["get", "leases", "--output=yaml"]);
                let lines = leases.split_inclusive('\n').filter(|line| !line.contains(" resourceVersion: "));
                std::fs::write(this.file(0), lines.collect::<String>()).unwrap();
            }
            servers => command(servers, &["SAVE"]),
        }
        this
    }

    /// Replaces the store's data, which destroys the record of each later hold. The error has the complaints of the tool.
    pub(crate) fn restore(&self, deployment: &Deployment) -> Result<(), String> {
        match &mut *deployment.servers() {
            Servers::Postgres(servers) => {
                for server in primaries(servers) {
                    run(server.client("pg_restore").args([
                        "--clean",
                        "--if-exists",
                        "--dbname=postgres",
                        &self.file(server.port()),
                    ]))?;
                }
            }
            Servers::Sqlite(folder) => copy_sqlite(self.file(0).as_ref(), &folder.path().join("locks.db"))?,
            Servers::Etcd(members) => Etcd::restore(members, &self.file(0)),
            Servers::Kubernetes(namespace) => {
                kubectl(namespace, &["apply", "--server-side", "--force-conflicts", "--filename", &self.file(0)]);
            }
            servers => command(servers, &["DEBUG", "RELOAD", "NOSAVE"]),
        }
        Ok(())
    }

    fn file(&self, port: u16) -> String {
        format!("{}/{port}", self.0.path().display())
    }
}

fn primaries(servers: &[Postgres]) -> impl Iterator<Item = &Postgres> {
    servers.iter().filter(|server| server.is_primary())
}

fn compact(members: &[Etcd]) {
    // etcd refuses to compact the same revision twice.
    members[0].etcdctl(&["put", "compacted", "yes"]);
    members[0].etcdctl(&["compact", "--physical", &members[0].revision().to_string()]);
    members.iter().for_each(|member| _ = member.etcdctl(&["defrag"]));
}

/// Uses the same interface of SQLite as `.backup` and `.restore` in its shell.
fn copy_sqlite(from: &Path, to: &Path) -> Result<(), String> {
    let copy = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).backup(sqlite3.connect(sys.argv[2]))";
    run(Command::new("python3").args(["-c", copy]).args([from, to]))
}

fn command(servers: &Servers, words: &[&str]) {
    servers.redis().iter().for_each(|node| assert_eq!(node.command(words), ""));
}

fn kubectl(namespace: &Namespace, args: &[&str]) -> String {
    namespace.server().kubectl(&[&["--namespace", &namespace.account.namespace], args].concat())
}

fn run(command: &mut Command) -> Result<(), String> {
    let output = command.output().unwrap();
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}
