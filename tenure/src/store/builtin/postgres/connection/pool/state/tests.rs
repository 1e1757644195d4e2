//! One test per pool rule, with exact timing. `random.rs` checks the invariants.

use super::*;
use crate::base::error::ErrorKind;

mod random;

const RENEWAL: StatementClass = StatementClass { is_renewal: true, may_wait: false };
/// A slow server's worst response time.
const SLOW: Duration = Duration::from_secs(8);
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const STUCK_TIMEOUT: Duration = Duration::from_secs(6);

fn refusal() -> Refusal {
    Refusal { error: Error::new(ErrorKind::Unavailable, "refused"), is_full: false }
}

/// A state with a clock, and the actions that it has asked for.
struct Pool {
    state: State,
    now: Moment,
    attempts: VecDeque<ConnectionId>,
    granted: BTreeMap<Ticket, ConnectionId>,
    failed: Vec<Ticket>,
    closed: Vec<ConnectionId>,
    cancelled: Vec<ConnectionId>,
}

impl Pool {
    /// A pool that shares no connection, with `idle` idle connections.
    fn new(size: usize, idle: usize) -> Self {
        let mut state = State::new(Limits { size, idle_timeout: IDLE_TIMEOUT, stuck_timeout: STUCK_TIMEOUT });
        for _ in 0..idle {
            let id = ConnectionId(state.next_number());
            state.idle.push(Idle { id, has_own_backend: true, replied_at: Moment(0) });
        }
        Self {
            state,
            now: Moment(1),
            attempts: VecDeque::new(),
            granted: BTreeMap::new(),
            failed: Vec::new(),
            closed: Vec::new(),
            cancelled: Vec::new(),
        }
    }

    fn report<T>(&mut self, event: impl FnOnce(&mut State, Moment) -> T) -> T {
        let result = event(&mut self.state, self.now);
        while let Some(action) = self.state.next_action() {
            match action {
                Action::Connect(id) => self.attempts.push_back(id),
                Action::Close(id) => self.closed.push(id),
                Action::Cancel(id) => self.cancelled.push(id),
                Action::Grant { ticket, connection } => {
                    self.granted.insert(ticket, connection);
                }
                Action::Fail { ticket, .. } | Action::TimeOut(ticket) => self.failed.push(ticket),
            }
        }
        result
    }

    /// Advances the clock, waking the state only at the times it asked for.
    fn pass(&mut self, millis: u64) {
        let end = self.now + Duration::from_millis(millis);
        while let Some(wake) = self.state.next_wake(self.now).filter(|wake| *wake <= end) {
            self.now = wake;
            self.report(State::advance);
        }
        self.now = end;
    }

    fn reserve(&mut self, class: StatementClass) -> Ticket {
        self.report(|state, now| state.reserve(class, Duration::ZERO, now))
    }

    fn finish(&mut self, ticket: Ticket, condition: Condition) {
        self.report(|state, now| state.answered(ticket, condition, now));
        self.report(|state, now| state.release(ticket, now));
    }

    /// Lets the oldest attempt succeed.
    fn open(&mut self) -> ConnectionId {
        let id = self.attempts.pop_front().unwrap();
        self.report(|state, now| state.opened(id, now));
        id
    }

    /// Lets the oldest attempt fail, because the server has too many connections.
    fn refuse_as_full(&mut self) {
        self.fail_oldest_attempt(Refusal { is_full: true, ..refusal() });
    }

    /// Lets the oldest attempt fail for another reason.
    fn refuse(&mut self) {
        self.fail_oldest_attempt(refusal());
    }

    fn fail_oldest_attempt(&mut self, refusal: Refusal) {
        let id = self.attempts.pop_front().unwrap();
        self.report(|state, now| state.failed(id, refusal, now));
    }

    fn has(&self, ticket: Ticket) -> bool {
        self.granted.contains_key(&ticket)
    }

    /// A pool with three connections, one of which has just become silent, and the statement on that one.
    fn in_doubt() -> (Self, Ticket) {
        let mut pool = Self::new(8, 3);
        let silent = pool.reserve(StatementClass::QUICK);
        pool.pass(500);
        (pool, silent)
    }
}

