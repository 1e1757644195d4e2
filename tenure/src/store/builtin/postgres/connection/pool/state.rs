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
//! No waiter is bound to an attempt: the first waiter gets the next idle connection, wherever that comes from.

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
    doubt: Option<Moment>,
    /// No attempt begins before this time.
    paused_until: Moment,
    /// Since when statements wait, although nothing has a place.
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
    /// Since when it owes a reply.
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
    /// Only one that is as good as a new connection.
    Good,
    /// Also a doubtful one, or a shared one whose sharing the waiter ends.
    Any,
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
            doubt: None,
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
        let ticket = Ticket {
            rank: if class.is_renewal { Rank::Renewal } else { Rank::Other },
            number: self.next_number(),
            is_alone: class.may_wait || self.is_slow() || !self.is_direct,
        };
        if self.idle.is_empty() && !self.busy.is_empty() {
            self.collisions.note(now);
        }
        self.queue.of(ticket).insert(ticket, now);
        self.advance(now);
        ticket
    }

    /// The caller takes the connection for a transaction. It gives the connection back by [`answered`](Self::answered).
    pub(super) fn lend(&mut self, ticket: Ticket) {
        if let Some(at) = self.find(ticket) {
            self.busy[at].phase = Phase::Lent;
        }
    }

    /// A statement has ended. Its caller keeps the connection, and may send the statement again.
    pub(super) fn answered(&mut self, ticket: Ticket, condition: Condition, now: Moment) {
        let Some(at) = self.find(ticket) else { return };
        let busy = &mut self.busy[at];
        match busy.phase {
            Phase::Cancelled => return,
            Phase::Shared | Phase::Exclusive => {}
            Phase::Lent => busy.phase = Phase::Exclusive,
            Phase::Silent => {
                busy.phase = Phase::Exclusive;
                self.doubt = None;
            }
            Phase::WrittenOff => self.doubt = None,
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
        let Some(at) = self.find(ticket) else { return };
        self.busy[at].abandon(ticket, now);
        self.advance(now);
    }

    /// A statement needs no connection any more, whether it has got one or not.
    pub(super) fn release(&mut self, ticket: Ticket, now: Moment) {
        self.queue.of(ticket).remove(&ticket);
        if let Some(at) = self.find(ticket) {
            let busy = &mut self.busy[at];
            if busy.phase == Phase::Lent {
                // The caller has dropped it with its transaction. It ends by itself, unless the server hangs.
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
        if self.take_attempt(id).is_none() {
            return;
        }
        if let Some(doubt) = self.doubt.take() {
            self.close_idle(|idle| idle.replied_at <= doubt);
        }
        self.idle.push(Idle { id, replied_at: now });
        self.advance(now);
    }

    /// An attempt to connect has failed.
    pub(super) fn failed(&mut self, id: ConnectionId, refusal: Refusal, now: Moment) {
        let Some(attempt) = self.take_attempt(id) else { return };
        let cancelled = self.busy.iter().filter(|busy| busy.phase == Phase::Cancelled).count();
        let may_come_free = self.connections() > cancelled;
        if refusal.is_full {
            self.paused_until = now + CONNECT_PAUSE;
        } else if may_come_free {
            // The pause counts from the start of the attempt, so that one which has hung delays no other.
            self.paused_until = self.paused_until.max(attempt.since + CONNECT_PAUSE);
        }
        self.grant(Choice::Any, now);
        let longest_wait = if may_come_free { WAIT_FOR_OPEN } else { Duration::ZERO };
        // A queue that moves needs no further connection.
        if now - self.granted_at >= longest_wait {
            for ticket in self.queue.remove_after(longest_wait, now) {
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
            if busy.phase != Phase::Lent && busy.abandoned_at().is_none() {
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
        // While the store is used, an attempt needs no waiter. Otherwise callers with a short timeout would never get a connection.
        if !self.keeps_idle && self.queue.is_empty() {
            self.close_idle(|_| true);
            self.actions.extend(self.attempts.drain(..).map(|attempt| Action::Close(attempt.id)));
        }
    }

    pub(super) fn next_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// When something is due next without an event. `now` is the time of the last event.
    pub(super) fn next_wake(&self, now: Moment) -> Option<Moment> {
        let of_busy = self.busy.iter().filter_map(|busy| busy.deadline(self.cancel_after()));
        let of_idle = self.idle.iter().map(|idle| idle.replied_at + self.limits.idle_timeout);
        let of_queue = self.stuck_since.map(|since| since + self.limits.stuck_timeout);
        let of_first = self.first_waiter().into_iter().flat_map(|first| {
            let of_attempts = self.attempts_for(first).map(|attempt| attempt.since + SUSPECT);
            of_attempts.chain([first.since + SUSPECT, self.paused_until]).filter(|moment| *moment > now)
        });
        of_busy.chain(of_idle).chain(of_queue).chain(of_first).chain(self.restart_at()).min()
    }
}

/// The decisions.
impl State {
    /// Moves each connection that owes a reply to the phase that is due.
    fn watch_busy(&mut self, now: Moment) {
        let cancel_after = self.cancel_after();
        for busy in &mut self.busy {
            while busy.deadline(cancel_after).is_some_and(|deadline| deadline <= now) {
                match busy.phase {
                    Phase::Shared | Phase::Exclusive => {
                        busy.phase = Phase::Silent;
                        self.doubt = self.doubt.max(Some(busy.quiet_since));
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

    /// Ends a wait that no other limit would end. An attempt has its own limit, and a connection replies or loses its place.
    fn watch_queue(&mut self, now: Moment) {
        if self.queue.is_empty() || !self.attempts.is_empty() || self.in_use() > 0 {
            self.stuck_since = None;
            return;
        }
        let since = *self.stuck_since.get_or_insert(now);
        if now - since >= self.limits.stuck_timeout {
            self.stuck_since = None;
            self.actions.extend(self.queue.remove_after(Duration::ZERO, now).into_iter().map(Action::TimeOut));
        }
    }

    /// Gives the waiters good connections, opens new ones for the rest, and falls back on worse ones if those do not come.
    fn serve(&mut self, now: Moment) {
        self.grant(Choice::Good, now);
        while let Some(first) = self.first_waiter() {
            self.connect_for_waiters(first, now);
            let oldest = self.attempts_for(first).map(|attempt| attempt.since).min();
            // On a slow server, each statement makes the idle connections doubtful, and a new one is slow to come. A renewal still
            // waits, because a dead connection would cost it a whole attempt.
            let prefers_new = !self.is_slow() || first.ticket.rank == Rank::Renewal;
            let expects_connection = prefers_new && oldest.is_some_and(|since| now < since + SUSPECT);
            if expects_connection || !self.grant_next(Choice::Any, now) {
                return;
            }
            self.grant(Choice::Good, now);
        }
    }

    fn grant(&mut self, choice: Choice, now: Moment) {
        while self.grant_next(choice, now) {}
    }

    /// Gives a connection to the first waiter that can use one. Returns whether there was such a waiter.
    fn grant_next(&mut self, choice: Choice, now: Moment) -> bool {
        for Waiter { ticket, .. } in self.heads().into_iter().flatten() {
            if let Some(at) = self.choose(ticket, choice, now) {
                let busy = &mut self.busy[at];
                busy.statements.push(Statement { ticket, abandoned_at: None });
                if ticket.is_alone {
                    busy.phase = Phase::Exclusive;
                }
                self.queue.of(ticket).remove(&ticket);
                self.granted_at = now;
                self.actions.push_back(Action::Grant { ticket, connection: busy.id });
                return true;
            }
        }
        false
    }

    /// Picks the connection for a statement, and returns its position in `busy`.
    fn choose(&mut self, ticket: Ticket, choice: Choice, now: Moment) -> Option<usize> {
        let has_place = self.in_use() < self.limits.size;
        // The others can then reach their idle timeout.
        let newest = (0..self.idle.len()).max_by_key(|at| self.idle[*at].replied_at).filter(|_| has_place);
        if let Some(at) = newest
            && !self.is_doubtful(&self.idle[at])
        {
            return Some(self.begin_use(at, now));
        }
        let shared = (0..self.busy.len()).filter(|at| self.busy[*at].phase == Phase::Shared);
        if let Some(at) = shared.min_by_key(|at| self.busy[*at].statements.len())
            && (!ticket.is_alone || choice == Choice::Any)
        {
            // Later statements get one more connection.
            if self.keeps_idle && self.attempts.is_empty() && self.may_connect(now) && !self.is_rarely_busy() {
                self.connect(now);
            }
            return Some(at);
        }
        match choice {
            Choice::Good => None,
            Choice::Any => Some(self.begin_use(newest?, now)),
        }
    }

    /// Begins an attempt for each waiter that has none, as far as the limits allow.
    fn connect_for_waiters(&mut self, first: Waiter, now: Moment) {
        if !self.may_connect(now) || (self.is_rarely_busy() && now < first.since + SUSPECT) {
            return;
        }
        let size = self.limits.size;
        let renewals = self.queue.alone.keys().take(size).filter(|ticket| ticket.rank == Rank::Renewal).count();
        let alone = self.queue.alone.len().min(renewals + self.room_for_alone());
        let begun = self.attempts_for(first).count();
        // Attempts that hang must leave a place to a renewal.
        let most = if first.ticket.rank == Rank::Renewal { size } else { self.places_for_others() };
        for _ in begun..alone + self.queue.sharing.len() {
            if self.attempts.len() >= most || !self.may_connect(now) {
                return;
            }
            self.connect(now);
        }
    }

    /// Attempts that hang must not keep all new ones from beginning. So the youngest one starts again, or a second one begins beside
    /// the only one, even without a place. If the server is only slow, the older ones succeed.
    fn restart_youngest_attempt(&mut self, now: Moment) {
        if self.restart_at().is_none_or(|at| at > now) {
            return;
        }
        if self.attempts.len() > 1
            && let Some(youngest) = self.attempts.pop()
        {
            self.actions.push_back(Action::Close(youngest.id));
        }
        self.connect(now);
    }

    fn restart_at(&self) -> Option<Moment> {
        let youngest = self.attempts.last()?;
        let has_room = self.attempts.len() > 1 || self.connections() < 2 * self.limits.size;
        let first = self.first_waiter().filter(|_| has_room)?;
        // A renewal cannot wait behind attempts that seem to hang.
        let is_urgent = first.ticket.rank == Rank::Renewal && self.attempts_for(first).next().is_none();
        let due = if is_urgent { first.since } else { youngest.since + RESTART_AFTER };
        Some(due.max(self.paused_until))
    }

    /// Whether an attempt may begin. If only the number of connections is in the way, [`connect`](Self::connect) closes a doubtful one.
    fn may_connect(&self, now: Moment) -> bool {
        let has_place = self.attempts.len() + self.in_use() < self.limits.size;
        let can_make_room = self.attempts.is_empty() && !self.idle.is_empty();
        now >= self.paused_until && has_place && (self.connections() < 2 * self.limits.size || can_make_room)
    }

    fn connect(&mut self, now: Moment) {
        if self.connections() >= 2 * self.limits.size {
            let doubtful = self.idle.remove(0);
            self.actions.push_back(Action::Close(doubtful.id));
        }
        let id = ConnectionId(self.next_number());
        self.attempts.push(Attempt { id, since: now });
        self.actions.push_back(Action::Connect(id));
    }

    /// After one connection has broken, the others have probably met the same fate, also those whose statements have not failed yet.
    fn distrust_all(&mut self) {
        self.close_idle(|_| true);
        for busy in &mut self.busy {
            if busy.phase == Phase::Shared {
                busy.phase = Phase::Exclusive;
            }
        }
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

    /// The first waiter of each kind that may have a connection now, in the order in which they are served.
    fn heads(&self) -> [Option<Waiter>; 2] {
        let has_room = |waiter: &Waiter| waiter.ticket.rank == Rank::Renewal || self.room_for_alone() > 0;
        let alone = Waiter::first_of(&self.queue.alone).filter(has_room);
        let sharing = Waiter::first_of(&self.queue.sharing);
        match (alone, sharing) {
            (Some(one), Some(other)) if other.ticket < one.ticket => [sharing, alone],
            _ => [alone, sharing],
        }
    }

    fn first_waiter(&self) -> Option<Waiter> {
        self.heads().into_iter().flatten().next()
    }

    /// The attempts that a waiter counts on: not those that seemed to hang when it came.
    fn attempts_for(&self, waiter: Waiter) -> impl Iterator<Item = &Attempt> {
        self.attempts.iter().filter(move |attempt| waiter.since < attempt.since + SUSPECT)
    }

    /// Whether the only connection will do. Two statements that meet now and then are no reason for another server process.
    fn is_rarely_busy(&self) -> bool {
        let is_replying = |busy: &Busy| matches!(busy.phase, Phase::Shared | Phase::Exclusive | Phase::Lent);
        self.collisions.count <= RARE_COLLISIONS && self.connections() == 1 && self.busy.iter().any(is_replying)
    }

    /// For how long a silent statement goes on without a caller. On a slow server its connection is hard to replace, so it gets the time
    /// to answer, unless a new connection needs its room.
    fn cancel_after(&self) -> Duration {
        let is_full = self.idle.len() + self.busy.len() >= 2 * self.limits.size;
        if !self.keeps_idle {
            Duration::ZERO
        } else if is_full {
            CANCEL_AFTER
        } else {
            (self.slowest * 3 / 2).clamp(CANCEL_AFTER, LONGEST_ANSWER)
        }
    }

    fn is_slow(&self) -> bool {
        self.slowest > SLOW_ANSWER
    }

    fn is_doubtful(&self, idle: &Idle) -> bool {
        self.doubt.is_some_and(|doubt| idle.replied_at <= doubt)
    }

    /// How many further statements may have a connection to themselves, apart from renewals.
    fn room_for_alone(&self) -> usize {
        let takes_room = |statement: &Statement| statement.ticket.is_alone && statement.ticket.rank == Rank::Other;
        let taken = self.busy.iter().filter(|busy| busy.has_place() && busy.statements.iter().any(takes_room));
        self.places_for_others().saturating_sub(taken.count())
    }

    /// All places but the one for renewals.
    fn places_for_others(&self) -> usize {
        (self.limits.size - 1).max(1)
    }

    fn in_use(&self) -> usize {
        self.busy.iter().filter(|busy| busy.has_place()).count()
    }

    fn connections(&self) -> usize {
        self.attempts.len() + self.idle.len() + self.busy.len()
    }

    /// The position in `busy` of the connection that has this statement.
    fn find(&self, ticket: Ticket) -> Option<usize> {
        self.busy.iter().position(|busy| busy.statements.iter().any(|statement| statement.ticket == ticket))
    }
}

impl Busy {
    /// When it moves to its next phase, unless it replies before.
    fn deadline(&self, cancel_after: Duration) -> Option<Moment> {
        let silent_at = self.quiet_since + SUSPECT;
        // A renewal is tried again while its caller waits for the late reply. That needs a place.
        let is_retried =
            |statement: &Statement| statement.ticket.rank == Rank::Renewal || statement.abandoned_at.is_some();
        match self.phase {
            Phase::Shared | Phase::Exclusive => Some(silent_at),
            Phase::Silent if self.statements.iter().any(is_retried) => Some(silent_at),
            Phase::Silent => Some(silent_at + ROW_WAIT),
            Phase::WrittenOff => Some(self.abandoned_at()?.max(silent_at) + cancel_after),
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
        self.statements.iter().try_fold(Moment::default(), |last, statement| Some(last.max(statement.abandoned_at?)))
    }
}

impl Queue {
    fn of(&mut self, ticket: Ticket) -> &mut BTreeMap<Ticket, Moment> {
        if ticket.is_alone { &mut self.alone } else { &mut self.sharing }
    }

    fn is_empty(&self) -> bool {
        self.alone.is_empty() && self.sharing.is_empty()
    }

    /// Removes the statements that have waited for so long.
    fn remove_after(&mut self, wait: Duration, now: Moment) -> Vec<Ticket> {
        let overdue = self.alone.iter().chain(&self.sharing).filter(|(_, since)| now - **since >= wait);
        let tickets: Vec<Ticket> = overdue.map(|(ticket, _)| *ticket).collect();
        for ticket in &tickets {
            self.of(*ticket).remove(ticket);
        }
        tickets
    }
}

impl Waiter {
    fn first_of(waiters: &BTreeMap<Ticket, Moment>) -> Option<Self> {
        waiters.first_key_value().map(|(ticket, since)| Self { ticket: *ticket, since: *since })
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
