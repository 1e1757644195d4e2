//! When the connection to one server is replaced. This has no mutex, does no I/O, and reads no clock: `connector/` reports what
//! happens, and carries out the [actions](Action).
//!
//! ```text
//!   attempt ── connected ──▶ present ── silent, and another has connected ──▶ replaced ──▶ ended
//! ```
//!
//! A silent session may be dead or slow, so the search for another one begins at once, and ends if it answers. A replaced session
//! stays open for its late replies. At most one session is present, two are replaced, and two attempts are under way.

use std::time::Duration;

use crate::base::backoff::Backoff;
use crate::base::env::{Env, Moment};
use crate::store::builtin::redis::connection::silence::Standing;

/// For how long the replies of a session are still awaited after it was replaced.
const LATE_REPLIES: Duration = Duration::from_secs(20);
/// How many replaced sessions stay open.
const MOST_REPLACED: usize = 2;
/// If that many are open, the server has probably paused its writes. The younger replaced session is then only closed after this
/// time, to make room for the next one.
const MAKE_ROOM_AFTER: Duration = Duration::from_secs(5);
/// How many attempts to connect are under way at a time.
const MOST_ATTEMPTS: usize = 2;
/// An attempt to connect may hang, however long its limit is. After this time, another one begins beside it.
const HEAD_START: Duration = Duration::from_secs(2);
/// The delays between attempts that fail.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(400));
/// A session that ends sooner than this counts as an attempt that has failed.
const SHORT_LIFE: Duration = Duration::from_secs(1);

/// The number of an attempt to connect, and then of its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Connect(Id),
    /// The session is to close when it has given all its replies.
    Retire(Id),
    /// The attempt or the session ends now.
    End(Id),
}

#[derive(Debug)]
pub(super) struct Sessions {
    present: Option<Begun>,
    /// The standing of the present session.
    standing: Standing,
    /// The oldest comes first.
    replaced: Vec<Begun>,
    /// The oldest comes first.
    attempts: Vec<Begun>,
    search: Search,
    backoff: Backoff,
    next_attempt_at: Moment,
    last_id: u64,
    actions: Vec<Action>,
}

/// An attempt or a session, and since when it is in its state.
#[derive(Clone, Copy, Debug)]
struct Begun {
    id: Id,
    at: Moment,
}

