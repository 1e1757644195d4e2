//! The answer to scrapes. They share one read of the store, which goes on if it outlasts them.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::{Notify, watch};

use super::Exporter;
use super::reader::{Reader, Sample};
use super::text::{Figures, Text};
use crate::clock;

/// A scrape waits this much longer than the reader does, to learn that the store is down.
const MARGIN: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Cache {
    latest: watch::Sender<Option<Sample<Figures>>>,
    wanted: Notify,
}

impl Cache {
    /// Reads the store whenever a scrape asks for it.
    pub(super) async fn fill(&self, mut reader: Reader<'_>) -> Infallible {
        loop {
            self.wanted.notified().await;
            if !self.is_fresh() {
                self.latest.send_replace(Some(reader.read().await));
            }
        }
    }

    fn is_fresh(&self) -> bool {
        self.latest.borrow().as_ref().is_some_and(|sample| clock::now() < sample.next_read)
    }

    /// The metrics as text. If the store answers but the read is slow, they are those of the read before.
    pub(super) async fn metrics(&self, options: &Exporter) -> String {
        let mut latest = self.latest.subscribe();
        let mut is_slow = false;
        if !self.is_fresh() {
            self.wanted.notify_one();
            is_slow = clock::timeout(options.timeout + MARGIN, latest.changed()).await.is_none();
        }
        Text::of(latest.borrow().as_ref().filter(|sample| !is_slow || sample.contents.is_ok()), options)
    }
}
