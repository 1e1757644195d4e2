//! One connection to one member, and whether that member still answers.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::Client;
use tokio::sync::watch;

use crate::base::env::{Env, Moment};
use crate::base::sync::Mutex;
use crate::store::builtin::etcd::locks::crowd::Crowds;
use crate::store::builtin::etcd::locks::recent::Recent;

/// A member that has answered no request for so long gets no new requests. Those that it has already go on. If it
/// answers one of them before another connection is open, it was only slow, and is used again.
const SILENCE: Duration = Duration::from_secs(1);

pub(super) struct Session {
    pub(super) client: Client,
    /// The member, as messages name it.
    pub(super) name: String,
    /// When the first request since the last reply was sent.
    unanswered_since: Mutex<Option<Moment>>,
    state: watch::Sender<State>,
    pub(super) crowds: Crowds,
    pub(super) recent: Arc<Recent>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// New requests go to this member.
    Usable,
    /// The member owes a reply. It is used again if it answers.
    Silent,
    /// The session is never used again: it was replaced, or had an error that a new connection may fix.
    Abandoned,
}

impl Session {
    pub(super) fn new(client: Client, name: String) -> Arc<Self> {
        Arc::new(Self {
            client,
            name,
            unanswered_since: Mutex::default(),
            state: watch::Sender::new(State::Usable),
            crowds: Crowds::default(),
            recent: Arc::default(),
        })
    }

    pub(super) fn is_usable(&self) -> bool {
        *self.state.borrow() == State::Usable
    }

    pub(super) async fn until_usable(&self) {
        let _ = self.state.subscribe().wait_for(|state| *state == State::Usable).await;
    }

    pub(super) async fn until_unusable(&self) {
        let _ = self.state.subscribe().wait_for(|state| *state != State::Usable).await;
    }

    pub(super) fn request_begins(&self) {
        self.unanswered_since.lock().get_or_insert_with(|| Env::system().now());
    }

    /// Call it for a reply, and also for an error.
    pub(super) fn request_has_ended(&self) {
        *self.unanswered_since.lock() = None;
    }

    /// Stops using the member if it has owed a reply for too long.
    pub(super) fn mark_if_silent(&self) {
        let is_silent = self.unanswered_since.lock().is_some_and(|since| Env::system().now() - since > SILENCE);
        if is_silent {
            self.change(State::Usable, State::Silent);
        }
    }

    /// Uses a silent member again, unless its session was abandoned meanwhile.
    pub(super) fn end_silence(&self) {
        self.change(State::Silent, State::Usable);
    }

    pub(super) fn abandon(&self) {
        self.state.send_replace(State::Abandoned);
    }

    /// Changes the state to `to` and wakes the tasks that wait for a change, but only if the state is `from`.
    fn change(&self, from: State, to: State) {
        self.state.send_if_modified(|state| {
            let is_modified = *state == from;
            if is_modified {
                *state = to;
            }
            is_modified
        });
    }
}
