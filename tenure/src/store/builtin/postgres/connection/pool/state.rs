//! All decisions of the pool, as a state machine without I/O. Events go in with their time, and [`Action`]s come out.
//!
//! ```text
//!   attempt ──▶ idle ◀──▶ in use ── no reply ──▶ silent ──▶ written off ── no caller ──▶ cancelled
//!                ▲                                 │             │
//!                └──────────── a reply ────────────┴─────────────┘
//! ```
//!
//! The pool has `size` *places*. A connection takes one while it is in use or silent, and an attempt to connect needs a
//! free one to begin. There are never more than twice as many connections and attempts as places.
//!
//! A *waiter* is a statement that has no connection yet. No waiter is bound to an attempt: the first waiter gets the
//! next idle connection, wherever that comes from. A *renewal* is a statement that renews a lock. Renewals are served
//! first, and one place is kept free for them.
//!
//! Quick statements may *share* a connection: each is sent without waiting for the replies to the earlier ones. Any
//! other statement is *alone*: no further statement is sent behind it. Only a *direct* connection is shared, which is
//! one that is known to have a backend of its own. A pooler can appear or change its mode at any time.
//!
//! A connection is *silent* if it has owed a reply for [`SUSPECT_AFTER`], and *written off* once it has also lost its
//! place. A NAT that has forgotten one connection has probably forgotten the idle ones too. So an idle connection is
//! *doubtful* if it has not replied since the latest silence began.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::base::env::Moment;
use crate::base::error::Error;
use crate::base::health::MAX_LATENCY;

#[cfg(test)]
mod tests;

/// After this long without a reply, a connection may be dead and a connection attempt may be hung.
pub(crate) const SUSPECT_AFTER: Duration = Duration::from_millis(500);
/// How long a statement may wait for a row: the `lock_timeout` of the functions in `sql/`.
pub(crate) const ROW_WAIT: Duration = Duration::from_secs(3);
/// How long a statement may keep running once its connection is silent and its caller is gone.
const CANCEL_AFTER: Duration = Duration::from_secs(5);
/// A server counts as slow if a recent reply took longer than this.
const SLOW_ANSWER: Duration = Duration::from_secs(1);
/// The delay between failed connection attempts.
const CONNECT_PAUSE: Duration = Duration::from_millis(500);
/// While statements are waiting, another connection attempt starts when the newest one is this old.
const RESTART_AFTER: Duration = Duration::from_secs(2);
/// How long a statement may wait for an existing connection while connection attempts are failing.
const WAIT_FOR_OPEN: Duration = Duration::from_secs(1);
/// How many statements per second may find the only connection busy before a second one is opened.
const RARE_COLLISIONS: u32 = 4;

#[derive(Clone, Copy, Debug)]
pub(crate) struct StatementClass {
    /// Renews a hold. One connection is reserved for these statements.
    pub(crate) is_renewal: bool,
    /// May wait for a row lock, or take a long time.
    pub(crate) may_wait: bool,
}

impl StatementClass {
    pub(crate) const QUICK: Self = Self { is_renewal: false, may_wait: false };
    pub(crate) const SLOW: Self = Self { may_wait: true, ..Self::QUICK };
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) size: usize,
    pub(super) idle_timeout: Duration,
    /// How long statements wait while all connections are written off and no more may be opened.
    pub(super) stuck_timeout: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ConnectionId(u64);

/// Identifies a statement from [`State::reserve`] until [`State::release`]. The lowest ticket is served first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket {
    rank: Rank,
    number: u64,
    /// Nothing may be pipelined behind this statement.
    is_alone: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Renewal,
    Other,
}

/// Actions for the state's owner to execute.
#[derive(Debug)]
pub(super) enum Action {
    /// Open a connection, and report [`State::opened`] or [`State::failed`].
    Connect(ConnectionId),
    /// Close a connection that has no statement, or abort a connection attempt.
    Close(ConnectionId),
    /// Cancel the statement on a connection if that is safe, close the connection, and report [`State::ended`].
    Cancel(ConnectionId),
    /// Send the statement on that connection.
    Grant { ticket: Ticket, connection: ConnectionId },
    /// Fail the statement with a connection attempt's error.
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

/// Why a connection attempt failed.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) error: Error,
    /// The server is at its connection limit.
    pub(super) is_full: bool,
}

