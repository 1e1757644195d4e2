//! Users who have exactly the rights that the page of their store names.

use std::sync::Arc;

use testkit::{Postgres, Redis};

use crate::deployment::incident::Incident;
use crate::deployment::{Deployment, Kind, LONGEST_TTL, Servers};
use crate::world::World;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum User {
    /// It takes locks and runs jobs.
    App,
    /// It only reads, as the exporter does.
    Reader,
}

impl User {
    /// This is also its password.
    fn name(self) -> &'static str {
        match self {
            Self::App => "app",
            Self::Reader => "reader",
        }
    }

    /// Creates the user. Returns the world that has it, and the URLs with its login and with one that may write.
    pub(crate) fn join(self, world: &World) -> (World, String, String) {
        let Deployment { kind, incident, .. } = *world.deployment;
        let mut deployment = world.deployment.clone();
        // Once etcd has users, it refuses clients without a login, such as those of the other checks.
        if kind == Kind::Etcd {
            deployment = Arc::new(Deployment::start(kind, incident, LONGEST_TTL));
            incident.inspect(|incident| incident.begin(&deployment));
        }
        let dead = usize::from(incident == Some(Incident::MinorityDown));
        let add_to_redis = |nodes: &[Redis]| nodes[dead..].iter().for_each(|node| self.add_to_redis(node, kind));
        match &*deployment.servers() {
            Servers::Postgres(servers) => servers[dead..].iter().for_each(|server| self.add_to_postgres(server)),
            Servers::Redis(nodes) => add_to_redis(nodes),
            Servers::Sentinel(group) => add_to_redis(&group.nodes),
            Servers::Cluster(cluster) => add_to_redis(&cluster.nodes),
            Servers::Etcd(members) => {
                let member = members.last().unwrap();
                // A write that is sent to a leader that has just died only times out.
                member.wait();
                member.add_users();
            }
            // All checks use the documented Role there.
            Servers::Kubernetes(namespace) => {
                let url = if self == Self::App { deployment.url() } else { namespace.add_reader() };
                return (World::new(deployment.clone(), None), url, deployment.url());
            }
            Servers::Memory(_) | Servers::Sqlite(_) => unreachable!("the catalog has an exception for {kind:?}"),
        }
        let url = deployment.url();
        let writer = if kind == Kind::Etcd { Self::App.login(&url) } else { url.clone() };
        (World::new(deployment, None), self.login(&url), writer)
    }

    /// The URL of a quorum of Postgres contains those of its nodes, percent-encoded.
    fn login(self, url: &str) -> String {
        let name = self.name();
        url.replace("://", &format!("://{name}:{name}@")).replace("%3A%2F%2F", &format!("%3A%2F%2F{name}%40"))
    }

    fn add_to_postgres(self, server: &Postgres) {
        let (name, rights) = (self.name(), if self == Self::App { "SELECT, INSERT, UPDATE, DELETE" } else { "SELECT" });
        server.psql(&format!(
            "CREATE ROLE {name} LOGIN; GRANT {rights} ON tenure_lock, tenure_request, tenure_note TO {name}"
        ));
    }

    fn add_to_redis(self, node: &Redis, kind: Kind) {
        let page = include_str!("../../../docs/stores/redis.md");
        let documented = page.lines().find_map(|line| line.strip_prefix("ACL SETUSER locks on >password "));
        let rights = match self {
            Self::App => documented.expect("the page has the rights").replace(" +scan", ""),
            Self::Reader => "~tenure:* +@read +ping +time".to_owned(),
        };
        let further = match kind {
            Kind::Cluster => "+asking +cluster|slots +cluster|info",
            Kind::RedisQuorum | Kind::Ring => "+info +config|get",
            _ => "",
        };
        let command = format!("ACL SETUSER {0} on >{0} {rights} {further}", self.name());
        assert_eq!(node.command(&command.split_whitespace().collect::<Vec<_>>()), "");
    }
}
