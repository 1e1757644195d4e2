//! The daemon's lifecycle: connect, schedule the jobs, reload on HUP, and stop on TERM.

use std::cell::RefCell;
use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use nix::sys::signal::Signal;
use tenure::Client;
use tenure::internals::Layout;
use tenure::internals::job::{Closer, longest_outage};
use tenure::job::Alert;
use tokio::sync::watch;

use super::alerts::{Alerts, Topic, outage_marker};
use super::crontab;
use super::jobs::Jobs;
use super::launcher::Runs;
use super::lines::{Lines, own_tags};
use super::listing::Listing;
use super::log::Log;
use super::reload::{self, Reloader};
use super::reload_socket::Socket;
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

    let alerts = Alerts::new(&resolved_store, &log);
    let daemon = Daemon { options, log: &log, alerts: &alerts, reloader, socket: Some(socket), signals };
    let end = tokio::select! {
        biased;
        end = daemon.serve(Lines::new(crontab, &tags), out) => end,
        never = alerts.serve() => never,
    };
    log.finish().await;
    end
}

struct Daemon<'a> {
    options: &'a Cron,
    log: &'a Log,
    alerts: &'a Alerts<'a>,
    reloader: Reloader<'a>,
    /// `None` once we're stopping. Our successor may start during the grace period, and needs it.
    socket: Option<Socket>,
    signals: Signals,
}

impl Daemon<'_> {
    /// Connects to the store, then runs the jobs. Both phases handle reloads and shutdown.
    async fn serve(mut self, lines: Lines, out: Output) -> Result<()> {
        if let Some(warning) = folder::warning(self.reloader.resolved_store) {
            self.log.event("folder-kept", &warning);
        }
        let lines = RefCell::new(Rc::new(lines));
        let Some(client) = self.wait_for_store(&lines, out).await? else { return Ok(()) };
        for job in lines.borrow().own.iter().filter(|job| outage_marker(job).exists()) {
            self.alerts.resolve_inherited_outage(job);
        }
        self.alerts.withdraw_topic(Topic::Outage);

        let end_of_grace = self.run_jobs(&client, lines.into_inner()).await;
        // Closing withdraws in-flight requests, so that no lock is left behind.
        clock::timeout(LAST_REQUEST_LIMIT, client.close()).await;
        tokio::select! {
            () = self.log.until_reader_has_caught_up() => {}
            () = clock::sleep_until(end_of_grace) => {}
            () = self.signals.until_interrupt(self.log) => {}
        }
        Ok(())
    }

    /// Returns `None` if we're told to stop. There are no schedulers yet, so we raise the alerts for a long outage here.
    async fn wait_for_store(&mut self, lines: &RefCell<Rc<Lines>>, out: Output) -> Result<Option<Client>> {
        let Self { log, alerts, .. } = *self;
        let store = self.reloader.resolved_store;
        let connect = async || {
            let client = store.open_for_cron().await?;
            let loaded = lines.borrow().clone();
            let restored = withheld::restore_known_jobs(&client, &loaded).await?;
            withheld::refuse_if_nothing_is_left(&client, &restored, alerts, log).await?;
            generic_names::refuse_if_new(&client, &restored).await?;
            let has_reloaded_meanwhile = !Rc::ptr_eq(&loaded, &lines.borrow());
            if !has_reloaded_meanwhile {
                lines.replace(Rc::new(restored));
            }
            Ok(client)
        };

        let started_at = clock::now();
        let (failure_sender, mut last_failure) = watch::channel(String::new());
        let mut opening = pin!(open(connect, log, &failure_sender, out));
        loop {
            tokio::select! {
                client = &mut opening => return client.map(Some),
                Ok(()) = last_failure.changed() => {
                    for job in &lines.borrow().own {
                        if clock::now() - started_at >= longest_outage(&job.schedule, clock::wall()) {
                            // Repeated calls raise only one alert for each hook.
                            alerts.raise_outage(job, Topic::Outage, &last_failure.borrow());
                        }
                    }
                }
                reloaded = self.next_reload() => {
                    let Some(reloaded) = reloaded else { return Ok(None) };
                    lines.replace(reloaded);
                }
            }
        }
    }

    /// Runs the jobs until we're told to stop, and their last runs have ended. Returns when the grace period ends.
    async fn run_jobs(&mut self, client: &Client, mut loaded: Rc<Lines>) -> Instant {
        let Self { options, log, alerts, .. } = *self;
        let store = self.reloader.resolved_store;
        let is_postgres = matches!(Layout::of(store.url()), Ok(Layout::Postgres(_)));
        let parallel = options.parallel.unwrap_or(if is_postgres { PARALLEL_ON_POSTGRES } else { PARALLEL });
        let runner = Runner::new(client.clone(), log, alerts, Runs::new(store, log, parallel));
        let file = options.file().display();
        log.event("started", &format!("scheduling {} from {file} on {}", loaded.summary(), store.name().place()));
        withheld::report(&loaded, alerts, log);

        let listing = Listing::new(&runner, options, self.reloader.tags, loaded.clone());
        let mut host_name = listing.host_name.subscribe();
        let mut member = listing.new_member();
        let mut jobs = Jobs::new(&runner);
        let mut background: LocalBoxFuture<!> = Box::pin(async {
            tokio::select! {
                biased;
                never = listing.keep(&mut member) => never,
                never = alerts.incidents.keep_listed(client) => never,
                never = resolve_orphans(&runner, &listing, options) => never,
            }
        });
        loop {
            let lines = listing.load(&loaded);
            jobs.replace(&lines);
            let run_and_watch = async { tokio::join!(jobs.drive(), watch_other_machines(&runner, &listing, lines)) };
            tokio::select! {
                biased;
                reloaded = self.next_reload() => {
                    let Some(reloaded) = reloaded else { break };
                    alerts.withdraw_topic(Topic::Withheld);
                    loaded = reloaded;
                }
                Ok(()) = host_name.changed() => {}
                ((), never) = run_and_watch => never,
                never = &mut background => never,
            }
        }

        self.socket = None;
        listing.begin_stop();
        let end_of_grace = tokio::select! {
            biased;
            end_of_grace = stop(jobs, options.grace, log, &mut self.signals) => end_of_grace,
            never = background => never,
        };
        listing.leave(&mut member).await;
        end_of_grace
    }

    /// Waits for a reload that succeeds, and returns its lines. Returns `None` if we're told to stop. Cancel safe.
    async fn next_reload(&mut self) -> Option<Rc<Lines>> {
        let socket = self.socket.as_ref()?;
        loop {
            // There's a request if `tenure cron --reload` is waiting for a reply.
            let request = tokio::select! {
                received = self.signals.next(self.log) => match received {
                    Received::Reload => None,
                    Received::Stop(_) => return None,
                },
                request = socket.next() => Some(request),
            };
            if let Some(lines) = self.reloader.reload(request) {
                return Some(lines);
            }
        }
    }
}

