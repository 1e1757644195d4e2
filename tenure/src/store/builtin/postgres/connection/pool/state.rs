//! All decisions of the pool, as a state machine without I/O. Events go in with their time, and [`Action`]s come out.
//!
//! ```text
//!   attempt ──▶ idle ◀──▶ in use ── no reply ──▶ silent ──▶ written off ── no caller ──▶ cancelled
//!                ▲                                 │             │
//!                └──────────── a reply ────────────┴─────────────┘
//! ```
//!
//! The pool has `size` *places*. A connection takes one while it is in use or silent, and an attempt to connect needs a free one to
//! begin. There are never more than twice as many connections and attempts as places.
//!
//! A *waiter* is a statement that has no connection yet. No waiter is bound to an attempt: the first waiter gets the next idle
//! connection, wherever that comes from.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::base::env::Moment;
use crate::base::error::Error;
use crate::base::health::LONGEST_ANSWER;

#[cfg(test)]
mod tests;

/// A connection that has not replied for so long may be dead, and an attempt to connect that is so old may hang.
pub(crate) const SUSPECT: Duration = Duration::from_millis(500);
/// How long a statement may wait for a row: the `lock_timeout` of the functions in `sql/`.
pub(crate) const ROW_WAIT: Duration = Duration::from_secs(3);
/// How long a statement may go on after its connection is silent and its caller has gone.
const CANCEL_AFTER: Duration = Duration::from_secs(5);
/// A server counts as slow if an answer has lately taken longer than this.
const SLOW_ANSWER: Duration = Duration::from_secs(1);
/// The pause between attempts to connect that fail.
const CONNECT_PAUSE: Duration = Duration::from_millis(500);
/// While statements wait, another attempt to connect begins when the youngest one is this old.
const RESTART_AFTER: Duration = Duration::from_secs(2);
/// How long a statement may wait for an open connection although attempts to connect fail.
const WAIT_FOR_OPEN: Duration = Duration::from_secs(1);
/// So many statements in a second may find the only connection busy before a second one opens.
const RARE_COLLISIONS: u32 = 4;

/// How a statement is treated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Class {
    /// It renews a hold. One connection is kept for such statements.
    pub(crate) is_renewal: bool,
    /// It may wait for a row, or run for long.
    pub(crate) may_wait: bool,
}

impl Class {
    pub(crate) const QUICK: Self = Self { is_renewal: false, may_wait: false };
    pub(crate) const SLOW: Self = Self { may_wait: true, ..Self::QUICK };
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) size: usize,
    pub(super) idle_timeout: Duration,
    /// How long statements wait while all connections are written off, and no further one may open.
    pub(super) stuck_timeout: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ConnectionId(u64);

/// Names a statement, from [`State::reserve`] until [`State::release`]. The lowest ticket is served first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket {
    rank: Rank,
    number: u64,
    /// No further statement may be sent behind this one.
    is_alone: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Renewal,
    Other,
}

/// The owner of the state has to carry these out.
#[derive(Debug)]
pub(super) enum Action {
    /// Open a connection, and report [`State::opened`] or [`State::failed`].
    Connect(ConnectionId),
    /// Close a connection that has no statement, or end an attempt to connect.
    Close(ConnectionId),
    /// Cancel the statement on a connection, close the connection, and report [`State::ended`].
    Cancel(ConnectionId),
    /// Send the statement on that connection.
    Grant { ticket: Ticket, connection: ConnectionId },
    /// Fail the statement with the error of an attempt to connect.
    Fail { ticket: Ticket, error: Error },
    /// Fail the statement, because [`Limits::stuck_timeout`] has passed.
    TimeOut(Ticket),
}

/// The condition of a connection at the end of a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Usable,
    Broken,
}

/// Why an attempt to connect has failed.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) error: Error,
    /// The server accepts no further connection.
    pub(super) is_full: bool,
}

