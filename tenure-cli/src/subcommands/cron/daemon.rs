//! The life of `tenure cron`: connect, keep the jobs, reload on HUP, and stop on TERM.

use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nix::sys::signal::Signal;
use tenure::Client;
use tenure::internals::{Layout, opened_after_outage};
use tenure::job::internals::longest_outage;
use tokio::sync::watch;

use super::Cron;
use super::alerts::Alerts;
use super::crontab::{self, Crontab};
use super::jobs::Jobs;
use super::log::Log;
use super::reload::{self, Reloader};
use super::reload_socket::{Request, Socket};
use super::runner::Runner;
use super::signals::{self, Received, Signals};
use crate::shared::exit::{Failure, Result};
use crate::shared::locking::acquire::LAST_WORDS;
use crate::shared::output::{Output, count};
use crate::shared::process::{folder, systemd};
use crate::shared::store::Choice;
use crate::shared::{clock, duration};

/// The pause before we connect again.
const RECONNECT: Duration = Duration::from_secs(1);
/// The time between TERM and KILL for a job that has used up the grace.
const LAST_CHANCE: Duration = Duration::from_secs(5);
/// Postgres has 100 connections by default. A run opens two and we open up to nine, so three machines need up to 75.
const PARALLEL_ON_POSTGRES: u16 = 8;
/// Each run needs up to three of our open files, of which there are 1,024 by default.
const PARALLEL: u16 = 100;

/// Runs the jobs until a signal stops us. `store_option` is the value of `--store`.
pub(super) async fn run(options: &Cron, root: &clap::Command, store_option: Option<&str>, out: Output) -> Result<()> {
    let mut signals = Signals::default();
    signals.listen(&signals::RELOAD)?;
    signals.listen(&signals::IGNORED)?;
    // The file may be a pipe that nobody writes to. So TERM and INT keep their usual effect until we have read it.
    let crontab = crontab::read(options, root, &|event, text| out.report(event, text))?;
    signals.listen(&signals::STOP)?;

    let chosen_store = reload::store_of(&crontab, store_option, options)?;
    chosen_store.check()?;
    chosen_store.warn_of_other_settings(out);
    // Our working directory may be a link that moves to each new release. The resolved URL means the same store in all of them.
    let resolved_store = folder::follow(&chosen_store);
    let log = Log::start(out, options.quiet).map_err(|error| Failure::system("cannot start a thread", error))?;
    let socket = Socket::listen(&log);
    let reloader = Reloader {
        options,
        root,
        log: &log,
        store_option,
        chosen_store: &chosen_store,
        resolved_store: &resolved_store,
        url_in_crontab: crontab.store_url(),
    };
    let end = serve(options, crontab, reloader, &log, &socket, &mut signals, out).await;
    log.finish().await;
    end
}

/// Connects to the store, and then runs the jobs. We can be reloaded and stopped in both phases.
async fn serve(
    options: &Cron,
    crontab: Crontab,
    mut reloader: Reloader<'_>,
    log: &Log,
    socket: &Socket,
    signals: &mut Signals,
    out: Output,
) -> Result<()> {
    let store = reloader.resolved_store;
    log_warnings(store, log);
    let mut lines: Vec<_> = crontab.jobs.into_iter().map(Rc::new).collect();

    // No job has a scheduler before the store is open. So we raise the alerts ourselves if it stays down for long.
    let early_alerts = Alerts::new(store, log);
    let mut early_hooks = FuturesUnordered::new();
    let started_at = clock::now();
    let (failures, mut last_failure) = watch::channel(String::new());
    let mut opening = pin!(open(store, log, &failures, out));
    let client = loop {
        tokio::select! {
            client = &mut opening => break client?,
            Ok(()) = last_failure.changed() => {
                for job in &lines {
                    let down_for = clock::now() - started_at;
                    if down_for >= longest_outage(&job.schedule, clock::wall()) {
                        early_alerts.outage(job.clone(), &last_failure.borrow());
                    }
                }
                early_hooks.extend(early_alerts.take_futures());
            }
            Some(()) = early_hooks.next() => {}
            order = next_order(signals, socket, log) => match order {
                Order::Reload(request) => {
                    if let Some(new_lines) = reloader.reload(request) {
                        lines = new_lines;
                    }
                }
                Order::Stop => return Ok(()),
            },
        }
    };

    let is_postgres = matches!(Layout::of(store.url()), Ok(Layout::Postgres(_)));
    let parallel = options.parallel.unwrap_or(if is_postgres { PARALLEL_ON_POSTGRES } else { PARALLEL });
    let runner = Runner::new(client.clone(), store, log, parallel);
    let number = count(lines.len(), "job");
    let file = options.file().display();
    log.say("started", None, &format!("keeping {number} of {file} on {}", store.name().place()));
    let mut jobs = Jobs::new(&runner);
    jobs.replace(lines);
    loop {
        tokio::select! {
            biased;
            order = next_order(signals, socket, log) => match order {
                Order::Reload(request) => {
                    if let Some(new_lines) = reloader.reload(request) {
                        jobs.replace(new_lines);
                    }
                }
                Order::Stop => break,
            },
            // If no job is left, we go on waiting for orders, because a reload may add one.
            () = async { jobs.drive().await; pending().await } => {}
            Some(()) = early_hooks.next() => {}
        }
    }
    stop(jobs, options.grace, log, signals).await;
    // A request that is still under way must not leave a lock behind.
    clock::timeout(LAST_WORDS, client.close()).await;
    Ok(())
}

