//! Chooses a member of the URL, connects to it, and logs in.
//!
//! Separate clusters would each grant the same lock, and an address that does not answer may be such a cluster. So a client only uses
//! a cluster that accounts for more than half of the URL's addresses: by those that it advertises, or by those that answer.
//!
//! A client that connects again has to pass the same test, unless it recognises its cluster. An address or an id alone proves nothing:
//! a member may come back as a separate, empty cluster, and the first member of a cluster then even has the cluster's id.

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::time::Duration;

use etcd_client::{Client, ConnectOptions, LeaseGrantOptions};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio_rustls::TlsConnector;
use tonic::transport::{Endpoint, Uri};

use crate::base::env::Env;
use crate::base::error::{Cause, Error, ErrorKind, Result, invalid};
use crate::base::system;
use crate::store::builtin::etcd::errors::{explain, needs_connection, needs_login, says};
use crate::store::builtin::etcd::url::Config;
use crate::store::shared::net::dial::{HEAD_START, tcp};
use crate::store::shared::net::server::KnownServer;
use crate::store::shared::url::Address;

/// A member that has answered a request for which it needs a majority.
pub(crate) struct Member {
    pub(crate) client: Client,
    /// As messages name it.
    pub(crate) name: String,
    address: Address,
    identity: Identity,
}

/// What a member says about itself. etcd computes the ids from its settings, so separate clusters can have the same.
#[derive(Clone)]
struct Identity {
    cluster: u64,
    member: u64,
    /// The ids of all members. `None` if the member has not listed them.
    members: Option<BTreeSet<u64>>,
    /// How many addresses of the URL the cluster advertises as its own.
    advertised: usize,
}

/// The cluster that a client has chosen.
#[derive(Clone)]
pub(crate) struct Cluster {
    identity: Identity,
    /// The addresses that have answered as its members.
    addresses: HashSet<Address>,
}

pub(crate) struct Chosen {
    pub(crate) member: Member,
    pub(super) cluster: Cluster,
    /// The errors of other addresses.
    #[cfg_attr(not(feature = "internals"), allow(dead_code, reason = "only the doctor reports them"))]
    pub(crate) failures: Vec<Error>,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Asks all members at once. All members must be of one cluster that answer before the client has chosen, or within `wait_for_others` after
/// that. But a client that connects again takes the cluster that it had `before` as soon as it recognises it.
pub(crate) fn connect<'a>(
    config: &'a Config,
    before: Option<&'a Cluster>,
    wait_for_others: Duration,
) -> BoxFuture<'a, Result<Chosen>> {
    Box::pin(async move {
        let (env, limit) = (&Env::system(), config.connect_timeout);
        let login = env.timeout(limit, login(config)).await.ok_or_else(|| silent("the password provider", limit))??;
        let mut attempts = FuturesUnordered::new();
        for address in &config.members {
            let (name, config, address, login) = (name(address), config.clone(), address.clone(), login.clone());
            let attempt = Box::pin(async move { member(&config, &address, login).await });
            attempts.push(async move {
                KnownServer::named(&name).connect(limit, attempt).await.unwrap_or_else(|| Err(silent(&name, limit)))
            });
        }
        // The members that have answered, by cluster.
        let (mut groups, mut failures) = (Vec::<Vec<Member>>::new(), Vec::new());
        let known =
            |groups: &[Vec<Member>]| groups.iter().position(|group| before.is_some_and(|ours| ours.is(config, group)));
        let chosen = loop {
            let chosen = groups.iter().position(|group| may_grant(config, group, before));
            let next = match chosen {
                _ if known(&groups).is_some() => break known(&groups),
                None => attempts.next().await,
                Some(_) if wait_for_others.is_zero() => None,
                Some(_) => env.timeout(wait_for_others, attempts.next()).await.flatten(),
            };
            let Some(next) = next else { break chosen.filter(|_| groups.len() == 1) };
            failures.extend(async { add(config, &mut groups, next?).await }.await.err());
            if let (None, [one, other, ..]) = (before, &groups[..]) {
                return Err(invalid(separate(one, other)));
            }
        };
        let before = before.filter(|_| known(&groups).is_some());
        let Some(mut group) = chosen.map(|chosen| groups.swap_remove(chosen)) else {
            return Err(none_may_grant(config, &groups, failures));
        };
        let mut addresses = before.map(|before| before.addresses.clone()).unwrap_or_default();
        addresses.extend(group.iter().map(|member| member.address.clone()));
        let member = group.swap_remove(0);
        Ok(Chosen { cluster: Cluster { identity: member.identity.clone(), addresses }, member, failures })
    })
}

/// Ends the attempts that only go on to learn how slow a member is.
pub(super) fn end_overdue_attempts(config: &Config) {
    for address in &config.members {
        KnownServer::named(&name(address)).straggler.give_up();
    }
}

