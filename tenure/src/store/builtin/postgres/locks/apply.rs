//! Sends operations to the functions in the database. One statement tries the fast function for a lone holder, and then the rule.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::Serialize;

use super::row::{Answer, encode, to_hex};
use super::{legacy, row};
use crate::base::env::Env;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::{Op, Outcome, Refusal, Reply, Role, micros};
use crate::store::builtin::postgres::Inner;
use crate::store::builtin::postgres::connection::gate::Priority;
use crate::store::builtin::postgres::errors::{damaged, unexpected};

const APPLY: &str = "SELECT @tenure_apply($1::json)";
/// Reads the row for `legacy.rs`. In this form, the function of a later migration answers `later`.
const READ: &str = "SELECT fast FROM @tenure_read($1) fast";
/// The pauses, in milliseconds, after the reply `later`. With it, the functions of a new migration send us to the rule, and the rule
/// of an earlier migration lets a client go first that applies the rule itself.
const YIELDS: [u64; 7] = [2, 4, 8, 16, 32, 64, 128];

/// The type `tenure_operation`.
#[derive(Serialize)]
struct Request<'a> {
    verb: &'static str,
    name: String,
    id: String,
    fence: u64,
    ttl: u64,
    #[serde(flatten)]
    terms: Option<Terms<'a>>,
    is_alone: bool,
    may_yield: bool,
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

impl<'a> Request<'a> {
    fn new(key: &Key, op: &Op, inbox: &'a str) -> Self {
        let (verb, fence, ttl, terms) = match op {
            Op::Renew(op) => ("renew", op.fence, op.ttl, None),
            Op::Release(op) => ("release", op.fence, op.tombstone, None),
            Op::Acquire(op) => {
                let terms = Terms {
                    queue_ttl: micros(op.queue_ttl),
                    permits: op.permits.count(),
                    capacity: op.permits.limit(),
                    owner: op.owner.as_ref().map(|owner| to_hex(owner.as_str().as_bytes())),
                    owner_limit: op.owner_limit,
                    retention: micros(op.retention),
                    inbox,
                    meta: to_hex(&op.meta),
                };
                ("acquire", op.fence, op.ttl, Some(terms))
            }
        };
        // Postgres has no unsigned numbers, and adds to a fence.
        let (fence, ttl) = (fence.min(1 << 62), micros(ttl));
        Self { verb, name: encode(key), id: op.id().to_string(), fence, ttl, terms, is_alone: true, may_yield: true }
    }
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("text and numbers can be encoded")
}

/// The statement for a call of a fast function. If that leaves the `request` undone, the rule gets it, where the server has the rule.
fn statement(call: &str, request: &str, has_rule: bool) -> String {
    match has_rule {
        true => format!(
            "SELECT CASE WHEN fast LIKE 't%' THEN fast ELSE @tenure_apply({request}::json) END FROM {call} fast"
        ),
        false => format!("SELECT fast FROM {call} fast"),
    }
}

pub(crate) async fn one(store: &Arc<Inner>, key: &Key, op: &Op) -> Result<Reply> {
    let (has_rule, request) = (store.upkeep.has_rule()?, Request::new(key, op, &store.inbox));
    let fast = match op {
        Op::Acquire(op) if row::is_plain(op) => {
            Some(("@tenure_acquire($1, $2, $3::bigint, $4::bytea)", row::holder_data(&store.inbox, &op.meta)))
        }
        Op::Renew(_) => Some(("@tenure_renew_or_release($1, $2, $3::bigint, $4::bigint)", request.fence.to_string())),
        // A release need not wait for the disk: if a crash undoes it, the lock expires.
        Op::Release(_) if row::is_extension(op) => Some((
            "set_config('synchronous_commit', 'off', true), @tenure_renew_or_release($1, $2, $3::bigint - 1, $4::bigint)",
            request.fence.to_string(),
        )),
        _ => None,
    };
    let (database, priority, whole) = (&store.database, Priority::of(key, op), json(&request));
    let answer = match fast {
        Some((call, last)) => {
            let parameters = [&*request.name, &request.id, &request.ttl.to_string(), &last, &whole];
            let (statement, parameters) = (statement(call, "$5", has_rule), &parameters[..4 + usize::from(has_rule)]);
            match priority.is_release {
                true => database.query_one(priority, &statement, parameters).await?,
                false => database.write_one(priority, &statement, parameters).await?,
            }
        }
        None if has_rule => database.write_one(priority, APPLY, &[&whole]).await?,
        None => database.query_one(priority, READ, &[&request.name]).await?,
    };
    finish(store, key, op, answer).await
}

