//! Redis and Valkey. `SET NX` takes a free lock, and on newer servers a conditional delete releases it. A Lua script in the server
//! carries out all other operations.
//!
//! ```text
//!   apply ──▶ locks/ ───────────▶ topologies/ ─────▶ connection/ ──▶ the server, which runs scripts/
//!             which commands      which server       one socket
//!   watch ◀── Hub ◀────────────── topologies/ ◀───── connection/ ◀── PUBLISH
//! ```
//!
//! `keys.rs` names the keys and channels. `probe.rs` checks the servers when the store is opened.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::{BoxFuture, join_all};
use redis::{Cmd, Value};
use tracing::Level;

use crate::base::env::{self, Env, Executor};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::lateness::{is_patient, patiently};
use crate::record::{Notification, Op, Outcome, Reply, RequestId, Txid};
use crate::store::shared::commit::{Commit, CommitStore, Verdict};
use crate::store::shared::{Capabilities, HoldListener, Hub, NoteStore, Properties, Snapshot, Store, Watch};

mod builder;
#[cfg(feature = "internals")]
pub(crate) mod commands;
mod connection;
pub(super) mod driver;
mod errors;
#[cfg(feature = "internals")]
pub(crate) mod inspect;
mod keys;
pub(crate) mod locks;
mod notes;
mod probe;
mod properties;
mod scripts;
mod topologies;
mod url;

pub use self::builder::RedisBuilder;
use self::builder::Source;
use self::connection::join::{self, Part};
use self::connection::transport::Transport;
pub use self::connection::user_connection::RedisConnection;
use self::keys::Keys;
use self::locks::read::Search;
use self::locks::take_free::{Contended, TakeOutcome};
use self::probe::{Probed, probe};
use self::scripts::{COMMIT, LOCK, RESOLVE, Script};
use self::topologies::Servers;
pub(super) use self::topologies::replica::find_replica;
use self::topologies::server::{Ready, ServerConnection};
use self::url::{Config, Place};

