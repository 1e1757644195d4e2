//! `tenure break`: takes a lock away from its holders.

use std::io::{IsTerminal, Write, stderr, stdin};

use clap::Args;
use clap_complete::engine::ArgValueCandidates;

use crate::shared::exit::{DECLINED, Failure, Result, STORE};
use crate::shared::help::help;
use crate::shared::identity;
use crate::shared::lock_names::lock_names;
use crate::shared::output::{Output, json, print, printable};
use crate::shared::store::{Choice, op_timeout, open_to_read};
use crate::shared::view::lock::{HolderJson, by, holders, who};

/// Take a lock away from its holders
#[derive(Debug, Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Break {
    /// The lock's name
    #[arg(add = ArgValueCandidates::new(lock_names))]
    name: String,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub(crate) async fn break_lock(store: &Choice, Break { name, yes }: &Break, out: Output) -> Result<u8> {
    out.say(&format!("using {}", store.name()));
    let client = open_to_read(store, out).await?;
    let held_by = holders(&client, name).await?;
    if !yes && !held_by.is_empty() {
        if !stdin().is_terminal() {
            return Err(Failure::usage("cannot ask for confirmation without a terminal: give --yes to break the lock"));
        }
        let question = printable(&format!("Break the lock {name}, held{}?", by(&held_by)));
        let _ = write!(stderr(), "{question} [y/N] ");
        let mut answer = String::new();
        let read = stdin().read_line(&mut answer);
        if read.is_err() || !matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes") {
            out.say(&format!("{name} was not broken"));
            return Ok(DECLINED);
        }
    }
    // The notification to the holder names the purpose of the client that breaks its lock.
    let client = op_timeout::client(client.store().clone()).purpose(identity::user()).build()?;
    let broken = client.break_lock(name).await?;
    if broken.is_empty() && !held_by.is_empty() && holders(&client, name).await? == held_by {
        let by = by(&held_by);
        let message = match tenure::internals::verifies_transactions(&**client.store()) {
            // A verified transaction, whose description says how to end it.
            true => format!("{name} is still held{by}"),
            false => format!("{name} is still held{by}, which uses another library: delete the lock's key in Redis"),
        };
        return Err(Failure::new(STORE, message));
    }
    if out.json {
        print(&json(&broken.iter().map(HolderJson::from).collect::<Vec<_>>()))?;
    }
    out.say(&match broken.as_slice() {
        [] => format!("nobody holds {name}"),
        _ => format!("broke {name}, held{}", by(&broken.iter().map(who).collect::<Vec<_>>())),
    });
    Ok(0)
}
