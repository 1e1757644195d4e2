//! One operation on a lock, from the first read to the reply.
//!
//! An operation reads the lock, makes a [`Plan`], and writes it if nobody has changed the holders meanwhile. Otherwise
//! it has a *conflict*. A slow client would lose that race for ever. So after one conflict it writes only its own key,
//! which others do not race for: it renews, leaves, or joins the queue. The winner of the next race grants the lock to
//! the waiters in their order, and so works for the slow client too.
//!
//! Of a lock with many requests, most operations read only a *sample*: a few of the requests, and their own. If it
//! shows a waiter ahead, that waiter writes the grants. A renewal never reads more than a sample.
//!
//! A client that has just used a free lock *guesses* what it would read. The conditions of its write check that guess.
//!
//! A proxy may send a transaction twice. So after a refusal, another copy may have been written, or may still be. For
//! that reason each lease goes into one transaction only, and a refusal reads the request's key: see
//! [`Operation::conclude_write`].

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use etcd_client::{Compare, CompareOp, Txn, TxnOp, TxnResponse};

use super::crowd::Crowd;
use super::plan::{Basis, NO_REQUEST, Plan};
use super::recent::Recent;
use super::room::check_request_limit;
use super::steps::{FirstStep, NextStep, basis_of_grants, first_step, next_step};
use super::stored::{Keys, Lock, lease_seconds, own_key, results_of_reads};
use crate::base::backoff::Backoff;
use crate::base::env::{Env, Moment};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Acquire, Inbox, Op, Outcome, Permits, Refusal, Release, Reply, RequestId, Role, micros};
use crate::store::builtin::etcd::connection::Connection;
use crate::store::builtin::etcd::errors::is_full;

/// How long a request that only tries stays in the queue, if its client dies there. No lease of etcd is shorter.
const QUEUE_TTL_OF_TRY: Duration = Duration::from_secs(2);
/// How long a reply waits for grants to others. The process may end as soon as it has the reply.
const GRANTS_WAIT: Duration = Duration::from_millis(100);
/// How long the read for these grants may take. No caller limits it, and other operations wait behind it if its member
/// hangs.
const GRANTS_READ_LIMIT: Duration = Duration::from_secs(2);
/// After this time without the reply to a guess, the operation reads. If etcd's leader has died, a read ends with the
/// election, but a write only after 7 s.
const GUESS_WAIT: Duration = Duration::from_millis(500);
/// After so many conflicts, an operation stops writing grants to others.
const MAX_GRANT_CONFLICTS: u32 = 2;
/// The pause between two attempts is the usual backoff divided by this.
const BACKOFF_DIVISOR: u32 = 8;

#[derive(Clone)]
pub(crate) struct Operation<'a> {
    connection: &'a Arc<Connection>,
    inbox: &'a Inbox,
    key: &'a Key,
    keys: Keys,
    shared: Arc<Crowd>,
    recent: Arc<Recent>,
    /// This operation has put its request into the queue, after a conflict.
    has_joined: bool,
    begun: Moment,
}

enum Guess {
    /// The operation has no reason for a guess, and has written nothing.
    NotMade,
    Right(Reply),
    /// etcd has refused the write, and has sent a sample of the lock.
    Wrong(Lock),
}

/// How one attempt at the operation has ended.
enum Progress {
    Done(Reply),
    TryAgain,
}

/// How a write has ended.
#[derive(PartialEq, Eq)]
enum Write {
    /// The plan is in etcd, or it had nothing to write.
    Done,
    /// The lock has changed since the read.
    Conflict,
}

impl<'a> Operation<'a> {
    pub(crate) async fn new(connection: &'a Arc<Connection>, inbox: &'a Inbox, key: &'a Key) -> Result<Self> {
        let keys = Keys::new(&connection.prefix, key);
        let (shared, recent) = connection.shared_state(key).await?;
        Ok(Self { connection, inbox, key, keys, shared, recent, has_joined: false, begun: Env::system().now() })
    }

