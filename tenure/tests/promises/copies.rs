//! A deployment whose writes have to reach other servers: synchronous standbys, replicas, or the other members of etcd.

use testkit::{Etcd, Postgres, Redis, Standby};

use crate::deployment::incident::Incident;
use crate::deployment::{Deployment, Kind, LONGEST_TTL, Servers};

pub(crate) struct Copies {
    /// One for each server of Postgres.
    standbys: Vec<Standby>,
    /// One for each server of Redis that has no replicas in its deployment.
    replicas: Vec<Redis>,
    deployment: Deployment,
}

impl Copies {
    pub(crate) fn start(kind: Kind) -> Self {
        // For that incident, etcd has three members.
        let deployment = Deployment::start(kind, (kind == Kind::Etcd).then_some(Incident::MinorityDown), LONGEST_TTL);
        let (standbys, replicas) = match &*deployment.servers() {
            Servers::Postgres(servers) => (servers.iter().map(standby).collect(), Vec::new()),
            Servers::Redis(masters) => (Vec::new(), masters.iter().map(replica).collect()),
            _ => (Vec::new(), Vec::new()),
        };
        Self { standbys, replicas, deployment }
    }

    /// The URL of a client that requires the copies.
    pub(crate) fn url(&self) -> String {
        match self.deployment.kind {
            Kind::Postgres | Kind::PostgresQuorum | Kind::Etcd => self.deployment.url(),
            _ => self.deployment.url() + "&replicas=1",
        }
    }

    /// The copies stay connected, but confirm nothing any more.
    pub(crate) fn hang(&mut self) {
        match &*self.deployment.servers() {
            Servers::Postgres(servers) => {
                self.standbys.iter_mut().zip(servers).for_each(|(standby, server)| standby.hang(server))
            }
            Servers::Etcd(members) => members[1..].iter().for_each(Etcd::pause),
            servers => self.replicas_in(servers).iter().for_each(Redis::pause),
        }
    }

    fn replicas_in<'a>(&'a self, servers: &'a Servers) -> &'a [Redis] {
        match servers {
            Servers::Sentinel(group) => &group.nodes[1..],
            Servers::Cluster(cluster) => &cluster.nodes[3..],
            _ => &self.replicas,
        }
    }
}

impl Drop for Copies {
    /// A Redis is asked for its keys when it is dropped.
    fn drop(&mut self) {
        self.replicas_in(&self.deployment.servers()).iter().for_each(Redis::resume);
    }
}

/// With this setting, the server only waits for its standby if the client asks for that.
fn standby(server: &Postgres) -> Standby {
    server.psql("ALTER SYSTEM SET synchronous_commit = local");
    server.add_standby()
}

fn replica(master: &Redis) -> Redis {
    assert_eq!(master.command(&["CONFIG", "SET", "repl-diskless-sync", "no"]), "");
    let replica = Redis::start_with(&["--replicaof", "127.0.0.1", &master.port().to_string()]);
    master.wait_for_replicas(1);
    replica
}
