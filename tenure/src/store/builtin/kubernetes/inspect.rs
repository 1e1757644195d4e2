//! For the command: a URL over its own client, and the questions of `tenure doctor`.

use std::time::Duration;

use http::header::CONNECTION;
use http::{HeaderValue, Method, Request, Response};
use hyper::body::Body;
use serde_json::json;

use super::Kubernetes;
use super::api::{API_GROUP_PATH, Api};
use super::connection::{BoxError, Connection, request};
use super::errors::NO_RIGHTS_NEEDED;
use super::lease::Kind;
use super::url::{self, Config, Pod};
use crate::base::env::{Env, Executor};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::store::wrappers::Lazy;

/// On how many new connections the servers are asked for their clocks. Behind a load balancer, each may reach another
/// server.
const CONNECTIONS: usize = 12;

/// A `kubernetes://` URL.
#[derive(Clone, Debug)]
pub struct KubernetesUrl(Config);

impl KubernetesUrl {
    /// Reads the URL, and opens nothing.
    ///
    /// # Errors
    ///
    /// If it is invalid, or of another store.
    pub fn parse(url: &str) -> Result<Self> {
        url::parse(url).map(Self)
    }

    /// Whether neither the URL nor a pod says how to reach the server.
    pub fn needs_kubeconfig(&self) -> bool {
        !self.0.has_connection_options() && Pod::here().is_none()
    }

    /// The namespace of the URL, or else that of the pod.
    pub fn namespace(&self) -> Option<String> {
        if let Some(namespace) = &self.0.namespace {
            return Some(namespace.clone());
        }
        let (namespace, _endpoint) = self.0.clone().complete(Pod::here).ok()?;
        Some(namespace)
    }

    /// As [`Kubernetes::over`], with the URL's `skew`, and its namespace if it has one. It sends nothing.
    ///
    /// `send` and its futures run on tenure's thread, and must not block. If they build a client, its tasks also run on
    /// that thread.
    ///
    /// # Errors
    ///
    /// If the namespace is invalid.
    pub fn over<F, B, E>(
        &self,
        default_namespace: &str,
        send: impl Fn(Request<Vec<u8>>) -> F + Send + Sync + 'static,
    ) -> Result<Kubernetes>
    where
        F: Future<Output = Result<Response<B>, E>> + Send + 'static,
        B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
        E: Into<BoxError>,
    {
        let namespace = url::checked_namespace(self.0.namespace.as_deref().unwrap_or(default_namespace))?;
        Ok(Kubernetes::new(Connection::over(send), namespace, self.0.skew, Executor::OwnThread))
    }

    /// As [`Lazy::with`], but `open` runs on tenure's thread.
    pub fn lazy<F>(open: impl Fn() -> F + Send + Sync + 'static) -> Lazy
    where
        F: Future<Output = Result<Kubernetes>> + Send + 'static,
    {
        Lazy::on(Executor::OwnThread, "kubernetes", open)
    }
}

/// The state of the API servers, as one account sees it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct KubernetesHealth {
    /// The store's namespace.
    pub namespace: String,
    /// Those of `get`, `create`, `update`, `list` and `delete` that the account does not have for all Leases there.
    pub missing_rights: Vec<&'static str>,
    /// How far the clocks may be apart.
    pub skew: Duration,
    /// The clocks that answered are at least so far apart. It is zero for equal clocks, and may be up to 2 s too low.
    pub clocks_apart: Duration,
    /// How many new connections were asked for their clock.
    pub connections: usize,
}

impl KubernetesHealth {
    /// Asks the servers. The caller sets the time limit.
    ///
    /// # Errors
    ///
    /// Those of the store.
    ///
    /// # Cancel safety
    ///
    /// It changes nothing.
    pub async fn of(store: &Kubernetes) -> Result<Self> {
        let skew = store.skew;
        let health = store.run_in_task(|inner| async move {
            let api = &inner.api;
            let missing_rights = missing_rights(api).await?;
            let clocks_apart = clocks_apart(api).await?;
            Ok(Self { namespace: api.namespace.clone(), missing_rights, skew, clocks_apart, connections: CONNECTIONS })
        });
        health.await
    }

    /// Deletes the Lease of a lock, with its last fence. So nobody may ever use that name again.
    ///
    /// # Errors
    ///
    /// Those of the store.
    ///
    /// # Cancel safety
    ///
    /// The Lease may stay.
    pub async fn delete_trial(store: &Kubernetes, key: &Key) -> Result<()> {
        let name = Kind::Lock.lease_name(key);
        store.run_in_task(|inner| async move { inner.api.remove(Kind::Lock, &name).await }).await
    }
}

/// Asks the server which rights on Leases the account lacks.
async fn missing_rights(api: &Api) -> Result<Vec<&'static str>> {
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let mut missing = Vec::new();
    for verb in ["get", "create", "update", "list", "delete"] {
        let right =
            json!({ "namespace": api.namespace, "group": "coordination.k8s.io", "resource": "leases", "verb": verb });
        let review = json!({ "spec": { "resourceAttributes": right } });
        let answer = api.connection.send(request(Method::POST, path, Some(&review))).await?;

        let Some(is_allowed) = answer.body["status"]["allowed"].as_bool() else {
            // Asking needs only a login, so the error must not advise the user to add rights on Leases.
            return Err(api.explain_answer(&answer, NO_RIGHTS_NEEDED));
        };
        if !is_allowed {
            missing.push(verb);
        }
    }
    Ok(missing)
}

/// How far the clocks of the API servers are apart at least.
///
/// This asks for the time on several new connections, each of which may reach another server. Each answer gives a range
/// for the offset of that server's clock from ours. If two ranges do not overlap, the clocks differ by at least the gap
/// between them.
async fn clocks_apart(api: &Api) -> Result<Duration> {
    const SECOND: i64 = 1_000_000;
    let our_clock = || Env::system().now().0 as i64;

    // In microseconds. The widest gap between two ranges lies between these two ends.
    let mut highest_lower_end = i64::MIN;
    let mut lowest_upper_end = i64::MAX;
    for _ in 0..CONNECTIONS {
        let mut probe = request(Method::GET, API_GROUP_PATH, None);
        let sent = our_clock();
        // With this header, the request gets a new connection.
        probe.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        let server_time = api.connection.send(probe).await?.server_time()? as i64;
        let received = our_clock();

        // The offset is the server's time minus ours. It is lowest if the server has read its clock as late as
        // `received`.
        let lower_end = server_time - received;
        // It is highest if the server has read its clock as early as `sent`. We add a second, because `server_time` is
        // rounded down.
        let upper_end = server_time + SECOND - sent;
        highest_lower_end = highest_lower_end.max(lower_end);
        lowest_upper_end = lowest_upper_end.min(upper_end);
    }

    // The difference is negative if all ranges overlap.
    let apart = (highest_lower_end - lowest_upper_end).max(0);
    Ok(Duration::from_micros(apart as u64))
}
