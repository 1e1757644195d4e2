//! A job's *bell* tells other processes to read the job's state now, rather than at their next poll.
//!
//! It's a [broadcast](RequestId::broadcast), so listening costs no requests. A ring can be lost, and some stores don't
//! carry it at all, so nothing may depend on it.

use futures_util::FutureExt;

use super::companion::{key_for_all_jobs, short_hash};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::record::{Inbox, Notification, NotificationKind, RequestId};
use crate::store::{Wakeup, Watch, ask, attempt};

/// Hears the rings from its creation on.
#[derive(Debug)]
pub(in crate::job) struct Bell(Watch);

impl Bell {
    pub(in crate::job) fn of(client: &Client, job: &Key) -> Self {
        // All bells use one key, so that a client only listens at one node of a cluster.
        Self(client.store().watch(&key_for_all_jobs(), RequestId::broadcast(short_hash(job))))
    }

    /// This is cancel safe.
    pub(in crate::job) async fn until_rung(&mut self) {
        // A reconnect wakes every watch, and mustn't make all jobs read the store at once.
        while self.0.next().await == Wakeup::Changed {}
    }
}

pub(in crate::job) async fn ring(client: &Client, job: &Key) {
    let id = RequestId::broadcast(short_hash(job));
    // Only a grant reaches a watch. Its token means nothing here.
    let notification = Notification { id, inbox: Inbox::default(), kind: NotificationKind::Granted(1) };
    let key = key_for_all_jobs();
    let limit = client.options.op_timeout;
    let send = ask::read_or_write(&client.core.store, attempt::Purpose::Hint, &key, limit, move |store, key| {
        Box::pin(store.notify(key, notification.clone()).map(Ok))
    });
    let _ = send.await;
}
