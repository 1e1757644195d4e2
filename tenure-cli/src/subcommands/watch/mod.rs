//! `tenure watch`: redraws the locks on a terminal, and prints a line for each change elsewhere.

use std::collections::BTreeMap;
use std::io::{IsTerminal, stdout};
use std::time::{Duration, SystemTime};

use clap::Args;
use clap_complete::engine::ArgValueCandidates;
use rustix::termios::tcgetwinsize;
use serde::Serialize;
use tenure::record::RequestId;
use tenure::{Client, Holder, LockInfo};

use crate::shared::clock::{self, timestamp};
use crate::shared::duration;
use crate::shared::exit::{Failure, Result};
use crate::shared::help::help;
use crate::shared::lock_names::lock_names;
use crate::shared::output::{Output, print, printable, unwrapped};
use crate::shared::store::{Choice, open_to_read};
use crate::shared::view::lock::{HolderJson, details, list, who};

/// Follow who holds and who waits
#[derive(Debug, Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Watch {
    /// The lock's name [default: all locks]
    #[arg(add = ArgValueCandidates::new(lock_names))]
    name: Option<String>,
    /// How often to read the store; shorter holds can be missed [default: 500ms; 5s on Kubernetes]
    #[arg(long, value_name = "DUR", value_parser = duration::parse)]
    interval: Option<Duration>,
}

/// Follows the store until the process is interrupted. If the store goes down, says so once and waits.
pub(crate) async fn watch(store: &Choice, options: &Watch, out: Output) -> Result<u8> {
    let name = options.name.as_deref();
    let interval = options.interval.unwrap_or_else(|| store.read_interval(Duration::from_millis(500)));
    if interval.is_zero() {
        return Err(Failure::usage("--interval must not be zero: give 500ms or so"));
    }
    // A wrong URL ends the command. Later errors may pass.
    open_to_read(store, out).await?;
    let redraw = !out.json && stdout().is_terminal();
    let (mut client, mut before, mut is_away) = (None, Entries::new(), false);
    loop {
        match read(store, &mut client, name).await {
            Ok(locks) => {
                if std::mem::take(&mut is_away) {
                    out.say("the store is back");
                }
                if redraw {
                    draw(&locks, name)?;
                } else {
                    let now = entries(&locks);
                    print_changes(&before, &now, out)?;
                    before = now;
                }
            }
            Err(error) if error.is_transient() => {
                if !std::mem::replace(&mut is_away, true) {
                    out.error(&Failure::from(error).message, None);
                }
            }
            Err(error) => return Err(error.into()),
        }
        clock::sleep(interval).await;
    }
}

async fn read(store: &Choice, client: &mut Option<Client>, name: Option<&str>) -> tenure::Result<Vec<LockInfo>> {
    if client.is_none() {
        *client = store.open_existing().await?;
    }
    let Some(client) = client else { return Ok(Vec::new()) };
    match name {
        Some(name) => Ok(vec![client.info(name).await?]),
        None => client.list().await,
    }
}

fn draw(locks: &[LockInfo], name: Option<&str>) -> Result<()> {
    let text = match (name, locks) {
        (Some(_), [lock]) => details(lock),
        _ => list(locks),
    };
    // More lines than the terminal has would scroll it. A terminal that does not know its height says 0.
    let rows = tcgetwinsize(stdout()).map_or(0, |size| usize::from(size.ws_row));
    let rows = if rows == 0 { usize::MAX } else { rows - 1 };
    let lines: String = text.lines().take(rows).map(|line| format!("\x1b[K{line}\n")).collect();
    // Go to the top left, clear each line before writing it, and clear the rest below.
    print(&format!("\x1b[H{}\x1b[J", unwrapped(&lines)))
}

/// All holders and waiters at one time.
type Entries = BTreeMap<(String, RequestId), Entry>;

struct Entry {
    holder: Holder,
    holds: bool,
    read_at: SystemTime,
}

fn entries(locks: &[LockInfo]) -> Entries {
    let mut entries = Entries::new();
    for lock in locks {
        for (holders, holds) in [(&lock.holders, true), (&lock.waiters, false)] {
            entries.extend(holders.iter().map(|holder| {
                let entry = Entry { holder: holder.clone(), holds, read_at: lock.read_at };
                ((lock.name.clone(), holder.id), entry)
            }));
        }
    }
    entries
}

fn print_changes(before: &Entries, now: &Entries, out: Output) -> Result<()> {
    for ((name, _), entry) in before.iter().filter(|(key, _)| !now.contains_key(*key)) {
        entry.print(name, if entry.holds { "ended" } else { "left" }, clock::wall(), out)?;
    }
    for (key, entry) in now {
        if before.get(key).is_none_or(|earlier| earlier.holds != entry.holds) {
            entry.print(&key.0, if entry.holds { "holds" } else { "waits" }, entry.read_at, out)?;
        }
    }
    Ok(())
}

impl Entry {
    fn print(&self, name: &str, change: &str, at: SystemTime, out: Output) -> Result<()> {
        #[derive(Serialize)]
        struct Change<'a> {
            change: &'a str,
            at: &'a str,
            name: &'a str,
            #[serde(flatten)]
            holder: HolderJson<'a>,
        }
        let at = &timestamp(at);
        let fence = self.holder.fence.map(|fence| format!(", fence {fence}")).unwrap_or_default();
        let text = printable(&format!("{at} {name} {change}: {}{fence}", who(&self.holder)));
        out.print(&Change { change, at, name, holder: HolderJson::from(&self.holder) }, &text)
    }
}
