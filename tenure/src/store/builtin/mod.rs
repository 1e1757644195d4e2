//! The built-in stores, one per directory, and the table of their drivers. `layout.rs` and `secrets.rs` inspect URLs
//! for the CLI.
//!
//! Every store's directory uses the same file names for the same purposes, and leaves out the files it doesn't need.
//!
//! | | |
//! | --- | --- |
//! | `mod.rs`, `builder.rs` | the public type and its settings |
//! | `driver.rs` | the store's entry in the driver table |
//! | `url` | URL parsing |
//! | `connection/` | how requests reach the server |
//! | `locks/` | lock operations |
//! | `notes.rs`, `notifications.rs`, `errors.rs` | notes for jobs, messages to other processes, and error classification |
//! | `inspect.rs`, `commands.rs` | server access for `tenure doctor` and `tenure-transactions` |
//! | `legacy.rs` | the reader of an older stored format, kept next to the code for the current one |

use std::any::Any;
use std::sync::Arc;

use futures_util::FutureExt;

use self::driver::{Code, Driver};
use super::shared::scheme::Scheme;
use super::shared::url::{Url, refuse_quotes};
use super::shared::{Properties, Store};
use super::wrappers::{Breaker, Lazy};
use crate::base::env::{Executor, Moment};
use crate::base::error::{Error, Result, invalid};

mod driver;
#[cfg(feature = "internals")]
pub(crate) mod layout;
#[cfg(feature = "internals")]
pub(crate) mod secrets;

// Without its feature, only a store's driver is compiled.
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

/// Every store that has a URL, in the order that errors list them.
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
/// | Store | URL |
/// | --- | --- |
/// | In memory, for one process | `memory:` |
/// | SQLite, for the processes on one machine | `sqlite:path` |
/// | Postgres | `postgres://user:password@host[:port]/database` |
/// | etcd | `etcd://[user:password@]host[:port],host,…`, `etcds://…` |
/// | Kubernetes Leases | `kubernetes://[namespace]` |
/// | Redis, Valkey | `redis://[user[:password]@]host[:port][/db]`, `rediss://…`, `redis+unix:///path` |
/// | Redis Sentinel | `redis-sentinel://[user[:password]@]sentinel[:port],sentinel,…/master[/db]`, `rediss-sentinel://…` |
/// | Redis Cluster | `redis-cluster://[user[:password]@]node[:port],node,…`, `rediss-cluster://…` |
/// | A quorum of Redis servers (Redlock) | `redlock://[user[:password]@]host[:port],host,…[/db]`, `redlocks://…`, `redlock:?node=URL&node=URL&…` |
/// | A ring, which shards keys across several stores | `ring://…`, `rings://…`, `ring:?node=URL&…` |
///
/// The schemes with an extra `s` use TLS, which needs a [Cargo feature](crate#cargo-features). `valkey` is an alias for
/// `redis`, and `unix` for `redis+unix`. [`Lazy`] accepts the same URLs, and can be created while the store is down.
///
/// # Errors
///
/// Returns [`Invalid`](crate::ErrorKind::Invalid) for any other URL, and
/// [`Unsupported`](crate::ErrorKind::Unsupported) if the URL requires TLS and this program has none. Other errors come
/// from the store itself.
///
/// # Cancel safety
///
/// Dropping the future leaves nothing behind.
pub async fn open(url: impl AsRef<str>) -> Result<Arc<dyn Store>> {
    let url = url.as_ref();
    (code_for(url)?.open)(url).await
}

impl Lazy {
    /// Creates a lazy store from any URL that [`open`] accepts.
    ///
    /// You can call this outside an async runtime.
    ///
    /// # Errors
    ///
    /// Returns [`Invalid`](crate::ErrorKind::Invalid) if the URL is invalid, and
    /// [`Unsupported`](crate::ErrorKind::Unsupported) if it requires TLS and this program has none.
    pub fn new(url: impl AsRef<str>) -> Result<Self> {
        let url = url.as_ref();
        check_url(url)?;
        let (driver, _) = find(url)?;
        let url = Arc::<str>::from(url);
        Ok(Self::of(driver.kind, driver.properties, move || open(url.clone()).boxed()))
    }

