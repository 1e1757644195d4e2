//! Postgres URLs. `parameters.rs` collects the parameters of a connection, and this file says what they mean.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation};

use self::parameters::Conninfo;
use crate::base::duration;
use crate::base::error::{Result, invalid};
use crate::base::system::{HAS_UNIX_SOCKETS, libpq};
use crate::store::shared::Password;
use crate::store::shared::net::no_unix_sockets;
use crate::store::shared::net::tls::{Conventions, Tls, Verify};

pub(super) mod parameters;

pub(super) const TLS: &Conventions = &Conventions {
    alpn: Some(b"postgresql"),
    file_options: ["sslrootcert", "sslcert", "sslkey"],
    // As psql does.
    accepts_common_name: true,
    adds_public_roots: false,
    if_name_is_wrong: "sslmode=verify-full needs a name in it: connect by that, and give the address as hostaddr",
};

/// A connection whose server is silent for so long is given up, if the URL has no other limit.
pub(crate) const SILENCE: Duration = Duration::from_secs(5);
/// The largest `pool_size`.
pub(crate) const MAX_POOL_SIZE: usize = 1_000;
const FLAG: [(&str, bool); 4] = [("true", true), ("false", false), ("1", true), ("0", false)];

/// How to reach a database.
#[derive(Clone)]
pub(crate) struct Options {
    /// Without host, password and `sslmode`, which each attempt adds.
    pub(super) config: Config,
    pub(super) hosts: Vec<Host>,
    pub(super) starts_at_random: bool,
    /// The kinds of server that will do, the better one first.
    pub(super) targets: &'static [Target],
    /// The second one is tried if the server refuses the first.
    pub(super) ssl_modes: &'static [SslMode],
    pub(super) tls: Tls,
    pub(super) sends_name: bool,
    pub(super) passfile: Option<PathBuf>,
    pub(crate) password: Option<Password>,
    /// Where that comes from, for messages.
    pub(crate) password_source: &'static str,
    /// The schemas that the URL names.
    pub(crate) schemas: Vec<String>,
    pub(crate) listen_url: Option<String>,
    /// The URL says that it leads to a pooler in transaction mode.
    pub(crate) is_pooler: bool,
    pub(crate) pool_size: usize,
    pub(crate) idle_timeout: Duration,
    /// `postgres://host:port/database`. Journals store it and compare it as text.
    pub(crate) location: String,
}

#[derive(Clone)]
pub(super) struct Host {
    /// A name, an address, or the folder of a socket.
    pub(super) name: String,
    pub(super) address: Option<IpAddr>,
    pub(super) port: u16,
    /// The database at this host, as messages name it.
    pub(super) location: String,
}

/// A value of `target_session_attrs`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Any,
    ReadOnly(bool),
    Standby(bool),
}

impl Options {
    pub(crate) fn parse(url: &str) -> Result<Self> {
        let info = Conninfo::read(url)?;
        let (hosts, (ssl_modes, tls)) = (hosts(&info)?, tls(&info)?);
        refuse_missing_safeguards(&info, &hosts, &tls)?;
        let (password, password_source) =
            match (info.get("password_file"), info.get("password"), info.source("password")) {
                (Some(_), Some(_), "password") => {
                    return Err(invalid("the store's URL has both a password and password_file: remove one"));
                }
                (Some(path), ..) => (Some(Password::file(path)), "the file of password_file"),
                (None, text, source) => {
                    (text.map(Password::new), if source == "password" { "the URL" } else { source })
                }
            };
        // After a failover, the first of several hosts may be a standby.
        let any: &[Target] = if hosts.len() > 1 { &[Target::ReadOnly(false), Target::Any] } else { &[Target::Any] };
        let targets: [(_, &[Target]); 6] = [
            ("any", any),
            ("read-write", &[Target::ReadOnly(false)]),
            ("read-only", &[Target::ReadOnly(true)]),
            ("primary", &[Target::Standby(false)]),
            ("standby", &[Target::Standby(true)]),
            ("prefer-standby", &[Target::Standby(true), Target::Any]),
        ];
        let size = |text: &str| text.parse().ok().filter(|size| (1..=MAX_POOL_SIZE).contains(size));
        let time = |text: &str| {
            text.parse()
                .ok()
                .map(Duration::from_secs)
                .or_else(|| duration::parse(text).ok())
                .filter(|time| time.as_millis() >= 100)
        };
        let first = if info.get("host").is_some() { &hosts[0].name } else { "localhost" };
        let database = info.get("dbname").or(info.get("user")).unwrap_or_default();
        Ok(Self {
            location: format!("postgres://{first}:{}/{database}", hosts[0].port),
            config: config(&info, ssl_modes)?,
            starts_at_random: info
                .choice("load_balance_hosts", &[("disable", false), ("random", true)])?
                .unwrap_or(false),
            targets: info.choice("target_session_attrs", &targets)?.unwrap_or(any),
            sends_name: info.choice("sslsni", &FLAG)?.unwrap_or(true),
            passfile: info.file("passfile", libpq::PASSWORDS),
            schemas: schemas(&info),
            listen_url: info.get("listen_url").map(str::to_owned),
            is_pooler: info.choice("pgbouncer", &FLAG)?.unwrap_or(false),
            pool_size: info.parsed("pool_size", "a number from 1 to 1000", size)?.unwrap_or(8),
            idle_timeout: info
                .parsed("idle_timeout", "a time of at least 100ms", time)?
                .unwrap_or(Duration::from_secs(60)),
            hosts,
            ssl_modes,
            tls,
            password,
            password_source,
        })
    }

