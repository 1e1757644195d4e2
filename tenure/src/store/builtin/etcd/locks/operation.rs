//! One operation on a lock, from the first read to the reply.
//!
//! It reads the lock, applies the rule, and writes if nobody has changed the holders meanwhile. A slow client would
//! lose that race for ever. So after one conflict it writes only its own key, which cannot conflict: it renews, leaves,
//! or joins the queue. The winner of the next race grants the lock to the waiters in their order, and so works for the
//! slow client too.
//!
//! In a crowd most operations read only a sample. If it shows a waiter ahead, that waiter looks after the grants. A renewal
//! never reads more than a sample.
//!
//! A client that has just used a free lock guesses what it would read. The conditions of its write check that guess.
//!
//! A proxy may send a transaction twice. So after a refusal, another copy may have been written, or may still be. For that reason
//! each lease goes into one transaction only, and a refusal reads the request's key: see [`Operation::settle`].

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use etcd_client::{Compare, CompareOp, Txn, TxnOp, TxnResponse};

use super::crowd::Crowd;
use super::plan::{Basis, MAX_GRANTS, NOBODY, Plan, only_reads};
use super::recent::Recent;
use super::stored::{Keys, Lock, found, own_key, seconds};
use crate::base::backoff::Backoff;
use crate::base::env::{Env, Moment};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Acquire, Inbox, Op, Outcome, Permits, Record, Refusal, Release, Reply, RequestId, Role, micros};
use crate::store::builtin::etcd::connection::Connection;
use crate::store::builtin::etcd::errors::is_full;

/// How long a request that only tries stays in the queue, if its client dies there. No lease of etcd is shorter.
const TRY_TTL: Duration = Duration::from_secs(2);
/// How long a reply waits for grants to others. The process may end as soon as it has the reply.
const GRANTS_WAIT: Duration = Duration::from_millis(100);
/// How long the read for these grants may take. No caller limits it, and other operations wait behind it if its member hangs.
const GRANTS_READ: Duration = Duration::from_secs(2);
/// After this time without the reply to a guess, the operation reads. If etcd's leader has died, a read ends with the election,
/// but a write only after 7 s.
const GUESS_WAIT: Duration = Duration::from_millis(500);
/// How many holders a lock can have. Each of them takes three writes for a renewal, and a grant reads them all.
const MAX_HOLDERS: usize = 1_000;

pub(crate) struct Operation<'a> {
    connection: &'a Arc<Connection>,
    inbox: &'a Inbox,
    key: &'a Key,
    keys: Keys,
    crowd: Arc<Crowd>,
    recent: Arc<Recent>,
    /// It has joined the queue after a conflict.
    has_joined: bool,
    begun: Moment,
}

enum Guess {
    Right(Reply),
    /// The reply may have had a sample of the lock.
    Wrong(Option<Lock>),
}

impl<'a> Operation<'a> {
    pub(crate) async fn new(connection: &'a Arc<Connection>, inbox: &'a Inbox, key: &'a Key) -> Result<Self> {
        let (keys, (crowd, recent)) = (Keys::new(&connection.prefix, key), connection.shared(key).await?);
        Ok(Self { connection, inbox, key, keys, crowd, recent, has_joined: false, begun: Env::system().now() })
    }

    pub(crate) async fn apply(mut self, op: &Op) -> Result<Reply> {
        let guesser = Self { keys: self.keys.clone(), crowd: self.crowd.clone(), recent: self.recent.clone(), ..self };
        let expects_free =
            matches!(op, Op::Acquire(op) if op.permits == Permits::EXCLUSIVE) && self.recent.expects_free();
        let granting = expects_free.then(|| guesser.crowd.begin_granting()).flatten();
        let mut guess = pin!(guesser.guess(op, granting.is_some()));
        let mut guessed = Env::system().timeout(GUESS_WAIT, &mut guess).await;
        drop(granting);
        let sample = match &mut guessed {
            Some(Ok(Guess::Right(reply))) => return Ok(*reply),
            Some(Ok(Guess::Wrong(sample))) => sample.take(),
            Some(Err(_)) | None => None,
        };
        let reply = match self.attempts(op, sample).await {
            Err(error) if is_full(&error) => self.without_space(op).await.ok_or(error),
            reply => reply,
        };
        // A guess without a reply may have been written, or may still be. Only these two outcomes are true either way.
        if let Ok(Reply { outcome: Outcome::Held { .. } | Outcome::NotHeld { was: Role::Holder }, .. }) = reply {
            return reply;
        }
        if reply.as_ref().is_err_and(Error::is_ambiguous) {
            return reply;
        }
        match if let Some(guessed) = guessed { guessed } else { guess.await } {
            Ok(Guess::Right(reply)) => Ok(reply),
            // A full etcd may write and still refuse, but it does not write later.
            Err(error) if is_full(&error) && expects_free => {
                if self.sample(op).await.is_ok_and(|lock| lock.entry(op.id()).is_none()) { reply } else { Err(error) }
            }
            Err(error) if error.is_ambiguous() => Err(error),
            _ => reply,
        }
    }