/// Whether another session is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Search {
    Off,
    /// One attempt is made even if nobody waits for it.
    Due,
    /// Attempts are made while somebody needs the server.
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

    /// A command or a subscription has found no session that it can use.
    pub(super) fn wanted(&mut self) {
        let is_answering = self.present.is_some() && self.standing == Standing::Answering;
        if !is_answering && self.search == Search::Off {
            self.search = Search::Due;
        }
    }

    pub(super) fn standing_changed(&mut self, id: Id, standing: Standing) {
        if self.present() != Some(id) {
            return;
        }
        self.standing = standing;
        if standing == Standing::Answering {
            self.end_search();
        } else {
            self.wanted();
        }
    }

    /// Counts an attempt that the caller makes.
    pub(super) fn begin_attempt(&mut self, now: Moment) -> Id {
        self.last_id += 1;
        let id = Id(self.last_id);
        self.attempts.push(Begun { id, at: now });
        id
    }

    /// The attempt has a session now. It becomes the present one, unless the attempt was ended before.
    pub(super) fn connected(&mut self, id: Id, now: Moment) {
        let was_under_way = self.remove_attempt(id);
        if !was_under_way {
            self.actions.push(Action::End(id));
            return;
        }
        self.end_search();
        self.standing = Standing::Answering;
        let previous = self.present.replace(Begun { id, at: now });
        if let Some(silent) = previous {
            self.replaced.push(Begun { id: silent.id, at: now });
            self.actions.push(Action::Retire(silent.id));
        }
    }

    /// The attempt has failed, so the next one is delayed. `env` only draws the random part of the delay.
    pub(super) fn failed(&mut self, id: Id, env: &Env, now: Moment) {
        let was_under_way = self.remove_attempt(id);
        if was_under_way {
            self.actions.push(Action::End(id));
            self.next_attempt_at = now + self.backoff.failed(env);
        }
    }

    /// The session has answered its first write. A server may greet at once and still be slow for locks, so only this shows that the
    /// sessions before it are dead.
    pub(super) fn write_was_answered(&mut self, id: Id) {
        if self.present() == Some(id) {
            self.end_replaced(|_| true);
        }
    }

    /// The session has ended, or its server is the wrong one now.
    pub(super) fn lost(&mut self, id: Id, env: &Env, now: Moment) {
        self.end_replaced(|session| session.id == id);
        let Some(session) = self.present.filter(|session| session.id == id) else { return };
        self.present = None;
        self.actions.push(Action::End(id));
        if now - session.at < SHORT_LIFE {
            self.next_attempt_at = now + self.backoff.failed(env);
        } else {
            self.backoff = BACKOFF;
        }
        self.wanted();
    }

    /// Forgets all sessions and attempts, which the caller ends. The next search begins when a session is [wanted](Self::wanted).
    pub(super) fn clear(&mut self) {
        *self = Self { last_id: self.last_id, ..Self::new() };
    }

    /// The actions that are due. Call it after each event, and at [`wakes_at`](Self::wakes_at). `is_awaited` says whether a command or a waiter
    /// needs the server.
    pub(super) fn actions(&mut self, is_awaited: bool, now: Moment) -> Vec<Action> {
        self.end_replaced(|session| now >= session.at + LATE_REPLIES);
        let is_attempt_due = self.attempt_is_due_at().is_some_and(|at| now >= at);
        if is_attempt_due {
            // Commands are still sent on a session that is only silent. So they may need the server although `is_awaited` is false.
            let may_be_in_use = self.present.is_some() && self.standing == Standing::Silent;
            if self.search == Search::Due || is_awaited || may_be_in_use {
                self.connect(now);
            } else {
                self.search = Search::Off;
            }
        }
        std::mem::take(&mut self.actions)
    }

    /// When the next action is due, if no event comes before.
    pub(super) fn wakes_at(&self) -> Option<Moment> {
        let replies_end_at = self.replaced.first().map(|session| session.at + LATE_REPLIES);
        match (replies_end_at, self.attempt_is_due_at()) {
            (Some(replies_end_at), Some(attempt_at)) => Some(replies_end_at.min(attempt_at)),
            (Some(at), None) | (None, Some(at)) => Some(at),
            (None, None) => None,
        }
    }

    /// The replaced session that has to end before the present one can be replaced. If the server is only slow, the oldest one gets
    /// its replies first, so that one stays.
    fn in_the_way(&self) -> Option<Begun> {
        let youngest_allowed = self.replaced.get(MOST_REPLACED - 1).copied();
        if self.present.is_some() { youngest_allowed } else { None }
    }

    fn attempt_is_due_at(&self) -> Option<Moment> {
        if self.search == Search::Off {
            return None;
        }
        let mut due_at = self.next_attempt_at;
        if let Some(last_attempt) = self.attempts.last() {
            due_at = due_at.max(last_attempt.at + HEAD_START);
        }
        if let Some(session) = self.in_the_way() {
            due_at = due_at.max(session.at + MAKE_ROOM_AFTER);
        }
        Some(due_at)
    }

    /// Begins an attempt, and makes room for it.
    fn connect(&mut self, now: Moment) {
        if let Some(younger) = self.in_the_way() {
            self.end_replaced(|session| session.id == younger.id);
        }
        // If the server is only slow, the oldest attempt succeeds first. So the younger one makes room.
        if self.attempts.len() == MOST_ATTEMPTS {
            let younger = self.attempts.remove(MOST_ATTEMPTS - 1);
            self.actions.push(Action::End(younger.id));
        }
        let id = self.begin_attempt(now);
        self.actions.push(Action::Connect(id));
        self.search = Search::WhileNeeded;
    }

    /// Returns whether the attempt was still under way.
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

    fn end_replaced(&mut self, is_over: impl Fn(&Begun) -> bool) {
        for session in self.replaced.extract_if(.., |session| is_over(session)) {
            self.actions.push(Action::End(session.id));
        }
    }
}

#[cfg(test)]
mod tests;
