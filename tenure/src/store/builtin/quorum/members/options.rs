//! The options that decide where a lock lives and how long it counts. Clients that disagree on them could both hold a lock.
//!
//! So the nodes store them beside the members, and clients read both together. The first client that asks for a lock writes
//! them. A client is granted locks only while a majority of the nodes has its options.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::stored::{add_entry, needs_extension, options_key, remove_entry};
use super::{Agreement, View};
use crate::base::error::{Result, invalid};
use crate::record::{Acquire, Entry, Op, RequestId};
use crate::store::builtin::quorum::{ChangeStep, Inner, Quorum, unavailable};
use crate::store::shared::{Snapshot, Store};

/// The id of the entry with the options. All clients use the same id, so a node keeps the options that came first.
const OPTIONS: RequestId = RequestId::new(1);

/// How much longer than planned a change of the options may take.
const SPARE: Duration = Duration::from_secs(60);

/// Returns the options in a node's URL that choose a part of its server, such as `prefix=shop`, by the node's name.
pub(crate) type PlaceOf = Arc<dyn Fn(&str) -> String + Send + Sync>;

/// The options that all clients must share, as the nodes store them.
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
        serde_json::from_slice(&options_entry(snapshot)?.meta).ok()
    }

    /// After this time nothing is left of the clients that have stopped reading the members: no hold, and no fence to remember.
    pub(super) fn drain_time(&self) -> Duration {
        // Clocks may run at rates that differ by a hundredth.
        (self.members_ttl + self.longest_ttl + self.retention).mul_f64(1.02)
    }

    /// Describes each of these stored options for which the client has another value.
    fn differences(&self, client: &Self) -> Vec<String> {
        let mut differences = Vec::new();
        let mut compare = |stored: String, own: String| {
            if stored != own {
                differences.push(format!("{stored} (this client: {own})"));
            }
        };
        for (stored, own) in self.texts().into_iter().zip(client.texts()) {
            compare(stored, own);
        }
        for (node, stored_place) in &self.places {
            if let Some(own_place) = client.places.get(node) {
                compare(format!("{node}?{stored_place}"), format!("{node}?{own_place}"));
            }
        }
        differences
    }

    /// All options but the places, as in a URL.
    fn texts(&self) -> [String; 4] {
        let scheme = if self.is_ring { "ring:" } else { "redlock:" };
        [
            scheme.to_owned(),
            format!("longest_ttl={:?}", self.longest_ttl),
            format!("members_ttl={:?}", self.members_ttl),
            format!("retention={:?}", self.retention),
        ]
    }
}

fn options_entry(snapshot: &Snapshot) -> Option<&Entry> {
    snapshot.record.holders.iter().find(|entry| entry.id == OPTIONS)
}

/// Whether a change of the options is under way. Each change adds an entry of its own to the record, which pauses all clients.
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
        let view = inner.read_members().await?;
        let ours = inner.options(&view);
        let snapshots = inner.read_options_at_all(&view).await?;
        let stored = snapshots.iter().filter_map(|(_, snapshot)| Options::read(snapshot));
        let different = stored.filter(|stored| !stored.differences(&ours).is_empty());
        let Some(drain_time) = different.map(|stored| stored.drain_time()).max() else {
            // No node has other options, so no client has to be paused.
            return inner.store_options(&view).await;
        };
        let wait = drain_time + inner.node_timeout;

        // Pause all clients, and wait until nothing is left of what they were granted.
        let pause_id = RequestId::new(inner.env.bits());
        let paused_at = inner.env.now();
        let pause = Acquire { ttl: wait + SPARE, ..add_entry(pause_id, &()) };
        inner.write_options_at_all(&view, &[Op::Acquire(pause)]).await?;
        progress(ChangeStep::Paused { wait_ms: wait.as_millis() as u64 });
        inner.env.sleep(wait).await;
        // A quorum that becomes a ring, or the reverse, needs its notes at other nodes.
        inner.copy_notes(&view, &view).await?;
        let pause_expires_soon = inner.env.now() - paused_at > wait + SPARE / 2;
        if pause_expires_soon {
            return Err(unavailable("the options were not changed, because this process was held up. Try again"));
        }

        // Replace the options, and end the pause.
        let replacement = [Op::Release(remove_entry(OPTIONS)), Op::Acquire(add_entry(OPTIONS, &ours))];
        inner.write_options_at_all(&view, &replacement).await?;
        inner.write_options_at_all(&view, &[Op::Release(remove_entry(pause_id))]).await?;
        inner.read_members().await?.options.check()
    }
}

