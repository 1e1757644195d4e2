//! For the command: a URL over its own client, and the questions of `tenure doctor`.

use std::time::Duration;

use http::header::CONNECTION;
use http::{HeaderValue, Method, Request, Response};
use hyper::body::Body;
use serde_json::json;

use super::Kubernetes;
use super::api::GROUP;
use super::connection::{BoxError, Connection, request};
use super::lease::Kind;
use super::url::{self, Config, Pod};
use crate::base::env::{Env, Executor};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::store::wrappers::Lazy;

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
        !self.0.has_connection() && Pod::here().is_none()
    }

    /// The namespace of the URL, or else that of the pod.
    pub fn namespace(&self) -> Option<String> {
        self.0.namespace.clone().or_else(|| Some(self.0.clone().complete(Pod::here).ok()?.0))
    }

    /// As [`Kubernetes::over`], with the URL's `skew`, and its namespace if it has one. It sends nothing.
    ///
    /// `send` and its futures run on tenure's thread, and must not block. The tasks of a client that is built there run there too.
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
        let namespace = url::namespace(self.0.namespace.as_deref().unwrap_or(default_namespace))?;
        Ok(Kubernetes::new(Connection::over(send), namespace, self.0.skew, Executor::Thread))
    }

    /// As [`Lazy::with`], but `open` runs on tenure's thread.
    pub fn lazy<F>(open: impl Fn() -> F + Send + Sync + 'static) -> Lazy
    where
        F: Future<Output = Result<Kubernetes>> + Send + 'static,
    {
        Lazy::on(Executor::Thread, "kubernetes", open)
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
        let (skew, connections, env) = (store.skew, 12, Env::system());
        let health = store.run(|inner| async move {
            let (api, mut missing_rights) = (&inner.api, Vec::new());
            for verb in ["get", "create", "update", "list", "delete"] {
                let right = json!({ "namespace": api.namespace, "group": "coordination.k8s.io", "resource": "leases", "verb": verb });
                let review = json!({ "spec": { "resourceAttributes": right } });
                let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
                let answer = api.connection.send(request(Method::POST, path, Some(&review))).await?;
                if !answer.body["status"]["allowed"].as_bool().ok_or_else(|| api.refused(&answer, ""))? {
                    missing_rights.push(verb);
                }
            }
            // Each reply gives a lower and an upper bound for the offset of its server's clock from ours.
            let (mut fastest, mut slowest) = (i64::MIN, i64::MAX);
            for _ in 0..connections {
                let (mut ask, sent) = (request(Method::GET, GROUP, None), env.now());
                ask.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                let date = api.connection.send(ask).await?.date()? as i64;
                fastest = fastest.max(date - env.now().0 as i64);
                slowest = slowest.min(date + 1_000_000 - sent.0 as i64);
            }
            let clocks_apart = Duration::from_micros((fastest - slowest).try_into().unwrap_or(0));
            Ok(Self { namespace: api.namespace.clone(), missing_rights, skew, clocks_apart, connections })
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
        let name = Kind::Lock.name(key);
        store.run(|inner| async move { inner.api.remove(Kind::Lock, &name).await }).await
    }
}
