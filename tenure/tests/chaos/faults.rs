//! How each nemesis strikes, and what shows that it did.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use testkit::{Link, PgBouncer, Redis};

use crate::chance::Chance;
use crate::crowd::Crowd;
use crate::deployment::incident::Incident;
use crate::deployment::routine::{Dump, delete_leases};
use crate::deployment::servers::sqlite;
use crate::deployment::{Deployment, Servers};
use crate::history::{Micros, now};
use crate::nemesis::{Nemesis, TTL};
use crate::probe::{info, offset, state};
use crate::topology::Topology;
use crate::worker::{LOCKS, OP_TIMEOUT};
use crate::{Interrupted, failover, rest};

/// All that a nemesis has to do with.
pub(crate) struct Field {
    pub(crate) topology: Topology,
    pub(crate) crowd: Crowd,
    pub(crate) deployment: Deployment,
    pub(crate) chance: Chance,
    /// The times in which a routine destroyed the records of holds.
    pub(crate) destructions: Vec<Range<Micros>>,
}

/// What shows that it struck; `Err` says why it cannot have.
pub(crate) type Evidence = Result<String, String>;

impl Field {
    /// Strikes once and heals again.
    pub(crate) fn strike(&mut self, nemesis: Nemesis) -> Result<Evidence, Interrupted> {
        use Nemesis::*;
        let n = self.topology.nodes();
        let one = self.chance.below(n as u64) as usize;
        let few: Vec<usize> = (0..self.topology.minority()).map(|i| (one + i) % n).collect();
        let done = || Ok(Ok(nemesis.does().to_owned()));
        match nemesis {
            Calm => rest(Duration::from_millis(300)).map(|()| Ok("calm".to_owned())),
            StopNode => self.stop_nodes(&[one]),
            StopMinority => self.stop_nodes(&few),
            StopClientShort => self.stop_client(200, 700),
            StopClientLong => self.stop_client(1_300, 2_200),
            KillKeep => self.kill(one, |_| ()),
            KillStale => self.kill_stale(one),
            KillEmpty | RestartEmpty => self.kill(one, clear),
            PartitionFull => self.cut(&[one], Link::hold_all),
            PartitionOneway => {
                let hold = if self.chance.below(2) == 0 { Link::hold_requests } else { Link::hold_replies };
                self.cut(&[one], hold)
            }
            PartitionMinority => self.cut(&few, Link::hold_all),
            PartitionSplit => {
                let part = self.chance.clone();
                let every: Vec<usize> = (0..n).collect();
                self.cut(&every, |link| link.split(part.clone().below(u64::from(link.port())) as usize))
            }
            LoseReply => self.lose(one),
            Delay => self.delay(one),
            ClockJump => self.jump(one),
            ClockRate => self.rate(one),
            ScriptFlush => self.flush(),
            Members if self.deployment.named.lock().unwrap().contains(&n) => {
                Incident::MembersChange.undo(&self.deployment);
                done()
            }
            Members => {
                Incident::MembersChange.happen(&self.deployment);
                done()
            }
            RollingRestart => {
                Incident::RollingRestart.happen(&self.deployment);
                done()
            }
            Failover | FailoverLagging | MasterReturns => match &mut *self.deployment.servers() {
                Servers::Postgres(servers) => failover::promotion(servers, nemesis, &mut self.chance),
                servers if nemesis == Failover => failover::planned(servers, one),
                servers if nemesis == FailoverLagging => failover::lagging(servers, &mut self.chance),
                servers => failover::returning(servers, &mut self.chance),
            },
            SlotMigration => failover::migration(&self.deployment.servers(), &mut self.chance),
            Slow => self.slow(),
            Full => self.fill(one),
            PoolMode => self.switch_pool_mode(),
            Upkeep(routine) => {
                routine.happen(&self.deployment, &LOCKS);
                done()
            }
            Restore => {
                let dump = Dump::of(&self.deployment);
                rest(self.chance.millis(500, 2_000))?;
                Ok(self.destroy(|deployment| dump.restore(deployment)).map(|()| "restored".to_owned()))
            }
            Delete => {
                self.destroy(|deployment| delete_leases(deployment, &LOCKS));
                done()
            }
        }
    }

    /// Ends the faults that outlast their strike.
    pub(crate) fn heal(&mut self) {
        self.deployment.network.iter().for_each(Link::heal);
        self.deployment.clocks.iter_mut().for_each(|clock| clock.set(0, 1.0));
    }

    fn destroy<T>(&mut self, routine: impl FnOnce(&Deployment) -> T) -> T {
        let (begun, result) = (now(), routine(&self.deployment));
        self.destructions.push(begun..now());
        result
    }

    fn stop_nodes(&mut self, which: &[usize]) -> Result<Evidence, Interrupted> {
        let length = self.topology.pace() * self.chance.millis(100, 2 * TTL.as_millis() as u64);
        stop(&self.deployment.servers(), which, length)?;
        Ok(Ok(format!("nodes {which:?} were stopped for {length:?}")))
    }

