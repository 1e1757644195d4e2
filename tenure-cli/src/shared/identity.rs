//! The metadata that `tenure run` stores with its request, for `tenure ls` and similar.
//!
//! It adds the user and the program name to the library's fields. The program's arguments are never included, because
//! they may contain secrets.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use nix::unistd::{Uid, User};
use serde::Deserialize;
use serde_json::{Value, json};
use tenure::Holder;
use tenure::internals::{host_name, set_host_name};

use crate::shared::exit::Failure;

/// The program name recorded for a lease.
pub(crate) const ACQUIRE: &str = "tenure acquire";
pub(crate) const HOST_VARIABLE: &str = "TENURE_HOSTNAME";
/// Linux allows 64 bytes, and `tenure cron` may add a suffix.
const MAX_HOST_BYTES: usize = 72;
/// In bytes.
pub(crate) const MAX_PURPOSE_BYTES: usize = 256;

pub(crate) fn metadata(command: &OsStr, purpose: Option<&str>) -> String {
    let mut metadata = json!({ "host": host(), "pid": std::process::id(), "purpose": self::purpose(purpose) });
    for (name, value) in details(command) {
        metadata[name] = Value::String(value);
    }
    metadata.to_string()
}

/// The fields that the library's metadata lacks.
pub(crate) fn details(command: &OsStr) -> [(&'static str, String); 2] {
    let program = Path::new(command).file_name().unwrap_or(command).to_string_lossy();
    [("user", user()), ("program", program.into_owned())]
}

/// The given purpose, defaulting to a link to the current CI job.
pub(crate) fn purpose(given: Option<&str>) -> Option<String> {
    match given {
        Some(purpose) => Some(purpose.to_owned()),
        None => without_credentials(&job_link()?),
    }
}

/// A link to the current GitHub Actions run, GitLab job or Jenkins build.
fn job_link() -> Option<String> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    if variable("GITHUB_ACTIONS").is_some() {
        let server = variable("GITHUB_SERVER_URL")?;
        let repository = variable("GITHUB_REPOSITORY")?;
        let run = variable("GITHUB_RUN_ID")?;
        Some(format!("{server}/{repository}/actions/runs/{run}"))
    } else if variable("GITLAB_CI").is_some() {
        variable("CI_JOB_URL")
    } else if variable("JENKINS_URL").is_some() {
        variable("BUILD_URL")
    } else {
        None
    }
}

/// Strips the parts of a URL that may be secret: user, password, `;parameters`, query and fragment.
///
/// Returns `None` if it isn't HTTP(S), may still contain a password, or is too long to be a purpose.
fn without_credentials(link: &str) -> Option<String> {
    let (scheme, after_scheme) = link.split_once("://")?;
    if !["http", "https"].contains(&scheme) {
        return None;
    }

    let authority_end = after_scheme.find(['/', ';', '?', '#']).unwrap_or(after_scheme.len());
    let (authority, after_authority) = after_scheme.split_at(authority_end);
    // If the password contains a slash, as in `user:pass/word@host`, part of it is now in `after_authority`.
    if after_authority.contains('@') {
        return None;
    }

    let host = authority.rsplit('@').next()?;
    let path = after_authority.split([';', '?', '#']).next()?;
    let safe_link = format!("{scheme}://{host}{path}");
    (safe_link.len() <= MAX_PURPOSE_BYTES).then_some(safe_link)
}

pub(crate) fn user() -> String {
    let uid = Uid::effective();
    match User::from_uid(uid) {
        Ok(Some(user)) => user.name,
        Ok(None) | Err(_) => uid.to_string(),
    }
}

pub(crate) fn host() -> String {
    host_name()
}

/// Applies TENURE_HOSTNAME to this process.
pub(crate) fn choose_host_from_environment() -> Result<(), Failure> {
    let name = std::env::var_os(HOST_VARIABLE).unwrap_or_default();
    if !name.is_empty() {
        let name =
            parse_host(&name.to_string_lossy()).map_err(|why| Failure::usage(format!("{HOST_VARIABLE}: {why}")))?;
        set_host_name(&name);
    }
    Ok(())
}

pub(crate) fn parse_host(name: &str) -> Result<String, String> {
    let is_plain = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-~".contains(letter));
    if is_plain && name.len() <= MAX_HOST_BYTES {
        return Ok(name.to_owned());
    }
    Err(format!(
        "a host name has 1 to {MAX_HOST_BYTES} letters, digits, dots, hyphens or underscores, and starts with a letter or \
         a digit"
    ))
}

/// Gives a child process our host name, if that isn't the one it would find.
pub(crate) fn pass_host_to(child: &mut Command) {
    let host = host();
    if std::env::var_os(HOST_VARIABLE).is_some() || rustix::system::uname().nodename().to_string_lossy() != host {
        child.env(HOST_VARIABLE, host);
    }
}

/// Identifies the kernel's current boot. Containers on one machine share it. Only Linux has one.
pub(crate) fn boot() -> Option<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(id.get(..8)?.to_owned())
}

/// A holder's [`details`]. Empty for holders and waiters other than `tenure run`.
#[derive(Default, Deserialize)]
pub(crate) struct Program {
    pub(crate) user: Option<String>,
    pub(crate) program: Option<String>,
}

impl Program {
    pub(crate) fn of(holder: &Holder) -> Self {
        // Our metadata always includes a PID. If the library didn't find one, the metadata either isn't ours or was too
        // long for it to parse, so don't parse it here either.
        if holder.pid.is_none() {
            return Self::default();
        }
        serde_json::from_slice(&holder.meta).unwrap_or_default()
    }
}
