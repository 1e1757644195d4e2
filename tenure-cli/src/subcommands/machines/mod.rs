//! `tenure machines`: lists the `tenure cron` daemons, and forgets retired hosts.

use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use serde_json::json;
use tenure::Client;
use tenure::job::MachineInfo;

use crate::shared::exit::Result;
use crate::shared::help::help;
use crate::shared::open_incident;
use crate::shared::output::{Output, count, table};
use crate::shared::store::{StoreChoice, open_without_creating};
use crate::shared::view::machine::{Crontab, Machine, MachineJson};
use crate::shared::{clock, duration};

const COMPLETION_TIMEOUT: Duration = Duration::from_secs(1);

/// List the machines that run `tenure cron`, or forget a retired one
#[derive(Debug, Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Machines {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Remove a host's stopped and down daemons from the list, and delete their --each-host jobs with their history
    ///
    /// A job is kept if it's paused or still running, or if a daemon that is running on the host has it too.
    Forget {
        /// The host name, as `tenure machines` shows it
        #[arg(add = ArgValueCandidates::new(host_names))]
        host: String,
    },
}

pub(crate) async fn machines(store: &StoreChoice, options: &Machines, out: Output) -> Result<u8> {
    out.say(&format!("using {}", store.name()));
    let client = open_without_creating(store, out).await?;
    match &options.action {
        None => list(&client, out).await?,
        Some(Action::Forget { host }) => forget(&client, host, out).await?,
    }
    Ok(0)
}

async fn list(client: &Client, out: Output) -> Result<()> {
    let machines = Machine::list(client).await?;
    if machines.is_empty() && !out.json {
        out.say("no `tenure cron` is listed in this store. Daemons of tenure 0.1 don't list themselves");
        return Ok(());
    }

    let header = ["HOST", "APP", "TAGS", "VERSION", "STATE", "STARTED", "CRONTAB", "RUNNING"];
    let rows: Vec<_> = machines.iter().map(row).collect();
    let json: Vec<_> = machines.iter().map(MachineJson::from).collect();
    out.print_json_or_text(&json, &table(&header, &rows))?;

    if machines.iter().any(|machine| machine.crontab == Crontab::Outnumbered) {
        out.say(
            "a crontab differs from the others of its application. Deploy the same file everywhere, and check the \
             daemon's log for a failed reload",
        );
    }
    if machines.iter().any(|machine| machine.crontab == Crontab::Tied) {
        out.say(
            "the machines of an application disagree about its crontab, and no version is the most common, so any of \
             them may be the right one. Deploy the same file everywhere, and check the daemons' logs for a failed \
             reload",
        );
    }
    Ok(())
}

fn row(Machine { info, crontab }: &Machine) -> Vec<String> {
    let mut state = info.state.as_str().to_owned();
    if info.ephemeral {
        state += " (ephemeral)";
    }
    if !info.state.is_running() {
        state += &format!(", last seen {}", ago(info, info.last_heartbeat));
    }
    let mark = match crontab {
        Crontab::Usual => "",
        Crontab::Outnumbered => ", DIFFERS",
        Crontab::Tied => ", DISAGREE",
    };

    let cells = [
        info.host.clone(),
        info.app.clone().unwrap_or_default(),
        info.tags.join(","),
        info.version.clone(),
        state,
        ago(info, info.started),
        format!("{} {}{mark}", info.file, info.crontab_digest),
        running_jobs(info),
    ];
    cells.into_iter().map(|cell| if cell.is_empty() { "-".to_owned() } else { cell }).collect()
}

fn ago(machine: &MachineInfo, time: SystemTime) -> String {
    let seconds = machine.read_at.duration_since(time).unwrap_or_default().as_secs();
    format!("{} ago", duration::text(Duration::from_secs(seconds)))
}

fn running_jobs(machine: &MachineInfo) -> String {
    let names = machine.running.join(", ");
    match machine.running_count.saturating_sub(machine.running.len()) {
        0 => names,
        unnamed if names.is_empty() => count(unnamed, "job"),
        unnamed => format!("{names} and {unnamed} more"),
    }
}

async fn forget(client: &Client, host: &str, out: Output) -> Result<()> {
    let forgotten = client.forget_machine(host).await?;
    out.say(&format!("forgot the machine {host}"));
    for job in &forgotten.deleted_jobs {
        out.say(&format!("deleted the job {job}"));
        open_incident::mention(client, job, out).await;
    }
    for job in &forgotten.kept_jobs {
        out.say(&format!("kept the job {job}, which is paused or in use. `tenure jobs forget` deletes it"));
    }

    let json = json!({ "host": host, "deleted_jobs": forgotten.deleted_jobs, "kept_jobs": forgotten.kept_jobs });
    if out.json { out.print_json_or_text(&json, "") } else { Ok(()) }
}

/// The listed hosts, for shell completion, or nothing if the store doesn't respond quickly.
fn host_names() -> Vec<CompletionCandidate> {
    let read = async {
        let client = StoreChoice::of(None).ok()?.open_existing().await.ok()??;
        client.machines().await.ok()
    };
    let machines = tenure::block_on(clock::timeout(COMPLETION_TIMEOUT, read)).flatten().unwrap_or_default();

    let mut hosts: Vec<String> = machines.into_iter().map(|machine| machine.host).collect();
    hosts.retain(|host| !host.contains(char::is_control));
    hosts.sort();
    hosts.dedup();
    hosts.into_iter().map(CompletionCandidate::new).collect()
}