    /// Does without the second choice of server, whose data may be old.
    pub(crate) fn insist_on_target(&mut self) {
        self.targets = &self.targets[..1];
    }

    /// The same options for each host alone.
    pub(crate) fn for_each_host(&self) -> impl Iterator<Item = Self> {
        self.hosts.iter().map(|host| Self { hosts: vec![host.clone()], targets: &[Target::Any], ..self.clone() })
    }
}

fn hosts(info: &Conninfo) -> Result<Vec<Host>> {
    let list = |name| info.get(name).map_or(Vec::new(), |text| text.split(',').collect());
    let (names, addresses, ports) = (list("host"), list("hostaddr"), list("port"));
    let count = names.len().max(addresses.len()).max(1);
    if [names.len(), addresses.len()].iter().any(|n| ![0, count].contains(n)) || ![0, 1, count].contains(&ports.len()) {
        return Err(invalid(
            "the Postgres URL has lists of different lengths: give one port, and one hostaddr if any, for each host",
        ));
    }
    let host = |n: usize| {
        // The value may be a piece of a password.
        let wrong = |name, expected| {
            invalid(format!(
                "invalid {} for host {} of the Postgres URL: expected {expected}",
                info.source(name),
                n + 1
            ))
        };
        let [name, address, port] = [names.get(n), addresses.get(n), ports.get(n).or(ports.first())]
            .map(|text| text.copied().filter(|text| !text.is_empty()));
        let name = name.or(address).unwrap_or_else(|| libpq::default_host()).to_owned();
        if name.len() > 255 || name.contains(char::is_control) {
            return Err(wrong("host", "a name, an address or a folder"));
        }
        if !HAS_UNIX_SOCKETS && address.is_none() && Path::new(&name).has_root() {
            return Err(no_unix_sockets("postgres://host:port/database"));
        }
        let address = address.map(str::parse).transpose().map_err(|_| wrong("hostaddr", "an IP address"))?;
        let port = port.unwrap_or("5432").trim().parse().map_err(|_| wrong("port", "a number up to 65535"))?;
        let shown = if info.get("host").is_some() || count > 1 { &name } else { "localhost" };
        let database = info.get("dbname").or(info.get("user")).unwrap_or_default();
        let location = format!("postgres://{shown}:{port}/{database}");
        Ok(Host { name, address, port, location })
    };
    (0..count).map(host).collect()
}

fn tls(info: &Conninfo) -> Result<(&'static [SslMode], Tls)> {
    use SslMode::{Disable, Prefer, Require};
    let file = |name, usual| info.file(name, Path::new(libpq::TLS_FOLDER).join(usual));
    let is_system = info.get("sslrootcert") == Some("system");
    let ca = file("sslrootcert", "root.crt").filter(|_| !is_system);
    // In libpq, a root certificate turns the check on in every mode.
    let if_known = if ca.is_some() { Verify::Authority } else { Verify::Nothing };
    let prefer: (&[SslMode], _) = (&[Prefer, Disable], if_known);
    let full: (&[SslMode], _) = (&[Require], Verify::Full);
    let modes: [(_, (&[SslMode], _)); 7] = [
        ("disable", (&[Disable], Verify::Nothing)),
        ("allow", (&[Disable, Prefer], if_known)),
        ("prefer", prefer),
        ("require", (&[Require], if_known)),
        ("no-verify", (&[Require], Verify::Nothing)),
        ("verify-ca", (&[Require], Verify::Authority)),
        ("verify-full", full),
    ];
    let (modes, verify) = info.choice("sslmode", &modes)?.unwrap_or(if is_system { full } else { prefer });
    if is_system && verify != Verify::Full {
        return Err(invalid(
            "sslrootcert=system would accept any public certificate with this sslmode. Use sslmode=verify-full",
        ));
    }
    let sends_cert = info.choice("sslcertmode", &[("allow", true), ("disable", false)])?.unwrap_or(true);
    let cert = file("sslcert", "postgresql.crt").filter(|_| sends_cert);
    let key = file("sslkey", "postgresql.key").filter(|_| cert.is_some());
    let crl = file("sslcrl", "root.crl").filter(|_| ca.is_some() || info.get("sslcrl").is_some());
    let is_tls13 = |version: &str| match &*version.to_ascii_lowercase() {
        "tlsv1" | "tlsv1.1" | "tlsv1.2" => Some(false),
        other => (other == "tlsv1.3").then_some(true),
    };
    let needs_tls13 = info.parsed("ssl_min_protocol_version", "TLSv1.2 or TLSv1.3", is_tls13)?.unwrap_or(false);
    Ok((modes, Tls { verify, ca, crl, cert, key, needs_tls13, ..Tls::new(TLS) }))
}