/// A store on one Redis or Valkey server, 6.0 or newer, on the master behind Sentinels, or on a cluster.
///
/// ```no_run
/// # async fn example() -> tenure::Result<()> {
/// let store = tenure::store::Redis::connect("redis://user:password@localhost:6379/0?prefix=shop").await?;
/// # Ok(())
/// # }
/// ```
///
/// # URLs
///
/// ```text
/// redis://[user[:password]@]host[:port][/database]                                 rediss://… over TLS
/// redis+unix:///path?db=1&user=…&password=…
/// redis-sentinel://[user[:password]@]sentinel[:port],sentinel,…/master[/database]  rediss-sentinel://… over TLS
/// redis-cluster://[user[:password]@]node[:port],node,…                             rediss-cluster://… over TLS
/// ```
///
/// Options follow after a `?`:
///
/// | option | meaning | default |
/// | --- | --- | --- |
/// | `prefix` | the start of all keys: 1 to 64 of `A-Z a-z 0-9 - _ . : /` | `tenure` |
/// | `names` | `plain`: the key of a lock is its name; see below | `prefixed` |
/// | `connect_timeout` | the time limit for one attempt to connect, such as `500ms` or `2s`; with Sentinels, for each of them and for the server | `2s` |
/// | `response_timeout` | the time limit for a reply; a connection that is silent for as long is replaced | `1500ms` |
/// | `replicas` | the number of replicas that must acknowledge a grant, 0 to 32 | `0` |
/// | `read` | `replica`: [`read`](Store::read) and [`scan`](Store::scan) ask a replica; only with Sentinels or a cluster | `master` |
/// | `sentinel_user`, `sentinel_password` | the login at the Sentinels; `user` and `password` are for the data | none |
/// | `ca` | a PEM file with the certificates to trust instead of the system's; only with TLS | |
/// | `cert`, `key` | PEM files with the client's certificate and its key; only with TLS | |
/// | `server_name` | the name that the servers' certificates have; only with TLS | the host |
/// | `password_file`, `sentinel_password_file` | a file with the password, which is read for each connection | |
/// | `protocol` | `2`: do not ask for RESP3; then waiters poll | `3`, if the server has it |
///
/// `valkey` may stand for `redis`, and `unix` for `redis+unix`. `#insecure` at the end turns the check of certificates off.
/// `docs/stores/redis.md` also lists the options of other clients that are understood.
///
/// # Sentinels
///
/// List all of them. The master is the one that a majority of the listed Sentinels agrees on. The store asks for it at each
/// attempt to connect. It leaves the master as soon as a Sentinel names another one, or the server refuses to write. With
/// `rediss-sentinel` the Sentinels use TLS as well, with the same authority. They must announce addresses that the certificates
/// are valid for.
///
/// # Clusters
///
/// The store learns all nodes from one of those in the URL. User, password and options are valid for all of them. The name of a
/// lock decides its slot, and the slot's master has the lock. A slot can move to another node while its locks are held and waited
/// for. If a node fails, a replica takes over, which may lack the last writes; see `docs/stores/redis.md`. Tested with 7.0 and newer.
///
/// # Replicas
///
/// If a master dies, the writes that no replica had are lost. With `replicas=k` a grant counts only after k replicas acknowledged
/// it, within half of `response_timeout` and at most 500 ms. If fewer do, the operation fails as
/// [`NoReply`](ErrorKind::NoReply): the client asks again, and releases the lock when it gives up. After a renewal that fewer
/// acknowledged the hold is in doubt. Also set `min-replicas-to-write` on the servers, so that a master without replicas refuses
/// at once.
///
/// With `read=replica`, [`read`](Store::read) and [`scan`](Store::scan) ask a replica, which may lag, and use its clock. If no
/// replica is fit, or it does not answer soon, they ask the master.
///
/// # Keys
///
/// A lock has the key `prefix:{name}`, always with an expiry, and none while it is free. While one holder has it alone, the
/// value is what `SET key value NX PX ttl` stores. So other libraries that use this command exclude tenure, and the other way
/// round. Braces, control characters and `%` in the name are percent-encoded.
///
/// With `names=plain` the key is the name itself, as in redsync, redis-py, node-redlock, rslock and redislock. So the services of a
/// team can move to tenure one by one; see `docs/migrate.md`. Then [`scan`](Store::scan) looks at all keys, and names with braces are not
/// supported on a cluster.
///
/// Fences come from the key `prefix:clock`, a stream with the latest grants; in a cluster from `prefix:clock:{n}`, one for each slot.
/// Notifications are published to `prefix:inbox:…`, one channel for each client. A node of a quorum also has the key `prefix:quorum`. If it is missing, the server has lost its data. These keys
/// do not expire, nor do the notes of jobs, `prefix:note:{name}`.
///
/// # Rights
///
/// These rights are sufficient. Only listings need `+scan`, and locks need all others. `tenure` is the prefix:
///
/// ```text
/// ACL SETUSER locks on >password resetchannels ~tenure:* &tenure:inbox:* +evalsha +script|load +publish +subscribe
///     +scan +ping +time +get +set +del +pttl +pexpire +xadd +xrange +mget +type
/// ```
///
/// Add `+getrange +setrange`: without them, each operation costs the server more the longer the lock's queue is.
/// With `+delex` on Redis 8.4 or `+delifeq` on Valkey 9, a release costs the server less.
/// `replicas=k` also needs `+wait`. A cluster also needs `+asking +cluster|slots +cluster|info`, and `+readonly` for `read=replica`.
/// Redis 6.0 also needs `+hello`, and has no permissions for channels: leave out `resetchannels` and `&tenure:inbox:*`.
/// At the Sentinels these are sufficient:
///
/// ```text
/// ACL SETUSER watcher on >password resetchannels &+switch-master +subscribe +sentinel|get-master-addr-by-name +sentinel|master
///     +sentinel|replicas
/// ```
///
/// # Durability
///
/// An acknowledged grant is in the memory of one server, and of k more with `replicas=k`. After a crash the server has what its
/// persistence kept, and a replica that takes over may lack the last writes. `docs/stores/redis.md` explains the consequences.
///
/// Do not use an active-active database: each of its regions grants the same lock.
#[derive(Clone)]
pub struct Redis(Arc<Inner>);

