use async_trait::async_trait;
#[cfg(doc)]
use tenure::ErrorKind;
use tenure::Result;
use tenure::internals::PostgresServer;
use tokio_postgres::{Client, Row};

use super::{Entry, Journal, Keep, LONGEST_KEEP, Written};

/// A journal in the table `tenure_journal` of a Postgres database, 12 or newer.
///
/// It is durable if the server has `fsync=on`. If a standby may take over, it has to be a synchronous one. While that standby
/// confirms nothing, entries can be listed, but neither written nor loaded.
///
/// Connect to the server itself: a pooler in transaction mode would give the settings of these sessions to other programs.
///
/// Clones share up to eight connections.
///
/// # TLS
///
/// The URL may contain `sslmode`, `sslrootcert` and the other options of [`tenure::store::Postgres`] for its connection.
#[derive(Clone, Debug)]
pub struct PostgresJournal(PostgresServer);

impl PostgresJournal {
    /// The SQL that creates the table, if it does not exist.
    pub const MIGRATION: &'static str = include_str!("postgres.sql");

    /// Opens the journal at `postgres://user:password@host:port/database`. [`migrate`](Self::migrate) creates its
    /// table.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for an invalid URL, [`ErrorKind::Unavailable`] if the server cannot be reached,
    /// [`ErrorKind::Denied`] for a wrong user or password, [`ErrorKind::Unsupported`] if the server has no TLS or
    /// certificate as `sslmode` requires.
    ///
    /// # Cancel safety
    ///
    /// Nothing is left behind.
    pub async fn connect(url: &str) -> Result<Self> {
        PostgresServer::connect(url).await.map(Self)
    }

    /// Creates the table, if it does not exist.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Denied`] if this user may not create it, otherwise those of the server.
    ///
    /// # Cancel safety
    ///
    /// The table may have been created.
    pub async fn migrate(&self) -> Result<()> {
        self.0.migrate(Self::MIGRATION).await
    }

    /// Returns the entries in these rows of [`ENTRIES`], once the synchronous standbys have them.
    ///
    /// A write waits for the standbys at its commit. If that wait is cancelled, the write is visible, but a failover may undo it.
    /// So this locks one of the rows. That is a later write, and its commit waits for the standbys again.
    async fn confirmed(&self, rows: &[Row]) -> Result<Vec<Entry>> {
        const LOCK: &str = "SELECT FROM tenure_journal WHERE id = ANY ($1) LIMIT 1 FOR KEY SHARE";
        let ids: Vec<&str> = rows.iter().filter(|row| needs_confirmation(row)).map(|row| row.get("id")).collect();
        if !ids.is_empty() {
            self.0.write(async |client| client.execute(LOCK, &[&ids]).await).await?;
        }
        Ok(rows.iter().map(entry_from_row).collect())
    }
}

/// Selects entries. The fourth column says whether they have to be [confirmed](PostgresJournal::confirmed): if the server has
/// synchronous standbys, and this session may write. A session that cannot write cannot act on the entries.
const ENTRIES: &str = "SELECT id, version, value, current_setting('synchronous_standby_names') <> ''
    AND current_setting('transaction_read_only') = 'off' AND has_table_privilege(tableoid, 'UPDATE') FROM tenure_journal";

fn needs_confirmation(row: &Row) -> bool {
    row.get(3)
}

fn entry_from_row(row: &Row) -> Entry {
    Entry { id: row.get(0), version: row.get::<_, i64>(1) as u64, value: row.get(2) }
}

#[async_trait]
impl Journal for PostgresJournal {
    async fn load(&self, id: &str) -> Result<Option<Entry>> {
        let load = format!("{ENTRIES} WHERE id = $1 AND (expires IS NULL OR expires > now())");
        let rows = self.0.read(async |client| client.query(&load, &[&id]).await).await?;
        let entries = self.confirmed(&rows).await?;
        Ok(entries.into_iter().next())
    }

    async fn write(&self, id: &str, expected: Option<u64>, value: &[u8], keep: Keep) -> Result<Written> {
        // An expired row may still exist, and counts as deleted.
        const FIRST: &str = "INSERT INTO tenure_journal AS j (id, version, value, expires)
            VALUES ($1, 1, $2, now() + make_interval(secs => $3))
            ON CONFLICT (id) DO UPDATE SET version = 1, value = excluded.value, expires = excluded.expires
            WHERE j.expires <= now() RETURNING version";
        const NEXT: &str = "UPDATE tenure_journal
            SET version = version + 1, value = $2, expires = now() + make_interval(secs => $3)
            WHERE id = $1 AND version = $4 AND (expires IS NULL OR expires > now()) RETURNING version";
        const SWEEP: &str = "DELETE FROM tenure_journal WHERE id IN
            (SELECT id FROM tenure_journal WHERE expires <= now() LIMIT 20 FOR UPDATE SKIP LOCKED)";
        // Without a number of seconds, the statements compute `expires` as NULL.
        let seconds: Option<f64> = match keep {
            Keep::UntilForgotten => None,
            Keep::For(time) => Some(time.min(LONGEST_KEEP).as_secs_f64()),
        };
        let write = async |client: &Client| match expected {
            None => client.query_opt(FIRST, &[&id, &value, &seconds]).await,
            Some(version) => client.query_opt(NEXT, &[&id, &value, &seconds, &(version as i64)]).await,
        };
        let row = self.0.write(write).await?;
        if seconds.is_some() {
            // Each write of an entry that expires also deletes some that have expired. It does not matter whether that succeeds, so
            // it runs through `read`, which does not check that a change is confirmed.
            let _ = self.0.read(async |client| client.execute(SWEEP, &[]).await).await;
        }
        match row {
            Some(row) => Ok(Written::Done(row.get::<_, i64>("version") as u64)),
            None => Ok(Written::Conflict),
        }
    }

    async fn forget(&self, id: &str, expected: u64) -> Result<bool> {
        const FORGET: &str = "DELETE FROM tenure_journal WHERE id = $1 AND version = $2";
        let count = self.0.write(async |client| client.execute(FORGET, &[&id, &(expected as i64)]).await).await?;
        Ok(count == 1)
    }

    async fn list(&self) -> Result<Vec<Entry>> {
        const LIST: &str = "SELECT id, version, value FROM tenure_journal
            WHERE expires IS NULL OR expires > now() ORDER BY id COLLATE \"C\"";
        let rows = self.0.read(async |client| client.query(LIST, &[]).await).await?;
        Ok(rows.iter().map(entry_from_row).collect())
    }

    async fn unsettled(&self) -> Result<Vec<Entry>> {
        let unsettled = format!("{ENTRIES} WHERE expires IS NULL ORDER BY id COLLATE \"C\"");
        let rows = self.0.read(async |client| client.query(&unsettled, &[]).await).await?;
        self.confirmed(&rows).await
    }

    async fn require_durable(&self) -> Result<()> {
        self.0.require_fsync().await
    }

    fn location(&self) -> String {
        self.0.location().to_owned()
    }
}
