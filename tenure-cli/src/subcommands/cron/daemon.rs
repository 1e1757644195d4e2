//! The daemon's lifecycle: connect, schedule the jobs, reload on HUP, and stop on TERM.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use nix::sys::signal::Signal;
use tenure::Client;
use tenure::internals::{Layout, opened_after_outage};
use tenure::job::internals::longest_outage;
use tokio::sync::watch;

use super::alerts::Alerts;
use super::crontab::{self, Crontab};
use super::jobs::Jobs;
use super::lines::{Lines, own_tags};
use super::listing::Listing;
use super::log::Log;
use super::reload::{self, Reloader};
use super::reload_socket::{Request, Socket};
use super::runner::Runner;
use super::signals::{self, Received, Signals};
use super::{Cron, generic_names, lookouts, withheld};
use crate::shared::exit::{Failure, Result};
use crate::shared::locking::acquire::LAST_REQUEST_LIMIT;
use crate::shared::output::{Output, count};
use crate::shared::process::{folder, systemd};
use crate::shared::{clock, duration};

const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// The time between TERM and KILL for a job that outlasts the grace period.
const KILL_DELAY: Duration = Duration::from_secs(5);
/// Postgres allows 100 connections by default. A run opens two and we open up to nine, so three machines need up to 75.
const PARALLEL_ON_POSTGRES: u16 = 8;
/// Each run takes up to three of our file descriptors, which are limited to 1,024 by default.
const PARALLEL: u16 = 100;

/// Reads the crontab, chooses the store, and runs the jobs until a signal stops us.
///
/// `root` is the CLI's clap definition, and `store_option` is the value of `--store`.
pub(super) async fn run(options: &Cron, root: &clap::Command, store_option: Option<&str>, out: Output) -> Result<()> {
    let tags = own_tags(options)?;
    let mut signals = Signals::default();
    signals.listen(&signals::RELOAD)?;
    // Only caught so that they don't kill us.
    signals.listen(&signals::IGNORED)?;
    let crontab = crontab::read(options, store_option, root, &|event, text| out.report(event, text))?;
    // Not caught until now, because reading the crontab from a pipe can block forever, and TERM or INT must kill us
    // then.
    signals.listen(&signals::STOP)?;

    let chosen_store = reload::store_of(&crontab, store_option, options)?;
    chosen_store.check()?;
    chosen_store.warn_about_ignored_settings(out);

    // A multi-node store may refer to a SQLite file by a relative path. Each release would then get its own file, and
    // so its own locks, which is why we don't follow the symlink for such a store.
    folder::follow_link_if_safe_for(&chosen_store);
    // The URL must still refer to the same store after the symlink is repointed.
    let resolved_store = chosen_store.with_absolute_paths(folder::followed_path());

    let log = Log::start(out, options.quiet).map_err(|error| Failure::system("cannot start a thread", error))?;
    let socket = Socket::listen(&log);
    let reloader = Reloader {
        options,
        tags: &tags,
        root,
        log: &log,
        store_option,
        chosen_store: &chosen_store,
        resolved_store: &resolved_store,
        url_in_crontab: crontab.store_url(),
    };

    let end = serve(options, crontab, reloader, &log, socket, &mut signals, out).await;
    log.finish().await;
    end
}

