//! `tenure ui`: a web page with the locks, leaders and jobs of a store. The page's own files are in `page/src`.
//!
//! ```text
//!   store ──▶ shared/reader.rs ───────samples──▶ board.rs, history.rs, runs.rs
//!                                                   │
//!   browser ──▶ access.rs ──▶ routes.rs ◀──JSON── view.rs
//!                                └──▶ changes.rs ──▶ store
//! ```
//!
//! Requests for data only look at the board, so more browsers add no load on the store. Without a browser, nothing is read.

mod access;
mod board;
mod changes;
mod history;
mod routes;
mod runs;
mod view;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tenure::job::JobInfo;
use tokio::sync::{Notify, watch};

use self::access::Access;
use self::board::Board;
use self::routes::Routes;
use crate::shared::exit::{Failure, Result};
use crate::shared::help::help;
use crate::shared::http::Server;
use crate::shared::output::Output;
use crate::shared::process::systemd;
use crate::shared::reader::{Plan, Reader};
use crate::shared::store::Choice;
use crate::shared::{clock, duration};

/// The store is read for this long after the last request for data.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// After reading histories, we leave the store alone for this many times as long as that took. The reader does the same for a sample.
const REST: u32 = 4;

/// Serve a web page that shows locks, leaders and jobs
#[derive(Debug, clap::Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Ui {
    /// The address to listen on; port 0 takes a free port. Any but a loopback address needs the token
    #[arg(long, value_name = "ADDR:PORT", default_value = "127.0.0.1:9798")]
    listen: SocketAddr,

    /// Let the page take a lock away from a holder; needs the token
    #[arg(long)]
    allow_break: bool,

    /// Let the page trigger, retry, pause and resume jobs; needs the token
    #[arg(long)]
    allow_job_changes: bool,

    /// A name by which browsers reach the page, besides localhost and IP addresses; needs the token, and can be repeated
    #[arg(long = "host", value_name = "NAME", value_parser = access::host_name)]
    hosts: Vec<String>,

    /// Only show locks and jobs with a name like PATTERN; `*` matches any text
    #[arg(long = "match", value_name = "PATTERN", default_value = "*")]
    pattern: String,

    /// The pause between two reads of the store; shorter holds can be missed [default: 1s; 5s on Kubernetes]
    #[arg(long, value_name = "DUR", value_parser = duration::parse)]
    interval: Option<Duration>,

    /// Show the store as down if it does not answer for this long
    #[arg(long, value_name = "DUR", default_value = "8s", value_parser = duration::parse)]
    timeout: Duration,
}

/// Serves the page until the process is interrupted.
pub(crate) async fn ui(store: &Choice, options: &Ui, out: Output) -> Result<u8> {
    let interval = options.interval.unwrap_or_else(|| store.read_interval(Duration::from_secs(1)));
    if interval.is_zero() {
        return Err(Failure::usage("--interval must not be zero: give 1s or so"));
    }
    let access = Access::new(options)?;
    let server = Server::bind(options.listen).await?;
    store.check()?;
    let plan = Plan {
        pattern: &options.pattern,
        max_locks: Some(usize::MAX),
        jobs: true,
        pause: interval,
        timeout: options.timeout,
    };
    let reader = systemd::report_start_after(Reader::open(store, plan, out), out).await?;
    announce(server.address, &access, out);

    let (board_sender, board) = watch::channel(Board::default());
    let (asked, last_asked) = watch::channel(clock::now());
    let changed = &Notify::new();
    let routes = Routes { access, board, asked, store: store.name().place(), options, changed, out };
    let reads = read_again_and_again(reader, board_sender, last_asked, changed, options.timeout);
    server.serve(async |request| routes.answer(&request).await, changes::LIMIT, reads).await;
    Ok(0)
}

/// Puts a sample on the board after each pause, and after each change that a page has made.
async fn read_again_and_again(
    mut reader: Reader<'_>,
    board: watch::Sender<Board>,
    mut last_asked: watch::Receiver<Instant>,
    changed: &Notify,
    timeout: Duration,
) -> Infallible {
    loop {
        let mut sample = reader.read().await;
        let client = reader.client();
        let began = clock::now();
        let jobs: &[JobInfo] = match &sample.contents {
            Ok(contents) => contents.jobs.as_deref().unwrap_or_default(),
            Err(_) => &[],
        };
        let due = board.borrow().runs.take_due(jobs);
        let histories = match &client {
            Some(client) => runs::read(client, due, timeout).await,
            None => Vec::new(),
        };
        let histories_took = clock::now() - began;
        sample.next_read += histories_took + REST * histories_took;
        let next_read = sample.next_read;
        board.send_modify(|board| board.add(sample, histories, client));
        tokio::select! {
            () = clock::sleep_until(next_read) => {}
            () = changed.notified() => {}
            never = fill_in_runs(&board, timeout) => match never {},
        }
        let idle_at = *last_asked.borrow_and_update() + IDLE_AFTER;
        if clock::now() > idle_at {
            // No browser shows the page, so we read nothing until the next request.
            board.send_modify(|board| board.is_current = false);
            let _ = last_asked.changed().await;
        }
    }
}

/// Between two samples, reads the runs that a page lacks. That happens once for each job, however many browsers show it.
async fn fill_in_runs(board: &watch::Sender<Board>, timeout: Duration) -> Infallible {
    loop {
        clock::sleep(Duration::from_millis(500)).await;
        let Some((client, jobs)) = board.borrow().missing_runs() else { continue };
        let histories = runs::read(&client, jobs.iter().collect(), timeout).await;
        board.send_modify(|board| board.runs.add(histories));
    }
}

fn announce(address: SocketAddr, access: &Access, out: Output) {
    // Browsers refuse to open 0.0.0.0.
    let host =
        if address.ip().is_unspecified() { format!("localhost:{}", address.port()) } else { address.to_string() };
    let url = format!("http://{host}/{}", access.fragment());
    out.report(&serde_json::json!({ "event": "listening", "url": url }), &format!("open {url} (Ctrl-C stops)"));
    if !address.ip().is_loopback() {
        out.say(
            "the page and its token are not encrypted: outside a trusted network, use a TLS proxy or an SSH tunnel",
        );
    }
}
