//! Decides when to replace the connection to a server. This has no locking, I/O or clock: `connector/`
//! reports what happens, and carries out the [actions](Action).
//!
//! ```text
//!   attempt ── connected ──▶ present ── silent, and another has connected ──▶ replaced ──▶ ended
//! ```
//!
//! The *present* session gets the commands. The *search* is the series of attempts to open another session.
//!
//! A silent session may be dead or slow, so the search for another one begins at once, and ends if the silent one
//! answers. A replaced session stays open for its late replies. At most one session is present, two are replaced, and
//! two attempts are in flight.

use std::time::Duration;

use crate::base::backoff::Backoff;
use crate::base::env::{Env, Moment};
use crate::store::builtin::redis::connection::silence::Standing;

/// How long to keep waiting for a replaced session's replies.
const WAIT_FOR_LATE_REPLIES: Duration = Duration::from_secs(20);
/// How many replaced sessions stay open.
const MAX_REPLACED: usize = 2;
/// With that many open, the server has probably paused writes. The younger replaced session is then only closed to make
/// room after this long.
const MAKE_ROOM_AFTER: Duration = Duration::from_secs(5);
/// The most connection attempts in flight at once.
const MAX_ATTEMPTS: usize = 2;
/// An attempt may hang, whatever its timeout, so a second one starts concurrently after this long.
const HEAD_START: Duration = Duration::from_secs(2);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(400));
/// A session that ends sooner than this counts as a failed attempt.
const MIN_HEALTHY_LIFE: Duration = Duration::from_secs(1);

/// Identifies a connection attempt, and then its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Connect(Id),
    /// Close the session once all of its replies have arrived.
    Retire(Id),
    /// End the attempt or session now.
    End(Id),
}

#[derive(Debug)]
pub(super) struct Sessions {
    present: Option<Begun>,
    /// The standing of the present session.
    standing: Standing,
    /// Oldest first.
    replaced: Vec<Replaced>,
    /// Oldest first.
    attempts: Vec<Begun>,
    search: Search,
    backoff: Backoff,
    next_attempt_at: Moment,
    last_id: u64,
    actions: Vec<Action>,
}

/// An attempt, or the present session.
#[derive(Clone, Copy, Debug)]
struct Begun {
    id: Id,
    begun_at: Moment,
}

/// A session that only stays open for its late replies.
#[derive(Clone, Copy, Debug)]
struct Replaced {
    id: Id,
    replaced_at: Moment,
}

/// Whether another session is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Search {
    Off,
    /// Make one attempt even if no one is waiting for it.
    FirstAttemptDue,
    /// Keep trying while someone needs the server.
    WhileNeeded,
}

impl Sessions {
    pub(super) fn new() -> Self {
        Self {
            present: None,
            standing: Standing::Answering,
            replaced: Vec::new(),
            attempts: Vec::new(),
            search: Search::Off,
            backoff: BACKOFF,
            next_attempt_at: Moment::default(),
            last_id: 0,
            actions: Vec::new(),
        }
    }

    pub(super) fn present(&self) -> Option<Id> {
        self.present.map(|session| session.id)
    }

    pub(super) fn is_searching(&self) -> bool {
        self.search != Search::Off
    }

    /// Starts looking for another session, unless the current one is responsive or we're already looking.
    pub(super) fn search_if_needed(&mut self) {
        let is_answering = self.present.is_some() && self.standing == Standing::Answering;
        if !is_answering && self.search == Search::Off {
            self.search = Search::FirstAttemptDue;
        }
    }

    /// Starts the search when the current session goes silent, and ends it on recovery. Other sessions are ignored.
    pub(super) fn standing_changed(&mut self, id: Id, standing: Standing) {
        if self.present() != Some(id) {
            return;
        }

        self.standing = standing;
        if standing == Standing::Answering {
            self.end_search();
        } else {
            self.search_if_needed();
        }
    }

    /// Registers an attempt that the caller is making.
    pub(super) fn begin_attempt(&mut self, now: Moment) -> Id {
        self.last_id += 1;
        let id = Id(self.last_id);
        self.attempts.push(Begun { id, begun_at: now });
        id
    }

    /// Makes the attempt's session the current one, or ends it if we've already given up on the attempt.
    pub(super) fn connected(&mut self, id: Id, now: Moment) {
        let was_under_way = self.remove_attempt(id);
        if !was_under_way {
            self.actions.push(Action::End(id));
            return;
        }

        self.end_search();
        self.standing = Standing::Answering;
        let previous = self.present.replace(Begun { id, begun_at: now });
        // A previous session was replaced for being silent. It stays open for its outstanding replies.
        if let Some(silent) = previous {
            self.replaced.push(Replaced { id: silent.id, replaced_at: now });
            self.actions.push(Action::Retire(silent.id));
        }
    }

    /// Backs off after a failed attempt. `env` is only used for jitter.
    pub(super) fn failed(&mut self, id: Id, env: &Env, now: Moment) {
        let was_under_way = self.remove_attempt(id);
        if was_under_way {
            self.actions.push(Action::End(id));
            self.next_attempt_at = now + self.backoff.next_jittered_delay(env);
        }
    }