impl Inner {
    /// The options of this client.
    pub(crate) fn options(&self, view: &View) -> Options {
        let mut places = BTreeMap::new();
        if let Some(place_of) = &self.place_of {
            for name in view.membership.groups.iter().flatten() {
                places.insert(name.clone(), place_of(name));
            }
        }
        Options {
            is_ring: self.is_ring,
            longest_ttl: self.longest_ttl,
            members_ttl: self.members_ttl,
            retention: self.retention,
            places,
        }
    }

    /// Compares the options at the nodes with those of this client. If a majority has the same ones, this writes them to the nodes
    /// that lack them or would soon forget them.
    pub(super) async fn learn_options(&self, view: &View, snapshots: &[(usize, Snapshot)]) -> Agreement {
        let agreement = self.compare_options(view, snapshots);
        if let Agreement::Same = agreement {
            let key = options_key();
            let op = Op::Acquire(add_entry(OPTIONS, &self.options(view)));
            let mut writes = Vec::new();
            for (node, snapshot) in snapshots {
                let needs_write = options_entry(snapshot).is_none_or(|entry| needs_extension(entry, snapshot.now));
                if needs_write {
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
        let mut differences_by_node = BTreeMap::new();
        for (node, snapshot) in snapshots {
            if let Some(stored) = Options::read(snapshot) {
                differences_by_node.insert(*node, stored.differences(&ours));
            }
        }
        let has_our_options = |node| differences_by_node.get(&node).is_some_and(Vec::is_empty);
        if view.majority().agree(has_our_options) {
            return Agreement::Same;
        }
        // One node with other options is enough to refuse. The rest may have lost their data while a hold under those options lasts.
        let Some(differences) = differences_by_node.values().find(|differences| !differences.is_empty()) else {
            return Agreement::NotStored;
        };
        Agreement::Refused(invalid(format!(
            "these nodes are used with {}. Clients that disagree could both hold a lock. Use the same options, or change them \
             for all clients with `tenure quorum set-options`",
            differences.join(", ")
        )))
    }

    /// Checks that the nodes have the options of this client, and writes them if they have none.
    pub(crate) async fn store_options(&self, view: &View) -> Result<()> {
        if view.options.is_stored() {
            return view.options.check();
        }
        let _reading = self.reading.lock().await;
        // Another task may have stored them while this one waited for the mutex.
        let latest_view = self.view();
        if latest_view.options.is_stored() {
            return latest_view.options.check();
        }
        let ops = &[Op::Acquire(add_entry(OPTIONS, &self.options(&latest_view)))];
        let snapshots = Box::pin(self.ask_all(&latest_view.majority(), |store| write(store, ops))).await?;
        let agreement = self.compare_options(&latest_view, &snapshots);
        self.follow(View { options: agreement.clone(), ..View::clone(&latest_view) });
        match agreement {
            Agreement::Same => Ok(()),
            Agreement::Refused(error) => Err(error),
            Agreement::NotStored => Err(unavailable("too few nodes took the options of the quorum. Try again")),
        }
    }

    /// Reads the record of the options at each member. All members must answer.
    async fn read_options_at_all(&self, view: &View) -> Result<Vec<(usize, Snapshot)>> {
        let no_ops = &[];
        self.write_options_at_all(view, no_ops).await
    }

    /// Applies the operations to the record of the options at each member, and returns the records. All members must answer.
    async fn write_options_at_all(&self, view: &View, ops: &[Op]) -> Result<Vec<(usize, Snapshot)>> {
        self.ask_all(&view.all_members(), |store| write(store, ops)).await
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
