//! Which store to use, where that choice came from, and how it's passed on to child processes.

use std::env::VarError;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Access, AtFlags, CWD, accessat};
use tenure::internals::{Layout, has_secrets, needed_files, with_absolute_files, with_absolute_paths, without_secrets};
use tenure::{Client, ErrorKind};

use super::config::{self, Configured};
use super::name::StoreName;
use super::pin::{self, Pin};
use super::url::{is_kubernetes, scheme};
use super::{kubernetes, local, op_timeout, opening, paths};
use crate::shared::exit::{Failure, Result, STORE};
use crate::shared::home::advice_if_inherited;
use crate::shared::output::{self, Output};

/// A store that has been selected but not opened yet.
#[derive(Debug)]
pub(crate) struct StoreChoice {
    /// May contain a password.
    url: String,
    source: Source,
    /// The pin that we created as a daemon, or the inherited one that we're using.
    pin: Option<Pin>,
    is_for_cron_run: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    /// `--store`
    Option,
    /// `TENURE_STORE`
    Variable,
    File {
        path: PathBuf,
        /// Whether the file is world-readable.
        is_public: bool,
        /// The user's own configuration file, if we skipped it for lack of permission to search its directory.
        skipped: Option<PathBuf>,
    },
}

impl StoreChoice {
    fn new(url: String, source: Source) -> Self {
        Self { url, source, pin: None, is_for_cron_run: false }
    }

    fn from_file(Configured { url: store, path, is_public, skipped }: Configured) -> Result<Self> {
        let url = local::expand(&store)?;
        let pin = (store == local::NAME).then(|| Pin::new(&url, &url, Some(path.display().to_string())));
        Ok(Self { pin, ..Self::new(url, Source::File { path, is_public, skipped }) })
    }

    /// The store in TENURE_STORE, unless that is only a daemon's pin and our configuration names a different one.
    fn from_variable(store: &str) -> Result<Self> {
        let pin = Pin::inherited(store);
        if let Some(pin) = &pin
            && let Some(configured) = pin.overriding_store()?
        {
            return Self::from_file(configured);
        }
        Ok(Self { pin, ..Self::new(local::expand(store)?, Source::Variable) })
    }

    /// Like [`configured`](Self::configured), for subcommands that require a store.
    pub(crate) fn of(given: Option<&str>) -> Result<Self> {
        Self::configured(given)?.ok_or_else(not_configured)
    }

    /// Returns the configured store, if any. In order of precedence: `given` (from `--store`), `TENURE_STORE`, the
    /// user's configuration file, then the machine's.
    pub(crate) fn configured(given: Option<&str>) -> Result<Option<Self>> {
        let variable = match std::env::var("TENURE_STORE") {
            Ok(url) if url.is_empty() => None,
            Ok(url) => Some(url),
            Err(VarError::NotPresent) => None,
            Err(VarError::NotUnicode(_)) => {
                return Err(Failure::usage("TENURE_STORE is not valid UTF-8: set it to a URL"));
            }
        };

        let choice = if let Some(url) = given {
            Self::new(local::expand(url)?, Source::Option)
        } else if let Some(url) = variable {
            Self::from_variable(&url)?
        } else {
            let Some(configured) = config::first_store_in(config::files().into_iter())? else { return Ok(None) };
            Self::from_file(configured)?
        };

        if scheme(&choice.url) == "memory" {
            let message = "a memory: store provides no mutual exclusion, because each process has its own: use \
                           sqlite:PATH for processes on one machine, or redis://HOST for several machines";
            return Err(choice.invalid(message));
        }
        // Validate a URL from a file now, so that the error can name the file. Others are validated on use.
        if let Source::File { .. } = choice.source {
            choice.check_url()?;
        }
        Ok(Some(choice))
    }

    pub(crate) fn check_url(&self) -> Result<()> {
        Layout::of(&self.url).map_err(|error| self.name_config_file(error))?;
        Ok(())
    }

    /// Validates the URL and the files that it refers to, for services that can't wait for the store. The files aren't
    /// opened, because a pipe can only be read once.
    pub(crate) fn check(&self) -> Result<()> {
        self.check_url()?;
        for (option, path) in needed_files(&self.url) {
            if let Err(cause) = accessat(CWD, &path, Access::READ_OK, AtFlags::EACCESS) {
                // Omit the path, in case the user passed the secret itself.
                let message = format!(
                    "cannot read the file set by {option} in the store URL: {cause}. Use a file that this user can read"
                );
                return Err(self.invalid(&message));
            }
        }
        Ok(())
    }

    /// Explains why a SQLite file couldn't be opened or created, if its path is the problem.
    pub(crate) fn sqlite_path_problem(&self) -> Option<String> {
        paths::sqlite_path_problem(&self.url)
    }

