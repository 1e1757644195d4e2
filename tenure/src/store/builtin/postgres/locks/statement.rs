//! The SQL for one operation, and for several. Each operation first calls the fast function for a lone holder, and
//! then the rule if that has left it undone.

use std::sync::Arc;

use serde::Serialize;

use super::row::{self, encode, to_hex};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::{Op, micros};
use crate::store::builtin::postgres::Inner;
use crate::store::builtin::postgres::connection::database::Reservation;

/// The answer for an operation that was skipped, because another transaction keeps its lock's row.
pub(super) const KEPT: &str = "kept";

pub(super) const APPLY: &str = "SELECT @tenure_apply($1::json)";
/// Reads the row for `legacy.rs`. In this form, the function of a later migration answers `later`.
const READ: &str = "SELECT fast FROM @tenure_read($1) fast";
/// A release need not wait for the disk: if a crash undoes it, the lock expires.
const WITHOUT_DISK: &str = "set_config('synchronous_commit', 'off', true)";

/// Whether another transaction has locked the row of `op`. Otherwise this one may lock it, as the next call would.
///
/// `xmax` is zero if nobody has locked the row. If this statement has changed the row already, `SKIP LOCKED` would skip it.
/// A transaction that has only verified the lock is in nobody's way.
const IS_KEPT: &str = "(
    SELECT NOT EXISTS (SELECT FROM @tenure_lock WHERE name = op.name FOR NO KEY UPDATE SKIP LOCKED) FROM @tenure_lock
    WHERE name = op.name AND xmax::text::bigint NOT IN (0, coalesce(txid_current_if_assigned() % 4294967296, 0)))";

/// An operation in the form that the functions take.
#[derive(Serialize)]
pub(super) struct Operation {
    pub(super) name: Arc<str>,
    #[serde(skip)]
    pub(super) is_renewal: bool,
    fast: Fast,
    pub(super) id: String,
    ttl: u64,
    fence: u64,
    /// The column `data` of a lone holder.
    data: Option<String>,
    /// The argument for the rule, without its closing brace.
    #[serde(skip)]
    request: String,
}

/// The fast function that can carry out an operation.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Fast {
    Acquire,
    Renew,
    Release,
    None,
}

/// The type `tenure_operation`, without `is_alone` and `may_yield`.
#[derive(Serialize)]
struct Request<'a> {
    verb: &'static str,
    name: &'a str,
    id: &'a str,
    fence: u64,
    ttl: u64,
    #[serde(flatten)]
    terms: Option<Terms<'a>>,
}

#[derive(Serialize)]
struct Terms<'a> {
    queue_ttl: u64,
    permits: u32,
    capacity: u32,
    owner: Option<String>,
    owner_limit: u32,
    retention: u64,
    inbox: &'a str,
    meta: String,
}

impl Operation {
    pub(super) fn new(store: &Inner, key: &Key, op: &Op) -> Self {
        let (verb, fast, fence, ttl, terms) = match op {
            Op::Renew(op) => ("renew", Fast::Renew, op.fence, op.ttl, None),
            Op::Release(op) if op.tombstone.is_zero() => ("release", Fast::Release, op.fence, op.tombstone, None),
            Op::Release(op) => ("release", Fast::None, op.fence, op.tombstone, None),
            Op::Acquire(op) => {
                let terms = Terms {
                    queue_ttl: micros(op.queue_ttl),
                    permits: op.permits.count(),
                    capacity: op.permits.limit(),
                    owner: op.owner.as_ref().map(|owner| to_hex(owner.as_str().as_bytes())),
                    owner_limit: op.owner_limit,
                    retention: micros(op.retention),
                    inbox: &store.inbox,
                    meta: to_hex(&op.meta),
                };
                ("acquire", if row::is_plain(op) { Fast::Acquire } else { Fast::None }, op.fence, op.ttl, Some(terms))
            }
        };
        let data = match op {
            Op::Acquire(op) if fast == Fast::Acquire => Some(row::holder_data(&store.inbox, &op.meta)),
            _ => None,
        };
        // Postgres has no unsigned numbers, and adds to a fence.
        let (name, id, fence, ttl) = (encode(key), op.id().to_string(), fence.min(1 << 62), micros(ttl));
        let request = open_object(&Request { verb, name: &name, id: &id, fence, ttl, terms });
        Self { name: name.into(), is_renewal: fast == Fast::Renew, fast, id, ttl, fence, data, request }
    }

