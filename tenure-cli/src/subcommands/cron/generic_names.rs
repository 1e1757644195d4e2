//! Keeps a new deployment from using default names that another application may have too.
//!
//! Naming the application renames its jobs, so that can only be demanded of a new deployment. A daemon never scans the
//! store, so it can't always tell, and then assumes that a fleet depends on the file.

use tenure::Client;
use tenure::internals::job::{is_file_in_use, mark_file_in_use};

use super::lines::Lines;
use crate::shared::exit::{Failure, Result};

pub(super) async fn refuse_if_new(client: &Client, lines: &Lines) -> Result<()> {
    // Releases up to 0.1.11 don't mark the file. If an upgrade may have renamed all its jobs, we can't find them.
    let Some(generic) = lines.all().find(|job| job.has_generic_name && job.has_stable_name) else { return Ok(()) };
    if !matches!(is_file_in_use(client, prefix_of(&generic.name)).await, Ok(false)) {
        return Ok(());
    }
    for job in lines.all() {
        // A line that has just been given --each-host used to run under its plain name.
        for name in [job.name.as_str()].into_iter().chain(job.name_without_host()) {
            let is_new = matches!(client.job(name).info().await, Ok(None));
            if !is_new {
                return Ok(());
            }
        }
    }

    Err(Failure::usage(format!(
        "{}: other applications may have a file with this name, and would then share its jobs. Name the application with \
         --app, or write TENURE_APP=NAME at the top of the file",
        generic.file
    )))
}

/// Lets later daemons start, even after an edit has renamed every job.
pub(super) async fn mark_as_in_use(client: &Client, lines: &Lines) {
    if let Some(generic) = lines.all().find(|job| job.has_generic_name) {
        // If this fails, the next daemon or reload does it.
        let _ = mark_file_in_use(client, prefix_of(&generic.name)).await;
    }
}

fn prefix_of(default_name: &str) -> &str {
    default_name.split_once('/').map_or(default_name, |(prefix, _)| prefix)
}
