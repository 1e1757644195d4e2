//! Redis Cluster: which node has a lock, and how commands follow a lock to another node.
//!
//! | answer | was the command run? | next step |
//! | --- | --- | --- |
//! | `MOVED` | no, another node has the slot | ask that node |
//! | `ASK` | no, the key is moving to another node | ask that node, this once |
//! | any other error | no | return it: the caller tries again |
//! | no reply | perhaps | the same: a command is never sent twice here |
//!
//! A node that fails, has become a replica, or no longer has a slot shows that the cluster has changed. Then its map is read again.
//!
//! The `redis` crate's cluster client stops all commands while it reads the map, and sends commands twice. So it is not used.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use redis::{Cmd, ServerError, Value};
use tokio::task::JoinHandle;
use tracing::Level;

use super::belonging::{KnownCluster, node_ids, without_slots};
use super::server::ServerConnection;
use super::target::Target;
use crate::base::env;
use crate::base::env::Env;
use crate::base::env::Executor;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::{Mutex, MutexGuard};
use crate::store::builtin::redis::connection::transport::Transport;
use crate::store::builtin::redis::keys::{SLOTS, slot_of};
use crate::store::builtin::redis::scripts;
use crate::store::builtin::redis::scripts::{LOCK, Script};
use crate::store::builtin::redis::url::{Address, Config};

/// The pause after the map was read, because that asks all masters.
const REFRESH_PAUSE: Duration = Duration::from_millis(200);
/// How long to wait for another map after the last one.
const MORE_MAPS: Duration = Duration::from_millis(100);
/// How many nodes are asked for one command.
const HOPS: usize = 5;

pub(crate) struct Cluster {
    env: Env,
    config: Config,
    /// The nodes in the URL.
    seeds: Vec<Address>,
    known: Arc<KnownCluster>,
    connect: Connect,
    map: Mutex<Map>,
}

/// Makes the connection to a master.
type Connect = Box<dyn Fn(Config, Target) -> ServerConnection + Send + Sync>;

#[derive(Default)]
struct Map {
    masters: BTreeMap<Address, Arc<Master>>,
    /// The master of each slot.
    owners: Vec<Option<Arc<Master>>>,
    refresh: Option<JoinHandle<()>>,
}

pub(crate) struct Master {
    address: Address,
    pub(crate) connection: ServerConnection,
    /// Its replicas, if they answer reads.
    replicas: Mutex<Vec<ServerConnection>>,
}

/// The cluster as one node knows it.
struct NodeMap<'a> {
    address: &'a Address,
    epoch: u64,
    ranges: Vec<Range>,
    /// The ids of the nodes in those ranges.
    ids: BTreeSet<String>,
}

/// Slots with one master.
#[derive(Debug, PartialEq, Eq)]
struct Range {
    first: u16,
    last: u16,
    master: Address,
    replicas: Vec<Address>,
}

impl Cluster {
    /// Reads the map of the cluster. One node that answers is enough.
    pub(crate) async fn open(config: Config, seeds: Vec<Address>, env: Env, connect: Connect) -> Result<Arc<Self>> {
        let known = KnownCluster::new(env.clone(), seeds.iter().map(|seed| config.at(seed)).collect()).into();
        let cluster = Self { env, config, seeds, known, connect, map: Mutex::default() };
        cluster.read_map().await?;
        let cluster = Arc::new(cluster);
        let weak = Arc::downgrade(&cluster);
        let refresh = move || {
            if let Some(cluster) = weak.upgrade() {
                cluster.refresh();
            }
        };
        cluster.known.refresh.get_or_init(|| Box::new(refresh));
        Ok(cluster)
    }

    pub(crate) fn masters(&self) -> Vec<Arc<Master>> {
        self.map().masters.values().cloned().collect()
    }

    pub(super) fn disconnect(&self) {
        for master in self.masters() {
            let replicas = master.replicas.lock();
            replicas.iter().chain([&master.connection]).for_each(ServerConnection::disconnect);
        }
    }

    /// Each master that has slots, and one of them.
    pub(crate) fn shards(&self) -> Vec<(ServerConnection, u16)> {
        let map = self.map();
        let shard = |master: &Arc<Master>| {
            let slot =
                map.owners.iter().position(|owner| owner.as_ref().is_some_and(|owner| Arc::ptr_eq(owner, master)))?;
            Some((master.connection.clone(), slot as u16))
        };
        map.masters.values().filter_map(shard).collect()
    }

    /// The master that has the slot of a key, if that is known.
    pub(crate) fn owner(&self, key: &str) -> Option<Arc<Master>> {
        self.map().owners.get(usize::from(slot_of(key.as_bytes())))?.clone()
    }

