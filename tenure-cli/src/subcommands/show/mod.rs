//! `tenure show`: shows one lock.

use clap::Args;
use clap_complete::engine::ArgValueCandidates;

use crate::shared::exit::Result;
use crate::shared::help::help;
use crate::shared::lock_names::lock_names;
use crate::shared::output::Output;
use crate::shared::store::{StoreChoice, open_without_creating};
use crate::shared::view::lock::{LockJson, details};

/// Show one lock with its holders and waiters
#[derive(Debug, Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Show {
    /// The lock's name
    #[arg(add = ArgValueCandidates::new(lock_names))]
    name: String,
}

pub(crate) async fn show(store: &StoreChoice, Show { name }: &Show, out: Output) -> Result<u8> {
    out.say(&format!("using {}", store.name()));
    let lock = open_without_creating(store, out).await?.info(name).await?;
    out.print_json_or_text(&LockJson::new(&lock, store.name()), &details(&lock))?;
    Ok(0)
}
