//! What a job's attempt exchanges with the store while its command runs: it listens for `tenure jobs stop`, and stores
//! its output for `tenure jobs logs`.
//!
//! The requests are made one at a time, because each concurrent request can cost another connection to Postgres.

use std::time::Duration;

use tenure::internals::job::{Attempt, Heard, LogWriter, StopListener, StopOrder};
use tokio::sync::watch;

use super::tail::Tail;
use crate::shared::locking::report::{Event, Reporter};

pub(super) struct Live<'a> {
    listener: StopListener,
    stop_orders: watch::Sender<Option<StopOrder>>,
    /// Also set without `--keep-output=all` if earlier attempts had that option, so that their output gets deleted.
    pub(super) log_writer: Option<LogWriter>,
    /// The command's output, if it's to be stored.
    tail: Option<&'a Tail>,
    reporter: Reporter<'a>,
    pub(super) has_reported_error: bool,
}

impl<'a> Live<'a> {
    /// `grace` is the value of `--grace`.
    pub(super) fn new(attempt: &Attempt, grace: Duration, tail: Option<&'a Tail>, reporter: Reporter<'a>) -> Self {
        Self {
            listener: attempt.stop_listener().with_grace_of_at_least(grace),
            stop_orders: watch::Sender::new(None),
            log_writer: attempt.log_writer(),
            tail,
            reporter,
            has_reported_error: false,
        }
    }

    pub(super) fn stop_orders(&self) -> watch::Receiver<Option<StopOrder>> {
        self.stop_orders.subscribe()
    }

    /// Poll this while the command runs. It's cancel safe.
    pub(super) async fn serve(&mut self) -> ! {
        loop {
            match self.listener.next().await {
                Heard::Nothing => {}
                Heard::Stop(order) => {
                    self.stop_orders.send_replace(Some(order));
                }
                // A write would wait for a blocked store, or bring back the output of a forgotten job.
                Heard::Unknown => continue,
            }

            let Some(writer) = &mut self.log_writer else { continue };
            let written = match self.tail {
                Some(tail) => writer.write_if_due(tail.log_so_far()).await,
                // After an error, the attempt's end tries again.
                None if self.has_reported_error => continue,
                None => writer.file_previous().await,
            };
            if let Err(error) = written {
                self.report_once(error.to_string());
            }
        }
    }

    fn report_once(&mut self, error: String) {
        if !self.has_reported_error {
            self.has_reported_error = true;
            self.reporter.say(&Event::NoLog { error });
        }
    }
}
