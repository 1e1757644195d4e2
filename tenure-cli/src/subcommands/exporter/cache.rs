//! The answer to scrapes. They share one read of the store, which goes on if it outlasts them.

use std::convert::Infallible;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::{Notify, watch};

use super::text::{Figures, Text};
use super::{Exporter, refusal};
use crate::shared::clock;
use crate::shared::output::Output;
use crate::shared::reader::{Reader, Sample};

/// A scrape waits this much longer than the reader does, to learn that the store is down.
const MARGIN: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Cache {
    latest: watch::Sender<Option<Sample<Figures>>>,
    /// At the last read, the store would have refused to grant locks.
    refuses: AtomicBool,
    wanted: Notify,
}

impl Cache {
    /// Reads the store whenever a scrape asks for it.
    pub(super) async fn fill(&self, mut reader: Reader<'_>, url: &str, timeout: Duration, out: Output) -> Infallible {
        loop {
            self.wanted.notified().await;
            if !self.is_fresh() {
                let (sample, refusal) = tokio::join!(reader.read(), refusal::find(url, timeout / 3));
                match (self.refuses.swap(refusal.is_some(), Relaxed), refusal) {
                    (false, Some(why)) => out.error(&format!("the store grants no locks: {why}"), None),
                    (true, None) if sample.contents.is_ok() => out.say("the store grants locks again"),
                    _ => {}
                }
                self.latest.send_replace(Some(sample));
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
        let refuses = self.refuses.load(Relaxed);
        Text::of(latest.borrow().as_ref().filter(|sample| !is_slow || sample.contents.is_ok()), refuses, options)
    }
}
