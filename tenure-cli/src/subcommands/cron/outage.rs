//! Logs the start and end of a store outage once, however many jobs notice it.

use std::cell::RefCell;
use std::time::Duration;

use tenure::job::JobInfo;
use tenure::{Client, ErrorKind};
use tokio::sync::Notify;

use super::log::Log;
use crate::shared::clock;

pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Outage<'a> {
    log: &'a Log,
    /// During an outage, the job that noticed it first.
    noticed_by: RefCell<Option<String>>,
    began: Notify,
}

impl<'a> Outage<'a> {
    pub(super) fn new(log: &'a Log) -> Self {
        Self { log, noticed_by: RefCell::new(None), began: Notify::new() }
    }

    fn is_under_way(&self) -> bool {
        self.noticed_by.borrow().is_some()
    }

    /// Logs the outage that the job `name` ran into, unless one is already in progress.
    pub(super) fn begin(&self, name: &str, error: &tenure::Error) {
        if self.is_under_way() {
            return;
        }

        self.log.event("store-down", &format!("waiting for the store: {error}"));
        self.noticed_by.replace(Some(name.to_owned()));
        self.began.notify_one();
    }

    /// Reads the job from the store, waiting out any outage and calling `while_down` repeatedly in the meantime.
    ///
    /// Returns `None` if the job isn't in the store, or after a permanent error, which the scheduler reports.
    pub(super) async fn read_job_afterwards(
        &self,
        client: &Client,
        name: &str,
        while_down: impl Fn(&str),
    ) -> Option<JobInfo> {
        loop {
            let answer = client.job(name).info().await;
            let error = match answer {
                Ok(stored) => return stored,
                Err(error) if error.is_transient() => {
                    self.begin(name, &error);
                    error
                }
                // An overloaded store isn't down, but we still retry.
                Err(error) if error.kind() == ErrorKind::Overloaded => error,
                Err(_) => return None,
            };

            clock::sleep(PROBE_INTERVAL).await;
            // Send no requests during an outage: `probe` polls the store on behalf of all jobs.
            while self.is_under_way() {
                while_down(&error.to_string());
                clock::sleep(PROBE_INTERVAL).await;
            }
        }
    }

    /// During an outage, probes the store once and ends the outage if it responds. Otherwise, waits for an outage to
    /// start. Call this in a loop.
    pub(super) async fn probe(&self, client: &Client) {
        let noticed_by = self.noticed_by.borrow().clone();
        let Some(name) = noticed_by else {
            self.began.notified().await;
            return;
        };

        clock::sleep(PROBE_INTERVAL).await;
        // Any response ends the outage, even a permanent error.
        let answer = client.job(name).info().await;
        let is_still_down = answer.is_err_and(|error| error.is_transient());
        if !is_still_down {
            self.noticed_by.replace(None);
            self.log.event("store-up", "the store is back");
        }
    }
}
