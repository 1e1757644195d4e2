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
use std::time::Duration;

use redis::ConnectionAddr;

use crate::base::duration::within;
use crate::base::error::{Error, ErrorKind, Result, invalid};
use crate::base::system;
pub(super) use crate::store::builtin::parse_url;
use crate::store::shared::Password;
use crate::store::shared::net::no_unix_sockets;
use crate::store::shared::net::tls::{Conventions, GIVE_SERVER_NAME, Tls, Verify};
pub(super) use crate::store::shared::url::Address;
use crate::store::shared::url::{Options, Url, decode, wrong_value};

const TLS: &Conventions = &Conventions {
    alpn: None,
    file_options: ["ca", "cert", "key"],
    // As redis-py does.
    accepts_common_name: true,
    adds_public_roots: true,
    if_name_is_wrong: GIVE_SERVER_NAME,
};

/// A parsed and checked URL.
#[derive(Clone)]
pub(crate) struct Config {
    /// The server or servers, as error messages name them.
    pub(super) server: String,
    pub(super) place: Place,
    pub(super) tls: Option<Tls>,
    /// User, password and database at the servers that store the locks.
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
    /// The store does not ask for RESP3, and so gets no notifications.
    pub(super) is_resp2: bool,
}

/// Where the locks are stored.
#[derive(Clone)]
pub(super) enum Place {
    Server(ConnectionAddr),
    /// The Sentinels know where the master is.
    Sentinel {
        sentinels: Vec<Address>,
        login: Box<Login>,
        master: String,
    },
    /// These nodes know the other nodes of the cluster.
    Cluster {
        seeds: Vec<Address>,
    },
}

#[derive(Clone, Default)]
pub(super) struct Login {
    /// Without a password, this may be the password of the default user: never show it then.
    pub(super) user: Option<String>,
    pub(super) password: Option<Password>,
    pub(super) database: i64,
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config").field("server", &self.server).field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

pub(super) const PREFIX: &str = "tenure";
const TIMEOUTS: (Duration, Duration) = (Duration::from_millis(1), Duration::from_secs(3600));
/// Options for the pools, retries and replies of other clients. None of them decides where a lock lives, or who is trusted.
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
            place: Place::Server(ConnectionAddr::Tcp(String::new(), 0)),
            tls: None,
            login: Login::default(),
            prefix: PREFIX.into(),
            has_plain_names: false,
            connect_timeout: Duration::from_secs(2),
            response_timeout: Duration::from_millis(1_500),
            replicas: 0,
            read_replica: false,
            is_resp2: false,
        }
    }

    /// The server and the login of a client of the `redis` crate.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`] if the client has TLS settings of its own.
    pub(super) fn of(client: &redis::Client) -> Result<Self> {
        let info = client.get_connection_info();
        let tls = match info.addr() {
            ConnectionAddr::Tcp(..) | ConnectionAddr::Unix(_) => None,
            ConnectionAddr::TcpTls { insecure, tls_params: None, .. } => {
                Some(Tls { verify: if *insecure { Verify::Nothing } else { Verify::Full }, ..Tls::new(TLS) })
            }
            _ => {
                let message = "the client has TLS settings of its own, which notifications cannot use. Leave them out, or \
                               open the store by its URL with ca=path";
                return Err(Error::new(ErrorKind::Unsupported, message));
            }
        };
        let (place, login) = (Place::Server(info.addr().clone()), info.redis_settings());
        let (user, password) = (login.username().map(str::to_owned), login.password().map(Password::new));
        let login = Login { user, password, database: login.db() };
        Ok(Self { place, tls, login, ..Self::new(&info.addr().to_string()) })
    }

    /// Parses a URL.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`], with the part that is wrong and what is expected.
    pub(super) fn parse(text: &str) -> Result<Self> {
        let mut url = parse_url(text)?;
        let (place, server, database) = place(&mut url)?;
        let mut config = Self { place, ..Self::new(&server) };
        let options = &mut url.options;
        config.prefix = options.take("prefix")?.map_or(Ok(config.prefix), prefix)?;
        config.has_plain_names = options.choice("names", &[("prefixed", false), ("plain", true)])?.unwrap_or(false);
        config.connect_timeout =
            timeout(options, "connect_timeout", "socket_connect_timeout")?.unwrap_or(config.connect_timeout);
        config.response_timeout =
            timeout(options, "response_timeout", "socket_timeout")?.unwrap_or(config.response_timeout);
        let replicas = |text: &str| text.parse().ok().filter(|number| *number <= MAX_REPLICAS);
        config.replicas = options.read("replicas", &format!("0 to {MAX_REPLICAS}"), replicas)?.unwrap_or(0);
        if !matches!(config.place, Place::Server(_)) {
            config.read_replica = options.choice("read", &[("master", false), ("replica", true)])?.unwrap_or(false);
        }
        let protocols = [("2", true), ("3", false), ("resp2", true), ("resp3", false)];
        config.is_resp2 = options.choice("protocol", &protocols)?.unwrap_or(false);
        (config.login, config.tls) = (login(&mut url, database)?, tls(&mut url)?);
        if matches!(config.place, Place::Cluster { .. }) && config.login.database != 0 {
            return Err(invalid("a cluster has only one database: remove its number from the URL"));
        }
        // Only those that are there, so that an error does not offer them all.
        for name in IGNORED.into_iter().filter(|name| text.contains(name)) {
            url.options.take_all(name);
        }
        url.options.finish().map(|()| config)
    }

    /// The same configuration for a single server.
    pub(super) fn at(&self, address: &Address) -> Self {
        let place = Place::Server(ConnectionAddr::Tcp(address.host.clone(), address.port));
        Self { server: address.to_string(), place, ..self.clone() }
    }

    /// The address of the server.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`] if the URL names several servers.
    pub(super) fn address(&self) -> Result<&ConnectionAddr> {
        let Place::Server(address) = &self.place else {
            let message = format!("{} is not a single server. Use tenure::open", self.server);
            return Err(Error::new(ErrorKind::Unsupported, message));
        };
        Ok(address)
    }
}

