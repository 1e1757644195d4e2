//! A participant that recovers the transactions of every tenant in a database, where each tenant has its own schema.
//!
//! An application connects once per tenant, but `tenure tx recover` has only one URL for each participant name, so it
//! has to switch the search path for each transaction. This is only meant for the CLI, and is not a stable API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use tenure::internals::{End, Mutex};
use tenure::{Fence, Result};
use tokio_postgres::Client;

use super::PostgresParticipant;
use super::schema::Origin;
use super::search_path::SearchPath;
use crate::decision::Decision;
use crate::participant::{Ack, Branch, Participant, Share, Site, Vote};
use crate::{TransactionId, invalid};

/// The schemas in which a recovery may work.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Tenants {
    /// Only those on the search path that the operator put in the URL.
    ///
    /// The id is set if the operator supplied that path for one particular transaction. We then take their word that
    /// the transaction was prepared with it, unless the record or the staged work shows otherwise.
    OfUrl(Option<TransactionId>),
    /// Whichever schemas each transaction was prepared in. The fields say where to look when listing shares.
    OfRecords {
        /// The search paths in the journal's records, with `None` for a record that has none. Every share in the
        /// tables that they resolve to is listed.
        paths: BTreeSet<Option<Vec<String>>>,
        /// The transactions that the journal or the operator has named. In any other table, only their shares are
        /// listed, because the rest may belong to another journal and would be mistaken for orphans.
        ids: BTreeSet<TransactionId>,
    },
}

/// Settles each transaction under the search path of its prepare.
#[derive(Clone, Debug)]
pub struct PostgresTenants {
    base: PostgresParticipant,
    tenants: Tenants,
    /// The tenant in which each share was listed or settled. `forget` isn't given a search path, and must not write
    /// to another tenant's tables.
    found: Arc<Mutex<BTreeMap<TransactionId, PostgresParticipant>>>,
}

impl PostgresTenants {
    /// Creates a participant that uses the connection pool of `base` for every tenant.
    pub fn new(base: PostgresParticipant, tenants: Tenants) -> Self {
        Self { base, tenants, found: Arc::default() }
    }

    fn in_schemas(&self, schemas: &[String]) -> PostgresParticipant {
        PostgresParticipant { server: self.base.server.in_schemas(schemas), ..self.base.clone() }
    }

    /// Infers a search path for a record that has none: the share's schema, then the schemas that its work refers to.
    ///
    /// The catalog may change after this returns, so the commit or rollback repeats the checks in its own transaction.
    async fn infer_search_path(&self, branch: &Branch, decision: Decision) -> Result<Vec<String>> {
        let base = &self.base;
        let table = base.server.transact(async |tx| base.only_table(tx, branch).await.map(End::RollBack)).await?;
        let mut path: Vec<String> = table.into_iter().map(|table| table.schema).collect();

        let read_work = async |tx: &Client| {
            let work = base.find_share(tx, branch).await?.map(|(_, work)| work).unwrap_or_default();
            let statements = if decision == Decision::Commit { &work.commit } else { &work.rollback };
            base.schemas_of_work(tx, branch, statements).await.map(End::RollBack)
        };
        path.extend(base.server.in_schemas(&path).transact(read_work).await?);
        // Only tables and functions were looked up, but the work may also need types and operators from the default
        // path.
        path.extend(SearchPath::of(&base.server).await?.schemas);
        Ok(path)
    }

