//! The lines with a [mistake](Job::mistake), which a starting daemon doesn't run.

use std::rc::Rc;

use tenure::Client;
use tenure::job::AlertReason;

use super::alerts::{Alerts, Topic};
use super::crontab::Job;
use super::lines::Lines;
use super::log::Log;
use crate::shared::exit::{Failure, Result};

/// Returns the lines, without withholding those whose only fault is a name that the store already has.
pub(super) async fn restore_known_jobs(client: &Client, lines: &Lines) -> Result<Lines> {
    let mut lines = lines.clone();
    for job in std::mem::take(&mut lines.withheld) {
        let is_only_about_secrecy = job.mistake.as_ref().is_some_and(|mistake| mistake.is_only_about_secrecy);
        if is_only_about_secrecy && is_stored(client, &job).await? {
            lines.add(job);
        } else {
            lines.withheld.push(job);
        }
    }
    Ok(lines)
}

async fn is_stored(client: &Client, job: &Job) -> Result<bool> {
    match has_job_for_any_host(client, job).await {
        Ok(is_stored) => Ok(is_stored),
        Err(error) if error.is_transient() => Err(Failure::from(error)),
        // One line must not keep the daemon from starting.
        Err(_) => Ok(false),
    }
}

async fn has_job_for_any_host(client: &Client, job: &Job) -> tenure::Result<bool> {
    let mut names = vec![job.name.clone()];
    if let Some(line_name) = job.name_without_host() {
        names.push(line_name.to_owned());
        names.extend(client.machines().await?.iter().map(|machine| format!("{line_name}@{}", machine.host)));
    }
    for name in names {
        if client.job(name).info().await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// If every line is withheld, raises their alerts and fails. A daemon that runs nothing shouldn't look healthy.
pub(super) async fn refuse_if_nothing_is_left(
    client: &Client,
    lines: &Lines,
    alerts: &Alerts<'_>,
    log: &Log,
) -> Result<()> {
    let Some(first) = lines.withheld.first().filter(|_| lines.all().next().is_none()) else { return Ok(()) };
    report(lines, alerts, log);
    alerts.stop();
    alerts.until_finished().await;
    // The daemon that starts once the file is fixed resolves the incidents.
    let _ = alerts.incidents.update_list(client).await;
    Err(Failure::usage(format!("{} has no line that can run. Fix the lines that are reported above", first.file)))
}

/// Logs each line with a mistake, and runs the hooks of those that are withheld.
pub(super) fn report(lines: &Lines, alerts: &Alerts<'_>, log: &Log) {
    for job in lines.all() {
        if let Some(mistake) = &job.mistake {
            let message =
                format!("{}:{}: this line runs, but fails every reload: {}", job.file, job.line, mistake.message);
            log.event("warning", &message);
        }
    }
    for job in &lines.withheld {
        let Some(mistake) = &job.mistake else { continue };
        // The job's own name is wrong, or must not be shown.
        let place = format!("{}:{}", job.file, job.line);
        let cause = format!("this line is not run: {}", mistake.message);
        log.job_event("withheld", &place, &format!("{place}: {cause}"));
        // The line's own hook may need something that only its machines have.
        let line =
            if lines.is_for_this_machine(job) { Rc::new(job.renamed(&place)) } else { lines.stand_in(job, &place) };
        alerts.raise(&line, Topic::Withheld, AlertReason::Error, cause);
    }
}