pub(super) struct State {
    limits: Limits,
    /// No connection pooler is between us and the server, so statements may share a connection.
    is_direct: bool,
    /// A client uses the store. Otherwise a connection only stays while a caller needs it.
    keeps_idle: bool,
    /// The time of the slowest recent answer.
    slowest: Duration,
    queue: Queue,
    /// When a waiter last got a connection.
    granted_at: Moment,
    /// The oldest comes first.
    attempts: Vec<Attempt>,
    idle: Vec<Idle>,
    busy: Vec<Busy>,
    /// When the latest silence began. A NAT that has forgotten one connection has forgotten the idle ones too, so those that have
    /// not replied since then are *doubtful*.
    doubt_since: Option<Moment>,
    /// No attempt begins before this time.
    paused_until: Moment,
    /// Since when statements have been waiting while no attempt is under way and no connection has a place.
    stuck_since: Option<Moment>,
    collisions: Collisions,
    /// The last number that a ticket or a connection has got.
    last_number: u64,
    actions: VecDeque<Action>,
}

/// The waiting statements, and when each came. Those that can share a connection may pass those that cannot.
#[derive(Default)]
struct Queue {
    alone: BTreeMap<Ticket, Moment>,
    sharing: BTreeMap<Ticket, Moment>,
}

#[derive(Clone, Copy)]
struct Waiter {
    ticket: Ticket,
    since: Moment,
}

struct Attempt {
    id: ConnectionId,
    since: Moment,
}

struct Idle {
    id: ConnectionId,
    replied_at: Moment,
}

/// A connection with statements.
struct Busy {
    id: ConnectionId,
    phase: Phase,
    statements: Vec<Statement>,
    replied_at: Moment,
    /// Since when it has owed a reply.
    quiet_since: Moment,
    /// It closes after its last statement.
    is_broken: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Further statements may be sent behind the earlier ones.
    Shared,
    /// It takes no further statement.
    Exclusive,
    /// The caller runs a transaction on it, so the pool sees no replies and expects none.
    Lent,
    /// It has not replied for [`SUSPECT`]. It keeps its place, because its statement may be waiting for a row.
    Silent,
    /// It has lost its place, but a late reply still counts.
    WrittenOff,
    /// It counts until it has ended. Otherwise statements that hang would open more and more connections.
    Cancelled,
}

struct Statement {
    ticket: Ticket,
    /// When its caller has gone.
    abandoned_at: Option<Moment>,
}

/// How many statements have found no idle connection, in the second that began at `since`.
#[derive(Default)]
struct Collisions {
    count: u32,
    since: Moment,
}

/// Which connections a waiter accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Choice {
    /// Only an idle connection that is not doubtful, or a shared one if the waiter may share it.
    Good,
    /// Also a doubtful connection. A waiter that must be alone also accepts a shared one, which then takes no further statement.
    Any,
}

impl Limits {
    /// The limit for all connections and attempts, with or without a place.
    fn most_connections(&self) -> usize {
        2 * self.size
    }
}

