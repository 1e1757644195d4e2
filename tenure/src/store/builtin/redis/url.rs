//! Redis URLs.
//!
//! ```text
//!   redis://[user[:password]@]host[:6379][/database][?option=value&…]
//!   redis+unix:///path/of/socket[?db=1&user=…&password=…&option=value&…]
//!   redis-sentinel://[user[:password]@]sentinel[:26379],sentinel,…/master[/database][?option=value&…]
//!   redis-cluster://[user[:password]@]node[:6379],node,…[?option=value&…]
//!   rediss://…  rediss-sentinel://…  rediss-cluster://…                        the same over TLS
//! ```
//!
//! [`Redis`](super::Redis) documents the options. A URL may contain a password, so error messages never quote the URL.
//! They name the part that is wrong.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use redis::ConnectionAddr;

use super::address_map::AddressMap;
use crate::base::duration::check_range;
use crate::base::error::{Error, ErrorKind, Result, invalid};
use crate::base::system;
pub(super) use crate::store::builtin::parse_url;
use crate::store::shared::Password;
use crate::store::shared::net::no_unix_sockets;
use crate::store::shared::net::tls::{self, Conventions, GIVE_SERVER_NAME, Tls, Verify};
pub(super) use crate::store::shared::url::Address;
use crate::store::shared::url::{Options, Url, decode, wrong_value};

const TLS: &Conventions = &Conventions {
    alpn: None,
    file_options: ["ca", "cert", "key"],
    // redis-py accepts such certificates too.
    accepts_common_name: true,
    adds_public_roots: true,
    if_name_is_wrong: GIVE_SERVER_NAME,
};

/// A parsed and checked URL.
#[derive(Clone)]
pub(crate) struct Config {
    /// The server or servers, as error messages name them.
    pub(super) server: String,
    pub(super) topology: Topology,
    pub(super) address_map: Arc<AddressMap>,
    /// Who announced this address, such as "the Sentinels", for error messages. `None` if it came from the URL.
    pub(super) announced_by: Option<&'static str>,
    pub(super) tls: Option<Tls>,
    /// The user, password and database for the data servers.
    pub(super) login: Login,
    pub(super) prefix: String,
    /// The key of a lock is its name.
    pub(super) has_plain_names: bool,
    pub(super) connect_timeout: Duration,
    pub(super) response_timeout: Duration,
    /// The number of replicas that must acknowledge a grant.
    pub(super) replicas: u32,
    /// Whether `read` and `scan` ask a replica.
    pub(super) read_replica: bool,
    /// Don't request RESP3, which means no notifications.
    pub(super) is_resp2: bool,
    pub(super) accepted_risks: AcceptedRisks,
}

/// The kinds of unfit server that the user has chosen to use anyway.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AcceptedRisks {
    pub(crate) eviction: bool,
    pub(crate) active_active: bool,
}

/// Where the locks are stored.
#[derive(Clone)]
pub(super) enum Topology {
    Server(ConnectionAddr),
    /// The Sentinels know where the master is.
    Sentinel {
        sentinels: Vec<Address>,
        login: Box<Login>,
        master: String,
    },
    /// The rest of the cluster is discovered from these nodes.
    Cluster {
        seeds: Vec<Address>,
    },
}