pub(super) struct State {
    limits: Limits,
    /// No connection counts as direct without this.
    allows_direct: bool,
    /// The latest check found a pooler, so new statements can't expect to share a connection.
    has_found_pooler: bool,
    /// A client is using the store. Otherwise, connections only stay open while a caller needs them.
    keeps_idle: bool,
    slowest_answer: Duration,
    queue: Queue,
    /// When a waiter last got a connection.
    granted_at: Moment,
    /// Oldest first.
    attempts: Vec<PendingConnection>,
    idle: Vec<Idle>,
    busy: Vec<Busy>,
    /// When the latest silence began. Idle connections that haven't replied since are doubtful. `None` if none are.
    doubt_since: Option<Moment>,
    /// No attempt starts before this time.
    paused_until: Moment,
    /// The server hit its connection limit, and hasn't accepted a connection since.
    is_server_full: bool,
    /// When statements started waiting with no attempt in flight and no connection holding a place.
    stuck_since: Option<Moment>,
    collisions: Collisions,
    /// The last number assigned to a ticket or connection.
    last_number: u64,
    actions: VecDeque<Action>,
}

/// The waiting statements and their arrival times. Those that can share a connection may overtake those that can't.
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

struct PendingConnection {
    id: ConnectionId,
    since: Moment,
}

struct Idle {
    id: ConnectionId,
    has_own_backend: bool,
    replied_at: Moment,
}

/// A connection with statements.
struct Busy {
    id: ConnectionId,
    has_own_backend: bool,
    phase: Phase,
    statements: Vec<Statement>,
    replied_at: Moment,
    /// When it started waiting for a reply.
    quiet_since: Moment,
    /// Close the connection after its last statement.
    is_broken: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// More statements may be pipelined.
    Shared,
    /// Accepts no more statements.
    Exclusive,
    /// The caller runs a transaction on it, so the pool sees no replies and expects none.
    Lent,
    /// No reply for [`SUSPECT_AFTER`]. It keeps its place, because its statement may be waiting for a row lock.
    Silent,
    /// It has lost its place, but a late reply still counts.
    WrittenOff,
    /// Counts until it has closed. Otherwise, hung statements would open ever more connections.
    Cancelled,
}

struct Statement {
    ticket: Ticket,
    abandoned_at: Option<Moment>,
}

/// How many statements found all connections busy, in the second starting at `since`.
#[derive(Default)]
struct Collisions {
    count: u32,
    since: Moment,
}

/// Which connections a waiter accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Accept {
    /// Only an idle connection that is not doubtful, or a shared one if the waiter may share it.
    OnlyGood,
    /// Also a doubtful connection. A waiter that must be alone also accepts a shared one, which then becomes exclusive.
    Any,
}

impl Limits {
    /// The limit for all connections and attempts, with or without a place.
    fn connection_limit(&self) -> usize {
        2 * self.size
    }
}

