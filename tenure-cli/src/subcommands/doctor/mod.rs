//! `tenure doctor`: checks a store and its servers. Each finding says what was found, why it matters, and what to do.
//!
//! | file | checks |
//! | --- | --- |
//! | `server.rs`, `durability.rs`, `keys.rs`, `names.rs`, `clocks.rs` | one Redis server |
//! | `file.rs` | a SQLite file |
//! | `postgres.rs`, `etcd.rs`, `kubernetes.rs` | a Postgres database, an etcd cluster, a Kubernetes namespace |
//! | `group.rs`, `sentinel.rs`, `cluster.rs` | several servers as a whole |
//! | `trial.rs` | whether a lock can be taken, on any store |
//!
//! It takes no lock but its own, and changes no setting.

mod clocks;
mod cluster;
mod durability;
#[cfg(feature = "etcd")]
mod etcd;
mod file;
mod finding;
mod group;
mod keys;
mod kubernetes;
mod names;
mod postgres;
mod sentinel;
mod server;
mod trial;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use tenure::Error;
use tenure::internals::{Layout, Node, Server, Session};
use tenure::store::Store;

use self::finding::{Finding, Findings, Level};
use self::server::{Facts, Role};
use crate::shared::exit::{FOUND, Failure, Result, STORE};
use crate::shared::help::help;
use crate::shared::output::Output;
use crate::shared::schema;
use crate::shared::store::{Choice, op_timeout};

struct Doctor<'a> {
    store: &'a Choice,
    options: &'a Options,
    findings: Findings,
    seen: Vec<Seen>,
    /// Whether a server answered, or the store needs none.
    is_up: bool,
}

/// The name of a server in the URL, and the id of its process if it said that.
type Seen = (String, Option<String>);

/// Checks the store, prints the findings, and returns the exit code.
pub(crate) async fn doctor(store: &Choice, options: &Options, out: Output) -> Result<u8> {
    let layout = Layout::of(store.url())?;
    let mut doctor = Doctor { store, options, findings: Findings::default(), seen: Vec::new(), is_up: false };
    doctor.choice();
    doctor.layout(&layout, None, Role::Single).await;
    doctor.findings.print(out)?;
    Ok(match doctor.findings.worst() {
        _ if !doctor.is_up => STORE,
        Level::Warning | Level::Error => FOUND,
        Level::Ok | Level::Note => 0,
    })
}

impl<'a> Doctor<'a> {
    fn choice(&mut self) {
        let findings = self.findings.at("the choice of the store");
        if let Some(path) = self.store.public_password() {
            let (found, fix) = (
                format!("every user can read the password in {path}"),
                format!("chmod o-r {path}    and use a group for the other users who need it"),
            );
            findings.warning("password", found, "With it, anybody can take and break all locks.", &[&fix]);
        }
        let name = self.store.name().to_string();
        if !self.store.is_default() {
            return findings.ok("store", name);
        }
        let why = "Its locks only exclude the processes of this user on this machine.";
        let fix = ["store = \"redis://HOST\"    in /etc/tenure/config.toml, for all users and for cron"];
        findings.note("store", name, why, &fix);
    }