struct Inner {
    server: String,
    keys: Keys,
    /// The keys of a second clock; see [`Keys::common`].
    common: Option<Keys>,
    probed: Probed,
    contended: Contended,
    hub: Hub,
    /// The channel of this client's notifications; empty without notifications.
    inbox: Arc<str>,
    /// Whether holders are notified when somebody wants or breaks their lock.
    notifies_holders: AtomicBool,
    servers: Servers,
    /// The option `replicas=k`: how many replicas must acknowledge grants, renewals and commits, and the command that asks them.
    replicas: Option<(u32, Cmd)>,
    /// The server was a replica when the store was opened, and has carried out nothing since.
    is_replica: AtomicBool,
    stale_reads: bool,
    executor: Executor,
}

impl Redis {
    /// Connects to the server, and checks its version and the user's rights. Of a cluster, one master that can be reached is enough.
    ///
    /// It takes no longer than `connect_timeout` and `response_timeout` together, with Sentinels twice the former. Later the
    /// store reconnects by itself. Meanwhile operations fail as [`Unavailable`](ErrorKind::Unavailable) within about two seconds.
    ///
    /// # Errors
    ///
    /// [`Invalid`](ErrorKind::Invalid) for an invalid URL, [`Unavailable`](ErrorKind::Unavailable) if the server cannot be reached
    /// or cannot serve now, [`Denied`](ErrorKind::Denied) for a wrong login or missing rights,
    /// [`Unsupported`](ErrorKind::Unsupported) for a server older than 6.0, and for a proxy that hangs up on commands that it
    /// does not know.
    ///
    /// # Cancel safety
    ///
    /// Nothing is left behind when the future is dropped.
    pub async fn connect(url: &str) -> Result<Self> {
        Self::open(Config::parse(url)?, None).await
    }

    /// A store on a connection that the program has, such as a `ConnectionManager` of the `redis` crate, or one of a pool.
    ///
    /// ```no_run
    /// # async fn example(manager: redis::aio::ConnectionManager, redis: redis::Client) -> tenure::Result<()> {
    /// let store = tenure::store::Redis::over(manager).notifications(&redis).open().await?;
    /// let client = tenure::Client::new(store);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A store that connects by its [URL](Self::connect) is faster: it takes a free lock with plain commands instead of a script. And
    /// only such a store can be a node of a quorum.
    ///
    /// **Locks over your connection are only renewed while its runtime runs.** If the program blocks that runtime for a ttl, it loses
    /// them. A store with a URL renews on tenure's own thread instead.
    pub fn over(connection: impl RedisConnection) -> RedisBuilder {
        RedisBuilder::new(Source::Connection(Arc::new(connection)))
    }

