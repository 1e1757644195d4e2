//! `tenure extend`: makes a lease last longer.
//!
//! A lease holds a lock between processes, for a time that is called its term. Its ticket is the secret text that resumes it.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use tenure::Client;

use crate::shared::exit::Result;
use crate::shared::help::help;
use crate::shared::lease::{about, repeat, term, ticket};
use crate::shared::output::Output;
use crate::shared::store::Choice;

/// Keep the lock of a ticket for longer
#[derive(Debug, Args)]
#[command(after_help = help!("../shared/lease/help.txt"))]
pub(crate) struct Extend {
    /// Keep it for at least this long from now [default: as `acquire` did]
    #[arg(long = "for", value_name = "DUR", value_parser = term)]
    term: Option<Duration>,
    /// Read the ticket from this file [default: from TENURE_TICKET]
    #[arg(long, value_name = "PATH")]
    ticket_file: Option<PathBuf>,
}

pub(crate) async fn extend(store: &Choice, options: &Extend, out: Output) -> Result<u8> {
    let ticket = ticket::read(options.ticket_file.as_deref())?;
    let term = options.term.unwrap_or(ticket.term());
    let extend = async |client: &Client| {
        let mut lease = client.resume(ticket.clone()).await?;
        lease.extend(term).await?;
        Ok(lease)
    };
    // `repeat` tries again through a short outage of the store.
    let lease = repeat(store, extend).await?;
    if out.json {
        let lease_as_json = about(&lease);
        let no_text = "";
        out.print(&lease_as_json, no_text)?;
    }
    Ok(0)
}
