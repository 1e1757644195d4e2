//! The connection to one member, which is replaced when it fails or falls silent. Only reads are ever sent twice.
//! `session.rs` is one such connection, and `target.rs` replaces it. `dial.rs` chooses the member, and `member.rs` logs in there.
//! `raft_terms.rs` remembers under which leader each lease was granted.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::{Client, GetOptions, Txn, TxnOp, TxnResponse, WatchOptions};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use tokio::sync::oneshot;

use self::dial::Chosen;
use self::raft_terms::RaftTerms;
use self::session::Session;
use self::target::Target;
use super::errors::{explain, needs_connection, needs_login, says};
use super::locks::crowd::Crowd;
use super::locks::recent::Recent;
use super::locks::stored::{LeaseTime, found, seconds};
use super::url::Config;
use crate::base::env::Executor;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::process::Process;
use crate::base::sync::Mutex;
use crate::record::Micros;
use crate::store::shared::net::dial::HEAD_START;
use crate::store::shared::net::listener::Listener;

pub(super) mod dial;
mod member;
mod raft_terms;
mod session;
mod target;

/// How many keys a listing reads at once.
const PAGE: i64 = 2_000;

pub(super) struct Connection {
    pub(super) prefix: String,
    pub(super) executor: Executor,
    pub(super) process: Process,
    /// `None` for a client of the program, which connects again by itself.
    target: Option<Arc<Target>>,
    /// The session that requests use, or the attempt to open it.
    current: Mutex<Connecting>,
    /// They outlast a session, because a new connection is no election.
    raft_terms: Mutex<RaftTerms>,
}

type Connecting = Shared<BoxFuture<'static, Result<Arc<Session>>>>;