    /// Warns if we ignored a setting that may select a different store: the kubeconfig's current context, or an
    /// inaccessible user configuration file. Also warns if a trailing comment ended up in a SQLite file's name.
    pub(crate) fn warn_about_ignored_settings(&self, out: Output) {
        kubernetes::warn_if_overruled(&self.url, out);
        if let Some(message) = paths::comment_problem(&self.url)
            && paths::sqlite_path(&self.url).is_some_and(|path| path.exists())
        {
            out.report(&serde_json::json!({ "event": "comment-in-store", "message": message }), &message);
        }
        if let Source::File { path, skipped: Some(skipped), .. } = &self.source {
            let usual_advice =
                "To silence this warning, grant that access, or set XDG_CONFIG_HOME to another directory";
            let advice = advice_if_inherited(skipped).unwrap_or_else(|| usual_advice.to_owned());
            let message = format!(
                "using the store from {}, because this user cannot access a parent directory of {}. {advice}",
                path.display(),
                skipped.display()
            );
            out.report(&serde_json::json!({ "event": "config-skipped", "message": message }), &message);
        }
    }

    /// Adds the configuration file's path to an error, since the user may not know that it exists.
    fn name_config_file(&self, error: tenure::Error) -> tenure::Error {
        let Source::File { path, .. } = &self.source else { return error };
        tenure::Error::with_source(error.kind(), format!("{error} (the store is from {})", path.display()), error)
    }

    fn invalid(&self, message: &str) -> Failure {
        let error = tenure::Error::new(ErrorKind::Invalid, message.to_owned());
        Failure::from(self.name_config_file(error))
    }

    /// The URL as given, including its password. `local` is expanded.
    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    pub(crate) fn is_quorum_or_ring(&self) -> bool {
        let scheme = scheme(&self.url).to_ascii_lowercase();
        matches!(scheme.as_str(), "redlock" | "redlocks" | "ring" | "rings")
    }

    /// The default polling interval: `usual`, or five seconds on Kubernetes, where the whole cluster shares the API
    /// server.
    pub(crate) fn default_poll_interval(&self, usual: Duration) -> Duration {
        if is_kubernetes(&self.url) { Duration::from_secs(5) } else { usual }
    }

    /// The store's name for messages, without any password.
    pub(crate) fn name(&self) -> StoreName {
        let store_from = match &self.source {
            Source::Option => "--store".to_owned(),
            Source::Variable => "TENURE_STORE".to_owned(),
            Source::File { path, .. } => path.display().to_string(),
        };
        StoreName::new(&self.url, store_from)
    }

    pub(crate) fn url_without_password(&self) -> String {
        let StoreName { store: url, .. } = self.name();
        url
    }

