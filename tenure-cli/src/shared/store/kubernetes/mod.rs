//! Opens `kubernetes://`. The library connects in a pod, and to a server that the URL names. Otherwise `kubeconfig.rs` chooses the
//! cluster, and `connection.rs` reaches it with kube. Only a build with `--cfg tenure_kubeconfig` has these two files.

#[cfg(tenure_kubeconfig)]
mod connection;
#[cfg(tenure_kubeconfig)]
mod kubeconfig;

use std::sync::OnceLock;

use tenure::Result;
use tenure::internals::{KubernetesUrl, without_secrets};
use tenure::store::Kubernetes;

#[cfg(tenure_kubeconfig)]
use self::connection::open as open_by_kubeconfig;

/// Passes [`CONTEXT`] on to our own child processes.
const VARIABLE: &str = "TENURE_KUBE_CONTEXT";
/// Describes the kubeconfig's context that this process uses. It contains no secret.
static CONTEXT: OnceLock<String> = OnceLock::new();

pub(crate) async fn open(url: &str) -> Result<Kubernetes> {
    let parsed = KubernetesUrl::parse(url)?;
    if parsed.needs_kubeconfig() { open_by_kubeconfig(&parsed).await } else { Kubernetes::connect(url).await }
}

/// The URL with the namespace and the server that the pod or the kubeconfig adds, and the name of the kubeconfig's context.
pub(super) fn describe(url: &str) -> (String, Option<String>) {
    let given = without_secrets(url);
    let Ok(parsed) = KubernetesUrl::parse(url) else { return (given, None) };
    let options = |before: char| given.split_once('?').map(|(_, all)| format!("{before}{all}")).unwrap_or_default();
    #[cfg(tenure_kubeconfig)]
    if parsed.needs_kubeconfig()
        && let Ok(context) = kubeconfig::context()
    {
        let namespace = parsed.namespace().unwrap_or(context.namespace);
        return (format!("kubernetes://{namespace}?server={}{}", context.server, options('&')), context.name);
    }
    (format!("kubernetes://{}{}", parsed.namespace().unwrap_or_default(), options('?')), None)
}

/// The variable with which another `tenure` uses our cluster and namespace, in any folder, and also after
/// `kubectl config use-context`. `None` unless a kubeconfig was read.
pub(crate) fn context_variable() -> Option<(&'static str, &'static str)> {
    Some((VARIABLE, CONTEXT.get()?))
}

#[cfg(not(tenure_kubeconfig))]
async fn open_by_kubeconfig(_url: &KubernetesUrl) -> Result<Kubernetes> {
    Err(tenure::Error::new(
        tenure::ErrorKind::Invalid,
        "kubernetes:// finds no API server, because this is no pod, and this build of tenure reads no kubeconfig. Use the \
         packaged command, or build it with RUSTFLAGS='--cfg tenure_kubeconfig'. Or run `kubectl proxy`, and use \
         kubernetes://NAMESPACE?server=http://127.0.0.1:8001",
    ))
}
