//! The way of an operation on a lock, from the choice of its commands to its reply.

use std::sync::atomic::Ordering::Relaxed;

use futures_util::future::join_all;
use redis::{Cmd, Value};

use super::connection::join::{self, Part};
use super::connection::transport::Transport;
use super::locks::take_free::TakeOutcome;
use super::scripts::{LOCK, Script};
use super::topologies::Servers;
use super::topologies::server::{Ready, ServerConnection};
use super::{Inner, Redis, errors, locks};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::time_limit::under_same_timer;
use crate::record::{Op, Outcome, Reply};

impl Redis {
    /// Carries out an operation by the shortest way. `may_delete` allows a conditional delete, which the script may have to follow.
    pub(super) async fn apply_one(&self, key: &Key, op: &Op, may_delete: bool) -> Result<Reply> {
        let Inner { servers, keys, inbox, replicas, common, contended, .. } = &*self.0;
        let lock = keys.encode(key);
        let clock = keys.clock(&lock);
        // With `replicas=k`, `WAIT` has to follow each write.
        let master = replicas.is_none().then(|| servers.master_of(&lock)).flatten();
        let mut free = TakeOutcome::No;
        if let Some(session) = master.as_deref().and_then(ServerConnection::ready) {
            if self.is_joinable(op) {
                let answer = self.renew_or_release(&session, &lock, &clock, op, may_delete).await;
                if let Some(answer) = answer.inspect_err(|_| servers.refresh())? {
                    return self.reply(key, op, answer, &Ok(()));
                }
            } else if matches!(op, Op::Acquire(_)) && common.is_none() && !contended.of(key).load(Relaxed) {
                let taken = locks::take_free::take(&session, keys.slot(&lock), &lock, &clock, op, inbox).await;
                free = taken.inspect_err(|_| servers.refresh())?;
            }
        }
        if let TakeOutcome::Granted(reply) = free {
            self.subscribe_after(key, op, reply);
            return Ok(reply);
        }
        // In a box, so that the future of a free lock stays small.
        free.and_then(Box::pin(self.apply_by_script(key, op, &lock, &clock)).await)
    }

    async fn apply_by_script(&self, key: &Key, op: &Op, lock: &str, clock: &str) -> Result<Reply> {
        let mut answers = self.run(lock, &LOCK, &[self.command(lock, Some(clock), op)]).await;
        // While a cluster moves the slot, it may refuse commands with two keys.
        if answers.as_ref().is_ok_and(|(values, _)| errors::has_code(&values[0], "TRYAGAIN")) {
            answers = self.run(lock, &LOCK, &[self.command(lock, None, op)]).await;
        }
        let (mut values, acknowledged) = answers?;
        self.reply(key, op, values.pop().unwrap_or_default(), &acknowledged)
    }

    /// Whether `joined.lua` can carry out the operation.
    fn is_joinable(&self, op: &Op) -> bool {
        self.0.probed.has_ranges
            && match op {
                Op::Acquire(_) => false,
                Op::Renew(_) => true,
                Op::Release(release) => release.fence == 0 && release.tombstone.is_zero(),
            }
    }

