//! Connects to the member that answers first, and logs in.

use std::io;
use std::time::Duration;

use etcd_client::{Client, ConnectOptions};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio_rustls::TlsConnector;
use tonic::transport::{Endpoint, Uri};

use super::errors::{explain, needs_connection, needs_login, says};
use super::url::Config;
use crate::base::env::Env;
use crate::base::error::{Error, ErrorKind, Result, invalid};
use crate::store::net::dial::{HEAD_START, tcp};
use crate::store::url::Address;

/// A member that has answered a request for which it needs a majority.
pub(super) struct Member {
    pub(super) client: Client,
    /// As messages name it.
    pub(super) name: String,
    cluster: u64,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Asks all members at once. Those that answer within `compare_for` after the first must be of the same cluster.
pub(super) async fn connect(config: &Config, compare_for: Duration) -> Result<Member> {
    let (env, limit) = (&Env::system(), config.connect_timeout);
    let silent = |who: &str| {
        Error::new(ErrorKind::Unavailable, format!("{who} did not answer within {limit:?} (connect_timeout)"))
    };
    let login = env.timeout(limit, login(config)).await.ok_or_else(|| silent("the password provider"))??;
    let (mut attempts, mut errors) = (FuturesUnordered::new(), Vec::new());
    for address in &config.members {
        let attempt = env.timeout(limit, member(config, address, login.clone()));
        attempts.push(async move { attempt.await.unwrap_or_else(|| Err(silent(&name(address)))) });
    }
    let first = loop {
        match attempts.next().await {
            Some(Ok(member)) => break member,
            Some(Err(error)) => errors.push(error),
            None => {
                let all = errors.iter().map(Error::to_string).collect::<Vec<_>>().join("; ");
                let lasting = errors.into_iter().find(|error| !error.is_transient());
                return Err(lasting.unwrap_or_else(|| Error::new(ErrorKind::Unavailable, all)));
            }
        }
    };
    while let Some(Some(other)) = env.timeout(compare_for, attempts.next()).await {
        if let Some(other) = other.ok().filter(|other| other.cluster != first.cluster) {
            return Err(invalid(format!(
                "{} and {} are of different clusters, which would each grant the same lock. Name the members of one cluster",
                first.name, other.name
            )));
        }
    }
    Ok(first)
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
        .keep_alive_timeout(Duration::from_secs(2))
        .connect_with_connector_lazy(connector);
    let error = loop {
        match greet(etcd_client::Channel::Tonic(channel.clone()), login.clone(), &config.prefix).await {
            Ok((client, cluster)) => return Ok(Member { client, name, cluster }),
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

/// Logs in and reads a key. Returns the id of the cluster as well.
async fn greet(
    channel: etcd_client::Channel,
    login: Option<(String, String)>,
    prefix: &str,
) -> Result<(Client, u64), etcd_client::Error> {
    let options = ConnectOptions::new().with_require_leader(true).with_auto_token_refresh(false);
    let mut client = Client::from_channel(channel, Some(options)).await?;
    match client.update_user(login).await {
        // etcdctl goes on too, so that clients can get their passwords before the server asks for them.
        Err(error) if says(&error, "authentication is not enabled") => {}
        logged_in => logged_in?,
    }
    let reply = client.get(format!("{prefix}/"), None).await?;
    Ok((client, reply.header().map_or(0, |header| header.cluster_id())))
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
    let Some(tls) = &config.tls else { return Ok(Box::new(stream)) };
    match TlsConnector::from(std::sync::Arc::new(tls.config()?)).connect(tls.name(&address.host)?, stream).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => {
            Err(tls.explain(&name(address), &error).unwrap_or_else(|| failed(error, "Use etcd:// if it has no TLS")))
        }
    }
}

fn name(address: &Address) -> String {
    format!("etcd at {address}")
}