    /// Creates a lazy store that is opened by calling `open`, for example to use your own pool.
    ///
    /// `kind` is the store's [`Capabilities::kind`](crate::store::Capabilities::kind), such as `postgres`.
    pub fn with<S: Store, F>(kind: &'static str, open: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<S>> + Send + 'static,
    {
        Self::on(Executor::Caller, kind, open)
    }

    /// Like [`with`](Self::with), but runs `open` on `executor`.
    fn on<S: Store, F>(executor: Executor, kind: &'static str, open: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<S>> + Send + 'static,
    {
        let into_arc = |opened: Result<S>| -> Result<Arc<dyn Store>> { Ok(Arc::new(opened?)) };
        let properties = Properties { executor, ..properties_of(kind) };
        Self::of(kind, properties, move || open().map(into_arc).boxed())
    }
}

/// The properties that a store reports, or else those of its kind.
pub(crate) fn properties(store: &dyn Store) -> Properties {
    store.properties().unwrap_or_else(|| properties_of(store.capabilities().kind))
}

/// The notification of a grant is as good as a reply if its request was sent after this time.
///
/// This goes by the store's type. A wrapper forwards notifications as they are, but may change or veto a reply.
#[cfg_attr(not(feature = "redis"), expect(unused_variables, reason = "only Redis has such notifications"))]
pub(crate) fn trusted_since(store: &dyn Store) -> Option<Moment> {
    #[cfg(feature = "redis")]
    if let Some(redis) = (store as &dyn Any).downcast_ref::<redis::Redis>() {
        return redis.trusted_since();
    }
    None
}

/// Whether a client may lend this store's work to the program's runtime. Only Redis connections can be lent.
///
/// This goes by the store's type too, because the application's own stores and wrappers must stay on tenure's thread.
pub(crate) fn allows_loans(store: &dyn Store) -> bool {
    let store = store as &dyn Any;
    #[cfg(feature = "redis")]
    if store.is::<redis::Redis>() {
        return true;
    }
    if let Some(lazy) = store.downcast_ref::<Lazy>() {
        return lazy.opened_store().is_some_and(allows_loans);
    }
    store.downcast_ref::<Breaker>().is_some_and(|breaker| allows_loans(breaker.wrapped_store()))
}

/// Returns the properties for a store when only its [`kind`](crate::store::Capabilities::kind) is known. It may be the
/// application's own wrapper, so it runs on the caller's runtime.
pub(crate) fn properties_of(kind: &str) -> Properties {
    match DRIVERS.iter().find(|driver| driver.kind == kind) {
        Some(driver) => Properties { executor: Executor::Caller, ..driver.properties },
        None => Properties::new(),
    }
}

/// Validates a URL without opening anything.
fn check_url(url: &str) -> Result<()> {
    (code_for(url)?.check)(url)
}

/// Parses a URL in its store's dialect.
fn parse_url(url: &str) -> Result<Url<'_>> {
    Url::parse(url, |url| find(url).map(|(_driver, scheme)| scheme))
}

/// Fails if this program was built without the URL's store.
fn code_for(url: &str) -> Result<&'static Code> {
    let (driver, Scheme { name, .. }) = find(url)?;
    driver.code.as_ref().map_err(|missing_feature| {
        let advice = match *missing_feature {
            "sqlite" if cfg!(windows) => "That store does not work on Windows: use Redis, Postgres or etcd".to_owned(),
            _ => format!("Build it with the `{missing_feature}` feature of the `tenure` crate"),
        };
        invalid(format!("this program cannot use {name}: URLs. {advice}"))
    })
}

fn find(url: &str) -> Result<(&'static Driver, Scheme)> {
    refuse_quotes(url)?;
    let given_scheme = url.split_once(':').map_or("", |(scheme, _)| scheme);
    for driver in DRIVERS {
        if let Some(scheme) = driver.urls.iter().find_map(|family| family.find(given_scheme)) {
            return Ok((driver, scheme));
        }
    }
    Err(unknown_scheme(url, given_scheme))
}