/// Events.
impl State {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            limits,
            allows_direct: false,
            has_found_pooler: false,
            keeps_idle: true,
            slowest_answer: Duration::ZERO,
            queue: Queue::default(),
            granted_at: Moment::default(),
            attempts: Vec::new(),
            idle: Vec::new(),
            busy: Vec::new(),
            doubt_since: None,
            paused_until: Moment::default(),
            is_server_full: false,
            stuck_since: None,
            collisions: Collisions::default(),
            last_number: 0,
            actions: VecDeque::new(),
        }
    }

    /// Whether this connection, which is in use, is direct.
    pub(super) fn is_direct(&self, id: ConnectionId) -> bool {
        self.allows_direct && self.busy.iter().any(|busy| busy.id == id && busy.has_own_backend)
    }

    pub(super) fn allow_direct(&mut self) {
        self.allows_direct = true;
    }

    /// An open connection's check for a pooler has finished.
    pub(super) fn checked(&mut self, id: ConnectionId, has_own_backend: bool) {
        self.has_found_pooler = !has_own_backend;
        if let Some(idle) = self.idle.iter_mut().find(|idle| idle.id == id) {
            idle.has_own_backend = has_own_backend;
        }
        if let Some(busy) = self.busy.iter_mut().find(|busy| busy.id == id) {
            busy.has_own_backend = has_own_backend;
        }
    }

    pub(super) fn keep_idle(&mut self, keeps_idle: bool, now: Moment) {
        if self.keeps_idle != keeps_idle {
            self.keeps_idle = keeps_idle;
            self.advance(now);
        }
    }

    /// Queues a statement that needs a connection. An [`Action`] answers its ticket, now or later. `slowest_answer` is
    /// the server's slowest recent response time.
    pub(super) fn reserve(&mut self, class: StatementClass, slowest_answer: Duration, now: Moment) -> Ticket {
        self.slowest_answer = slowest_answer;

        // A statement that may wait for a row would block those behind it. On a slow server any statement would,
        // because commit latencies add up.
        let expects_direct = self.allows_direct && !self.has_found_pooler;
        let may_share = expects_direct && !class.may_wait && !self.is_slow();
        let ticket = Ticket {
            rank: if class.is_renewal { Rank::Renewal } else { Rank::Other },
            number: self.next_number(),
            is_alone: !may_share,
        };

        let are_all_busy = self.idle.is_empty() && !self.busy.is_empty();
        if are_all_busy {
            self.collisions.count_one(now);
        }

        self.queue.insert(ticket, now);
        self.advance(now);
        ticket
    }

    /// The caller takes the connection for a transaction, and returns it with [`answered`](Self::answered).
    pub(super) fn lend(&mut self, ticket: Ticket) {
        if let Some(index) = self.index_of_connection_with(ticket) {
            self.busy[index].phase = Phase::Lent;
        }
    }

    /// A statement finished, with a reply or an error. Its ticket keeps the connection until
    /// [`release`](Self::release), so the caller may retry.
    pub(super) fn answered(&mut self, ticket: Ticket, condition: Condition, now: Moment) {
        let Some(index) = self.index_of_connection_with(ticket) else { return };
        let busy = &mut self.busy[index];
        match busy.phase {
            Phase::Cancelled => return,
            Phase::Shared | Phase::Exclusive => {}
            Phase::Lent => busy.phase = Phase::Exclusive,
            // A late reply shows that the network hasn't dropped our connections, so the idle ones aren't doubtful.
            Phase::Silent => {
                busy.phase = Phase::Exclusive;
                self.doubt_since = None;
            }
            // This late reply also ends the doubt. But the connection stays written off until `release` makes it idle.
            Phase::WrittenOff => self.doubt_since = None,
        }

        busy.replied_at = now;
        busy.quiet_since = now;
        if condition == Condition::Broken {
            busy.is_broken = true;
            self.close_idle_and_stop_sharing();
        }
        self.advance(now);
    }

    /// A statement's caller went away before the reply arrived.
    pub(super) fn abandon(&mut self, ticket: Ticket, now: Moment) {
        let Some(index) = self.index_of_connection_with(ticket) else { return };
        self.busy[index].abandon(ticket, now);
        self.advance(now);
    }

    /// A statement no longer needs a connection, whether or not it got one. After its last statement, a connection
    /// becomes idle, or closes if it's broken.
    pub(super) fn release(&mut self, ticket: Ticket, now: Moment) {
        self.queue.remove(ticket);
        if let Some(index) = self.index_of_connection_with(ticket) {
            let busy = &mut self.busy[index];
            if busy.phase == Phase::Lent {
                // The caller dropped a lent connection without returning it. It closes by itself unless the server
                // hangs. To cover that case, the ticket stays on it as an abandoned statement, which is eventually
                // cancelled.
                busy.phase = Phase::Exclusive;
                busy.quiet_since = now;
                busy.abandon(ticket, now);
            } else {
                busy.statements.retain(|statement| statement.ticket != ticket);
            }

            if busy.statements.is_empty() && busy.phase != Phase::Cancelled {
                let Busy { id, has_own_backend, replied_at, is_broken, .. } = self.busy.remove(index);
                if is_broken {
                    self.actions.push_back(Action::Close(id));
                } else {
                    self.idle.push(Idle { id, has_own_backend, replied_at });
                }
            }
        }

        self.advance(now);
    }

    /// A connection attempt succeeded.
    pub(super) fn opened(&mut self, id: ConnectionId, now: Moment) {
        // The pool may already have abandoned the attempt.
        let Some(_attempt) = self.take_attempt(id) else { return };
        self.is_server_full = false;

        // The new connection replaces the doubtful ones.
        if let Some(doubt_since) = self.doubt_since.take() {
            self.close_idle(|idle| idle.replied_at <= doubt_since);
        }
        self.idle.push(Idle { id, has_own_backend: false, replied_at: now });
        self.advance(now);
    }

    /// A connection attempt failed. Fails the waiters that can't expect another connection, which is all of them if the
    /// pool has no other connection or attempt.
    ///
    /// Also backs off if the server is full, or if the pool has another connection or attempt. Otherwise, the next
    /// statement may try to connect immediately.
    pub(super) fn failed(&mut self, id: ConnectionId, refusal: Refusal, now: Moment) {
        let Some(attempt) = self.take_attempt(id) else { return };

        let cancelled_count = self.busy.iter().filter(|busy| busy.phase == Phase::Cancelled).count();
        // Any other connection or attempt may still serve the waiters, unless it is cancelled.
        let has_other_connection = self.connection_count() > cancelled_count;
        if refusal.is_full {
            // The server is full, so back off for the whole delay.
            self.paused_until = now + CONNECT_PAUSE;
            self.is_server_full = true;
        } else if has_other_connection {
            // The delay counts from the start of the failed attempt, so after a long hang the next one starts
            // immediately.
            self.paused_until = self.paused_until.max(attempt.since + CONNECT_PAUSE);
        }

        // No new connection arrived, so waiters now accept doubtful and shared ones too.
        self.grant_all(Accept::Any, now);

        let queue_stands_still = now - self.granted_at >= WAIT_FOR_OPEN;
        let hopeless_waiters = if !has_other_connection {
            self.queue.remove_all()
        } else if queue_stands_still {
            self.queue.remove_older_than(WAIT_FOR_OPEN, now)
        } else {
            Vec::new()
        };
        for ticket in hopeless_waiters {
            self.actions.push_back(Action::Fail { ticket, error: refusal.error.clone() });
        }

        self.advance(now);
    }

    /// An open connection closed.
    pub(super) fn ended(&mut self, id: ConnectionId, now: Moment) {
        self.idle.retain(|idle| idle.id != id);
        if let Some(index) = self.busy.iter().position(|busy| busy.id == id) {
            let busy = self.busy.remove(index);
            // If a caller was waiting for a reply, the connection broke, and the others probably did too. But one that
            // was lent, or whose callers are all gone, may have been closed on purpose.
            let has_waiting_caller = busy.abandoned_at().is_none();
            if has_waiting_caller && busy.phase != Phase::Lent {
                self.close_idle_and_stop_sharing();
            }
        }

        self.advance(now);
    }

    /// Does any work that is due. Called after every event, and by the owner at [`next_wake`](Self::next_wake).
    pub(super) fn advance(&mut self, now: Moment) {
        let idle_timeout = self.limits.idle_timeout;
        self.close_idle(|idle| now - idle.replied_at >= idle_timeout);
        self.advance_phases(now);

        if !self.queue.is_empty() {
            self.serve(now);
            self.restart_youngest_attempt_if_due(now);
        }
        self.time_out_waiters_if_stuck(now);

        // While a client is using the store, attempts continue even without a waiter. Otherwise, a client whose timeout
        // is shorter than the time to connect would never get a connection.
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

    /// The next deadline, assuming no further events. `now` is the time of the last event.
    pub(super) fn next_wake(&self, now: Moment) -> Option<Moment> {
        let cancel_after = self.cancel_after();
        let next_phase_at = self.busy.iter().filter_map(|busy| busy.deadline(cancel_after)).min();
        let close_idle_at = self.idle.iter().map(|idle| idle.replied_at + self.limits.idle_timeout).min();
        let time_out_at = self.stuck_since.map(|since| since + self.limits.stuck_timeout);
        let due_times = [next_phase_at, close_idle_at, time_out_at, self.serve_again_at(now), self.restart_at()];
        due_times.into_iter().flatten().min()
    }
}