#[derive(Clone, Default)]
pub(super) struct Login {
    pub(super) user: Option<String>,
    /// `user` is the word in `redis://word@host`. Unless a password comes from elsewhere, that word is the default
    /// user's password, as it is for redis-cli, and must never be shown or sent as a user name.
    pub(super) is_user_ambiguous: bool,
    pub(super) password: Option<Password>,
    pub(super) database: i64,
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config").field("server", &self.server).field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

pub(super) const DEFAULT_PREFIX: &str = "tenure";
pub(super) const EVICTION_VARIABLE: &str = "TENURE_EVICTION";
pub(super) const ACTIVE_ACTIVE_VARIABLE: &str = "TENURE_ACTIVE_ACTIVE";
const PORT: u16 = 6379;
const SENTINEL_PORT: u16 = 26_379;
/// The allowed range for timeout options.
const TIMEOUT_RANGE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_secs(3600));
/// Other clients' options for pooling, retries and replies. None affects where a lock lives or who is trusted.
const IGNORED: [&str; 17] = [
    "client_name",
    "decode_responses",
    "dial_timeout",
    "encoding",
    "encoding_errors",
    "family",
    "health_check_interval",
    "max_connections",
    "max_retries",
    "min_idle_conns",
    "pool_size",
    "read_timeout",
    "retry_on_error",
    "retry_on_timeout",
    "socket_keepalive",
    "timeout",
    "write_timeout",
];
const YES_NO: [(&str, bool); 6] =
    [("true", true), ("false", false), ("yes", true), ("no", false), ("1", true), ("0", false)];
const MAX_REPLICAS: u32 = 32;

impl Config {
    /// The default options. `server` is the server's name in messages.
    pub(super) fn new(server: &str) -> Self {
        Self {
            server: server.to_owned(),
            // A placeholder, replaced in any configuration that is used to connect.
            topology: Topology::Server(ConnectionAddr::Tcp(String::new(), 0)),
            address_map: Arc::default(),
            announced_by: None,
            tls: None,
            login: Login::default(),
            prefix: DEFAULT_PREFIX.into(),
            has_plain_names: false,
            connect_timeout: Duration::from_secs(2),
            response_timeout: Duration::from_millis(1_500),
            replicas: 0,
            read_replica: false,
            is_resp2: false,
            accepted_risks: AcceptedRisks::default(),
        }
    }

    /// Takes the server and credentials from a `redis` crate client. Returns [`ErrorKind::Unsupported`] if it has
    /// custom TLS settings, or uses TLS and we can't.
    pub(super) fn of(client: &redis::Client) -> Result<Self> {
        let info = client.get_connection_info();
        let tls = match info.addr() {
            ConnectionAddr::Tcp(..) | ConnectionAddr::Unix(_) => None,
            ConnectionAddr::TcpTls { insecure, tls_params: None, .. } => {
                tls::require("the Redis client for notifications")?;
                Some(Tls { verify: if *insecure { Verify::Nothing } else { Verify::Full }, ..Tls::new(TLS) })
            }
            _ => {
                let message = "the client has its own TLS settings, which notifications cannot use. Leave them out, or \
                               open the store from its URL with ca=path";
                return Err(Error::new(ErrorKind::Unsupported, message));
            }
        };

        let topology = Topology::Server(info.addr().clone());
        let settings = info.redis_settings();
        let login = Login {
            user: settings.username().map(str::to_owned),
            is_user_ambiguous: settings.password().is_none(),
            password: settings.password().map(Password::new),
            database: settings.db(),
        };
        Ok(Self { topology, tls, login, ..Self::new(&info.addr().to_string()) })
    }

    /// Returns [`ErrorKind::Invalid`] for a malformed URL, and [`ErrorKind::Unsupported`] if it requires TLS and this
    /// build has none.
    pub(super) fn parse(text: &str) -> Result<Self> {
        let mut url = parse_url(text)?;
        let Location { topology, server, database } = location(&mut url)?;
        let mut config = Self { topology, ..Self::new(&server) };
        config.take_options(&mut url.options)?;
        config.address_map = Arc::new(address_map(&config.topology, &mut url.options)?);
        config.login = login(&mut url, database)?;
        config.tls = tls(&mut url)?;
        if matches!(config.topology, Topology::Cluster { .. }) && config.login.database != 0 {
            return Err(invalid("a cluster has only one database: remove its number from the URL"));
        }

        for name in IGNORED {
            // `take_all` also adds the name to the valid options listed in the "unknown option" error. Skip names that
            // aren't in the URL to keep that list short.
            if text.contains(name) {
                url.options.take_all(name);
            }
        }
        url.options.refuse_unknown()?;
        Ok(config)
    }

