//! Prevents a share that row-level security hides from being mistaken for a missing one.
//!
//! The catalog shows whether a user lacks a policy, but not which rows a policy's condition allows. So only a user who
//! isn't subject to row-level security can tell that work is lost.

use tenure::internals::{Cause, RowSecurity, because};
use tenure::{Error, ErrorKind, Result};
use tokio_postgres::Client;

use super::PostgresParticipant;
use super::schema::ShareTable;
use crate::participant::Branch;

/// An SQL column that says whether row-level security applies to the user on either table. Adding it to another query
/// saves a round trip in the common case, where it doesn't apply and there are no policies to check.
pub(super) const HAS_ROW_SECURITY: &str = "(row_security_active(to_regclass('tenure_share'))
    OR row_security_active(to_regclass('tenure_share_fence'))) IS TRUE AS has_row_security";

impl PostgresParticipant {
    /// Fails unless the user has policies for reading and writing both tables. A `DELETE` policy isn't required,
    /// because the only effect of a missing one is that old rows accumulate.
    pub(super) async fn require_policies_for_step(&self, tx: &Client) -> Result<()> {
        let query = RowSecurity::query(&["tenure_share", "tenure_share_fence"]);
        let row = tx.query_typed_one(&query, &[]).await.map_err(|error| self.server.explain(error))?;
        RowSecurity::parse(row.get(0))?.require(&["SELECT", "INSERT", "UPDATE"], self.server.location())
    }

    pub(super) fn unconfirmed_loss(&self, branch: &Branch, table: &ShareTable) -> Error {
        let message = format!(
            "the participant {:?} found no staged work for {}, but row-level security applies to this user on \
             {}.tenure_share, and may hide it. Don't change any data by hand. First recover as the program's user, \
             because work may rely on its policies. Have the table's owner look for this id at each participant that \
             is still pending. Only if none has a row, recover this transaction as the owner, which reports the loss. \
             With FORCE ROW LEVEL SECURITY, use a role with BYPASSRLS instead of the owner",
            self.name, branch.id, table.schema
        );
        because(Error::new(ErrorKind::Denied, message), Cause::NoRight)
    }
}