    /// A store at a URL, with further settings.
    ///
    /// ```no_run
    /// # async fn new_token() -> std::io::Result<String> { Ok(String::new()) }
    /// # async fn example() -> tenure::Result<()> {
    /// use tenure::store::{Password, Redis};
    ///
    /// let store = Redis::builder("rediss://app@db1").password(Password::provider(new_token)).open().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn builder(url: &str) -> RedisBuilder {
        RedisBuilder::new(Source::Url(url.to_owned()))
    }

    /// Opens a store. Commands go to the program's connection `user`, if there is one.
    async fn open(config: Config, user: Option<Arc<dyn RedisConnection>>) -> Result<Self> {
        match (Self::open_at(config.clone(), user).await, &config.place) {
            // Some providers have shards behind one address, and no command CLUSTER.
            (Err(error), Place::Cluster { seeds }) if seeds.len() == 1 && !error.is_transient() => {
                match Self::open_at(config.at(&seeds[0]), None).await {
                    Ok(store) if store.0.keys.is_sharded => Ok(store),
                    Ok(_) => {
                        let message =
                            format!("Redis at {} is not a cluster. Use redis://, or rediss:// for TLS", seeds[0]);
                        Err(Error::with_source(ErrorKind::Unsupported, message, error))
                    }
                    Err(_) => Err(error),
                }
            }
            (opened, _) => opened,
        }
    }

    fn open_at(config: Config, user: Option<Arc<dyn RedisConnection>>) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let (env, hub, mut keys) = (Env::system(), Hub::new(), Keys::of(&config));
            let executor = if user.is_some() { Executor::Caller } else { Executor::Thread };
            let inbox: Arc<str> = keys.inbox(env.bits()).into();
            let connect = {
                let (env, hub, inbox) = (env.clone(), hub.clone(), inbox.clone());
                move |config, target| {
                    ServerConnection::with_inbox(config, target, env.clone(), hub.clone(), inbox.clone(), user.clone())
                }
            };
            let servers = Servers::open(&config, env, connect).await?;
            let probed = probe(&servers, &config, &keys, &inbox).await.map_err(errors::of_reading)?;
            keys.is_sharded = probed.is_sharded;
            if probed.lacks_common_clock && probed.read_only.is_none() {
                let line = "with names=plain, fences only rise among clients of one prefix until this Redis user gets ~tenure:clock*";
                env::log(Level::WARN, move || tracing::warn!("{line}"));
            }
            // Slower replicas count as gone, because the connection's other commands wait for them.
            let limit = Duration::from_millis(500).min(config.response_timeout / 2).as_millis().max(1) as u64;
            let wait = redis::cmd("WAIT").arg(config.replicas).arg(limit).take();
            Ok(Self(Arc::new(Inner {
                server: config.server,
                common: keys.common().filter(|_| !probed.lacks_common_clock),
                contended: Contended::new(),
                keys,
                hub,
                inbox: if probed.has_pushes { inbox } else { "".into() },
                notifies_holders: AtomicBool::new(false),
                servers,
                replicas: (config.replicas > 0).then_some((config.replicas, wait)),
                is_replica: probed.is_replica.into(),
                probed,
                stale_reads: config.read_replica,
                executor,
            })))
        })
    }

    /// Carries out an operation by the shortest way. `may_delete` allows a conditional delete, which the script may have to follow.
    async fn apply_one(&self, key: &Key, op: &Op, may_delete: bool) -> Result<Reply> {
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
    async fn run(&self, lock: &str, script: &Script, commands: &[Cmd]) -> Result<(Vec<Value>, Result<()>)> {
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
    fn check(&self, key: &Key, value: Value) -> Result<Value> {
        let Value::ServerError(error) = value else { return Ok(value) };
        // In a cluster, the operator has to know which node refuses.
        let master = self.0.servers.master_of(&self.0.keys.encode(key));
        Err(errors::refused(
            master.as_deref().map_or(&self.0.server, Transport::server),
            &format!("lock {key:?}"),
            &error,
        ))
    }

    fn explain(&self, key: &Key, error: &Error) -> Error {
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

    async fn settle(&self, txid: &Txid, script: &Script, command: Cmd) -> Result<Verdict> {
        let Inner { server, keys, .. } = &*self.0;
        let (mut values, acknowledged) = self.run(&keys.outcome(txid), script, &[command]).await?;
        let verdict = locks::commit::verdict(server, keys, txid, values.pop().unwrap_or_default())?;
        acknowledged.and(Ok(verdict))
    }
}

impl fmt::Debug for Redis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redis").field("server", &self.0.server).field("hub", &self.0.hub).finish_non_exhaustive()
    }
}