/// Decisions.
impl State {
    /// Moves unresponsive connections from silent to written off to cancelled, possibly by several phases in one call.
    fn advance_phases(&mut self, now: Moment) {
        let cancel_after = self.cancel_after();
        for busy in &mut self.busy {
            while let Some(deadline) = busy.deadline(cancel_after)
                && deadline <= now
            {
                match busy.phase {
                    Phase::Shared | Phase::Exclusive => {
                        busy.phase = Phase::Silent;
                        let is_latest_silence = self.doubt_since.is_none_or(|since| since < busy.quiet_since);
                        if is_latest_silence {
                            self.doubt_since = Some(busy.quiet_since);
                        }
                    }
                    Phase::Silent => busy.phase = Phase::WrittenOff,
                    Phase::WrittenOff => {
                        busy.phase = Phase::Cancelled;
                        self.actions.push_back(Action::Cancel(busy.id));
                    }
                    // These phases have no deadline.
                    Phase::Lent | Phase::Cancelled => break,
                }
            }
        }
    }

    /// Fails the waiters if no attempt has been in flight and no connection has had a place for too long. Any other
    /// wait is bounded: an attempt has its own timeout, and a connection either replies or loses its place.
    fn time_out_waiters_if_stuck(&mut self, now: Moment) {
        let is_stuck = !self.queue.is_empty() && self.attempts.is_empty() && self.places_taken() == 0;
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

    /// Grants [good](Accept::OnlyGood) connections, and starts connection attempts for the remaining waiters. If no new
    /// connection is imminent, a waiter gets [any](Accept::Any) connection instead.
    fn serve(&mut self, now: Moment) {
        self.grant_all(Accept::OnlyGood, now);
        while let Some(first) = self.first_waiter() {
            self.connect_for_waiters(first, now);
            if self.waits_for_new_connection(first, now) {
                return;
            }

            let was_granted = self.grant_next(Accept::Any, now);
            if !was_granted {
                return;
            }
            // That grant may have put a doubtful connection into use, which further waiters can now share.
            self.grant_all(Accept::OnlyGood, now);
        }
    }

    /// Whether the waiter should wait for a connection attempt rather than take a worse connection.
    fn waits_for_new_connection(&self, waiter: Waiter, now: Moment) -> bool {
        // On a slow server, every statement takes long enough to cause doubt, and connecting is slow too. So only a
        // renewal waits, because a dead connection would cost it a whole attempt.
        if self.is_slow() && !waiter.ticket.is_renewal() {
            return false;
        }

        let oldest_attempt = self.attempts_for(waiter).min_by_key(|attempt| attempt.since);
        oldest_attempt.is_some_and(|attempt| now < attempt.suspect_at())
    }

    /// The next time that [`serve`](Self::serve) may decide differently for the first waiter, without any new event.
    fn serve_again_at(&self, now: Moment) -> Option<Moment> {
        let first = self.first_waiter()?;
        let attempts_seem_to_hang = self.attempts_for(first).map(PendingConnection::suspect_at);
        let attempt_may_begin = [first.patience_ends_at(), self.paused_until];
        attempts_seem_to_hang.chain(attempt_may_begin).filter(|moment| *moment > now).min()
    }

    fn grant_all(&mut self, accept: Accept, now: Moment) {
        loop {
            let was_granted = self.grant_next(accept, now);
            if !was_granted {
                return;
            }
        }
    }

    /// Gives a connection to the first waiter that can use one. Returns whether there was such a waiter.
    fn grant_next(&mut self, accept: Accept, now: Moment) -> bool {
        for Waiter { ticket, .. } in self.candidates_in_order() {
            let Some(index) = self.take_connection(ticket, accept, now) else { continue };
            let busy = &mut self.busy[index];
            busy.statements.push(Statement { ticket, abandoned_at: None });
            if ticket.is_alone || !busy.has_own_backend {
                busy.phase = Phase::Exclusive;
            }

            self.queue.remove(ticket);
            self.granted_at = now;
            self.actions.push_back(Action::Grant { ticket, connection: busy.id });
            return true;
        }
        false
    }

    /// Takes the best connection for a statement, and returns its index in `busy`. Prefers an idle one that isn't
    /// doubtful, then a shared one, then a doubtful one. Taking a shared one may also start a connection attempt.
    fn take_connection(&mut self, ticket: Ticket, accept: Accept, now: Moment) -> Option<usize> {
        let has_free_place = self.places_taken() < self.limits.size;
        let idle_index = if has_free_place { self.last_used_idle() } else { None };
        if let Some(index) = idle_index
            && !self.is_doubtful(&self.idle[index])
        {
            return Some(self.begin_use(index, now));
        }

        // A statement that must be alone is only pipelined behind others as a last resort.
        let accepts_shared = !ticket.is_alone || accept == Accept::Any;
        if accepts_shared && let Some(index) = self.least_loaded_shared() {
            self.connect_for_later_statements(now);
            return Some(index);
        }

        // If there is an idle connection at this point, it is doubtful.
        if accept == Accept::Any
            && let Some(doubtful_index) = idle_index
        {
            return Some(self.begin_use(doubtful_index, now));
        }
        None
    }

    /// The index in `idle` of the most recently used connection. Preferring it lets the others reach their idle
    /// timeout.
    fn last_used_idle(&self) -> Option<usize> {
        (0..self.idle.len()).max_by_key(|index| self.idle[*index].replied_at)
    }

    /// The index in `busy` of the shared connection with the fewest statements.
    fn least_loaded_shared(&self) -> Option<usize> {
        let shared = (0..self.busy.len()).filter(|index| self.busy[*index].phase == Phase::Shared);
        shared.min_by_key(|index| self.busy[*index].statements.len())
    }

    /// A statement had to share a connection, so open another for later statements if the limits allow.
    fn connect_for_later_statements(&mut self, now: Moment) {
        let is_worth_it = self.keeps_idle && !self.is_rarely_busy();
        if is_worth_it && self.attempts.is_empty() && self.may_connect(now) {
            self.begin_attempt(now);
        }
    }

    /// Starts as many connection attempts as the waiters need and the limits allow. `first` is the first waiter.
    fn connect_for_waiters(&mut self, first: Waiter, now: Moment) {
        let waits_for_only_connection = self.is_rarely_busy() && now < first.patience_ends_at();
        if waits_for_only_connection || !self.may_connect(now) {
            return;
        }

        let attempts_under_way = self.attempts_for(first).count();
        let missing = self.wanted_connections().saturating_sub(attempts_under_way);
        // Attempts may hang, so leave one place free for a later renewal, unless the first waiter is one.
        let most_attempts = if first.ticket.is_renewal() { self.limits.size } else { self.places_for_non_renewals() };
        for _ in 0..missing {
            if self.attempts.len() >= most_attempts || !self.may_connect(now) {
                return;
            }
            self.begin_attempt(now);
        }
    }

    /// One for each waiter that could use a new connection.
    fn wanted_connections(&self) -> usize {
        // Each rejected login costs the server a process, and one is enough to find out whether it's still full.
        if self.is_server_full {
            return 1;
        }

        // Renewals are at the front of the queue, and the pool cannot serve more of them than it has places.
        let front = self.queue.alone.keys().take(self.limits.size);
        let renewals = front.filter(|ticket| ticket.is_renewal()).count();
        let most_alone = renewals + self.places_left_for_alone();
        let alone = self.queue.alone.len().min(most_alone);
        alone + self.queue.sharing.len()
    }

    /// Starts a new attempt, even without a free place, if those in flight appear to be hung.
    ///
    /// If there are several, the new one replaces the newest. The oldest is never aborted, because it will succeed if
    /// the server is merely slow.
    fn restart_youngest_attempt_if_due(&mut self, now: Moment) {
        let Some(restart_at) = self.restart_at() else { return };
        if now < restart_at {
            return;
        }

        if self.attempts.len() > 1 {
            let youngest = self.attempts.remove(self.attempts.len() - 1);
            self.actions.push_back(Action::Close(youngest.id));
        }
        self.begin_attempt(now);
    }

    /// When [`restart_youngest_attempt_if_due`](Self::restart_youngest_attempt_if_due) is next due. `None` if there's
    /// no attempt or no waiter.
    fn restart_at(&self) -> Option<Moment> {
        let youngest = self.attempts.last()?;
        let first = self.first_waiter()?;

        // A restart replaces the newest of several attempts, but runs alongside a lone one, so it needs capacity.
        let is_only_attempt = self.attempts.len() == 1;
        if is_only_attempt && self.is_at_connection_limit() {
            return None;
        }

        // A renewal must not wait for attempts that already appeared hung when it arrived.
        let all_seemed_to_hang = self.attempts_for(first).count() == 0;
        let is_urgent = first.ticket.is_renewal() && all_seemed_to_hang;
        let due = if is_urgent { first.since } else { youngest.since + RESTART_AFTER };

        Some(due.max(self.paused_until))
    }

    fn may_connect(&self, now: Moment) -> bool {
        let is_paused = now < self.paused_until;
        let has_free_place = self.attempts.len() + self.places_taken() < self.limits.size;
        if is_paused || !has_free_place {
            return false;
        }

        if self.is_at_connection_limit() {
            // At the limit, `begin_attempt` needs an idle connection to close. They're all doubtful here, or a waiter
            // would have taken one. But the waiters need them if the attempts hang, so only close one if no other
            // attempt is in flight.
            return self.attempts.is_empty() && !self.idle.is_empty();
        }
        true
    }

    /// At the connection limit, first closes an idle connection, which the waiters have skipped as doubtful.
    fn begin_attempt(&mut self, now: Moment) {
        if self.is_at_connection_limit() {
            let doubtful = self.idle.remove(0);
            self.actions.push_back(Action::Close(doubtful.id));
        }

        let id = ConnectionId(self.next_number());
        self.attempts.push(PendingConnection { id, since: now });
        self.actions.push_back(Action::Connect(id));
    }

    /// When one connection breaks, the others probably have too, even if their statements haven't failed yet.
    fn close_idle_and_stop_sharing(&mut self) {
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

    /// Moves a connection from `idle` to `busy`, and returns its index in `busy`.
    fn begin_use(&mut self, index: usize, now: Moment) -> usize {
        let Idle { id, has_own_backend, replied_at } = self.idle.remove(index);
        self.busy.push(Busy {
            id,
            has_own_backend,
            phase: Phase::Shared,
            statements: Vec::new(),
            replied_at,
            quiet_since: now,
            is_broken: false,
        });
        self.busy.len() - 1
    }

    fn take_attempt(&mut self, id: ConnectionId) -> Option<PendingConnection> {
        let index = self.attempts.iter().position(|attempt| attempt.id == id)?;
        Some(self.attempts.remove(index))
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// The waiters that may be served next, in ticket order: the first that must be alone, and the first that may
    /// share. The former is left out while there's no place for it, unless it's a renewal.
    fn candidates_in_order(&self) -> impl Iterator<Item = Waiter> + use<> {
        let has_room = |waiter: &Waiter| waiter.ticket.is_renewal() || self.places_left_for_alone() > 0;
        let first_alone = Waiter::first_of(&self.queue.alone).filter(has_room);
        let first_sharing = Waiter::first_of(&self.queue.sharing);
        let in_order = match (first_alone, first_sharing) {
            (Some(alone), Some(sharing)) if sharing.ticket < alone.ticket => [first_sharing, first_alone],
            _ => [first_alone, first_sharing],
        };
        in_order.into_iter().flatten()
    }

    fn first_waiter(&self) -> Option<Waiter> {
        self.candidates_in_order().next()
    }

    /// The attempts that a waiter relies on, which excludes those that already appeared hung when it arrived.
    fn attempts_for(&self, waiter: Waiter) -> impl Iterator<Item = &PendingConnection> {
        self.attempts.iter().filter(move |attempt| waiter.since < attempt.suspect_at())
    }

    /// Whether a single connection is enough. An occasional collision doesn't justify another server process.
    fn is_rarely_busy(&self) -> bool {
        let is_replying = |busy: &Busy| matches!(busy.phase, Phase::Shared | Phase::Exclusive | Phase::Lent);
        let has_one_working_connection = self.connection_count() == 1 && self.busy.iter().any(is_replying);
        has_one_working_connection && self.collisions.count <= RARE_COLLISIONS
    }

    /// How long an abandoned statement on a silent connection may keep running before the pool cancels it.
    fn cancel_after(&self) -> Duration {
        if !self.keeps_idle {
            // No client uses the store, so nobody needs the connection afterwards.
            return Duration::ZERO;
        }

        let open_connections = self.idle.len() + self.busy.len();
        if open_connections >= self.limits.connection_limit() {
            // No new connection can open until one closes, so don't allow extra time, even on a slow server.
            return CANCEL_AFTER;
        }

        // Cancelling closes the connection, which is hard to replace on a slow server.
        let time_to_answer = self.slowest_answer * 3 / 2;
        time_to_answer.clamp(CANCEL_AFTER, MAX_LATENCY)
    }

    fn is_slow(&self) -> bool {
        self.slowest_answer > SLOW_ANSWER
    }

    fn is_doubtful(&self, idle: &Idle) -> bool {
        self.doubt_since.is_some_and(|doubt_since| idle.replied_at <= doubt_since)
    }

    /// How many more statements may have a connection to themselves, not counting renewals.
    fn places_left_for_alone(&self) -> usize {
        let takes_room = |statement: &Statement| statement.ticket.is_alone && !statement.ticket.is_renewal();
        let taken = self.busy.iter().filter(|busy| busy.has_place() && busy.statements.iter().any(takes_room));
        self.places_for_non_renewals().saturating_sub(taken.count())
    }

    fn places_for_non_renewals(&self) -> usize {
        (self.limits.size - 1).max(1)
    }

    fn places_taken(&self) -> usize {
        self.busy.iter().filter(|busy| busy.has_place()).count()
    }

    fn connection_count(&self) -> usize {
        self.attempts.len() + self.idle.len() + self.busy.len()
    }

    fn is_at_connection_limit(&self) -> bool {
        self.connection_count() >= self.limits.connection_limit()
    }

    fn index_of_connection_with(&self, ticket: Ticket) -> Option<usize> {
        self.busy.iter().position(|busy| busy.statements.iter().any(|statement| statement.ticket == ticket))
    }
}

impl Ticket {
    fn is_renewal(self) -> bool {
        self.rank == Rank::Renewal
    }
}

impl PendingConnection {
    /// When the attempt starts to appear hung.
    fn suspect_at(&self) -> Moment {
        self.since + SUSPECT_AFTER
    }
}

impl Busy {
    /// When the connection moves to its next phase unless it replies first. `None` if there's no next phase.
    fn deadline(&self, cancel_after: Duration) -> Option<Moment> {
        let silent_at = self.quiet_since + SUSPECT_AFTER;
        match self.phase {
            Phase::Shared | Phase::Exclusive => Some(silent_at),
            // A retry will need a place for another connection, so this one gives up its place immediately.
            Phase::Silent if self.statements.iter().any(Statement::may_be_retried) => Some(silent_at),
            // The statement may only be waiting for a row, so the connection keeps its place for as long as that wait
            // can last.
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

    /// When the last caller went away. `None` while any caller is still waiting.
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
    /// A caller that went away may retry. A renewal is retried even while its caller waits for the late reply.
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

    /// Removes the statements that have waited for at least `wait`.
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

    /// Until then, the waiter waits for the only connection if that's [rarely busy](State::is_rarely_busy), rather than
    /// opening a second one.
    fn patience_ends_at(self) -> Moment {
        self.since + SUSPECT_AFTER
    }
}

impl Collisions {
    fn count_one(&mut self, now: Moment) {
        if now - self.since > Duration::from_secs(1) {
            *self = Self { count: 0, since: now };
        }
        self.count += 1;
    }
}
