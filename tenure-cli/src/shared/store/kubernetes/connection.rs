//! The store over kube's client, which logs in again when its credentials have expired.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};

use hyper::{Request, Response, StatusCode};
use kube::client::{AuthError, Body};
use kube::config::ExecConfig;
use tenure::internals::{Cause, KubernetesUrl, because};
use tenure::store::{Kubernetes, Store};
use tenure::{Error, ErrorKind, Result};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, Semaphore, oneshot};
use tokio::task::spawn_blocking;

use super::kubeconfig;
use crate::shared::clock;
use crate::shared::output::printable;

/// The time for the first answer, as in the library.
const CONNECT: Duration = Duration::from_secs(5);
/// The time for a request, with the login that it may need.
const REQUEST: Duration = Duration::from_secs(60);
/// The shortest time between two logins.
const LOGIN_PAUSE: Duration = Duration::from_secs(1);
/// How long a token is used before its file is read again, as in the library.
const FRESH: Duration = Duration::from_secs(60);
/// How much longer than an operation a credential plugin may take.
const PLUGIN: Duration = Duration::from_secs(15);
/// kube lacks some kinds of certificates and keys that kubectl has.
const ADVICE: &str = "Check that `kubectl get leases` works. If it does, run `kubectl proxy`, and use \
                      kubernetes://NAMESPACE?server=http://127.0.0.1:8001";

/// Whether an attempt to connect got no answer. The server may only be slow, so later attempts get more time.
static WAS_SILENT: AtomicBool = AtomicBool::new(false);

#[derive(Clone)]
struct Login {
    client: kube::Client,
    server: String,
    at: Instant,
    has_token_file: bool,
    /// Whether kube renews the credentials within a request.
    has_plugin: bool,
}

pub(super) async fn open(url: &KubernetesUrl) -> Result<Kubernetes> {
    let first = log_in().await?;
    let (login, runtime) = (Arc::new(Mutex::new(first.clone())), Handle::current());
    let store = url.over(first.client.default_namespace(), move |request| {
        let (sending, (mut reply, replied)) =
            (clock::timeout(REQUEST, send(login.clone(), request)), oneshot::channel());
        runtime.spawn(async move {
            tokio::select! {
                response = sending => drop(reply.send(response)),
                () = given_up(&mut reply, first.has_plugin) => {}
            }
        });
        async { replied.await.ok().flatten().unwrap_or_else(|| Err(silent("of the kubeconfig"))) }
    })?;
    let limit = if WAS_SILENT.load(Relaxed) { REQUEST / 2 } else { CONNECT };
    let answer = clock::timeout(limit, store.ping()).await;
    WAS_SILENT.fetch_or(answer.is_none(), Relaxed);
    answer.ok_or_else(|| silent(&first.server))??;
    Ok(store)
}

/// Ends when nobody waits for the reply. But a few such requests go on for a while: a credential plugin may take longer than an
/// operation waits, and has to finish for the next one.
async fn given_up<T>(reply: &mut oneshot::Sender<T>, has_plugin: bool) {
    static PLACES: Semaphore = Semaphore::const_new(8);
    reply.closed().await;
    if has_plugin && let Ok(_place) = PLACES.try_acquire() {
        clock::sleep(PLUGIN).await;
    }
}

/// kube renews tokens that have an expiry, but neither certificates nor a token that somebody has replaced in the kubeconfig.
async fn send(shared: Arc<Mutex<Login>>, request: Request<Vec<u8>>) -> Result<Response<Body>> {
    let mut login = shared.lock().await.clone();
    if login.has_token_file {
        // While somebody replaces the files, the old token still works.
        login = recent(&shared, FRESH).await.unwrap_or(login);
    }
    if login.client.valid_until().is_none_or(|end| SystemTime::from(end) > clock::wall()) {
        let response = login.send(request.clone()).await?;
        if response.status() != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }
    }
    recent(&shared, LOGIN_PAUSE).await?.send(request).await
}

