//! Finds a replica of a single server. Sentinels and clusters know their replicas themselves.

use super::server::ServerConnection;
use super::target::Target;
use crate::base::env::Env;
use crate::store::builtin::redis::connection::transport::Transport;
use crate::store::builtin::redis::url::{Address, Config};

/// The address of a replica that is online. `url` names one server, the master.
pub(crate) async fn find_replica(url: &str) -> Option<Address> {
    let master = ServerConnection::new(Config::parse(url).ok()?, Target::Server, Env::system());
    master.open().await.ok()?;
    let info = master.ask("looking for replicas", redis::cmd("INFO").arg("replication")).await.ok()?;
    let info: String = redis::from_redis_value(info).ok()?;
    info.lines().find_map(replica_in)
}

/// Reads a line such as `slave0:ip=10.0.0.7,port=6379,state=online,offset=14,lag=0`.
fn replica_in(line: &str) -> Option<Address> {
    let (_, fields) = line.strip_prefix("slave")?.split_once(':')?;
    let field = |name: &str| fields.split(',').find_map(|field| field.strip_prefix(name));
    if field("state=")? != "online" {
        return None;
    }
    Some(Address { host: field("ip=")?.to_owned(), port: field("port=")?.parse().ok()? })
}
