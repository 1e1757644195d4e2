//! The life of `tenure cron`: connect, keep the jobs, reload on HUP, and stop on TERM.

use std::future::{pending, poll_fn};
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nix::sys::signal::{SigSet, Signal};
use tenure::Client;
use tenure::internals::{Layout, opened_after_outage};
use tenure::job::internals::longest_outage;
use tokio::signal::unix::{self, SignalKind};
use tokio::sync::watch;

use super::Cron;
use super::alerts::Alerts;
use super::crontab::{self, Crontab, Job};
use super::jobs::{Jobs, Shared};
use super::log::Log;
use super::reload::{self, Reloader};
use super::reload_socket::{Request, Socket};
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

/// Scripts for supercronic reload with USR2.
const RELOAD: [Signal; 2] = [Signal::SIGHUP, Signal::SIGUSR2];
const STOP: [Signal; 3] = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGQUIT];
/// By default, these signals would end all schedules without a word. Scripts for logrotate often send USR1.
const IGNORED: [Signal; 7] = [
    Signal::SIGUSR1,
    Signal::SIGALRM,
    Signal::SIGVTALRM,
    Signal::SIGPROF,
    Signal::SIGIO,
    Signal::SIGXCPU,
    Signal::SIGXFSZ,
];

/// Keeps the jobs until a signal stops us. `given` is the value of `--store`.
pub(super) async fn run(options: &Cron, root: &clap::Command, given: Option<&str>, out: Output) -> Result<()> {
    let mut signals = Signals::default();
    signals.listen(&RELOAD)?;
    signals.listen(&IGNORED)?;
    // The file may be a pipe that nobody writes to. So TERM and INT keep their usual effect until we have read it.
    let crontab = crontab::read(options, root, &|event, text| out.report(event, text))?;
    signals.listen(&STOP)?;
    let chosen = reload::store_of(&crontab, given, options)?;
    chosen.check()?;
    chosen.warn_of_other_settings(out);
    let store = folder::follow(&chosen);
    let log = Log::start(out, options.quiet).map_err(|error| Failure::system("cannot start a thread", error))?;
    let socket = Socket::listen(&log);
    let reloader = Reloader {
        options,
        root,
        log: &log,
        given,
        store: &chosen,
        resolved: &store,
        url_in_crontab: crontab.store_url(),
    };
    let end = serve(options, crontab, reloader, &log, &socket, &mut signals, out).await;
    log.finish().await;
    end
}

async fn serve(
    options: &Cron,
    crontab: Crontab,
    mut reloader: Reloader<'_>,
    log: &Log,
    socket: &Socket,
    signals: &mut Signals,
    out: Output,
) -> Result<()> {
    let store = reloader.resolved;
    if store.is_default() {
        let why = store.ignored().map(|why| format!(", because {why}")).unwrap_or_default();
        let advice = store.how_to_choose();
        let message = format!("no store configured{why}: every machine runs these jobs itself. {advice}");
        log.say("machine-only", None, &message);
    }
    if let Some(warning) = folder::warning() {
        log.say("folder-kept", None, &warning);
    }
    let (alerts, mut hooks, begun) = (Alerts::new(store, log), FuturesUnordered::new(), clock::now());
    let mut lines: Vec<_> = crontab.jobs.into_iter().map(Rc::new).collect();
    let (failure, mut last_failure) = watch::channel(String::new());
    let mut opening = pin!(open(store, log, &failure, out));
    let client = loop {
        tokio::select! {
            client = &mut opening => break client?,
            Ok(()) = last_failure.changed() => {
                let is_long = |job: &&Rc<Job>| clock::now() - begun >= longest_outage(&job.schedule, clock::wall());
                lines.iter().filter(is_long).for_each(|job| alerts.outage(job.clone(), &failure.borrow()));
                hooks.extend(alerts.take());
            }
            Some(()) = hooks.next() => {}
            order = next_order(signals, socket, log) => match order {
                Order::Reload(request) => lines = reloader.reload(request).unwrap_or(lines),
                Order::Stop => return Ok(()),
            },
        }
    };

    let is_postgres = matches!(Layout::of(store.url()), Ok(Layout::Postgres(_)));
    let parallel = options.parallel.unwrap_or(if is_postgres { PARALLEL_ON_POSTGRES } else { PARALLEL });
    let shared = Shared::new(client.clone(), store, log, parallel);
    let (number, file) = (count(lines.len(), "job"), options.file().display());
    log.say("started", None, &format!("keeping {number} of {file} on {}", store.name().place()));
    let mut jobs = Jobs::new(&shared);
    jobs.replace(lines);
    loop {
        tokio::select! {
            biased;
            order = next_order(signals, socket, log) => match order {
                Order::Reload(request) => {
                    if let Some(lines) = reloader.reload(request) {
                        jobs.replace(lines);
                    }
                }
                Order::Stop => break,
            },
            () = async { jobs.keep().await; pending().await } => {}
            Some(()) = hooks.next() => {}
        }
    }
    stop(jobs, options.grace, log, signals).await;
    // A request that is still under way must not leave a lock behind.
    clock::timeout(LAST_WORDS, client.close()).await;
    Ok(())
}

