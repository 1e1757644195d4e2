//! `tenure watch`: shows a live view of the locks on a terminal, or otherwise prints one line per change.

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
use crate::shared::output::{Output, json, print_or_exit, printable, unwrapped};
use crate::shared::reader::REST_FACTOR;
use crate::shared::store::{StoreChoice, open_without_creating};
use crate::shared::view::lock::{HolderJson, describe_holder, details, list};

const DEFAULT_INTERVAL: Duration = Duration::from_millis(500);

const GO_TO_TOP_LEFT: &str = "\x1b[H";
const CLEAR_LINE: &str = "\x1b[K";
const CLEAR_BELOW: &str = "\x1b[J";

/// Watch holders and waiters as they change
#[derive(Debug, Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Watch {
    /// The lock's name [default: all locks]
    #[arg(add = ArgValueCandidates::new(lock_names))]
    name: Option<String>,
    /// How often to poll the store; shorter holds can be missed [default: 500ms; 5s on Kubernetes]
    ///
    /// Listing all locks is expensive on a large store, because Redis has to scan all of its keys. Without a name, the pause
    /// is therefore at least four times as long as a listing takes.
    #[arg(long, value_name = "DUR", value_parser = duration::parse)]
    interval: Option<Duration>,
}

/// Polls the store until interrupted. An outage is reported once and waited out.
pub(crate) async fn watch(store: &StoreChoice, options: &Watch, out: Output) -> Result<u8> {
    let name = options.name.as_deref();
    let interval = options.interval.unwrap_or_else(|| store.default_poll_interval(DEFAULT_INTERVAL));
    if interval.is_zero() {
        return Err(Failure::usage("--interval must not be zero: use a value such as 500ms"));
    }

    // Fail early on a bad URL. Don't keep the client: if the SQLite file doesn't exist yet, it's backed by an empty
    // in-memory store that would never show a lock.
    open_without_creating(store, out).await?;

    let redraws_screen = !out.json && stdout().is_terminal();
    let mut client = None;
    let mut previous_entries = Entries::new();
    let mut is_store_down = false;
    let mut previous_read_took = Duration::MAX;
    loop {
        let began = clock::now();
        let mut pause = interval;
        match open_and_read(store, &mut client, name).await {
            Ok(locks) => {
                if name.is_none() {
                    let took = clock::now() - began;
                    // One slow read says nothing about the store's load: we may have been suspended with Ctrl-Z.
                    pause = interval.max(REST_FACTOR * took.min(previous_read_took));
                    previous_read_took = took;
                }
                if is_store_down {
                    is_store_down = false;
                    out.say("the store is back");
                }
                if redraws_screen {
                    draw(&locks, name)?;
                } else {
                    let current_entries = entries(&locks);
                    print_changes(&previous_entries, &current_entries, out)?;
                    previous_entries = current_entries;
                }
            }
            Err(error) if error.is_transient() => {
                if !is_store_down {
                    is_store_down = true;
                    out.error(&Failure::from(error).message);
                }
            }
            Err(error) => return Err(Failure::from(error)),
        }
        clock::sleep(pause).await;
    }
}

/// Reads the lock `name`, or all locks, opening `client` first if necessary.
async fn open_and_read(
    store: &StoreChoice,
    client: &mut Option<Client>,
    name: Option<&str>,
) -> tenure::Result<Vec<LockInfo>> {
    if client.is_none() {
        *client = store.open_existing().await?;
    }
    // A SQLite file that does not exist yet has no locks.
    let Some(client) = client else { return Ok(Vec::new()) };
    match name {
        Some(name) => Ok(vec![client.info(name).await?]),
        None => client.list().await,
    }
}

/// Overwrites the screen with the details of the lock `name`, or with a table of all locks.
fn draw(locks: &[LockInfo], name: Option<&str>) -> Result<()> {
    let text = match (name, locks) {
        (Some(_), [lock]) => details(lock),
        _ => list(locks),
    };

    // Avoid scrolling, and leave the last row for the cursor.
    let max_lines = match terminal_height() {
        Some(height) => height - 1,
        None => usize::MAX,
    };
    let lines: String = text.lines().take(max_lines).map(|line| format!("{CLEAR_LINE}{line}\n")).collect();
    // `unwrapped` makes the terminal truncate long lines, so each takes one row.
    print_or_exit(&format!("{GO_TO_TOP_LEFT}{}{CLEAR_BELOW}", unwrapped(&lines)))
}

fn terminal_height() -> Option<usize> {
    let size = tcgetwinsize(stdout()).ok()?;
    // A terminal reports 0 if its height is unknown.
    if size.ws_row == 0 { None } else { Some(usize::from(size.ws_row)) }
}

/// A snapshot of all holders and waiters.
type Entries = BTreeMap<EntryKey, Entry>;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EntryKey {
    lock: String,
    request: RequestId,
}

struct Entry {
    /// Waiters are represented as `Holder`s too.
    holder: Holder,
    state: State,
    read_at: SystemTime,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Holds,
    Waits,
}

fn entries(locks: &[LockInfo]) -> Entries {
    let mut entries = Entries::new();
    for lock in locks {
        for (state, list) in [(State::Holds, &lock.holders), (State::Waits, &lock.waiters)] {
            for holder in list {
                let key = EntryKey { lock: lock.name.clone(), request: holder.id };
                entries.insert(key, Entry { holder: holder.clone(), state, read_at: lock.read_at });
            }
        }
    }
    entries
}

fn print_changes(before: &Entries, now: &Entries, out: Output) -> Result<()> {
    for (key, entry) in before {
        if !now.contains_key(key) {
            let change = match entry.state {
                State::Holds => "ended",
                State::Waits => "left",
            };
            entry.print(&key.lock, change, clock::wall(), out)?;
        }
    }

    for (key, entry) in now {
        let earlier_state = before.get(key).map(|earlier| earlier.state);
        if earlier_state != Some(entry.state) {
            let change = match entry.state {
                State::Holds => "holds",
                State::Waits => "waits",
            };
            entry.print(&key.lock, change, entry.read_at, out)?;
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
        let text = printable(&format!("{at} {name} {change}: {}{fence}", describe_holder(&self.holder)));
        let change = Change { change, at, name, holder: HolderJson::from(&self.holder) };
        print_or_exit(&if out.json { json(&change) } else { text })
    }
}