    /// Takes every option except those for credentials and TLS.
    fn take_options(&mut self, options: &mut Options<'_>) -> Result<()> {
        if let Some(prefix) = options.take("prefix")? {
            self.prefix = check_prefix(prefix)?;
        }
        if let Some(is_plain) = options.take_choice("names", &[("prefixed", false), ("plain", true)])? {
            self.has_plain_names = is_plain;
        }

        if let Some(limit) = timeout(options, "connect_timeout", "socket_connect_timeout")? {
            self.connect_timeout = limit;
        }
        if let Some(limit) = timeout(options, "response_timeout", "socket_timeout")? {
            self.response_timeout = limit;
        }

        let parse_count = |text: &str| text.parse().ok().filter(|count| *count <= MAX_REPLICAS);
        if let Some(count) = options.take_parsed("replicas", &format!("0 to {MAX_REPLICAS}"), parse_count)? {
            self.replicas = count;
        }
        // A single-server URL names no replica, so leave `read` for `parse` to reject as unknown.
        let knows_replicas = !matches!(self.topology, Topology::Server(_));
        if knows_replicas
            && let Some(is_replica) = options.take_choice("read", &[("master", false), ("replica", true)])?
        {
            self.read_replica = is_replica;
        }

        self.accepted_risks = AcceptedRisks {
            eviction: take_risk(options, "eviction", EVICTION_VARIABLE)?,
            active_active: take_risk(options, "active_active", ACTIVE_ACTIVE_VARIABLE)?,
        };

        let is_resp2_by_value = [("2", true), ("3", false), ("resp2", true), ("resp3", false)];
        if let Some(is_resp2) = options.take_choice("protocol", &is_resp2_by_value)? {
            self.is_resp2 = is_resp2;
        }
        Ok(())
    }

    /// The same configuration for a single server.
    pub(super) fn at(&self, address: &Address) -> Self {
        let topology = Topology::Server(ConnectionAddr::Tcp(address.host.clone(), address.port));
        let announced_by = match &self.topology {
            Topology::Sentinel { sentinels, .. } if !sentinels.contains(address) => Some("the Sentinels"),
            Topology::Cluster { seeds } if !seeds.contains(address) => Some("the cluster"),
            _ => None,
        };
        Self { server: address.to_string(), topology, announced_by, ..self.clone() }
    }

    /// Where this single server is reached, if `address_map` has an entry for it.
    pub(super) fn mapped_address(&self) -> Option<Address> {
        self.address_map.get(&self.announced_address()?)
    }

    /// Whether this single server is reached at one of the usual addresses of this machine.
    pub(super) fn is_local(&self) -> bool {
        let is_local = |host: &str| host.eq_ignore_ascii_case("localhost") || matches!(host, "127.0.0.1" | "::1");
        match (self.mapped_address(), &self.topology) {
            (Some(mapped), _) => is_local(&mapped.host),
            (None, Topology::Server(ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. })) => {
                is_local(host)
            }
            (None, topology) => matches!(topology, Topology::Server(ConnectionAddr::Unix(_))),
        }
    }

    /// A single server's host and port, before mapping.
    pub(super) fn announced_address(&self) -> Option<Address> {
        let Topology::Server(ConnectionAddr::Tcp(host, port)) = &self.topology else { return None };
        Some(Address { host: host.clone(), port: *port })
    }

    /// Returns [`ErrorKind::Unsupported`] if the URL names several servers.
    pub(super) fn address(&self) -> Result<&ConnectionAddr> {
        let Topology::Server(address) = &self.topology else {
            let message = format!("{} is not a single server. Use tenure::open", self.server);
            return Err(Error::new(ErrorKind::Unsupported, message));
        };
        Ok(address)
    }
}

