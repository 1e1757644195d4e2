//! Drives the state through random callers and faults on a simulated clock.
//!
//! `TENURE_CASES` is the number of seeds, and `TENURE_SEED` the first of them.

use std::collections::BTreeMap;
use std::panic::catch_unwind;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::super::*;
use super::{RENEWAL, STUCK_TIMEOUT, refusal};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(6);
/// How long it may take to cancel a statement.
const CANCELLING: Duration = Duration::from_millis(2_500);
/// No statement waits this long for a connection, even behind the test's maximum number of callers.
const LONGEST_WAIT: Duration = Duration::from_secs(120);
const MAX_CALLERS: usize = 24;

#[test]
fn the_pool_keeps_its_rules_under_random_faults() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("it is a number"));
    let first: u64 = number("TENURE_SEED", 0);
    for seed in first..first + number("TENURE_CASES", 60) {
        assert!(catch_unwind(|| run(seed)).is_ok(), "to run it again: TENURE_SEED={seed} TENURE_CASES=1");
    }
}

fn run(seed: u64) {
    let mut world = World::new(seed);
    for _ in 0..400 {
        world.do_something();
        let pause = world.pick(&[0, 0, 1, 1, 10, 50, 200, 700, 3_000]);
        world.pass(Duration::from_millis(pause));
    }
    // Every wait must finish within this time.
    world.pass(LONGEST_WAIT);
    if world.random.random() {
        world.check_recovery();
    }
    world.check_close();
}

/// How the server responds to a connection attempt.
#[derive(Clone, Copy, PartialEq)]
enum Server {
    Accepts,
    Hangs,
    Refuses,
    IsFull,
}

#[derive(Clone, Copy)]
enum Event {
    AttemptEnds(ConnectionId, Server),
    /// Says whether the connection has its own backend.
    CheckEnds(ConnectionId, bool),
    Answer(Ticket, Condition),
    GiveUp(Ticket),
    End(ConnectionId),
}

#[derive(Default)]
struct Socket {
    is_open: bool,
    has_passed_check: bool,
    /// Drops all traffic.
    is_dead: bool,
    /// Must not be given another statement.
    is_spoiled: bool,
    /// When it was last opened, answered or taken from the idle list.
    active_at: Moment,
}

struct Call {
    is_renewal: bool,
    is_alone: bool,
    /// Takes the connection for a transaction.
    borrows: bool,
    since: Moment,
    connection: Option<ConnectionId>,
    is_abandoned: bool,
}