fn refuse_missing_safeguards(info: &Conninfo, hosts: &[Host], tls: &Tls) -> Result<()> {
    // Channel binding is a part of SCRAM.
    let is_scram = |methods: &str| {
        info.get("channel_binding") == Some("require") && methods.split(',').any(|one| one == "scram-sha-256")
    };
    if info.choice("gssencmode", &[("disable", false), ("prefer", false), ("require", true)])? == Some(true) {
        Err(info.unsupported("gssencmode", "sslmode=verify-full"))
    } else if info.get("require_auth").is_some_and(|methods| !is_scram(methods)) {
        Err(info.unsupported("require_auth", "channel_binding=require"))
    } else if info.get("requirepeer").is_some() && hosts.iter().any(|host| host.name.starts_with('/')) {
        Err(info.unsupported("requirepeer", "a socket in a folder that only the server may write to"))
    } else if info.get("sslcrldir").is_some() && tls.verify != Verify::Nothing {
        Err(info.unsupported("sslcrldir", "sslcrl=FILE"))
    } else {
        Ok(())
    }
}

fn config(info: &Conninfo, ssl_modes: &[SslMode]) -> Result<Config> {
    let is_off = |value: &str| ["false", "off", "no", "0"].contains(&&*value.to_ascii_lowercase()).then_some(());
    info.parsed("replication", "false, because locks need an ordinary connection", is_off)?;
    let mut config = Config::new();
    if let Some(user) = info.get("user") {
        config.user(user);
    }
    if let Some(database) = info.get("dbname") {
        config.dbname(database);
    }
    if let Some(options) = info.get("options") {
        config.options(options);
    }
    if info.choice("sslnegotiation", &[("postgres", false), ("direct", true)])? == Some(true) {
        if ssl_modes.len() > 1 {
            return Err(invalid(
                "sslnegotiation=direct must not fall back to plain text. Use sslmode=require or stricter",
            ));
        }
        config.ssl_negotiation(SslNegotiation::Direct);
    }
    let bindings = [
        ("disable", ChannelBinding::Disable),
        ("prefer", ChannelBinding::Prefer),
        ("require", ChannelBinding::Require),
    ];
    // A time with its unit, or a number as libpq reads it. Zero means the default.
    let time = |name, of_number: fn(u64) -> Duration| match info.get(name).map(duration::parse) {
        Some(Ok(time)) => Ok(Some(time).filter(|time| !time.is_zero())),
        _ => info.number(name).map(|number| number.map(|number| of_number(number.into()))),
    };
    // The system counts whole seconds for keepalives, and refuses zero.
    let seconds = |name, default| {
        time(name, Duration::from_secs).map(|time| time.map_or(default, |time| time.max(Duration::from_secs(1))))
    };
    // libpq counts milliseconds, and tokio-postgres seconds. No connection would survive the small values as milliseconds.
    let silence = time("tcp_user_timeout", |n| Duration::from_millis(if n <= 300 { n * 1_000 } else { n }))?;
    config
        .application_name(info.get("application_name").or(info.get("fallback_application_name")).unwrap_or("tenure"))
        .channel_binding(info.choice("channel_binding", &bindings)?.unwrap_or(ChannelBinding::Prefer))
        .connect_timeout(time("connect_timeout", Duration::from_secs)?.unwrap_or(Duration::from_secs(3)))
        .tcp_user_timeout(silence.unwrap_or(SILENCE))
        .keepalives(info.get("keepalives").is_none() || info.number("keepalives")?.is_some())
        // The connection for notifications is silent for long, and would not notice that the server is gone.
        .keepalives_idle(seconds("keepalives_idle", 4 * SILENCE)?.min(4 * SILENCE))
        .keepalives_interval(seconds("keepalives_interval", SILENCE / 2)?.min(SILENCE / 2))
        .keepalives_retries(info.number("keepalives_count")?.map_or(3, |count| count.min(3)));
    Ok(config)
}

/// `schema` is one exact name, as in Prisma. `search_path` is a list in SQL's syntax.
fn schemas(info: &Conninfo) -> Vec<String> {
    let identifier = |text: &str| match text.strip_prefix('"').and_then(|text| text.strip_suffix('"')) {
        Some("$user") => info.get("user").unwrap_or("$user").to_owned(),
        Some(quoted) => quoted.replace("\"\"", "\""),
        None => text.to_ascii_lowercase(),
    };
    match info.get("schema") {
        Some(name) => vec![name.to_owned()],
        None => {
            info.get("search_path").iter().flat_map(|path| path.split(',')).map(str::trim).map(identifier).collect()
        }
    }
}