    /// The script's answer to a joinable operation. `None` if the server has not run it: then the caller loads the script, or asks
    /// another node.
    async fn renew_or_release(
        &self,
        session: &Ready<'_>,
        lock: &str,
        clock: &str,
        op: &Op,
        may_delete: bool,
    ) -> Result<Option<Value>> {
        // A delete between the commands of other tasks would keep them from being joined. With shards they seldom are.
        let deletes = may_delete
            && matches!(op, Op::Release(_))
            && session.delete().is_usable()
            && (self.0.keys.is_sharded || session.is_quiet());
        let answer = async {
            if deletes && Box::pin(session.release(lock, op.id())).await? {
                return Ok(Value::Int(1));
            }
            session.delete().forget(op.id());
            let call = Part::Call([self.command(lock, Some(clock), op)]);
            Ok::<_, Error>(session.write(Some(self.0.keys.slot(lock)), call).await?.pop().unwrap_or_default())
        };
        match answer.await {
            Err(error) if error.kind() == ErrorKind::Unavailable => Ok(None),
            Ok(Value::Nil) => Ok(None),
            Ok(Value::ServerError(error)) if matches!(error.code(), "NOSCRIPT" | "MOVED" | "ASK" | "TRYAGAIN") => {
                Ok(None)
            }
            Ok(error @ Value::ServerError(_)) => {
                if ["CLUSTERDOWN", "LOADING", "READONLY", "MASTERDOWN"]
                    .iter()
                    .any(|code| errors::has_code(&error, code))
                {
                    self.0.servers.refresh();
                }
                Ok(Some(error))
            }
            answer => answer.map(Some),
        }
    }

    pub(super) async fn apply_all(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        // The release of a dropped guard comes this way. Its program may end or block before it could send a second command.
        match (ops, &self.0.servers) {
            ([(key, op)], _) => vec![self.apply_one(key, op, false).await],
            (_, Servers::Cluster(_)) => {
                // On the thread of the sockets, none of them writes before all operations are ready to be joined.
                let (store, all) = (self.clone(), ops.to_vec());
                let replies =
                    async move { Ok(join_all(all.iter().map(|(key, op)| store.apply_one(key, op, false))).await) };
                self.0.executor.run(under_same_timer(replies)).await.unwrap_or_else(|error| vec![Err(error); ops.len()])
            }
            _ => self.apply_in_one_write(ops).await,
        }
    }

    /// Carries out operations on a single server, in their order. Renewals and releases that follow each other share calls.
    async fn apply_in_one_write(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        let keys = &self.0.keys;
        let call = |(key, op): &(Key, Op)| {
            let lock = keys.encode(key);
            (self.is_joinable(op).then(|| keys.slot(&lock)), self.command(&lock, Some(&keys.clock(&lock)), op))
        };
        let calls: Vec<_> = ops.iter().map(call).collect();
        let runs = calls.chunk_by(|(one, _), (next, _)| one.is_some() && one == next);
        let groups: Vec<Vec<&Cmd>> = runs
            .flat_map(|run| run.chunks(join::CALL))
            .map(|group| group.iter().map(|(_, call)| call).collect())
            .collect();
        let command = |group: &Vec<&Cmd>| if let [call] = group[..] { call.clone() } else { join::call(group) };
        let (values, acknowledged) = match self.run("", &LOCK, &groups.iter().map(command).collect::<Vec<_>>()).await {
            Ok(answers) => answers,
            Err(error) => return vec![Err(error); ops.len()],
        };
        let answers = groups.iter().zip(values).flat_map(|(group, value)| match group.len() {
            1 => vec![value],
            count if errors::has_code(&value, "TRYAGAIN") => vec![Value::Nil; count],
            count => join::answers(value, count),
        });
        let answers: Vec<Value> = answers.collect();
        let refused = calls.iter().zip(&answers).filter(|(_, answer)| **answer == Value::Nil);
        let refused: Vec<Cmd> = refused.map(|((_, call), _)| call.clone()).collect();
        let mut again = match refused.is_empty() {
            true => Ok((Vec::new(), Ok(()))),
            false => self.run("", &LOCK, &refused).await,
        }
        .map(|(values, acknowledged)| (values.into_iter(), acknowledged));
        let reply = |((key, op), answer): (&(Key, Op), Value)| match (answer, &mut again) {
            (Value::Nil, Ok((values, acknowledged))) => {
                self.reply(key, op, values.next().unwrap_or_default(), acknowledged)
            }
            (Value::Nil, Err(error)) => Err(error.clone()),
            (answer, _) => self.reply(key, op, answer, &acknowledged),
        };
        ops.iter().zip(answers).map(reply).collect()
    }

