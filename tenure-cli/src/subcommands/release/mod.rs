//! `tenure release`: ends a lease.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use tenure::record::{self, Op};
use tenure::{Client, Key};

use crate::shared::clock;
use crate::shared::exit::{Failure, LOST, Result};
use crate::shared::help::help;
use crate::shared::lease::{receipt, repeat, ticket};
use crate::shared::output::Output;
use crate::shared::store::{Choice, op_timeout};

/// Release the lock of a ticket
#[derive(Debug, Args)]
#[command(after_help = help!("../../shared/lease/help.txt"))]
pub(crate) struct Release {
    /// Read the ticket from this file [default: from TENURE_TICKET]
    #[arg(long, value_name = "PATH")]
    ticket_file: Option<PathBuf>,
}

pub(crate) async fn release(store: &Choice, options: &Release, out: Output) -> Result<u8> {
    let ticket = ticket::read(options.ticket_file.as_deref())?;
    let mut was_held = false;
    let release = async |client: &Client| {
        let released = async {
            let mut lease = client.resume(ticket.clone()).await?;
            was_held = true;
            // First, so that nobody finds the lease gone and no receipt. Without one, a second release only reports a loss.
            let _ = receipt::leave(client, &ticket).await;
            lease.release().await
        };
        match released.await {
            Err(error) if error.is_lost() => {
                // A minority of a quorum may still have the lease, and cannot vote for the next holder until it is released.
                let (key, rest) = (Key::new(ticket.name())?, Op::Release(record::Release::new(ticket.id())));
                clock::timeout(op_timeout::or(op_timeout::DEFAULT), client.store().apply(&key, &rest)).await;
                Ok(was_held || receipt::exists(client, &ticket).await?)
            }
            released => released.map(|()| true),
        }
    };
    if !repeat(store, release).await? {
        let why = "it expired, somebody broke it, or it is in another store. Others may have held it meanwhile";
        return Err(Failure::new(LOST, format!("lost the lock {:?} before it was released: {why}", ticket.name())));
    }
    if out.json {
        out.print(&json!({ "name": ticket.name(), "fence": ticket.fence().get(), "already_released": !was_held }), "")?;
    }
    Ok(0)
}
