//! Chooses a cluster and a namespace as kubectl does, and then stays with them. A daemon that followed
//! `kubectl config use-context` would take its locks where the other machines do not look.

use std::env;
use std::fs::File;
use std::io::{IsTerminal, stdin};
use std::path::PathBuf;

use kube::Config;
use kube::config::{ExecInteractiveMode, Kubeconfig, KubeconfigError};
use serde::{Deserialize, Serialize};
use tenure::{Error, ErrorKind, Result};

use super::{CONTEXT, VARIABLE};

/// The choice of the first reading.
#[derive(Deserialize, Serialize)]
pub(super) struct Context {
    files: Vec<PathBuf>,
    pub(super) name: Option<String>,
    pub(super) server: String,
    pub(super) namespace: String,
}

/// The first call makes the choice, unless the `tenure` that has started us has made it.
pub(super) fn context() -> Result<Context> {
    let known = CONTEXT.get().cloned().or_else(|| env::var(VARIABLE).ok());
    let context = match known.and_then(|text| serde_json::from_str(&text).ok()) {
        Some(context) => context,
        None => current_context()?,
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
    // kube would print this path, which may be a token in the wrong field.
    if config.auth_info.token.is_none()
        && config.auth_info.token_file.as_ref().is_some_and(|file| File::open(file).is_err())
    {
        return Err(unusable(&context.files, "its tokenFile cannot be read"));
    }
    // kube would panic.
    let login = serde_json::to_value(&config.auth_info).unwrap_or_default();
    if login["token"].as_str().is_some_and(|token| token.contains(char::is_control)) {
        return Err(unusable(&context.files, "its token has a line break or another control character"));
    }
    config.default_namespace = context.namespace;
    // The store obeys Retry-After itself, for all its requests together.
    config.default_retry = false;
    if let Some(plugin) = config.auth_info.exec.as_mut().filter(|_| !stdin().is_terminal()) {
        // kube would give the plugin our stdin, which belongs to the command.
        plugin.interactive_mode = Some(ExecInteractiveMode::Never);
    }
    Ok(config)
}

/// The server's address, without a login.
pub(super) fn server(config: &Config) -> String {
    let url = config.cluster_url.to_string();
    url.rsplit('@').next().unwrap_or_default().trim_end_matches('/').to_owned()
}

fn current_context() -> Result<Context> {
    let files: Vec<PathBuf> = match env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
        Some(list) => env::split_paths(&list).flat_map(std::path::absolute).collect(),
        None => env::home_dir().map(|home| home.join(".kube/config")).into_iter().collect(),
    };
    let (name, config) = load(&files, None)?;
    Ok(Context { files, name, server: server(&config), namespace: config.default_namespace })
}

/// The name and the settings of a context, by default of the current one.
fn load(files: &[PathBuf], name: Option<String>) -> Result<(Option<String>, Config)> {
    let explain = |error: KubeconfigError| match error {
        // The parser quotes the lines near the mistake, which may contain a token.
        KubeconfigError::Parse(_) => unusable(files, "its YAML is invalid"),
        error => unusable(files, &error.to_string()),
    };
    // Unlike kube, kubectl skips the files that do not exist.
    let mut found = files.iter().filter(|file| file.try_exists().unwrap_or(true)).map(Kubeconfig::read_from);
    let first = found.next().ok_or_else(|| unusable(files, "it does not exist"))?.map_err(explain)?;
    let mut merged = found.try_fold(first, |merged, next| merged.merge(next?)).map_err(explain)?;
    merged.current_context = name.or(merged.current_context);
    Ok((merged.current_context.clone(), Config::try_from(merged).map_err(explain)?))
}

fn unusable(files: &[PathBuf], why: &str) -> Error {
    let files = env::join_paths(files).unwrap_or_default();
    let message = format!(
        "this is no pod, and the kubeconfig {} cannot be used: {why}. Check it with `kubectl config view --minify`, or name \
         another with KUBECONFIG",
        files.display()
    );
    Error::new(ErrorKind::Invalid, message)
}
