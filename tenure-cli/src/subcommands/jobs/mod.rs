//! `tenure jobs`: did each job run, and when is it due? Its subcommands show a job's history, and change a job.

mod change;
mod history;
mod list;

use std::time::Duration;

use clap::{Args, Subcommand};
use tenure::Client;

use crate::shared::duration;
use crate::shared::exit::{Failure, Result};
use crate::shared::help::help;
use crate::shared::output::Output;
use crate::shared::store::{Choice, open_to_read};

/// The most names that are suggested for an unknown one.
const SUGGESTIONS: usize = 3;

/// List the jobs; show a job's history; trigger, retry, pause or resume it
#[derive(Debug, Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Jobs {
    /// Print one line for each job that has failed, is overdue or cannot be read, and exit with 78 if there is one
    #[arg(long)]
    check: bool,

    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the latest attempts of a job, its missed and skipped slots, and its latest failure
    History {
        /// The job's name
        name: String,
    },
    /// Run a job now, on a machine that keeps its schedule; exit with 75 if none begins it within 10s
    Trigger {
        /// The job's name
        name: String,
    },
    /// Allow the latest slot of a job one more attempt
    Retry {
        /// The job's name
        name: String,

        /// Do nothing unless the latest attempt has this fence, so that the command is safe to repeat
        #[arg(long, value_name = "FENCE")]
        after: Option<u64>,
    },
    /// Let no attempt of a job begin; a run that has begun goes on
    Pause {
        /// The job's name
        name: String,

        /// Why the job is paused, in at most 200 characters that others see
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        reason: String,

        /// End the pause after this time [default: at `tenure jobs resume`]
        #[arg(long = "for", value_name = "DUR", value_parser = duration::parse)]
        duration: Option<Duration>,
    },
    /// End the pause of a job
    Resume {
        /// The job's name
        name: String,
    },
    /// Delete the state, history and pause of a job; its current slot can then run again
    Forget {
        /// The job's name
        name: String,
    },
}

pub(crate) async fn jobs(store: &Choice, options: &Jobs, out: Output) -> Result<u8> {
    if options.check && options.action.is_some() {
        return Err(Failure::usage("--check looks at all jobs: give it without a subcommand"));
    }
    // A check that cron starts must be silent if all is well. With the default store, it probably looks at the wrong jobs.
    if !options.check || store.is_default() {
        out.say(&format!("using {}", store.name()));
    }
    if options.check {
        return list::check(&store.open_to_monitor().await?, out).await;
    }
    let client = open_to_read(store, out).await?;
    match &options.action {
        None => list::list(&client, out).await,
        Some(Action::History { name }) => history::history(&client, name, out).await,
        Some(Action::Trigger { name }) => change::trigger(&client, name, out).await,
        Some(Action::Retry { name, after }) => change::retry(&client, name, *after, out).await,
        Some(Action::Pause { name, reason, duration }) => change::pause(&client, name, reason, *duration, out).await,
        Some(Action::Resume { name }) => change::resume(&client, name, out).await,
        Some(Action::Forget { name }) => change::forget(&client, name, out).await,
    }?;
    Ok(0)
}

/// A default name has more parts than people remember, so this suggests names that contain the given one, or a misspelling of it.
async fn unknown(client: &Client, name: &str) -> Failure {
    let (jobs, part) = (client.jobs().await.unwrap_or_default(), name.to_lowercase());
    let is_near = |word: &str| strsim::osa_distance(word, &part) <= (part.len() / 3).min(2);
    let is_similar = |name: &str| {
        name.contains(&part) || is_near(name) || name.split(|letter: char| !letter.is_alphanumeric()).any(is_near)
    };
    let similar = jobs.iter().filter(|job| is_similar(&job.name.to_lowercase())).take(SUGGESTIONS);
    let similar: Vec<String> = similar.map(|job| format!("{:?}", job.name)).collect();
    let hint = if similar.is_empty() { ":".to_owned() } else { format!(". Did you mean {}?", similar.join(" or ")) };
    Failure::usage(format!("there is no job {name:?}{hint} `tenure jobs` lists the jobs of this store"))
}