    /// Carries out the operation, and returns its reply.
    ///
    /// It begins with a guess if there is a reason for one. If there is none, or if the guess is wrong, it reads the
    /// lock and then writes. It does the same if the guess fails or is slow. But etcd may still write such a guess, so
    /// the reply then needs a check.
    pub(crate) async fn apply(mut self, op: &Op) -> Result<Reply> {
        // The future of a slow guess stays alive while `read_and_write` borrows `self` mutably. So the guess runs on a
        // copy.
        let guesser = self.clone();
        let wants_all_permits = matches!(op, Op::Acquire(acquire) if acquire.permits == Permits::EXCLUSIVE);
        let expects_free = wants_all_permits && self.recent.expects_free();
        // If several operations of this process guessed at once that the lock is free, all but one would conflict.
        let right_to_grant = if expects_free { guesser.shared.try_take_right_to_grant() } else { None };
        let may_guess_free = right_to_grant.is_some();
        let mut guess = pin!(guesser.guess(op, may_guess_free));
        let result_if_in_time = Env::system().timeout(GUESS_WAIT, &mut guess).await;
        drop(right_to_grant);

        let error_of_guess = match result_if_in_time {
            Some(Ok(Guess::Right(reply))) => return Ok(reply),
            Some(Ok(Guess::Wrong(sample))) => return self.read_and_write(op, Some(sample)).await,
            Some(Ok(Guess::NotMade)) => return self.read_and_write(op, None).await,
            Some(Err(error)) => Some(error),
            None => None,
        };

        // The guess has failed or is slow, so it may have been written, or may still be. The next reply could then be
        // false: for example, a release would not find the hold that its own guess has ended.
        let reply = self.read_and_write(op, None).await;
        if is_true_despite_guess(&reply) {
            return reply;
        }

        // Only the result of the guess can tell whether `reply` is true.
        let result_of_guess = match error_of_guess {
            Some(error) => Err(error),
            None => guess.await,
        };
        let is_acquire = matches!(op, Op::Acquire(_));
        match result_of_guess {
            Ok(Guess::Right(reply_to_guess)) => Ok(reply_to_guess),
            // An etcd that has reached its quota may write the guessed grant and still report an error. But it never
            // writes the grant after that error, so a read shows whether the grant exists.
            Err(error) if is_acquire && is_full(&error) => {
                let sample = self.read_sample(op).await;
                let nothing_was_written = sample.is_ok_and(|lock| lock.entry(op.id()).is_none());
                if nothing_was_written { reply } else { Err(error) }
            }
            // Nobody knows whether the guessed grant or release was written, and this error tells the caller so.
            Err(error) if error.is_ambiguous() => Err(error),
            // The guess has written nothing, so `reply` is true.
            _ => reply,
        }
    }

    /// Takes a lock that is probably free, or releases one that probably nobody else wants, without reading it first.
    async fn guess(&self, op: &Op, may_guess_free: bool) -> Result<Guess> {
        let env = Env::system();
        let remembered = self.recent.take(op.id(), self.key);
        match (op, remembered) {
            // We guess that no other request has come since the grant. A tombstone would need a new lease.
            (Op::Release(release), Some(held_lock)) if release.tombstone.is_zero() => {
                let held_lock = held_lock.at_later_time(env.wall());
                let new_lease = None;
                self.write_guess(op, &held_lock, Basis::KeysUnchanged, new_lease).await
            }
            (Op::Acquire(acquire), None) if may_guess_free => {
                let new_lease = self.connection.new_lease(micros(acquire.ttl)).await?;
                let no_keys = std::iter::empty();
                let free_lock = Lock::new(no_keys, env.wall())?;
                self.write_guess(op, &free_lock, Basis::LockIsFree, Some(new_lease)).await
            }
            _ => Ok(Guess::NotMade),
        }
    }

    /// Writes the operation if the lock is as `guessed`. Otherwise the same transaction reads a sample. The result also
    /// decides whether the next operations guess.
    async fn write_guess(&self, op: &Op, guessed: &Lock, basis: Basis, new_lease: Option<i64>) -> Result<Guess> {
        let plan = self.plan(guessed, op, basis);
        let Some(transaction) = plan.transaction(&self.connection.prefix, &self.keys, new_lease) else {
            // The plan has nothing to write, so etcd would not check the guess.
            return Ok(Guess::NotMade);
        };

        let reply = self.connection.write(transaction.or_else(self.keys.read_sample(op))).await;
        let was_right = reply.as_ref().is_ok_and(TxnResponse::succeeded);
        self.recent.record_guess(was_right, self.begun);

        let reply = reply?;
        match self.conclude_write(&plan, new_lease, &reply) {
            Write::Done => Ok(Guess::Right(plan.reply)),
            Write::Conflict => Ok(Guess::Wrong(Lock::new(results_of_reads(&reply), Env::system().wall())?)),
        }
    }

