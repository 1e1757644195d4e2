//! Opens `kubernetes://` URLs. Inside a pod, or if the URL names a server, the library connects directly. Otherwise,
//! `kubeconfig.rs` selects the cluster and `connection.rs` connects to it using kube. The other files in this directory
//! are only compiled with the `kubeconfig` feature.

#[cfg(feature = "kubeconfig")]
mod as_kubectl;
#[cfg(feature = "kubeconfig")]
mod connection;
#[cfg(feature = "kubeconfig")]
mod kubeconfig;

use std::sync::OnceLock;

use serde::Serialize;
use tenure::Result;
use tenure::internals::{KubernetesUrl, without_secrets};
use tenure::store::Kubernetes;

#[cfg(feature = "kubeconfig")]
use self::connection::open as open_by_kubeconfig;
use crate::shared::output::Output;

/// The environment variable that passes [`CONTEXT`] to child processes.
const VARIABLE: &str = "TENURE_KUBE_CONTEXT";
/// Describes the kubeconfig context that this process uses. Contains no secrets.
static CONTEXT: OnceLock<String> = OnceLock::new();

pub(crate) async fn open(url: &str) -> Result<Kubernetes> {
    let parsed = KubernetesUrl::parse(url)?;
    if parsed.needs_kubeconfig() { open_by_kubeconfig(&parsed).await } else { Kubernetes::connect(url).await }
}

/// The cluster selected by a kubeconfig.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(not(feature = "kubeconfig"), allow(dead_code, reason = "this build cannot read a kubeconfig"))]
pub(super) struct Cluster {
    pub(super) context: String,
    pub(super) server: String,
}

/// Returns the URL as shown in messages, and the cluster if a kubeconfig selected one.
///
/// The namespace is filled in from the pod or the kubeconfig. Options that name files are removed, in case the user
/// passed a secret instead of a path.
pub(super) fn describe(url: &str) -> (String, Option<Cluster>) {
    let masked_url = without_secrets(url);
    let Ok(parsed) = KubernetesUrl::parse(url) else { return (masked_url, None) };

    // Only these two options are shown, because neither names a file.
    let is_shown = |option: &&str| option.starts_with("server=") || option.starts_with("skew=");
    let options = masked_url.split(['?', '&']).filter(is_shown).collect::<Vec<_>>().join("&");
    let shown_url = |namespace_of_kubeconfig: String| {
        // If the URL has no namespace and we're running in a pod, the library reads the pod's namespace.
        let namespace_of_url_or_pod = parsed.namespace();
        let namespace = namespace_of_url_or_pod.unwrap_or(namespace_of_kubeconfig);
        let url = format!("kubernetes://{namespace}?{options}");
        url.trim_end_matches('?').to_owned()
    };

    #[cfg(feature = "kubeconfig")]
    if parsed.needs_kubeconfig()
        && let Ok(kubeconfig::Context { name, server, namespace, .. }) = kubeconfig::context_of_process()
    {
        let cluster = Cluster { context: name.unwrap_or_default(), server };
        return (shown_url(namespace), Some(cluster));
    }
    let no_namespace = String::new();
    (shown_url(no_namespace), None)
}

/// Warns if the kubeconfig now selects a different cluster or namespace from the one inherited through [`VARIABLE`]. We
/// keep the inherited one, but only the user knows which was intended.
#[cfg(feature = "kubeconfig")]
pub(crate) fn warn_if_overruled(url: &str, out: Output) {
    let Ok(parsed) = KubernetesUrl::parse(url) else { return };
    if !parsed.needs_kubeconfig() {
        return;
    }
    if let Some(message) = kubeconfig::overruled(parsed.namespace().as_deref()) {
        out.report(&serde_json::json!({ "event": "other-context", "message": message }), &message);
    }
}

#[cfg(not(feature = "kubeconfig"))]
pub(crate) fn warn_if_overruled(_url: &str, _out: Output) {}

/// Returns the environment variable that pins a child `tenure` to our cluster and namespace, whatever its working
/// directory and even after `kubectl config use-context`. Returns `None` if no kubeconfig was read.
pub(crate) fn context_variable() -> Option<(&'static str, &'static str)> {
    Some((VARIABLE, CONTEXT.get()?))
}

#[cfg(not(feature = "kubeconfig"))]
async fn open_by_kubeconfig(_url: &KubernetesUrl) -> Result<Kubernetes> {
    Err(tenure::Error::new(
        tenure::ErrorKind::Invalid,
        "kubernetes:// cannot find an API server, because tenure is not running in a pod, and this build cannot read a \
         kubeconfig. Use the packaged CLI, or build it with `--features kubeconfig`. Alternatively, run \
         `kubectl proxy`, and use kubernetes://NAMESPACE?server=http://127.0.0.1:8001",
    ))
}
