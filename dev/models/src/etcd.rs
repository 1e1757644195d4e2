//! The leases of etcd, behind a proxy that repeats transactions.
//!
//! | action | code in `tenure/src/store/builtin/etcd/` |
//! | --- | --- |
//! | `read` | `Operation::read_and_write` in `locks/operation.rs` |
//! | `guess` | `Operation::guess` in `locks/operation.rs`, `Recent::take` in `locks/recent.rs` |
//! | `conclude_write` | `Operation::conclude_write` in `locks/operation.rs` |
//! | `late_copy_arrives` | the conditions of `Plan::transaction` in `locks/plan.rs` |
//! | `revocation_arrives` | `Connection::revoke` in `connection/mod.rs` |
//!
//! **What it models.** Two clients each run a list of operations on two locks. An operation reads its key or guesses
//! it, gets a lease, and sends a transaction whose condition checks that. Afterwards it revokes or keeps the leases
//! that it takes for unused. A proxy may send a transaction twice. The client gets the reply to one copy, and the other
//! copy arrives earlier or at any later time. A revocation also arrives at any later time, and an operation may be
//! cancelled. A rival's key comes and goes in the first lock.
//!
//! **What it leaves out.** Expiry, fences and queues. A hold that stays on the lease that it had as a waiter.
//! Elections. A guess that is still in flight beside the next attempt. Writes that check no clock, which a late copy
//! outlives for longer. Only one late transaction is in flight at a time.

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
enum Deviation {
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

const VERSION_0_1_3: &[Deviation] =
    &[Deviation::NeverGuesses, Deviation::TrustsRefusal, Deviation::RevokesUnderHolder, Deviation::KeepsSpare];
const VERSION_0_1_4: &[Deviation] =
    &[Deviation::TrustsRefusal, Deviation::RevokesUnderHolder, Deviation::KeepsSpare, Deviation::ReusesLeases];
const PRESENT: &[Deviation] = &[];

#[derive(Clone, Copy)]
struct Client {
    ops: &'static [Op],
    deviations: &'static [Deviation],
    is_behind_proxy: bool,
}

impl Client {
    fn has(&self, deviation: Deviation) -> bool {
        self.deviations.contains(&deviation)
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
    /// The leases whose revocation is in flight, sorted.
    revoking: Vec<Lease>,
    /// A transaction that is in flight although nobody waits for its reply.
    late_copy: Option<Transaction>,
    clients: [Progress; 2],
    /// A client was granted the lock, and nobody has released or broken it.
    is_held: [bool; 2],
    /// A client got the reply that the lock is busy.
    was_denied: [bool; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Read(usize),
    Guess(usize),
    Repeat(usize),
    ConcludeWrite(usize),
    Cancel(usize),
    LateCopyArrives,
    RevocationArrives(Lease),
    RivalComesOrGoes,
}

impl State {
    /// The leases that a key, a transaction or a client names. The others make no difference any more.
    fn named_leases(&self) -> Vec<Lease> {
        let mut named = self.keys.map(lease_of).to_vec();
        let mut transactions = Vec::from_iter(self.late_copy);
        for client in &self.clients {
            named.extend([lease_of(client.granted), client.unused]);
            transactions.extend(client.sent.into_iter().chain(client.spare));
        }
        named.extend(transactions.iter().flat_map(|transaction| [transaction.lease, transaction.old_lease()]));
        named.into_iter().flatten().collect()
    }

    /// Drops what has no effect any more, which keeps the states few.
    fn normalize(&mut self) {
        let is_outdated = |late_copy: &Transaction| {
            late_copy.expected.is_some() && late_copy.expected != self.keys[late_copy.op.lock()]
        };
        self.late_copy = self.late_copy.filter(|late_copy| !late_copy.is_doomed && !is_outdated(late_copy));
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
        for transaction in sent.chain(&mut self.late_copy) {
            transaction.is_doomed |= is_hit(transaction);
        }
    }

    fn revoke(&mut self, lease: Option<Lease>) {
        if let Some(lease) = lease
            && let Err(index) = self.revoking.binary_search(&lease)
        {
            self.revoking.insert(index, lease);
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
}

struct Etcd([Client; 2]);

/// The actions. `who` is the number of a client.
impl Etcd {
    /// Reads the key, and sends a transaction unless the read ends the operation.
    fn read(&self, state: &mut State, who: usize) {
        let op = self.op(state, who);
        let lock = op.lock();
        let key = state.keys[lock];
        let is_new_request = matches!(op, Op::Acquire(_)) && key.is_none();
        if is_new_request && !state.is_free_of_rival(lock) {
            state.was_denied[lock] = true;
            return state.end_operation(who);
        }
        if !is_new_request && lease_of(key).is_none() {
            return state.end_operation(who);
        }

        let lease = match (op, state.clients[who].spare) {
            (Op::Release(_) | Op::Break(_), _) => None,
            (_, Some(spare)) if spare.expected == key => {
                state.clients[who].spare = None;
                spare.lease
            }
            _ => Some(state.new_lease()),
        };
        state.send(who, op, key, lease, false);
    }

    fn guess(&self, state: &mut State, who: usize) -> Option<()> {
        let op = self.op(state, who);
        match op {
            Op::Acquire(_) => {
                let lease = state.clients[who].unused.take().unwrap_or_else(|| state.new_lease());
                state.send(who, op, None, Some(lease), true);
            }
            Op::Release(_) => {
                let granted = state.clients[who].granted?;
                state.send(who, op, Some(granted), None, true);
            }
            Op::Renew(_) | Op::Break(_) => return None,
        }
        Some(())
    }

    /// The proxy sends the transaction a second time.
    fn repeat(&self, state: &mut State, who: usize) {
        state.late_copy = state.clients[who].sent;
    }

    /// etcd applies the transaction, and the client acts on the reply. A refusal shows the key.
    fn conclude_write(&self, state: &mut State, who: usize) -> Option<()> {
        let sent = state.clients[who].sent.take()?;
        let has_succeeded = state.apply(sent);

        let is_on_new_lease = sent.lease.is_some() && lease_of(state.keys[sent.op.lock()]) == sent.lease;
        if has_succeeded || (is_on_new_lease && !self.0[who].has(Deviation::TrustsRefusal)) {
            self.after_write(state, who, sent, has_succeeded);
        } else {
            self.after_conflict(state, who, sent);
        }
        Some(())
    }

    /// The caller drops the operation.
    fn cancel(&self, state: &mut State, who: usize) {
        if let Some(sent) = state.clients[who].sent.take() {
            state.late_copy = Some(sent);
        }
        state.end_operation(who);
    }

    fn late_copy_arrives(&self, state: &mut State) -> Option<()> {
        let late_copy = state.late_copy.take()?;
        state.apply(late_copy);
        Some(())
    }

    fn revocation_arrives(&self, state: &mut State, lease: Lease) {
        state.revoking.retain(|other| *other != lease);
        state.revoked.push(lease);
        state.revoked.sort();

        state.keys = state.keys.map(|key| key.filter(|key| *key != Key::On(lease)));
        state.doom(|transaction| transaction.lease == Some(lease));
    }

    fn rival_comes_or_goes(&self, state: &mut State) {
        state.has_rival = !state.has_rival;
    }
}

impl Etcd {
    fn op(&self, state: &State, who: usize) -> Op {
        self.0[who].ops[state.clients[who].op]
    }

    /// `has_succeeded` is false if another copy of the transaction was written.
    fn after_write(&self, state: &mut State, who: usize, sent: Transaction, has_succeeded: bool) {
        if let Op::Acquire(lock) = sent.op {
            state.is_held[lock] = true;
            state.clients[who].granted = state.keys[lock].filter(|_| has_succeeded);
        }

        if sent.is_guess && self.0[who].has(Deviation::ReusesLeases) && sent.old_lease().is_some() {
            state.clients[who].unused = sent.old_lease();
        } else {
            state.revoke(sent.old_lease());
        }
        state.end_operation(who);
    }

    fn after_conflict(&self, state: &mut State, who: usize, sent: Transaction) {
        let client = &self.0[who];
        let key = state.keys[sent.op.lock()];
        let Some(lease) = sent.lease else {
            if key.is_none() && client.has(Deviation::RevokesForOthers) {
                state.revoke(sent.old_lease());
            }
            return;
        };

        let late_copy_may_move_hold = key.is_some() && key == sent.expected;
        if sent.is_guess && client.has(Deviation::ReusesLeases) {
            state.clients[who].unused = Some(lease);
        } else if client.has(Deviation::KeepsSpare) {
            let replaced = state.clients[who].spare.replace(sent);
            state.revoke(replaced.and_then(|spare| spare.lease));
        } else if !late_copy_may_move_hold || client.has(Deviation::RevokesUnderHolder) {
            state.revoke(Some(lease));
        }
    }
}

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
                actions.push(Action::ConcludeWrite(who));
                if state.late_copy.is_none() {
                    actions.push(Action::Cancel(who));
                }
                if state.late_copy.is_none() && client.is_behind_proxy {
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
            if progress.attempts == 0 && !client.has(Deviation::NeverGuesses) {
                actions.push(Action::Guess(who));
            }
        }

        actions.extend(state.revoking.iter().copied().map(Action::RevocationArrives));
        actions.extend([Action::LateCopyArrives, Action::RivalComesOrGoes]);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Read(who) => self.read(&mut next, who),
            Action::Guess(who) => self.guess(&mut next, who)?,
            Action::Repeat(who) => self.repeat(&mut next, who),
            Action::ConcludeWrite(who) => self.conclude_write(&mut next, who)?,
            Action::Cancel(who) => self.cancel(&mut next, who),
            Action::LateCopyArrives => self.late_copy_arrives(&mut next)?,
            Action::RevocationArrives(lease) => self.revocation_arrives(&mut next, lease),
            Action::RivalComesOrGoes => self.rival_comes_or_goes(&mut next),
        }

        next.normalize();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("a hold keeps its key", |_, state: &State| {
                (0..2).all(|lock| !state.is_held[lock] || state.keys[lock].is_some())
            }),
            Property::always("a denied request leaves no key", |model: &Self, state: &State| {
                // A lease that is kept for another lock is revoked when it is too old, which takes time.
                let reuses = model.0[0].has(Deviation::ReusesLeases);
                let has_key = |lock: Lock| lease_of(state.keys[lock]).is_some();
                reuses || !state.revoking.is_empty() || (0..2).all(|lock| !state.was_denied[lock] || !has_key(lock))
            }),
            Property::sometimes("the second lock is held", |_, state: &State| state.is_held[1]),
        ]
    }
}

/// It takes one lock after the other.
fn holder(deviations: &'static [Deviation]) -> Client {
    Client { ops: &[Op::Acquire(0), Op::Renew(0), Op::Release(0), Op::Acquire(1)], deviations, is_behind_proxy: true }
}

fn breaker(deviations: &'static [Deviation]) -> Client {
    Client { ops: &[Op::Break(0)], deviations, is_behind_proxy: true }
}

/// Another process, which has the holder's ticket.
fn ticket_holder(deviations: &'static [Deviation]) -> Client {
    Client { ops: &[Op::Renew(0), Op::Release(0)], deviations, is_behind_proxy: true }
}

fn direct(client: Client) -> Client {
    Client { is_behind_proxy: false, ..client }
}

const NOBODY: Client = Client { ops: &[], deviations: PRESENT, is_behind_proxy: false };

#[test]
fn no_repeated_or_late_transaction_costs_a_hold() {
    must_hold("etcd, with a break", Etcd([holder(PRESENT), breaker(PRESENT)]));
    must_hold("etcd, with a ticket", Etcd([holder(PRESENT), ticket_holder(PRESENT)]));
}

/// The old clients have faults of their own behind the proxy, as the next test shows.
#[test]
fn old_and_new_clients_cost_each_other_no_hold() {
    for (name, old) in [("0.1.3", VERSION_0_1_3), ("0.1.4", VERSION_0_1_4)] {
        must_hold(&format!("etcd, {name} breaks"), Etcd([holder(PRESENT), breaker(old)]));
        must_hold(&format!("etcd, {name} has the ticket"), Etcd([holder(PRESENT), direct(ticket_holder(old))]));
        must_hold(&format!("etcd, {name} is broken"), Etcd([direct(holder(old)), breaker(PRESENT)]));
        must_hold(&format!("etcd, {name} gives the ticket"), Etcd([direct(holder(old)), ticket_holder(PRESENT)]));
    }
}

#[test]
fn every_planted_bug_is_found() {
    must_fail("etcd, 0.1.3", Etcd([holder(VERSION_0_1_3), NOBODY]));
    must_fail("etcd, 0.1.4", Etcd([holder(VERSION_0_1_4), NOBODY]));
    must_fail("etcd, TrustsRefusal", Etcd([holder(&[Deviation::TrustsRefusal]), NOBODY]));
    must_fail("etcd, RevokesUnderHolder", Etcd([holder(&[Deviation::RevokesUnderHolder]), NOBODY]));
    must_fail(
        "etcd, RevokesForOthers",
        Etcd([direct(holder(VERSION_0_1_4)), ticket_holder(&[Deviation::RevokesForOthers])]),
    );
}

/// In the first case, the repeat of a guess is refused, and its lease goes to the second lock although it carries the
/// first. In the second case, the client has seen that its key is not on the lease. But a copy of the guess was
/// written, or is written later, and a break of that key revokes the lease.
#[test]
fn a_lease_that_serves_another_lock_loses_it_in_two_ways() {
    let two_locks = |deviations| Client { ops: &[Op::Acquire(0), Op::Acquire(1)], deviations, is_behind_proxy: true };
    must_fail("etcd, reuse after a refusal", Etcd([two_locks(VERSION_0_1_4), NOBODY]));
    must_fail("etcd, reuse after a read", Etcd([two_locks(&[Deviation::ReusesLeases]), breaker(VERSION_0_1_3)]));
}