/// Whether the option `name`, or else the environment variable, accepts a risk.
fn take_risk(options: &mut Options<'_>, name: &'static str, variable: &str) -> Result<bool> {
    match options.take_choice(name, &[("refuse", false), ("allow", true)])? {
        Some(allows) => Ok(allows),
        None => environment_allows(variable),
    }
}

/// Reads the default for an option that accepts a risk. It's useful if the URL is shared with clients that reject that
/// option.
pub(super) fn environment_allows(variable: &str) -> Result<bool> {
    match std::env::var_os(variable).unwrap_or_default().to_str() {
        Some("allow") => Ok(true),
        Some("refuse" | "") => Ok(false),
        _ => Err(invalid(format!("invalid value in {variable}: expected allow or refuse"))),
    }
}

/// A URL's hosts and path, parsed.
struct Location {
    topology: Topology,
    /// The name of the servers in messages.
    server: String,
    /// The database from the path, not yet validated.
    database: Option<String>,
}

/// For Sentinels, this also takes their credential options.
fn location(url: &mut Url<'_>) -> Result<Location> {
    let path: Vec<&str> = url.path.split('/').filter(|part| !part.is_empty()).collect();
    // A family is named after its main scheme, so "redis" also covers `rediss`, `valkey` and `valkeys`.
    match url.scheme.family.name() {
        "redis" => {
            let [address] = &addresses(url, PORT)?[..] else {
                return Err(invalid(
                    "a redis URL takes one host. For several, use redis-sentinel://, redis-cluster:// or redlock://",
                ));
            };
            let topology = Topology::Server(ConnectionAddr::Tcp(address.host.clone(), address.port));
            Ok(Location { topology, server: address.to_string(), database: database_in(&path) })
        }
        "redis+unix" => location_of_socket(url),
        "redis-sentinel" => location_behind_sentinels(url, &path),
        "redis-cluster" => {
            let seeds = addresses(url, PORT)?;
            let server = format!("the cluster of {}", join(&seeds));
            Ok(Location { topology: Topology::Cluster { seeds }, server, database: database_in(&path) })
        }
        _ => Err(invalid(format!(
            "a {} URL does not refer to a Redis server. Use redis://host, or tenure::open",
            url.scheme.name
        ))),
    }
}

fn location_of_socket(url: &Url<'_>) -> Result<Location> {
    if !system::HAS_UNIX_SOCKETS {
        return Err(no_unix_sockets("redis://host:port"));
    }

    let path = decode(url.path, "path")?;
    // In `redis+unix://run/redis.sock`, with only two slashes, `run` would be a host.
    let is_local = matches!(url.hosts, None | Some("" | "localhost"));
    let is_absolute_file = path.starts_with('/') && path != "/";
    if !is_local || !is_absolute_file {
        return Err(invalid("the URL of a socket needs three slashes: redis+unix:///run/redis.sock"));
    }

    let topology = Topology::Server(ConnectionAddr::Unix(PathBuf::from(&path)));
    Ok(Location { topology, server: path, database: None })
}

/// `path` holds the master's name, optionally followed by the database.
fn location_behind_sentinels(url: &mut Url<'_>, path: &[&str]) -> Result<Location> {
    let sentinels = addresses(url, SENTINEL_PORT)?;
    let (master, database) = match *path {
        [master] => (master, None),
        [master, database] => (master, Some(database.to_owned())),
        _ => {
            let form = "redis-sentinel://user:password@host:26379,host,host/master";
            return Err(invalid(format!("the Redis URL needs the master's name after the Sentinels: {form}")));
        }
    };

    let master = decode(master, "master's name")?;
    let login = Box::new(sentinel_login(&mut url.options)?);
    let server = format!("{master} (Sentinels {})", join(&sentinels));
    Ok(Location { topology: Topology::Sentinel { sentinels, login, master }, server, database })
}

