//! Reports waits longer than a second: who holds the lock, our position in the queue, and any problems.
//!
//! This process may itself have been started by another `tenure run`, the *outer* `tenure`, whose lock we *run under*.
//! It passes us that lock's fencing token and holder in environment variables.

use std::io::{Write, stderr};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use nix::unistd::{getpgrp, tcgetpgrp};
use tenure::{Client, EventKind, Fence, Holder, LockInfo};

use super::report::{Event, Level, Reporter};
use super::request::Request;
use crate::shared::clock::{self, ms};
use crate::shared::exit::{Failure, Result};
use crate::shared::identity;
use crate::shared::lease::ticket;
use crate::shared::output::{printable, unwrapped};
use crate::shared::view::lock::describe_holder;

/// The delay before the first report, and between redraws on a terminal.
const INTERVAL: Duration = Duration::from_secs(1);

/// Lists the fencing tokens of all locks a command runs under, innermost last.
pub(crate) const FENCES: &str = "TENURE_FENCES";

/// Lists the holders of those locks, one `host:pid` per line.
pub(crate) const OWNERS: &str = "TENURE_OWNERS";

pub(crate) fn inherited_fences() -> Vec<u64> {
    let fences = std::env::var(FENCES).unwrap_or_default();
    fences.split_whitespace().filter_map(|fence| fence.parse().ok()).collect()
}

/// Fails if an outer `tenure` holds `name`, since we could never acquire it: a job would silently do nothing, and a
/// leader would wait forever.
pub(crate) async fn fail_if_outer_tenure_holds(client: &Client, name: &str) -> Result<()> {
    let fences = inherited_fences();
    if fences.is_empty() {
        return Ok(());
    }

    // If the store fails, let the caller proceed.
    let holders = client.info(name).await.map(|info| info.holders).unwrap_or_default();
    let owners = std::env::var(OWNERS).unwrap_or_default();
    let has_started_us = |holder: &Holder| {
        let Holder { fence: Some(fence), host: Some(host), pid: Some(pid), .. } = holder else { return false };
        let owner = format!("{host}:{pid}");
        // Different locks can have the same fencing token, so the holder must also be a process we run under.
        fences.contains(&fence.get()) && owners.lines().any(|line| line == owner)
    };

    if holders.iter().any(has_started_us) {
        let fix = "Remove one of the two, or rename it";
        return Err(Failure::usage(format!(
            "{name} cannot run, because the tenure that started this command holds the lock of that name. {fix}"
        )));
    }
    Ok(())
}

/// Reports the wait until the future is dropped.
pub(crate) async fn report(client: &Client, request: &Request, reporter: Reporter<'_>) -> ! {
    tokio::select! {
        never = report_outages(client, reporter) => never,
        never = report_queue(client, request, reporter) => never,
    }
}

/// Reports when the store goes down and comes back, until the future is dropped.
pub(crate) fn report_outages(client: &Client, reporter: Reporter<'_>) -> impl Future<Output = !> {
    // Subscribe before the wait starts, so no event is missed.
    let mut events = client.events();
    let store = client.store().capabilities().kind;
    async move {
        while let Some(event) = events.recv().await {
            // One failed quorum node isn't an outage, and cron would mail every line about it.
            let is_about_store = event.name.as_str() == store;
            match event.kind {
                EventKind::NodeDown { error } if is_about_store => say(&Event::StoreDown { error }, reporter),
                EventKind::NodeUp if is_about_store => say(&Event::StoreUp, reporter),
                _ => {}
            }
        }
        std::future::pending().await
    }
}

