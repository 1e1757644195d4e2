//! The metadata that `tenure run` writes into the store with its request, for `tenure ls` and others.
//!
//! It has the fields of the library's own metadata, the user, and the program's name. It never has the program's
//! arguments: those may be secrets.

use std::ffi::OsStr;
use std::path::Path;

use nix::unistd::{Uid, User};
use serde::Deserialize;
use serde_json::{Value, json};
use tenure::Holder;

/// The program in the metadata of a lock across several steps.
pub(crate) const ACQUIRE: &str = "tenure acquire";
/// The longest purpose, in bytes.
pub(crate) const LONGEST_PURPOSE: usize = 256;

/// The metadata of this process, which is going to run `command`.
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

/// The purpose that was given, or else the link to the CI job that runs us.
pub(crate) fn purpose(given: Option<&str>) -> Option<String> {
    match given {
        Some(purpose) => Some(purpose.to_owned()),
        None => without_credentials(&job_link()?),
    }
}

/// The link to the CI job that runs us: the workflow run in GitHub Actions, the job in GitLab, or the build in Jenkins.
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

/// Removes the parts of a link that may be secret: user, password, `;parameters`, query and fragment.
///
/// Returns `None` if the link is no web link, may still contain a password, or is too long for a purpose.
fn without_credentials(link: &str) -> Option<String> {
    let (scheme, after_scheme) = link.split_once("://")?;
    if !["http", "https"].contains(&scheme) {
        return None;
    }

    let authority_end = after_scheme.find(['/', ';', '?', '#']).unwrap_or(after_scheme.len());
    let (authority, after_authority) = after_scheme.split_at(authority_end);
    // If a password contains a slash, as in `user:pass/word@host`, the split has put its end into `after_authority`.
    if after_authority.contains('@') {
        return None;
    }

    let host = authority.rsplit('@').next()?;
    let path = after_authority.split([';', '?', '#']).next()?;
    let safe_link = format!("{scheme}://{host}{path}");
    (safe_link.len() <= LONGEST_PURPOSE).then_some(safe_link)
}

/// The name of the user that we run as.
pub(crate) fn user() -> String {
    let uid = Uid::effective();
    match User::from_uid(uid) {
        Ok(Some(user)) => user.name,
        Ok(None) | Err(_) => uid.to_string(),
    }
}

pub(crate) fn host() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// The [`details`] of a holder; empty for holders and waiters that are no `tenure run`.
#[derive(Default, Deserialize)]
pub(crate) struct Program {
    pub(crate) user: Option<String>,
    pub(crate) program: Option<String>,
}

impl Program {
    pub(crate) fn of(holder: &Holder) -> Self {
        // The metadata of `tenure run` always has a pid. If the library has found none, the metadata is not ours, or
        // was too long for the library to parse. We do not parse such metadata either.
        if holder.pid.is_none() {
            return Self::default();
        }
        serde_json::from_slice(&holder.meta).unwrap_or_default()
    }
}
