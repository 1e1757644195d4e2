//! The way of an operation on a lock, from the choice of its commands to its reply.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::future::join_all;
use redis::{Cmd, Value};

use super::connection::join::{self, Part};
use super::connection::transport::Transport;
use super::locks::lock_script;
use super::locks::take_free::{self, TakeOutcome};
use super::scripts::{LOCK, Script, ScriptCalls};
use super::topologies::Servers;
use super::topologies::server::{Joining, Ready, ServerConnection};
use super::{Inner, Redis, errors};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::time_limit::under_same_timer;
use crate::record::{Op, Outcome, Reply};

/// A single server has all locks, so calls about several locks need not name one to find their server.
const ANY_LOCK: &str = "";

/// How a release may be carried out.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReleaseBy {
    /// A conditional delete may come first. If that fails, the script follows in a second round trip.
    DeleteOrScript,
    Script,
}

/// The answers to calls of a script.
pub(super) struct Answers {
    values: VecDeque<Value>,
    pub(super) acknowledged: Acknowledged,
}

impl Answers {
    /// Takes the answer to the next call.
    pub(super) fn take_next(&mut self) -> Value {
        self.values.pop_front().unwrap_or_default()
    }
}

/// Whether as many replicas have a write as the option `replicas=k` asks for.
pub(super) enum Acknowledged {
    /// Without the option, each write counts as this.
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

/// The result of a renewal or release on the present session.
enum ShortWay {
    Answered(Value),
    /// The server has not run it. The long way loads the script, waits for a session, or asks another node.
    NotRun,
}

impl Redis {
    /// Carries out an operation by the shortest way.
    pub(super) async fn apply_one(&self, key: &Key, op: &Op, release_by: ReleaseBy) -> Result<Reply> {
        let Inner { servers, keys, inbox, replicas, .. } = &*self.0;
        let lock = keys.encode(key);
        let clock = keys.clock(&lock);
        // With `replicas=k` there is no short way, because `WAIT` has to follow each write.
        let master = if replicas.is_none() { servers.master_of(&lock) } else { None };
        let mut is_taken_without_fence = false;
        if let Some(session) = master.as_deref().and_then(ServerConnection::ready) {
            if self.is_joinable(op) {
                let result = self.renew_or_release(&session, &lock, &clock, op, release_by).await;
                if result.is_err() {
                    servers.look_for_new_master();
                }
                if let ShortWay::Answered(answer) = result? {
                    return self.reply(key, op, answer, &Acknowledged::ByEnough);
                }
            } else if self.may_take_free(key, op) {
                let result = take_free::take(&session, keys.slot(&lock), &lock, &clock, op, inbox).await;
                if result.is_err() {
                    servers.look_for_new_master();
                }
                match result? {
                    TakeOutcome::Granted(reply) => {
                        self.subscribe_after(key, op, reply);
                        return Ok(reply);
                    }
                    TakeOutcome::WithoutFence => is_taken_without_fence = true,
                    TakeOutcome::NotTaken => {}
                }
            }
        }
        // The box keeps the future of a free lock small.
        match Box::pin(self.apply_by_script(key, op, &lock, &clock)).await {
            // The request may hold the lock, and only `NoReply` tells the caller that.
            Err(error) if is_taken_without_fence => Err(error.with_kind(ErrorKind::NoReply)),
            result => result,
        }
    }

    /// The long way, which is possible for each operation.
    async fn apply_by_script(&self, key: &Key, op: &Op, lock: &str, clock: &str) -> Result<Reply> {
        let mut answers = self.run(lock, &LOCK, &[self.command(lock, clock, op)]).await?;
        // While a cluster moves the slot, it may refuse commands with two keys.
        if errors::has_code(&answers.values[0], "TRYAGAIN") {
            answers = self.run(lock, &LOCK, &[self.command_without_clock(lock, op)]).await?;
        }
        self.reply(key, op, answers.take_next(), &answers.acknowledged)
    }

    /// Whether it is worth trying to take the lock without the script.
    fn may_take_free(&self, key: &Key, op: &Op) -> bool {
        // Only the script can use two clocks.
        let has_one_clock = self.0.common.is_none();
        matches!(op, Op::Acquire(_)) && has_one_clock && !self.0.contended.contains(key)
    }