    /// Carries out the operation without a guess. With a `sample` from a wrong guess, it needs no first read.
    async fn read_and_write(&mut self, op: &Op, sample: Option<Lock>) -> Result<Reply> {
        match self.attempt_until_done(op, sample).await {
            Err(error) if is_full(&error) => self.apply_while_full(op).await.ok_or(error),
            reply => reply,
        }
    }

    /// Makes attempts until one of them has no conflict. From the second conflict on, it pauses between them.
    async fn attempt_until_done(&mut self, op: &Op, sample: Option<Lock>) -> Result<Reply> {
        if let Progress::Done(reply) = self.first_attempt(op, sample).await? {
            return Ok(reply);
        }

        let env = Env::system();
        let mut backoff = Backoff::default();
        loop {
            let failed_attempts = backoff.failures();
            match self.attempt_after_conflict(op, failed_attempts).await {
                Ok(Progress::Done(reply)) => return Ok(busy_if_granted_late(reply, op, env.now() - self.begun)),
                Ok(Progress::TryAgain) => {
                    let pause = backoff.next_jittered_delay(&env) / BACKOFF_DIVISOR;
                    env.sleep(pause).await;
                }
                // We have put the request into the queue, and it may still be there. The kind `NoReply` makes the
                // client release it.
                Err(error) if self.has_joined => {
                    return Err(Error::with_source(ErrorKind::NoReply, error.to_string(), error));
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads as much of the lock as the operation needs, and tries once to write it. A `sample` saves the first read.
    async fn first_attempt(&self, op: &Op, sample: Option<Lock>) -> Result<Progress> {
        let mut lock = match sample {
            Some(sample) => Arc::new(sample),
            None => self.read_sample(op).await?,
        };
        let basis = match first_step(&lock, op) {
            FirstStep::Apply(basis) => basis,
            FirstStep::LeaveThenGrant => return self.write_then_grant(&lock, op, Basis::OwnKeyOnly).await,
            FirstStep::ReadWholeLock => {
                lock = self.read_whole().await?;
                Basis::ClockUnchanged
            }
        };

        check_request_limit(self.key, &lock, op)?;
        let mut plan = self.plan(&lock, op, basis);

        // If several operations of this process wrote their grants at once, all but one would conflict. The right to
        // grant is kept until this function returns.
        let is_new_request = lock.entry(op.id()).is_none();
        let is_grant = is_new_request && matches!(plan.reply.outcome, Outcome::Held { .. });
        let right_to_grant = if is_grant { self.shared.try_take_right_to_grant() } else { None };
        if is_grant && right_to_grant.is_none() {
            return Ok(Progress::TryAgain);
        }

        let written = self.write(&mut plan).await?;
        if written == Write::Conflict {
            return Ok(Progress::TryAgain);
        }

        if plan.may_leave_out_grants() {
            self.grant_waiters().await;
        }
        Ok(Progress::Done(with_estimated_waiters(plan.reply, &lock)))
    }

    /// Reads the lock again after a conflict, and takes the next step. `failed_attempts` counts the earlier calls of
    /// this function.
    async fn attempt_after_conflict(&mut self, op: &Op, failed_attempts: u32) -> Result<Progress> {
        let lock = match op {
            Op::Renew(_) => self.read_sample(op).await?,
            Op::Acquire(_) | Op::Release(_) => self.read_whole().await?,
        };
        let Op::Acquire(acquire) = op else {
            // A renewal or a release only has to write its own key.
            return self.write_then_grant(&lock, op, Basis::OwnKeyOnly).await;
        };

        check_request_limit(self.key, &lock, op)?;
        // This plan is not written. It shows what the rule would reply if this operation could write grants.
        let reply_of_rule = self.plan(&lock, op, Basis::ClockUnchanged).reply;
        match next_step(&lock, acquire, reply_of_rule.outcome, self.has_joined) {
            NextStep::Apply(basis) => self.write_then_grant(&lock, op, basis).await,
            NextStep::GrantToWaiters => {
                let Some(_right_to_grant) = self.shared.try_take_right_to_grant() else {
                    return Ok(Progress::TryAgain);
                };
                let basis = basis_of_grants(&lock, failed_attempts);
                self.write_then_grant(&lock, op, basis).await
            }
            NextStep::KeepWaiting => Ok(Progress::Done(reply_of_rule)),
            NextStep::JoinQueue => self.join_queue(&lock, acquire).await,
            NextStep::LeaveOverOwnerLimit => self.leave_over_owner_limit(&lock, acquire.id).await,
        }
    }

    /// Puts the request into the queue, even if the lock has room for it. Unless the rule refuses the request, this
    /// returns `TryAgain`, and the next attempt finds out whether the request is granted.
    async fn join_queue(&mut self, lock: &Lock, acquire: &Acquire) -> Result<Progress> {
        // A request that does not want to wait joins too, but only for a short time.
        let only_tries = acquire.queue_ttl.is_zero();
        let queue_ttl = if only_tries { QUEUE_TTL_OF_TRY.min(acquire.ttl) } else { acquire.queue_ttl };
        let join = Op::Acquire(Acquire { queue_ttl, ..acquire.clone() });
        let mut plan = self.plan(lock, &join, Basis::OwnKeyOnly);
        if let Outcome::Refused(_) = plan.reply.outcome {
            return Ok(Progress::Done(plan.reply));
        }

        let written = self.write(&mut plan).await?;
        if written == Write::Done {
            self.has_joined = true;
        }
        Ok(Progress::TryAgain)
    }

    /// Takes the request out of the lock again, and refuses it.
    async fn leave_over_owner_limit(&self, lock: &Lock, id: RequestId) -> Result<Progress> {
        let release = Op::Release(Release::new(id));
        let mut attempt = self.write_then_grant(lock, &release, Basis::OwnKeyOnly).await?;
        if let Progress::Done(reply) = &mut attempt {
            reply.outcome = Outcome::Refused(Refusal::OwnerLimit);
        }
        Ok(attempt)
    }

    /// Writes the operation, and then the grants that this write may have left out.
    async fn write_then_grant(&self, lock: &Lock, op: &Op, basis: Basis) -> Result<Progress> {
        let mut plan = self.plan(lock, op, basis);
        let written = self.write(&mut plan).await?;
        if written == Write::Conflict {
            return Ok(Progress::TryAgain);
        }

        let was_in_lock = lock.entry(op.id()).is_some();
        // A release leaves the lock, even if its key stays as a tombstone.
        let is_release = matches!(op, Op::Release(_));
        // For example, a request that only tries has given up.
        let needs_no_key = plan.ttl == 0;
        let has_left = was_in_lock && (is_release || needs_no_key);

        // In these cases, our write may have left waiters that are due a grant. If the operations of all waiters tried
        // to write grants, they would only conflict.
        if has_left || plan.may_leave_out_grants() {
            self.grant_waiters().await;
        }
        Ok(Progress::Done(with_estimated_waiters(plan.reply, lock)))
    }

    /// Renews or releases while etcd has reached its quota. etcd then refuses new leases and values, but still keeps
    /// leases alive and deletes keys.
    ///
    /// `None` if that is not enough for the operation, or if it fails.
    async fn apply_while_full(&self, op: &Op) -> Option<Reply> {
        let lock = self.read_sample(op).await.ok()?;
        let own = lock.requests.get(&op.id())?;
        let plan = self.plan(&lock, op, Basis::OwnKeyOnly);

        // A keep-alive restarts a lease with the length that the lease was created with. So it only serves a renewal
        // for that length.
        let lease_has_right_length = lease_seconds(plan.ttl) == lease_seconds(own.ttl);
        match op {
            Op::Renew(_) if lease_has_right_length => {
                let is_renewed = self.connection.keep_alive(own.lease, own.ttl).await.ok()?;
                if !is_renewed {
                    return None;
                }
            }
            // A release without a tombstone only has to delete the key. To other clients, this looks like the end of
            // the lease.
            Op::Release(release) if release.tombstone.is_zero() => {
                let key = self.keys.request(release.id);
                let unchanged = Compare::mod_revision(&*key, CompareOp::Equal, own.mod_revision);
                let delete = Txn::new().when([unchanged]).and_then([TxnOp::delete(key, None)]);
                let reply = self.connection.write(delete).await.ok()?;
                if !reply.succeeded() {
                    return None;
                }
                self.connection.revoke(own.lease);
            }
            _ => return None,
        }

        Some(with_estimated_waiters(plan.reply, &lock))
    }

    /// Starts a task that grants the lock to all waiters that fit, and waits a short time for it. The task may outlast
    /// this operation. Its errors are ignored, because each waiter also asks for the lock itself.
    async fn grant_waiters(&self) {
        let connection = self.connection.clone();
        let inbox = self.inbox.clone();
        let key = self.key.clone();
        let grants = async move {
            if let Ok(operation) = Operation::new(&connection, &inbox, &key).await {
                operation.write_grants().await;
            }
        };

        if let Some(task) = self.connection.executor.spawn(grants) {
            Env::system().timeout(GRANTS_WAIT, task).await;
        }
    }

    /// Writes grants until no more waiters fit. It gives up after an error, a slow read, or too many conflicts.
    async fn write_grants(&self) {
        let mut conflicts = 0;
        while conflicts < MAX_GRANT_CONFLICTS {
            let result_if_in_time = Env::system().timeout(GRANTS_READ_LIMIT, self.read_whole()).await;
            let Some(Ok(lock)) = result_if_in_time else { return };
            if lock.record.queue.is_empty() {
                return;
            }

            // With each operation, the rule also grants the lock to the waiters that fit. So we release a request that
            // does not exist, which changes nothing else.
            let only_grant = Op::Release(Release::new(NO_REQUEST));
            let mut plan = self.plan(&lock, &only_grant, basis_of_grants(&lock, conflicts));
            match self.write(&mut plan).await {
                Ok(Write::Conflict) => conflicts += 1,
                Ok(Write::Done) if plan.may_leave_out_grants() => continue,
                Ok(Write::Done) | Err(_) => return,
            }
        }
    }

    async fn read_sample(&self, op: &Op) -> Result<Arc<Lock>> {
        self.load(self.keys.read_sample(op)).await.map(Arc::new)
    }

    /// Reads all requests of the lock. Other operations of this process may share that read.
    async fn read_whole(&self) -> Result<Arc<Lock>> {
        self.shared.share_read(self.load(self.keys.read_whole())).await
    }

    async fn load(&self, reads: Vec<TxnOp>) -> Result<Lock> {
        let reply = self.connection.read(reads).await?;
        Lock::new(results_of_reads(&reply), Env::system().wall())
    }

    /// Applies the rule to the lock as it was read. This writes nothing.
    fn plan<'l>(&self, lock: &'l Lock, op: &Op, basis: Basis) -> Plan<'l> {
        let mut plan = Plan::new(lock, op, basis, self.inbox);
        // A waiter that only asks again has notified the holder before.
        let has_asked_before = lock.requests.contains_key(&op.id()) && !self.has_joined;
        if has_asked_before {
            plan.wanted = None;
        }
        plan
    }

    /// Sends the plan's transaction. Before that, it gets a new lease if the plan needs one. Afterwards, it revokes the
    /// lease that the request does not need.
    async fn write(&self, plan: &mut Plan<'_>) -> Result<Write> {
        // The request's present lease may last long enough, but only etcd knows how much of it is left.
        if let Some(lease) = plan.lease_that_may_last() {
            let Some(time) = self.connection.lease_time(lease).await? else {
                // The lease has ended since the read, or etcd has a new leader.
                return Ok(Write::Conflict);
            };
            plan.keep_or_replace_lease(time);
        }

        let new_lease = if plan.needs_new_lease() { Some(self.connection.new_lease(plan.ttl).await?) } else { None };
        let Some(transaction) = plan.transaction(&self.connection.prefix, &self.keys, new_lease) else {
            return Ok(Write::Done);
        };
        let reply = self.connection.write(transaction.or_else([self.keys.read_own(plan.id)])).await?;

        let key_was_already_deleted = !reply.succeeded() && plan.deletes_key() && own_key(&reply).is_none();
        if key_was_already_deleted {
            // The key still existed at our read, so the plan's reply is true.
            //
            // We do not revoke the key's lease. If a client of tenure 0.1.4 has deleted the key, that client now uses
            // the lease for another lock.
            return Ok(Write::Done);
        }
        Ok(self.conclude_write(plan, new_lease, &reply))
    }

    /// Finds out from etcd's reply whether the plan was written, and cleans up.
    ///
    /// If it was written, this revokes the request's old lease, and remembers a free lock that the plan has taken. If
    /// not, this revokes the `new_lease`, unless a late copy of the transaction could still put a hold on that lease.
    fn conclude_write(&self, plan: &Plan<'_>, new_lease: Option<i64>, reply: &TxnResponse) -> Write {
        if reply.succeeded() {
            self.remember_free_lock(plan, new_lease, reply);
            self.revoke_old_lease(plan);
            return Write::Done;
        }

        // A proxy may have sent a second copy of the refused transaction, and etcd may have written that copy. We can
        // only recognise such a copy by its new lease.
        let Some(new_lease) = new_lease else { return Write::Conflict };
        let own = own_key(reply);
        // Only a copy of this transaction can have put the key on the new lease.
        let copy_was_written = own.as_ref().is_some_and(|own| own.lease() == new_lease);
        if copy_was_written {
            self.revoke_old_lease(plan);
            return Write::Done;
        }

        if plan.late_copy_may_move_hold(own.as_ref()) {
            // If that copy arrives, revoking the new lease would end a valid hold. So we let the lease expire.
            return Write::Conflict;
        }

        // No valid hold can come to depend on the new lease. Revoking it stops a late copy, or removes what that copy
        // has written.
        self.connection.revoke(new_lease);
        Write::Conflict
    }

    fn revoke_old_lease(&self, plan: &Plan<'_>) {
        if let Some(old_lease) = plan.old_lease() {
            self.connection.revoke(old_lease);
        }
    }

    /// If the plan has granted a free lock, this remembers the lock, so that its release needs no read.
    fn remember_free_lock(&self, plan: &Plan<'_>, new_lease: Option<i64>, reply: &TxnResponse) {
        if let Some(lease) = new_lease
            && let Some(header) = reply.header()
            && let Some(lock) = plan.lock_if_taken_free(header.revision(), lease)
        {
            self.recent.remember(plan.id, self.key.clone(), lock, self.begun);
        }
    }
}

/// Whether a reply is true whether or not the operation's earlier guess is written.
fn is_true_despite_guess(reply: &Result<Reply>) -> bool {
    match reply {
        // The request holds the lock, or this reply's own write has released it.
        Ok(reply) => matches!(reply.outcome, Outcome::Held { .. } | Outcome::NotHeld { was: Role::Holder }),
        // Such an error says already that the outcome is unknown.
        Err(error) => error.is_ambiguous(),
    }
}

/// Turns a grant into `Busy` if the operation `took` more than a third of the ttl, and if the request will ask again.
///
/// The client counts a hold's ttl from the beginning of the operation, so such a hold could end before its first
/// renewal. After `Busy`, the waiter asks again at once, finds its grant, and counts the ttl from that later request.
fn busy_if_granted_late(reply: Reply, op: &Op, took: Duration) -> Reply {
    let Op::Acquire(acquire) = op else { return reply };
    let is_granted = matches!(reply.outcome, Outcome::Held { .. });
    let is_late = took > acquire.ttl / 3;
    let will_ask_again = !acquire.queue_ttl.is_zero();
    if is_granted && is_late && will_ask_again {
        return Reply { outcome: Outcome::Busy { ahead: 0, retry_in: Duration::ZERO }, ..reply };
    }
    reply
}

/// The reply with its number of waiters scaled from the sample to the whole lock.
fn with_estimated_waiters(mut reply: Reply, lock: &Lock) -> Reply {
    let requests_read = lock.requests.len().max(1);
    let scale = |waiters: u32| (waiters as usize * lock.count / requests_read) as u32;
    match &mut reply.outcome {
        Outcome::Held { waiting, .. } => *waiting = scale(*waiting),
        Outcome::Busy { ahead, .. } => *ahead = scale(*ahead),
        Outcome::NotHeld { .. } | Outcome::Refused(_) => {}
    }
    reply
}
