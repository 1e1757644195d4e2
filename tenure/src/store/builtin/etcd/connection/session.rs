//! One connection to one member, and whether that member still answers.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::Client;
use tokio::sync::watch;

use crate::base::env::{Env, Moment};
use crate::base::sync::Mutex;
use crate::store::builtin::etcd::locks::crowd::Crowds;
use crate::store::builtin::etcd::locks::recent::Recent;

/// A member that has answered no request for so long is left. The requests that it has go on. If it answers
/// one of them before another connection is open, it was only slow, and is used again.
const SILENCE: Duration = Duration::from_secs(1);

pub(super) struct Session {
    pub(super) client: Client,
    /// The member, as messages name it.
    pub(super) name: String,
    /// When the first request since the last reply was sent.
    unanswered_since: Mutex<Option<Moment>>,
    standing: watch::Sender<Standing>,
    pub(super) crowds: Crowds,
    pub(super) recent: Arc<Recent>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// New requests go to this member.
    Used,
    /// The member owes a reply. It is used again if it answers.
    Silent,
    /// The session is never used again.
    Left,
}

impl Session {
    pub(super) fn new(client: Client, name: String) -> Arc<Self> {
        Arc::new(Self {
            client,
            name,
            unanswered_since: Mutex::default(),
            standing: watch::Sender::new(Standing::Used),
            crowds: Crowds::default(),
            recent: Arc::default(),
        })
    }

    pub(super) fn is_used(&self) -> bool {
        *self.standing.borrow() == Standing::Used
    }

    pub(super) async fn until_used(&self) {
        let _ = self.standing.subscribe().wait_for(|standing| *standing == Standing::Used).await;
    }

    pub(super) async fn until_unused(&self) {
        let _ = self.standing.subscribe().wait_for(|standing| *standing != Standing::Used).await;
    }

    pub(super) fn request_begins(&self) {
        self.unanswered_since.lock().get_or_insert_with(|| Env::system().now());
    }

    /// Call it for a reply, and also for an error.
    pub(super) fn request_has_ended(&self) {
        *self.unanswered_since.lock() = None;
    }

    /// Stops using the member if it has owed a reply for too long.
    pub(super) fn check_for_silence(&self) {
        let is_silent = self.unanswered_since.lock().is_some_and(|since| Env::system().now() - since > SILENCE);
        if is_silent {
            self.change(Standing::Used, Standing::Silent);
        }
    }

    /// Uses a silent member again, unless it was left meanwhile.
    pub(super) fn end_silence(&self) {
        self.change(Standing::Silent, Standing::Used);
    }

    pub(super) fn leave(&self) {
        self.standing.send_replace(Standing::Left);
    }

    /// Changes the standing only if it is `from`.
    fn change(&self, from: Standing, to: Standing) {
        self.standing.send_if_modified(|standing| {
            let applies = *standing == from;
            if applies {
                *standing = to;
            }
            applies
        });
    }
}
