//! Finds the master through its Sentinels, and notices when it moves.
//!
//! ```text
//!   get-master-addr-by-name, master ──▶ each Sentinel ──▶ address and epoch ──▶ a majority agrees: that is the master
//!   +switch-master                  ◀── any Sentinel                        ──▶ leave the old master at once
//! ```
//!
//! One Sentinel alone is not trusted, as the `redis` crate's `SentinelClient` does. It may be cut off from the others, or
//! lead a failover: for about a second it then reports the new epoch with the old address. Any two majorities share a
//! member, so as soon as one agrees on the new master, none agrees on the old one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use redis::{Cmd, PushKind, Value};
use tokio::sync::watch;

use crate::base::env::Env;
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::sync::Mutex;
use crate::store::builtin::redis::connection::dial;
use crate::store::builtin::redis::connection::socket::{Push, Socket};
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::url::{Address, Config, Place};

/// How often to ask where the master is, in case the Sentinels' message was lost.
const POLL: Duration = Duration::from_secs(2);

/// The Sentinels of one master.
pub(crate) struct Sentinels {
    config: Config,
    env: Env,
    master: String,
    each: Vec<Sentinel>,
    /// The new address in the last `+switch-master`.
    switched: watch::Sender<Option<Address>>,
}

struct Sentinel {
    address: Address,
    config: Config,
    socket: Mutex<Option<Arc<Socket>>>,
}

/// The master's address and the epoch of the failover that made it master, according to one Sentinel.
type Vote = Result<(Address, u64)>;

impl Sentinels {
    /// The Sentinels in the URL, if it names any. They are not connected yet.
    pub(crate) fn new(config: &Config, env: Env) -> Option<Arc<Self>> {
        let Place::Sentinel { sentinels, login, master } = &config.place else { return None };
        let each = sentinels.iter().map(|address| {
            let config = Config { login: (**login).clone(), ..config.at(address) };
            Sentinel { address: address.clone(), config, socket: Mutex::default() }
        });
        let (each, master, switched) = (each.collect(), master.clone(), watch::Sender::new(None));
        Some(Arc::new(Self { config: config.clone(), env, master, each, switched }))
    }

    /// The address that a majority of the Sentinels agrees on. Does not wait for the others.
    ///
    /// # Errors
    ///
    /// If no majority agrees: [`ErrorKind::Invalid`] if most Sentinels do not know the master's name, [`ErrorKind::Denied`]
    /// if most refuse the login, else [`ErrorKind::Unavailable`]. The message has the answer of each.
    pub(crate) async fn master(&self) -> Result<Address> {
        let votes = self.each.iter().map(async |sentinel| (&sentinel.address, self.vote(sentinel).await));
        let mut pending: FuturesUnordered<_> = votes.collect();
        let mut votes = Vec::with_capacity(self.each.len());
        while let Some((sentinel, vote)) = pending.next().await {
            votes.push((sentinel, vote));
            if let Some(address) = agreed(self.each.len(), votes.iter().map(|(_, vote)| vote)) {
                return Ok(address.clone());
            }
        }
        let (all, majority) = (self.each.len(), self.each.len() / 2 + 1);
        let failed = |kind| votes.iter().filter(|(_, vote)| vote.as_ref().is_err_and(|e| e.kind() == kind)).count();
        let (kind, problem) = if failed(ErrorKind::Invalid) >= majority {
            (ErrorKind::Invalid, "the Sentinels know no master of that name. Use the name in sentinel.conf".to_owned())
        } else if failed(ErrorKind::Denied) >= majority {
            (ErrorKind::Denied, "the Sentinels refuse this login".to_owned())
        } else {
            (ErrorKind::Unavailable, format!("the Sentinels do not agree on the master: {majority} of {all} have to"))
        };
        let answers = votes.iter().map(|(sentinel, vote)| match vote {
            Ok((address, epoch)) => format!("{sentinel}: {address} since epoch {epoch}"),
            Err(error) => format!("{sentinel}: {error}"),
        });
        let answers = answers.collect::<Vec<_>>().join("; ");
        let errors = votes.iter().filter_map(|(_, vote)| vote.as_ref().err());
        let cause = Cause::of_all(errors.filter(|error| error.kind() == kind));
        Err(Error::new(kind, format!("Redis at {}: {problem} ({answers})", self.config.server)).because(cause))
    }

