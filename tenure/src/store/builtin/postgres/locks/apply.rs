//! Carries out operations, and reads their answers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::row::Answer;
use super::statement::{APPLY, Operation};
use super::{join, legacy};
use crate::base::env::Env;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::{Op, Outcome, Refusal, Reply, Role};
use crate::store::builtin::postgres::Inner;
use crate::store::builtin::postgres::errors::{damaged, unexpected};

/// The pauses, in milliseconds, after the reply `later`. With it, the functions of a new migration send us to the rule, and the rule
/// of an earlier migration lets a client go first that applies the rule itself.
const YIELDS: [u64; 7] = [2, 4, 8, 16, 32, 64, 128];

pub(crate) async fn one(store: &Arc<Inner>, key: &Key, op: &Op) -> Result<Reply> {
    check(store)?;
    let answer = join::send(store, vec![Operation::new(store, key, op)]).swap_remove(0);
    finish(store, key, op, answer.await?).await
}

pub(crate) async fn many(store: &Arc<Inner>, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
    if let Err(error) = check(store) {
        return vec![Err(error); ops.len()];
    }
    let answers = join::send(store, ops.iter().map(|(key, op)| Operation::new(store, key, op)).collect());
    let replies =
        ops.iter().zip(answers).map(|((key, op), answer)| async { finish(store, key, op, answer.await?).await });
    join_all(replies.collect::<Vec<_>>()).await
}

fn check(store: &Inner) -> Result<()> {
    store.database.process.check()?;
    store.upkeep.has_rule().map(drop)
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
        let request = Operation::new(store, key, op).request(true, pauses.len() > 0);
        answer = store.database.write_one(legacy::class_of(op), APPLY, &[&request]).await?;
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