    /// The call of the script for an operation.
    fn command(&self, lock: &str, clock: Option<&str>, op: &Op) -> Cmd {
        let mut command = match (clock, &self.0.common) {
            (Some(own), Some(common)) => {
                locks::lock_script::command_with(lock, &[own, &common.clock(lock)], op, &self.0.inbox)
            }
            _ => locks::lock_script::command_with(lock, clock.as_slice(), op, &self.0.inbox),
        };
        if !self.0.probed.has_ranges {
            command.arg("whole");
        }
        command
    }

    /// Runs a script on a lock. With `replicas=k` the second result is an error if too few replicas have what was written: a
    /// failover may undo it.
    ///
    /// Nothing is released here: the client asks again with the same id, and releases the lock when it gives up. A release from
    /// here could arrive late, and end a hold that was confirmed meanwhile.
    pub(super) async fn run(&self, lock: &str, script: &Script, commands: &[Cmd]) -> Result<(Vec<Value>, Result<()>)> {
        let Some((required, wait)) = &self.0.replicas else {
            return Ok((self.0.servers.run(lock, script, commands, None).await?, Ok(())));
        };
        let mut values = self.0.servers.run(lock, script, commands, Some(wait)).await?;
        let count: u32 = values.pop().and_then(|count| redis::from_redis_value(count).ok()).unwrap_or(0);
        if count >= *required {
            return Ok((values, Ok(())));
        }
        let message =
            format!("the write was acknowledged by {count} of the {required} required replicas, so it does not count");
        Ok((values, Err(Error::new(ErrorKind::NoReply, message))))
    }

    fn reply(&self, key: &Key, op: &Op, value: Value, acknowledged: &Result<()>) -> Result<Reply> {
        if self.0.is_replica.load(Relaxed) && matches!(&value, Value::ServerError(error) if error.code() == "READONLY")
        {
            let message = format!(
                "lock {key:?}: Redis at {} is a replica and cannot grant locks. Connect to its master, or use redis-sentinel://",
                self.0.server
            );
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        let reply =
            locks::lock_script::reply(op, &self.check(key, value)?).map_err(|error| self.explain(key, &error))?;
        // A write on each reply would make the threads compete for this memory.
        if self.0.is_replica.load(Relaxed) {
            self.0.is_replica.store(false, Relaxed);
        }
        if let Op::Acquire(_) = op {
            self.0.contended.of(key).store(!matches!(reply.outcome, Outcome::Held { waiting: 0, .. }), Relaxed);
        }
        if let Outcome::Held { .. } = reply.outcome {
            acknowledged.clone()?;
        }
        self.subscribe_after(key, op, reply);
        Ok(reply)
    }

    /// The server's answer about a lock, unless it is an error.
    pub(super) fn check(&self, key: &Key, value: Value) -> Result<Value> {
        let Value::ServerError(error) = value else { return Ok(value) };
        // In a cluster, the operator has to know which node refuses.
        let master = self.0.servers.master_of(&self.0.keys.encode(key));
        Err(errors::refused(
            master.as_deref().map_or(&self.0.server, Transport::server),
            &format!("lock {key:?}"),
            &error,
        ))
    }

    pub(super) fn explain(&self, key: &Key, error: &Error) -> Error {
        Error::new(error.kind(), format!("lock {key:?}: Redis at {}: {error}", self.0.server))
    }

    /// Subscribes to notifications as soon as there can be one for this client.
    fn subscribe_after(&self, key: &Key, op: &Op, reply: Reply) {
        let is_notified = match (op, reply.outcome) {
            (Op::Acquire(_), Outcome::Held { .. }) => self.0.notifies_holders.load(Relaxed),
            (Op::Acquire(acquire), Outcome::Busy { .. }) => !acquire.queue_ttl.is_zero(),
            _ => false,
        };
        if is_notified
            && !self.0.inbox.is_empty()
            && let Some(master) = self.0.servers.master_of(&self.0.keys.encode(key))
        {
            master.subscribe();
        }
    }
}