    /// Any server to read from.
    ///
    /// # Errors
    ///
    /// As [`master`](Self::master), if no replica is fit.
    pub(crate) async fn reader(&self) -> Result<Address> {
        let mut readers = self.readers().await?;
        let any = self.env.bits() as usize % readers.len();
        Ok(readers.swap_remove(any))
    }

    /// The replicas that are fit to read from, or else the master. One Sentinel is enough to name a replica, as reads may be stale.
    async fn readers(&self) -> Result<Vec<Address>> {
        let command = [redis::cmd("SENTINEL").arg("REPLICAS").arg(&self.master).take()];
        let mut pending: FuturesUnordered<_> = self.each.iter().map(|one| self.ask(one, &command)).collect();
        while let Some(answer) = pending.next().await {
            let replicas = answer.ok().and_then(|mut values| values.pop()).map(fit_replicas).unwrap_or_default();
            if !replicas.is_empty() {
                return Ok(replicas);
            }
        }
        Ok(vec![self.master().await?])
    }

    /// Completes when a Sentinel reports a new master, or a majority agrees on another one.
    pub(super) async fn master_moved(&self, from: &Address) {
        let mut switched = self.switched.subscribe();
        loop {
            // Waits for all answers, so that each Sentinel stays connected, also after a restart.
            let votes = async {
                self.env.sleep(self.env.jitter(POLL)).await;
                join_all(self.each.iter().map(|sentinel| self.vote(sentinel))).await
            };
            tokio::select! {
                biased;
                _ = switched.changed() => {
                    if switched.borrow_and_update().as_ref().is_some_and(|to| to != from) {
                        return;
                    }
                }
                votes = votes => {
                    if agreed(self.each.len(), votes.iter()).is_some_and(|master| master != from) {
                        return;
                    }
                }
            }
        }
    }

    /// Completes when others are to be read instead of this server.
    pub(super) async fn reader_moved(&self, from: &Address) {
        loop {
            self.env.sleep(self.env.jitter(POLL)).await;
            if self.readers().await.is_ok_and(|readers| !readers.contains(from)) {
                return;
            }
        }
    }

    pub(super) fn disconnect(&self) {
        self.each.iter().for_each(|sentinel| sentinel.keep(None));
    }

    async fn vote(&self, sentinel: &Sentinel) -> Vote {
        let command = |name: &str| redis::cmd("SENTINEL").arg(name).arg(&self.master).take();
        let commands = [command("GET-MASTER-ADDR-BY-NAME"), command("MASTER")];
        vote(self.ask(sentinel, &commands).await?)
    }

    async fn ask(&self, sentinel: &Sentinel, commands: &[Cmd]) -> Result<Vec<Value>> {
        let limit = self.config.connect_timeout;
        self.env.timeout(limit, self.exchange(sentinel, commands)).await.unwrap_or_else(|| {
            sentinel.keep(None);
            Err(unavailable(format!("no answer within {limit:?}")).because(Cause::Silent))
        })
    }