fn sentinel_login(options: &mut Options<'_>) -> Result<Login> {
    let text = options.take("sentinel_password")?;
    let file = options.take("sentinel_password_file")?;
    let password = match (text, file) {
        (Some(_), Some(_)) => {
            return Err(invalid("the Redis URL has both sentinel_password and sentinel_password_file: remove one"));
        }
        (Some(text), None) => Some(Password::new(text)),
        (None, Some(file)) => Some(Password::file(file)),
        (None, None) => None,
    };
    Ok(Login { user: options.take("sentinel_user")?, is_user_ambiguous: false, password, database: 0 })
}

fn address_map(topology: &Topology, options: &mut Options<'_>) -> Result<AddressMap> {
    let in_url = match topology {
        Topology::Sentinel { sentinels, .. } => sentinels,
        Topology::Cluster { seeds } => seeds,
        Topology::Server(_) if options.not_taken.iter().any(|option| option.name == "address_map") => {
            return Err(invalid(
                "address_map is for redis-sentinel:// and redis-cluster://, because a single server announces no \
                 addresses. Remove it, and use the address at which this machine reaches the server",
            ));
        }
        Topology::Server(_) => return Ok(AddressMap::default()),
    };

    let map = AddressMap::parse(&options.take_all("address_map"))?;
    map.check_apart(in_url)?;
    Ok(map)
}

/// The whole path counts as the database, so that [`login`] refuses a path with several parts.
fn database_in(path: &[&str]) -> Option<String> {
    if path.is_empty() { None } else { Some(path.join("/")) }
}

/// The URL's addresses, which must be distinct.
fn addresses(url: &Url<'_>, default_port: u16) -> Result<Vec<Address>> {
    let addresses = url.addresses(default_port)?;
    for (index, address) in addresses.iter().enumerate() {
        if addresses[..index].contains(address) {
            return Err(invalid(format!("host {} of the Redis URL is listed twice: remove it", index + 1)));
        }
    }
    Ok(addresses)
}

/// A value that the URL can specify in several ways. Other clients differ on which one wins, so they must all agree.
fn agreed_value<T: PartialEq>(what: &str, values: impl IntoIterator<Item = Option<T>>) -> Result<Option<T>> {
    let mut given = values.into_iter().flatten();
    let Some(first) = given.next() else { return Ok(None) };
    if given.any(|other| other != first) {
        return Err(invalid(format!("the Redis URL specifies {what} twice, with different values: remove one")));
    }
    Ok(Some(first))
}

/// The data servers' credentials. Each part may be in its usual position in the URL, or given as an option.
fn login(url: &mut Url<'_>, database_in_path: Option<String>) -> Result<Login> {
    let user = url.user()?;
    let password = url.password()?;
    let is_user_ambiguous = user.is_some() && password.is_none();
    let options = &mut url.options;

    let database_in_option = options.take("db")?;
    let database_text = agreed_value("the database", [database_in_path, database_in_option])?;
    let database: u16 = match database_text {
        Some(number) => number.parse().map_err(|_| invalid("invalid database number: expected 0 to 65535"))?,
        None => 0,
    };

    let user = agreed_value("the user", [user, options.take("user")?, options.take("username")?])?;
    let password = agreed_value("the password", [password, options.take("password")?, options.take("pass")?])?;
    // An empty option must not turn what may be a password into a user name.
    let password = password.filter(|password| !(is_user_ambiguous && password.is_empty()));
    // `Password::of_url` also takes the option `password_file`.
    Ok(Login { user, is_user_ambiguous, password: Password::of_url(password, options)?, database: i64::from(database) })
}

