//! The leases of etcd, behind a proxy that repeats transactions.
//!
//! **What it models.** Two clients each run a list of operations on two locks. An operation reads its key or guesses it, gets a lease,
//! and sends a transaction whose condition checks that. Afterwards it revokes or keeps the leases that it takes for unused. A proxy
//! may send a transaction twice. The client gets the reply to one copy, and the other copy arrives earlier or at any later time.
//! A revocation also arrives at any later time, and an operation may be cancelled. A rival's key comes and goes in the first lock.
//!
//! **What it leaves out.** Expiry, fences and queues. A hold that stays on the lease that it had as a waiter. Elections.
//! A guess that is still under way beside the next attempt. Writes that check no clock, which a late copy outlives for longer.
//! Only one late transaction is under way at a time.

use stateright::{Model, Property};

use crate::{must_fail, must_hold};

/// Each lock has one request, so this number names both.
type Lock = usize;
type Lease = u8;

/// After so many transactions an operation gives up.
const ATTEMPTS: u8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Op {
    Acquire(Lock),
    Renew(Lock),
    Release(Lock),
    Break(Lock),
}

impl Op {
    fn lock(self) -> Lock {
        let (Self::Acquire(lock) | Self::Renew(lock) | Self::Release(lock) | Self::Break(lock)) = self;
        lock
    }
}

/// How a client differs from the present one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Habit {
    /// It always reads first.
    NeverGuesses,
    /// It does not look whether its key is on the lease of a refused transaction.
    TrustsRefusal,
    /// It revokes the lease of a refused renewal, although a late copy could still be written.
    RevokesUnderHolder,
    /// It keeps the lease of a refused transaction for its next attempt, and revokes it when the operation ends.
    KeepsSpare,
    /// After a refused guess and after a guessed release, it keeps the lease for another lock.
    ReusesLeases,
    /// It revokes the old lease of a key that was already gone when its own deletion arrived.
    RevokesForOthers,
}

const VERSION_0_1_3: &[Habit] =
    &[Habit::NeverGuesses, Habit::TrustsRefusal, Habit::RevokesUnderHolder, Habit::KeepsSpare];
const VERSION_0_1_4: &[Habit] =
    &[Habit::TrustsRefusal, Habit::RevokesUnderHolder, Habit::KeepsSpare, Habit::ReusesLeases];
const PRESENT: &[Habit] = &[];

#[derive(Clone, Copy)]
struct Client {
    ops: &'static [Op],
    habits: &'static [Habit],
    is_behind_proxy: bool,
}

impl Client {
    fn has(&self, habit: Habit) -> bool {
        self.habits.contains(&habit)
    }
}

/// Each write puts the key on another lease, so the lease also stands for the key's revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Key {
    On(Lease),
    Tombstone,
}

