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
            if self.is_fresh() {
                continue;
            }
            // The search for a refusal has up to two steps in a row, and must end before a scrape gives up.
            let limit_per_server = timeout / 3;
            let (sample, refusal) = tokio::join!(reader.read(), refusal::find(url, limit_per_server));
            let has_refused_before = self.refuses.swap(refusal.is_some(), Relaxed);
            match refusal {
                Some(why) if !has_refused_before => out.error(&format!("the store grants no locks: {why}"), None),
                None if has_refused_before && sample.contents.is_ok() => out.say("the store grants locks again"),
                _ => {}
            }
            self.latest.send_replace(Some(sample));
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
            let new_sample = clock::timeout(options.timeout + MARGIN, latest.changed()).await;
            is_slow = new_sample.is_none();
        }
        let refuses = self.refuses.load(Relaxed);
        let latest = latest.borrow();
        let sample = match &*latest {
            // A read only takes this long while the store answers. So the failure of the read before is out of date.
            Some(sample) if is_slow && sample.contents.is_err() => None,
            sample => sample.as_ref(),
        };
        Text::of(sample, refuses, options)
    }
}
