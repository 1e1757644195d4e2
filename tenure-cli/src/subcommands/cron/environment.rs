//! The working directory, environment and shell for a job's command or hook.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, io};

use nix::unistd::{Uid, User};

use super::crontab::{DEFAULT_SHELL, Job};
use super::reload_socket;
use crate::shared::home::advice_if_inherited;
use crate::shared::identity;
use crate::shared::process::{folder, systemd};
use crate::shared::store::{StoreChoice, kubernetes, op_timeout, pin};

/// Prefix for variables that are meant for the command and that `tenure run` must not use.
const RENAMED_PREFIX: &str = "TENURE_CRON_";

/// A command must not notify systemd on our behalf, or replace our socket.
pub(super) fn remove_service_variables(command: &mut Command) {
    command.env_remove(systemd::VARIABLE).env_remove(reload_socket::VARIABLE);
}

/// Gives a hook the daemon's own directory and environment, plus the variables that identify our store. The crontab's
/// variables are only added where the daemon has none.
///
/// That way, the hook runs even if the crontab's HOME or SHELL, or the release directory, is missing or inaccessible.
pub(super) fn set_from_daemon(hook: &mut Command, job: &Job, store: &StoreChoice) {
    let login_variables = missing_login_variables();
    if let Some(folder) = default_folder(&login_variables)
        && folder::can_enter(&folder)
    {
        hook.current_dir(folder);
    } else if env::current_dir().is_err() || !folder::can_enter(Path::new(".")) {
        hook.current_dir("/");
    }

    hook.envs(login_variables);
    for (name, value) in job.variables() {
        let is_set_for_daemon = env::var_os(name).is_some();
        // A wrong value in one of these variables could keep the hook from running.
        let is_risky = ["HOME", "SHELL", "PATH"].contains(&name);
        if !is_set_for_daemon && !is_risky {
            hook.env(name, value);
        }
    }

    hook.envs(store.variables());
    if names_store(job) {
        hook.env_remove(pin::VARIABLE);
    }
}

/// Whether the crontab sets TENURE_STORE for this job, in which case no configuration file may override it.
fn names_store(job: &Job) -> bool {
    job.variable("TENURE_STORE").is_some_and(|url| !url.is_empty())
}

/// Sets the working directory and environment for the job's line.
///
/// Returns the shell invocation, such as `/bin/sh -c`, to which the caller appends the script.
pub(super) fn set_from_line(run: &mut Command, job: &Job, store: &StoreChoice) -> io::Result<Vec<String>> {
    let login_variables = missing_login_variables();
    if let Some(folder) = folder_of(job, &login_variables)? {
        folder::check_permission(&folder).map_err(io::Error::other)?;
        run.current_dir(folder);
    }

    run.envs(login_variables);
    let restoring_script = set_variables(run, job, store);
    let shell = job.shell();
    run.env("SHELL", shell);

    let mut words = Vec::new();
    if !restoring_script.is_empty() {
        // We start `/bin/sh -c SCRIPT sh SHELL -c TEXT`. The word `sh` becomes `$0`, and the words after it become
        // `$@`. So the first shell restores the variables, and then replaces itself with `SHELL -c TEXT`.
        let script = format!("{restoring_script}exec \"$@\"");
        words.extend([DEFAULT_SHELL, "-c", &script, "sh"].map(str::to_owned));
    }
    words.extend([shell, "-c"].map(str::to_owned));
    Ok(words)
}

/// Our user's HOME and LOGNAME, where our own environment lacks them. Cron sets both for every command.
fn missing_login_variables() -> BTreeMap<&'static str, OsString> {
    let Ok(Some(user)) = User::from_uid(Uid::effective()) else { return BTreeMap::new() };
    let login_variables = [("HOME", OsString::from(user.dir)), ("LOGNAME", OsString::from(user.name))];
    login_variables.into_iter().filter(|(name, _)| env::var_os(name).is_none()).collect()
}

/// What the command should see in a variable that has a different value for `tenure run`.
enum ForCommand<'a> {
    Value(&'a str),
    Unset,
}

