//! Applies an operation to a lock: picks the commands, sends them, and parses the reply.
//!
//! The *long way* works for every operation: it calls the `LOCK` script, waits for a connection and follows cluster
//! redirects. A *short way* is a single attempt on the current session, to take a free lock with `SET NX`, renew or
//! release a lock, or request a quorum node's vote.
//!
//! In this file, `key` is a lock's name, `lock` is the Redis key of its record, and `clock` is the key of its clock.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::future::join_all;
use redis::{Cmd, Value};

use super::connection::join;
use super::connection::part::{self, Call, LOCKS_PER_CALL, Part};
use super::connection::transport::Transport;
use super::connection::user_connection::ADVICE_ON_FAILOVER;
use super::grants::{held_back_for, needs_fit_server};
use super::keys::LockKeys;
use super::locks::take_free::{self, TakeOutcome};
use super::locks::{lock_script, votes};
use super::scripts::{LOCK, Script, ScriptCalls};
use super::topologies::Servers;
use super::topologies::server::{Joining, Ready};
use super::{Inner, Redis, errors};
use crate::base::env::Executor;
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::time_limit::under_same_timer;
use crate::record::{Op, Outcome, Refusal, Reply};

/// A single server holds every lock, so a multi-lock call needs no name to be routed by.
const ANY_LOCK: &str = "";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReleaseBy {
    /// Try a conditional delete first, and fall back to the script in a second round trip.
    DeleteOrScript,
    Script,
}

pub(super) struct Answers {
    values: VecDeque<Value>,
    pub(super) acknowledged: Acknowledged,
}

impl Answers {
    pub(super) fn take_next(&mut self) -> Value {
        self.values.pop_front().unwrap_or_default()
    }
}

/// Whether a write has reached as many replicas as `replicas=k` requires.
pub(super) enum Acknowledged {
    /// Always the case without that option.
    ByEnough,
    /// A failover may undo the write.
    ByTooFew(Error),
}

impl Acknowledged {
    pub(super) fn check(&self) -> Result<()> {
        match self {
            Self::ByEnough => Ok(()),
            Self::ByTooFew(error) => Err(error.clone()),
        }
    }
}

/// The result of a batchable operation on the current session.
enum ShortWay {
    Answered(Value),
    /// Not run, because the server doesn't have the script.
    LacksScript,
    /// Not run. The long way will wait for a session or ask another node.
    NotRun,
}

impl Redis {
    /// Applies an operation by a short way if possible, falling back to the long way.
    pub(super) async fn apply_one(&self, key: &Key, op: &Op, release_by: ReleaseBy) -> Result<Reply> {
        let Inner { servers, keys, inbox, replicas, .. } = &*self.0;

        // With `replicas=k`, every write must be followed by `WAIT`, which only the long way sends.
        let master_for_short_way = if replicas.is_none() { servers.master_of(keys, key) } else { None };
        let mut is_taken_without_fence = false;
        if let Some(master) = &master_for_short_way
            && let Some(session) = master.ready_session()
            && !(master.grants().is_refused() && needs_fit_server(key, op))
        {
            let acknowledged = &Acknowledged::ByEnough;
            if self.is_joinable(op) {
                let answer = self.delete_or_call_script(&session, key, op, release_by).await;
                match self.check_has_run(answer)? {
                    ShortWay::Answered(answer) => return self.process_answer(key, op, answer, acknowledged),
                    ShortWay::LacksScript => Box::pin(session.try_to_load(&LOCK)).await,
                    ShortWay::NotRun => {}
                }
            } else if self.is_vote(op) {
                // A proxy routes a call by its first key, so a vote on its own needs no proof that there's one server.
                let joining = if session.is_one_server(keys) { Joining::WithinSlot } else { Joining::Never };
                let replies = session.write(joining, votes::part(keys.of_lock(key), op, inbox)).await;
                match self.check_has_run(replies.map(|mut replies| replies.pop().unwrap_or_default()))? {
                    ShortWay::Answered(Value::Int(now @ 0..)) => {
                        return self.process_reply(key, op, votes::short_reply(op, now.unsigned_abs()), acknowledged);
                    }
                    ShortWay::Answered(answer) => return self.process_answer(key, op, answer, acknowledged),
                    ShortWay::LacksScript => Box::pin(session.try_to_load(&LOCK)).await,
                    ShortWay::NotRun => {}
                }
            } else if let Op::Acquire(acquire) = op
                && self.may_take_free(key)
            {
                let result = take_free::take(&session, keys, key, op, inbox).await;
                if result.is_err() {
                    servers.look_for_new_master();
                    // Use the script next time, in case a proxy fails only on `SET`.
                    self.0.contended.record(key, acquire, true);
                }
                match result? {
                    TakeOutcome::Granted(reply) => return Ok(self.finish_request(key, op, reply)),
                    TakeOutcome::WithoutFence => is_taken_without_fence = true,
                    TakeOutcome::NotTaken => {}
                }
            }
        }

        // Boxed to keep the long way's large future out of this one, which usually finishes on a short way.
        match Box::pin(self.apply_by_script(key, op)).await {
            // `SET NX` took the lock before the script failed. Only `NoReply` tells the caller that the request may
            // hold the lock despite the error.
            Err(error) if is_taken_without_fence => Err(error.with_kind(ErrorKind::NoReply)),
            result => result,
        }
    }

