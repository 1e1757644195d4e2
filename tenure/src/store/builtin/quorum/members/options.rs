//! The options that decide where a lock lives and how long it counts. Clients that disagree on them could both hold a lock.
//!
//! So the nodes store them beside the members, and clients read both together. The first client that asks for a lock writes
//! them. A client is granted locks only while a majority of the nodes has its options.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::stored::{entry, lasts, options_key, remove};
use super::{Agreement, View};
use crate::base::error::{Result, invalid};
use crate::record::{Acquire, Entry, Op, RequestId};
use crate::store::builtin::quorum::{ChangeStep, Inner, Quorum, unavailable};
use crate::store::shared::{Snapshot, Store};

/// The entry with the options. All clients use the same id, so a node keeps the options that came first.
const OPTIONS: RequestId = RequestId::new(1);

/// How much longer than planned a change of the options may take.
const SPARE: Duration = Duration::from_secs(60);

/// Returns the options in a node's URL that choose a part of its server, such as `prefix=shop`, by the node's name.
pub(crate) type PlaceOf = Arc<dyn Fn(&str) -> String + Send + Sync>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Options {
    is_ring: bool,
    longest_ttl: Duration,
    members_ttl: Duration,
    retention: Duration,
    /// See [`PlaceOf`].
    places: BTreeMap<String, String>,
}

impl Options {
    fn read(snapshot: &Snapshot) -> Option<Self> {
        serde_json::from_slice(&stored(snapshot)?.meta).ok()
    }

    /// After this time nothing is left of the clients that have stopped reading the members: no hold, and no fence to remember.
    pub(super) fn drain_time(&self) -> Duration {
        // Clocks may run at rates that differ by a hundredth.
        (self.members_ttl + self.longest_ttl + self.retention).mul_f64(1.02)
    }

    /// These options where the client's are different.
    fn differences(&self, client: &Self) -> Vec<String> {
        let texts = |options: &Self| {
            [
                if options.is_ring { "ring:" } else { "redlock:" }.to_owned(),
                format!("longest_ttl={:?}", options.longest_ttl),
                format!("members_ttl={:?}", options.members_ttl),
                format!("retention={:?}", options.retention),
            ]
        };
        let places = self.places.iter().filter_map(|(node, place)| {
            Some((format!("{node}?{place}"), format!("{node}?{}", client.places.get(node)?)))
        });
        let pairs = texts(self).into_iter().zip(texts(client)).chain(places);
        pairs
            .filter(|(stored, own)| stored != own)
            .map(|(stored, own)| format!("{stored} (this client: {own})"))
            .collect()
    }
}

fn stored(snapshot: &Snapshot) -> Option<&Entry> {
    snapshot.record.holders.iter().find(|entry| entry.id == OPTIONS)
}

/// Whether a change of the options is under way. Each has an entry of its own.
fn is_paused(snapshot: &Snapshot) -> bool {
    snapshot.record.holders.iter().any(|entry| entry.id != OPTIONS)
}

impl Quorum {
    /// Makes this client's `longest_ttl`, `members_ttl` and `retention` those of the quorum. Clients with others are refused
    /// afterwards.
    ///
    /// **No lock is granted or renewed meanwhile.** It takes the three times together, as they were before: 130 s by default.
    /// It does nothing if the quorum has these options already.
    ///
    /// # Errors
    ///
    /// [`Unavailable`](crate::ErrorKind::Unavailable) unless all members answer.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped, locks may be refused until a minute after the change would have ended. Call it again.
    pub async fn set_options(&self, progress: impl Fn(ChangeStep) + Send + Sync) -> Result<()> {
        let inner = &self.0;
        let view = inner.read_members(Duration::ZERO).await?;
        let ours = inner.options(&view);
        let snapshots = inner.write_at_all(&view, &[]).await?;
        let stored = snapshots.iter().filter_map(|(_, snapshot)| Options::read(snapshot));
        let wait =
            stored.filter(|stored| !stored.differences(&ours).is_empty()).map(|stored| stored.drain_time()).max();
        let Some(wait) = wait.map(|wait| wait + inner.node_timeout) else { return inner.store_options(&view).await };

        let (pause, begun) = (RequestId::new(inner.env.bits()), inner.env.now());
        inner.write_at_all(&view, &[Op::Acquire(Acquire { ttl: wait + SPARE, ..entry(pause, &()) })]).await?;
        progress(ChangeStep::Paused { wait_ms: wait.as_millis() as u64 });
        inner.env.sleep(wait).await;
        // A quorum that becomes a ring, or the reverse, has its notes at other nodes.
        inner.copy_notes(&view, &view).await?;
        if inner.env.now() - begun > wait + SPARE / 2 {
            return Err(unavailable("the options were not changed, because this process was held up. Try again"));
        }
        inner.write_at_all(&view, &[Op::Release(remove(OPTIONS)), Op::Acquire(entry(OPTIONS, &ours))]).await?;
        inner.write_at_all(&view, &[Op::Release(remove(pause))]).await?;
        inner.read_members(Duration::ZERO).await?.options.check()
    }
}