#[test]
fn one_connection_serves_all_waiters_and_renewals_first_while_attempts_hang() {
    let mut pool = Pool::new(8, 1);
    let mut order: Vec<_> = (0..20).map(|_| pool.reserve(StatementClass::QUICK)).collect();
    order.insert(1, pool.reserve(RENEWAL));
    assert_eq!(pool.attempts.len(), 7);
    for (served, ticket) in order.into_iter().enumerate() {
        assert!(pool.has(ticket) && pool.granted.len() == served + 1);
        pool.finish(ticket, Condition::Usable);
    }
}

#[test]
fn a_new_waiter_does_not_count_on_an_attempt_that_hangs() {
    let mut pool = Pool::new(8, 0);
    let first = pool.reserve(StatementClass::QUICK);
    pool.pass(500);
    pool.report(|state, now| state.release(first, now));
    pool.reserve(StatementClass::QUICK);
    assert_eq!(pool.attempts.len(), 2);
}

#[test]
fn attempts_that_hang_leave_a_place_to_a_renewal() {
    let mut pool = Pool::new(4, 0);
    for _ in 0..10 {
        let ticket = pool.reserve(StatementClass::QUICK);
        pool.pass(500);
        pool.report(|state, now| state.release(ticket, now));
    }
    assert_eq!(pool.state.attempts.len(), 3);
    // The newest attempt may have just restarted, and the renewal would rely on it.
    pool.pass(500);
    pool.reserve(RENEWAL);
    assert_eq!(pool.state.attempts.len(), 4);
}

#[test]
fn the_youngest_of_several_attempts_that_hang_starts_again() {
    let mut pool = Pool::new(2, 0);
    let waiter = pool.reserve(RENEWAL);
    pool.reserve(RENEWAL);
    let youngest = pool.attempts[1];
    pool.pass(1_999);
    assert!(pool.closed.is_empty());
    pool.pass(1);
    assert_eq!(pool.closed, [youngest]);
    let new = pool.attempts[2];
    pool.report(|state, now| state.opened(new, now));
    assert!(pool.has(waiter));
}

#[test]
fn on_a_slow_server_a_doubtful_connection_serves_at_once_while_a_new_one_opens() {
    let (mut pool, _) = Pool::in_doubt();
    let waiter = pool.report(|state, now| state.reserve(StatementClass::QUICK, SLOW, now));
    assert!(pool.has(waiter));
    assert_eq!(pool.attempts.len(), 1);
}

#[test]
fn on_a_slow_server_a_renewal_still_prefers_a_new_connection() {
    let (mut pool, _) = Pool::in_doubt();
    let renewal = pool.report(|state, now| state.reserve(RENEWAL, SLOW, now));
    let new = pool.open();
    assert_eq!(pool.granted[&renewal], new);
}

#[test]
fn the_smallest_pools_make_a_second_attempt_beside_one_that_hangs() {
    for size in [1, 2] {
        let mut pool = Pool::new(size, 0);
        let waiter = pool.reserve(StatementClass::QUICK);
        pool.pass(1_999);
        assert_eq!(pool.attempts.len(), 1);
        pool.pass(1);
        let second = pool.attempts[1];
        pool.report(|state, now| state.opened(second, now));
        assert!(pool.has(waiter) && pool.closed.is_empty());
    }
}

#[test]
fn a_renewal_gets_an_attempt_of_its_own_at_once_even_without_a_place() {
    let mut pool = Pool::new(2, 0);
    pool.reserve(StatementClass::QUICK);
    pool.pass(2_600);
    let renewal = pool.reserve(RENEWAL);
    assert_eq!(pool.closed, [pool.attempts[1]]);
    let third = pool.attempts[2];
    pool.report(|state, now| state.opened(third, now));
    assert!(pool.has(renewal));
}

#[test]
fn a_full_server_fails_no_waiter_of_a_queue_that_moves() {
    let mut pool = Pool::new(8, 1);
    let tickets: Vec<_> = (0..20).map(|_| pool.reserve(StatementClass::QUICK)).collect();
    for ticket in tickets {
        pool.pass(200);
        while !pool.attempts.is_empty() {
            pool.refuse_as_full();
        }
        assert!(pool.has(ticket) && pool.failed.is_empty());
        pool.finish(ticket, Condition::Usable);
    }
}