/// Logs in again, unless that was tried within `max_age`.
async fn recent(shared: &Mutex<Login>, max_age: Duration) -> Result<Login> {
    let mut latest = shared.lock().await;
    if clock::now() > latest.at + max_age {
        latest.at = clock::now();
        *latest = log_in().await?;
    }
    Ok(latest.clone())
}

impl Login {
    async fn send(&self, request: Request<Vec<u8>>) -> Result<Response<Body>> {
        self.client.send(request.map(Body::from)).await.map_err(|error| explain(&self.server, None, &error))
    }
}

/// Building a client runs the kubeconfig's credential plugin, and blocks until that ends.
async fn log_in() -> Result<Login> {
    let login = spawn_blocking(|| {
        let config = kubeconfig::read()?;
        let server = kubeconfig::server(&config) + if config.proxy_url.is_some() { " (behind a proxy)" } else { "" };
        let (plugin, has_token_file) = (config.auth_info.exec.clone(), config.auth_info.token_file.is_some());
        let has_plugin = plugin.is_some() || config.auth_info.auth_provider.is_some();
        let client = kube::Client::try_from(config).map_err(|error| explain(&server, plugin.as_ref(), &error))?;
        Ok(Login { client, server, at: clock::now(), has_token_file, has_plugin })
    });
    login.await.map_err(|error| unreachable("of the kubeconfig", &error.to_string()))?
}

/// kube's own texts would show a plugin's arguments, variables and output, and a proxy's password.
fn explain(server: &str, plugin: Option<&ExecConfig>, error: &kube::Error) -> Error {
    let causes = || std::iter::successors(Some(error as &dyn std::error::Error), |&error| error.source());
    let (kind, why) = match (causes().find_map(|cause| cause.downcast_ref::<AuthError>()), error) {
        // A plugin also fails while its own server is down, and a standby has to outlast that.
        (Some(AuthError::AuthExecRun { out, .. }), _) => {
            let said = printable(String::from_utf8_lossy(&out.stderr).trim());
            (ErrorKind::Unavailable, format!("its credential plugin failed ({}) {said:.300}", out.status))
        }
        (Some(AuthError::AuthExecParse(_)), _) => {
            (ErrorKind::Denied, "its credential plugin printed no credential".to_owned())
        }
        (Some(AuthError::AuthExecStart(cause)), _) => {
            let program = plugin.and_then(|plugin| plugin.command.as_ref()?.split(' ').next()).unwrap_or("it");
            let hint =
                plugin.and_then(|plugin| plugin.install_hint.as_ref()).map(|hint| format!(": {:.300}", hint.trim()));
            let why =
                format!("its credential plugin does not start: {cause}. Install {program}{}", hint.unwrap_or_default());
            (ErrorKind::Denied, why)
        }
        (Some(error), _) => (ErrorKind::Unavailable, error.to_string()),
        (None, kube::Error::ProxyProtocolUnsupported { .. } | kube::Error::ProxyProtocolDisabled { .. }) => {
            (ErrorKind::Invalid, "its proxy must begin with http://, https:// or socks5://".to_owned())
        }
        (None, kube::Error::Service(_) | kube::Error::HyperError(_)) => {
            return unreachable(server, &causes().last().unwrap_or(error).to_string());
        }
        (None, error) => (ErrorKind::Invalid, error.to_string()),
    };
    let why = why.trim_end_matches([' ', '.']);
    Error::new(kind, format!("cannot log in at {server} with the kubeconfig: {why}. {ADVICE}"))
}

fn silent(server: &str) -> Error {
    because(unreachable(server, "it is silent"), Cause::Silent)
}

fn unreachable(server: &str, why: &str) -> Error {
    let message = format!("the Kubernetes API server {server} cannot be reached: {why}. {ADVICE}");
    Error::new(ErrorKind::Unavailable, message)
}
