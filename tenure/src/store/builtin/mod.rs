//! The stores of this crate, one in each folder, and the table of their drivers. A *driver* is a store's description
//! of itself: see `driver.rs`. `layout.rs` and `secrets.rs` look into URLs for the command.
//!
//! The same job has the same name in each store's folder. A store has only the files that it needs.
//!
//! | | |
//! | --- | --- |
//! | `mod.rs`, `builder.rs` | the public type, and its settings |
//! | `driver.rs` | the store's row in the table |
//! | `url` | what its URL means |
//! | `connection/` | how requests reach the server |
//! | `locks/` | the operations on locks |
//! | `notes.rs`, `notifications.rs`, `errors.rs` | notes for jobs, messages to other processes, and what errors mean |
//! | `inspect.rs`, `commands.rs` | access to the server for `tenure doctor` and `tenure-transactions` |
//! | `legacy.rs` | an older format, beside the code for today's format |

use std::sync::Arc;

use futures_util::FutureExt;

use self::driver::{Code, Driver};
use super::shared::scheme::Scheme;
use super::shared::url::Url;
use super::shared::{Properties, Store};
use super::wrappers::Lazy;
use crate::base::env::Executor;
use crate::base::error::{Error, Result, invalid};

mod driver;
#[cfg(feature = "internals")]
pub(crate) mod layout;
#[cfg(feature = "internals")]
pub(crate) mod secrets;

// Without its feature, only the driver of a store is compiled.
#[cfg(feature = "etcd")]
pub(crate) mod etcd;
#[cfg(not(feature = "etcd"))]
mod etcd {
    pub(super) mod driver;
}
#[cfg(feature = "kubernetes")]
pub(crate) mod kubernetes;
#[cfg(not(feature = "kubernetes"))]
mod kubernetes {
    pub(super) mod driver;
}
pub(crate) mod memory;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
#[cfg(not(feature = "postgres"))]
mod postgres {
    pub(super) mod driver;
}
pub(crate) mod quorum;
#[cfg(feature = "redis")]
pub(crate) mod redis;
#[cfg(not(feature = "redis"))]
mod redis {
    pub(super) mod driver;
    mod properties;
}
#[cfg(all(feature = "sqlite", unix))]
pub(crate) mod sqlite;
#[cfg(not(all(feature = "sqlite", unix)))]
mod sqlite {
    pub(super) mod driver;
}

/// All stores that have a URL, in the order in which an error lists them.
static DRIVERS: &[Driver] = &[
    memory::driver::DRIVER,
    sqlite::driver::DRIVER,
    postgres::driver::DRIVER,
    etcd::driver::DRIVER,
    kubernetes::driver::DRIVER,
    redis::driver::DRIVER,
    quorum::driver::REDLOCK,
    quorum::driver::RING,
];

/// Opens the store at `url`.
///
/// | store | URL |
/// | --- | --- |
/// | this process | `memory:` |
/// | the processes of one machine | `sqlite:path` |
/// | Postgres | `postgres://user:password@host[:port]/database` |
/// | etcd | `etcd://[user:password@]host[:port],host,…`, `etcds://…` |
/// | the Leases of Kubernetes | `kubernetes://[namespace]` |
/// | Redis, Valkey | `redis://[user[:password]@]host[:port][/db]`, `rediss://…`, `redis+unix:///path` |
/// | Redis behind Sentinels | `redis-sentinel://[user[:password]@]sentinel[:port],sentinel,…/master[/db]`, `rediss-sentinel://…` |
/// | Redis Cluster | `redis-cluster://[user[:password]@]node[:port],node,…`, `rediss-cluster://…` |
/// | several Redis, of which a majority decides (Redlock) | `redlock://[user[:password]@]host[:port],host,…[/db]`, `redlocks://…`, `redlock:?node=URL&node=URL&…` |
/// | keys spread over several stores | `ring://…`, `rings://…`, `ring:?node=URL&…` |
///
/// The added `s` means TLS. `valkey` may stand for `redis`, and `unix` for `redis+unix`. [`Lazy`] takes the same URLs, and works
/// while the store is down.
///
/// # Errors
///
/// [`Invalid`](crate::ErrorKind::Invalid) for any other URL, else the errors of the store.
///
/// # Cancel safety
///
/// Nothing is left behind.
pub async fn open(url: &str) -> Result<Arc<dyn Store>> {
    (code_for(url)?.open)(url).await
}

impl Lazy {
    /// The store at any URL of [`open`]. It needs no async runtime yet.
    ///
    /// # Errors
    ///
    /// [`Invalid`](crate::ErrorKind::Invalid) for an invalid URL.
    pub fn new(url: &str) -> Result<Self> {
        check(url)?;
        let (driver, _) = find(url)?;
        let url = Arc::<str>::from(url);
        Ok(Self::of(driver.kind, driver.properties, move || {
            let url = url.clone();
            async move { open(&url).await }.boxed()
        }))
    }