/// Warns if the jobs will not be shared with other machines, or will not follow a deployment.
fn log_warnings(store: &Choice, log: &Log) {
    if store.is_default() {
        let why = store.ignored().map(|why| format!(", because {why}")).unwrap_or_default();
        let advice = store.how_to_choose();
        let message = format!("no store configured{why}: every machine runs these jobs itself. {advice}");
        log.say("machine-only", None, &message);
    }
    if let Some(warning) = folder::warning() {
        log.say("folder-kept", None, &warning);
    }
}

enum Order {
    /// It has a request if `tenure cron --reload` waits for an answer, and none if a signal has given the order.
    Reload(Option<Request>),
    Stop,
}

async fn next_order(signals: &mut Signals, socket: &Socket, log: &Log) -> Order {
    tokio::select! {
        received = signals.next(log) => match received {
            Received::Reload => Order::Reload(None),
            Received::Stop(_) => Order::Stop,
        },
        request = socket.next() => Order::Reload(Some(request)),
    }
}

/// Opens the store, reports our start to systemd, and waits for the store as long as it is down.
///
/// From the second attempt on, it sends the message of each failure to `failures`.
async fn open(store: &Choice, log: &Log, failures: &watch::Sender<String>, out: Output) -> Result<Client> {
    // A store that is down is no error here, because systemd would take an error for a failed start.
    let first_attempt = async {
        match store.open().await {
            Ok(client) => Ok(Some(client)),
            Err(failure) if failure.is_transient => {
                log.say("store-down", None, &format!("waiting for the store: {}", failure.message));
                Ok(None)
            }
            Err(failure) => Err(failure),
        }
    };
    if let Some(client) = systemd::report_start_after(first_attempt, out).await? {
        return Ok(client);
    }
    loop {
        clock::sleep(RECONNECT).await;
        match store.open().await {
            Ok(client) => {
                opened_after_outage(&client);
                return Ok(client);
            }
            Err(failure) if failure.is_transient => {
                failures.send_replace(failure.message);
            }
            Err(failure) => return Err(failure),
        }
    }
}

/// Starts no further run, and ends the running ones after the grace.
async fn stop(mut jobs: Jobs<'_>, grace: Duration, log: &Log, signals: &mut Signals) {
    let runs = jobs.stop();
    if runs > 0 {
        let running = count(runs, "running job");
        let grace = duration::text(grace);
        log.say("stopping", None, &format!("stopping: waiting up to {grace} for {running}"));
    }
    for (limit, signal) in [(grace, Signal::SIGTERM), (LAST_CHANCE, Signal::SIGKILL)] {
        tokio::select! {
            biased;
            () = jobs.drive() => return,
            () = clock::sleep(limit) => {}
            // Only INT shortens the wait. A second TERM does not, because timeout(1) sends each signal twice.
            () = signals.until_interrupt(log) => {}
        }
        jobs.signal(signal);
    }
    clock::timeout(LAST_CHANCE, jobs.drive()).await;
}
