//! The connection to one member, which is replaced when it fails or falls silent. Only reads are ever sent twice.
//! `dial.rs` chooses the member and logs in. `raft_terms.rs` remembers under which leader each lease was granted.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::{Client, GetOptions, Txn, TxnOp, TxnResponse, WatchOptions};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use tokio::sync::{oneshot, watch};

use self::dial::{Chosen, Cluster};
use self::raft_terms::RaftTerms;
use super::errors::{explain, needs_connection, needs_login, says};
use super::locks::crowd::{Crowd, Crowds};
use super::locks::recent::Recent;
use super::locks::stored::{LeaseTime, found, seconds};
use super::url::Config;
use crate::base::env::{Env, Executor, Moment};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::process::Process;
use crate::base::sync::{Mutex, MutexGuard};
use crate::record::Micros;
use crate::store::shared::net::dial::HEAD_START;
use crate::store::shared::net::listener::Listener;

pub(super) mod dial;
mod raft_terms;

/// A member that has answered no request for so long is left. The requests that it has go on. If it answers
/// one of them before another connection is open, it was only slow, and is used again.
const SILENCE: Duration = Duration::from_secs(1);
/// An attempt to connect may hang, however long its limit is. After this time another one begins beside it, and gets as long.
const CONNECT_AGAIN: Duration = Duration::from_secs(5);
/// How many keys a listing reads at once.
const PAGE: i64 = 2_000;

pub(super) struct Connection {
    pub(super) prefix: String,
    pub(super) executor: Executor,
    pub(super) process: Process,
    /// `None` for a client of the program, which connects again by itself.
    target: Option<Arc<Target>>,
    current: Mutex<Connecting>,
    /// They outlast a session, because a new connection is no election.
    raft_terms: Mutex<RaftTerms>,
}

/// Where to connect again.
struct Target {
    config: Config,
    cluster: Mutex<Cluster>,
    /// The last session, until a new one is open.
    last: Mutex<Option<Arc<Session>>>,
}

impl Target {
    fn last(&self) -> MutexGuard<'_, Option<Arc<Session>>> {
        self.last.lock()
    }

    async fn connect(&self) -> Result<Arc<Session>> {
        let known = || self.cluster.lock();
        let before = known().clone();
        let last = self.last().clone();
        let answers_again = async {
            let _ = last.as_ref()?.standing.subscribe().wait_for(|standing| *standing == Standing::Used).await;
            last.clone()
        };
        let Chosen { member, cluster, .. } = tokio::select! {
            biased;
            Some(last) = answers_again => return Ok(last),
            chosen = dial::connect(&self.config, Some(&before), HEAD_START) => chosen?,
            chosen = self.connect_beside(&before) => chosen,
        };
        self.last().take().inspect(|last| _ = last.standing.send_replace(Standing::Left));
        *known() = cluster;
        Ok(Session::new(member.client, member.name))
    }

    /// Makes further attempts while the first one goes on. If the cluster is only slow, the first one succeeds first.
    async fn connect_beside(&self, before: &Cluster) -> Chosen {
        let env = Env::system();
        let mut next_at = env.now() + CONNECT_AGAIN;
        loop {
            env.sleep_until(next_at).await;
            next_at = env.now() + CONNECT_AGAIN;
            let attempt = dial::connect(&self.config, Some(before), HEAD_START);
            if let Some(Ok(chosen)) = env.timeout(CONNECT_AGAIN, attempt).await {
                return chosen;
            }
        }
    }
}

type Connecting = Shared<BoxFuture<'static, Result<Arc<Session>>>>;

struct Session {
    client: Client,
    name: String,
    /// When the first request since the last reply was sent.
    unanswered: Mutex<Option<Moment>>,
    standing: watch::Sender<Standing>,
    crowds: Crowds,
    recent: Arc<Recent>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Used,
    Silent,
    Left,
}

impl Session {
    fn new(client: Client, name: String) -> Arc<Self> {
        Arc::new(Self {
            client,
            name,
            unanswered: Mutex::default(),
            standing: watch::Sender::new(Standing::Used),
            crowds: Crowds::default(),
            recent: Arc::default(),
        })
    }

    fn unanswered(&self) -> MutexGuard<'_, Option<Moment>> {
        self.unanswered.lock()
    }

    fn is_usable(&self) -> bool {
        if self.unanswered().is_some_and(|since| Env::system().now() - since > SILENCE) {
            self.change(Standing::Used, Standing::Silent);
        }
        *self.standing.borrow() == Standing::Used
    }

    fn change(&self, from: Standing, to: Standing) {
        self.standing.send_if_modified(|standing| (*standing == from).then(|| *standing = to).is_some());
    }
}