    /// The long way, which is possible for each operation.
    async fn apply_by_script(&self, key: &Key, op: &Op) -> Result<Reply> {
        if needs_fit_server(key, op) {
            self.check_master_is_fit(key).await?;
        }

        let keys = self.0.keys.of_lock(key);
        let lock = &keys.lock;
        let mut answers = self.run(lock, &LOCK, &[self.command(&keys, op)]).await?;
        // A cluster may reject a call with two keys (lock and clock) while it migrates the slot. Without the clock, the
        // script can still serve existing holders and waiters.
        if errors::has_code(&answers.values[0], "TRYAGAIN") {
            answers = self.run(lock, &LOCK, &[self.command_without_clock(lock, op)]).await?;
        }
        self.process_answer(key, op, answers.take_next(), &answers.acknowledged)
    }

    /// Whether it is worth trying to take the lock without the script.
    fn may_take_free(&self, key: &Key) -> bool {
        // Only the script can use two clocks.
        let has_one_clock = self.0.common_clock_keys.is_none();
        has_one_clock && !self.0.contended.contains(key)
    }

    fn is_joinable(&self, op: &Op) -> bool {
        // The script needs `GETRANGE` for batched calls.
        self.0.probed.may_use_ranges() && lock_script::is_joinable(op)
    }

    /// Whether this is a quorum operation that `votes.lua` handles.
    fn is_vote(&self, op: &Op) -> bool {
        let keys = &self.0.keys;
        // The proof uses prefixed keys. A proxy may route by prefix, so it says nothing about plain names.
        let may_prove = !keys.is_sharded && !keys.is_plain;
        votes::is_vote(op) && self.0.probed.may_use_ranges() && may_prove
    }

    fn joinable_call(&self, key: &Key, op: &Op) -> Call {
        let keys = self.0.keys.of_lock(key);
        let common_clock = self.0.common_clock_keys.as_ref().map(|common_keys| common_keys.clock_key(&keys.lock));
        lock_script::joinable_call(keys, common_clock, op)
    }

    fn check_has_run(&self, answer: Result<Value>) -> Result<ShortWay> {
        let answer = match answer {
            Ok(answer) => answer,
            // `Unavailable` means that nothing was sent.
            Err(error) if error.kind() == ErrorKind::Unavailable => return Ok(ShortWay::NotRun),
            Err(error) => {
                self.0.servers.look_for_new_master();
                return Err(error);
            }
        };
        if errors::has_code(&answer, "NOSCRIPT") {
            return Ok(ShortWay::LacksScript);
        }
        if is_not_run(&answer) {
            return Ok(ShortWay::NotRun);
        }

        // These errors come from a node that is down, is restarting, or has become a replica.
        let may_have_new_master =
            ["CLUSTERDOWN", "LOADING", "READONLY", "MASTERDOWN"].iter().any(|code| errors::has_code(&answer, code));
        if may_have_new_master {
            self.0.servers.look_for_new_master();
        }
        Ok(ShortWay::Answered(answer))
    }

    /// Sends a joinable operation, and returns the answer. A release may first try a conditional delete.
    async fn delete_or_call_script(
        &self,
        session: &Ready<'_>,
        key: &Key,
        op: &Op,
        release_by: ReleaseBy,
    ) -> Result<Value> {
        let may_delete = matches!(op, Op::Release(_)) && release_by == ReleaseBy::DeleteOrScript;
        if may_delete && self.is_delete_faster(session) {
            let has_deleted = Box::pin(session.delete_if_unchanged(&self.0.keys.encode(key), op.id())).await?;
            if has_deleted {
                // Match the script, which returns 1 when a release deletes the key.
                return Ok(Value::Int(1));
            }
        }

        // The script may change the lock's value, which would make a later conditional delete fail.
        session.forget_value_for_release(op.id());
        let mut replies = session.write(Joining::WithinSlot, Part::Call(self.joinable_call(key, op))).await?;
        Ok(replies.pop().unwrap_or_default())
    }