    /// It lasts for longer than a ttl, so that only late renewals can keep a hold.
    fn slow(&mut self) -> Result<Evidence, Interrupted> {
        let (operation, length) = (OP_TIMEOUT + self.chance.millis(100, 500), Nemesis::Slow.ttl(self.topology) + TTL);
        let (begun, links) = (Instant::now(), &self.deployment.network);
        let late = || links.iter().map(|link| link.carried().late).sum::<u64>();
        let before = late();
        links.iter().for_each(|link| link.delay(operation / 2 / self.topology.round_trips()));
        while begun.elapsed() < length {
            if self.topology == Topology::Sqlite {
                stop(&self.deployment.servers(), &[], operation)?;
            }
            rest(Duration::from_millis(300))?;
        }
        links.iter().for_each(Link::heal);
        let is_hit = links.is_empty() || late() > before;
        Ok(if is_hit { Ok(format!("operations took {operation:?}")) } else { Err("nothing was late".to_owned()) })
    }

    fn fill(&mut self, one: usize) -> Result<Evidence, Interrupted> {
        let (until, servers) = (Instant::now() + self.chance.millis(500, 2_500), self.deployment.servers());
        let (redis, mut sessions) = (servers.redis().get(one).map(Redis::refuse_clients), Vec::new());
        // Sentinels come before their nodes.
        let link = &self.deployment.network[self.deployment.network.len() - self.topology.nodes() + one];
        let before = link.carried().lost;
        while Instant::now() < until {
            if let Servers::Postgres(servers) = &*servers {
                let port = self.deployment.pooler.as_ref().map_or(servers[one].port(), PgBouncer::port);
                sessions.extend(std::iter::from_fn(|| log_in(port)));
            }
            link.lose(u32::from(self.chance.below(3) == 0));
            rest(Duration::from_millis(100))?;
        }
        link.heal();
        let lost = link.carried().lost - before;
        let evidence = format!("{lost} connections to the full node {one} broke");
        Ok(if lost > 0 && (redis.is_some() || !sessions.is_empty()) { Ok(evidence) } else { Err(evidence) })
    }

    fn switch_pool_mode(&mut self) -> Result<Evidence, Interrupted> {
        let length = self.chance.millis(2_000, 4_000);
        let pooler = self.deployment.pooler.as_ref().expect("the topology has a pooler");
        pooler.reload("pool_mode = transaction");
        rest(length)?;
        pooler.reload("pool_mode = session");
        Ok(Ok(format!("the pooler was in transaction mode for {length:?}")))
    }

    fn stop_client(&mut self, least: u64, most: u64) -> Result<Evidence, Interrupted> {
        let length = self.topology.pace() * self.chance.millis(least, most);
        let which = self.chance.below(self.crowd.processes.len() as u64) as usize;
        self.crowd.processes[which].signal(Signal::STOP);
        let ended = rest(length);
        let state = state(self.crowd.processes[which].id());
        self.crowd.processes[which].signal(Signal::CONT);
        ended?;
        let evidence = format!("process {which} in state {state} for {length:?}");
        Ok(if state == 'T' { Ok(evidence) } else { Err(evidence) })
    }

    fn kill(&mut self, one: usize, between: impl FnOnce(&Path)) -> Result<Evidence, Interrupted> {
        let away = self.chance.millis(50, 500);
        let mut servers = self.deployment.servers();
        let before = servers.pids()[one];
        servers.kill(one);
        rest(away)?;
        servers.redis().get(one).inspect(|server| between(server.dir()));
        servers.restart(one);
        let after = servers.pids()[one];
        let evidence = format!("node {one}: process {before} is now {after}");
        Ok(if before == after { Err(evidence) } else { Ok(evidence) })
    }

    fn kill_stale(&mut self, one: usize) -> Result<Evidence, Interrupted> {
        let folder = self.deployment.servers().redis()[one].dir().to_owned();
        let copy = tempfile::tempdir().expect("a temporary folder can be made");
        copy_files(&folder.join("appendonlydir"), copy.path());
        rest(self.chance.millis(700, 1_500))?;
        self.kill(one, |folder| {
            clear(folder);
            copy_files(copy.path(), &folder.join("appendonlydir"));
        })
    }

    fn cut(&mut self, which: &[usize], how: impl Fn(&Link)) -> Result<Evidence, Interrupted> {
        let length = self.topology.pace() * self.chance.millis(300, 2 * TTL.as_millis() as u64);
        let links = || which.iter().map(|n| link(&self.deployment, *n));
        let held = || links().map(|link| link.carried().held).sum::<u64>();
        let before = held();
        links().for_each(&how);
        rest(length)?;
        links().for_each(|link| link.heal());
        let held = held() - before;
        let evidence = format!("{held} pieces held for {length:?}");
        Ok(if held == 0 { Err(evidence) } else { Ok(evidence) })
    }