/// The events.
impl State {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            limits,
            is_direct: false,
            keeps_idle: true,
            slowest: Duration::ZERO,
            queue: Queue::default(),
            granted_at: Moment::default(),
            attempts: Vec::new(),
            idle: Vec::new(),
            busy: Vec::new(),
            doubt_since: None,
            paused_until: Moment::default(),
            stuck_since: None,
            collisions: Collisions::default(),
            last_number: 0,
            actions: VecDeque::new(),
        }
    }

    pub(super) fn is_direct(&self) -> bool {
        self.is_direct
    }

    pub(super) fn set_direct(&mut self) {
        self.is_direct = true;
    }

    pub(super) fn keep_idle(&mut self, keeps_idle: bool, now: Moment) {
        if self.keeps_idle != keeps_idle {
            self.keeps_idle = keeps_idle;
            self.advance(now);
        }
    }

    /// A statement needs a connection. On a slow server it shares none, because slow commits would add up.
    pub(super) fn reserve(&mut self, class: Class, slowest: Duration, now: Moment) -> Ticket {
        self.slowest = slowest;
        let may_share = self.is_direct && !class.may_wait && !self.is_slow();
        let ticket = Ticket {
            rank: if class.is_renewal { Rank::Renewal } else { Rank::Other },
            number: self.next_number(),
            is_alone: !may_share,
        };
        let are_all_busy = self.idle.is_empty() && !self.busy.is_empty();
        if are_all_busy {
            self.collisions.note(now);
        }
        self.queue.insert(ticket, now);
        self.advance(now);
        ticket
    }

    /// The caller takes the connection for a transaction. It gives the connection back by [`answered`](Self::answered).
    pub(super) fn lend(&mut self, ticket: Ticket) {
        if let Some(at) = self.position_of(ticket) {
            self.busy[at].phase = Phase::Lent;
        }
    }

    /// A statement has ended. Its caller keeps the connection, and may send the statement again.
    pub(super) fn answered(&mut self, ticket: Ticket, condition: Condition, now: Moment) {
        let Some(at) = self.position_of(ticket) else { return };
        let busy = &mut self.busy[at];
        match busy.phase {
            Phase::Cancelled => return,
            Phase::Shared | Phase::Exclusive => {}
            Phase::Lent => busy.phase = Phase::Exclusive,
            // A late reply shows that the network has not forgotten our connections, so it lifts the doubt.
            Phase::Silent => {
                busy.phase = Phase::Exclusive;
                self.doubt_since = None;
            }
            Phase::WrittenOff => self.doubt_since = None,
        }
        busy.replied_at = now;
        busy.quiet_since = now;
        if condition == Condition::Broken {
            busy.is_broken = true;
            self.distrust_all();
        }
        self.advance(now);
    }

    /// The caller of a statement has gone, and the reply is still to come.
    pub(super) fn abandon(&mut self, ticket: Ticket, now: Moment) {
        let Some(at) = self.position_of(ticket) else { return };
        self.busy[at].abandon(ticket, now);
        self.advance(now);
    }

    /// A statement needs no connection any more, whether it has got one or not.
    pub(super) fn release(&mut self, ticket: Ticket, now: Moment) {
        self.queue.remove(ticket);
        if let Some(at) = self.position_of(ticket) {
            let busy = &mut self.busy[at];
            if busy.phase == Phase::Lent {
                // The caller has dropped the connection with its transaction. The connection ends by itself, unless the server
                // hangs. For that case, the pool watches it like a statement whose caller has gone.
                busy.phase = Phase::Exclusive;
                busy.quiet_since = now;
                busy.abandon(ticket, now);
            } else {
                busy.statements.retain(|statement| statement.ticket != ticket);
            }
            if busy.statements.is_empty() && busy.phase != Phase::Cancelled {
                let Busy { id, replied_at, is_broken, .. } = self.busy.remove(at);
                if is_broken {
                    self.actions.push_back(Action::Close(id));
                } else {
                    self.idle.push(Idle { id, replied_at });
                }
            }
        }
        self.advance(now);
    }

    /// An attempt to connect has succeeded.
    pub(super) fn opened(&mut self, id: ConnectionId, now: Moment) {
        let Some(_attempt) = self.take_attempt(id) else { return };
        // The new connection replaces the doubtful ones.
        if let Some(doubt_since) = self.doubt_since.take() {
            self.close_idle(|idle| idle.replied_at <= doubt_since);
        }
        self.idle.push(Idle { id, replied_at: now });
        self.advance(now);
    }

    /// An attempt to connect has failed.
    pub(super) fn failed(&mut self, id: ConnectionId, refusal: Refusal, now: Moment) {
        let Some(attempt) = self.take_attempt(id) else { return };
        let cancelled = self.busy.iter().filter(|busy| busy.phase == Phase::Cancelled).count();
        // Any other connection or attempt may still serve the waiters, unless it is cancelled.
        let may_come_free = self.connections() > cancelled;
        if refusal.is_full {
            self.paused_until = now + CONNECT_PAUSE;
        } else if may_come_free {
            // The pause counts from the start of the attempt, so that one which has hung delays no other.
            self.paused_until = self.paused_until.max(attempt.since + CONNECT_PAUSE);
        }
        self.grant(Choice::Any, now);
        let longest_wait = if may_come_free { WAIT_FOR_OPEN } else { Duration::ZERO };
        // A queue that moves needs no further connection, so its waiters do not fail.
        let queue_stands_still = now - self.granted_at >= longest_wait;
        if queue_stands_still {
            for ticket in self.queue.remove_older_than(longest_wait, now) {
                self.actions.push_back(Action::Fail { ticket, error: refusal.error.clone() });
            }
        }
        self.advance(now);
    }

    /// An open connection has ended.
    pub(super) fn ended(&mut self, id: ConnectionId, now: Moment) {
        self.idle.retain(|idle| idle.id != id);
        if let Some(at) = self.busy.iter().position(|busy| busy.id == id) {
            let busy = self.busy.remove(at);
            // A connection that was lent, or whose callers have all gone, may have been ended on purpose.
            let has_waiting_caller = busy.abandoned_at().is_none();
            if has_waiting_caller && busy.phase != Phase::Lent {
                self.distrust_all();
            }
        }
        self.advance(now);
    }

    /// Does all that is due. Each event ends with this, and the owner calls it at [`next_wake`](Self::next_wake).
    pub(super) fn advance(&mut self, now: Moment) {
        let idle_timeout = self.limits.idle_timeout;
        self.close_idle(|idle| now - idle.replied_at >= idle_timeout);
        self.watch_busy(now);
        if !self.queue.is_empty() {
            self.serve(now);
            self.restart_youngest_attempt(now);
        }
        self.watch_queue(now);
        // Only an unused store ends the attempts that nobody waits for. If a store in use did that, callers with a short timeout would
        // never get a connection.
        if !self.keeps_idle && self.queue.is_empty() {
            self.close_all_idle();
            for attempt in self.attempts.drain(..) {
                self.actions.push_back(Action::Close(attempt.id));
            }
        }
    }

    pub(super) fn next_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// When something is due next without an event. `now` is the time of the last event.
    pub(super) fn next_wake(&self, now: Moment) -> Option<Moment> {
        let cancel_after = self.cancel_after();
        let next_phase_at = self.busy.iter().filter_map(|busy| busy.deadline(cancel_after)).min();
        let close_idle_at = self.idle.iter().map(|idle| idle.replied_at + self.limits.idle_timeout).min();
        let time_out_at = self.stuck_since.map(|since| since + self.limits.stuck_timeout);
        let due_times = [next_phase_at, close_idle_at, time_out_at, self.serve_again_at(now), self.restart_at()];
        due_times.into_iter().flatten().min()
    }
}