impl Connection {
    pub(super) async fn open(config: Config) -> Result<Self> {
        let executor = Executor::Thread;
        let connect = async move { Ok((dial::connect(&config, None, HEAD_START).await?, config)) };
        let (Chosen { member, cluster, .. }, config) = executor.run(connect.boxed()).await?;
        let connection = Self::over(member.client, member.name, config.prefix.clone());
        Ok(Self {
            executor,
            target: Some(Target { config, cluster: Mutex::new(cluster), last: Mutex::default() }.into()),
            ..connection
        })
    }

    pub(super) fn over(client: Client, name: String, prefix: String) -> Self {
        let current = std::future::ready(Ok(Session::new(client, name))).boxed().shared();
        Self {
            prefix,
            executor: Executor::Caller,
            process: Process::default(),
            target: None,
            current: Mutex::new(current),
            raft_terms: Mutex::default(),
        }
    }

    fn raft_terms(&self) -> MutexGuard<'_, RaftTerms> {
        self.raft_terms.lock()
    }

    fn session(&self) -> Connecting {
        if let Err(inherited) = self.process.check() {
            return std::future::ready(Err(inherited)).boxed().shared();
        }
        let mut current = self.current.lock();
        if let Some(target) = self.target.clone()
            && let Some(last) = current.clone().now_or_never()
            && !last.as_ref().is_ok_and(|session| session.is_usable())
        {
            last.into_iter().for_each(|session| *target.last() = Some(session));
            // In a task, because it may take longer than any one caller waits. After `disconnect`, it ends with its last caller.
            let (mut done, connected) = oneshot::channel();
            self.executor.spawn(async move {
                tokio::select! {
                    () = done.closed() => {}
                    session = target.connect() => drop(done.send(session)),
                }
            });
            let ended =
                |_| Err(Error::new(ErrorKind::Unavailable, "the task that connected to etcd has panicked. Try again"));
            *current = connected.map(move |session| session.unwrap_or_else(ended)).boxed().shared();
        }
        current.clone()
    }

    /// The state that an operation on this lock shares with others of the present session.
    pub(super) async fn shared(&self, key: &Key) -> Result<(Arc<Crowd>, Arc<Recent>)> {
        self.session().await.map(|session| (session.crowds.of(key), session.recent.clone()))
    }

    /// Closes our own connection when its requests have ended. The next request connects again.
    pub(super) fn disconnect(&self) {
        let Some(target) = &self.target else { return };
        let closed = std::future::ready(Err(Error::new(ErrorKind::Closed, "the connection to etcd was closed")));
        *self.current.lock() = closed.boxed().shared();
        *target.last() = None;
        dial::end_overdue_attempts(&target.config);
    }

    /// Sends a request. `unclear` is the kind of an error after which nobody knows whether etcd has carried it out.
    async fn ask<T>(
        &self,
        session: &Session,
        request: impl Future<Output = Result<T, etcd_client::Error>>,
        unclear: ErrorKind,
    ) -> Result<T> {
        session.unanswered().get_or_insert_with(|| Env::system().now());
        let answer = request.await;
        *session.unanswered() = None;
        let error = match answer {
            Ok(answer) => {
                session.change(Standing::Silent, Standing::Used);
                return Ok(answer);
            }
            Err(error) => error,
        };
        match &self.target {
            // The server may have begun to ask for passwords.
            Some(_) if needs_connection(&error) || says(&error, "user name is empty") => {
                _ = session.standing.send_replace(Standing::Left)
            }
            None if needs_login(&error) => _ = session.client.refresh_token().await,
            _ => {}
        }
        Err(explain(&session.name, &self.prefix, error, unclear))
    }

    async fn transact(&self, session: &Session, transaction: Txn, unclear: ErrorKind) -> Result<TxnResponse> {
        let mut client = session.client.kv_client().max_decoding_message_size(usize::MAX);
        let reply = self.ask(session, client.txn(transaction).boxed(), unclear).await?;
        self.raft_terms().last_seen = raft_term(&reply);
        Ok(reply)
    }

    pub(super) async fn write(&self, transaction: Txn) -> Result<TxnResponse> {
        self.transact(&*self.session().await?, transaction, ErrorKind::NoReply).await
    }

    /// After a pause, each operation begins with a read. So a connection that ended while it was idle makes none fail.
    pub(super) async fn read(&self, requests: Vec<TxnOp>) -> Result<TxnResponse> {
        let (session, transaction) = (self.session().await?, Txn::new().and_then(requests));
        let reply = self.transact(&session, transaction.clone(), ErrorKind::Unavailable).await;
        if reply.is_ok() || *session.standing.borrow() == Standing::Used {
            return reply;
        }
        self.transact(&*self.session().await?, transaction, ErrorKind::Unavailable).await
    }

    /// A read that finds nothing. Like each read, it takes a majority.
    pub(super) async fn ping(&self) -> Result<TxnResponse> {
        self.read(vec![TxnOp::get(format!("{}/", self.prefix), None)]).await
    }

    /// What `name` makes of the keys in a folder below the prefix, sorted and each once.
    pub(super) async fn list<T: Ord>(&self, folder: &str, name: fn(&str) -> Option<T>) -> Result<Vec<T>> {
        // `0` is the character after `/`.
        let [start, end] = ['/', '0'].map(|last| format!("{}/{folder}{last}", self.prefix));
        let (mut from, mut names) = (start.clone().into_bytes(), Vec::new());
        loop {
            let page = GetOptions::new().with_range(&*end).with_keys_only().with_limit(PAGE);
            let reply = self.read(vec![TxnOp::get(from, Some(page))]).await?;
            let keys = found(&reply).next().unwrap_or_default().keys;
            names.extend(keys.iter().filter_map(|key| name(key.key_str().ok()?.strip_prefix(&start)?)));
            let Some(last) = keys.get(PAGE as usize - 1) else { break };
            from = [last.key(), &[0]].concat();
        }
        names.sort();
        names.dedup();
        Ok(names)
    }

    /// A new lease, which a majority grants. Old ones are only [kept alive](Self::keep_alive) if there is no other way.
    pub(super) async fn lease(&self, ttl: Micros) -> Result<i64> {
        let session = self.session().await?;
        let mut client = session.client.lease_client();
        // The reply has the member's term at the time of the reply, which may be later than that of the grant.
        let term_before = self.raft_terms().last_seen;
        let grant = client.grant(seconds(ttl) as i64, None).boxed();
        let lease = self.ask(&session, grant, ErrorKind::Unavailable).await?.id();
        self.raft_terms().remember(lease, term_before, Duration::from_secs(seconds(ttl)));
        Ok(lease)
    }

    /// Begins the `ttl` of a lease again, and returns whether a hold may rely on that. This writes nothing, so it also works
    /// while etcd is full.
    ///
    /// Only the present leader learns of it. A former leader that has stalled still has its own timer for the lease, and may
    /// revoke the lease when it wakes up (etcd issue 15247). So it only counts if there was no election since the grant.
    pub(super) async fn keep_alive(&self, lease: i64, ttl: Micros) -> Result<bool> {
        let Some(term_of_grant) = self.raft_terms().of(lease) else { return Ok(false) };
        let session = self.session().await?;
        let mut client = session.client.lease_client();
        self.ask(&session, client.keep_alive(lease).boxed(), ErrorKind::NoReply).await?;
        // The member writes the term into that reply before it asks the leader. Only a later read shows each election.
        if raft_term(&self.ping().await?) != term_of_grant {
            return Ok(false);
        }
        self.raft_terms().remember(lease, term_of_grant, Duration::from_secs(seconds(ttl)));
        Ok(true)
    }

    /// `None` if the lease has ended, or if a new leader has not started its timers yet.
    pub(super) async fn lease_time(&self, lease: i64) -> Result<Option<LeaseTime>> {
        let session = self.session().await?;
        let mut client = session.client.lease_client();
        let time = self.ask(&session, client.time_to_live(lease, None).boxed(), ErrorKind::Unavailable).await?;
        let micros = |seconds: i64| seconds.max(0) as Micros * 1_000_000;
        // Without timers, etcd answers with centuries.
        let is_known = time.granted_ttl() > 0 && time.ttl() < i32::MAX.into();
        Ok(is_known
            .then(|| LeaseTime { left: micros(time.ttl().min(time.granted_ttl())), whole: micros(time.granted_ttl()) }))
    }

    /// Ends a lease that nothing needs any more. etcd itself removes a thousand in a second at most.
    pub(super) fn revoke(&self, lease: i64) {
        self.raft_terms().forget(lease);
        let session = self.session();
        self.executor.spawn(async move {
            if let Ok(session) = session.await {
                let _ = session.client.lease_client().revoke(lease).await;
            }
        });
    }

    /// Delivers what is put into the folder `inbox`, until the member is left or ends the watch.
    pub(super) async fn listen(self: Arc<Self>, inbox: String, listener: Listener) -> Result<()> {
        let session = self.session().await?;
        let (mut client, mut standing) = (session.client.watch_client(), session.standing.subscribe());
        let deliver = async {
            let changes = client.watch(inbox, Some(WatchOptions::new().with_prefix())).boxed();
            let mut changes = self.ask(&session, changes, ErrorKind::Unavailable).await?;
            while let Some(change) = changes.message().await.ok().flatten().filter(|change| !change.canceled()) {
                if change.created() {
                    listener.began();
                }
                let texts = change.events().iter().filter_map(|event| event.kv()?.value_str().ok());
                texts.for_each(|text| listener.deliver(text));
            }
            Ok(())
        };
        tokio::select! {
            biased;
            _ = standing.wait_for(|standing| *standing != Standing::Used) => Ok(()),
            ended = deliver => ended,
        }
    }
}

fn raft_term(reply: &TxnResponse) -> u64 {
    reply.header().map_or(0, |header| header.raft_term())
}
