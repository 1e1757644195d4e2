//! The SQL for one operation, and for several.
//!
//! The server has *fast* functions, which only serve a lock with a lone exclusive holder, and the *rule* (`tenure_apply`), which serves
//! any lock. Each operation first calls its fast function, and then the rule if the fast function has left it undone. The answer of a
//! fast function begins with `t` if the operation is done.
//!
//! A database with an old migration has no rule. There the statement returns the lock's row instead, and `legacy.rs` takes over.

use std::sync::Arc;

use serde::Serialize;

use super::row::{self, encode, to_hex};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::{Acquire, Op, micros};
use crate::store::builtin::postgres::Inner;
use crate::store::builtin::postgres::connection::database::Reservation;

/// The answer for an operation that was skipped, because another transaction keeps its lock's row.
pub(super) const KEPT: &str = "kept";

pub(super) const APPLY: &str = "SELECT @tenure_apply($1::json)";
/// Reads the row for `legacy.rs`. If a migration has added the rule meanwhile, the function recognizes the text `) fast` in the
/// statement, and answers `later`.
const READ: &str = "SELECT fast FROM @tenure_read($1) fast";
/// A release need not wait for the disk: if a crash undoes it, the lock expires.
const WITHOUT_DISK: &str = "set_config('synchronous_commit', 'off', true)";

/// The highest fence that is sent. Postgres has no unsigned numbers, and needs room to add to a fence.
const MAX_FENCE: u64 = 1 << 62;

/// Whether another transaction has locked the row of `op`. If none has, this check may lock the row, as the function after it would.
///
/// `xmax` is zero if nobody has locked the row. If this statement has changed the row already, `SKIP LOCKED` would skip it.
/// A transaction that has only verified the lock is in nobody's way.
const IS_KEPT: &str = "(
    SELECT NOT EXISTS (SELECT FROM @tenure_lock WHERE name = op.name FOR NO KEY UPDATE SKIP LOCKED) FROM @tenure_lock
    WHERE name = op.name AND xmax::text::bigint NOT IN (0, coalesce(txid_current_if_assigned() % 4294967296, 0)))";

/// An operation in the form that the functions take.
#[derive(Serialize)]
pub(super) struct Operation {
    /// The lock's name in the table.
    pub(super) name: Arc<str>,
    #[serde(skip)]
    pub(super) is_renewal: bool,
    fast: Fast,
    /// The id of the request.
    pub(super) id: String,
    /// In microseconds. For a release, it is how long the tombstone lasts.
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
    /// Only the rule can carry it out.
    None,
}

/// The fields of the rule's argument that depend on how the operation is sent.
pub(super) struct RuleFlags {
    /// The transaction has no other operation.
    pub(super) is_alone: bool,
    /// The rule of an earlier migration may answer `later`, to let another client go first.
    pub(super) may_yield: bool,
}

/// The rule's argument, of the SQL type `tenure_operation`, without the [`RuleFlags`].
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

