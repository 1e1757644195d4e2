//! `tenure lead`: runs a program on one machine, with standbys. The campaign is the library's, and the supervisor is that of `run`.
//!
//! ```text
//!   ┌─▶ wait for the lock ──▶ run CMD until it ends or must stop ──▶ release the lock ──▶ pause ─┐
//!   └────────────────────────────────────────────────────────────────────────────────────────────┘
//! ```

mod args;
mod report;

use std::convert::Infallible;
use std::time::Duration;

use tenure::leader::internals::{Campaign, TermEnd};
use tenure::{Client, Fence};

pub(crate) use self::args::Lead;
use self::report::{Change, Report};
use crate::shared::clock::{self, ms};
use crate::shared::exit::{End, Failure, LOST, Result};
use crate::shared::identity;
use crate::shared::locking::acquire::{self, Stop, queue_ttl};
use crate::shared::locking::report::{Reporter, start_writer};
use crate::shared::locking::waiting::{refuse_own_name, report_outages};
use crate::shared::output::Output;
use crate::shared::process::signals::{Signals, has_terminal};
use crate::shared::process::{folder, orphans};
use crate::shared::store::{Choice, op_timeout};
use crate::shared::supervisor::{Ending, Supervision, release, run_command};
use crate::shared::view::lock::who;

/// A candidate that has waited for this long says who leads.
const STANDBY: Duration = Duration::from_secs(1);
/// The terminal sends Ctrl-C to us and to the program. On a busy machine we can learn of the program's end first, so we wait this
/// long for the signal.
const LATE_CTRL_C: Duration = Duration::from_millis(500);

/// Campaigns and runs the program, until a signal ends us.
pub(crate) async fn lead(store: &Choice, options: &Lead, out: Output) -> Result<End> {
    let supervision = options.supervision()?;
    let store = &folder::follow(store);
    orphans::adopt();
    let mut signals =
        Signals::listen_for_daemon().map_err(|error| Failure::system("cannot listen for signals", error))?;
    let (sender, writer) = start_writer().map_err(|error| Failure::system("cannot start a thread", error))?;
    let mut reporter = Reporter::named(&options.name, options.quiet, options.verbose, out);
    reporter.writer = Some(&sender);
    let report = Report { reporter, options };
    if let Some(message) = folder::warning() {
        report.say(&Change::FolderKept { message });
    }
    let end = async {
        let client = unless_told_to_end(&mut signals, open(store, options, reporter)).await??;
        let end = take_terms(&client, store, &supervision, report, &mut signals).await;
        // This leaves the queue, so that the lock is not granted to a process that is gone.
        // After a term, it also repeats a release that has failed, so that the standby need not wait for the ttl.
        let extra_time = if end.is_ok() { acquire::RELEASE } else { Duration::ZERO };
        acquire::withdraw(&client, options.ttl, extra_time, reporter, &mut signals).await;
        end
    };
    let end = end.await.or_else(Stop::end);
    drop(sender);
    let _ = writer.join();
    end
}

/// Waits for the store, however long it is down.
async fn open(store: &Choice, options: &Lead, reporter: Reporter<'_>) -> Result<Client> {
    let opened = acquire::open(store, Some(Duration::MAX), reporter).await?;
    let mut client = op_timeout::client(opened.store().clone()).queue_ttl(queue_ttl(&opened, options.ttl));
    if let Some(purpose) = identity::purpose(options.purpose.as_deref()) {
        client = client.purpose(purpose);
    }
    refuse_own_name(&opened, &options.name).await?;
    Ok(client.build()?)
}

/// Leads as often as we win the lock.
async fn take_terms(
    client: &Client,
    store: &Choice,
    supervision: &Supervision,
    report: Report<'_>,
    signals: &mut Signals,
) -> Result<End, Stop> {
    let (options, program) = (report.options, &supervision.command[0]);
    let mut election = client.leader(options.name.as_str()).ttl(options.ttl);
    if let Some(address) = &options.address {
        election = election.address(address);
    }
    let mut campaign = Campaign::new(&election, &identity::details(program))?;
    let (mut pause, mut own) = (Duration::ZERO, None);
    loop {
        let won = async {
            tokio::select! {
                biased;
                guard = campaign.win() => guard,
                never = report_outages(client.events(), report.reporter) => match never {},
                never = report_standby(client, pause, own, report) => match never {},
            }
        };
        let guard = unless_told_to_end(signals, won).await??;
        own = Some(guard.fence());
        report.say(&Change::Leading { fence: guard.fence().get() });
        let end = run_command((client, &guard), store, supervision, report.reporter, signals, Vec::new(), None).await;
        // The orphans must be gone before the lock expires, too.
        orphans::stop(supervision.grace.min(guard.remaining() / 2)).await;
        if matches!(end, Ok(Ending::Exited(_))) && has_terminal() {
            clock::timeout(LATE_CTRL_C, signals.end()).await;
        }
        if signals.told_to_end.is_some() {
            let cause = end.as_ref().map_or_else(|failure| failure.message.clone(), Ending::to_string);
            report.say(&Change::TermEnded { failed: false, cause, pause_ms: None });
            release(client, guard, false, supervision, report.reporter).await;
            return Ok(end?.end());
        }
        let (term_end, cause) = explain(end);
        pause = campaign.end_term(term_end, guard.held_for());
        report.say(&Change::TermEnded { failed: term_end != TermEnd::Returned, cause, pause_ms: Some(ms(pause)) });
        unless_told_to_end(signals, release(client, guard, false, supervision, report.reporter)).await?;
    }
}

/// Why a term has ended, for the campaign and for people.
fn explain(end: Result<Ending>) -> (TermEnd, String) {
    match end {
        Ok(ending @ Ending::Exited(0)) => (TermEnd::Returned, ending.to_string()),
        Ok(ending @ (Ending::Lost { .. } | Ending::Broken { .. })) => (TermEnd::Stopped, ending.to_string()),
        Ok(ending) => (TermEnd::Failed, ending.to_string()),
        Err(failure) => (if failure.code == LOST { TermEnd::Stopped } else { TermEnd::Failed }, failure.message),
    }
}

/// Reports the leader once, if we still wait a second after the `pause`. `own` is the fence of our last term, whose release may
/// have failed.
async fn report_standby(client: &Client, pause: Duration, own: Option<Fence>, report: Report<'_>) -> Infallible {
    clock::sleep(pause).await;
    loop {
        clock::sleep(STANDBY).await;
        let holders = client.info(&report.options.name).await.map(|info| info.holders).unwrap_or_default();
        let held_by: Vec<_> = holders.iter().filter(|holder| own.is_none() || holder.fence != own).map(who).collect();
        if !held_by.is_empty() {
            report.say(&Change::StandingBy { held_by });
            return std::future::pending().await;
        }
    }
}

/// The output of `future`, unless a signal tells us to end. No program runs now, so this drops all other signals.
async fn unless_told_to_end<T>(signals: &mut Signals, future: impl Future<Output = T>) -> Result<T, Stop> {
    tokio::select! {
        biased;
        signal = signals.end() => Err(Stop::End(End::Signal(signal as i32))),
        output = future => Ok(output),
    }
}