    /// The configuration file's path, if it's world-readable and the URL contains a password.
    pub(crate) fn public_password(&self) -> Option<std::path::Display<'_>> {
        match &self.source {
            Source::File { path, is_public: true, .. } if has_secrets(&self.url) => Some(path.display()),
            _ => None,
        }
    }

    /// Makes [`open`](Self::open) go easy on Postgres, where `tenure cron` starts a session for every run.
    pub(crate) fn for_cron_run(self) -> Self {
        Self { is_for_cron_run: true, ..self }
    }

    /// Opens the store for locking, creating the SQLite file if necessary.
    pub(crate) async fn open(&self) -> Result<Client> {
        let opened = if self.is_for_cron_run && opening::is_postgres(&self.url) {
            opening::open_postgres_for_cron_run(&self.url).await
        } else {
            opening::open(&self.url).await
        };
        opened.map_err(|error| {
            local::explain(&self.url, &error).unwrap_or_else(|| Failure::from(self.name_config_file(error)))
        })
    }

    /// Like `open`, for `tenure cron`, which must leave a small Postgres server enough connections for its runs and the
    /// application.
    pub(crate) async fn open_for_cron(&self) -> Result<Client> {
        if !opening::is_postgres(&self.url) {
            return self.open().await;
        }
        opening::open_postgres_for_cron(&self.url).await.map_err(|error| Failure::from(self.name_config_file(error)))
    }

    /// Opens the store for reading. Returns `None` for a SQLite file that doesn't exist yet.
    pub(crate) async fn open_existing(&self) -> tenure::Result<Option<Client>> {
        opening::open_existing(&self.url).await.map_err(|error| self.name_config_file(error))
    }

    /// Opens the store for monitoring. A missing file is an error, so that it isn't mistaken for a healthy store.
    pub(crate) async fn open_to_monitor(&self) -> Result<Client> {
        if opening::is_postgres(&self.url) {
            let opened = opening::open_postgres_to_monitor(&self.url).await;
            return opened.map_err(|error| Failure::from(self.name_config_file(error)));
        }
        self.open_existing().await?.ok_or_else(|| {
            let fix = "Check the path. If the file was removed, restart the programs that use it";
            Failure::new(STORE, format!("{} does not exist. {fix}", self.url_without_password()))
        })
    }

    /// The value of `TENURE_STORE` for the command, or `None` if a nested `tenure` would find the same store anyway.
    ///
    /// A password from `--store` is removed, because child processes inherit the environment and it often ends up in
    /// logs. The rest of the URL is still passed, so that a nested `tenure` fails instead of silently using another
    /// store.
    pub(crate) fn url_for_command(&self) -> Option<String> {
        if let Some(pin) = &self.pin {
            return Some(pin.url.clone());
        }
        match self.source {
            Source::File { .. } => None,
            // The password is already in the environment.
            Source::Variable => Some(self.absolute_url()),
            Source::Option => Some(without_secrets(&self.absolute_url())),
        }
    }

    /// Returns our configuration file if a `tenure` with the `changed` variables would miss it, and find either no
    /// store or the machine's. A file in the command's own home is a deliberate choice rather than a fallback.
    pub(crate) fn config_missed_with<'a>(&self, changed: impl Fn(&str) -> Option<&'a str>) -> Option<&Path> {
        let Source::File { path, .. } = &self.source else { return None };
        // A daemon passes a SQLite file on through its pin.
        if scheme(&self.url) == "sqlite" {
            return None;
        }
        let found = config::first_store_in(config::files_with(changed).into_iter()).ok()?;
        let falls_back =
            found.is_none_or(|found| found.path == Path::new(config::MACHINE_FILE) && found.url != self.url);
        falls_back.then_some(path)
    }

    /// The value of [`pin::VARIABLE`] that goes with [`url_for_command`](Self::url_for_command).
    pub(crate) fn pin_for_command(&self) -> Option<String> {
        self.pin.as_ref().map(output::json)
    }

    /// The environment variables that point a `tenure` in a command or hook at our store.
    pub(crate) fn variables<'a>(&self) -> impl Iterator<Item = (&'a str, String)> {
        let store = self.url_for_command().map(|url| ("TENURE_STORE", url));
        let kube_context = kubernetes::context_variable().map(|(name, value)| (name, value.to_owned()));
        // An inherited pin must not describe a TENURE_STORE that we have replaced.
        let replaces_pin = store.is_some() && std::env::var_os(pin::VARIABLE).is_some();
        let pin = self.pin_for_command().or(replaces_pin.then(String::new)).map(|pin| (pin::VARIABLE, pin));
        [store, pin, kube_context, op_timeout::variable()].into_iter().flatten()
    }

    /// The full URL, including its password, with absolute paths so that it works from any directory.
    pub(crate) fn absolute_url(&self) -> String {
        with_absolute_paths(&self.url)
    }

    /// Returns the same store with absolute paths in its URL, for a daemon.
    ///
    /// A deployment may start the daemon under a symlink such as `current`, and later repoint it at a new release.
    /// `folder` is the symlink's path, or `None` for our working directory.
    ///
    /// - A SQLite store's path is canonicalised, so that it always refers to the same file.
    /// - Password and certificate files may change with each release, so they're resolved against `folder`.
    /// - The path of a SQLite node in a quorum or ring is left alone, because all clients identify the node by it. If a
    ///   symlink in it is repointed, the open store notices that the file was replaced and rejects the node.
    pub(crate) fn with_absolute_paths(&self, folder: Option<&Path>) -> Self {
        let source = self.source.clone();
        if let Some(url) = paths::resolved_sqlite(&self.url) {
            let pin = match &source {
                Source::Option | Source::Variable => self.pin.clone(),
                Source::File { path, .. } => Some(Pin::new(&url, &self.url, Some(path.display().to_string()))),
            };
            return Self { pin, ..Self::new(url, source) };
        }

        let url = with_absolute_files(&self.url, folder.unwrap_or(Path::new(".")));
        Self::new(url, source)
    }

    /// Whether this is a quorum or ring with a SQLite node at a relative path.
    pub(crate) fn has_relative_nodes(&self) -> bool {
        Layout::of(&self.url).is_ok_and(|layout| paths::has_relative_nodes(&layout))
    }
}

pub(crate) fn not_configured() -> Failure {
    // If the variable is set here, it's empty. That's what CI systems do when a secret is missing.
    let cause = if std::env::var_os("TENURE_STORE").is_some() {
        Some("TENURE_STORE is empty, which can mean that a secret is missing".to_owned())
    } else {
        config::files().iter().find_map(|path| config::why_ignored(path))
    };
    let cause = cause.map(|cause| format!(" ({cause})")).unwrap_or_default();
    let files: Vec<String> = config::files().iter().map(|path| path.display().to_string()).collect();
    Failure::usage(format!(
        "no store is configured{cause}. To share locks between machines, pass a URL, as in `--store redis://HOST`. To \
         lock only among your own processes on this machine, pass `--store local`. You can also set either one in \
         TENURE_STORE, or as `store = \"…\"` in {}",
        files.join(" or ")
    ))
}