/// The decisions.
impl State {
    /// Moves each connection that owes a reply to the phase that is due.
    fn watch_busy(&mut self, now: Moment) {
        let cancel_after = self.cancel_after();
        for busy in &mut self.busy {
            while let Some(deadline) = busy.deadline(cancel_after)
                && deadline <= now
            {
                match busy.phase {
                    Phase::Shared | Phase::Exclusive => {
                        busy.phase = Phase::Silent;
                        // The later silence counts. `None` is less than any time.
                        self.doubt_since = self.doubt_since.max(Some(busy.quiet_since));
                    }
                    Phase::Silent => busy.phase = Phase::WrittenOff,
                    Phase::WrittenOff => {
                        busy.phase = Phase::Cancelled;
                        self.actions.push_back(Action::Cancel(busy.id));
                    }
                    Phase::Lent | Phase::Cancelled => break,
                }
            }
        }
    }

    /// Fails the waiters if the pool has been stuck for too long: no attempt is under way, and no connection has a place. Any other
    /// wait ends by itself, because an attempt has its own time limit, and a connection either replies or loses its place.
    fn watch_queue(&mut self, now: Moment) {
        let is_stuck = !self.queue.is_empty() && self.attempts.is_empty() && self.in_use() == 0;
        if !is_stuck {
            self.stuck_since = None;
            return;
        }
        let stuck_since = *self.stuck_since.get_or_insert(now);
        if now - stuck_since >= self.limits.stuck_timeout {
            self.stuck_since = None;
            for ticket in self.queue.remove_all() {
                self.actions.push_back(Action::TimeOut(ticket));
            }
        }
    }

