//! Checks the servers when a store is opened: their version, their role, and the rights of the user.

use futures_util::future::join_all;
use redis::{Cmd, Value};

use super::connection::transport::Transport;
use super::errors::has_code;
use super::keys::{Keys, SLOTS};
use super::scripts::{COMMIT, LOCK, PROBE, RESOLVE, ScriptCalls};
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

/// A master to check.
struct Shard {
    master: ServerConnection,
    /// The keys with which the probe's script runs there.
    script_keys: Vec<String>,
}

/// What the user may do at one master.
struct Rights {
    /// As in [`Probed`].
    has_ranges: bool,
    /// As in [`Probed`].
    read_only: Option<Error>,
}

/// Checks that all masters can store locks, and that the user may either run all commands for it, or only read. Of a cluster, one
/// master that can be reached is enough.
pub(super) async fn probe(servers: &Servers, config: &Config, keys: &Keys, channel: &str) -> Result<Probed> {
    let lock = keys.in_braces(&Key::new("rights")?);
    let mut commands = commands_of_locks(&lock, channel);
    if config.replicas > 0 {
        commands += ", WAIT 0 1";
    }
    let mut shards = Vec::new();
    match servers {
        Servers::One { master, .. } => {
            // These keys are in two slots. So a server that hides shards refuses them together, which shows that it has shards.
            let script_keys = vec![lock.clone(), keys.clock(&lock).into_owned()];
            shards.push(Shard { master: master.clone(), script_keys });
        }
        Servers::Cluster(cluster) => {
            commands += ", ASKING, CLUSTER SLOTS, CLUSTER INFO";
            if config.read_replica {
                commands += ", READONLY";
            }
            for (master, slot) in cluster.shards() {
                shards.push(Shard { master, script_keys: vec![keys.clock_of_slot(slot)] });
            }
        }
    }
    let results = join_all(shards.iter().map(|shard| probe_one(shard, keys, &commands))).await;
    results.into_iter().reduce(combine).unwrap_or_else(|| {
        Err(Error::new(ErrorKind::Unavailable, "no node of the cluster has slots. See CLUSTER INFO"))
    })
}

/// The result for two masters together. A master that cannot be reached is left out, but a lasting failure counts.
fn combine(first: Result<Probed>, second: Result<Probed>) -> Result<Probed> {
    match (first, second) {
        (Ok(first), Ok(second)) => Ok(Probed {
            has_ranges: first.has_ranges && second.has_ranges,
            lacks_common_clock: first.lacks_common_clock || second.lacks_common_clock,
            ..first
        }),
        (Err(error), _) if !error.is_transient() => Err(error),
        (_, Err(error)) if !error.is_transient() => Err(error),
        (Ok(probed), Err(_)) | (Err(_), Ok(probed)) => Ok(probed),
        (Err(_), Err(error)) => Err(error),
    }
}

/// All commands that locks need, with the arguments that the rights depend on. Only listings need `SCAN`.
fn commands_of_locks(key: &str, channel: &str) -> String {
    format!(
        "GET {key}, SET {key} -, DEL {key}, PTTL {key}, PEXPIRE {key} 0, XADD {key} * - -, XRANGE {key} - +, MGET {key}, TYPE {key}, TIME, PING, \
         PUBLISH {channel} -, SUBSCRIBE {channel}"
    )
}

/// Checks one master. `commands` has those that the user needs, separated by commas.
async fn probe_one(shard: &Shard, keys: &Keys, commands: &str) -> Result<Probed> {
    let server = &shard.master;
    let (identity, has_pushes) = server.identity().await?;
    identity.check(server.server())?;
    let mut commands: Vec<&str> = commands.split(", ").collect();
    if !has_pushes {
        commands.retain(|command| !is_for_notifications(command));
    }

    let mut keys = keys.clone();
    let key = &shard.script_keys[0];
    let mut answer = ask_rights(server, &shard.script_keys, &commands).await?;
    let does_not_serve_slot = ["MOVED", "ASK", "CLUSTERDOWN"].iter().any(|code| has_code(&answer, code));
    let has_shards = has_code(&answer, "CROSSSLOT") || identity.mode == "cluster";
    if keys.is_sharded && does_not_serve_slot {
        // A script without keys runs on any node.
        let no_keys = [];
        answer = ask_rights(server, &no_keys, &commands).await?;
    } else if !keys.is_sharded && has_shards {
        // The URL names a single server, but that one has shards. So the store needs a clock in each slot.
        check_serves_all_slots(server, &keys).await?;
        keys.is_sharded = true;
        answer = ask_rights(server, &[key.clone(), keys.clock(key).into_owned()], &commands).await?;
    }

    let Rights { has_ranges, read_only } = rights_in(answer, server, key).await?;
    let mut lacks_common_clock = false;
    if let Some(common) = keys.common() {
        let [may_add] = may_run(server, &common.clock(key), [&["XADD", "0-0", "", ""]]).await?;
        lacks_common_clock = !may_add;
    }
    Ok(Probed {
        is_replica: identity.is_replica && !keys.is_sharded,
        is_sharded: keys.is_sharded,
        has_pushes,
        has_ranges,
        lacks_common_clock,
        read_only,
    })
}