/// Sets the environment for a `tenure run`, and returns a shell script that turns it into the command's environment.
///
/// `tenure run` must use the daemon's store and password, so no crontab variable may redirect it, yet the command must
/// see those variables. We pass them under temporary names, and the script renames them back. The script contains no
/// values, because other users can read a process's arguments.
fn set_variables(run: &mut Command, job: &Job, store: &StoreChoice) -> String {
    // This URL includes the password.
    let url = store.absolute_url();
    // This one may not. It's `None` if the command finds the store by itself, say in a configuration file.
    let url_for_command = store.url_for_command();

    let mut to_restore = BTreeMap::new();
    match &url_for_command {
        // The command inherits the TENURE_STORE that we set below, so there's nothing to restore.
        Some(same_url) if *same_url == url => {}
        Some(other_url) => {
            to_restore.insert("TENURE_STORE", ForCommand::Value(other_url));
        }
        None => {
            to_restore.insert("TENURE_STORE", ForCommand::Unset);
        }
    }

    // Only the command gets the pin, because the job's own lock must stay in our store.
    let pin = store.pin_for_command().filter(|_| !names_store(job));
    if let Some(pin) = &pin {
        to_restore.insert(pin::VARIABLE, ForCommand::Value(pin));
    }

    // `None` unless our store is Kubernetes and we have read a kubeconfig.
    let kube_context = kubernetes::context_variable();
    let uses_kubeconfig = kube_context.is_some();
    run.envs(op_timeout::variable());
    for (name, value) in job.variables() {
        if name == "TENURE_STORE" && url.starts_with("sqlite:") {
            // The daemon has checked that this is the same store, but the crontab's path may be relative, and so refer
            // to a different file in each release. Give the command our absolute URL.
            to_restore.insert(name, ForCommand::Value(url_for_command.as_ref().unwrap_or(&url)));
        } else if chooses_store(name) || name == identity::HOST_VARIABLE || (uses_kubeconfig && may_change_login(name))
        {
            // This could change `tenure run`'s store, credentials or host name, so only the command gets it.
            to_restore.insert(name, ForCommand::Value(value));
        } else {
            run.env(name, value);
        }
    }

    run.env("TENURE_STORE", &url).env_remove(pin::VARIABLE);
    if let Some((name, value)) = kube_context {
        run.env(name, value);
    }

    let mut script = String::new();
    for (name, for_command) in to_restore {
        match for_command {
            ForCommand::Value(value) => {
                let temporary_name = format!("{RENAMED_PREFIX}{name}");
                script += &format!("export {name}=\"${temporary_name}\"; unset {temporary_name}; ");
                run.env(temporary_name, value);
            }
            ForCommand::Unset => script += &format!("unset {name}; "),
        }
    }
    script
}

/// Whether a variable could change `tenure run`'s store, credentials or time zone data.
///
/// For example, a crontab may set PGHOST for `pg_dump`, but that must not change our Postgres server.
fn chooses_store(name: &str) -> bool {
    let is_postgres = name.starts_with("PG") && name.bytes().all(|letter| letter.is_ascii_uppercase());
    let is_pod = ["KUBERNETES_SERVICE_HOST", "KUBERNETES_SERVICE_PORT"].contains(&name);
    is_postgres || is_pod || ["TENURE_STORE", "HOME", "SSL_CERT_FILE", "SSL_CERT_DIR", "TZDIR"].contains(&name)
}

/// Whether to hide this variable from a `tenure run` that authenticates through a kubeconfig.
///
/// A credential plugin can read any variable, such as PATH or AWS_PROFILE, so we hide everything that a shell script
/// can restore. That excludes the shell's own variables and tenure's.
fn may_change_login(name: &str) -> bool {
    let is_word = name.bytes().all(|letter| letter.is_ascii_alphanumeric() || letter == b'_');
    let is_valid_in_shell = is_word && !name.starts_with(|first: char| first.is_ascii_digit());
    let is_special =
        ["SHELL", "UID", "EUID", "PPID", "SHELLOPTS", "BASHOPTS"].contains(&name) || name.starts_with("TENURE_");
    is_valid_in_shell && !is_special
}

/// The command's working directory: the crontab's HOME, or else the default. `None` means ours.
fn folder_of(job: &Job, login_variables: &BTreeMap<&str, OsString>) -> io::Result<Option<PathBuf>> {
    let home = job.variable("HOME").filter(|home| !home.is_empty()).map(PathBuf::from);
    let needs_working_directory = match &home {
        Some(home) => home.is_relative(),
        None => true,
    };
    if needs_working_directory {
        folder::check().map_err(io::Error::other)?;
    }

    let Some(home) = home else {
        let default = default_folder(login_variables);
        if let Some(path) = &default
            && !folder::can_enter(path)
            && let Some(advice) = advice_if_inherited(path)
        {
            return Err(io::Error::other(format!("this user cannot enter the directory {}. {advice}", path.display())));
        }
        return Ok(default);
    };
    let path = folder::resolve_in_current_release(&home);
    if !path.is_dir() {
        return Err(io::Error::other(format!("the crontab's HOME, {}, is no folder", home.display())));
    }
    Ok(Some(path))
}

/// The working directory if the crontab doesn't set HOME. `None` means ours.
///
/// Cron starts commands in the home directory, but a container or service that sets a working directory expects it to
/// be used. So we only pick the home directory if we're running in `/`.
fn default_folder(login_variables: &BTreeMap<&str, OsString>) -> Option<PathBuf> {
    let home = env::var_os("HOME").or_else(|| login_variables.get("HOME").cloned());
    let is_at_root = env::current_dir().is_ok_and(|folder| folder.parent().is_none());
    match home.map(PathBuf::from) {
        Some(home) if is_at_root && home.is_dir() => Some(home),
        // Keep the path unresolved, so that a symlink leads to the current release.
        _ => folder::followed_path().map(Path::to_owned),
    }
}