fn unknown_scheme(url: &str, scheme: &str) -> Error {
    let mut examples: Vec<String> = usable_drivers().map(|driver| driver.urls[0].example_url()).collect();
    // The first example is `memory:`, which doesn't exclude other processes, so only suggest it as a last resort.
    if examples.len() > 1 {
        examples.remove(0);
    }

    // The text before the first colon may be part of a login, which must stay secret.
    let problem = if looks_like_scheme(scheme) {
        format!("no store has the URL scheme {scheme:?}")
    } else {
        "the store's URL has no scheme".to_owned()
    };
    let question = match guess_what_was_meant(url, scheme) {
        Some(meant) => format!(" Did you mean {meant}?"),
        None => String::new(),
    };
    invalid(format!("{problem}.{question} Use a URL such as {}", examples.join(", ")))
}

fn usable_drivers() -> impl Iterator<Item = &'static Driver> {
    DRIVERS.iter().filter(|driver| driver.code.is_ok())
}

fn looks_like_scheme(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte);
    (1..=16).contains(&text.len()) && text.bytes().all(is_allowed)
}

/// Suggests a URL for `host:port` based on the port, or a correction for a mistyped scheme.
fn guess_what_was_meant(url: &str, scheme: &str) -> Option<String> {
    // PHP's Redis clients write `tcp://` and `tls://`, which would otherwise look like typos of `etcd`.
    let port = match url.split_once("://") {
        Some(("tcp", address)) => port_of_bare_address(address.split('?').next()?).or(Some(6379)),
        Some(("tls", _)) => return Some("rediss://HOST:PORT".to_owned()),
        // This is Celery's form.
        Some(("sentinel", _)) => return Some("redis-sentinel://HOST,HOST/MASTER".to_owned()),
        _ => port_of_bare_address(url),
    };
    match port {
        // 6432 is PgBouncer's port.
        Some(5432 | 6432) => Some("postgres://HOST:PORT/DATABASE".to_owned()),
        Some(2379) => Some("etcd://HOST:PORT".to_owned()),
        Some(_) => Some("redis://HOST:PORT".to_owned()),
        // Celery and others write socket URLs this way.
        None if ["redis+socket", "valkey+socket"].contains(&scheme) => Some("redis+unix:///PATH".to_owned()),
        None => similar_scheme(scheme).map(|name| format!("{name:?}")),
    }
}

/// The port of `host:port` or `host:port/path`. `None` if the text has `://`.
fn port_of_bare_address(text: &str) -> Option<u16> {
    if text.contains("://") {
        return None;
    }
    let after_last_colon = text.rsplit(':').next()?;
    let before_path = after_last_colon.split('/').next()?;
    before_path.parse().ok()
}

/// Returns the known scheme closest to `given`, if it's only a few letters off.
fn similar_scheme(given: &str) -> Option<&'static str> {
    const MAX_TYPOS: usize = 2;
    const MAX_COMPARED_BYTES: usize = 24;

    let given = given.get(..MAX_COMPARED_BYTES).unwrap_or(given);
    let families = usable_drivers().flat_map(|driver| driver.urls);
    let names = families.flat_map(|family| family.names.iter().chain(family.tls_names));
    let (typos, nearest) = names.map(|name| (strsim::osa_distance(name, given), *name)).min()?;
    (typos <= MAX_TYPOS).then_some(nearest)
}

#[cfg(test)]
mod tests {
    use super::{DRIVERS, find};

    #[test]
    fn another_name_for_a_redis_socket_leads_to_ours() {
        let error = find("redis+socket:///run/redis.sock").err().unwrap();
        assert!(error.to_string().contains("Did you mean redis+unix://"), "{error}");
    }

    #[test]
    fn a_bare_transport_leads_to_the_store_that_usually_has_its_port() {
        for (url, meant) in [
            ("tcp://cache:6380?database=2", "redis://"),
            ("sentinel://a:26379;sentinel://b:26379", "redis-sentinel://"),
            ("tcp://cache", "redis://"),
            ("tls://cache:6380", "rediss://"),
            ("tcp://db:5432", "postgres://"),
            ("tcp://db:2379", "etcd://"),
        ] {
            let error = find(url).err().unwrap();
            assert!(error.to_string().contains(&format!("Did you mean {meant}HOST")), "{url}: {error}");
        }
    }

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