fn is_for_notifications(command: &str) -> bool {
    command.starts_with("PUBLISH") || command.starts_with("SUBSCRIBE")
}

/// Checks with a sample of the slots that one address serves all of them. A node that has only some needs the URL of a cluster.
async fn check_serves_all_slots(server: &ServerConnection, keys: &Keys) -> Result<()> {
    let last_slot = SLOTS - 1;
    let slots = (0..SLOTS).step_by(1_024).chain([last_slot]);
    let questions: Vec<Cmd> = slots.map(|slot| redis::cmd("PTTL").arg(keys.clock_of_slot(slot)).take()).collect();
    for answer in server.send(&questions).await? {
        if has_code(&answer, "MOVED") {
            check(server, answer)?;
        }
    }
    Ok(())
}

/// Reads the answer of `probe.lua`. If the user lacks a right, this only succeeds for a user who may read `key`, but not write it.
async fn rights_in(answer: Value, server: &ServerConnection, key: &str) -> Result<Rights> {
    let refusal = match check(server, answer) {
        // The script answers 1 if the user may also call `GETRANGE` and `SETRANGE`.
        Ok(answer) => return Ok(Rights { has_ranges: answer == Value::Int(1), read_only: None }),
        Err(error) if error.kind() == ErrorKind::Denied => error,
        Err(error) => return Err(error),
    };
    let commands: [&[&str]; 4] = [&["GET"], &["SET", "", "PX", ""], &["PEXPIRE", ""], &["GETRANGE", "0", "0"]];
    let [may_get, may_set, may_expire, may_get_range] = may_run(server, key, commands).await?;
    let may_write = may_set || may_expire;
    if may_get && !may_write {
        Ok(Rights { has_ranges: may_get_range, read_only: Some(refusal) })
    } else {
        Err(refusal)
    }
}

fn check(server: &ServerConnection, answer: Value) -> Result<Value> {
    errors::check(server.server(), || "connecting".into(), answer)
}

/// Whether the user may run these commands on a key. Each has its name, and the arguments after the key.
///
/// The commands are really sent. So give each write an invalid argument: the server checks the rights first, and writes nothing.
async fn may_run<const N: usize>(server: &ServerConnection, key: &str, commands: [&[&str]; N]) -> Result<[bool; N]> {
    let commands = commands.map(|words| redis::cmd(words[0]).arg(key).arg(&words[1..]).take());
    let answers = server.send(&commands).await?;
    Ok(std::array::from_fn(|position| !has_code(&answers[position], "NOPERM")))
}

/// The answer of `probe.lua`, which checks that the user may run `commands`.
///
/// This also loads the other scripts, because a program that ends has no time for that in its last release.
async fn ask_rights(server: &ServerConnection, keys: &[String], commands: &[&str]) -> Result<Value> {
    let mut call = redis::cmd("EVALSHA");
    call.arg(&PROBE.sha).arg(keys.len()).arg(keys).arg(commands);
    let mut answers = server.send(&[LOCK.load(), COMMIT.load(), RESOLVE.load(), PROBE.load(), call.clone()]).await?;
    let answer = answers.pop().unwrap_or_default();
    // Only the first script shows whether the user may load scripts, because Redis before 7.0 refuses the scripts of commits.
    let may_load = !matches!(answers[0], Value::ServerError(_));
    if may_load && !has_code(&answer, "NOSCRIPT") {
        return Ok(answer);
    }
    if !may_load {
        // Without `SCRIPT LOAD` the store needs `EVAL`, even if the server has our scripts for now. So the probe checks that too.
        call.arg("EVAL - 0");
    }
    let mut answers = scripts::run(&AnyRole(server), ScriptCalls::new(&PROBE, &[call])).await?;
    Ok(answers.pop().unwrap_or_default())
}

/// A connection that does not check the server's role when it writes, because a replica may run the probe too.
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