    async fn exchange(&self, sentinel: &Sentinel, commands: &[Cmd]) -> Result<Vec<Value>> {
        let kept = sentinel.socket.lock().clone();
        if let Some(socket) = kept {
            match socket.send(commands).await {
                Ok(values) => return Ok(values),
                // The connection may have ended long ago. A question can be asked twice.
                Err(_) => sentinel.keep(None),
            }
        }
        let (master, switched) = (self.master.clone(), self.switched.clone());
        let on_push = move |push: Option<Push>| {
            if let Some((PushKind::Message, data)) = push
                && let [_channel, Value::BulkString(text)] = &data[..]
                && let Some(address) = new_master(&master, text)
            {
                switched.send_replace(Some(address));
            }
        };
        let connected = dial::connect(&sentinel.config, &self.env, Box::new(on_push)).await;
        let socket = Arc::new(connected.map_err(explain)?.0);
        // If the user lacks the right, polling finds the new master.
        if socket.has_pushes {
            let _ = socket.subscribe(redis::cmd("SUBSCRIBE").arg("+switch-master")).await;
        }
        sentinel.keep(Some(socket.clone()));
        socket.send(commands).await.map_err(|error| errors::unreachable(&sentinel.config, error))
    }
}

impl Sentinel {
    fn keep(&self, socket: Option<Arc<Socket>>) {
        *self.socket.lock() = socket;
    }
}

/// A Sentinel has a login of its own.
fn explain(error: Error) -> Error {
    if error.kind() != ErrorKind::Denied || matches!(error.cause(), Cause::NotTrusted | Cause::Refused) {
        return error;
    }
    let message = "it refuses the login. Add sentinel_user and sentinel_password to the URL";
    Error::with_source(ErrorKind::Denied, message, error)
}

/// The address that a majority of `all` Sentinels reports with the same epoch.
fn agreed<'a>(all: usize, votes: impl Iterator<Item = &'a Vote> + Clone) -> Option<&'a Address> {
    let votes = votes.flatten();
    let is_majority = |vote: &&(Address, u64)| votes.clone().filter(|other| other == vote).count() > all / 2;
    votes.clone().find(is_majority).map(|(address, _)| address)
}

/// A vote from the answers to `SENTINEL GET-MASTER-ADDR-BY-NAME` and `SENTINEL MASTER`. It counts only if both name the same
/// address: a Sentinel that leads a failover reports the new address in the first one earlier.
fn vote(answers: Vec<Value>) -> Vote {
    let unexpected = || unavailable("unexpected answer, not that of a Sentinel");
    let [by_name, master] = <[Value; 2]>::try_from(answers).map_err(|_| unexpected())?;
    match (&by_name, &master) {
        (Value::Nil, _) => return Err(Error::new(ErrorKind::Invalid, "unknown master")),
        (Value::ServerError(error), _) | (_, Value::ServerError(error)) => {
            return Err(unavailable(format!("{} {}", error.code(), error.details().unwrap_or_default())));
        }
        _ => {}
    }
    let master: Fields = redis::from_redis_value(master).unwrap_or_default();
    let epoch = master.get("config-epoch").and_then(|epoch| epoch.parse().ok());
    let by_name = redis::from_redis_value(by_name).ok().map(|(host, port): (String, u16)| Address { host, port });
    match (by_name, address(&master), epoch) {
        (Some(to), Some(from), Some(_)) if to != from => {
            Err(unavailable(format!("it leads a failover from {from} to {to}")))
        }
        (Some(address), Some(_), Some(epoch)) => Ok((address, epoch)),
        _ => Err(unexpected()),
    }
}

/// The replicas in the answer to `SENTINEL REPLICAS` that are up and connected to their master.
fn fit_replicas(answer: Value) -> Vec<Address> {
    let replicas: Vec<Fields> = redis::from_redis_value(answer).unwrap_or_default();
    let is_fit = |replica: &&Fields| {
        let is_down = |flag: &str| flag.ends_with("_down") || flag == "disconnected";
        replica.get("flags").is_some_and(|flags| !flags.split(',').any(is_down))
            && replica.get("master-link-status").is_some_and(|status| status == "ok")
    };
    replicas.iter().filter(is_fit).filter_map(address).collect()
}