    /// Takes a lock that is probably free, or releases one that probably nobody else wants, without reading it first.
    async fn guess(&self, op: &Op, expects_free: bool) -> Result<Guess> {
        let env = Env::system();
        let mut lease = None;
        let (lock, basis) = match (op, self.recent.take(&(op.id(), self.key.clone()))) {
            (Op::Release(op), Some(lock)) if op.tombstone.is_zero() => (lock.later(env.wall()), Basis::Folder),
            (Op::Acquire(op), None) if expects_free => {
                lease = Some(self.connection.lease(micros(op.ttl)).await?);
                (Lock::new(std::iter::empty(), env.wall())?, Basis::Free)
            }
            _ => return Ok(Guess::Wrong(None)),
        };
        let plan = self.plan(&lock, op, basis);
        let Some(transaction) = plan.transaction(&self.connection.prefix, &self.keys, lease) else {
            return Ok(Guess::Wrong(None));
        };
        let reply = self.connection.write(transaction.or_else(self.keys.sample(op))).await;
        self.recent.guessed(reply.as_ref().is_ok_and(TxnResponse::succeeded), self.begun);
        let reply = reply?;
        if self.settle(&plan, lease, &reply) {
            return Ok(Guess::Right(plan.reply));
        }
        Ok(Guess::Wrong(Some(Lock::new(found(&reply), env.wall())?)))
    }