/// The servers, their name in messages, and the database in the path.
fn place(url: &mut Url<'_>) -> Result<(Place, String, Option<String>)> {
    let parts: Vec<&str> = url.path.split('/').filter(|part| !part.is_empty()).collect();
    let database = |parts: &[&str]| (!parts.is_empty()).then(|| parts.join("/"));
    match url.scheme.family.name() {
        "redis" => {
            let [address] = &addresses(url, 6379)?[..] else {
                return Err(invalid(
                    "a redis URL names one host. For several use redis-sentinel:// or redis-cluster://",
                ));
            };
            Ok((
                Place::Server(ConnectionAddr::Tcp(address.host.clone(), address.port)),
                address.to_string(),
                database(&parts),
            ))
        }
        "redis+unix" if !system::HAS_UNIX_SOCKETS => Err(no_unix_sockets("redis://host:port")),
        "redis+unix" => {
            let path = decode(url.path, "path")?;
            if !matches!(url.hosts, None | Some("" | "localhost")) || !path.starts_with('/') || path.len() < 2 {
                return Err(invalid("the URL of a socket needs three slashes: redis+unix:///run/redis.sock"));
            }
            Ok((Place::Server(ConnectionAddr::Unix(path.clone().into())), path, None))
        }
        "redis-sentinel" => {
            let sentinels = addresses(url, 26_379)?;
            let ([master] | [master, _]) = parts[..] else {
                let form = "redis-sentinel://user:password@host:26379,host,host/master";
                return Err(invalid(format!("the Redis URL needs the master's name after the Sentinels: {form}")));
            };
            let (master, options) = (decode(master, "master's name")?, &mut url.options);
            let password = match (options.take("sentinel_password")?, options.take("sentinel_password_file")?) {
                (Some(_), Some(_)) => {
                    return Err(invalid(
                        "the Redis URL has both sentinel_password and sentinel_password_file: remove one",
                    ));
                }
                (text, file) => text.map(Password::new).or(file.map(Password::file)),
            };
            let login = Box::new(Login { user: options.take("sentinel_user")?, password, database: 0 });
            let server = format!("{master} (Sentinels {})", join(&sentinels));
            Ok((Place::Sentinel { sentinels, login, master }, server, database(&parts[1..])))
        }
        "redis-cluster" => {
            let seeds = addresses(url, 6379)?;
            let server = format!("the cluster of {}", join(&seeds));
            Ok((Place::Cluster { seeds }, server, database(&parts)))
        }
        _ => {
            Err(invalid(format!("a {} URL names no Redis server. Use redis://host, or tenure::open", url.scheme.name)))
        }
    }
}

fn addresses(url: &Url<'_>, default_port: u16) -> Result<Vec<Address>> {
    let addresses = url.addresses(default_port)?;
    match (0..addresses.len()).find(|&n| addresses[..n].contains(&addresses[n])) {
        Some(n) => Err(invalid(format!("host {} of the Redis URL is named twice: remove it", n + 1))),
        None => Ok(addresses),
    }
}