    /// The store that a function opens, for example over a pool. `kind` is its
    /// [`Capabilities::kind`](crate::store::Capabilities::kind), such as `postgres`.
    pub fn with<S: Store, F>(kind: &'static str, open: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<S>> + Send + 'static,
    {
        Self::on(Executor::Caller, kind, open)
    }

    /// The same with the executor that runs `open`.
    fn on<S: Store, F>(executor: Executor, kind: &'static str, open: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<S>> + Send + 'static,
    {
        let shared = |store: Result<S>| -> Result<Arc<dyn Store>> { Ok(Arc::new(store?)) };
        Self::of(kind, Properties { executor, ..properties_of(kind) }, move || open().map(shared).boxed())
    }
}

/// The properties that a store says, or else those of its kind.
pub(crate) fn properties(store: &dyn Store) -> Properties {
    store.properties().unwrap_or_else(|| properties_of(store.capabilities().kind))
}

/// The properties of a store that only says its [`kind`](crate::store::Capabilities::kind). It may be a wrapper of the
/// program, which needs the program's runtime.
pub(crate) fn properties_of(kind: &str) -> Properties {
    let driver = DRIVERS.iter().find(|driver| driver.kind == kind);
    driver.map_or(Properties::new(), |driver| Properties { executor: Executor::Caller, ..driver.properties })
}

/// Checks a URL, and opens nothing.
fn check(url: &str) -> Result<()> {
    (code_for(url)?.check)(url)
}

/// Takes a URL apart, in the dialect of its store.
#[cfg_attr(not(feature = "internals"), allow(dead_code, reason = "the memory store does not use it"))]
fn parse_url(url: &str) -> Result<Url<'_>> {
    Url::parse(url, |url| Ok(find(url)?.1))
}

/// The code of the URL's store, if this program was built with it.
fn code_for(url: &str) -> Result<&'static Code> {
    let (driver, Scheme { name, .. }) = find(url)?;
    driver.code.as_ref().map_err(|feature| {
        let advice = match *feature {
            "sqlite" if cfg!(windows) => "That store does not work on Windows: use Redis, Postgres or etcd".to_owned(),
            _ => format!("Build it with the feature `{feature}` of the crate `tenure`"),
        };
        invalid(format!("this program cannot use {name}: URLs. {advice}"))
    })
}

/// The driver and the scheme of a URL.
fn find(url: &str) -> Result<(&'static Driver, Scheme)> {
    let given = url.split_once(':').map_or("", |(scheme, _)| scheme);
    let of = |driver: &'static Driver| Some((driver, driver.urls.iter().find_map(|family| family.find(given))?));
    DRIVERS.iter().find_map(of).ok_or_else(|| unknown(url, given))
}

fn unknown(url: &str, scheme: &str) -> Error {
    let drivers = DRIVERS.iter().filter(|driver| driver.code.is_ok());
    let mut examples: Vec<String> = drivers.clone().map(|driver| driver.urls[0].example_url()).collect();
    // The first store is memory. It excludes no other process, so we only advise it to a program that has no other store.
    if examples.len() > 1 {
        examples.remove(0);
    }
    // The text before the first colon may be a whole URL without a scheme, with a password in it.
    let is_plain = scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte));
    let named = match is_plain && (1..=16).contains(&scheme.len()) {
        true => format!("no store has the URL scheme {scheme:?}"),
        false => "the store's URL has no scheme".to_owned(),
    };
    let names = drivers.flat_map(|driver| driver.urls).flat_map(|family| family.names.iter().chain(family.tls_names));
    let similar = names.map(|name| (strsim::osa_distance(name, scheme.get(..24).unwrap_or(scheme)), name)).min();
    let port = url.rsplit(':').next().and_then(|rest| rest.split('/').next()?.parse::<u16>().ok());
    let guess = match (port.filter(|_| !url.contains("://")), similar) {
        (Some(5432 | 6432), _) => " Did you mean postgres://HOST:PORT/DATABASE?".to_owned(),
        (Some(2379), _) => " Did you mean etcd://HOST:PORT?".to_owned(),
        (Some(_), _) => " Did you mean redis://HOST:PORT?".to_owned(),
        (None, Some((..=2, name))) => format!(" Did you mean {name:?}?"),
        (None, _) => String::new(),
    };
    invalid(format!("{named}.{guess} Use a URL such as {}", examples.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::{DRIVERS, find};

    #[test]
    fn no_driver_hides_a_scheme_or_the_kind_of_another() {
        for driver in DRIVERS {
            assert_eq!(DRIVERS.iter().filter(|other| other.kind == driver.kind).count(), 1, "{}", driver.kind);
            for family in driver.urls {
                for name in family.names.iter().chain(family.tls_names) {
                    let (found, scheme) = find(&format!("{}:", name.to_uppercase())).unwrap();
                    assert_eq!((found.kind, scheme.family.name(), scheme.name), (driver.kind, family.name(), *name));
                }
            }
        }
    }
}
