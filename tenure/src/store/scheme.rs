//! The schemes of URLs, and the store that each of them opens.

use crate::base::error::{Error, Result, invalid};

/// What a scheme stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Memory,
    Sqlite,
    Postgres,
    Etcd,
    Redis,
    RedisSocket,
    Sentinel,
    Cluster,
    Redlock,
    Ring,
}

/// Each kind, what follows the colon in an example, its schemes, and its schemes for TLS. Messages name the first of each.
const SCHEMES: &[(Kind, &str, &[&str], &[&str])] = &[
    (Kind::Memory, " (for this process alone)", &["memory"], &[]),
    (Kind::Sqlite, "path", &["sqlite"], &[]),
    (Kind::Postgres, "//host/database", &["postgres", "postgresql"], &[]),
    (Kind::Etcd, "//host,host,host", &["etcd"], &["etcds"]),
    (Kind::Redis, "//host", &["redis", "valkey"], &["rediss", "valkeys"]),
    (Kind::RedisSocket, "///path", &["redis+unix", "valkey+unix", "unix"], &[]),
    (
        Kind::Sentinel,
        "//host,host,host/master",
        &["redis-sentinel", "valkey-sentinel"],
        &["rediss-sentinel", "valkeys-sentinel"],
    ),
    (Kind::Cluster, "//host,host,host", &["redis-cluster", "valkey-cluster"], &["rediss-cluster", "valkeys-cluster"]),
    (Kind::Redlock, "//host,host,host", &["redlock"], &["redlocks"]),
    (Kind::Ring, "//host,host", &["ring"], &["rings"]),
];

impl Kind {
    /// The [`kind`](super::Capabilities::kind) of its store.
    pub(crate) fn store(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Sqlite => "sqlite",
            Self::Postgres => "postgres",
            Self::Etcd => "etcd",
            Self::Redis | Self::RedisSocket | Self::Sentinel | Self::Cluster => "redis",
            Self::Redlock => "redlock",
            Self::Ring => "ring",
        }
    }

    /// The Cargo feature that it needs, and whether this program has it.
    fn feature(self) -> (&'static str, bool) {
        match self {
            Self::Memory => ("", true),
            Self::Sqlite => ("sqlite", cfg!(feature = "sqlite")),
            Self::Postgres => ("postgres", cfg!(feature = "postgres")),
            Self::Etcd => ("etcd", cfg!(feature = "etcd")),
            _ => ("redis", cfg!(feature = "redis")),
        }
    }
}

/// The scheme of a URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Scheme {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) is_tls: bool,
}

impl Scheme {
    /// The scheme with which `url` begins, in any case of letters.
    pub(crate) fn of(url: &str) -> Result<Self> {
        let given = url.split_once(':').map_or("", |(scheme, _)| scheme);
        // SQLAlchemy names its driver: `postgresql+psycopg`.
        let plain = given.split_once('+').filter(|(name, _)| name.starts_with("postgres")).map_or(given, |it| it.0);
        for &(kind, _, names, with_tls) in SCHEMES {
            if let Some(name) = names.iter().chain(with_tls).find(|name| name.eq_ignore_ascii_case(plain)) {
                return Ok(Self { name, kind, is_tls: with_tls.contains(name) });
            }
        }
        Err(unknown(given))
    }

    /// The error for a store that this program was built without.
    pub(crate) fn not_built(self) -> Error {
        let (name, (feature, _)) = (self.name, self.kind.feature());
        invalid(format!(
            "this program cannot use {name}: URLs. Build it with the feature `{feature}` of the crate `tenure`"
        ))
    }
}

fn unknown(scheme: &str) -> Error {
    let mut known = Vec::new();
    for (_, rest, names, with_tls) in SCHEMES.iter().filter(|(kind, ..)| kind.feature().1) {
        known.extend(names.first().into_iter().chain(with_tls.first()).map(|name| format!("{name}:{rest}")));
    }
    // The text before the first colon may be a whole URL without a scheme, with a password in it.
    let is_plain = scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte));
    let named = match is_plain && (1..=16).contains(&scheme.len()) {
        true => format!("no store has the URL scheme {scheme:?}"),
        false => "the store's URL has no scheme".to_owned(),
    };
    invalid(format!("{named}. Use one of {}", known.join(", ")))
}