/// Reports the holders and our queue position until dropped: as a live status line on a terminal, otherwise just once.
async fn report_queue(client: &Client, request: &Request, reporter: Reporter<'_>) -> ! {
    let name = &request.name;
    // Dropping a `StatusLine` clears the terminal line, so only create one if we may draw.
    let line = if reporter.may_draw() { Some(StatusLine) } else { None };
    let mut has_looked_for_deadlock = false;

    loop {
        clock::sleep(INTERVAL).await;
        // `report_outages` reports store failures.
        let Ok(info) = client.info(name).await else { continue };
        if is_own_grant_held_back(&info) {
            continue;
        }
        if !has_looked_for_deadlock {
            has_looked_for_deadlock = true;
            if let Some(warning) = warning_of_deadlock(&info) {
                say(&warning, reporter);
            }
        }

        let event = waiting_event(&info);
        match &line {
            Some(line) => line.draw(&event.text(&shortened(name))),
            None => {
                let level = if request.announces_wait { Level::Warning } else { Level::Info };
                reporter.say_at(level, &event);
                std::future::pending::<!>().await;
            }
        }
    }
}

/// Returns a warning if the holder is waiting for us, which would deadlock. That holder is either an outer `tenure`, or
/// an earlier step of our CI pipeline that ran `tenure acquire` and left its ticket in our environment.
fn warning_of_deadlock(info: &LockInfo) -> Option<Event> {
    let inherited_fences = inherited_fences();
    let our_ticket = ticket::from_variable().ok();

    for holder in &info.holders {
        // A holder without a fencing token is using another library.
        let Some(fence) = holder.fence.map(Fence::get) else { continue };
        if our_ticket.as_ref().is_some_and(|our_ticket| ticket::is_of(our_ticket, holder)) {
            return Some(Event::OwnPipeline { fence });
        }
        if inherited_fences.contains(&fence) {
            return Some(Event::Nested { fence });
        }
    }
    None
}

/// A Redis server that has just started makes us wait for a lock it has already granted to us.
pub(crate) fn is_own_grant_held_back(info: &LockInfo) -> bool {
    info.holders.iter().any(is_ours) && !info.waiters.iter().any(is_ours)
}

fn is_ours(request: &Holder) -> bool {
    request.pid == Some(std::process::id()) && request.host.as_ref() == Some(&identity::host())
}

fn waiting_event(info: &LockInfo) -> Event {
    let since = info.holders.iter().filter_map(|holder| holder.since).min();
    let held_ms = since.map(|since| ms(info.read_at.duration_since(since).unwrap_or_default()));

    // If the store does not list us yet, all waiters are ahead of us.
    let ahead = info.waiters.iter().position(is_ours).unwrap_or(info.waiters.len());
    Event::Waiting { held_by: info.holders.iter().map(describe_holder).collect(), held_ms, ahead }
}

/// Truncates a long name so the rest of the message fits in 80 columns.
fn shortened(name: &str) -> String {
    match name.char_indices().nth(24) {
        Some((end, _)) => format!("{}…", &name[..end]),
        None => name.to_owned(),
    }
}

/// Clears the status line and reports an event. The line is later redrawn below it.
fn say(event: &Event, reporter: Reporter<'_>) {
    StatusLine::clear();
    reporter.say(event);
}

/// The terminal line that shows the wait and is redrawn in place.
struct StatusLine;

/// Returns to the first column, and erases the line.
const CLEAR_LINE: &str = "\r\x1b[K";

/// Whether we drew the terminal's current line. We must not clear another program's output.
static IS_DRAWN: AtomicBool = AtomicBool::new(false);

impl StatusLine {
    fn draw(&self, text: &str) {
        if is_in_background() {
            return;
        }

        let text = unwrapped(&format!("tenure: {}", printable(text)));
        IS_DRAWN.store(true, Relaxed);
        let _ = write!(stderr(), "{CLEAR_LINE}{text}");
    }

    fn clear() {
        let was_drawn = IS_DRAWN.swap(false, Relaxed);
        if was_drawn && !is_in_background() {
            let _ = write!(stderr(), "{CLEAR_LINE}");
        }
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        Self::clear();
    }
}

/// Whether we're a background job of the shell. `bg` can change this at any time.
fn is_in_background() -> bool {
    tcgetpgrp(stderr()).is_ok_and(|foreground| foreground != getpgrp())
}