    fn is_delete_faster(&self, session: &Ready<'_>) -> bool {
        if !session.has_conditional_delete() {
            return false;
        }
        // A delete would prevent batching of the other tasks' commands around it. That doesn't matter on a quiet
        // session, or with shards, where commands are rarely batched anyway.
        self.0.keys.is_sharded || session.is_quiet()
    }

    pub(super) async fn apply_all(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        // Never release by conditional delete here, because a failed delete needs a second command. Dropped guards
        // release through this function, and the program may exit or block before that command is sent.
        if let [(key, op)] = ops {
            return vec![self.apply_one(key, op, ReleaseBy::Script).await];
        }

        if let Servers::Cluster(_) = self.0.servers {
            return self.apply_in_cluster(ops).await;
        }

        if let Some((key, _)) = ops.iter().find(|(key, op)| needs_fit_server(key, op))
            && let Err(error) = self.check_master_is_fit(key).await
        {
            if !error.is_unfit_server() {
                return vec![Err(error); ops.len()];
            }
            // Only some of the operations are refused.
            let mut replies = Vec::with_capacity(ops.len());
            for (key, op) in ops {
                replies.push(self.apply_one(key, op, ReleaseBy::Script).await);
            }
            return replies;
        }
        self.apply_in_one_write(ops).await
    }

    /// Applies operations concurrently, each on its own node.
    async fn apply_in_cluster(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        let store = self.clone();
        let owned_ops = ops.to_vec();
        let apply_each = async move {
            let operations = owned_ops.iter().map(|(key, op)| store.apply_one(key, op, ReleaseBy::Script));
            Ok(join_all(operations).await)
        };
        // The executor runs this in a separate task, which must not add a second timeout if our caller has one.
        let apply_each = under_same_timer(apply_each);

        // The executor's thread also writes to the sockets, and can't while it polls `apply_each`. All operations are
        // therefore queued before the first write, and can be batched.
        match self.0.executor.run(Box::pin(apply_each)).await {
            Ok(replies) => replies,
            Err(error) => vec![Err(error); ops.len()],
        }
    }

    /// Applies operations in order on a single server, batching consecutive renewals and releases.
    async fn apply_in_one_write(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        let Answers { values: answers, acknowledged } = match self.run_joined(ops).await {
            Ok(answers) => answers,
            Err(error) => return vec![Err(error); ops.len()],
        };

        // `Nil` means that this part of a batched call wasn't run, so resend it on its own.
        let mut not_run = Vec::new();
        for ((key, op), answer) in ops.iter().zip(&answers) {
            if *answer == Value::Nil {
                not_run.push(self.command(&self.0.keys.of_lock(key), op));
            }
        }
        let mut second_try = if not_run.is_empty() {
            Ok(Answers { values: VecDeque::new(), acknowledged: Acknowledged::ByEnough })
        } else {
            self.run(ANY_LOCK, &LOCK, &not_run).await
        };

        // The retry's replies replace the `Nil`s, in order.
        let mut replies = Vec::with_capacity(ops.len());
        for ((key, op), answer) in ops.iter().zip(answers) {
            let reply = if answer == Value::Nil {
                match &mut second_try {
                    Ok(second) => self.process_answer(key, op, second.take_next(), &second.acknowledged),
                    Err(error) => Err(error.clone()),
                }
            } else {
                self.process_answer(key, op, answer, &acknowledged)
            };
            replies.push(reply);
        }
        replies
    }