    /// Gives the waiters good connections, opens new ones for the rest, and falls back on worse ones if those do not come.
    fn serve(&mut self, now: Moment) {
        self.grant(Choice::Good, now);
        while let Some(first) = self.first_waiter() {
            self.connect_for_waiters(first, now);
            if self.waits_for_new_connection(first, now) {
                return;
            }
            let was_granted = self.grant_next(Choice::Any, now);
            if !was_granted {
                return;
            }
            self.grant(Choice::Good, now);
        }
    }

    /// Whether the waiter should wait for an attempt to connect, rather than take a worse connection.
    fn waits_for_new_connection(&self, waiter: Waiter, now: Moment) -> bool {
        // On a slow server, each statement makes the idle connections doubtful, and a new one is slow to come. A renewal still
        // waits, because a dead connection would cost it a whole attempt.
        if self.is_slow() && !waiter.ticket.is_renewal() {
            return false;
        }
        let oldest_attempt = self.attempts_for(waiter).min_by_key(|attempt| attempt.since);
        oldest_attempt.is_some_and(|attempt| now < attempt.suspect_at())
    }

    /// The next time at which [`serve`](Self::serve) may decide differently for the first waiter, although no event has come.
    fn serve_again_at(&self, now: Moment) -> Option<Moment> {
        let first = self.first_waiter()?;
        let attempts_seem_to_hang = self.attempts_for(first).map(Attempt::suspect_at);
        let attempt_may_begin = [first.patience_ends_at(), self.paused_until];
        attempts_seem_to_hang.chain(attempt_may_begin).filter(|moment| *moment > now).min()
    }

    /// Gives connections to waiters until no further waiter can use one.
    fn grant(&mut self, choice: Choice, now: Moment) {
        loop {
            let was_granted = self.grant_next(choice, now);
            if !was_granted {
                return;
            }
        }
    }

    /// Gives a connection to the first waiter that can use one. Returns whether there was such a waiter.
    fn grant_next(&mut self, choice: Choice, now: Moment) -> bool {
        for Waiter { ticket, .. } in self.heads().into_iter().flatten() {
            let Some(at) = self.take_connection(ticket, choice, now) else { continue };
            let busy = &mut self.busy[at];
            busy.statements.push(Statement { ticket, abandoned_at: None });
            if ticket.is_alone {
                busy.phase = Phase::Exclusive;
            }
            self.queue.remove(ticket);
            self.granted_at = now;
            self.actions.push_back(Action::Grant { ticket, connection: busy.id });
            return true;
        }
        false
    }

    /// Takes the best connection for a statement, and returns its position in `busy`. The best is an idle one that is not doubtful,
    /// the second best a shared one, and the last a doubtful one.
    fn take_connection(&mut self, ticket: Ticket, choice: Choice, now: Moment) -> Option<usize> {
        let has_free_place = self.in_use() < self.limits.size;
        let idle_at = if has_free_place { self.last_used_idle() } else { None };
        if let Some(at) = idle_at
            && !self.is_doubtful(&self.idle[at])
        {
            return Some(self.begin_use(at, now));
        }

        let accepts_shared = !ticket.is_alone || choice == Choice::Any;
        if accepts_shared && let Some(at) = self.least_loaded_shared() {
            self.connect_for_later_statements(now);
            return Some(at);
        }

        if choice == Choice::Any
            && let Some(doubtful_at) = idle_at
        {
            return Some(self.begin_use(doubtful_at, now));
        }
        None
    }

    /// The position in `idle` of the connection that has replied last. The pool prefers it, so that the others can reach their idle
    /// timeout.
    fn last_used_idle(&self) -> Option<usize> {
        (0..self.idle.len()).max_by_key(|at| self.idle[*at].replied_at)
    }

    /// The position in `busy` of the shared connection with the fewest statements.
    fn least_loaded_shared(&self) -> Option<usize> {
        let shared = (0..self.busy.len()).filter(|at| self.busy[*at].phase == Phase::Shared);
        shared.min_by_key(|at| self.busy[*at].statements.len())
    }

    /// A statement has had to share a connection. This opens one more for later statements, if the limits allow it.
    fn connect_for_later_statements(&mut self, now: Moment) {
        let is_worth_it = self.keeps_idle && !self.is_rarely_busy();
        if is_worth_it && self.attempts.is_empty() && self.may_connect(now) {
            self.connect(now);
        }
    }

