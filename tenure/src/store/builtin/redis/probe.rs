//! Checks the servers when a store is opened: their version, their role, and the rights of the user.

use futures_util::future::join_all;
use redis::{Cmd, Value};

use super::connection::transport::Transport;
use super::errors::has_code;
use super::keys::{Keys, SLOTS};
use super::scripts::{COMMIT, LOCK, PROBE, RESOLVE};
use super::topologies::Servers;
use super::topologies::server::ServerConnection;
use super::url::Config;
use super::{errors, scripts};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;

/// What the servers can do for this user.
#[derive(Clone, Debug)]
pub(super) struct Probed {
    pub(super) is_replica: bool,
    /// A script may only use the keys of one slot.
    pub(super) is_sharded: bool,
    pub(super) has_pushes: bool,
    /// The user may call `GETRANGE` and `SETRANGE`; see `crowd.lua`.
    pub(super) has_ranges: bool,
    /// The store needs the [common clock](Keys::common), but the user may not use it.
    pub(super) lacks_common_clock: bool,
    /// The user may only read, and this is the first right that locks would need.
    pub(super) read_only: Option<Error>,
}

/// Checks that all masters can store locks, and that the user may either run all commands for it, or only read. Of a cluster, one
/// master that can be reached is enough.
pub(super) async fn probe(servers: &Servers, config: &Config, keys: &Keys, channel: &str) -> Result<Probed> {
    let lock = keys.in_braces(&Key::new("rights")?);
    let mut commands = commands_of_locks(&lock, channel);
    commands += if config.replicas > 0 { ", WAIT 0 1" } else { "" };
    let shards = match servers {
        // These keys are in two slots, so a server with shards refuses them together.
        Servers::One { master, .. } => vec![(master.clone(), vec![lock.clone(), keys.clock(&lock).into_owned()])],
        Servers::Cluster(cluster) => {
            commands += ", ASKING, CLUSTER SLOTS, CLUSTER INFO";
            commands += if config.read_replica { ", READONLY" } else { "" };
            cluster.shards().into_iter().map(|(master, slot)| (master, vec![keys.clock_of_slot(slot)])).collect()
        }
    };
    let probes = join_all(shards.iter().map(|(master, of_script)| probe_one(master, keys, of_script, &commands))).await;
    let probed = probes.into_iter().reduce(|one, other| match (one, other) {
        (Ok(one), Ok(other)) => Ok(Probed {
            has_ranges: one.has_ranges && other.has_ranges,
            lacks_common_clock: one.lacks_common_clock || other.lacks_common_clock,
            ..one
        }),
        (Err(error), _) | (_, Err(error)) if !error.is_transient() => Err(error),
        (one, other) => one.or(other),
    });
    probed.unwrap_or_else(|| {
        Err(Error::new(ErrorKind::Unavailable, "no node of the cluster has slots. See CLUSTER INFO"))
    })
}

/// All commands that locks need, with the arguments that the rights depend on. Only listings need `SCAN`.
fn commands_of_locks(key: &str, channel: &str) -> String {
    format!(
        "GET {key}, SET {key} -, DEL {key}, PTTL {key}, PEXPIRE {key} 0, XADD {key} * - -, XRANGE {key} - +, MGET {key}, TYPE {key}, TIME, PING, \
         PUBLISH {channel} -, SUBSCRIBE {channel}"
    )
}

