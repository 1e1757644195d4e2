//! Carries out operations, and reads their answers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::row::Answer;
use super::statement::{APPLY, Operation, RuleFlags};
use super::{join, legacy};
use crate::base::env::Env;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::{Op, Outcome, Refusal, Reply, Role};
use crate::store::builtin::postgres::Inner;
use crate::store::builtin::postgres::errors::{damaged, unexpected};

/// This answer asks the client to call the rule, `tenure_apply`, after a pause. It has two senders:
///
/// * the fast functions of a migration that has added the rule since the store last looked,
/// * the rule of an earlier migration, which *yields* to a client that applies the rule itself.
const LATER: &str = "later";
/// The pauses after each [`LATER`], in milliseconds.
const PAUSES: [u64; 7] = [2, 4, 8, 16, 32, 64, 128];

pub(crate) async fn one(store: &Arc<Inner>, key: &Key, op: &Op) -> Result<Reply> {
    check_usable(store)?;
    let operations = vec![Operation::new(store, key, op)];
    let answer = join::send(store, operations).swap_remove(0);
    finish(store, key, op, answer.await?).await
}

pub(crate) async fn many(store: &Arc<Inner>, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
    if let Err(error) = check_usable(store) {
        return vec![Err(error); ops.len()];
    }
    let operations = ops.iter().map(|(key, op)| Operation::new(store, key, op)).collect();
    let answers = join::send(store, operations);
    let mut replies = Vec::with_capacity(ops.len());
    for ((key, op), answer) in ops.iter().zip(answers) {
        replies.push(async move { finish(store, key, op, answer.await?).await });
    }
    join_all(replies).await
}

/// Fails in the child of a fork, and while the table lacks its key or is hidden by another one.
fn check_usable(store: &Inner) -> Result<()> {
    store.database.process.check()?;
    store.upkeep.has_rule()?;
    Ok(())
}

/// Turns the server's first answer into the reply. If the operation is not done yet, this takes further statements.
async fn finish(store: &Arc<Inner>, key: &Key, op: &Op, mut answer: String) -> Result<Reply> {
    // A fast function answers with `t` or `f` for whether the operation is done, and the lock's row.
    let is_row = answer.starts_with(['t', 'f']);
    if is_row {
        let row = Answer::parse(&answer)?;
        if !row.done {
            // The database has no rule, or the statement would have called it.
            return Box::pin(legacy::apply(store, key, op, row)).await;
        }
        let outcome = match op {
            Op::Release(_) => Outcome::NotHeld { was: Role::Holder },
            Op::Acquire(_) | Op::Renew(_) => Outcome::Held { fence: row.fence, until: row.until, waiting: 0 },
        };
        return Ok(Reply { outcome, now: row.now });
    }

    for (position, pause) in PAUSES.into_iter().enumerate() {
        if answer != LATER {
            break;
        }
        Env::system().sleep(Duration::from_millis(pause)).await;
        let is_last_try = position == PAUSES.len() - 1;
        let request = Operation::new(store, key, op).request(RuleFlags { is_alone: true, may_yield: !is_last_try });
        answer = store.database.write_one(legacy::class_of(op), APPLY, &[&request]).await?;
    }
    if answer == "damaged" {
        return Err(damaged(key));
    }
    parse_reply(&answer).ok_or_else(|| unexpected(&answer))
}

/// Reads an answer of the rule: the server's clock, and then the words of the outcome.
fn parse_reply(answer: &str) -> Option<Reply> {
    let words: Vec<&str> = answer.split(' ').collect();
    let (now, outcome_words) = words.split_first()?;
    let outcome = match *outcome_words {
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
    Some(Reply { outcome, now: now.parse().ok()? })
}