#[test]
fn a_full_server_gets_one_login_at_a_time_until_it_accepts_one() {
    let mut pool = Pool::new(8, 0);
    pool.reserve(StatementClass::QUICK);
    for _ in 0..3 {
        pool.refuse_as_full();
        for _ in 0..20 {
            pool.reserve(StatementClass::QUICK);
        }
        pool.pass(500);
        assert_eq!(pool.attempts.len(), 1);
    }

    pool.open();
    assert_eq!(pool.attempts.len(), 6);
}

#[test]
fn rare_collisions_open_no_second_connection() {
    let mut pool = Pool::new(8, 1);
    for collisions in 1..=5 {
        let pair = [pool.reserve(StatementClass::QUICK), pool.reserve(StatementClass::QUICK)];
        let expected_attempts = if collisions == 5 { 1 } else { 0 };
        assert_eq!(pool.attempts.len(), expected_attempts);
        for ticket in pair {
            pool.finish(ticket, Condition::Usable);
        }
    }
}

#[test]
fn a_direct_connection_is_shared_until_a_statement_may_wait() {
    let mut pool = Pool::new(1, 1);
    pool.state.allow_direct();
    let tickets =
        [StatementClass::QUICK, RENEWAL, StatementClass::SLOW, StatementClass::QUICK].map(|class| pool.reserve(class));
    assert_eq!(tickets.map(|ticket| pool.has(ticket)), [true, true, true, false]);
}

#[test]
fn a_connection_is_only_direct_and_shared_once_it_has_passed_its_own_check() {
    for (has_own_backend, is_direct) in [(None, false), (Some(false), false), (Some(true), true)] {
        let mut pool = Pool::new(1, 0);
        pool.state.allow_direct();
        let [first, second, third] = [(); 3].map(|()| pool.reserve(StatementClass::QUICK));
        let id = pool.open();
        assert_eq!([first, second].map(|ticket| pool.has(ticket)), [true, false]);

        if let Some(has_own_backend) = has_own_backend {
            pool.state.checked(id, has_own_backend);
        }
        pool.finish(first, Condition::Usable);
        assert!(pool.has(second));
        assert_eq!((pool.has(third), pool.state.is_direct(id)), (is_direct, is_direct), "{has_own_backend:?}");
    }
}

#[test]
fn quick_statements_leave_a_place_for_renewals_once_a_pooler_has_appeared() {
    let mut pool = Pool::new(2, 2);
    pool.state.allow_direct();
    for id in [ConnectionId(1), ConnectionId(2)] {
        pool.state.checked(id, false);
    }
    let tickets = [StatementClass::QUICK, StatementClass::QUICK, RENEWAL].map(|class| pool.reserve(class));
    assert_eq!(tickets.map(|ticket| pool.has(ticket)), [true, false, true]);
}

#[test]
fn a_renewal_passes_the_statements_that_wait_for_rows_and_a_quick_one_does_unless_the_server_is_slow() {
    for (class, slowest_answer, passes) in [
        (RENEWAL, Duration::ZERO, true),
        (RENEWAL, SLOW, true),
        (StatementClass::QUICK, Duration::ZERO, true),
        (StatementClass::QUICK, SLOW, false),
    ] {
        let mut pool = Pool::new(2, 2);
        pool.state.allow_direct();
        let backlog = [(); 2].map(|()| pool.reserve(StatementClass::SLOW));
        assert_eq!(backlog.map(|ticket| pool.has(ticket)), [true, false]);

        let ticket = pool.report(|state, now| state.reserve(class, slowest_answer, now));
        assert_eq!(pool.has(ticket), passes, "{class:?} {slowest_answer:?}");
    }
}

#[test]
fn a_new_connection_replaces_the_doubtful_ones() {
    let (mut pool, _) = Pool::in_doubt();
    let waiter = pool.reserve(StatementClass::QUICK);
    assert!(!pool.has(waiter) && pool.closed.is_empty());
    let new = pool.open();
    assert_eq!(pool.granted[&waiter], new);
    assert_eq!(pool.closed.len(), 2);
}

