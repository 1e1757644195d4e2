//! `tenure break`: takes a lock away from its holders.

use clap::Args;
use clap_complete::engine::ArgValueCandidates;
use tenure::internals::job::{break_with_cause, fence_of_holding_attempt};
use tenure::{Client, Fence};

use crate::shared::confirm::confirm;
use crate::shared::exit::{DECLINED, Failure, Result, STORE};
use crate::shared::help::help;
use crate::shared::identity;
use crate::shared::lock_names::lock_names;
use crate::shared::output::{Output, json, print};
use crate::shared::store::{StoreChoice, op_timeout, open_without_creating};
use crate::shared::view::job::what_follows;
use crate::shared::view::lock::{HolderJson, describe_holder, holders, holders_text};

const STOP_ADVICE: &str = "`tenure jobs stop` ends an attempt before its lock is freed and allows no further attempt, and \
                           `tenure jobs pause` keeps attempts from starting";

/// Take a lock away from its holders
#[derive(Debug, Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Break {
    /// The lock's name
    #[arg(add = ArgValueCandidates::new(lock_names))]
    name: String,
    /// Don't ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub(crate) async fn break_lock(store: &StoreChoice, options: &Break, out: Output) -> Result<u8> {
    let name = &options.name;
    out.say(&format!("using {}", store.name()));
    let reading_client = open_without_creating(store, out).await?;

    let held_by = holders(&reading_client, name).await?;
    let was_held = !held_by.is_empty();
    let attempt = if was_held { fence_of_holding_attempt(&reading_client, name).await } else { None };
    if was_held && !options.yes {
        if attempt.is_some() {
            out.say(&format!("{name} is a running job. {STOP_ADVICE}"));
        }
        let question = format!("Break the lock {name}, held by {}?", holders_text(&held_by));
        let is_confirmed = confirm(&question, "break the lock")?;
        if !is_confirmed {
            out.say(&format!("{name} was not broken"));
            return Ok(DECLINED);
        }
    }

    // The breaking client's `purpose` tells the holders who broke their lock.
    let client = op_timeout::client_builder(reading_client.store().clone()).purpose(identity::user()).build()?;
    let broken_holders = break_with_cause(&client, name, None).await?;
    if was_held && broken_holders.is_empty() {
        // Either the holders released the lock in the meantime, or their hold can't be broken.
        let held_by_now = holders(&client, name).await?;
        if held_by_now == held_by {
            return Err(cannot_break(&client, name, &held_by));
        }
    }

    if out.json {
        let holders: Vec<_> = broken_holders.iter().map(HolderJson::from).collect();
        print(&json(&holders))?;
    }
    if broken_holders.is_empty() {
        out.say(&format!("nobody holds {name}"));
    } else {
        let former_holders: Vec<String> = broken_holders.iter().map(describe_holder).collect();
        out.say(&format!("broke {name}, held by {}", holders_text(&former_holders)));
        if let Some(fence) = attempt {
            out.say(&job_advice(&client, name, fence).await);
        }
    }
    Ok(0)
}

/// Advice for an operator who broke the lock of the attempt with this fencing token. A stop can no longer reach it.
async fn job_advice(client: &Client, name: &str, fence: Fence) -> String {
    let job = client.job(name).info().await.ok().flatten();
    let mut advice = format!("{name} is a job, and its attempt may still be running. ");
    if let Some(next) = job.as_ref().and_then(|job| what_follows(job, Some(fence))) {
        advice += &format!("{next}. ");
    }

    advice += "Check on the former holder's machine that its processes have ended";
    if job.is_some_and(|job| job.paused.is_some()) {
        advice + ", and then use `tenure jobs resume`"
    } else {
        advice + ". Until then, `tenure jobs pause` keeps attempts from starting"
    }
}

fn cannot_break(client: &Client, name: &str, held_by: &[String]) -> Failure {
    let still_held = format!("{name} is still held by {}", holders_text(held_by));
    if tenure::internals::verifies_transactions(&**client.store()) {
        // Here a database transaction can hold a lock until it ends, and `still_held` already says how to end it.
        return Failure::new(STORE, still_held);
    }
    Failure::new(
        STORE,
        format!(
            "{still_held}, which uses another library, unless the value is your application's data. Delete the key in \
             Redis only if it is a lock"
        ),
    )
}
