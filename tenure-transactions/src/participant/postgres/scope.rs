//! Detects work that sets the search path or role in `reserve`, but forgets to do so in `commit` or `rollback`.
//!
//! Each step is its own SQL transaction, so a `SET LOCAL` doesn't carry over. Such work would reserve in one tenant's
//! tables, and then commit in another's.

use tenure::Result;
use tokio_postgres::Client;

use crate::invalid;

/// The settings that determine which tables an unqualified name refers to.
pub(super) struct Scope {
    search_path: String,
    role: String,
    /// The OID of the `tenure_share` table that these settings resolve to, if the role may insert into it.
    share_table: Option<u32>,
}

impl Scope {
    pub(super) async fn read(tx: &Client) -> Result<Self, tokio_postgres::Error> {
        const READ: &str = "SELECT current_setting('search_path'), current_user::text,
            (SELECT t::oid FROM to_regclass('tenure_share') t WHERE has_table_privilege(t::oid, 'INSERT'))";
        let row = tx.query_typed_one(READ, &[]).await?;
        Ok(Self { search_path: row.get(0), role: row.get(1), share_table: row.get(2) })
    }
}

/// The scopes before and after a `reserve` that switched to another tenant.
pub(super) struct Departure {
    from: Scope,
    to: Scope,
}

impl Departure {
    /// Returns `None` if the same `tenure_share` table is still writable. The work then probably changed a setting
    /// without leaving its tenant, and rejecting it could break a correct program.
    pub(super) fn between(from: Scope, to: Scope) -> Option<Self> {
        (from.share_table != to.share_table).then_some(Self { from, to })
    }

    /// Fails if `trial`, the scope after the dry run of `step`, shows that the step didn't repeat the switch.
    pub(super) fn check(&self, step: &str, trial: &Scope) -> Result<()> {
        let Self { from, to } = self;
        let setting = if to.search_path != from.search_path && trial.search_path == from.search_path {
            "search path"
        } else if to.role != from.role && trial.role == from.role {
            "role"
        } else {
            return Ok(());
        };
        Err(invalid(format!(
            "`reserve` sets the {setting} and `{step}` does not, so it could change another tenant's data: repeat the \
             SET LOCAL in `{step}`"
        )))
    }
}