/// Resolves the application's incidents that nobody else would, such as those of forgotten jobs. Only the daemon's own
/// hook can, because their lines may be gone.
async fn resolve_orphans(runner: &Runner<'_>, listing: &Listing<'_>, options: &Cron) -> ! {
    if options.on_change.is_none() {
        pending::<!>().await;
    }

    let is_own_app = |app: Option<&str>| listing.lines().all().any(|job| job.app.as_deref() == app);
    let report = async |change: &Alert| {
        let lines = listing.lines();
        let Some(line) = lines.all().next() else { return false };
        runner.alerts.report_change(&lines.stand_in(line, &change.job), change).await
    };
    Closer::default().run(&runner.client, is_own_app, report).await
}

/// The crontab's background work besides its own jobs. Runs until a reload replaces it.
async fn watch_other_machines(runner: &Runner<'_>, listing: &Listing<'_>, lines: Rc<Lines>) -> ! {
    generic_names::mark_as_in_use(&runner.client, &lines).await;
    lookouts::watch_jobs(runner, lines, listing.unattended.subscribe()).await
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
            Ok(client) => return Ok(client),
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
            () = jobs.finish() => return end_of_grace,
            () = clock::sleep(time_before_signal) => {}
            // Only INT shortens the wait. A second TERM does not, because timeout(1) sends each signal twice.
            () = signals.until_interrupt(log) => {}
        }
        end_of_grace = clock::now();
        jobs.signal_runs(signal);
    }

    // The runs need some time to record that they were killed, and to release their locks.
    clock::timeout(KILL_DELAY, jobs.finish()).await;
    end_of_grace
}