pub(crate) async fn many(store: &Arc<Inner>, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
    let mut answers = vec![None; ops.len()];
    // A statement locks the rows in the order of their names, so that no two such statements wait for each other.
    let mut batch: Vec<usize> = (0..ops.len()).filter(|n| row::is_extension(&ops[*n].1)).collect();
    batch.sort_by_cached_key(|n| encode(&ops[*n].0));
    if batch.len() > 1 {
        let request = |n: &usize| Request { is_alone: false, ..Request::new(&ops[*n].0, &ops[*n].1, "") };
        let requests = json(&batch.iter().map(request).collect::<Vec<_>>());
        let mut rows = extend(store, &requests).await.map(Vec::into_iter);
        for n in batch {
            answers[n] = Some(rows.as_mut().map(|rows| rows.next().unwrap_or_default()).map_err(|error| error.clone()));
        }
    }
    let mut replies = Vec::new();
    for ((key, op), answer) in ops.iter().zip(answers) {
        replies.push(async move {
            match answer {
                Some(answer) => finish(store, key, op, answer?).await,
                None => one(store, key, op).await,
            }
        });
    }
    join_all(replies).await
}

/// Renews and releases in one statement.
async fn extend(store: &Inner, requests: &str) -> Result<Vec<String>> {
    let call = "json_array_elements($1::json) one, json_to_record(one) op (verb text, name text, id text, ttl bigint, fence bigint), \
                @tenure_renew_or_release(name, id, CASE verb WHEN 'renew' THEN ttl ELSE -1 END, fence)";
    store.database.write(Priority::HOLDER, &statement(call, "one", store.upkeep.has_rule()?), &[requests]).await
}

/// The reply, from the answer of a fast function or of the rule.
async fn finish(store: &Arc<Inner>, key: &Key, op: &Op, mut answer: String) -> Result<Reply> {
    if answer.starts_with(['t', 'f']) {
        let row = Answer::parse(&answer)?;
        let outcome = match op {
            _ if !row.done => return Box::pin(legacy::apply(store, key, op, row)).await,
            Op::Release(_) => Outcome::NotHeld { was: Role::Holder },
            _ => Outcome::Held { fence: row.fence, until: row.until, waiting: 0 },
        };
        return Ok(Reply { outcome, now: row.now });
    }
    let mut pauses = YIELDS.into_iter();
    while answer == "later"
        && let Some(pause) = pauses.next()
    {
        Env::system().sleep(Duration::from_millis(pause)).await;
        let request = Request { may_yield: pauses.len() > 0, ..Request::new(key, op, &store.inbox) };
        answer = store.database.write_one(Priority::of(key, op), APPLY, &[&json(&request)]).await?;
    }
    parse(&answer).ok_or_else(|| if answer == "damaged" { damaged(key) } else { unexpected(&answer) })
}

fn parse(answer: &str) -> Option<Reply> {
    let words: Vec<&str> = answer.split(' ').collect();
    let outcome = match words[1..] {
        ["held", fence, until, waiting] => {
            Outcome::Held { fence: fence.parse().ok()?, until: until.parse().ok()?, waiting: waiting.parse().ok()? }
        }
        ["busy", ahead, time] => {
            Outcome::Busy { ahead: ahead.parse().ok()?, retry_in: Duration::from_micros(time.parse().ok()?) }
        }
        ["not_held", "holder"] => Outcome::NotHeld { was: Role::Holder },
        ["not_held", "waiter"] => Outcome::NotHeld { was: Role::Waiter },
        ["not_held", "none"] => Outcome::NotHeld { was: Role::None },
        ["mismatch", limit] => Outcome::Refused(Refusal::LimitMismatch { limit: limit.parse().ok()? }),
        ["deadlock"] => Outcome::Refused(Refusal::Deadlock),
        ["owner_limit"] => Outcome::Refused(Refusal::OwnerLimit),
        ["released"] => Outcome::Refused(Refusal::AlreadyReleased),
        ["full"] => Outcome::Refused(Refusal::Full),
        _ => return None,
    };
    Some(Reply { outcome, now: words[0].parse().ok()? })
}