    /// Whether the operation may share a call of the script with others; see `joined.lua`.
    fn is_joinable(&self, op: &Op) -> bool {
        // That part of the script needs `GETRANGE`.
        if !self.0.probed.has_ranges {
            return false;
        }
        match op {
            Op::Acquire(_) => false,
            Op::Renew(_) => true,
            Op::Release(release) => release.fence == 0 && release.tombstone.is_zero(),
        }
    }

    /// Tries a joinable operation on the present session.
    async fn renew_or_release(
        &self,
        session: &Ready<'_>,
        lock: &str,
        clock: &str,
        op: &Op,
        release_by: ReleaseBy,
    ) -> Result<ShortWay> {
        let tries_delete =
            matches!(op, Op::Release(_)) && release_by == ReleaseBy::DeleteOrScript && self.is_delete_faster(session);
        let send = async {
            if tries_delete {
                let has_deleted = Box::pin(session.release(lock, op.id())).await?;
                if has_deleted {
                    // The script would answer with the number of deleted keys too.
                    return Ok(Value::Int(1));
                }
            }
            // The script may change the lock's value, so a later delete could not use the remembered one.
            session.conditional_delete().forget(op.id());
            let call = Part::Call([self.command(lock, clock, op)]);
            let mut replies = session.write(Joining::InSlot(self.0.keys.slot(lock)), call).await?;
            Ok::<_, Error>(replies.pop().unwrap_or_default())
        };
        let answer = match send.await {
            Ok(answer) => answer,
            // Nothing was sent.
            Err(error) if error.kind() == ErrorKind::Unavailable => return Ok(ShortWay::NotRun),
            Err(error) => return Err(error),
        };
        if is_not_run(&answer) {
            return Ok(ShortWay::NotRun);
        }
        let may_have_new_master =
            ["CLUSTERDOWN", "LOADING", "READONLY", "MASTERDOWN"].iter().any(|code| errors::has_code(&answer, code));
        if may_have_new_master {
            self.0.servers.look_for_new_master();
        }
        Ok(ShortWay::Answered(answer))
    }

    /// Whether a conditional delete is the better way to release a lock now.
    fn is_delete_faster(&self, session: &Ready<'_>) -> bool {
        if !session.conditional_delete().is_usable() {
            return false;
        }
        // A delete between the commands of other tasks would keep those from being joined. With shards, they are seldom joined
        // anyway.
        self.0.keys.is_sharded || session.is_quiet()
    }

    /// Carries out operations that the caller sends together.
    pub(super) async fn apply_all(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        // The release of a dropped guard comes this way. Its program may end or block before it could send a second command, so no
        // release here tries a conditional delete.
        if let [(key, op)] = ops {
            return vec![self.apply_one(key, op, ReleaseBy::Script).await];
        }
        match &self.0.servers {
            Servers::One { .. } => self.apply_in_one_write(ops).await,
            Servers::Cluster(_) => self.apply_in_cluster(ops).await,
        }
    }

    /// Carries out operations at the same time, each at its own node.
    async fn apply_in_cluster(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        let store = self.clone();
        let owned_ops = ops.to_vec();
        let apply_each = async move {
            let operations = owned_ops.iter().map(|(key, op)| store.apply_one(key, op, ReleaseBy::Script));
            Ok(join_all(operations).await)
        };
        // This runs on the thread of the sockets. So no socket writes before all operations are ready, and they can be joined.
        match self.0.executor.run(under_same_timer(apply_each)).await {
            Ok(replies) => replies,
            Err(error) => vec![Err(error); ops.len()],
        }
    }

