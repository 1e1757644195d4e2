//! Transactions of the program that keep a lock until they end.

use super::row::{Answer, encode};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Entry, Micros, RequestId};
use crate::store::builtin::postgres::PostgresTransaction;

/// Stands for a transaction that has verified the lock.
pub(super) const TRANSACTION: RequestId = RequestId::new(0);

pub(super) fn transaction_as_holder(permits: u32, until: Micros) -> Entry {
    let (inbox, meta) = Default::default();
    Entry { id: TRANSACTION, owner: None, permits, since: 0, until, fence: 0, inbox, meta }
}

/// Makes sure, within the caller's own transaction, that the request holds the lock until that transaction ends.
///
/// # Errors
///
/// [`ErrorKind::Lost`] if it does not hold the lock.
pub(crate) async fn verify(transaction: &mut impl PostgresTransaction, key: &Key, id: RequestId) -> Result<()> {
    let rows = transaction.query("SELECT tenure_verify($1, $2)", &[&encode(key), &id.to_string()]).await;
    let rows = rows.map_err(|error| error.explain("Postgres"))?;
    let answer = rows.first().map(|text| Answer::parse(text)).transpose()?.filter(|answer| answer.done);
    let record = answer.map(|answer| answer.record(key)).transpose()?.unwrap_or_default();
    if record.holders.iter().any(|holder| holder.id == id) {
        return Ok(());
    }
    let message =
        format!("the lock {key:?} is no longer held in the transaction's database. Roll the transaction back");
    Err(Error::new(ErrorKind::Lost, message))
}
