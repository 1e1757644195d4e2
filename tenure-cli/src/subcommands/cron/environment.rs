//! The folder, the variables and the shell with which a job's command or its hook starts.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, io};

use nix::unistd::{Uid, User};

use super::crontab::Job;
use super::reload_socket;
use crate::shared::process::{folder, systemd};
use crate::shared::store::{Choice, kubernetes, op_timeout};

pub(super) const DEFAULT_SHELL: &str = "/bin/sh";
/// We put this before the name of a variable that is for the command, and that `tenure run` must not use.
const HIDDEN: &str = "TENURE_CRON_";

/// A command must neither report to systemd in our name, nor replace our socket.
pub(super) fn hide_service(command: &mut Command) {
    command.env_remove(systemd::VARIABLE).env_remove(reload_socket::VARIABLE);
}

/// Sets our own folder and variables. The crontab's variables only add to ours, and replace none.
///
/// This is for a hook, which has to run even if the crontab's HOME or SHELL, or the folder of the release, is missing.
pub(super) fn set_ours(hook: &mut Command, job: &Job, store: &Choice) {
    let usual = usual_variables();
    if let Some(folder) = own_folder(&usual)
        && folder.is_dir()
    {
        hook.current_dir(folder);
    }
    hook.envs(usual);
    for (name, value) in job.variables() {
        let is_ours = env::var_os(name).is_some() || ["HOME", "SHELL", "PATH"].contains(&name);
        if !is_ours {
            hook.env(name, value);
        }
    }
    hook.envs(store.variables());
}

/// Sets the folder and the variables of the job's line.
///
/// Returns the words that start the line's shell, such as `/bin/sh -c`. The caller adds the text to run as the next word.
pub(super) fn set_of_line(run: &mut Command, job: &Job, store: &Choice) -> io::Result<Vec<String>> {
    let usual = usual_variables();
    if let Some(folder) = folder_of(job, &usual)? {
        run.current_dir(folder);
    }
    run.envs(usual);
    let restoring_script = set_variables(run, job, store);
    let shell = job.variable("SHELL").filter(|shell| !shell.is_empty()).unwrap_or(DEFAULT_SHELL);
    run.env("SHELL", shell);

    let mut words = Vec::new();
    if !restoring_script.is_empty() {
        // A first shell runs the script, and then replaces itself with the line's shell. The word `sh` is its `$0`.
        let script = format!("{restoring_script}exec \"$@\"");
        words.extend([DEFAULT_SHELL, "-c", &script, "sh"].map(str::to_owned));
    }
    words.extend([shell, "-c"].map(str::to_owned));
    Ok(words)
}

/// The variables that cron sets, and that our environment lacks.
fn usual_variables() -> BTreeMap<&'static str, OsString> {
    let Ok(Some(user)) = User::from_uid(Uid::effective()) else { return BTreeMap::new() };
    let usual = [("HOME", OsString::from(user.dir)), ("LOGNAME", OsString::from(user.name))];
    usual.into_iter().filter(|(name, _)| env::var_os(name).is_none()).collect()
}

/// The state in which the command must find a variable that has another value for `tenure run`.
enum ForCommand<'a> {
    Value(&'a str),
    Unset,
}

/// Sets the variables of the crontab and our store, and returns a script that has to run before the command.
///
/// `tenure run` must use our store, with its password, but the command must get the crontab's variables. So we rename some
/// variables, and the script restores their names. It contains no value, because other users can read arguments.
fn set_variables(run: &mut Command, job: &Job, store: &Choice) -> String {
    let url = store.absolute_url();
    let url_for_command = store.url_for_command();
    let mut hidden = BTreeMap::new();
    match &url_for_command {
        Some(same_url) if *same_url == url => {}
        Some(other_url) => {
            hidden.insert("TENURE_STORE", ForCommand::Value(other_url));
        }
        None => {
            hidden.insert("TENURE_STORE", ForCommand::Unset);
        }
    }

    let kube_context = kubernetes::context_variable();
    let uses_kubeconfig = kube_context.is_some();
    run.envs(op_timeout::variable());
    for (name, value) in job.variables() {
        if name == "TENURE_STORE" && url.starts_with("sqlite:") {
            // The command gets the absolute path, because the path in the crontab may mean another file in each release.
            hidden.insert(name, ForCommand::Value(&url));
        } else if chooses_store(name) || (uses_kubeconfig && may_change_login(name)) {
            hidden.insert(name, ForCommand::Value(value));
        } else {
            run.env(name, value);
        }
    }
    run.env("TENURE_STORE", &url).envs(kube_context);

    let mut script = String::new();
    for (name, for_command) in hidden {
        match for_command {
            ForCommand::Value(value) => {
                let hidden_name = format!("{HIDDEN}{name}");
                script += &format!("export {name}=\"${hidden_name}\"; unset {hidden_name}; ");
                run.env(hidden_name, value);
            }
            ForCommand::Unset => script += &format!("unset {name}; "),
        }
    }
    script
}

/// Whether a variable could change the store of `tenure run`, its login, or its time zones. A crontab sets PGHOST for `pg_dump`.
fn chooses_store(name: &str) -> bool {
    let is_postgres = name.starts_with("PG") && name.bytes().all(|letter| letter.is_ascii_uppercase());
    let is_pod = ["KUBERNETES_SERVICE_HOST", "KUBERNETES_SERVICE_PORT"].contains(&name);
    is_postgres || is_pod || ["TENURE_STORE", "HOME", "SSL_CERT_FILE", "SSL_CERT_DIR", "TZDIR"].contains(&name)
}

/// A kubeconfig's credential plugin may read any variable, such as PATH or AWS_PROFILE. So we hide all that a shell can restore.
fn may_change_login(name: &str) -> bool {
    let is_word = name.bytes().all(|letter| letter.is_ascii_alphanumeric() || letter == b'_');
    let is_valid_in_shell = is_word && !name.starts_with(|first: char| first.is_ascii_digit());
    let is_special =
        ["SHELL", "UID", "EUID", "PPID", "SHELLOPTS", "BASHOPTS"].contains(&name) || name.starts_with("TENURE_");
    is_valid_in_shell && !is_special
}

/// The folder of the command; `None` if it stays in the working directory of our process.
fn folder_of(job: &Job, usual: &BTreeMap<&str, OsString>) -> io::Result<Option<PathBuf>> {
    let home = job.variable("HOME").filter(|home| !home.is_empty()).map(PathBuf::from);
    let needs_our_folder = home.as_ref().is_none_or(|home| home.is_relative());
    if needs_our_folder {
        folder::check().map_err(io::Error::other)?;
    }
    let Some(home) = home else { return Ok(own_folder(usual)) };
    let path = folder::join(&home);
    if !path.is_dir() {
        return Err(io::Error::other(format!("the crontab's HOME, {}, is no folder", home.display())));
    }
    Ok(Some(path))
}

/// The folder of a command whose crontab has no HOME; `None` if it stays in the working directory of our process.
///
/// Cron starts commands in the home. But a container or a service that has chosen a working directory expects that one. So we only
/// choose the home if our working directory is the root.
fn own_folder(usual: &BTreeMap<&str, OsString>) -> Option<PathBuf> {
    let home = env::var_os("HOME").or_else(|| usual.get("HOME").cloned());
    let is_at_root = env::current_dir().is_ok_and(|folder| folder.parent().is_none());
    match home.map(PathBuf::from) {
        Some(home) if is_at_root && home.is_dir() => Some(home),
        _ => folder::followed().map(Path::to_owned),
    }
}