    fn lose(&mut self, one: usize) -> Result<Evidence, Interrupted> {
        let link = link(&self.deployment, one);
        let before = link.carried().lost;
        link.lose(1 + self.chance.below(4) as u32);
        rest(self.chance.millis(100, 300))?;
        let lost = link.carried().lost - before;
        Ok(if lost == 0 { Err("no reply came".to_owned()) } else { Ok(format!("{lost} replies lost")) })
    }

    fn delay(&mut self, one: usize) -> Result<Evidence, Interrupted> {
        // Each direction has its part of it.
        let delay = self.chance.millis(25, TTL.as_millis() as u64);
        let link = link(&self.deployment, one);
        let before = link.carried().late;
        link.delay(delay);
        rest(self.topology.pace() * self.chance.millis(500, 2_000))?;
        link.heal();
        let late = link.carried().late - before;
        let evidence = format!("{late} pieces late by {delay:?} each way");
        Ok(if late == 0 { Err(evidence) } else { Ok(evidence) })
    }

    fn jump(&mut self, one: usize) -> Result<Evidence, Interrupted> {
        let ahead = if self.chance.below(2) == 0 { 60_000_000 } else { -60_000_000 };
        self.deployment.clocks[one].set(ahead, 1.0);
        let told = offset(&self.deployment.servers(), one);
        rest(self.chance.millis(300, 2_000))?;
        self.deployment.clocks[one].set(0, 1.0);
        let evidence = format!("node {one} told a time {} s off", told / 1_000_000);
        Ok(if (told - ahead).abs() < 2_000_000 { Ok(evidence) } else { Err(evidence) })
    }

    fn rate(&mut self, one: usize) -> Result<Evidence, Interrupted> {
        let rate = 0.5 + self.chance.below(1_501) as f64 / 1_000.0;
        let rate = if (0.9..1.1).contains(&rate) { 2.0 } else { rate };
        let before = offset(&self.deployment.servers(), one);
        self.deployment.clocks[one].rate(rate);
        rest(self.chance.millis(1_000, 3_000))?;
        let gained = offset(&self.deployment.servers(), one) - before;
        // What it is off by now it goes on being off by.
        self.deployment.clocks[one].rate(1.0);
        let evidence = format!("node {one} at {rate:.2} gained {} ms", gained / 1_000);
        Ok(if gained.abs() > 20_000 { Ok(evidence) } else { Err(evidence) })
    }

    fn flush(&mut self) -> Result<Evidence, Interrupted> {
        let cached = |server: &Redis| info(server, "memory", "number_of_cached_scripts").parse().unwrap_or(0);
        let servers = self.deployment.servers();
        let before: u32 = servers.redis().iter().map(cached).sum();
        servers.redis().iter().for_each(|server| drop(server.command(&["SCRIPT", "FLUSH"])));
        rest(self.chance.millis(50, 400))?;
        Ok(if before == 0 { Err("there was no script".to_owned()) } else { Ok(format!("{before} scripts flushed")) })
    }
}

/// The link to a node. API servers share one.
fn link(deployment: &Deployment, node: usize) -> &Link {
    &deployment.network[node % deployment.network.len()]
}

fn stop(servers: &Servers, which: &[usize], length: Duration) -> Result<(), Interrupted> {
    if let Servers::Sqlite(folder) = servers {
        let connection = sqlite(folder);
        connection.execute_batch("BEGIN IMMEDIATE").expect("the file can be locked");
        return rest(length);
    }
    let pids = servers.pids();
    let send = |n: usize, signal| match servers {
        Servers::Postgres(servers) if signal == Signal::STOP => servers[n].pause(),
        Servers::Postgres(servers) => servers[n].resume(),
        // A group only begins to watch its members closely when one of them is paused in this way.
        Servers::Sentinel(_) | Servers::Cluster(_) if signal == Signal::STOP => servers.redis()[n].pause(),
        _ => kill_process(Pid::from_raw(pids[n] as i32).expect("it is a pid"), signal).expect("it is a child"),
    };
    which.iter().for_each(|n| send(*n, Signal::STOP));
    testkit::eventually("the nodes stop", || which.iter().all(|n| state(pids[*n]) == 'T'));
    let ended = rest(length);
    which.iter().for_each(|n| send(*n, Signal::CONT));
    ended
}

/// An idle session of Postgres, unless the server is full.
fn log_in(port: u16) -> Option<TcpStream> {
    let (mut session, mut kind) = (TcpStream::connect(("127.0.0.1", port)).ok()?, [0]);
    session.write_all(b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0").ok()?;
    session.read_exact(&mut kind).ok()?;
    (kind == *b"R").then_some(session)
}

fn clear(folder: &Path) {
    for name in ["appendonlydir", "dump.rdb"] {
        let path = folder.join(name);
        let _ = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
    }
}

fn copy_files(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a temporary folder can be made");
    // The server goes on writing meanwhile; it reads a file that ends early up to there.
    let copied = Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status();
    assert!(copied.is_ok_and(|status| status.success()), "{} cannot be copied", from.display());
}
