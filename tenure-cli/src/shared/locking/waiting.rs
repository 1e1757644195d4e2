//! Reports a wait of more than a second: who holds the lock, our place in the queue, and what is wrong.

use std::convert::Infallible;
use std::io::{Write, stderr};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use nix::unistd::{getpgrp, tcgetpgrp};
use tenure::{Client, EventKind, Events, Holder, LockInfo};

use super::report::{Event, Level, Reporter};
use super::request::Request;
use crate::shared::clock::{self, ms};
use crate::shared::exit::{Failure, Result};
use crate::shared::identity;
use crate::shared::lease::ticket;
use crate::shared::output::{printable, unwrapped};
use crate::shared::view::lock::who;

/// When to begin, and how often to redraw the line on a terminal.
const INTERVAL: Duration = Duration::from_secs(1);

/// The fences of all locks that a command runs under, the innermost last.
pub(crate) const FENCES: &str = "TENURE_FENCES";

/// Their holders, one on each line.
pub(crate) const OWNERS: &str = "TENURE_OWNERS";

/// The fences of the locks that we run under ourselves.
pub(crate) fn inherited_fences() -> Vec<u64> {
    let fences = std::env::var(FENCES).unwrap_or_default();
    fences.split_whitespace().filter_map(|fence| fence.parse().ok()).collect()
}

/// Fails if a command that we run under holds the lock. A job would find its slot taken and do nothing, and a leader would never lead.
pub(crate) async fn refuse_own_name(client: &Client, name: &str) -> Result<()> {
    let inherited = inherited_fences();
    if inherited.is_empty() {
        return Ok(());
    }
    let holders = client.info(name).await.map(|info| info.holders).unwrap_or_default();
    // Different locks can have the same fence, so the holder must also be one of those processes.
    let owners = std::env::var(OWNERS).unwrap_or_default();
    let is_ours = |holder: &Holder| {
        let owner = holder.host.as_ref().zip(holder.pid).map(|(host, pid)| format!("{host}:{pid}"));
        holder.fence.is_some_and(|fence| inherited.contains(&fence.get()))
            && owners.lines().any(|one| Some(one) == owner.as_deref())
    };
    if holders.iter().any(is_ours) {
        let fix = "Remove one of the two, or give it another name";
        return Err(Failure::usage(format!(
            "{name} cannot run, because the tenure that started this command holds the lock of that name. {fix}"
        )));
    }
    Ok(())
}

/// Reports the wait until the future is dropped.
pub(crate) async fn report(client: &Client, request: &Request, reporter: Reporter<'_>) -> Infallible {
    tokio::select! {
        never = report_outages(client.events(), reporter) => never,
        never = report_queue(client, request, reporter) => never,
    }
}

/// Reports when the store goes down and comes back, until the future is dropped.
pub(crate) async fn report_outages(mut events: Events, reporter: Reporter<'_>) -> Infallible {
    while let Some(event) = events.recv().await {
        match event.kind {
            EventKind::NodeDown { error } => say(&Event::StoreDown { error }, reporter),
            EventKind::NodeUp => say(&Event::StoreUp, reporter),
            _ => {}
        }
    }
    std::future::pending().await
}

async fn report_queue(client: &Client, request: &Request, reporter: Reporter<'_>) -> Infallible {
    let name = &request.name;
    // Only where we draw it: it clears the line when it is dropped.
    let line = reporter.may_draw().then(|| Line);
    let mut is_first = true;
    loop {
        clock::sleep(INTERVAL).await;
        // An outage is reported by the client's events.
        let Ok(info) = client.info(name).await else { continue };
        if std::mem::take(&mut is_first)
            && let Some(event) = own_hold(&info)
        {
            say(&event, reporter);
        }
        match &line {
            Some(line) => line.draw(&waiting(&info).text(&short(name))),
            None => {
                reporter.say_at(if request.announces_wait { Level::Warning } else { Level::Info }, &waiting(&info));
                return std::future::pending().await;
            }
        }
    }
}

/// The warning if a command that we run under holds the lock, or the pipeline whose ticket we have. It waits for us, and we would
/// wait for it.
fn own_hold(info: &LockInfo) -> Option<Event> {
    let (inherited, ticket) = (inherited_fences(), ticket::read(None).ok());
    info.holders.iter().find_map(|holder| {
        let fence = holder.fence?.get();
        if ticket.as_ref().is_some_and(|ticket| ticket::is_of(ticket, holder)) {
            return Some(Event::OwnPipeline { fence });
        }
        inherited.contains(&fence).then_some(Event::Nested { fence })
    })
}

fn waiting(info: &LockInfo) -> Event {
    let since = info.holders.iter().filter_map(|holder| holder.since).min();
    let held_ms = since.map(|since| ms(info.read_at.duration_since(since).unwrap_or_default()));
    let is_ours =
        |waiter: &Holder| waiter.pid == Some(std::process::id()) && waiter.host.as_ref() == Some(&identity::host());
    let ahead = info.waiters.iter().position(is_ours).unwrap_or(info.waiters.len());
    Event::Waiting { held_by: info.holders.iter().map(who).collect(), held_ms, ahead }
}

/// Leaves room for the rest in a line of 80 columns.
fn short(name: &str) -> String {
    match name.char_indices().nth(24) {
        Some((end, _)) => format!("{}…", &name[..end]),
        None => name.to_owned(),
    }
}

/// Clears our line on a terminal first. It is redrawn below.
fn say(event: &Event, reporter: Reporter<'_>) {
    Line::clear();
    reporter.say(event);
}

/// The line on a terminal.
struct Line;

/// Whether our line is there now. Another program may have written the one that is.
static IS_DRAWN: AtomicBool = AtomicBool::new(false);

impl Line {
    fn draw(&self, text: &str) {
        if is_in_background() {
            return;
        }
        let text = unwrapped(&format!("tenure: {}", printable(text)));
        IS_DRAWN.store(true, Relaxed);
        let _ = write!(stderr(), "\r\x1b[K{text}");
    }

    fn clear() {
        if IS_DRAWN.swap(false, Relaxed) && !is_in_background() {
            let _ = write!(stderr(), "\r\x1b[K");
        }
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        Self::clear();
    }
}

/// Whether the shell shows its prompt on the terminal while we run. `bg` can change that at any time.
fn is_in_background() -> bool {
    tcgetpgrp(stderr()).is_ok_and(|foreground| foreground != getpgrp())
}