/// The callers, the network and the server. It knows the pool's connections only from the actions.
struct World {
    state: State,
    random: StdRng,
    now: Moment,
    /// Ordered by time, then by scheduling order.
    events: BTreeMap<(Moment, u64), Event>,
    planned: u64,
    server: Server,
    /// New connections lead to a pooler.
    has_pooler: bool,
    round_trip: Duration,
    sockets: BTreeMap<ConnectionId, Socket>,
    calls: BTreeMap<Ticket, Call>,
    found_full_at: Option<Moment>,
    failures: usize,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let size = *[1, 2, 3, 8].choose(&mut random).unwrap();
        let idle_timeout = Duration::from_secs(*[1, 60].choose(&mut random).unwrap());
        let mut state = State::new(Limits { size, idle_timeout, stuck_timeout: STUCK_TIMEOUT });
        if random.random() {
            state.allow_direct();
        }
        Self {
            state,
            random,
            now: Moment(1),
            events: BTreeMap::new(),
            planned: 0,
            server: Server::Accepts,
            has_pooler: false,
            round_trip: Duration::from_millis(20),
            sockets: BTreeMap::new(),
            calls: BTreeMap::new(),
            found_full_at: None,
            failures: 0,
        }
    }

    fn do_something(&mut self) {
        match self.random.random_range(0..100) {
            0..6 => {
                self.server =
                    self.pick(&[Server::Accepts, Server::Accepts, Server::Hangs, Server::Refuses, Server::IsFull]);
            }
            6..10 => self.round_trip = Duration::from_millis(self.pick(&[1, 20, 20, 400, 2_400, 5_000])),
            10..12 => {
                for socket in self.sockets.values_mut() {
                    socket.is_dead = socket.is_open;
                }
            }
            12..14 => {
                if let Some(id) = self.sockets.iter().find(|(_, socket)| socket.is_open).map(|(id, _)| *id) {
                    self.plan(Duration::ZERO, Event::End(id));
                }
            }
            14..17 => {
                let keeps_idle = self.random.random_bool(0.7);
                self.state.keep_idle(keeps_idle, self.now);
                self.settle();
            }
            17..19 => self.has_pooler = self.random.random_bool(0.3),
            _ => {
                let room = MAX_CALLERS - self.calls.len();
                let new_callers = self.pick(&[1, 1, 1, 8]).min(room);
                for _ in 0..new_callers {
                    self.call_at_random();
                }
            }
        }
    }

    fn call_at_random(&mut self) {
        let class = self.pick(&[
            StatementClass::QUICK,
            StatementClass::QUICK,
            StatementClass::SLOW,
            RENEWAL,
            StatementClass { may_wait: true, ..RENEWAL },
        ]);
        let ticket = self.call(class);
        // A program that calls the store directly may have no timeout.
        if self.random.random_bool(0.97) {
            let timeout = Duration::from_millis(self.pick(&[5, 300, 2_000, 2_000, 30_000]));
            self.plan(timeout, Event::GiveUp(ticket));
        }
    }

    fn call(&mut self, class: StatementClass) -> Ticket {
        let is_slow = self.round_trip > Duration::from_secs(1);
        let ticket = self.state.reserve(class, self.round_trip, self.now);
        let call = Call {
            is_renewal: class.is_renewal,
            is_alone: class.may_wait || is_slow || !self.state.allows_direct || self.state.has_found_pooler,
            borrows: class.is_renewal && class.may_wait && !self.state.allows_direct,
            since: self.now,
            connection: None,
            is_abandoned: false,
        };
        self.calls.insert(ticket, call);
        self.settle();
        ticket
    }

    /// Advances the clock, waking the state only at the times it asked for.
    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            let wake = self.state.next_wake(self.now);
            assert!(wake.is_none_or(|wake| wake > self.now), "the timer would spin");
            let event_at = self.events.keys().next().map(|(at, _)| *at);
            let next = [wake, event_at].into_iter().flatten().fold(end, Moment::min);
            if next > self.now {
                // A microsecond earlier, nothing may be due.
                self.state.advance(Moment(next.0 - 1));
                assert!(self.state.actions.is_empty(), "due before the wake-up time: {:?}", self.state.actions);
            }
            self.now = next;
            if wake == Some(next) {
                self.state.advance(next);
            } else if event_at == Some(next) {
                let (_, event) = self.events.pop_first().unwrap();
                self.happen(event);
            } else {
                return self.check();
            }
            self.settle();
        }
    }

    fn happen(&mut self, event: Event) {
        let now = self.now;
        match event {
            Event::AttemptEnds(id, _) | Event::CheckEnds(id, _) | Event::End(id) if !self.sockets.contains_key(&id) => {
            }
            Event::Answer(ticket, _) | Event::GiveUp(ticket) if !self.calls.contains_key(&ticket) => {}
            Event::AttemptEnds(id, Server::Accepts) => {
                self.sockets.insert(id, Socket { is_open: true, active_at: now, ..Socket::default() });
                self.state.opened(id, now);
                self.plan(self.round_trip, Event::CheckEnds(id, !self.has_pooler));
            }
            Event::CheckEnds(id, has_own_backend) => {
                self.sockets.get_mut(&id).unwrap().has_passed_check = has_own_backend;
                self.state.checked(id, has_own_backend);
            }
            Event::AttemptEnds(id, server) => {
                self.sockets.remove(&id);
                let is_full = server == Server::IsFull;
                if is_full {
                    self.found_full_at = Some(now);
                }
                self.state.failed(id, Refusal { is_full, ..refusal() }, now);
            }
            Event::Answer(ticket, condition) => self.answer(ticket, condition),
            Event::GiveUp(ticket) => self.give_up(ticket),
            Event::End(id) => {
                self.sockets.remove(&id);
                self.state.ended(id, now);
                for ticket in self.calls_on(id) {
                    self.settle();
                    self.calls.remove(&ticket);
                    self.state.answered(ticket, Condition::Broken, now);
                    self.state.release(ticket, now);
                }
            }
        }
    }

    fn answer(&mut self, ticket: Ticket, condition: Condition) {
        let call = &self.calls[&ticket];
        let socket = self.sockets.get_mut(&call.connection.unwrap()).unwrap();
        if socket.is_dead || (call.borrows && call.is_abandoned) {
            return;
        }
        socket.active_at = self.now;
        socket.is_spoiled |= condition == Condition::Broken;
        self.state.answered(ticket, condition, self.now);
        self.settle();
        self.calls.remove(&ticket);
        self.state.release(ticket, self.now);
    }

    fn give_up(&mut self, ticket: Ticket) {
        let call = self.calls.get_mut(&ticket).unwrap();
        if call.is_abandoned {
            return;
        }
        call.is_abandoned = true;
        match call.connection {
            None => {
                self.calls.remove(&ticket);
                self.state.release(ticket, self.now);
            }
            Some(id) if call.borrows => {
                self.state.release(ticket, self.now);
                if !self.sockets[&id].is_dead {
                    self.plan(self.round_trip, Event::End(id));
                }
            }
            Some(_) => self.state.abandon(ticket, self.now),
        }
    }

    /// Checks and executes each action.
    fn settle(&mut self) {
        while let Some(action) = self.state.next_action() {
            match action {
                Action::Connect(id) => self.connect(id),
                Action::Close(id) => {
                    assert!(self.calls_on(id).is_empty(), "it closes a connection with a statement");
                    self.sockets.remove(&id).expect("it closes a connection once");
                }
                Action::Cancel(id) => {
                    let is_unwanted = self.calls_on(id).iter().all(|ticket| self.calls[ticket].is_abandoned);
                    assert!(is_unwanted, "it cancels a statement whose caller waits");
                    self.sockets.get_mut(&id).unwrap().is_spoiled = true;
                    self.plan(self.round_trip.min(CANCELLING), Event::End(id));
                }
                Action::Grant { ticket, connection } => self.send(ticket, connection),
                Action::Fail { ticket, .. } | Action::TimeOut(ticket) => {
                    let call = self.calls.remove(&ticket).expect("it fails a waiter once");
                    assert!(call.connection.is_none());
                    self.failures += 1;
                }
            }
        }
        self.check();
    }

    fn connect(&mut self, id: ConnectionId) {
        assert!(self.found_full_at.is_none_or(|at| self.now - at >= CONNECT_PAUSE), "it hammers a full server");
        assert!(self.state.attempts.len() <= self.state.limits.size.max(2), "too many attempts");
        self.sockets.insert(id, Socket::default());
        let time = if self.server == Server::Hangs { CONNECT_TIMEOUT } else { 3 * self.round_trip };
        self.plan(time, Event::AttemptEnds(id, self.server));
    }

    fn send(&mut self, ticket: Ticket, id: ConnectionId) {
        let earlier = self.calls_on(id);
        assert!(earlier.iter().all(|ticket| !self.calls[ticket].is_alone), "it is behind a statement that is alone");
        let socket = self.sockets.get_mut(&id).unwrap();
        assert!(socket.is_open && !socket.is_spoiled, "it gets an unusable connection");
        if earlier.is_empty() {
            socket.active_at = self.now;
            let renewal_waits = self.waiters().any(|call| call.is_renewal);
            assert!(self.calls[&ticket].is_renewal || !renewal_waits, "it takes an idle connection from a renewal");
        } else {
            assert!(socket.has_passed_check, "it shares a connection that may be a pooler's");
            assert!(self.now - socket.active_at < SUSPECT_AFTER, "it gets a silent connection");
        }
        let call = self.calls.get_mut(&ticket).unwrap();
        assert!(call.connection.is_none(), "it gets two connections");
        call.connection = Some(id);
        if call.borrows {
            self.state.lend(ticket);
            // The pool does not watch a transaction, so its caller needs a timeout.
            self.plan(Duration::from_secs(6), Event::GiveUp(ticket));
        }
        let condition = if self.random.random_bool(0.01) { Condition::Broken } else { Condition::Usable };
        self.plan(self.round_trip, Event::Answer(ticket, condition));
    }

    /// Checks the invariants that hold after every event.
    fn check(&self) {
        let State { limits, idle, busy, attempts, .. } = &self.state;
        assert_eq!(self.sockets.len(), self.state.connection_count(), "it has lost track of a connection");
        assert!(self.sockets.len() <= 2 * limits.size, "too many connections");

        let placed: Vec<_> = busy.iter().filter(|busy| busy.has_place()).map(|busy| busy.id).collect();
        assert!(placed.len() <= limits.size, "too many in use");
        let has_place = |call: &Call| call.connection.is_some_and(|id| placed.contains(&id));
        let others = self.calls.values().filter(|call| call.is_alone && !call.is_renewal && has_place(call)).count();
        let places_for_others = (limits.size - 1).max(1);
        let has_room = others < places_for_others;
        assert!(others <= places_for_others, "no place is left to renewals");

        for call in self.waiters() {
            assert!(self.now - call.since < LONGEST_WAIT, "a statement waits for ever");
            let may_begin = placed.len() < limits.size && (has_room || call.is_renewal || !call.is_alone);
            if may_begin && !idle.is_empty() {
                let expects_better = attempts.iter().any(|attempt| self.now - attempt.since < SUSPECT_AFTER);
                let all_doubtful = idle.iter().all(|idle| self.state.is_doubtful(idle));
                assert!(expects_better && all_doubtful, "a statement waits beside an idle connection");
            }
        }
        if !self.state.keeps_idle && self.waiters().next().is_none() {
            assert!(attempts.is_empty() && idle.is_empty(), "a closed pool keeps an unused connection");
        }
        for idle in idle {
            assert!(self.now - idle.replied_at < limits.idle_timeout, "an idle connection stays for too long");
        }
    }

    /// Once the faults and their callers are gone, one renewal finds the dead connections and later statements succeed.
    fn check_recovery(&mut self) {
        self.server = Server::Accepts;
        self.round_trip = Duration::from_millis(20);
        self.state.keep_idle(true, self.now);
        self.end_calls();
        self.pass(Duration::from_secs(20));
        for _ in 0..self.state.limits.size {
            self.call(StatementClass::SLOW);
        }
        self.pass(Duration::from_millis(900));
        for socket in self.sockets.values_mut() {
            socket.is_dead = socket.is_open;
        }
        self.call(RENEWAL);
        self.pass(SUSPECT_AFTER);
        let failures = self.failures;
        let tickets: Vec<_> = (0..3).map(|_| self.call(RENEWAL)).collect();
        self.pass(SUSPECT_AFTER);
        assert!(
            self.failures == failures && tickets.iter().all(|ticket| !self.calls.contains_key(ticket)),
            "no recovery"
        );
    }

    fn check_close(&mut self) {
        self.end_calls();
        self.state.keep_idle(false, self.now);
        self.settle();
        self.pass(SUSPECT_AFTER + CANCELLING);
        assert!(self.sockets.is_empty(), "a connection outlasts the close");
        assert_eq!(self.state.next_wake(self.now), None);
    }

    fn end_calls(&mut self) {
        // Release the waiters first, or they would get the others' connections.
        let mut tickets: Vec<_> = self.calls.keys().copied().collect();
        tickets.sort_by_key(|ticket| self.calls[ticket].connection);
        for ticket in tickets {
            self.happen(Event::GiveUp(ticket));
            self.settle();
        }
    }

    fn waiters(&self) -> impl Iterator<Item = &Call> {
        self.calls.values().filter(|call| call.connection.is_none())
    }

    fn calls_on(&self, id: ConnectionId) -> Vec<Ticket> {
        self.calls.iter().filter(|(_, call)| call.connection == Some(id)).map(|(ticket, _)| *ticket).collect()
    }

    fn plan(&mut self, after: Duration, event: Event) {
        self.planned += 1;
        self.events.insert((self.now + after, self.planned), event);
    }

    fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        *values.choose(&mut self.random).unwrap()
    }
}