/// The value that a URL gives in any of several ways. Other clients differ in which way wins, so all have to agree.
fn agreed<T: PartialEq>(what: &str, values: impl IntoIterator<Item = Option<T>>) -> Result<Option<T>> {
    let mut values = values.into_iter().flatten();
    let first = values.next();
    match values.all(|other| Some(&other) == first.as_ref()) {
        true => Ok(first),
        false => Err(invalid(format!("the Redis URL gives {what} twice, with different values: remove one"))),
    }
}

fn login(url: &mut Url<'_>, database: Option<String>) -> Result<Login> {
    let (user, password, options) = (url.user()?, url.password()?, &mut url.options);
    let database =
        agreed("the database", [database, options.take("db")?])?.map_or(Ok(0), |number| number.parse::<u16>());
    let database = database.map_err(|_| invalid("invalid database number: expected 0 to 65535"))?.into();
    let user = agreed("the user", [user, options.take("user")?, options.take("username")?])?;
    let password = agreed("the password", [password, options.take("password")?, options.take("pass")?])?;
    Ok(Login { user, password: Password::of_url(password, options)?, database })
}

/// Our options for TLS, and those of redis-py, redis-rs and go-redis.
fn tls(url: &mut Url<'_>) -> Result<Option<Tls>> {
    let options = &mut url.options;
    if agreed("the use of TLS", [url.scheme.is_tls.then_some(true), options.choice("ssl", &YES_NO)?])? != Some(true) {
        return if url.is_insecure {
            Err(invalid("#insecure is for TLS: use rediss://, or remove it"))
        } else {
            Ok(None)
        };
    }
    let mut tls = Tls::of_url(TLS, options)?;
    for (path, name) in [(&mut tls.ca, "ssl_ca_certs"), (&mut tls.cert, "ssl_certfile"), (&mut tls.key, "ssl_keyfile")]
    {
        *path = agreed(
            name,
            [path.take(), options.read(name, "the path of a PEM file", |path| std::path::absolute(path).ok())?],
        )?;
    }
    // For a client, `optional` is the same as `required`.
    let is_none = |text: &str| match text.to_ascii_lowercase().trim_start_matches("cert_") {
        "none" => Some(true),
        "optional" | "required" => Some(false),
        _ => None,
    };
    let is_none = options.read("ssl_cert_reqs", "required, optional or none", is_none)?;
    let skips = [url.is_insecure.then_some(true), is_none, options.choice("skip_verify", &YES_NO)?];
    tls.verify = match (agreed("the check of certificates", skips)?, options.choice("ssl_check_hostname", &YES_NO)?) {
        (Some(true), _) => Verify::Nothing,
        // Anybody can get a certificate for some name from a public authority.
        (_, Some(false)) if tls.ca.is_some() => Verify::Authority,
        _ => Verify::Full,
    };
    Ok(Some(tls))
}

/// A time limit by our name, or by that of redis-py, which counts seconds.
fn timeout(options: &mut Options<'_>, name: &'static str, in_seconds: &'static str) -> Result<Option<Duration>> {
    let ours = options.duration(name, TIMEOUTS)?;
    let seconds = |text: &str| match text.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => crate::base::duration::parse(text).ok(),
    };
    let theirs = options.read(in_seconds, "a number of seconds, or a time such as 500ms", seconds)?;
    theirs.map(|time| within(in_seconds, time, TIMEOUTS)).transpose()?;
    Ok(ours.or(theirs))
}

fn join(addresses: &[Address]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

pub(super) fn prefix(text: String) -> Result<String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:/".contains(&byte);
    match (1..=64).contains(&text.len()) && text.bytes().all(is_plain) {
        true => Ok(text),
        false => Err(wrong_value("prefix", &text, "1 to 64 of A-Z a-z 0-9 - _ . : /")),
    }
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
        match &config.place {
            Place::Server(addr) => addr,
            Place::Sentinel { .. } | Place::Cluster { .. } => panic!("{config:?} has several servers"),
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
        assert!(message("redis://localhost?socket_timeout=2h").contains("1ms to 1h"));
        assert!(message("redis://localhost?connect_timeout=0s").contains("1ms to 1h"));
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
        let Place::Sentinel { sentinels, login, master } = &config.place else { panic!("{config:?}") };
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
        let Place::Cluster { seeds } = &config.place else { panic!("{config:?}") };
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