/// Takes the TLS options, including those of redis-py, redis-rs and go-redis. `None` if the URL doesn't use TLS.
fn tls(url: &mut Url<'_>) -> Result<Option<Tls>> {
    // `None` rather than `Some(false)`, so that `redis://host?ssl=true` isn't a conflict.
    let by_scheme = if url.scheme.is_tls { Some(true) } else { None };
    let by_option = url.options.take_choice("ssl", &YES_NO)?;
    let uses_tls = agreed_value("the use of TLS", [by_scheme, by_option])?.unwrap_or(false);
    if !uses_tls {
        if url.is_insecure {
            return Err(invalid("#insecure is for TLS: use rediss://, or remove it"));
        }
        return Ok(None);
    }

    tls::require("the Redis URL")?;
    let mut tls = Tls::of_url(TLS, &mut url.options)?;
    tls.ca = agreed_file(tls.ca, "ssl_ca_certs", &mut url.options)?;
    tls.cert = agreed_file(tls.cert, "ssl_certfile", &mut url.options)?;
    tls.key = agreed_file(tls.key, "ssl_keyfile", &mut url.options)?;

    let skips_all_checks = skips_check_of_certificates(url)?;
    let skips_host_name = url.options.take_choice("ssl_check_hostname", &YES_NO)? == Some(false);
    tls.verify = if skips_all_checks {
        Verify::Nothing
    } else if skips_host_name && tls.ca.is_some() {
        // This verifies the issuer but not the hostname. That's only safe with the user's own CA, because anyone can
        // get a certificate for some name from a public one.
        Verify::Authority
    } else {
        Verify::Full
    };
    Ok(Some(tls))
}

/// The path of a PEM file, given by either our option or `other_name`.
fn agreed_file(ours: Option<PathBuf>, other_name: &'static str, options: &mut Options<'_>) -> Result<Option<PathBuf>> {
    let other = options.take_parsed(other_name, "the path of a PEM file", |path| std::path::absolute(path).ok())?;
    agreed_value(other_name, [ours, other])
}

/// Whether the URL disables certificate verification, in any of three ways.
fn skips_check_of_certificates(url: &mut Url<'_>) -> Result<bool> {
    // Without `#insecure`, an option may still disable verification.
    let by_fragment = if url.is_insecure { Some(true) } else { None };
    let by_cert_reqs = url.options.take_parsed("ssl_cert_reqs", "required, optional or none", is_cert_reqs_none)?;
    let by_skip_verify = url.options.take_choice("skip_verify", &YES_NO)?;
    let skips = agreed_value("certificate verification", [by_fragment, by_cert_reqs, by_skip_verify])?;
    Ok(skips.unwrap_or(false))
}

/// Whether redis-py's `ssl_cert_reqs` is `none` or `CERT_NONE`, which disables verification. `None` if it's invalid.
fn is_cert_reqs_none(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().trim_start_matches("cert_") {
        "none" => Some(true),
        // For a client, `optional` is the same as `required`.
        "optional" | "required" => Some(false),
        _ => None,
    }
}

/// Takes a timeout option under our name or redis-py's, which also accepts a plain number of seconds. Ours wins.
fn timeout(options: &mut Options<'_>, our_name: &'static str, their_name: &'static str) -> Result<Option<Duration>> {
    let ours = options.take_duration(our_name, TIMEOUT_RANGE)?;
    let parse_time = |text: &str| match text.parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => crate::base::duration::parse(text).ok(),
    };
    let theirs = options.take_parsed(their_name, "a number of seconds, or a time such as 500ms", parse_time)?;
    if let Some(time) = theirs {
        check_range(their_name, time, TIMEOUT_RANGE)?;
    }
    Ok(ours.or(theirs))
}