/// The new address in a `+switch-master` message of this master: its name, the old host and port, the new ones.
fn new_master(master: &str, message: &[u8]) -> Option<Address> {
    let message = std::str::from_utf8(message).ok()?;
    let words: Vec<&str> = message.strip_prefix(master)?.strip_prefix(' ')?.split(' ').collect();
    let [_, _, host, port] = words[..] else { return None };
    Some(Address { host: host.into(), port: port.parse().ok()? })
}

/// What a Sentinel reports about one server.
type Fields = HashMap<String, String>;

fn address(server: &Fields) -> Option<Address> {
    Some(Address { host: server.get("ip")?.clone(), port: server.get("port")?.parse().ok()? })
}

fn unavailable(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unavailable, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16, epoch: u64) -> Vote {
        Ok((Address { host: "a".into(), port }, epoch))
    }

    fn majority(all: usize, votes: &[Vote]) -> Option<u16> {
        agreed(all, votes.iter()).map(|address| address.port)
    }

    fn text(text: &str) -> Value {
        Value::BulkString(text.into())
    }

    fn voted(by_name: (&str, &str), of_master: (&str, &str), epoch: &str) -> Vote {
        let master = [("ip", of_master.0), ("port", of_master.1), ("config-epoch", epoch)];
        let master = master.map(|(name, value)| (text(name), text(value)));
        vote(vec![Value::Array(vec![text(by_name.0), text(by_name.1)]), Value::Map(master.into())])
    }

    #[test]
    fn a_majority_of_all_has_to_agree_on_address_and_epoch() {
        assert_eq!(majority(3, &[at(1, 1), at(1, 1)]), Some(1), "the third is not waited for");
        assert_eq!(majority(3, &[at(1, 1)]), None, "one of three");
        assert_eq!(majority(3, &[at(1, 1), Err(unavailable("")), at(2, 1)]), None);
        assert_eq!(majority(3, &[at(1, 1), at(1, 2)]), None, "one of them has an old epoch");
        assert_eq!(majority(4, &[at(1, 1), at(1, 1)]), None, "half of them is no majority");
        assert_eq!(majority(3, &[at(1, 1), at(2, 2), at(2, 2)]), Some(2));
        assert_eq!(majority(1, &[at(1, 0)]), Some(1));
    }

    #[test]
    fn a_sentinel_that_contradicts_itself_has_no_vote() {
        assert_eq!(voted(("a", "1"), ("a", "1"), "7").unwrap().1, 7);
        let error = voted(("a", "2"), ("a", "1"), "8").unwrap_err();
        assert!(error.to_string().contains("from a:1 to a:2"), "{error}");
        assert!(voted(("a", "1"), ("a", "1"), "x").is_err());
        assert_eq!(vote(vec![Value::Nil, text("x")]).unwrap_err().kind(), ErrorKind::Invalid);
        assert!(vote(vec![]).is_err());
    }

    #[test]
    fn only_connected_replicas_are_fit() {
        let replica = |port: &str, flags: &str, link: &str| {
            let fields = [("ip", "a"), ("port", port), ("flags", flags), ("master-link-status", link)];
            Value::Map(fields.map(|(name, value)| (text(name), text(value))).into())
        };
        let all = [
            replica("1", "slave", "ok"),
            replica("2", "s_down,slave,disconnected", "ok"),
            replica("3", "slave", "err"),
            replica("4", "slave,disconnected", "ok"),
        ];
        let fit: Vec<u16> = fit_replicas(Value::Array(all.into())).iter().map(|address| address.port).collect();
        assert_eq!(fit, [1]);
    }

    #[test]
    fn only_switches_of_this_master_count() {
        let port = |text: &str| new_master("my master", text.as_bytes()).map(|address| address.port);
        assert_eq!(port("my master 127.0.0.1 1 127.0.0.1 2"), Some(2));
        assert_eq!(port("my master2 127.0.0.1 1 127.0.0.1 2"), None);
        assert_eq!(port("another 127.0.0.1 1 127.0.0.1 2"), None);
        assert_eq!(port("my master 127.0.0.1 1"), None);
    }
}