impl Connection {
    pub(super) async fn open(config: Config) -> Result<Self> {
        let executor = Executor::Thread;
        let connect = async move {
            let cluster_before = None;
            let chosen = dial::connect(&config, cluster_before, HEAD_START).await?;
            Ok((chosen, config))
        };
        let (Chosen { member, cluster, .. }, config) = executor.run(connect.boxed()).await?;
        let connection = Self::over(member.client, member.name, config.prefix.clone());
        Ok(Self { executor, target: Some(Arc::new(Target::new(config, cluster))), ..connection })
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

    /// The session for the next request. If the current one has failed or is silent, this begins to connect again.
    fn session(&self) -> Connecting {
        if let Err(inherited) = self.process.check() {
            return std::future::ready(Err(inherited)).boxed().shared();
        }
        let mut current = self.current.lock();
        let Some(target) = &self.target else {
            // The program's client connects again by itself.
            return current.clone();
        };
        let Some(connected) = current.clone().now_or_never() else {
            // An attempt to connect is under way.
            return current.clone();
        };
        if let Ok(session) = connected {
            session.check_for_silence();
            if session.is_used() {
                return current.clone();
            }
            *target.last_session.lock() = Some(session);
        }
        *current = self.connect_again(target.clone());
        current.clone()
    }

    /// Connects in a task, because that may take longer than any one caller waits. The task ends early if nobody has the returned
    /// future any more, which can happen after [`disconnect`](Self::disconnect).
    fn connect_again(&self, target: Arc<Target>) -> Connecting {
        let (mut sender, receiver) = oneshot::channel();
        self.executor.spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                connected = target.connect() => {
                    let _ = sender.send(connected);
                }
            }
        });
        let connecting = receiver.map(|received| match received {
            Ok(connected) => connected,
            Err(_) => {
                Err(Error::new(ErrorKind::Unavailable, "the task that connected to etcd has panicked. Try again"))
            }
        });
        connecting.boxed().shared()
    }

    /// The state that an operation on this lock shares with others of the present session.
    pub(super) async fn shared_state(&self, key: &Key) -> Result<(Arc<Crowd>, Arc<Recent>)> {
        let session = self.session().await?;
        Ok((session.crowds.of(key), session.recent.clone()))
    }

    /// Closes our own connection when its requests have ended. The next request connects again.
    pub(super) fn disconnect(&self) {
        let Some(target) = &self.target else { return };
        let closed = std::future::ready(Err(Error::new(ErrorKind::Closed, "the connection to etcd was closed")));
        *self.current.lock() = closed.boxed().shared();
        *target.last_session.lock() = None;
        dial::end_overdue_attempts(&target.config);
    }

    /// Sends a request. `unclear` is the kind of an error after which nobody knows whether etcd has carried it out.
    async fn ask<T>(
        &self,
        session: &Session,
        request: impl Future<Output = Result<T, etcd_client::Error>>,
        unclear: ErrorKind,
    ) -> Result<T> {
        session.request_begins();
        let answer = request.await;
        session.request_has_ended();
        let error = match answer {
            Ok(answer) => {
                session.end_silence();
                return Ok(answer);
            }
            Err(error) => error,
        };
        let is_our_client = self.target.is_some();
        if is_our_client {
            // The server may have begun to ask for passwords. A new session logs in.
            let wants_login = says(&error, "user name is empty");
            if needs_connection(&error) || wants_login {
                session.leave();
            }
        } else if needs_login(&error) {
            // If this fails, the next request fails in the same way, and tries again.
            let _ = session.client.refresh_token().await;
        }
        Err(explain(&session.name, &self.prefix, error, unclear))
    }

    async fn transact(&self, session: &Session, transaction: Txn, unclear: ErrorKind) -> Result<TxnResponse> {
        let mut client = session.client.kv_client().max_decoding_message_size(usize::MAX);
        let reply = self.ask(session, client.txn(transaction).boxed(), unclear).await?;
        self.raft_terms.lock().last_seen = raft_term(&reply);
        Ok(reply)
    }

    pub(super) async fn write(&self, transaction: Txn) -> Result<TxnResponse> {
        let session = self.session().await?;
        self.transact(&session, transaction, ErrorKind::NoReply).await
    }

    /// If the session is given up during the read, this reads once more over a new one. After a pause, each operation begins
    /// with a read. So a connection that has ended while it was idle makes no operation fail.
    pub(super) async fn read(&self, requests: Vec<TxnOp>) -> Result<TxnResponse> {
        let session = self.session().await?;
        let transaction = Txn::new().and_then(requests);
        let reply = self.transact(&session, transaction.clone(), ErrorKind::Unavailable).await;
        if reply.is_ok() || session.is_used() {
            return reply;
        }
        let new_session = self.session().await?;
        self.transact(&new_session, transaction, ErrorKind::Unavailable).await
    }

    /// A read that finds nothing. Like each read, it takes a majority.
    pub(super) async fn ping(&self) -> Result<TxnResponse> {
        self.read(vec![TxnOp::get(format!("{}/", self.prefix), None)]).await
    }

    /// The names in a folder below the prefix, sorted and each once. `name_in` gets each key without the folder.
    pub(super) async fn list<T: Ord>(&self, folder: &str, name_in: fn(&str) -> Option<T>) -> Result<Vec<T>> {
        let start = format!("{}/{folder}/", self.prefix);
        // `0` is the character after `/`, so this is the first key behind the folder.
        let end = format!("{}/{folder}0", self.prefix);
        let mut page_start = start.clone().into_bytes();
        let mut names = Vec::new();
        loop {
            let page = GetOptions::new().with_range(&*end).with_keys_only().with_limit(PAGE);
            let reply = self.read(vec![TxnOp::get(page_start, Some(page))]).await?;
            let keys = found(&reply).next().unwrap_or_default().keys;
            let keys_in_folder = keys.iter().filter_map(|key| key.key_str().ok()?.strip_prefix(&start));
            names.extend(keys_in_folder.filter_map(name_in));
            // A page that is not full is the last one.
            let Some(last_of_full_page) = keys.get(PAGE as usize - 1) else { break };
            // With a zero byte added, it is the next possible key.
            page_start = [last_of_full_page.key(), b"\0"].concat();
        }
        names.sort();
        names.dedup();
        Ok(names)
    }

    /// A new lease, which a majority grants. Old ones are only [kept alive](Self::keep_alive) if there is no other way.
    pub(super) async fn new_lease(&self, ttl: Micros) -> Result<i64> {
        let session = self.session().await?;
        let mut client = session.client.lease_client();
        // The reply has the member's term at the time of the reply, which may be later than that of the grant.
        let term_before = self.raft_terms.lock().last_seen;
        let grant = client.grant(seconds(ttl) as i64, None).boxed();
        let lease = self.ask(&session, grant, ErrorKind::Unavailable).await?.id();
        self.raft_terms.lock().remember(lease, term_before, Duration::from_secs(seconds(ttl)));
        Ok(lease)
    }

    /// Begins the `ttl` of a lease again, and returns whether a hold may rely on that. This writes nothing, so it also works
    /// while etcd is full.
    ///
    /// Only the present leader learns of it. A former leader that has stalled still has its own timer for the lease, and may
    /// revoke the lease when it wakes up (etcd issue 15247). So it only counts if there was no election since the grant.
    pub(super) async fn keep_alive(&self, lease: i64, ttl: Micros) -> Result<bool> {
        let Some(term_of_grant) = self.raft_terms.lock().of(lease) else { return Ok(false) };
        let session = self.session().await?;
        let mut client = session.client.lease_client();
        self.ask(&session, client.keep_alive(lease).boxed(), ErrorKind::NoReply).await?;
        // The member writes the term into that reply before it asks the leader. Only a later read shows each election.
        let later_read = self.ping().await?;
        if raft_term(&later_read) != term_of_grant {
            return Ok(false);
        }
        self.raft_terms.lock().remember(lease, term_of_grant, Duration::from_secs(seconds(ttl)));
        Ok(true)
    }

    /// `None` if the lease has ended, or if a new leader has not started its timers yet.
    pub(super) async fn lease_time(&self, lease: i64) -> Result<Option<LeaseTime>> {
        let session = self.session().await?;
        let mut client = session.client.lease_client();
        let time = self.ask(&session, client.time_to_live(lease, None).boxed(), ErrorKind::Unavailable).await?;
        let has_ended = time.granted_ttl() <= 0;
        // Without timers, etcd answers with centuries.
        let has_no_timer = time.ttl() >= i64::from(i32::MAX);
        if has_ended || has_no_timer {
            return Ok(None);
        }
        let micros = |seconds: i64| seconds.max(0) as Micros * 1_000_000;
        let seconds_left = time.ttl().min(time.granted_ttl());
        Ok(Some(LeaseTime { left: micros(seconds_left), whole: micros(time.granted_ttl()) }))
    }

    /// Ends a lease that nothing needs any more, in the background. By itself, etcd removes at most a thousand expired leases a second.
    pub(super) fn revoke(&self, lease: i64) {
        self.raft_terms.lock().forget(lease);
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
        let mut client = session.client.watch_client();
        let deliver = async {
            let watch = client.watch(inbox, Some(WatchOptions::new().with_prefix())).boxed();
            let mut messages = self.ask(&session, watch, ErrorKind::Unavailable).await?;
            while let Ok(Some(message)) = messages.message().await {
                if message.canceled() {
                    break;
                }
                // The first message confirms that etcd has created the watch.
                if message.created() {
                    listener.began();
                }
                for text in message.events().iter().filter_map(|event| event.kv()?.value_str().ok()) {
                    listener.deliver(text);
                }
            }
            Ok(())
        };
        tokio::select! {
            biased;
            () = session.until_unused() => Ok(()),
            ended = deliver => ended,
        }
    }
}

fn raft_term(reply: &TxnResponse) -> u64 {
    reply.header().map_or(0, |header| header.raft_term())
}