/// Opens the store, substituting an empty in-memory one for a SQLite file that doesn't exist yet.
pub(crate) async fn open_without_creating(store: &StoreChoice, out: Output) -> Result<Client> {
    if let Some(client) = store.open_existing().await? {
        return Ok(client);
    }
    out.say(&format!("{} does not exist yet", store.url_without_password()));
    Ok(Client::new(tenure::store::Memory::new()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_root_certificate_must_exist_if_postgres_is_verified_with_it() {
        for (url, is_missing) in [
            ("postgres://al@db1/shop?sslmode=verify-full&sslrootcert=missing", true),
            ("postgres://al@db1/shop?sslmode=verify-full&sslrootcert=system", false),
            ("postgres://al@db1/shop?sslmode=disable&sslrootcert=missing", false),
            ("postgres://al@%2Frun/shop?sslmode=verify-full&sslrootcert=missing", false),
        ] {
            assert_eq!(StoreChoice::new(url.to_owned(), Source::Option).check().is_err(), is_missing, "{url}");
        }
    }

    #[test]
    fn a_store_is_named_without_its_password() {
        let here = std::env::current_dir().unwrap();
        for (url, expected) in [
            ("sqlite:locks.db?create=true", &*format!("sqlite:{}/locks.db", here.display())),
            ("redis://:hunter2@db1:7000/3", "redis://db1:7000/3"),
            ("redlock://al:hunter2@a,b:7000,c", "redlock://a:6379,b:7000,c:6379"),
            ("ring:?node=redis%3A%2F%2F%3Ahunter2%40a&node=redis%3A%2F%2Fb", "ring:redis://a,redis://b"),
            ("hunter2@db1", "an invalid URL"),
        ] {
            let named = |by| StoreChoice::new(url.to_owned(), by).name().to_string();
            assert_eq!(named(Source::Option), format!("{expected} (from --store)"));
            let file = Source::File { path: "/etc/tenure/config.toml".into(), is_public: true, skipped: None };
            assert_eq!(named(file), format!("{expected} (from /etc/tenure/config.toml)"));
        }
    }

    #[test]
    fn the_command_gets_the_store_without_the_password() {
        let url_for_command = |url: &str, by| StoreChoice::new(url.to_owned(), by).url_for_command();
        for (url, expected) in [
            ("redis://db1", "redis://db1"),
            (
                "redis://:hunter,2@db1:7000/3?prefix=a&response_timeout=1s",
                "redis://db1:7000/3?prefix=a&response_timeout=1s",
            ),
            ("rediss://al%40ice:hunter2@db1", "rediss://al%40ice:@db1"),
            ("redis+unix:///run/r?user=bob&password=hunter2&db=1", "redis+unix:///run/r?user=bob&db=1"),
            ("redis+unix:///run/r?p%61ssword=hunter2", "redis+unix:///run/r"),
            ("redis-sentinel://:hunter2@a,b:7000/main?sentinel_password=hunter2", "redis-sentinel://a,b:7000/main"),
            ("postgres://al:hunter2@db1/shop?sslmode=require", "postgres://al@db1/shop?sslmode=require"),
            (
                "postgres://al@db1/shop?listen_url=postgres%3A%2F%2F%3Ahunter2%40db1",
                "postgres://al@db1/shop?listen_url=postgres%3A%2F%2Fdb1",
            ),
            ("redlock://a:hunter2@b,c:7000", "redlock://a:@b,c:7000"),
            ("etcd://al:hunter2@a,b:7000?prefix=app", "etcd://al@a,b:7000?prefix=app"),
            ("sqlite:/x@y/pass?create=true", "sqlite:/x@y/pass?create=true"),
        ] {
            assert_eq!(url_for_command(url, Source::Option).as_deref(), Some(expected));
            assert_eq!(url_for_command(url, Source::Variable).as_deref(), Some(url), "unchanged");
            let source = Source::File { path: PathBuf::new(), is_public: true, skipped: None };
            let is_public = StoreChoice::new(url.to_owned(), source).public_password().is_some();
            assert_eq!(is_public, url.contains("hunter"), "{url}");
        }
        let here = std::env::current_dir().unwrap();
        let absolute = Some(format!("sqlite:{}/locks.db?create=true", here.display()));
        assert_eq!(url_for_command("sqlite:locks.db?create=true", Source::Option), absolute);
        assert_eq!(
            url_for_command("sqlite:locks.db?create=true", Source::Variable),
            absolute,
            "the command may go elsewhere"
        );
    }
}
