//! `tenure extend`: makes a lease last longer.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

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
    let lease = repeat(store, async |client| {
        let mut lease = client.resume(ticket.clone()).await?;
        lease.extend(options.term.unwrap_or(ticket.term())).await?;
        Ok(lease)
    });
    let lease = lease.await?;
    if out.json {
        out.print(&about(&lease), "")?;
    }
    Ok(0)
}