fn lease_of(key: Option<Key>) -> Option<Lease> {
    if let Some(Key::On(lease)) = key { Some(lease) } else { None }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Transaction {
    op: Op,
    /// The key as the client has read or guessed it.
    expected: Option<Key>,
    lease: Option<Lease>,
    is_guess: bool,
    /// It can never be written: the lock's clock has changed, or its lease was revoked.
    is_doomed: bool,
}

impl Transaction {
    fn old_lease(&self) -> Option<Lease> {
        lease_of(self.expected)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Progress {
    /// The index of the present operation.
    op: usize,
    attempts: u8,
    sent: Option<Transaction>,
    /// The key as its grant has left it, for the guess of its release.
    granted: Option<Key>,
    /// The refused transaction whose lease serves the next attempt.
    spare: Option<Transaction>,
    /// A lease for another lock.
    unused: Option<Lease>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    keys: [Option<Key>; 2],
    has_rival: bool,
    /// The leases that were revoked, sorted.
    revoked: Vec<Lease>,
    /// The leases whose revocation is under way, sorted.
    revoking: Vec<Lease>,
    /// A transaction that is under way although nobody waits for its reply.
    stray: Option<Transaction>,
    clients: [Progress; 2],
    /// A client was granted the lock, and nobody has released or broken it.
    is_held: [bool; 2],
    /// A client was told that the lock is busy.
    was_denied: [bool; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Read(usize),
    Guess(usize),
    Repeat(usize),
    Answer(usize),
    Cancel(usize),
    StrayArrives,
    RevocationArrives(Lease),
    RivalComesOrGoes,
}

impl State {
    /// The leases that a key, a transaction or a client names. The others make no difference any more.
    fn named_leases(&self) -> Vec<Lease> {
        let mut named = self.keys.map(lease_of).to_vec();
        let mut transactions = Vec::from_iter(self.stray);
        for client in &self.clients {
            named.extend([lease_of(client.granted), client.unused]);
            transactions.extend(client.sent.into_iter().chain(client.spare));
        }
        named.extend(transactions.iter().flat_map(|transaction| [transaction.lease, transaction.old_lease()]));
        named.into_iter().flatten().collect()
    }

    /// Drops what has no effect any more, which keeps the states few.
    fn tidy(&mut self) {
        let is_outdated =
            |stray: &Transaction| stray.expected.is_some() && stray.expected != self.keys[stray.op.lock()];
        self.stray = self.stray.filter(|stray| !stray.is_doomed && !is_outdated(stray));
        let named = self.named_leases();
        self.revoking.retain(|lease| named.contains(lease));
        self.revoked.retain(|lease| named.contains(lease));
    }

    fn new_lease(&self) -> Lease {
        let named = self.named_leases();
        (0..).find(|lease| !named.contains(lease)).expect("few leases are named")
    }

    fn doom(&mut self, is_hit: impl Fn(&Transaction) -> bool) {
        let sent = self.clients.iter_mut().filter_map(|client| client.sent.as_mut());
        for transaction in sent.chain(&mut self.stray) {
            transaction.is_doomed |= is_hit(transaction);
        }
    }

    fn revoke(&mut self, lease: Option<Lease>) {
        if let Some(lease) = lease
            && let Err(place) = self.revoking.binary_search(&lease)
        {
            self.revoking.insert(place, lease);
        }
    }

    fn is_free_of_rival(&self, lock: Lock) -> bool {
        lock != 0 || !self.has_rival
    }

    /// Applies a transaction as etcd does, and returns whether it was written.
    fn apply(&mut self, transaction: Transaction) -> bool {
        let Transaction { op, expected, lease, is_doomed, .. } = transaction;
        let lock = op.lock();
        // The rival's key can also fail a renewal, which may grant the lock to waiters.
        if is_doomed || self.keys[lock] != expected || !self.is_free_of_rival(lock) {
            return false;
        }
        self.keys[lock] = if let Op::Break(_) = op { Some(Key::Tombstone) } else { lease.map(Key::On) };
        // A change of the holders checks the lock's clock, and raises it.
        if op != Op::Renew(lock) {
            self.doom(|other| other.op.lock() == lock && other.op != Op::Renew(lock));
        }
        if let Op::Release(_) | Op::Break(_) = op {
            self.is_held[lock] = false;
        }
        true
    }

    fn end_operation(&mut self, who: usize) {
        let spare = self.clients[who].spare.take();
        self.revoke(spare.and_then(|spare| spare.lease));
        self.clients[who].op += 1;
        self.clients[who].attempts = 0;
    }

    fn send(&mut self, who: usize, op: Op, expected: Option<Key>, lease: Option<Lease>, is_guess: bool) {
        self.clients[who].attempts += 1;
        // Each further write of this client would make the guess of the release wrong.
        self.clients[who].granted = None;
        let is_doomed = lease.is_some_and(|lease| self.revoked.contains(&lease));
        self.clients[who].sent = Some(Transaction { op, expected, lease, is_guess, is_doomed });
    }

    fn read(&mut self, who: usize, op: Op) {
        let lock = op.lock();
        let key = self.keys[lock];
        let is_new_request = matches!(op, Op::Acquire(_)) && key.is_none();
        if is_new_request && !self.is_free_of_rival(lock) {
            self.was_denied[lock] = true;
            return self.end_operation(who);
        }
        if !is_new_request && lease_of(key).is_none() {
            return self.end_operation(who);
        }
        let lease = match (op, self.clients[who].spare) {
            (Op::Release(_) | Op::Break(_), _) => None,
            (_, Some(spare)) if spare.expected == key => {
                self.clients[who].spare = None;
                spare.lease
            }
            _ => Some(self.new_lease()),
        };
        self.send(who, op, key, lease, false);
    }

    fn guess(&mut self, who: usize, op: Op) -> Option<()> {
        match op {
            Op::Acquire(_) => {
                let lease = self.clients[who].unused.take().unwrap_or_else(|| self.new_lease());
                self.send(who, op, None, Some(lease), true);
            }
            Op::Release(_) => {
                let granted = self.clients[who].granted?;
                self.send(who, op, Some(granted), None, true);
            }
            Op::Renew(_) | Op::Break(_) => return None,
        }
        Some(())
    }

    /// etcd applies the transaction, and the client acts on the reply. A refusal shows the key.
    fn answer(&mut self, who: usize, client: &Client, sent: Transaction) {
        let has_succeeded = self.apply(sent);
        let lock = sent.op.lock();
        let key = self.keys[lock];
        let is_on_new_lease = sent.lease.is_some() && lease_of(key) == sent.lease;
        let may_reuse = sent.is_guess && client.has(Habit::ReusesLeases);
        if has_succeeded || (is_on_new_lease && !client.has(Habit::TrustsRefusal)) {
            if let Op::Acquire(_) = sent.op {
                self.is_held[lock] = true;
                self.clients[who].granted = key.filter(|_| has_succeeded);
            }
            if may_reuse && sent.old_lease().is_some() {
                self.clients[who].unused = sent.old_lease();
            } else {
                self.revoke(sent.old_lease());
            }
            return self.end_operation(who);
        }
        let Some(lease) = sent.lease else {
            if key.is_none() && client.has(Habit::RevokesForOthers) {
                self.revoke(sent.old_lease());
            }
            return;
        };
        let may_get_hold = key.is_some() && key == sent.expected;
        if may_reuse {
            self.clients[who].unused = Some(lease);
        } else if client.has(Habit::KeepsSpare) {
            let replaced = self.clients[who].spare.replace(sent);
            self.revoke(replaced.and_then(|spare| spare.lease));
        } else if !may_get_hold || client.has(Habit::RevokesUnderHolder) {
            self.revoke(Some(lease));
        }
    }
}

struct Etcd([Client; 2]);

impl Model for Etcd {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (who, (client, progress)) in self.0.iter().zip(&state.clients).enumerate() {
            let Some(op) = client.ops.get(progress.op) else { continue };
            if progress.sent.is_some() {
                actions.push(Action::Answer(who));
                if state.stray.is_none() {
                    actions.push(Action::Cancel(who));
                }
                if state.stray.is_none() && client.is_behind_proxy {
                    actions.push(Action::Repeat(who));
                }
                continue;
            }
            actions.push(Action::Cancel(who));
            // Only a request that was granted has a guard or a ticket.
            let may_begin = matches!(op, Op::Acquire(_) | Op::Break(_)) || state.is_held[op.lock()];
            if progress.attempts == 0 && !may_begin {
                continue;
            }
            if progress.attempts < ATTEMPTS {
                actions.push(Action::Read(who));
            }
            if progress.attempts == 0 && !client.has(Habit::NeverGuesses) {
                actions.push(Action::Guess(who));
            }
        }
        actions.extend(state.revoking.iter().copied().map(Action::RevocationArrives));
        actions.extend([Action::StrayArrives, Action::RivalComesOrGoes]);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let op = |who: usize| self.0[who].ops[state.clients[who].op];
        match action {
            Action::Read(who) => next.read(who, op(who)),
            Action::Guess(who) => next.guess(who, op(who))?,
            Action::Repeat(who) => next.stray = state.clients[who].sent,
            Action::Answer(who) => {
                let sent = next.clients[who].sent.take()?;
                next.answer(who, &self.0[who], sent);
            }
            Action::Cancel(who) => {
                if let Some(sent) = next.clients[who].sent.take() {
                    next.stray = Some(sent);
                }
                next.end_operation(who);
            }
            Action::StrayArrives => {
                let stray = next.stray.take()?;
                next.apply(stray);
            }
            Action::RevocationArrives(lease) => {
                next.revoking.retain(|other| *other != lease);
                next.revoked.push(lease);
                next.revoked.sort();
                next.keys = state.keys.map(|key| key.filter(|key| *key != Key::On(lease)));
                next.doom(|transaction| transaction.lease == Some(lease));
            }
            Action::RivalComesOrGoes => next.has_rival = !state.has_rival,
        }
        next.tidy();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("a hold keeps its key", |_, state: &State| {
                (0..2).all(|lock| !state.is_held[lock] || state.keys[lock].is_some())
            }),
            Property::always("a denied request leaves no key", |model: &Self, state: &State| {
                // A lease that is kept for another lock is revoked when it is too old, which takes time.
                let reuses = model.0[0].has(Habit::ReusesLeases);
                let has_key = |lock: Lock| lease_of(state.keys[lock]).is_some();
                reuses || !state.revoking.is_empty() || (0..2).all(|lock| !state.was_denied[lock] || !has_key(lock))
            }),
            Property::sometimes("the second lock is held", |_, state: &State| state.is_held[1]),
        ]
    }
}

/// It takes one lock after the other.
fn holder(habits: &'static [Habit]) -> Client {
    Client { ops: &[Op::Acquire(0), Op::Renew(0), Op::Release(0), Op::Acquire(1)], habits, is_behind_proxy: true }
}

fn breaker(habits: &'static [Habit]) -> Client {
    Client { ops: &[Op::Break(0)], habits, is_behind_proxy: true }
}

/// It has the holder's ticket.
fn heir(habits: &'static [Habit]) -> Client {
    Client { ops: &[Op::Renew(0), Op::Release(0)], habits, is_behind_proxy: true }
}

fn direct(client: Client) -> Client {
    Client { is_behind_proxy: false, ..client }
}

const NOBODY: Client = Client { ops: &[], habits: PRESENT, is_behind_proxy: false };

#[test]
fn no_repeated_or_late_transaction_costs_a_hold() {
    must_hold("etcd, with a break", Etcd([holder(PRESENT), breaker(PRESENT)]));
    must_hold("etcd, with a ticket", Etcd([holder(PRESENT), heir(PRESENT)]));
}

/// The old clients have faults of their own behind the proxy, as the next test shows.
#[test]
fn old_and_new_clients_cost_each_other_no_hold() {
    for (name, old) in [("0.1.3", VERSION_0_1_3), ("0.1.4", VERSION_0_1_4)] {
        must_hold(&format!("etcd, {name} breaks"), Etcd([holder(PRESENT), breaker(old)]));
        must_hold(&format!("etcd, {name} has the ticket"), Etcd([holder(PRESENT), direct(heir(old))]));
        must_hold(&format!("etcd, {name} is broken"), Etcd([direct(holder(old)), breaker(PRESENT)]));
        must_hold(&format!("etcd, {name} gives the ticket"), Etcd([direct(holder(old)), heir(PRESENT)]));
    }
}

#[test]
fn every_shortcut_is_found() {
    must_fail("etcd, 0.1.3", Etcd([holder(VERSION_0_1_3), NOBODY]));
    must_fail("etcd, 0.1.4", Etcd([holder(VERSION_0_1_4), NOBODY]));
    must_fail("etcd, TrustsRefusal", Etcd([holder(&[Habit::TrustsRefusal]), NOBODY]));
    must_fail("etcd, RevokesUnderHolder", Etcd([holder(&[Habit::RevokesUnderHolder]), NOBODY]));
    must_fail("etcd, RevokesForOthers", Etcd([direct(holder(VERSION_0_1_4)), heir(&[Habit::RevokesForOthers])]));
}

/// In the first case, the repeat of a guess is refused, and its lease goes to the second lock although it carries the first. In the
/// second case, the client has seen that its key is not on the lease. But a copy of the guess was written, or is written later, and a
/// break of that key revokes the lease.
#[test]
fn a_lease_that_serves_another_lock_loses_it_in_two_ways() {
    let two_locks = |habits| Client { ops: &[Op::Acquire(0), Op::Acquire(1)], habits, is_behind_proxy: true };
    must_fail("etcd, reuse after a refusal", Etcd([two_locks(VERSION_0_1_4), NOBODY]));
    must_fail("etcd, reuse after a read", Etcd([two_locks(&[Habit::ReusesLeases]), breaker(VERSION_0_1_3)]));
}