    /// Sends operations to a single server in one write, batching neighbors where possible. Returns one reply per
    /// operation, which is `Nil` if it must be resent on its own.
    async fn run_joined(&self, ops: &[(Key, Op)]) -> Result<Answers> {
        let mut pipeline = Pipeline::default();
        for (key, op) in ops {
            if self.is_joinable(op) {
                pipeline.join(self.joinable_call(key, op));
            } else {
                pipeline.add_alone(self.command(&self.0.keys.of_lock(key), op));
            }
        }
        pipeline.end_group();
        let Answers { values: replies, acknowledged } = self.run(ANY_LOCK, &LOCK, &pipeline.commands).await?;

        let mut values = VecDeque::with_capacity(ops.len());
        for (group_size, reply) in pipeline.group_sizes.into_iter().zip(replies) {
            if group_size == 1 {
                values.push_back(reply);
            } else if errors::has_code(&reply, "TRYAGAIN") {
                // The cluster is migrating these locks' slot, so the whole batched call was rejected.
                values.extend(vec![Value::Nil; group_size]);
            } else {
                values.extend(join::split_reply(reply, group_size));
            }
        }
        Ok(Answers { values, acknowledged })
    }

    fn command(&self, keys: &LockKeys, op: &Op) -> Cmd {
        let LockKeys { lock, clock, .. } = keys;
        match &self.0.common_clock_keys {
            Some(common_keys) => self.command_with_clocks(lock, &[clock, &common_keys.clock_key(lock)], op),
            None => self.command_with_clocks(lock, &[clock], op),
        }
    }

    /// Without a clock, the script makes no new grants.
    fn command_without_clock(&self, lock: &str, op: &Op) -> Cmd {
        self.command_with_clocks(lock, &[], op)
    }

    fn command_with_clocks(&self, lock: &str, clocks: &[&str], op: &Op) -> Cmd {
        let mut command = lock_script::command_with_clocks(lock, clocks, op, &self.0.inbox);
        if !self.0.probed.may_use_ranges() {
            // `GETRANGE` and `SETRANGE` aren't allowed, so have the script read and write whole values.
            command.arg("whole");
        }
        command
    }

    /// Runs a script on the master that owns `lock`, then waits for replicas if `replicas=k` is set.
    ///
    /// If too few replicas acknowledge a grant, the lock is left held. The client retries with the same request ID, and
    /// releases the lock if it gives up. A release from here could arrive late and end a hold confirmed in the
    /// meantime.
    pub(super) async fn run(&self, lock: &str, script: &Script, commands: &[Cmd]) -> Result<Answers> {
        let wait_command = self.0.replicas.as_ref().map(|replicas| &replicas.wait);
        let mut values = self.0.servers.run(lock, ScriptCalls { script, commands, wait: wait_command }).await?;

        let mut acknowledged = Acknowledged::ByEnough;
        if let Some(replicas) = &self.0.replicas {
            let reply_to_wait = values.pop().unwrap_or_default();
            // `WAIT` returns how many replicas have the write. Any other reply counts as zero.
            let count: u32 = redis::from_redis_value_ref(&reply_to_wait).unwrap_or(0);
            let required = replicas.required;
            if count < required {
                let mut message = format!(
                    "the write was acknowledged by {count} of the {required} required replicas, so it does not count"
                );
                if let Value::ServerError(error) = &reply_to_wait {
                    message += &format!(" ({})", errors::text_of(error));
                }
                acknowledged = Acknowledged::ByTooFew(Error::new(ErrorKind::NoReply, message));
            }
        }
        Ok(Answers { values: VecDeque::from(values), acknowledged })
    }

    fn process_answer(&self, key: &Key, op: &Op, answer: Value, acknowledged: &Acknowledged) -> Result<Reply> {
        let is_refused_by_replica = matches!(&answer, Value::ServerError(error) if error.code() == "READONLY");
        // If the server has been a replica ever since the store was opened, the URL is probably wrong. Make the error
        // permanent, so a wait doesn't hang on it.
        if is_refused_by_replica && self.0.has_never_been_master.load(Relaxed) {
            let message = format!(
                "lock {key:?}: Redis at {} is a replica and cannot grant locks. Connect to its master, or use redis-sentinel://",
                self.0.server
            );
            let error = Error::new(ErrorKind::Unsupported, message).with_cause(Cause::Replica);
            return Err(self.with_advice_on_failover(error));
        }

        let answer = self.check(key, answer)?;
        let reply = lock_script::reply(op, &answer).map_err(|error| self.explain(key, &error))?;
        self.process_reply(key, op, reply, acknowledged)
    }