impl Cluster {
    /// Whether these members are of this cluster: they have its id, and either most addresses of the URL or its list of members.
    fn is(&self, config: &Config, group: &[Member]) -> bool {
        let (ours, theirs) = (&self.identity, &group[0].identity);
        let has_same_members = ours.members.is_some() && ours.members == theirs.members;
        let is_in_place =
            is_most(config, theirs.advertised) || group.iter().any(|member| self.addresses.contains(&member.address));
        ours.cluster == theirs.cluster && (is_most(config, group.len()) || (has_same_members && is_in_place))
    }
}

fn is_most(config: &Config, addresses: usize) -> bool {
    2 * addresses > config.members.len()
}

/// Whether no other cluster of the URL can pass this test, and so grant the same locks. A cluster that was restored from a snapshot
/// has a new id, and passes when most of its addresses answer.
fn may_grant(config: &Config, group: &[Member], before: Option<&Cluster>) -> bool {
    let identity = &group[0].identity;
    is_most(config, group.len())
        || (is_most(config, identity.advertised)
            && before.is_none_or(|before| before.identity.cluster == identity.cluster))
}

fn separate(one: &[Member], other: &[Member]) -> String {
    format!(
        "{} and {} are of different clusters, which would each grant the same lock. Name the members of one cluster",
        one[0].name, other[0].name
    )
}

fn none_may_grant(config: &Config, groups: &[Vec<Member>], failures: Vec<Error>) -> Error {
    // Only a client that connects again gets here with several clusters. It waits, because somebody may stop the wrong one.
    if let [one, other, ..] = groups {
        return Error::new(ErrorKind::Unavailable, separate(one, other));
    }
    let doubt = |group: &Vec<Member>| {
        format!(
            "{} is not used: its cluster has {} of the {} members that the URL names, and another address may be a separate etcd, \
             which would grant the same locks. Name only the members of one cluster, as `etcdctl member list` shows them",
            group[0].name,
            group.len(),
            config.members.len()
        )
    };
    let all = groups.iter().map(doubt).chain(failures.iter().map(Error::to_string)).collect::<Vec<_>>().join("; ");
    let cause = Cause::of_all(&failures);
    let lasting = failures.into_iter().find(|error| !error.is_transient());
    lasting.unwrap_or_else(|| Error::new(ErrorKind::Unavailable, all).because(cause))
}

/// Adds a member to the group of its cluster.
async fn add(config: &Config, groups: &mut Vec<Vec<Member>>, member: Member) -> Result<()> {
    let limit = KnownServer::named(&member.name).limit(config.connect_timeout);
    for group in groups.iter_mut() {
        let is_same = Env::system().timeout(limit, is_one_cluster(config, &group[0], &member)).await;
        if is_same.ok_or_else(|| silent(&format!("{} or {}", group[0].name, member.name), limit))?? {
            group.push(member);
            return Ok(());
        }
    }
    groups.push(vec![member]);
    Ok(())
}

/// If the ids leave a doubt, one member grants a lease and the other revokes it. That takes no right and changes no key.
async fn is_one_cluster(config: &Config, one: &Member, other: &Member) -> Result<bool> {
    let (ours, theirs) = (&one.identity, &other.identity);
    let both_advertise_all = ours.advertised.min(theirs.advertised) >= config.members.len();
    if ours.cluster != theirs.cluster || (ours.member != theirs.member && both_advertise_all) {
        return Ok(ours.cluster == theirs.cluster);
    }
    let failed = |member: &Member, error| explain(&member.name, &config.prefix, error, ErrorKind::Unavailable);
    // The ids that etcd chooses could be those of a lease in the other cluster.
    let lease = (Env::system().bits() as i64 & i64::MAX) | 1;
    let (ttl, with_id) = (config.connect_timeout.as_secs() as i64 + 10, LeaseGrantOptions::new().with_id(lease));
    match one.client.lease_client().grant(ttl, Some(with_id)).await {
        // If both are full, neither grants a lock. But holders must still be able to renew and release.
        Err(error) if says(&error, "space exceeded") => {
            let theirs = other.client.lease_client().grant(ttl, None).await;
            return Ok(theirs.is_err_and(|error| says(&error, "space exceeded")));
        }
        granted => drop(granted.map_err(|error| failed(one, error))?),
    }
    match other.client.lease_client().revoke(lease).await {
        Err(error) if says(&error, "lease not found") => Ok(false),
        revoked => revoked.map(|_| true).map_err(|error| failed(other, error)),
    }
}

pub(crate) fn silent(who: &str, limit: Duration) -> Error {
    Error::new(ErrorKind::Unavailable, format!("{who} did not answer within {limit:?} (connect_timeout)"))
        .because(Cause::Silent)
}