#[test]
fn a_doubtful_connection_serves_if_the_attempt_hangs_or_fails_or_the_silent_one_answers() {
    let causes: [fn(&mut Pool, Ticket); 3] = [
        |pool, _| pool.pass(1),
        |pool, _| pool.refuse(),
        |pool, silent| pool.report(|state, now| state.answered(silent, Condition::Usable, now)),
    ];
    for cause in causes {
        let (mut pool, silent) = Pool::in_doubt();
        let waiter = pool.reserve(StatementClass::QUICK);
        pool.pass(499);
        assert!(!pool.has(waiter));
        cause(&mut pool, silent);
        assert!(pool.has(waiter));
    }
}

#[test]
fn a_silent_connection_loses_its_place_also_on_a_slow_server() {
    for (class, millis) in [(RENEWAL, 500), (StatementClass::SLOW, 3_500)] {
        let mut pool = Pool::new(1, 1);
        pool.report(|state, now| state.reserve(class, SLOW, now));
        pool.report(|state, now| state.reserve(RENEWAL, SLOW, now));
        pool.pass(millis - 1);
        assert!(pool.attempts.is_empty());
        pool.pass(1);
        assert_eq!(pool.attempts.len(), 1);
    }
}

#[test]
fn a_failed_attempt_fails_a_waiter_at_once_only_if_no_connection_can_come_free() {
    let mut pool = Pool::new(8, 0);
    let waiter = pool.reserve(StatementClass::QUICK);
    pool.refuse_as_full();
    assert_eq!(pool.failed, [waiter]);

    let mut pool = Pool::new(8, 1);
    pool.reserve(StatementClass::SLOW);
    pool.pass(500);
    let waiter = pool.reserve(StatementClass::QUICK);
    for _ in 0..2 {
        pool.refuse_as_full();
        pool.pass(499);
        assert!(pool.failed.is_empty() && pool.attempts.is_empty());
        pool.pass(1);
    }
    pool.refuse_as_full();
    assert_eq!(pool.failed, [waiter]);
}

#[test]
fn a_waiter_fails_if_all_connections_stay_silent() {
    let mut pool = Pool::new(1, 1);
    pool.reserve(RENEWAL);
    pool.reserve(RENEWAL);
    pool.pass(500);
    pool.open();
    pool.pass(500);
    let waiter = pool.reserve(RENEWAL);
    pool.pass(5_999);
    assert!(pool.failed.is_empty() && pool.attempts.is_empty());
    pool.pass(1);
    assert_eq!(pool.failed, [waiter]);
}

#[test]
fn a_broken_connection_closes_the_idle_ones() {
    let mut pool = Pool::new(8, 3);
    let ticket = pool.reserve(StatementClass::QUICK);
    pool.finish(ticket, Condition::Broken);
    assert_eq!(pool.closed.len(), 3);
}

#[test]
fn an_abandoned_statement_is_cancelled_after_five_seconds_or_at_close() {
    let causes: [fn(&mut Pool); 2] =
        [|pool| pool.pass(1), |pool| pool.report(|state, now| state.keep_idle(false, now))];
    for cause in causes {
        let (mut pool, silent) = Pool::in_doubt();
        pool.pass(10_000);
        pool.report(|state, now| state.abandon(silent, now));
        pool.pass(4_999);
        assert!(pool.cancelled.is_empty());
        cause(&mut pool);
        assert_eq!(pool.cancelled, [pool.granted[&silent]]);
    }
}

#[test]
fn on_a_slow_server_an_abandoned_statement_gets_the_time_to_answer_unless_the_pool_is_full() {
    for (size, millis) in [(2, 12_500), (1, 5_500)] {
        let mut pool = Pool::new(size, 2);
        let silent = pool.report(|state, now| state.reserve(RENEWAL, SLOW, now));
        pool.report(|state, now| state.abandon(silent, now));
        pool.pass(millis - 1);
        assert!(pool.cancelled.is_empty());
        pool.pass(1);
        assert_eq!(pool.cancelled, [pool.granted[&silent]]);
    }
}