    async fn attempts(&mut self, op: &Op, sample: Option<Lock>) -> Result<Reply> {
        if let Some(reply) = self.first_attempt(op, sample).await? {
            return Ok(reply);
        }
        let (env, mut backoff) = (Env::system(), Backoff::default());
        loop {
            match self.after_conflict(op, backoff.failures()).await {
                Ok(Some(reply)) => return Ok(unless_stale(reply, op, env.now() - self.begun)),
                Ok(None) => env.sleep(backoff.failed(&env) / 8).await,
                // The client has to release what may be in the queue.
                Err(error) if self.has_joined => {
                    return Err(Error::with_source(ErrorKind::NoReply, error.to_string(), error));
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// `None` after a conflict.
    async fn first_attempt(&self, op: &Op, sample: Option<Lock>) -> Result<Option<Reply>> {
        let mut lock = if let Some(sample) = sample { sample.into() } else { self.sample(op).await? };
        let mut basis = Basis::Clock;
        if only_reads(op) || (!lock.is_whole && matches!(op, Op::Renew(_))) {
            basis = Basis::Nothing;
        } else if !lock.is_whole {
            let shares = lock.entry(op.id()).is_some_and(|own| own.fence > 0 && own.permits < lock.record.limit);
            match waiter_ahead(&lock, op) {
                // Many readers confirm their grants at once.
                _ if shares && matches!(op, Op::Acquire(_)) => basis = Basis::Nothing,
                // Many readers also leave at once, and would conflict. They leave first, and then look for waiters together.
                None if shares && lock.record.queue.is_empty() => return self.finish(&lock, op, Basis::Nothing).await,
                Some(waiter) => basis = Basis::Behind(waiter),
                None => lock = self.whole().await?,
            }
        }
        self.check_room(&lock, op)?;
        let (mut plan, crowd) = (self.plan(&lock, op, basis), self.crowd.clone());
        // Of the grants that this process writes at once, all but one would conflict.
        let is_grant = lock.entry(op.id()).is_none() && matches!(plan.reply.outcome, Outcome::Held { .. });
        let granting = is_grant.then(|| crowd.begin_granting());
        if matches!(granting, Some(None)) || !self.write(&mut plan).await? {
            return Ok(None);
        }
        if plan.grants.len() == MAX_GRANTS {
            self.grant_waiters().await;
        }
        Ok(Some(estimated(plan.reply, &lock)))
    }

    /// `None` if it takes another round.
    async fn after_conflict(&mut self, op: &Op, round: u32) -> Result<Option<Reply>> {
        let lock = if let Op::Renew(_) = op { self.sample(op).await? } else { self.whole().await? };
        let Op::Acquire(acquire) = op else { return self.finish(&lock, op, Basis::Nothing).await };
        self.check_room(&lock, op)?;
        let (own, whole) = (lock.entry(op.id()), self.plan(&lock, op, Basis::Clock).reply);
        let of_owner = || {
            let entries = lock.record.holders.iter().chain(&lock.record.queue);
            entries.filter(|entry| entry.owner.is_some() && entry.owner == acquire.owner)
        };
        // Requests of one owner may have joined at the same time. The later ones leave.
        let place = of_owner().position(|entry| entry.id == acquire.id);
        if self.has_joined && place.is_some_and(|place| place >= acquire.owner_limit as usize) {
            let left = self.finish(&lock, &release(acquire.id), Basis::Nothing).await?;
            return Ok(left.map(|reply| Reply { outcome: Outcome::Refused(Refusal::OwnerLimit), ..reply }));
        }
        let is_reentry = of_owner().any(|entry| entry.fence > 0);
        let basis = match (own, whole.outcome) {
            (Some(own), _) if own.fence > 0 => Basis::Nothing,
            // In the queue it could look like a deadlock.
            _ if is_reentry => Basis::Clock,
            (Some(_), Outcome::Held { .. }) => {
                let crowd = self.crowd.clone();
                let Some(_granting) = crowd.begin_granting() else { return Ok(None) };
                return self.finish(&lock, op, basis_of_grants(&lock, round)).await;
            }
            (Some(_), Outcome::Busy { ahead: 1.., .. }) if self.has_joined && !acquire.queue_ttl.is_zero() => {
                return Ok(Some(whole));
            }
            (Some(_), _) | (None, Outcome::Refused(_)) => Basis::Nothing,
            (None, Outcome::Busy { .. }) if acquire.queue_ttl.is_zero() => Basis::Nothing,
            (None, _) => {
                let queue_ttl = if acquire.queue_ttl.is_zero() { TRY_TTL.min(acquire.ttl) } else { acquire.queue_ttl };
                let mut join = self.plan(&lock, &Op::Acquire(Acquire { queue_ttl, ..acquire.clone() }), Basis::Nothing);
                if let Outcome::Refused(_) = join.reply.outcome {
                    return Ok(Some(join.reply));
                }
                self.has_joined |= self.write(&mut join).await?;
                return Ok(None);
            }
        };
        self.finish(&lock, op, basis).await
    }

    /// Writes the operation, and then the grants that it may have left out.
    async fn finish(&self, lock: &Lock, op: &Op, basis: Basis) -> Result<Option<Reply>> {
        let mut plan = self.plan(lock, op, basis);
        if !self.write(&mut plan).await? {
            return Ok(None);
        }
        // Only the one that made room does this. A crowd that helped would only conflict.
        let has_left = lock.entry(op.id()).is_some() && (plan.ttl == 0 || matches!(op, Op::Release(_)));
        if has_left || plan.grants.len() == MAX_GRANTS {
            self.grant_waiters().await;
        }
        Ok(Some(estimated(plan.reply, lock)))
    }

    /// Renews or releases while etcd is full. It then refuses new leases and values, but still keeps leases alive and deletes keys.
    async fn without_space(&self, op: &Op) -> Option<Reply> {
        let lock = self.sample(op).await.ok()?;
        let (own, plan) = (lock.requests.get(&op.id())?, self.plan(&lock, op, Basis::Nothing));
        match op {
            Op::Renew(_) if seconds(plan.ttl) == seconds(own.ttl) => {
                if !self.connection.keep_alive(own.lease, own.ttl).await.ok()? {
                    return None;
                }
            }
            // To other clients, this looks like the end of the lease.
            Op::Release(release) if release.tombstone.is_zero() => {
                let key = self.keys.request(release.id);
                let unchanged = Compare::mod_revision(&*key, CompareOp::Equal, own.revision);
                let delete = Txn::new().when([unchanged]).and_then([TxnOp::delete(key, None)]);
                self.connection.write(delete).await.ok().filter(|reply| reply.succeeded())?;
                self.connection.revoke(own.lease);
            }
            _ => return None,
        }
        Some(estimated(plan.reply, &lock))
    }

    /// Refuses a new request that could become one holder too many. The rule itself refuses at [`Record::MAX_REQUESTS`].
    fn check_room(&self, lock: &Lock, op: &Op) -> Result<()> {
        let Op::Acquire(op) = op else { return Ok(()) };
        let requests = lock.record.holders.len() + lock.record.queue.len();
        if most_requests(op) > MAX_HOLDERS || requests < MAX_HOLDERS || lock.requests.contains_key(&op.id) {
            return Ok(());
        }
        let why = format!("has {MAX_HOLDERS} holders and waiters, as many as a shared lock can have in etcd");
        let advice = "Try again later, or spread the holders over several locks";
        Err(Error::new(ErrorKind::Overloaded, format!("the lock {:?} {why}. {advice}", self.key)))
    }

    /// Grants the lock to all waiters that fit. Best effort: they also ask for themselves.
    async fn grant_waiters(&self) {
        let (connection, inbox, key) = (self.connection.clone(), self.inbox.clone(), self.key.clone());
        let grants = async move {
            if let Ok(operation) = Operation::new(&connection, &inbox, &key).await {
                operation.write_grants().await;
            }
        };
        if let Some(task) = self.connection.executor.spawn(grants) {
            Env::system().timeout(GRANTS_WAIT, task).await;
        }
    }

    async fn write_grants(&self) {
        let mut conflicts = 0;
        while conflicts < 2
            && let Some(Ok(lock)) = Env::system().timeout(GRANTS_READ, self.whole()).await
            && !lock.record.queue.is_empty()
        {
            let mut plan = self.plan(&lock, &release(NOBODY), basis_of_grants(&lock, conflicts));
            match self.write(&mut plan).await {
                Ok(false) => conflicts += 1,
                Ok(true) if plan.grants.len() == MAX_GRANTS => {}
                _ => return,
            }
        }
    }

    async fn sample(&self, op: &Op) -> Result<Arc<Lock>> {
        self.load(self.keys.sample(op)).await.map(Arc::new)
    }

    async fn whole(&self) -> Result<Arc<Lock>> {
        self.crowd.read(self.load(self.keys.read())).await
    }

    async fn load(&self, requests: Vec<TxnOp>) -> Result<Lock> {
        Lock::new(found(&self.connection.read(requests).await?), Env::system().wall())
    }

    fn plan<'l>(&self, lock: &'l Lock, op: &Op, basis: Basis) -> Plan<'l> {
        let mut plan = Plan::new(lock, op, basis, self.inbox);
        // A holder knows already that an earlier waiter wants the lock.
        if lock.requests.contains_key(&op.id()) && !self.has_joined {
            plan.wanted = None;
        }
        plan
    }

    /// Returns whether there was no conflict.
    async fn write(&self, plan: &mut Plan<'_>) -> Result<bool> {
        if let Some(lease) = plan.doubtful_lease() {
            let Some(time) = self.connection.lease_time(lease).await? else { return Ok(false) };
            plan.compare(time);
        }
        let lease = if plan.needs_lease() { Some(self.connection.lease(plan.ttl).await?) } else { None };
        let Some(transaction) = plan.transaction(&self.connection.prefix, &self.keys, lease) else { return Ok(true) };
        let reply = self.connection.write(transaction.or_else([self.keys.read_own(plan.id)])).await?;
        // The key was there when this operation read it, so a release is in time, whoever has deleted the key since. But its lease
        // has to expire: if a client of version 0.1.4 has deleted the key, that client uses the lease for another lock.
        if !reply.succeeded() && plan.deletes_key() && own_key(&reply).is_none() {
            return Ok(true);
        }
        Ok(self.settle(plan, lease, &reply))
    }

    /// Returns whether the plan was written with its `new_lease`, and revokes the lease that the request does not need.
    fn settle(&self, plan: &Plan<'_>, new_lease: Option<i64>, reply: &TxnResponse) -> bool {
        if reply.succeeded() {
            self.remember(plan, new_lease, reply);
        } else {
            let Some(new_lease) = new_lease else { return false };
            let own = own_key(reply);
            // Only a copy of this transaction can have put the key on that lease.
            let was_written = own.as_ref().is_some_and(|own| own.lease() == new_lease);
            if !was_written {
                // The revocation also stops a late copy, or removes what that copy has written.
                if !plan.late_copy_may_move_hold(own.as_ref()) {
                    self.connection.revoke(new_lease);
                }
                return false;
            }
        }
        if let Some(old_lease) = plan.old_lease() {
            self.connection.revoke(old_lease);
        }
        true
    }

    /// Remembers the grant of a free lock, so that its release needs no read.
    fn remember(&self, plan: &Plan<'_>, lease: Option<i64>, reply: &TxnResponse) {
        if let (Some(lease), Some(header)) = (lease, reply.header())
            && let Some(lock) = plan.taken_alone(header.revision(), lease)
        {
            self.recent.remember((plan.id, self.key.clone()), lock, self.begun);
        }
    }
}

/// A hold counts from the beginning of its operation. If conflicts have used up much of the ttl, it could end before its first
/// renewal. So this answers `Busy` instead. The waiter asks again at once, and its hold counts from that request.
fn unless_stale(reply: Reply, op: &Op, took: Duration) -> Reply {
    match (op, reply.outcome) {
        (Op::Acquire(op), Outcome::Held { .. }) if !op.queue_ttl.is_zero() && took > op.ttl / 3 => {
            Reply { outcome: Outcome::Busy { ahead: 0, retry_in: Duration::ZERO }, ..reply }
        }
        _ => reply,
    }
}

/// The reply with its number of waiters scaled from the sample to the whole lock.
fn estimated(mut reply: Reply, lock: &Lock) -> Reply {
    if let Outcome::Held { waiting: number, .. } | Outcome::Busy { ahead: number, .. } = &mut reply.outcome {
        *number = (*number as usize * lock.count / lock.requests.len().max(1)) as u32;
    }
    reply
}

/// From how many holders and waiters on a new request is refused. Waiters count, because all of them may be granted at once.
fn most_requests(op: &Acquire) -> usize {
    let fit = op.permits.limit() / op.permits.count();
    if fit as usize > MAX_HOLDERS { MAX_HOLDERS } else { Record::MAX_REQUESTS }
}

/// The last waiter of a sample that is ahead of the request, if the operation then needs no more than the sample.
fn waiter_ahead(sample: &Lock, op: &Op) -> Option<RequestId> {
    let holds = sample.entry(op.id()).is_some_and(|own| own.fence > 0);
    let is_enough = match op {
        // An owner may hold the lock already, and a request that only tries has no second chance.
        Op::Acquire(op) => holds || (op.owner.is_none() && !op.queue_ttl.is_zero() && sample.count < most_requests(op)),
        Op::Renew(_) => true,
        Op::Release(_) => !holds,
    };
    sample.record.queue.iter().map(|waiter| waiter.id).take_while(|id| *id != op.id()).last().filter(|_| is_enough)
}

/// A busy lock with the same clock defeats one basis, and a crowd of waiters the other. So they take turns.
fn basis_of_grants(lock: &Lock, round: u32) -> Basis {
    // An owner that holds the lock can overtake.
    let is_in_order = lock.record.holders.iter().all(|holder| holder.owner.is_none());
    if round % 2 == 1 && is_in_order { Basis::Folder } else { Basis::Clock }
}

fn release(id: RequestId) -> Op {
    Op::Release(Release { id, tombstone: Duration::ZERO, fence: 0 })
}