    /// Begins an attempt for each waiter that has none, as far as the limits allow.
    fn connect_for_waiters(&mut self, first: Waiter, now: Moment) {
        let waits_for_only_connection = self.is_rarely_busy() && now < first.patience_ends_at();
        if waits_for_only_connection || !self.may_connect(now) {
            return;
        }
        let begun = self.attempts_for(first).count();
        let missing = self.wanted_connections().saturating_sub(begun);
        // Attempts that hang must leave a place to a renewal.
        let most_attempts = if first.ticket.is_renewal() { self.limits.size } else { self.places_for_others() };
        for _ in 0..missing {
            if self.attempts.len() >= most_attempts || !self.may_connect(now) {
                return;
            }
            self.connect(now);
        }
    }

    /// How many waiters would get a connection if the pool had one for each.
    fn wanted_connections(&self) -> usize {
        // Renewals are at the front of the queue, and the pool cannot serve more of them than it has places.
        let front = self.queue.alone.keys().take(self.limits.size);
        let renewals = front.filter(|ticket| ticket.is_renewal()).count();
        let most_alone = renewals + self.room_for_alone();
        let alone = self.queue.alone.len().min(most_alone);
        alone + self.queue.sharing.len()
    }

    /// Attempts that hang must not keep all new ones from beginning. So the youngest one starts again, or a second one begins beside
    /// the only one, even without a place. If the server is only slow, the older ones succeed.
    fn restart_youngest_attempt(&mut self, now: Moment) {
        let Some(restart_at) = self.restart_at() else { return };
        if now < restart_at {
            return;
        }
        if self.attempts.len() > 1 {
            let youngest = self.attempts.remove(self.attempts.len() - 1);
            self.actions.push_back(Action::Close(youngest.id));
        }
        self.connect(now);
    }

    /// When [`restart_youngest_attempt`](Self::restart_youngest_attempt) is due. That needs an attempt and a waiter.
    fn restart_at(&self) -> Option<Moment> {
        let youngest = self.attempts.last()?;
        let first = self.first_waiter()?;

        // The only attempt is not closed, so the new attempt beside it needs room for one more connection.
        let is_only_attempt = self.attempts.len() == 1;
        if is_only_attempt && self.is_at_connection_limit() {
            return None;
        }

        // A renewal cannot wait behind attempts that already seemed to hang when it came. For it, the restart is due at once.
        let all_seemed_to_hang = self.attempts_for(first).count() == 0;
        let is_urgent = first.ticket.is_renewal() && all_seemed_to_hang;
        let due = if is_urgent { first.since } else { youngest.since + RESTART_AFTER };

        // The pause after a failed attempt also holds for a restart.
        Some(due.max(self.paused_until))
    }

    /// Whether an attempt may begin.
    fn may_connect(&self, now: Moment) -> bool {
        let is_paused = now < self.paused_until;
        let has_free_place = self.attempts.len() + self.in_use() < self.limits.size;
        if is_paused || !has_free_place {
            return false;
        }
        if self.is_at_connection_limit() {
            // `connect` can make room by closing an idle connection. It does that for one attempt at a time.
            return self.attempts.is_empty() && !self.idle.is_empty();
        }
        true
    }

    /// Begins an attempt. If the pool has too many connections for that, it closes an idle one, which the waiters have passed over as
    /// doubtful.
    fn connect(&mut self, now: Moment) {
        if self.is_at_connection_limit() {
            let doubtful = self.idle.remove(0);
            self.actions.push_back(Action::Close(doubtful.id));
        }
        let id = ConnectionId(self.next_number());
        self.attempts.push(Attempt { id, since: now });
        self.actions.push_back(Action::Connect(id));
    }

    /// After one connection has broken, the others have probably met the same fate, also those whose statements have not failed yet.
    /// So the idle ones close, and the busy ones take no further statement.
    fn distrust_all(&mut self) {
        self.close_all_idle();
        for busy in &mut self.busy {
            if busy.phase == Phase::Shared {
                busy.phase = Phase::Exclusive;
            }
        }
    }

