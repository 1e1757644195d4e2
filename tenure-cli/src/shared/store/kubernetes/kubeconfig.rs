//! Chooses a cluster and a namespace as kubectl does, and then stays with them. A daemon that followed
//! `kubectl config use-context` would take its locks where the other machines do not look.

use std::env;
use std::io::{self, IsTerminal, stdin};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use kube::Config;
use kube::config::{ExecInteractiveMode, Kubeconfig, KubeconfigError};
use serde::{Deserialize, Serialize};
use tenure::{Error, ErrorKind, Result};

use super::{CONTEXT, VARIABLE, as_kubectl};

/// The choice of the first reading.
#[derive(Deserialize, Serialize)]
pub(super) struct Context {
    /// The value of KUBECONFIG.
    list: String,
    files: Vec<PathBuf>,
    pub(super) name: Option<String>,
    pub(super) server: String,
    pub(super) namespace: String,
}

/// The first call makes the choice, unless the `tenure` that has started us has made it with the same KUBECONFIG.
pub(super) fn context() -> Result<Context> {
    let known = CONTEXT.get().cloned().or_else(|| env::var(VARIABLE).ok());
    let context = match known.and_then(|text| serde_json::from_str::<Context>(&text).ok()) {
        Some(context) if context.list == list() => context,
        _ => current_context()?,
    };
    let text = serde_json::to_string(&context).map_err(|error| unusable(&context.files, &error.to_string()))?;
    CONTEXT.get_or_init(|| text);
    Ok(context)
}

/// Reads the files anew, because they may have new credentials. It blocks.
pub(super) fn read() -> Result<Config> {
    let context = context()?;
    let (_, mut config) = load(&context.files, context.name)?;
    if server(&config) != context.server {
        let message = format!(
            "the kubeconfig's context has moved from {} to {}, which may be another cluster. Restart tenure to use it",
            context.server,
            server(&config)
        );
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    as_kubectl::choose_login(&mut config).map_err(|why| unusable(&context.files, why))?;
    config.default_namespace = context.namespace;
    // The store obeys Retry-After itself, for all its requests together.
    config.default_retry = false;
    if let Some(plugin) = config.auth_info.exec.as_mut().filter(|_| !stdin().is_terminal()) {
        // kube would give the plugin our stdin, which belongs to the command.
        plugin.interactive_mode = Some(ExecInteractiveMode::Never);
    }
    Ok(config)
}

/// The warning if we have inherited another cluster or namespace than the kubeconfig chooses now. `namespace` is that of the URL.
pub(super) fn overruled(namespace: Option<&str>) -> Option<String> {
    env::var_os(VARIABLE)?;
    let place =
        |context: Context| format!("the namespace {} at {}", namespace.unwrap_or(&context.namespace), context.server);
    let (kept, current) = (place(context().ok()?), place(current_context().ok()?));
    (kept != current).then(|| {
        format!(
            "using {kept}, like the tenure that has started this one, although the kubeconfig now chooses {current}. To follow \
             it, unset {VARIABLE} in the script, or restart that tenure"
        )
    })
}

/// The server's address, without a login and a query.
pub(super) fn server(config: &Config) -> String {
    let url = config.cluster_url.to_string();
    let (scheme, rest) = url.split_once("://").unwrap_or(("https", &url));
    let address = rest.rsplit('@').next().and_then(|rest| rest.split('?').next()).unwrap_or_default();
    format!("{scheme}://{}", address.trim_end_matches('/'))
}

fn current_context() -> Result<Context> {
    let files: Vec<PathBuf> = match env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
        // Messages name only files that exist, because somebody may have put the contents of one into the variable.
        Some(list) => env::split_paths(&list).flat_map(std::path::absolute).filter(|file| may_exist(file)).collect(),
        None => env::home_dir().map(|home| home.join(".kube/config")).into_iter().collect(),
    };
    if files.is_empty() {
        let message = "this is no pod, and KUBECONFIG names no existing file. Set it to the path of a kubeconfig";
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    if files.iter().any(|file| file.metadata().is_ok_and(|found| found.file_type().is_fifo())) {
        let message = "the kubeconfig is a pipe, but tenure has to read it again for each login. Save it in a file";
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    let (name, config) = load(&files, None)?;
    Ok(Context { list: list(), files, name, server: server(&config), namespace: config.default_namespace })
}

/// The name and the settings of a context, by default of the current one.
fn load(files: &[PathBuf], name: Option<String>) -> Result<(Option<String>, Config)> {
    let explain = |error: KubeconfigError| match error {
        // The parser quotes the lines near the mistake, which may contain a token.
        KubeconfigError::Parse(_) => unusable(files, "its YAML is invalid, or one of its entries is incomplete"),
        error => unusable(files, &error.to_string()),
    };
    // Unlike kube, kubectl skips the files that do not exist.
    let read = |file| Kubeconfig::read_from(file).map(as_kubectl::without_empty_texts);
    let mut found = files.iter().filter(|file| may_exist(file)).map(read);
    let first = found.next().ok_or_else(|| unusable(files, "it does not exist"))?.map_err(explain)?;
    let mut merged = found.try_fold(first, |merged, next| merged.merge(next?)).map_err(explain)?;
    merged.current_context = name.or(merged.current_context);
    Ok((merged.current_context.clone(), as_kubectl::config(merged).map_err(explain)?))
}

fn list() -> String {
    env::var_os("KUBECONFIG").unwrap_or_default().to_string_lossy().into_owned()
}

fn may_exist(file: &Path) -> bool {
    file.try_exists().unwrap_or_else(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

fn unusable(files: &[PathBuf], why: &str) -> Error {
    let files = env::join_paths(files).unwrap_or_default();
    let message = format!(
        "this is no pod, and the kubeconfig {} cannot be used: {why}. Check it with `kubectl config view`, or name \
         another with KUBECONFIG",
        files.display()
    );
    Error::new(ErrorKind::Invalid, message)
}