impl Inner {
    pub(crate) fn options(&self, view: &View) -> Options {
        let Self { is_ring, longest_ttl, members_ttl, retention, .. } = *self;
        let place = |name: &String| Some((name.clone(), self.place_of.as_ref()?(name)));
        let places = view.membership.groups.iter().flatten().filter_map(place).collect();
        Options { is_ring, longest_ttl, members_ttl, retention, places }
    }

    /// Compares the options that the nodes told with those of this client. If they are the same, the other nodes get them too.
    pub(super) async fn learn_options(&self, view: &View, snapshots: &[(usize, Snapshot)]) -> Agreement {
        let agreement = self.compare_options(view, snapshots);
        if let Agreement::Same = agreement {
            let (key, op, mut writes) = (options_key(), Op::Acquire(entry(OPTIONS, &self.options(view))), Vec::new());
            for (node, snapshot) in snapshots {
                if stored(snapshot).is_none_or(|entry| !lasts(entry, snapshot.now)) {
                    writes.push(self.apply_at(*node, &key, &op));
                }
            }
            join_all(writes).await;
        }
        agreement
    }

    fn compare_options(&self, view: &View, snapshots: &[(usize, Snapshot)]) -> Agreement {
        if snapshots.iter().any(|(_, snapshot)| is_paused(snapshot)) {
            return Agreement::Refused(unavailable("somebody changes the options of the quorum. Wait until that ends"));
        }
        let ours = self.options(view);
        let differences =
            snapshots.iter().filter_map(|(node, snapshot)| Some((*node, Options::read(snapshot)?.differences(&ours))));
        let differences: BTreeMap<usize, Vec<String>> = differences.collect();
        if view.majority().agree(|node| differences.get(&node).is_some_and(Vec::is_empty)) {
            return Agreement::Same;
        }
        // One node is enough: the others may have lost their data while a hold under these options lasts.
        let Some(different) = differences.values().find(|different| !different.is_empty()) else {
            return Agreement::NotStored;
        };
        Agreement::Refused(invalid(format!(
            "these nodes are used with {}. Clients that disagree could both hold a lock. Use the same options, or change them \
             for all clients with `tenure quorum set-options`",
            different.join(", ")
        )))
    }

    /// Checks that the nodes have the options of this client, and writes them if they have none.
    pub(crate) async fn store_options(&self, view: &View) -> Result<()> {
        if !matches!(view.options, Agreement::NotStored) {
            return view.options.check();
        }
        let _reading = self.reading.lock().await;
        let view = self.view();
        if !matches!(view.options, Agreement::NotStored) {
            return view.options.check();
        }
        let ops = &[Op::Acquire(entry(OPTIONS, &self.options(&view)))];
        let snapshots = Box::pin(self.ask_all(&view.majority(), |store| write(store, ops))).await?;
        let options = self.compare_options(&view, &snapshots);
        self.follow(View { options: options.clone(), ..View::clone(&view) });
        match options {
            Agreement::NotStored => Err(unavailable("too few nodes took the options of the quorum. Try again")),
            options => options.check(),
        }
    }

    async fn write_at_all(&self, view: &View, ops: &[Op]) -> Result<Vec<(usize, Snapshot)>> {
        self.ask_all(&view.voters(|members| members), |store| write(store, ops)).await
    }
}

/// Applies the operations to a node's record of the options, and returns the record.
async fn write(store: Arc<dyn Store>, ops: &[Op]) -> Result<Snapshot> {
    let key = options_key();
    for op in ops {
        store.apply(&key, op).await?;
    }
    store.read(&key).await
}