    fn close_all_idle(&mut self) {
        self.close_idle(|_| true);
    }

    fn close_idle(&mut self, closes: impl Fn(&Idle) -> bool) {
        for idle in self.idle.extract_if(.., |idle| closes(idle)) {
            self.actions.push_back(Action::Close(idle.id));
        }
    }

    /// Moves a connection from `idle` to `busy`, and returns its new position.
    fn begin_use(&mut self, at: usize, now: Moment) -> usize {
        let Idle { id, replied_at } = self.idle.remove(at);
        let statements = Vec::new();
        self.busy.push(Busy { id, phase: Phase::Shared, statements, replied_at, quiet_since: now, is_broken: false });
        self.busy.len() - 1
    }

    fn take_attempt(&mut self, id: ConnectionId) -> Option<Attempt> {
        let at = self.attempts.iter().position(|attempt| attempt.id == id)?;
        Some(self.attempts.remove(at))
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// The first waiter that must be alone and the first that may share, in the order in which they are served. The former is left
    /// out while no room is left for it.
    fn heads(&self) -> [Option<Waiter>; 2] {
        let has_room = |waiter: &Waiter| waiter.ticket.is_renewal() || self.room_for_alone() > 0;
        let first_alone = Waiter::first_of(&self.queue.alone).filter(has_room);
        let first_sharing = Waiter::first_of(&self.queue.sharing);
        match (first_alone, first_sharing) {
            (Some(alone), Some(sharing)) if sharing.ticket < alone.ticket => [first_sharing, first_alone],
            _ => [first_alone, first_sharing],
        }
    }

    fn first_waiter(&self) -> Option<Waiter> {
        self.heads().into_iter().flatten().next()
    }

    /// The attempts that a waiter counts on: not those that seemed to hang when it came.
    fn attempts_for(&self, waiter: Waiter) -> impl Iterator<Item = &Attempt> {
        self.attempts.iter().filter(move |attempt| waiter.since < attempt.suspect_at())
    }

    /// Whether the only connection will do. Two statements that meet now and then are no reason for another server process.
    fn is_rarely_busy(&self) -> bool {
        let is_replying = |busy: &Busy| matches!(busy.phase, Phase::Shared | Phase::Exclusive | Phase::Lent);
        let has_one_working_connection = self.connections() == 1 && self.busy.iter().any(is_replying);
        has_one_working_connection && self.collisions.count <= RARE_COLLISIONS
    }

    /// For how long a silent statement goes on without a caller.
    fn cancel_after(&self) -> Duration {
        if !self.keeps_idle {
            return Duration::ZERO;
        }
        let open_connections = self.idle.len() + self.busy.len();
        if open_connections >= self.limits.most_connections() {
            // A new connection needs the room of this one.
            return CANCEL_AFTER;
        }
        // On a slow server a connection is hard to replace, so the statement gets the time to answer.
        let time_to_answer = self.slowest * 3 / 2;
        time_to_answer.clamp(CANCEL_AFTER, LONGEST_ANSWER)
    }

    fn is_slow(&self) -> bool {
        self.slowest > SLOW_ANSWER
    }

    fn is_doubtful(&self, idle: &Idle) -> bool {
        self.doubt_since.is_some_and(|doubt_since| idle.replied_at <= doubt_since)
    }

    /// How many further statements may have a connection to themselves, apart from renewals.
    fn room_for_alone(&self) -> usize {
        let takes_room = |statement: &Statement| statement.ticket.is_alone && !statement.ticket.is_renewal();
        let taken = self.busy.iter().filter(|busy| busy.has_place() && busy.statements.iter().any(takes_room));
        self.places_for_others().saturating_sub(taken.count())
    }

    /// All places but the one for renewals.
    fn places_for_others(&self) -> usize {
        (self.limits.size - 1).max(1)
    }

    /// How many connections have a place.
    fn in_use(&self) -> usize {
        self.busy.iter().filter(|busy| busy.has_place()).count()
    }

    fn connections(&self) -> usize {
        self.attempts.len() + self.idle.len() + self.busy.len()
    }

    fn is_at_connection_limit(&self) -> bool {
        self.connections() >= self.limits.most_connections()
    }

    /// The position in `busy` of the connection that has this statement.
    fn position_of(&self, ticket: Ticket) -> Option<usize> {
        self.busy.iter().position(|busy| busy.statements.iter().any(|statement| statement.ticket == ticket))
    }
}

impl Ticket {
    fn is_renewal(self) -> bool {
        self.rank == Rank::Renewal
    }
}

impl Attempt {
    /// From this time on, the attempt seems to hang.
    fn suspect_at(&self) -> Moment {
        self.since + SUSPECT
    }
}

impl Busy {
    /// When it moves to its next phase, unless it replies before.
    fn deadline(&self, cancel_after: Duration) -> Option<Moment> {
        let silent_at = self.quiet_since + SUSPECT;
        match self.phase {
            Phase::Shared | Phase::Exclusive => Some(silent_at),
            // The next attempt of the statement needs this connection's place at once.
            Phase::Silent if self.statements.iter().any(Statement::may_be_retried) => Some(silent_at),
            Phase::Silent => Some(silent_at + ROW_WAIT),
            Phase::WrittenOff => {
                // Nothing is cancelled while a caller waits for it.
                let abandoned_at = self.abandoned_at()?;
                Some(abandoned_at.max(silent_at) + cancel_after)
            }
            Phase::Lent | Phase::Cancelled => None,
        }
    }