    /// Checks the whole store, or a `node` of a quorum or ring.
    fn layout<'b>(&'b mut self, layout: &'b Layout, node: Option<&'b Node>, role: Role) -> BoxFuture<'b, ()> {
        async move {
            let (url, first) = (node.map_or(self.store.url(), Node::url), self.findings.all.len());
            match layout {
                Layout::Server(server) => {
                    if let Some(session) = self.server(server, role).await {
                        server::permissions(server, &mut self.findings).await;
                        if node.is_none() {
                            group::check_single(&session, server, &mut self.findings).await;
                        }
                    }
                }
                Layout::File(path) => self.file(path, node).await,
                Layout::Quorum { nodes, longest_ttl } => {
                    let servers = self.nodes(nodes, Role::QuorumNode(*longest_ttl)).await;
                    let findings = self.findings.at("the quorum");
                    group::check_quorum(url, nodes, *longest_ttl, &servers, findings).await;
                }
                Layout::Ring(nodes) => {
                    let servers = self.nodes(nodes, Role::Single).await;
                    group::check_ring(url, nodes, &servers, self.findings.at("the ring")).await;
                }
                Layout::Sentinels { sentinels, master, data } => {
                    let findings = self.findings.at(&format!("the Sentinels of {master}"));
                    let address = sentinel::check(sentinels, master, findings).await;
                    server::permissions(data, &mut self.findings).await;
                    if let Some((host, port)) = address {
                        self.server(&data.at(&host, port), Role::FailsOver).await;
                    }
                }
                Layout::Cluster(seeds) => self.cluster(seeds).await,
                Layout::Postgres(location) => {
                    let findings = self.findings.at(location);
                    self.is_up |= postgres::check(url, findings).await;
                }
                #[cfg(feature = "etcd")]
                Layout::Etcd if node.is_none() => self.is_up = etcd::check(url, self.findings.at("etcd")).await,
                #[cfg(feature = "etcd")]
                Layout::Etcd => {
                    let why = "etcd is a quorum itself.";
                    self.findings.at("etcd").error("open", "it cannot be a node", why, &["use etcd:// as the store"]);
                }
                Layout::Kubernetes => self.is_up |= kubernetes::check(url, self.findings.at("Kubernetes")).await,
                Layout::Memory => {
                    self.is_up = true;
                    let why = "Each process has a store of its own, so its locks exclude nobody.";
                    let found = "it is in the memory of one process";
                    self.findings.at("memory:").error("open", found, why, &["use sqlite:PATH or a Redis server"]);
                }
                _ => {
                    let why = "This command has no checks for that kind of store.";
                    self.findings.at("the store").error("open", "it was not checked", why, &["try `tenure ls`"]);
                }
            }
            // After an error the trial would only repeat it. With the wrong option `names`, it would leave the trace that is reported.
            let is_obstacle = |finding: &Finding| finding.level == Level::Error || finding.check == "names";
            if !self.findings.all[first..].iter().any(is_obstacle) {
                self.try_lock(layout, node, first).await;
            }
        }
        .boxed()
    }

    /// Takes a lock in the whole store, or in a `node`. The findings from `first` on are about it.
    async fn try_lock(&mut self, layout: &Layout, node: Option<&Node>, first: usize) {
        let ttl = match layout {
            // The file's own note says that no lock was tried.
            Layout::File(path) if !path.exists() => return,
            Layout::Kubernetes => {
                return kubernetes::try_lock(node.map_or(self.store.url(), Node::url), &mut self.findings).await;
            }
            // Each node of the URL had its trial. A lock of the whole would store this URL's members in a new quorum.
            Layout::Quorum { .. } | Layout::Ring(_) if !group::has_other_members(&self.findings.all[first..]) => return,
            Layout::Quorum { longest_ttl, .. } => trial::LIMIT.min(*longest_ttl),
            Layout::Ring(_) => Duration::from_secs(1),
            _ => trial::LIMIT,
        };
        // Elsewhere the checks of the rights have passed, so a refusal is an error.
        let may_be_denied = match layout {
            Layout::Server(server) | Layout::Sentinels { data: server, .. } => server.has_plain_names(),
            Layout::Cluster(seeds) => seeds[0].has_plain_names(),
            #[cfg(feature = "etcd")]
            Layout::Etcd => true,
            _ => false,
        };
        if let Layout::Cluster(_) = layout {
            self.findings.at("the cluster");
        }
        let store = match layout {
            Layout::Quorum { .. } | Layout::Ring(_) => {
                group::open(node.map_or(self.store.url(), Node::url)).await.map(Some)
            }
            _ => self.open(node).await,
        };
        match store {
            Ok(Some(store)) => _ = trial::check(&*store, ttl, may_be_denied, &mut self.findings).await,
            Ok(None) => self.findings.note("lock", "none was tried, because the file is empty", file::FIRST_RUN, &[]),
            Err(error) => trial::failed(&error, &mut self.findings),
        }
    }

    /// Opens the store as a client does. `None` if it is a file that no client has set up.
    async fn open(&self, node: Option<&Node>) -> Result<Option<Arc<dyn Store>>, Error> {
        match node {
            Some(node) => node.open().await.map(Some),
            None => Ok(self.store.open_existing().await?.map(|client| client.store().clone())),
        }
    }

    /// Checks one server. `None` if it does not answer.
    async fn server(&mut self, server: &Server, role: Role) -> Option<Session> {
        let mut facts = Facts::default();
        self.findings.at(server.name());
        let session = self.ask_server(server, role, &mut facts).await;
        self.seen.push((server.name().to_owned(), facts.info("run_id").map(str::to_owned)));
        self.is_up |= session.is_ok();
        session.map_err(|error| server::unreachable(&error, &mut self.findings)).ok()
    }

    async fn ask_server(&mut self, server: &Server, role: Role, facts: &mut Facts) -> Result<Session, Error> {
        let session = op_timeout::connect(|| server.connect()).await?;
        *facts = Facts::of(&session).await?;
        let findings = &mut self.findings;
        server::check(facts, role, findings);
        durability::check(facts, role, server.replicas(), findings);
        clocks::check(&session, findings).await?;
        server::check_connection(server, &session, findings);
        let has_notes = keys::check(&session, server, self.options.keys, findings).await?;
        if has_notes {
            durability::notes(facts, findings);
        }
        Ok(session)
    }

    async fn file(&mut self, path: &Path, node: Option<&Node>) {
        self.is_up = true;
        file::check(path, self.store.is_default(), self.findings.at(&path.display().to_string()));
        if path.exists() {
            let opened = self.open(node).await;
            if opened.as_ref().err().is_none_or(schema::sqlite::may_explain) {
                // The finding about opening has the error.
                self.findings.tables(Ok(schema::sqlite::differences(path).unwrap_or_default()));
            }
            match opened {
                Ok(_) => self.findings.ok("open", "it contains locks and can be read"),
                Err(error) => self.findings.error("open", Failure::from(error).message, server::CANNOT_OPEN, &[]),
            }
        }
    }

    /// Checks each node of a quorum or ring. Returns the servers among them.
    async fn nodes(&mut self, nodes: &[Node], role: Role) -> Vec<Seen> {
        let first = self.seen.len();
        for node in nodes {
            self.layout(node.layout(), Some(node), role).await;
        }
        self.seen.split_off(first)
    }

    async fn cluster(&mut self, seeds: &[Server]) {
        let masters = cluster::check(seeds, self.findings.at("the cluster")).await;
        server::permissions(&seeds[0], &mut self.findings).await;
        for master in &masters {
            self.server(master, Role::FailsOver).await;
        }
    }
}

/// Check the store: versions, settings, permissions, clocks; and say what to do
#[derive(Debug, clap::Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Options {
    /// Look at about so many keys of each Redis server
    #[arg(long, value_name = "N", default_value = "1000000", hide = true)]
    keys: usize,
}