async fn login(config: &Config) -> Result<Option<(String, String)>> {
    match (&config.user, &config.password) {
        (Some(user), Some(password)) => Ok(Some((user.clone(), password.get().await?))),
        (None, None) => Ok(None),
        _ => Err(invalid(
            "etcd needs both a user and a password: use etcd://user:password@host, or user@host?password_file=FILE",
        )),
    }
}

async fn member(config: &Config, address: &Address, login: Option<(String, String)>) -> Result<Member> {
    let (env, name) = (Env::system(), name(address));
    let deadline = env.now() + config.connect_timeout;
    let scheme = if config.tls.is_some() { "https" } else { "http" };
    let wrong_host = |_| invalid("a host of the etcd URL is invalid: expected host:port,host:port");
    let origin: Uri = format!("{scheme}://{address}").parse().map_err(wrong_host)?;
    // The channel gets this one stream. When it ends, we choose a member and read the password again.
    let mut once = Some(TokioIo::new(stream(config, address).await?));
    let connector = tower::service_fn(move |_: Uri| {
        std::future::ready(once.take().ok_or_else(|| io::Error::other("the connection was closed")))
    });
    // With `https` here, tonic would add TLS of its own if the program has that feature.
    let channel = Endpoint::from_static("http://etcd")
        .origin(origin)
        .http2_keep_alive_interval(Duration::from_secs(6))
        // This ends all requests, so it must outlast a slow member. The system notices a dead machine sooner.
        .keep_alive_timeout(Duration::from_secs(20))
        .connect_with_connector_lazy(connector);
    let error = loop {
        match greet(etcd_client::Channel::Tonic(channel.clone()), login.clone(), config).await {
            Ok((client, identity)) => return Ok(Member { client, name, address: address.clone(), identity }),
            // The server's reason says more than a timeout.
            Err(error) if env.now() + 2 * HEAD_START > deadline => break error,
            // An election takes about a second.
            Err(error) if says(&error, "leader") || needs_login(&error) => env.sleep(HEAD_START).await,
            Err(error) => break error,
        }
    };
    // A server refuses a client's certificate after the handshake, and HTTP/2 loses the reason.
    if let Some(tls) = config.tls.as_ref().filter(|_| needs_connection(&error))
        && let Some(Err(cause)) = env.timeout(4 * HEAD_START, stream(config, address).await?.read_u8()).await
        && let Some(refusal) = tls.explain(&name, &cause)
    {
        return Err(refusal);
    }
    Err(explain(&name, &config.prefix, error, ErrorKind::Unavailable))
}

/// Logs in and reads a key.
async fn greet(
    channel: etcd_client::Channel,
    login: Option<(String, String)>,
    config: &Config,
) -> Result<(Client, Identity), etcd_client::Error> {
    let options = ConnectOptions::new().with_require_leader(true).with_auto_token_refresh(false);
    let mut client = Client::from_channel(channel, Some(options)).await?;
    match client.update_user(login).await {
        // etcdctl goes on too, so that clients can get their passwords before the server asks for them.
        Err(error) if says(&error, "authentication is not enabled") => {}
        logged_in => logged_in?,
    }
    let reply = client.get(format!("{}/", config.prefix), None).await?;
    let (cluster, member) = reply.header().map_or((0, 0), |header| (header.cluster_id(), header.member_id()));
    // Without the list, only the addresses that answer count.
    let list = if config.members.len() > 1 { client.member_list().await.ok() } else { None };
    let urls: Vec<&String> = list.iter().flat_map(|list| list.members()).flat_map(|one| one.client_urls()).collect();
    let is_advertised = |address: &&Address| urls.iter().any(|url| url.ends_with(&format!("://{address}")));
    let members = list.as_ref().map(|list| list.members().iter().map(etcd_client::Member::id).collect());
    Ok((client, Identity { cluster, member, members, advertised: config.members.iter().filter(is_advertised).count() }))
}

async fn stream(config: &Config, address: &Address) -> Result<Box<dyn Stream>> {
    let failed = |error: io::Error, advice: &str| {
        Error::with_source(
            ErrorKind::Unavailable,
            format!("{} cannot be reached: {error}. {advice}", name(address)),
            error,
        )
    };
    let stream = tcp(&Env::system(), &address.host, address.port).await;
    let stream = stream.map_err(|error| failed(error, "Start it, or correct the host and port"))?;
    system::keep_alive(&stream, config.connect_timeout);
    let Some(tls) = &config.tls else { return Ok(Box::new(stream)) };
    match TlsConnector::from(std::sync::Arc::new(tls.config().await?)).connect(tls.name(&address.host)?, stream).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => {
            Err(tls.explain(&name(address), &error).unwrap_or_else(|| failed(error, "Use etcd:// if it has no TLS")))
        }
    }
}

fn name(address: &Address) -> String {
    format!("etcd at {address}")
}