enum Order {
    /// A signal has no request that waits for an answer.
    Reload(Option<Request>),
    Stop,
}

async fn next_order(signals: &mut Signals, socket: &Socket, log: &Log) -> Order {
    tokio::select! {
        signal = signals.next(log) => if signal == Signal::SIGHUP { Order::Reload(None) } else { Order::Stop },
        request = socket.next() => Order::Reload(Some(request)),
    }
}

/// Opens the store, reports our start to systemd, and waits for the store as long as it is down.
async fn open(store: &Choice, log: &Log, last_failure: &watch::Sender<String>, out: Output) -> Result<Client> {
    let first_attempt = async {
        match store.open().await {
            Err(failure) if failure.is_transient => {
                log.say("store-down", None, &format!("waiting for the store: {}", failure.message));
                Ok(None)
            }
            opened => opened.map(Some),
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
            Err(failure) if failure.is_transient => _ = last_failure.send_replace(failure.message),
            Err(failure) => return Err(failure),
        }
    }
}

/// Starts no further run, and ends the running ones after the grace.
async fn stop(mut jobs: Jobs<'_>, grace: Duration, log: &Log, signals: &mut Signals) {
    let running = jobs.stop();
    if running > 0 {
        let (running, grace) = (count(running, "running job"), duration::text(grace));
        log.say("stopping", None, &format!("stopping: waiting up to {grace} for {running}"));
    }
    for (limit, signal) in [(grace, Signal::SIGTERM), (LAST_CHANCE, Signal::SIGKILL)] {
        tokio::select! {
            biased;
            () = jobs.keep() => return,
            () = clock::sleep(limit) => {}
            // A second TERM does not shorten the wait: timeout(1) sends each signal twice.
            () = async { while signals.next(log).await != Signal::SIGINT {} } => {}
        }
        jobs.signal(signal);
    }
    clock::timeout(LAST_CHANCE, jobs.keep()).await;
}

/// The signals that we catch. Unlike `tenure run`, we also hear HUP under nohup.
#[derive(Default)]
struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    fn listen(&mut self, signals: &[Signal]) -> Result<()> {
        let cannot_listen = |error: io::Error| Failure::system("cannot listen for signals", error);
        for &signal in signals {
            self.0.push((signal, unix::signal(SignalKind::from_raw(signal as i32)).map_err(cannot_listen)?));
        }
        // Our parent may have blocked them. Without CHLD, we would not notice the end of a run.
        let heard: SigSet = signals.iter().copied().chain([Signal::SIGCHLD]).collect();
        heard.thread_unblock().map_err(|error| cannot_listen(error.into()))
    }

    /// The next signal that stops us, or HUP for each one that reloads.
    async fn next(&mut self, log: &Log) -> Signal {
        loop {
            let received = poll_fn(|context| {
                let signal = self
                    .0
                    .iter_mut()
                    .find_map(|(signal, stream)| stream.poll_recv(context).is_ready().then_some(*signal));
                signal.map_or(Poll::Pending, Poll::Ready)
            });
            match received.await {
                signal if RELOAD.contains(&signal) => return Signal::SIGHUP,
                signal if STOP.contains(&signal) => return signal,
                // Our log may be the file that is too large, and then a message would cause the next signal.
                Signal::SIGXFSZ => {}
                signal => {
                    let message = format!("ignored {signal}. Send HUP to reload the file, or TERM to stop");
                    log.say("signal-ignored", None, &message);
                }
            }
        }
    }
}