    /// Records that the server is a master and whether the lock is contended, then finishes the request.
    fn process_reply(&self, key: &Key, op: &Op, reply: Reply, acknowledged: &Acknowledged) -> Result<Reply> {
        // Check before storing, because a write on every reply would make threads contend for the cache line.
        if self.0.has_never_been_master.load(Relaxed) {
            self.0.has_never_been_master.store(false, Relaxed);
        }
        if let Op::Acquire(acquire) = op {
            // The next request for a contended lock skips `SET NX`, which would probably fail.
            let is_granted_without_waiters = matches!(reply.outcome, Outcome::Held { waiting: 0, .. });
            let is_contended = !is_granted_without_waiters;
            self.0.contended.record(key, acquire, is_contended);
        }

        // A grant or a renewal only counts if enough replicas have it.
        if let Outcome::Held { .. } = reply.outcome {
            acknowledged.check()?;
        }
        Ok(self.finish_request(key, op, reply))
    }

    /// Converts a server error about a lock into an `Err`.
    pub(super) fn check(&self, key: &Key, value: Value) -> Result<Value> {
        let Value::ServerError(error) = value else { return Ok(value) };

        // In a cluster, the operator needs to know which node refused.
        let master = self.0.servers.master_of(&self.0.keys, key);
        let server = match &master {
            Some(master) => master.server(),
            None => &self.0.server,
        };
        Err(self.with_advice_on_failover(errors::failed(server, &format!("lock {key:?}"), &error)))
    }

    /// Our own connections leave a demoted master, but the application's may stay on it forever.
    pub(super) fn with_advice_on_failover(&self, error: Error) -> Error {
        let is_over_user_connection = self.0.executor == Executor::Caller;
        if error.cause() != Cause::Replica || !is_over_user_connection {
            return error;
        }

        Error::new(error.kind(), format!("{error}. {ADVICE_ON_FAILOVER}")).with_cause(Cause::Replica)
    }

    pub(super) fn explain(&self, key: &Key, error: &Error) -> Error {
        Error::new(error.kind(), format!("lock {key:?}: Redis at {}: {error}", self.0.server))
    }

    /// Keeps the server's fitness up to date, subscribes to notifications if this request may get one, and holds back
    /// grants from a freshly started server.
    fn finish_request(&self, key: &Key, op: &Op, reply: Reply) -> Reply {
        // A check after a release would be wasted on a client that is about to close or go idle.
        if let Op::Release(_) = op {
            return reply;
        }
        let Some(master) = self.0.servers.master_of(&self.0.keys, key) else { return reply };
        master.check_fitness_if_due(self.0.executor);
        let Op::Acquire(acquire) = op else { return reply };

        let may_be_notified = match reply.outcome {
            // If the client opted in, a holder is notified when someone requests or breaks its lock.
            Outcome::Held { .. } => self.0.notifies_holders.load(Relaxed),
            // A request with a `queue_ttl` is now queued, and will be notified of its grant.
            Outcome::Busy { .. } => !acquire.queue_ttl.is_zero(),
            _ => false,
        };
        if may_be_notified && self.has_notifications() {
            master.subscribe();
        }

        if let Outcome::Held { .. } = reply.outcome
            && let Some(retry_in) = held_back_for(&master, acquire)
        {
            return Reply { outcome: Outcome::Refused(Refusal::TooEarly { retry_in }), ..reply };
        }
        reply
    }
}

/// Whether the reply shows that a batchable operation wasn't run, and that the long way may succeed.
fn is_not_run(answer: &Value) -> bool {
    match answer {
        // The operation was part of a batched call, and must be sent on its own.
        Value::Nil => true,
        // The lock's slot has moved or is moving to another node.
        Value::ServerError(error) => matches!(error.code(), "MOVED" | "ASK" | "TRYAGAIN"),
        _ => false,
    }
}

/// Commands for an ordered list of operations. A *group* is a set of operations that share one command.
#[derive(Default)]
struct Pipeline {
    commands: Vec<Cmd>,
    /// The number of operations in each command.
    group_sizes: Vec<usize>,
    /// The most recent calls, not yet turned into a command.
    open_group: Vec<Call>,
}

impl Pipeline {
    fn join(&mut self, call: Call) {
        let has_other_slot = self.open_group.last().is_some_and(|last| last.keys.slot != call.keys.slot);
        if has_other_slot || self.open_group.len() == LOCKS_PER_CALL {
            self.end_group();
        }
        self.open_group.push(call);
    }

    fn add_alone(&mut self, command: Cmd) {
        self.end_group();
        self.commands.push(command);
        self.group_sizes.push(1);
    }

    fn end_group(&mut self) {
        if !self.open_group.is_empty() {
            part::write_calls(&self.open_group, &mut self.commands);
            self.group_sizes.push(self.open_group.len());
            self.open_group.clear();
        }
    }
}