    /// Returns a participant for each `tenure_share` table to list, along with the ids to restrict that listing to, if
    /// any. See [`Tenants::OfRecords`].
    async fn listed_tenants(&self) -> Result<Vec<(PostgresParticipant, Option<&BTreeSet<TransactionId>>)>> {
        let Tenants::OfRecords { paths, ids } = &self.tenants else { return Ok(vec![(self.base.clone(), None)]) };
        let base = &self.base;
        let tables = base.server.transact(async |tx| base.share_tables(tx).await.map(End::RollBack)).await?;
        let default_table = tables.iter().find(|table| table.is_ours);

        let mut schemas = BTreeSet::new();
        for path in paths {
            match (path, default_table) {
                (Some(path), _) => {
                    schemas.extend(path.iter().find(|name| tables.iter().any(|table| table.schema == **name)))
                }
                (None, Some(table)) => schemas.extend([&table.schema]),
                // The database has no share table. Let the listing fail, so that the operator learns that it's missing.
                (None, None) if tables.is_empty() => return Ok(vec![(self.base.clone(), None)]),
                (None, None) => schemas.extend(tables.iter().map(|table| &table.schema)),
            }
        }

        let mut tenants = Vec::new();
        for table in &tables {
            let tenant = self.in_schemas(std::slice::from_ref(&table.schema));
            if schemas.contains(&table.schema) {
                tenants.push((tenant, None));
            } else if table.is_readable() {
                tenants.push((tenant, Some(ids)));
            }
        }
        Ok(tenants)
    }
}

#[async_trait]
impl Participant for PostgresTenants {
    fn name(&self) -> &str {
        self.base.name()
    }

    fn location(&self) -> String {
        self.base.location()
    }

    async fn learn_fence(&self, _: &str, _: Fence) -> Result<()> {
        Err(invalid("a hold belongs to one tenant: use a PostgresParticipant"))
    }

    async fn prepare(&self, _: &Branch, _: &[u8]) -> Result<Vote> {
        Err(invalid("new work belongs to one tenant: use a PostgresParticipant"))
    }

    async fn commit(&self, branch: &Branch) -> Result<Ack> {
        self.settle_at(&Site::default(), branch, Decision::Commit).await
    }

    async fn rollback(&self, branch: &Branch) -> Result<Ack> {
        self.settle_at(&Site::default(), branch, Decision::RollBack).await
    }

    async fn settle_at(&self, site: &Site, branch: &Branch, decision: Decision) -> Result<Ack> {
        let is_vouched = matches!(self.tenants, Tenants::OfUrl(Some(id)) if id == branch.id);
        let recorded = |schemas| Origin::Recorded {
            schemas,
            setting: site.search_path.as_deref(),
            trusts_own_setting: is_vouched,
        };
        let (tenant, origin) = match (&self.tenants, site.schemas.as_deref()) {
            (Tenants::OfUrl(_), Some(path)) => (self.base.as_at_prepare(site), recorded(path)),
            (Tenants::OfUrl(_), None) if is_vouched => (self.base.as_at_prepare(site), Origin::Claimed),
            (Tenants::OfUrl(_), None) => (self.base.as_at_prepare(site), Origin::Unknown),
            (Tenants::OfRecords { .. }, Some(path)) => (self.in_schemas(path), recorded(path)),
            (Tenants::OfRecords { .. }, None) => {
                (self.in_schemas(&self.infer_search_path(branch, decision).await?), Origin::Unknown)
            }
        };

        let ack = tenant.settle(origin, branch, decision).await?;
        self.found.lock().insert(branch.id, tenant);
        Ok(ack)
    }

    async fn forget(&self, branch: &Branch) -> Result<()> {
        let Some(tenant) = self.found.lock().get(&branch.id).cloned() else { return Ok(()) };
        tenant.forget(branch).await
    }

    async fn list(&self, lock: Option<&str>) -> Result<Vec<Share>> {
        let mut shares = Vec::new();
        for (tenant, only_ids) in self.listed_tenants().await? {
            for share in tenant.list(lock).await? {
                if only_ids.is_some_and(|ids| !ids.contains(&share.branch.id)) {
                    continue;
                }
                self.found.lock().insert(share.branch.id, tenant.clone());
                shares.push(share);
            }
        }

        shares.sort_by_key(|share| (share.branch.fence, share.branch.id));
        Ok(shares)
    }
}