#[async_trait]
impl Store for Redis {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        self.apply_one(key, op, true).await
    }

    async fn apply_many(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        // The release of a dropped guard comes this way. Its program may end or block before it could send a second command.
        match (ops, &self.0.servers) {
            ([(key, op)], _) => vec![self.apply_one(key, op, false).await],
            (_, Servers::Cluster(_)) => {
                // On the thread of the sockets, none of them writes before all operations are ready to be joined.
                let (store, all) = (self.clone(), ops.to_vec());
                let replies =
                    async move { Ok(join_all(all.iter().map(|(key, op)| store.apply_one(key, op, false))).await) };
                self.0
                    .executor
                    .run(patiently(is_patient(), replies))
                    .await
                    .unwrap_or_else(|error| vec![Err(error); ops.len()])
            }
            _ => self.apply_in_one_write(ops).await,
        }
    }

    async fn flush(&self) {
        if self.0.hub.is_done() {
            self.0.servers.disconnect();
        }
    }

    fn note_store(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    fn commit_store(&self) -> Option<&dyn CommitStore> {
        Some(self)
    }

    fn watch(&self, _key: &Key, id: RequestId) -> Watch {
        self.0.hub.watch(id)
    }

    fn listen(&self, holders: Weak<dyn HoldListener>) -> bool {
        self.0.hub.listen(holders);
        self.0.notifies_holders.store(true, Relaxed);
        !self.0.inbox.is_empty()
    }

    async fn notify(&self, key: &Key, notification: Notification) {
        if !notification.inbox.is_empty()
            && let Some(master) = self.0.servers.master_of(&self.0.keys.encode(key))
        {
            let text = notification.to_string();
            // Notifications are best effort.
            let _ = master.one(redis::cmd("PUBLISH").arg(&*notification.inbox).arg(text)).await;
        }
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        locks::read::read(self, std::slice::from_ref(key), Search::All).await?.remove(0)
    }

    async fn read_many(&self, keys: &[Key]) -> Vec<Result<Snapshot>> {
        // With shards, locks share no clock, and each may be on its way to another node.
        let together = if self.0.keys.is_sharded { 1 } else { locks::read::BATCH };
        let mut snapshots = Vec::with_capacity(keys.len());
        for keys in keys.chunks(locks::read::BATCH) {
            let reads =
                join_all(keys.chunks(together).map(|keys| locks::read::read(self, keys, Search::NearTheGrants))).await;
            for (keys, read) in keys.chunks(together).zip(reads) {
                snapshots.extend(read.unwrap_or_else(|error| vec![Err(error); keys.len()]));
            }
        }
        snapshots
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        locks::read::scan(self).await
    }

    async fn ping(&self) -> Result<()> {
        let (masters, ping) = (self.0.servers.masters(), redis::cmd("PING"));
        let answers = masters.iter().map(async |master| master.ask("ping", &ping).await.map(drop));
        let answers: Result<()> = join_all(answers).await.into_iter().collect();
        answers.inspect_err(|_| self.0.servers.refresh())
    }

    fn node_of(&self, key: &Key) -> usize {
        self.0.servers.node_of(&self.0.keys.encode(key))
    }

    async fn mark(&self, is_new: bool) -> Result<()> {
        match &self.0.servers {
            Servers::One { master, .. } => master.mark(is_new).await,
            // Without a marker, the data only counts as complete since the client has connected.
            Servers::Cluster(_) => Ok(()),
        }
    }

    fn properties(&self) -> Option<Properties> {
        Some(Properties { executor: self.0.executor, ..properties::PROPERTIES })
    }

    fn capabilities(&self) -> Capabilities {
        let (stale_reads, notifications) = (self.0.stale_reads, !self.0.inbox.is_empty());
        let kept_since = self.0.servers.kept_since();
        Capabilities { polled: true, notifications, stale_reads, kept_since, ..Capabilities::new("redis") }
    }
}

#[async_trait]
impl CommitStore for Redis {
    async fn commit(&self, commit: &Commit) -> Result<Verdict> {
        self.settle(
            &commit.txid,
            &COMMIT,
            locks::commit::commit_command(&self.0.keys, commit, self.0.replicas.is_some())?,
        )
        .await
    }

    async fn resolve(&self, txid: &Txid) -> Result<Verdict> {
        self.settle(txid, &RESOLVE, locks::commit::resolve_command(&self.0.keys, txid, self.0.replicas.is_some())).await
    }
}