/// The fields of the rule's argument that only an acquisition has.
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
        let name = encode(key);
        let id = op.id().to_string();
        let fast = Fast::of(op);
        let data = match op {
            Op::Acquire(acquire) if fast == Fast::Acquire => Some(row::holder_data(&store.inbox, &acquire.meta)),
            _ => None,
        };
        let request = Request::new(&name, &id, op, &store.inbox);
        Self {
            ttl: request.ttl,
            fence: request.fence,
            request: open_object(&request),
            name: Arc::from(name),
            is_renewal: fast == Fast::Renew,
            fast,
            id,
            data,
        }
    }

    /// The argument for the rule, as JSON.
    pub(super) fn request(&self, flags: RuleFlags) -> String {
        let RuleFlags { is_alone, may_yield } = flags;
        format!(r#"{},"is_alone":{is_alone},"may_yield":{may_yield}}}"#, self.request)
    }

    /// The JSON object for this operation in the list that a [joined] statement takes.
    fn as_list_item(&self) -> String {
        let request = self.request(RuleFlags { is_alone: false, may_yield: true });
        format!(r#"{},"request":{request}}}"#, open_object(self))
    }
}

impl Fast {
    fn of(op: &Op) -> Self {
        match op {
            Op::Acquire(acquire) if row::is_plain(acquire) => Self::Acquire,
            Op::Renew(_) => Self::Renew,
            Op::Release(release) if release.tombstone.is_zero() => Self::Release,
            Op::Acquire(_) | Op::Release(_) => Self::None,
        }
    }
}

impl<'a> Request<'a> {
    fn new(name: &'a str, id: &'a str, op: &Op, inbox: &'a str) -> Self {
        let mut request = match op {
            Op::Acquire(acquire) => {
                let terms = Some(Terms::new(acquire, inbox));
                Self { verb: "acquire", name, id, fence: acquire.fence, ttl: micros(acquire.ttl), terms }
            }
            Op::Renew(renew) => {
                Self { verb: "renew", name, id, fence: renew.fence, ttl: micros(renew.ttl), terms: None }
            }
            Op::Release(release) => {
                Self { verb: "release", name, id, fence: release.fence, ttl: micros(release.tombstone), terms: None }
            }
        };
        request.fence = request.fence.min(MAX_FENCE);
        request
    }
}

impl<'a> Terms<'a> {
    fn new(acquire: &Acquire, inbox: &'a str) -> Self {
        Self {
            queue_ttl: micros(acquire.queue_ttl),
            permits: acquire.permits.count(),
            capacity: acquire.permits.limit(),
            owner: acquire.owner.as_ref().map(|owner| to_hex(owner.as_str().as_bytes())),
            owner_limit: acquire.owner_limit,
            retention: micros(acquire.retention),
            inbox,
            meta: to_hex(&acquire.meta),
        }
    }
}

/// The parameter of a [joined] statement.
fn json_list(operations: &[Operation]) -> String {
    let items: Vec<String> = operations.iter().map(Operation::as_list_item).collect();
    format!("[{}]", items.join(","))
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
    if may_wait && let [operation] = operations {
        return run_alone(reservation, operation, has_rule).await;
    }
    let list = json_list(operations);
    let only_releases = operations.iter().all(|operation| operation.fast == Fast::Release);
    let statement = joined(has_rule, may_wait, only_releases);
    // In order to skip rows, the statement reads the table itself.
    let reservation = if may_wait { reservation } else { reservation.reading_table() };
    if only_releases {
        // A release waits neither for the disk nor for the standbys.
        reservation.query(&statement, &[&list]).await
    } else {
        reservation.write(&statement, &[&list]).await
    }
}

/// Carries out one operation, with a statement that waits for the lock's row.
async fn run_alone(reservation: Reservation<'_>, operation: &Operation, has_rule: bool) -> Result<Vec<String>> {
    let request = operation.request(RuleFlags { is_alone: true, may_yield: true });
    let call = match operation.fast {
        Fast::Acquire => "@tenure_acquire($1, $2, $3::bigint, $4::bytea)",
        Fast::Renew => "@tenure_renew_or_release($1, $2, $3::bigint, $4::bigint)",
        // The function releases if its ttl is -1. Here `$3` is zero, because a fast release has no tombstone.
        Fast::Release => &format!("{WITHOUT_DISK}, @tenure_renew_or_release($1, $2, $3::bigint - 1, $4::bigint)"),
        Fast::None if has_rule => return reservation.write(APPLY, &[&request]).await,
        Fast::None => return reservation.query(READ, &[&operation.name]).await,
    };
    let answer = if has_rule { "CASE WHEN fast LIKE 't%' THEN fast ELSE @tenure_apply($5::json) END" } else { "fast" };
    let statement = format!("SELECT {answer} FROM {call} fast");

    let ttl = operation.ttl.to_string();
    // `$4` is the holder's data for an acquisition, and the fence for a renewal or a release.
    let data_or_fence = match &operation.data {
        Some(data) => data.clone(),
        None => operation.fence.to_string(),
    };
    let parameters: &[&str] = if has_rule {
        &[&operation.name, &operation.id, &ttl, &data_or_fence, &request]
    } else {
        &[&operation.name, &operation.id, &ttl, &data_or_fence]
    };
    if operation.fast == Fast::Release {
        // A release waits neither for the disk nor for the standbys.
        reservation.query(&statement, parameters).await
    } else {
        reservation.write(&statement, parameters).await
    }
}

/// The statement for a list of operations. The server carries them out in their order.
///
/// For each operation, the `LATERAL` part calls the fast function, unless the row is kept. The first `CASE` returns that answer if the
/// operation is done or skipped, and otherwise uses the fallback.
///
/// An acquisition checks for a kept row only after its fast function. `tenure_acquire` skips a locked row by itself, and nothing else
/// may lock the row before it does: see `tenure_is_verified` in `sql/row.sql`.
fn joined(has_rule: bool, may_wait: bool, only_releases: bool) -> String {
    let is_kept = if may_wait { "false" } else { IS_KEPT };
    let fallback = if has_rule { "@tenure_apply(op.request)" } else { "coalesce(answer, @tenure_read(op.name))" };
    // This condition is always true. It is there to change the setting.
    let setting = if only_releases { &format!(" WHERE (SELECT {WITHOUT_DISK}) <> ''") } else { "" };
    format!(
        "SELECT CASE WHEN answer LIKE 't%' OR answer = '{KEPT}' THEN answer
                     WHEN op.fast = 'acquire' AND {is_kept} THEN '{KEPT}' ELSE {fallback} END
         FROM json_to_recordset($1::json) op (name text, fast text, id text, ttl bigint, fence bigint, data bytea, request json),
         LATERAL (SELECT CASE WHEN op.fast = 'acquire' THEN @tenure_acquire(op.name, op.id, op.ttl, op.data)
                              WHEN {is_kept} THEN '{KEPT}'
                              WHEN op.fast <> 'none' THEN @tenure_renew_or_release(
                                  op.name, op.id, CASE op.fast WHEN 'renew' THEN op.ttl ELSE -1 END, op.fence)
                         END AS answer OFFSET 0) fast{setting}"
    )
}