    /// Runs commands about one key at the master that has it. The first answer shows whether that was the right one.
    ///
    /// # Errors
    ///
    /// As [`Transport::send`].
    pub(crate) async fn run(
        self: &Arc<Self>,
        key: &str,
        script: &Script,
        commands: &[Cmd],
        last: Option<&Cmd>,
    ) -> Result<Vec<Value>> {
        let mut next = self.owner(key).map(|owner| (owner, false));
        for _ in 0..HOPS {
            let Some((master, is_asking)) = next else { break };
            let answers = match is_asking {
                true => scripts::run(&Asking(&master.connection), script, commands, last).await,
                false => scripts::run(&master.connection, script, commands, last).await,
            };
            let answers = answers.inspect_err(|_| self.refresh())?;
            let Some(Value::ServerError(error)) = answers.first() else { return Ok(answers) };
            next = match (error.code(), redirect(error, &master.address.host)) {
                ("MOVED", Some(address)) => {
                    let owner = self.master(&address);
                    self.map().owners[usize::from(slot_of(key.as_bytes()))] = Some(owner.clone());
                    self.refresh();
                    Some((owner, false))
                }
                ("ASK", Some(address)) => Some((self.master(&address), true)),
                (code, _) => {
                    if matches!(code, "CLUSTERDOWN" | "LOADING" | "READONLY" | "MASTERDOWN") {
                        self.refresh();
                    }
                    return Ok(answers);
                }
            };
        }
        self.refresh();
        let message = format!("no node of the cluster has the slot of {key:?} now. Try again, and see CLUSTER INFO");
        Err(Error::new(ErrorKind::Unavailable, message))
    }

    /// The same for commands that only read. A replica answers them, if there is one that does.
    pub(crate) async fn read(self: &Arc<Self>, key: &str, commands: &[Cmd]) -> Result<Vec<Value>> {
        if let Some(replica) = self.owner(key).and_then(|owner| self.replica(&owner)) {
            let commands = [&[redis::cmd("READONLY")], commands].concat();
            if let Some(mut answers) = replica.read(&commands).await {
                return Ok(answers.split_off(1));
            }
        }
        self.run(key, &LOCK, commands, None).await
    }

    /// All keys that match a pattern.
    pub(crate) async fn scan(self: &Arc<Self>, what: &str, pattern: &str) -> Result<BTreeSet<Vec<u8>>> {
        let masters = self.masters();
        let scans = masters.iter().map(async |master| {
            if let Some(replica) = self.replica(master)
                && let Ok(found) = replica.scan(what, pattern).await
            {
                return Ok(found);
            }
            master.connection.scan(what, pattern).await
        });
        let found: Result<Vec<_>> = join_all(scans).await.into_iter().collect();
        Ok(found?.into_iter().flatten().collect())
    }

    /// Reads the map again in the background, unless that is under way.
    pub(crate) fn refresh(self: &Arc<Self>) {
        let mut map = self.map();
        if map.refresh.as_ref().is_none_or(JoinHandle::is_finished) {
            let cluster = self.clone();
            map.refresh = Executor::Thread.spawn(async move {
                if let Err(error) = cluster.read_map().await {
                    env::log(Level::WARN, move || tracing::warn!(%error, "the map of the cluster could not be read"));
                }
                cluster.env.sleep(cluster.env.jitter(REFRESH_PAUSE)).await;
            });
        }
    }

    /// Reads the map from the masters, or from the nodes in the URL if no master answers.
    async fn read_map(&self) -> Result<()> {
        let masters: Vec<Address> = self.map().masters.keys().cloned().collect();
        let NodeMap { ranges, ids, .. } = match self.newest_map(&masters).await {
            Ok(map) => map,
            Err(_) => self.newest_map(&self.seeds).await?,
        };
        *self.known.ids() = Some(ids);
        self.adopt(&ranges);
        Ok(())
    }

