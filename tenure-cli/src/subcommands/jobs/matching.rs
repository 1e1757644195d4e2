//! `tenure jobs pause`, `resume` and `forget` with `--match`.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use serde::Serialize;
use tenure::internals::job::{forget_all, pause_all, resume_all};
use tenure::job::JobInfo;
use tenure::{Client, Key};

use super::list::pause_text;
use crate::shared::confirm::confirm;
use crate::shared::exit::{DECLINED, Failure, Result};
use crate::shared::open_incident;
use crate::shared::output::{Output, count, table};
use crate::shared::pattern::Pattern;

const PARALLEL_READS: usize = 64;

/// What happened to one job.
#[derive(Serialize)]
struct Row {
    name: String,
    changed: bool,
    /// If this is set, the job may or may not have changed.
    #[serde(serialize_with = "error_message")]
    error: Option<tenure::Error>,
    #[serde(skip)]
    text: String,
}

impl Row {
    fn changed(job: &JobInfo, text: String) -> Self {
        Self { name: job.name.clone(), changed: true, error: None, text }
    }

    fn unchanged(job: &JobInfo, text: String) -> Self {
        Self { changed: false, ..Self::changed(job, text) }
    }

    fn failed(job: &JobInfo, error: tenure::Error) -> Self {
        let text = format!("failed: {error}");
        Self { error: Some(error), ..Self::unchanged(job, text) }
    }
}

fn error_message<S: serde::Serializer>(error: &Option<tenure::Error>, serializer: S) -> Result<S::Ok, S::Error> {
    error.as_ref().map(ToString::to_string).serialize(serializer)
}

pub(super) async fn pause(
    client: &Client,
    pattern: &str,
    reason: &str,
    length: Option<Duration>,
    out: Output,
) -> Result<()> {
    let jobs = find(client, pattern).await?;
    let results = pause_all(client, &keys(&jobs)?, reason, length).await?;
    let row = |(job, result): (&JobInfo, tenure::Result<bool>)| match result {
        Ok(true) => Row::changed(job, "paused".to_owned()),
        Ok(false) => Row::unchanged(job, format!("already {}", pause_text(job).unwrap_or("paused".to_owned()))),
        Err(error) => Row::failed(job, error),
    };
    report("paused", jobs.iter().zip(results).map(row).collect(), out)?;
    out.say("attempts that have already started keep running. `tenure jobs` shows them");
    Ok(())
}

/// If `reason` is set, only resumes jobs that were paused with that reason.
pub(super) async fn resume(client: &Client, pattern: &str, reason: Option<&str>, out: Output) -> Result<()> {
    let mut jobs = find(client, pattern).await?;
    if let Some(reason) = reason {
        jobs.retain(|job| job.paused.as_ref().is_some_and(|pause| pause.reason == reason));
        if jobs.is_empty() {
            return Err(Failure::usage(format!(
                "no job that matches {pattern:?} is paused with the reason {reason:?}: `tenure jobs` shows each pause"
            )));
        }
    }

    let results = resume_all(client, &keys(&jobs)?).await;
    let row = |(job, result): (&JobInfo, tenure::Result<bool>)| match result {
        // The pause may have been somebody else's, and this is the last place that shows its reason.
        Ok(true) => Row::changed(job, format!("resumed; it was {}", pause_text(job).unwrap_or("paused".to_owned()))),
        Ok(false) => Row::unchanged(job, "not paused".to_owned()),
        Err(error) => Row::failed(job, error),
    };
    report("resumed", jobs.iter().zip(results).map(row).collect(), out)
}

pub(super) async fn forget(client: &Client, pattern: &str, is_confirmed: bool, out: Output) -> Result<u8> {
    let jobs = find(client, pattern).await?;
    if !is_confirmed && !ask_to_forget(&jobs, out)? {
        out.say("no job was forgotten");
        return Ok(DECLINED);
    }

    let results = forget_all(client, &keys(&jobs)?).await;
    let row = |(job, result): (&JobInfo, tenure::Result<()>)| match result {
        Ok(()) => Row::changed(job, "forgotten".to_owned()),
        Err(error) => Row::failed(job, error),
    };
    report("forgot", jobs.iter().zip(results).map(row).collect(), out)?;
    stream::iter(&jobs).for_each_concurrent(PARALLEL_READS, |job| open_incident::mention(client, &job.name, out)).await;
    Ok(0)
}

fn ask_to_forget(jobs: &[JobInfo], out: Output) -> Result<bool> {
    for job in jobs {
        out.report(&serde_json::json!({ "event": "matched", "name": job.name }), &format!("matches {}", job.name));
    }

    let number = count(jobs.len(), "job");
    let question = format!("Forget {number}? This deletes history and pauses, and current slots can run again.");
    confirm(&question, &format!("forget {number}"))
}

/// The jobs that match, sorted by name. Fails if there are none.
async fn find(client: &Client, pattern: &str) -> Result<Vec<JobInfo>> {
    let matcher = Pattern::new(pattern);
    let mut jobs = client.jobs().await?;
    jobs.retain(|job| matcher.matches(&job.name));
    if jobs.is_empty() {
        return Err(Failure::usage(format!(
            "no job matches {pattern:?}: the pattern must match a whole name, and `*` matches any text. `tenure jobs` \
             lists the jobs of this store"
        )));
    }
    Ok(jobs)
}

fn keys(jobs: &[JobInfo]) -> tenure::Result<Vec<Key>> {
    jobs.iter().map(|job| Key::new(job.name.as_str())).collect()
}

/// Prints all rows, and then fails if any job did.
fn report(verb: &str, rows: Vec<Row>, out: Output) -> Result<()> {
    let cells: Vec<_> = rows.iter().map(|row| vec![row.name.clone(), row.text.clone()]).collect();
    // A job's failure matters more than ours.
    let _ = out.print_json_or_text(&rows, &table(&["NAME", "RESULT"], &cells));

    let changed = rows.iter().filter(|row| row.changed).count();
    let summary = format!("{verb} {changed} of {}", count(rows.len(), "matching job"));
    let errors: Vec<tenure::Error> = rows.into_iter().filter_map(|row| row.error).collect();
    let Some(first) = errors.first() else {
        out.say(&summary);
        return Ok(());
    };

    let mut failure = Failure::from(first.clone());
    failure.message = format!("{summary}, and {} failed. The first error: {}", errors.len(), failure.message);
    Err(failure)
}