    /// Carries out operations on a single server, in their order. Renewals and releases that follow each other share calls.
    async fn apply_in_one_write(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        let calls: Vec<Call> = ops.iter().map(|(key, op)| self.call(key, op)).collect();
        let Answers { values: answers, acknowledged } = match self.run_joined(&calls).await {
            Ok(answers) => answers,
            Err(error) => return vec![Err(error); ops.len()],
        };

        // The answer `Nil` means that the server has not run that part of a joined call. Such a call is sent again, alone.
        let mut not_run = Vec::new();
        for (call, answer) in calls.iter().zip(&answers) {
            if *answer == Value::Nil {
                not_run.push(call.command.clone());
            }
        }
        let mut second_try = if not_run.is_empty() {
            Ok(Answers { values: VecDeque::new(), acknowledged: Acknowledged::ByEnough })
        } else {
            self.run(ANY_LOCK, &LOCK, &not_run).await
        };

        let mut replies = Vec::with_capacity(ops.len());
        for ((key, op), answer) in ops.iter().zip(answers) {
            let reply = if answer == Value::Nil {
                match &mut second_try {
                    Ok(second) => self.reply(key, op, second.take_next(), &second.acknowledged),
                    Err(error) => Err(error.clone()),
                }
            } else {
                self.reply(key, op, answer, &acknowledged)
            };
            replies.push(reply);
        }
        replies
    }

    /// Sends calls to a single server in one write, and joins neighbours where that is possible. Each call gets its own answer,
    /// which is `Nil` if the call has to be sent again, alone.
    async fn run_joined(&self, calls: &[Call]) -> Result<Answers> {
        let joinable_runs = calls.chunk_by(Call::may_be_joined_with);
        let groups: Vec<&[Call]> = joinable_runs.flat_map(|run| run.chunks(join::LOCKS_PER_CALL)).collect();
        let commands: Vec<Cmd> = groups.iter().map(|group| command_of_group(group)).collect();
        let Answers { values: replies, acknowledged } = self.run(ANY_LOCK, &LOCK, &commands).await?;

        let mut values = VecDeque::with_capacity(calls.len());
        for (group, reply) in groups.iter().zip(replies) {
            if group.len() == 1 {
                values.push_back(reply);
            } else if errors::has_code(&reply, "TRYAGAIN") {
                // The slot is moving, so the server has refused the whole call.
                values.extend(vec![Value::Nil; group.len()]);
            } else {
                values.extend(join::split_reply(reply, group.len()));
            }
        }
        Ok(Answers { values, acknowledged })
    }

    fn call(&self, key: &Key, op: &Op) -> Call {
        let keys = &self.0.keys;
        let lock = keys.encode(key);
        let joining = if self.is_joinable(op) { Joining::InSlot(keys.slot(&lock)) } else { Joining::Never };
        Call { joining, command: self.command(&lock, &keys.clock(&lock), op) }
    }

    /// The call of the script for an operation. `clock` is the store's own clock for that lock.
    fn command(&self, lock: &str, clock: &str, op: &Op) -> Cmd {
        match &self.0.common {
            Some(common) => self.command_with_clocks(lock, &[clock, &common.clock(lock)], op),
            None => self.command_with_clocks(lock, &[clock], op),
        }
    }

    /// A call with the lock as its only key. Without a clock, the script grants the lock to nobody new.
    fn command_without_clock(&self, lock: &str, op: &Op) -> Cmd {
        self.command_with_clocks(lock, &[], op)
    }

    fn command_with_clocks(&self, lock: &str, clocks: &[&str], op: &Op) -> Cmd {
        let mut command = lock_script::command_with_clocks(lock, clocks, op, &self.0.inbox);
        if !self.0.probed.has_ranges {
            // The user may not call `GETRANGE` and `SETRANGE`, so the script has to read and write whole values.
            command.arg("whole");
        }
        command
    }

    /// Runs a script on a lock. With `replicas=k`, it then waits for the replicas.
    ///
    /// This releases no lock if too few replicas acknowledge it. The client asks again with the same id, and releases the lock when
    /// it gives up. A release from here could arrive late, and end a hold that was confirmed meanwhile.
    pub(super) async fn run(&self, lock: &str, script: &Script, commands: &[Cmd]) -> Result<Answers> {
        let wait = self.0.replicas.as_ref().map(|replicas| &replicas.wait);
        let mut values = self.0.servers.run(lock, ScriptCalls { script, commands, wait }).await?;
        let mut acknowledged = Acknowledged::ByEnough;
        if let Some(replicas) = &self.0.replicas {
            let reply_to_wait = values.pop().unwrap_or_default();
            let count: u32 = redis::from_redis_value(reply_to_wait).unwrap_or(0);
            let required = replicas.required;
            if count < required {
                let message = format!(
                    "the write was acknowledged by {count} of the {required} required replicas, so it does not count"
                );
                acknowledged = Acknowledged::ByTooFew(Error::new(ErrorKind::NoReply, message));
            }
        }
        Ok(Answers { values: VecDeque::from(values), acknowledged })
    }