    async fn newest_map<'a>(&self, nodes: &'a [Address]) -> Result<NodeMap<'a>> {
        let mut pending: FuturesUnordered<_> = nodes.iter().map(|address| self.map_of(address)).collect();
        let mut maps: Vec<NodeMap<'_>> = Vec::new();
        let mut failure = Error::new(ErrorKind::Unavailable, "no node of the cluster is known");
        while let Some(answer) = match maps.is_empty() {
            true => pending.next().await,
            false => self.env.timeout(MORE_MAPS, pending.next()).await.flatten(),
        } {
            match answer {
                Ok(map) => maps.push(map),
                // A refused login explains more than a node that cannot be reached.
                Err(error) if failure.is_transient() => failure = error,
                Err(_) => {}
            }
        }
        check_one_cluster(&maps)?;
        // Of equal maps, the first that arrived.
        maps.into_iter().rev().max_by_key(|map| map.epoch).ok_or(failure)
    }

    async fn map_of<'a>(&self, address: &'a Address) -> Result<NodeMap<'a>> {
        let node = self.master(address);
        let ask =
            async |what: &str| node.connection.ask("reading the cluster's map", redis::cmd("CLUSTER").arg(what)).await;
        let info: String = redis::from_redis_value(ask("INFO").await?).unwrap_or_default();
        let epoch = info.lines().find_map(|line| line.strip_prefix("cluster_current_epoch:")?.trim().parse().ok());
        let slots = ask("SLOTS").await?;
        let ranges = ranges(&slots, &address.host).filter(|ranges| !ranges.is_empty());
        let ranges = ranges.ok_or_else(|| without_slots(&address.to_string()))?;
        Ok(NodeMap { address, epoch: epoch.unwrap_or(0), ranges, ids: node_ids(&slots) })
    }

    fn adopt(&self, ranges: &[Range]) {
        let masters: Vec<_> = ranges.iter().map(|range| self.master(&range.master)).collect();
        let connect = |address| {
            ServerConnection::new(self.config.at(address), Target::Node(self.known.clone()), self.env.clone())
        };
        let mut map = self.map();
        map.owners = vec![None; SLOTS.into()];
        for (range, master) in ranges.iter().zip(&masters) {
            map.owners[usize::from(range.first)..=usize::from(range.last)].fill(Some(master.clone()));
            if self.config.read_replica {
                *master.replicas() = range.replicas.iter().map(connect).collect();
            }
        }
        // A new master has to tell the holders, too, who wants their locks.
        if map.masters.values().any(|master| master.connection.is_subscribed()) {
            masters.iter().for_each(|master| master.connection.subscribe());
        }
        map.masters = masters.into_iter().map(|master| (master.address.clone(), master)).collect();
    }

    /// The master at an address, which may be new.
    fn master(&self, address: &Address) -> Arc<Master> {
        let new = || {
            let connection = (self.connect)(self.config.at(address), Target::Node(self.known.clone()));
            Arc::new(Master { address: address.clone(), connection, replicas: Mutex::default() })
        };
        self.map().masters.entry(address.clone()).or_insert_with(new).clone()
    }

    /// Any replica of a master, if replicas answer reads.
    fn replica(self: &Arc<Self>, master: &Master) -> Option<ServerConnection> {
        if !self.config.read_replica {
            return None;
        }
        let replicas = master.replicas().clone();
        let Some(any) = (self.env.bits() as usize).checked_rem(replicas.len()) else {
            // A new replica appears in the map only after it has copied the data.
            self.refresh();
            return None;
        };
        Some(replicas[any].clone())
    }

    fn map(&self) -> MutexGuard<'_, Map> {
        self.map.lock()
    }
}

impl Master {
    fn replicas(&self) -> MutexGuard<'_, Vec<ServerConnection>> {
        self.replicas.lock()
    }
}

/// A node that is receiving the slot of the commands.
struct Asking<'a>(&'a ServerConnection);

impl Transport for Asking<'_> {
    fn server(&self) -> &str {
        self.0.server()
    }

    async fn send(&self, commands: &[Cmd]) -> Result<Vec<Value>> {
        let all: Vec<Cmd> = commands.iter().flat_map(|command| [redis::cmd("ASKING"), command.clone()]).collect();
        Ok(self.0.send(&all).await?.into_iter().skip(1).step_by(2).collect())
    }
}

/// The address in `MOVED 3999 host:port`. A node that does not know its own host is reached at the host that was asked.
fn redirect(error: &ServerError, asked: &str) -> Option<Address> {
    let (host, port) = error.details()?.split_whitespace().nth(1)?.rsplit_once(':')?;
    let host = if matches!(host, "" | "?") { asked } else { host };
    Some(Address { host: host.to_owned(), port: port.parse().ok()? })
}