    /// The argument for the rule. `is_alone`: the transaction has no other operation.
    pub(super) fn request(&self, is_alone: bool, may_yield: bool) -> String {
        format!(r#"{},"is_alone":{is_alone},"may_yield":{may_yield}}}"#, self.request)
    }
}

/// A struct as JSON, without the closing brace, so that more fields can follow.
fn open_object(value: &impl Serialize) -> String {
    let mut text = serde_json::to_string(value).expect("text and numbers can be encoded");
    text.pop();
    text
}

/// Carries out operations in one transaction, and returns their answers. Unless it `may_wait`, it skips those whose row
/// is [kept](KEPT).
pub(super) async fn run(
    store: &Inner,
    reservation: Reservation<'_>,
    operations: &[Operation],
    may_wait: bool,
) -> Result<Vec<String>> {
    let has_rule = store.upkeep.has_rule()?;
    if let ([operation], true) = (operations, may_wait) {
        return alone(reservation, operation, has_rule).await;
    }
    let object = |one: &Operation| format!(r#"{},"request":{}}}"#, open_object(one), one.request(false, true));
    let list = format!("[{}]", operations.iter().map(object).collect::<Vec<_>>().join(","));
    let only_releases = operations.iter().all(|operation| operation.fast == Fast::Release);
    let (statement, reservation) =
        (joined(has_rule, may_wait, only_releases), if may_wait { reservation } else { reservation.joined() });
    if only_releases {
        reservation.query(&statement, &[&list]).await
    } else {
        reservation.write(&statement, &[&list]).await
    }
}

async fn alone(reservation: Reservation<'_>, operation: &Operation, has_rule: bool) -> Result<Vec<String>> {
    let Operation { name, id, ttl, fence, data, .. } = operation;
    let request = operation.request(true, true);
    let call = match operation.fast {
        Fast::Acquire => "@tenure_acquire($1, $2, $3::bigint, $4::bytea)",
        Fast::Renew => "@tenure_renew_or_release($1, $2, $3::bigint, $4::bigint)",
        Fast::Release => &format!("{WITHOUT_DISK}, @tenure_renew_or_release($1, $2, $3::bigint - 1, $4::bigint)"),
        Fast::None if has_rule => return reservation.write(APPLY, &[&request]).await,
        Fast::None => return reservation.query(READ, &[name]).await,
    };
    let answer = if has_rule { "CASE WHEN fast LIKE 't%' THEN fast ELSE @tenure_apply($5::json) END" } else { "fast" };
    let parameters = [&**name, id, &ttl.to_string(), &data.clone().unwrap_or_else(|| fence.to_string()), &request];
    let (statement, parameters) =
        (format!("SELECT {answer} FROM {call} fast"), &parameters[..4 + usize::from(has_rule)]);
    match operation.fast {
        Fast::Release => reservation.query(&statement, parameters).await,
        _ => reservation.write(&statement, parameters).await,
    }
}

/// The statement for a list of operations. The server carries them out in their order.
///
/// `tenure_acquire` skips a locked row by itself, and must be the only one that locks it: see `tenure_is_verified`.
fn joined(has_rule: bool, may_wait: bool, only_releases: bool) -> String {
    let is_kept = if may_wait { "false" } else { IS_KEPT };
    let rest = if has_rule { "@tenure_apply(op.request)" } else { "coalesce(answer, @tenure_read(op.name))" };
    let setting = if only_releases { &format!(" WHERE (SELECT {WITHOUT_DISK}) <> ''") } else { "" };
    format!(
        "SELECT CASE WHEN answer LIKE 't%' OR answer = '{KEPT}' THEN answer
                     WHEN op.fast = 'acquire' AND {is_kept} THEN '{KEPT}' ELSE {rest} END
         FROM json_to_recordset($1::json) op (name text, fast text, id text, ttl bigint, fence bigint, data bytea, request json),
         LATERAL (SELECT CASE WHEN op.fast = 'acquire' THEN @tenure_acquire(op.name, op.id, op.ttl, op.data)
                              WHEN {is_kept} THEN '{KEPT}'
                              WHEN op.fast <> 'none' THEN @tenure_renew_or_release(
                                  op.name, op.id, CASE op.fast WHEN 'renew' THEN op.ttl ELSE -1 END, op.fence)
                         END AS answer OFFSET 0) fast{setting}"
    )
}