async fn probe_one(server: &ServerConnection, keys: &Keys, of_script: &[String], commands: &str) -> Result<Probed> {
    let (identity, has_pushes) = server.identity().await?;
    identity.check(server.server())?;
    let check = |value| errors::check(server.server(), || "connecting".into(), value);
    let is_needed = |line: &&str| has_pushes || !(line.starts_with("PUBLISH") || line.starts_with("SUBSCRIBE"));
    let commands = &commands.split(", ").filter(is_needed).collect::<Vec<_>>();
    let (mut keys, key) = (keys.clone(), &of_script[0]);
    let mut rights = ask_rights(server, of_script, commands).await?;
    if keys.is_sharded && ["MOVED", "ASK", "CLUSTERDOWN"].iter().any(|code| has_code(&rights, code)) {
        // The node does not serve that slot just now.
        rights = ask_rights(server, &[], commands).await?;
    } else if !keys.is_sharded && (has_code(&rights, "CROSSSLOT") || identity.mode == "cluster") {
        // One address may serve all slots. A node that has only some of them needs the URL of a cluster.
        let slots = (0..SLOTS).step_by(1_024).chain([SLOTS - 1]);
        let samples: Vec<Cmd> = slots.map(|slot| redis::cmd("PTTL").arg(keys.clock_of_slot(slot)).take()).collect();
        server.send(&samples).await?.into_iter().find(|answer| has_code(answer, "MOVED")).map(check).transpose()?;
        keys.is_sharded = true;
        rights = ask_rights(server, &[key.clone(), keys.clock(key).into_owned()], commands).await?;
    }
    let (has_ranges, read_only) = match check(rights) {
        Ok(answer) => (answer == Value::Int(1), None),
        Err(error) if error.kind() == ErrorKind::Denied => {
            match may(server, key, [&["GET"], &["SET", "", "PX", ""], &["PEXPIRE", ""], &["GETRANGE", "0", "0"]])
                .await?
            {
                [true, false, false, has_ranges] => (has_ranges, Some(error)),
                _ => return Err(error),
            }
        }
        Err(error) => return Err(error),
    };
    let lacks_common_clock = match keys.common() {
        Some(common) => may(server, &common.clock(key), [&["XADD", "0-0", "", ""]]).await? == [false],
        None => false,
    };
    let (is_replica, is_sharded) = (identity.is_replica && !keys.is_sharded, keys.is_sharded);
    Ok(Probed { is_replica, is_sharded, has_pushes, has_ranges, lacks_common_clock, read_only })
}

/// Whether the user may run these commands on a key. Give writes an invalid argument: the server checks the rights first.
async fn may<const N: usize>(server: &ServerConnection, key: &str, commands: [&[&str]; N]) -> Result<[bool; N]> {
    let answers = server.send(&commands.map(|words| redis::cmd(words[0]).arg(key).arg(&words[1..]).take())).await?;
    Ok(std::array::from_fn(|n| !has_code(&answers[n], "NOPERM")))
}

/// The answer of `probe.lua`. It also loads the other scripts, because a program that ends has no time for that in its last release.
async fn ask_rights(server: &ServerConnection, keys: &[String], commands: &[&str]) -> Result<Value> {
    let mut ask = redis::cmd("EVALSHA");
    ask.arg(&PROBE.sha).arg(keys.len()).arg(keys).arg(commands);
    // Redis before 7.0 refuses the scripts of commits.
    let mut answers = server.send(&[LOCK.load(), COMMIT.load(), RESOLVE.load(), PROBE.load(), ask.clone()]).await?;
    let (answer, is_loaded) = (answers.pop().unwrap_or_default(), !matches!(answers[0], Value::ServerError(_)));
    if is_loaded && !has_code(&answer, "NOSCRIPT") {
        return Ok(answer);
    }
    if !is_loaded {
        // Without SCRIPT LOAD the store needs EVAL, even if the server has our scripts for now.
        ask.arg("EVAL - 0");
    }
    Ok(scripts::run(&AnyRole(server), &PROBE, &[ask], None).await?.pop().unwrap_or_default())
}

/// A replica may run the probe, too.
struct AnyRole<'a>(&'a ServerConnection);

impl Transport for AnyRole<'_> {
    fn server(&self) -> &str {
        self.0.server()
    }

    async fn send(&self, commands: &[Cmd]) -> Result<Vec<Value>> {
        self.0.send(commands).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::builtin::redis::scripts::NOTE;

    #[test]
    fn the_rights_include_every_command_of_the_scripts() {
        // The last ones are only for crowds, and for records of the first release.
        let allowed = commands_of_locks("key", "channel") + ", GETRANGE, SETRANGE, HGET, HGETALL, HSET";
        for script in [&LOCK, &COMMIT, &RESOLVE, &NOTE] {
            let calls = script.source.split("call('").skip(1).filter_map(|rest| rest.split('\'').next());
            for command in calls {
                assert!(allowed.split(", ").any(|line| line.split(' ').next() == Some(command)), "{command}");
            }
        }
    }
}