    /// Reads the script's answer to an operation, and remembers what it shows about the server and the lock.
    fn reply(&self, key: &Key, op: &Op, answer: Value, acknowledged: &Acknowledged) -> Result<Reply> {
        let is_read_only = matches!(&answer, Value::ServerError(error) if error.code() == "READONLY");
        // If the server has been a replica from the start, the URL is wrong, and trying again would not help.
        if is_read_only && self.0.is_replica.load(Relaxed) {
            let message = format!(
                "lock {key:?}: Redis at {} is a replica and cannot grant locks. Connect to its master, or use redis-sentinel://",
                self.0.server
            );
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        let answer = self.check(key, answer)?;
        let reply = lock_script::reply(op, &answer).map_err(|error| self.explain(key, &error))?;
        // The server has carried out an operation, so it is a master. The flag is only written when it changes, because a write on
        // each reply would make the threads compete for this memory.
        if self.0.is_replica.load(Relaxed) {
            self.0.is_replica.store(false, Relaxed);
        }
        if let Op::Acquire(_) = op {
            let is_granted_without_waiters = matches!(reply.outcome, Outcome::Held { waiting: 0, .. });
            let is_contended = !is_granted_without_waiters;
            self.0.contended.set(key, is_contended);
        }
        if let Outcome::Held { .. } = reply.outcome {
            acknowledged.check()?;
        }
        self.subscribe_after(key, op, reply);
        Ok(reply)
    }

    /// The server's answer about a lock, unless it is an error.
    pub(super) fn check(&self, key: &Key, value: Value) -> Result<Value> {
        let Value::ServerError(error) = value else { return Ok(value) };
        // In a cluster, the operator has to know which node refuses.
        let master = self.0.servers.master_of(&self.0.keys.encode(key));
        let server = match &master {
            Some(master) => master.server(),
            None => &self.0.server,
        };
        Err(errors::refused(server, &format!("lock {key:?}"), &error))
    }

    /// Adds the lock and the server to the message of an error.
    pub(super) fn explain(&self, key: &Key, error: &Error) -> Error {
        Error::new(error.kind(), format!("lock {key:?}: Redis at {}: {error}", self.0.server))
    }

    /// Subscribes to notifications as soon as there can be one for this client.
    fn subscribe_after(&self, key: &Key, op: &Op, reply: Reply) {
        let Op::Acquire(acquire) = op else { return };
        let may_be_notified = match reply.outcome {
            Outcome::Held { .. } => self.0.notifies_holders.load(Relaxed),
            // A request with a `queue_ttl` is a waiter now.
            Outcome::Busy { .. } => !acquire.queue_ttl.is_zero(),
            _ => false,
        };
        if may_be_notified
            && self.has_notifications()
            && let Some(master) = self.0.servers.master_of(&self.0.keys.encode(key))
        {
            master.subscribe();
        }
    }
}

/// Whether the answer to a joinable operation shows that the server has not run it, and that the long way may succeed.
fn is_not_run(answer: &Value) -> bool {
    match answer {
        // The operation was a part of a joined call, and has to be sent alone.
        Value::Nil => true,
        Value::ServerError(error) => matches!(error.code(), "NOSCRIPT" | "MOVED" | "ASK" | "TRYAGAIN"),
        _ => false,
    }
}

/// The call of the script for one of several operations.
struct Call {
    joining: Joining,
    command: Cmd,
}

impl Call {
    fn may_be_joined_with(&self, next: &Self) -> bool {
        match (self.joining, next.joining) {
            (Joining::InSlot(slot), Joining::InSlot(next_slot)) => slot == next_slot,
            _ => false,
        }
    }
}

/// One command that carries out all these calls.
fn command_of_group(group: &[Call]) -> Cmd {
    if let [call] = group {
        return call.command.clone();
    }
    let commands: Vec<&Cmd> = group.iter().map(|call| &call.command).collect();
    join::join_calls(&commands)
}