/// Refuses nodes of separate clusters, each of which would grant the same lock. Their maps have no node in common.
fn check_one_cluster(maps: &[NodeMap<'_>]) -> Result<()> {
    // While a cluster is being created, each node knows only itself and its own slots. A proxy may leave the ids out.
    let slots =
        |map: &NodeMap<'_>| -> usize { map.ranges.iter().map(|range| usize::from(range.last - range.first) + 1).sum() };
    let mut maps = maps.iter().filter(|map| usize::from(SLOTS) == slots(map) && !map.ids.is_empty());
    let Some(first) = maps.next() else { return Ok(()) };
    let Some(other) = maps.find(|map| map.ids.is_disjoint(&first.ids)) else { return Ok(()) };
    let message = format!(
        "Redis at {} and at {} belong to separate clusters, each of which would grant the same lock. Name the nodes of \
         only one cluster",
        first.address, other.address
    );
    Err(Error::new(ErrorKind::Invalid, message))
}

/// Parses the answer to `CLUSTER SLOTS`. A node that does not know its own host gets the one at which it was asked.
fn ranges(answer: &Value, asked: &str) -> Option<Vec<Range>> {
    let range = |range: &Value| {
        let [Value::Int(first), Value::Int(last), nodes @ ..] = range.as_sequence()? else { return None };
        let (first, last) = (u16::try_from(*first).ok()?, u16::try_from(*last).ok().filter(|&last| last < SLOTS)?);
        let mut nodes = nodes.iter().map(|node| {
            let [host, Value::Int(port), ..] = node.as_sequence()? else { return None };
            let host: Option<String> = redis::from_redis_value_ref(host).ok()?;
            let host = host.filter(|host| !host.is_empty()).unwrap_or_else(|| asked.to_owned());
            // A node that is reached by a name which this one does not know.
            (host != "?").then_some(Address { host, port: u16::try_from(*port).ok()? })
        });
        let master = nodes.next()??;
        (first <= last).then(|| Range { first, last, master, replicas: nodes.flatten().collect() })
    };
    answer.as_sequence()?.iter().map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirections_are_read() {
        let read = |line: &str| match redis::parse_redis_value(line.as_bytes()) {
            Ok(Value::ServerError(error)) => redirect(&error, "here").map(|address| (address.host, address.port)),
            other => panic!("{other:?}"),
        };
        assert_eq!(read("-MOVED 1 127.0.0.1:7000\r\n"), Some(("127.0.0.1".into(), 7000)));
        assert_eq!(read("-ASK 1 ::1:7000\r\n"), Some(("::1".into(), 7000)));
        assert_eq!(read("-MOVED 1 :7000\r\n"), Some(("here".into(), 7000)));
        assert_eq!(read("-MOVED 1\r\n"), None);
        assert_eq!(read("-TRYAGAIN later\r\n"), None);
    }

    #[test]
    fn only_whole_maps_without_a_common_node_are_of_separate_clusters() {
        let address = &Address { host: "here".into(), port: 7000 };
        let map = |last, ids: &[&str]| NodeMap {
            address,
            epoch: 0,
            ranges: vec![Range { first: 0, last, master: address.clone(), replicas: vec![] }],
            ids: ids.iter().map(ToString::to_string).collect(),
        };
        assert!(check_one_cluster(&[map(SLOTS - 1, &["a"]), map(SLOTS - 1, &["b"])]).is_err());
        assert!(check_one_cluster(&[map(SLOTS - 1, &["a", "b"]), map(SLOTS - 1, &["b", "c"])]).is_ok());
        assert!(check_one_cluster(&[map(5_460, &["a"]), map(5_460, &["b"])]).is_ok());
        assert!(check_one_cluster(&[map(SLOTS - 1, &[]), map(SLOTS - 1, &["b"])]).is_ok());
    }

    #[test]
    fn a_map_is_read_with_hosts_that_a_node_does_not_know() {
        let parsed = |text: &str| redis::parse_redis_value(text.as_bytes()).unwrap();
        let at = |host: &str, port| Address { host: host.into(), port };
        let map = parsed(
            "*2\r\n*4\r\n:0\r\n:5460\r\n*4\r\n$9\r\n127.0.0.1\r\n:7000\r\n$1\r\na\r\n*0\r\n*3\r\n$1\r\n?\r\n:7003\r\n$1\r\nb\r\n\
             *3\r\n:5461\r\n:16383\r\n*4\r\n$-1\r\n:7001\r\n$1\r\nc\r\n*0\r\n",
        );
        let first = Range { first: 0, last: 5_460, master: at("127.0.0.1", 7000), replicas: vec![] };
        let second = Range { first: 5_461, last: 16_383, master: at("here", 7001), replicas: vec![] };
        assert_eq!(ranges(&map, "here"), Some(vec![first, second]));
        assert_eq!(ranges(&Value::Okay, "here"), None);
        assert_eq!(ranges(&parsed("*1\r\n*2\r\n:0\r\n:16384\r\n"), "here"), None);
    }
}