/// Connects to the store, then runs the jobs. Both phases handle reloads and shutdown.
async fn serve(
    options: &Cron,
    crontab: Crontab,
    mut reloader: Reloader<'_>,
    log: &Log,
    socket: Socket,
    signals: &mut Signals,
    out: Output,
) -> Result<()> {
    let store = reloader.resolved_store;
    if let Some(warning) = folder::warning(store) {
        log.event("folder-kept", &warning);
    }
    let lines = RefCell::new(Rc::new(Lines::new(crontab, reloader.tags)));

    // Phase one: wait for the store. There are no schedulers yet, so we raise the alerts for a long outage here.
    let startup_alerts = Alerts::new(store, log);
    let mut startup_hooks = FuturesUnordered::new();
    let started_at = clock::now();
    let (failure_sender, mut last_failure) = watch::channel(String::new());
    let connect = async || {
        let client = store.open_for_cron().await?;
        let loaded = lines.borrow().clone();
        let restored = withheld::restore_known_jobs(&client, &loaded).await?;
        withheld::refuse_if_nothing_is_left(&restored, store, log).await?;
        generic_names::refuse_if_new(&client, &restored).await?;
        let has_reloaded_meanwhile = !Rc::ptr_eq(&loaded, &lines.borrow());
        if !has_reloaded_meanwhile {
            lines.replace(Rc::new(restored));
        }
        Ok(client)
    };
    let mut opening = pin!(open(connect, log, &failure_sender, out));
    let client = loop {
        tokio::select! {
            client = &mut opening => break client?,
            Ok(()) = last_failure.changed() => {
                for job in &lines.borrow().own {
                    let down_for = clock::now() - started_at;
                    let tolerated_outage = longest_outage(&job.schedule, clock::wall());
                    if down_for >= tolerated_outage {
                        // Repeated calls raise only one alert for each hook.
                        startup_alerts.raise_outage(job.clone(), &last_failure.borrow());
                    }
                }
                startup_hooks.extend(startup_alerts.take_futures());
            }
            Some(()) = startup_hooks.next() => {}
            order = next_order(signals, &socket, log) => match order {
                Order::Reload(request) => {
                    if let Some(reloaded) = reloader.reload(request) {
                        lines.replace(reloaded);
                    }
                }
                Order::Stop => return Ok(()),
            },
        }
    };

    // Phase two: run the jobs.
    let lines = lines.borrow().clone();
    let is_postgres = matches!(Layout::of(store.url()), Ok(Layout::Postgres(_)));
    let parallel = options.parallel.unwrap_or(if is_postgres { PARALLEL_ON_POSTGRES } else { PARALLEL });
    let runner = Runner::new(client.clone(), store, log, parallel);
    let job_count = lines.summary();
    let file = options.file().display();
    log.event("started", &format!("keeping {job_count} of {file} on {}", store.name().place()));
    withheld::report(&lines, &runner.alerts, log);

    let mut scheduled_jobs = Jobs::new(&runner);
    let listing = Listing::new(&runner, options, reloader.tags);
    let load = |lines: Rc<Lines>, jobs: &mut Jobs<'_>| {
        jobs.replace(&lines);
        listing.load(&lines);
        watch_other_machines(&runner, &listing, lines).boxed_local()
    };
    let mut lookouts = load(lines, &mut scheduled_jobs);
    let mut member = listing.new_member();
    let mut heartbeats = listing.keep(&mut member).boxed_local();
    loop {
        tokio::select! {
            biased;
            order = next_order(signals, &socket, log) => match order {
                Order::Reload(request) => {
                    if let Some(reloaded) = reloader.reload(request) {
                        lookouts = load(reloaded, &mut scheduled_jobs);
                    }
                }
                Order::Stop => break,
            },
            never = scheduled_jobs.drive_forever() => never,
            never = &mut heartbeats => never,
            never = &mut lookouts => never,
            // Hooks from the first phase may still be running.
            Some(()) = startup_hooks.next() => {}
        }
    }

    // Our successor may start during the grace period, and needs the socket.
    drop(socket);
    drop(lookouts);
    listing.begin_stop();
    let end_of_grace = tokio::select! {
        biased;
        end_of_grace = stop(scheduled_jobs, options.grace, log, signals) => end_of_grace,
        never = heartbeats => never,
    };
    listing.leave(&mut member).await;
    // Closing withdraws in-flight requests, so that no lock is left behind.
    clock::timeout(LAST_REQUEST_LIMIT, client.close()).await;

    tokio::select! {
        () = log.until_reader_has_caught_up() => {}
        () = clock::sleep_until(end_of_grace) => {}
        () = signals.until_interrupt(log) => {}
    }
    Ok(())
}

/// The crontab's background work besides its own jobs. Runs until a reload replaces it.
async fn watch_other_machines(runner: &Runner<'_>, listing: &Listing<'_>, lines: Rc<Lines>) -> ! {
    generic_names::mark_as_in_use(&runner.client, &lines).await;
    lookouts::watch_jobs(runner, lines, listing.unattended.subscribe()).await
}

/// A command from the operator, sent as a signal or through the socket.
enum Order {
    /// `Some` if `tenure cron --reload` is waiting for a reply, and `None` for a signal.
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

/// Opens the store with `connect`, reports startup to systemd, and keeps retrying while the store is down.
///
/// Every failure after the first is sent to `failures`.
async fn open(
    connect: impl AsyncFn() -> Result<Client>,
    log: &Log,
    failures: &watch::Sender<String>,
    out: Output,
) -> Result<Client> {
    // An error here would tell systemd that startup failed, so a store that's merely down yields `Ok(None)`.
    let first_attempt = async {
        match connect().await {
            Ok(client) => Ok(Some(client)),
            Err(failure) if failure.is_transient => {
                log.event("store-down", &format!("waiting for the store: {}", failure.message));
                Ok(None)
            }
            Err(failure) => Err(failure),
        }
    };
    if let Some(client) = systemd::report_start_after(first_attempt, out).await? {
        return Ok(client);
    }

    loop {
        clock::sleep(RECONNECT_DELAY).await;
        match connect().await {
            Ok(client) => {
                // The outage may have cut off runs on other machines, which need time to store their results.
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

/// Stops scheduling and waits for the runs in progress. They get TERM after `grace`, and KILL [`KILL_DELAY`] later.
/// Returns when the grace period ends, or ended.
async fn stop(mut jobs: Jobs<'_>, grace: Duration, log: &Log, signals: &mut Signals) -> Instant {
    let mut end_of_grace = clock::now() + grace;
    let run_count = jobs.stop_scheduling();
    if run_count > 0 {
        let running = count(run_count, "running job");
        let grace = duration::text(grace);
        log.event("stopping", &format!("stopping: waiting up to {grace} for {running}"));
    }

    for (time_before_signal, signal) in [(grace, Signal::SIGTERM), (KILL_DELAY, Signal::SIGKILL)] {
        tokio::select! {
            biased;
            () = jobs.drive() => return end_of_grace,
            () = clock::sleep(time_before_signal) => {}
            // Only INT shortens the wait. A second TERM does not, because timeout(1) sends each signal twice.
            () = signals.until_interrupt(log) => {}
        }
        end_of_grace = clock::now();
        jobs.signal_runs(signal);
    }

    // The runs need some time to record that they were killed, and to release their locks.
    clock::timeout(KILL_DELAY, jobs.drive()).await;
    end_of_grace
}