fn join(addresses: &[Address]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

pub(super) fn check_prefix(text: String) -> Result<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:/".contains(&byte);
    let is_valid = (1..=64).contains(&text.len()) && text.bytes().all(is_allowed);
    if is_valid { Ok(text) } else { Err(wrong_value("prefix", &text, "1 to 64 of A-Z a-z 0-9 - _ . : /")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(url: &str) -> String {
        let error = Config::parse(url).expect_err(url);
        assert_eq!(error.kind(), ErrorKind::Invalid);
        format!("{error} {error:?}")
    }

    fn password(login: &Login) -> Option<String> {
        futures_util::FutureExt::now_or_never(login.password.as_ref()?.get())?.ok()
    }

    fn one(config: &Config) -> &ConnectionAddr {
        match &config.topology {
            Topology::Server(addr) => addr,
            Topology::Sentinel { .. } | Topology::Cluster { .. } => panic!("{config:?} has several servers"),
        }
    }

    fn address(host: &str, port: u16) -> Address {
        Address { host: host.into(), port }
    }

    #[test]
    fn every_part_of_a_url_arrives() {
        let config =
            Config::parse("redis://al%40ice:p%2Fw%25@example.org:7000/3?prefix=my:app&response_timeout=250ms").unwrap();
        let login = &config.login;
        assert_eq!(
            (login.user.as_deref(), password(login).as_deref(), login.database),
            (Some("al@ice"), Some("p/w%"), 3)
        );
        assert_eq!(*one(&config), ConnectionAddr::Tcp("example.org".into(), 7000));
        assert_eq!((&*config.prefix, &*config.server), ("my:app", "example.org:7000"));
        assert_eq!(config.response_timeout, Duration::from_millis(250));

        let config = Config::parse("redis://[::1]").unwrap();
        assert_eq!(*one(&config), ConnectionAddr::Tcp("::1".into(), 6379));
        assert_eq!(config.server, "[::1]:6379");
        assert_eq!((password(&config.login).as_deref(), &*config.prefix), (None, "tenure"));

        let config = Config::parse("redis+unix:///run/my%20redis?db=2&user=bob&password=a%26+b").unwrap();
        let login = &config.login;
        assert_eq!((login.user.as_deref(), password(login).as_deref(), login.database), (Some("bob"), Some("a&+b"), 2));
        assert_eq!(*one(&config), ConnectionAddr::Unix("/run/my redis".into()));

        let config = Config::parse("rediss://:pw@example.org?ca=/etc/ca.pem").unwrap();
        assert_eq!(config.tls.unwrap().ca, Some("/etc/ca.pem".into()));
    }

    #[test]
    fn what_cannot_be_meant_is_refused_by_name() {
        let error = message("redis://localhost?retries=3");
        assert!(error.contains("\"retries\"") && error.contains("prefix, names, connect_timeout"), "{error}");
        assert!(message("redis://localhost?ca=/x").contains("\"ca\""), "without TLS it would be ignored");
        assert!(message("redis://localhost/2?db=1").contains("database twice"));
        assert!(message("redis://localhost?prefix=a&prefix=b").contains("twice"));
        assert!(message("redis://localhost?prefix=a*b").contains("a*b"));
        assert!(message("redis://localhost?prefix=").contains("1 to 64"));
        assert!(message("redis://localhost?response_timeout=soon").contains("\"soon\""));
        assert!(message("redis://localhost?socket_timeout=2h").contains("between 1ms and 1h"));
        assert!(message("redis://localhost?connect_timeout=0s").contains("between 1ms and 1h"));
        assert!(message("redis://localhost/one").contains("database"));
        assert!(message("redis://localhost/65536").contains("database"));
        assert!(message("http://localhost").contains("redis://host, redlock://host"));
        assert!(message("redis:///0").contains("host"));
        assert!(message("redis+unix://host/path").contains("three slashes"));
    }

    #[test]
    fn a_password_is_never_repeated() {
        let hidden =
            ["redis://u:hunter2@h:x", "redis://u:1/hunter2@h", "redis://:#hunter2@h", "redis://u:1?hunter2=3@h"];
        for url in hidden {
            assert!(!message(url).contains("hunter2"), "{url}");
        }
        for url in [
            "redis://u:hunter2@h/one",
            "redis://u:hunter2@h?a=b",
            "redis+unix:///p?password=hunter2&a=b",
            "redis+unix:///p?password=1&hunter2",
            "redis+unix:///p?password=1&hunter2&hunter2",
        ] {
            assert!(!message(url).contains("hunter2"), "{url}");
        }
        let config = Config::parse("redis://u:hunter2@h").unwrap();
        assert!(!format!("{config:?} {:?}", config.login.password).contains("hunter2"));
    }

    #[test]
    fn every_host_of_several_arrives() {
        let url = "redis-sentinel://al%40ice:p%2Fw@a,b:7000,[::1],[::2]:7001/my%20master/3?sentinel_user=s&sentinel_password=x%26";
        let config = Config::parse(url).unwrap();
        let Topology::Sentinel { sentinels, login, master } = &config.topology else { panic!("{config:?}") };
        assert_eq!(*sentinels, [address("a", 26379), address("b", 7000), address("::1", 26379), address("::2", 7001)]);
        assert_eq!(
            (&**master, login.user.as_deref(), password(login).as_deref(), login.database),
            ("my master", Some("s"), Some("x&"), 0)
        );
        let data = &config.login;
        assert_eq!((data.user.as_deref(), password(data).as_deref(), data.database), (Some("al@ice"), Some("p/w"), 3));
        assert!(config.server.contains("my master") && config.server.contains("[::2]:7001"), "{}", config.server);
        assert!(config.tls.is_none() && !config.read_replica && config.replicas == 0);

        let config = Config::parse("rediss-cluster://:pw@a,b:7000?read=replica&ca=/etc/ca.pem").unwrap();
        let Topology::Cluster { seeds } = &config.topology else { panic!("{config:?}") };
        assert_eq!(*seeds, [address("a", 6379), address("b", 7000)]);
        assert!(config.read_replica && config.at(&seeds[0]).tls.unwrap().ca.is_some());

        assert_eq!(Config::parse("redis://localhost?replicas=2").unwrap().replicas, 2);
        assert!(!Config::parse("redis-sentinel://a/m?read=master").unwrap().read_replica);
    }

    #[test]
    fn what_cannot_be_meant_of_several_hosts_is_refused_by_name() {
        assert!(message("redis-sentinel://a,b").contains("master's name"));
        assert!(message("redis-sentinel://a,b/m/0/more").contains("master's name"));
        assert!(message("redis-sentinel://a,b/m/one").contains("database"));
        assert!(message("redis-sentinel://a,,b/m").contains("host 2"));
        assert!(message("redis-sentinel://a,b:/m").contains("host 2"));
        assert!(message("redis-sentinel://a,b:70000/m").contains("host 2"));
        assert!(message("redis-sentinel://[::1,b/m").contains("host 1"));
        assert!(
            message("redis-sentinel://a,b,a:26379/m").contains("twice"),
            "three of which two are one are no majority"
        );
        assert!(message("redis-sentinel:a/m").contains("'://'"));
        assert!(message("redis-sentinel://a/m?ca=/x").contains("\"ca\""));
        assert!(message("redis-sentinel://a/m?read=slave").contains("\"slave\""));
        assert!(message("redis-sentinel://a/m?replicas=33").contains("0 to 32"));
        assert!(message("redis-sentinel://a/m?replicas=-1").contains("0 to 32"));
        assert!(message("redis-cluster://a,b/1").contains("one database"));
        assert!(message("redis-cluster://a,b?sentinel_user=x").contains("\"sentinel_user\""));
        assert!(message("redis://a?read=replica").contains("\"read\""), "one server has no replica to name");
        for url in [
            "redis-sentinel://u:hunter2@a,b:x/m",
            "redis-sentinel://u:1/hunter2@a,b/m",
            "redis-cluster://u:#hunter2@a,b",
        ] {
            assert!(!message(url).contains("hunter2"), "{url}");
        }
        assert!(!message("redis-sentinel://u:2:hunter2,b/m").contains("hunter2"), "a login whose '@' was forgotten");
        let config = Config::parse("redis-sentinel://u:hunter2@a/m?sentinel_password=hunter3").unwrap();
        assert!(!format!("{config:?}").contains("hunter"));
    }
}