    /// The session has answered its first write. A server may greet promptly and still be slow for locks, so only this
    /// shows that the earlier sessions are dead.
    pub(super) fn write_was_answered(&mut self, id: Id) {
        if self.present() == Some(id) {
            self.end_replaced(|_| true);
        }
    }

    /// The present session has shown that the server of the replaced ones is no longer the master. Their late replies
    /// would confirm writes that the new master lacks.
    pub(super) fn master_has_changed(&mut self) {
        self.end_replaced(|_| true);
    }

    /// The session has ended, or its server is no longer the right one. If it was current, this starts a search.
    pub(super) fn lost(&mut self, id: Id, env: &Env, now: Moment) {
        let session = match self.present {
            Some(present) if present.id == id => present,
            _ => {
                self.end_replaced(|replaced| replaced.id == id);
                return;
            }
        };

        self.present = None;
        self.actions.push(Action::End(id));
        // Treat a short-lived session as a failed attempt, to avoid reconnecting in a tight loop.
        if now - session.begun_at < MIN_HEALTHY_LIFE {
            self.next_attempt_at = now + self.backoff.next_jittered_delay(env);
        } else {
            self.backoff = BACKOFF;
        }
        self.search_if_needed();
    }

    /// Forgets all sessions and attempts, which the caller ends. The next search begins with
    /// [`search_if_needed`](Self::search_if_needed).
    pub(super) fn clear(&mut self) {
        *self = Self { last_id: self.last_id, ..Self::new() };
    }

    /// Returns the actions that are due. Call this after every event, and at [`wakes_at`](Self::wakes_at). `is_awaited`
    /// means that a command, a waiter or a holder needs a session.
    pub(super) fn actions(&mut self, is_awaited: bool, now: Moment) -> Vec<Action> {
        self.end_replaced(|session| now >= session.replaced_at + WAIT_FOR_LATE_REPLIES);

        let is_attempt_due = self.attempt_is_due_at().is_some_and(|at| now >= at);
        if is_attempt_due {
            // A silent session accepts commands until it's overdue. They need the server, but `is_awaited` doesn't
            // count them because they already have a session.
            let may_be_in_use = self.present.is_some() && self.standing == Standing::Silent;
            let is_server_needed = is_awaited || may_be_in_use;
            if self.search == Search::FirstAttemptDue || is_server_needed {
                self.connect(now);
            } else {
                self.search = Search::Off;
            }
        }

        std::mem::take(&mut self.actions)
    }

    /// When the next action is due, unless an event comes first.
    pub(super) fn wakes_at(&self) -> Option<Moment> {
        let replies_end_at = self.replaced.first().map(|session| session.replaced_at + WAIT_FOR_LATE_REPLIES);
        match (replies_end_at, self.attempt_is_due_at()) {
            (Some(replies_end_at), Some(attempt_at)) => Some(replies_end_at.min(attempt_at)),
            (Some(at), None) | (None, Some(at)) => Some(at),
            (None, None) => None,
        }
    }

    /// The replaced session to close, if there's no room to replace the current one too. It's the youngest, because on
    /// a merely slow server the oldest gets its replies first.
    fn session_to_evict(&self) -> Option<Replaced> {
        let youngest_allowed = self.replaced.get(MAX_REPLACED - 1).copied();
        if self.present.is_some() { youngest_allowed } else { None }
    }

    /// When the next attempt may start, allowing for backoff and an in-flight attempt's head start. `None` if we aren't
    /// searching.
    fn attempt_is_due_at(&self) -> Option<Moment> {
        if self.search == Search::Off {
            return None;
        }

        let mut due_at = self.next_attempt_at;
        if let Some(last_attempt) = self.attempts.last() {
            due_at = due_at.max(last_attempt.begun_at + HEAD_START);
        }
        // `connect` will close this session, so give it some time for late replies first.
        if let Some(session) = self.session_to_evict() {
            due_at = due_at.max(session.replaced_at + MAKE_ROOM_AFTER);
        }
        Some(due_at)
    }

    /// Starts an attempt, first ending the youngest replaced session or attempt if there are too many.
    fn connect(&mut self, now: Moment) {
        if let Some(evicted) = self.session_to_evict() {
            self.end_replaced(|session| session.id == evicted.id);
        }
        // If the server is merely slow, the oldest attempt succeeds first, so drop the younger one.
        if self.attempts.len() == MAX_ATTEMPTS {
            let younger = self.attempts.remove(MAX_ATTEMPTS - 1);
            self.actions.push(Action::End(younger.id));
        }

        let id = self.begin_attempt(now);
        self.actions.push(Action::Connect(id));
        self.search = Search::WhileNeeded;
    }

    /// Returns whether the attempt was still in flight.
    fn remove_attempt(&mut self, id: Id) -> bool {
        let before = self.attempts.len();
        self.attempts.retain(|attempt| attempt.id != id);
        self.attempts.len() < before
    }

    fn end_search(&mut self) {
        self.search = Search::Off;
        for attempt in self.attempts.drain(..) {
            self.actions.push(Action::End(attempt.id));
        }
    }

    fn end_replaced(&mut self, is_over: impl Fn(&Replaced) -> bool) {
        for session in self.replaced.extract_if(.., |session| is_over(session)) {
            self.actions.push(Action::End(session.id));
        }
    }
}

#[cfg(test)]
mod tests;