    fn has_place(&self) -> bool {
        !matches!(self.phase, Phase::WrittenOff | Phase::Cancelled)
    }

    fn abandon(&mut self, ticket: Ticket, now: Moment) {
        if let Some(statement) = self.statements.iter_mut().find(|statement| statement.ticket == ticket) {
            statement.abandoned_at = Some(now);
        }
    }

    /// When the last caller has gone. `None` while one still waits.
    fn abandoned_at(&self) -> Option<Moment> {
        let mut last = Moment::default();
        for statement in &self.statements {
            let abandoned_at = statement.abandoned_at?;
            last = last.max(abandoned_at);
        }
        Some(last)
    }
}

impl Statement {
    /// A caller that has gone may try again. A renewal is even tried again while its caller waits for the late reply.
    fn may_be_retried(&self) -> bool {
        self.ticket.is_renewal() || self.abandoned_at.is_some()
    }
}

impl Queue {
    fn insert(&mut self, ticket: Ticket, now: Moment) {
        self.part_for(ticket).insert(ticket, now);
    }

    fn remove(&mut self, ticket: Ticket) {
        self.part_for(ticket).remove(&ticket);
    }

    fn part_for(&mut self, ticket: Ticket) -> &mut BTreeMap<Ticket, Moment> {
        if ticket.is_alone { &mut self.alone } else { &mut self.sharing }
    }

    fn is_empty(&self) -> bool {
        self.alone.is_empty() && self.sharing.is_empty()
    }

    /// Removes the statements that have waited for at least so long.
    fn remove_older_than(&mut self, wait: Duration, now: Moment) -> Vec<Ticket> {
        let mut overdue = Vec::new();
        for (&ticket, &since) in self.alone.iter().chain(&self.sharing) {
            if now - since >= wait {
                overdue.push(ticket);
            }
        }
        for &ticket in &overdue {
            self.remove(ticket);
        }
        overdue
    }

    fn remove_all(&mut self) -> Vec<Ticket> {
        let Self { alone, sharing } = std::mem::take(self);
        alone.into_keys().chain(sharing.into_keys()).collect()
    }
}

impl Waiter {
    fn first_of(waiters: &BTreeMap<Ticket, Moment>) -> Option<Self> {
        waiters.first_key_value().map(|(ticket, since)| Self { ticket: *ticket, since: *since })
    }

    /// Until this time, the waiter waits for a pool's only connection that is [rarely busy](State::is_rarely_busy), and opens no second one.
    fn patience_ends_at(self) -> Moment {
        self.since + SUSPECT
    }
}

impl Collisions {
    fn note(&mut self, now: Moment) {
        if now - self.since > Duration::from_secs(1) {
            *self = Self { count: 0, since: now };
        }
        self.count += 1;
    }
}
