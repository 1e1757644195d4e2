//! [`Guard`] and [`Guards`].

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tracing::Span;

use crate::acquire::held_lock::HeldLock;
use crate::base::env::Trace;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::loss::{BrokenBy, Loss};
use crate::hold::hold::HoldState;
use crate::hold::holds::renewing;
use crate::record::{Owner, RequestId};
use crate::store::ClientStore;
use tenure_fence::Fence;

/// A guard that represents a held lock, and releases it when dropped.
///
/// The lock is renewed in the background for as long as the guard is alive, unless you've turned the watchdog off. The
/// period from acquiring a lock until releasing or losing it is called a *hold*.
///
/// Dropping the guard returns immediately, and releases the lock in the background. Use [`release`](Self::release) to
/// wait for the release and get an error if the lock had already been lost. Use [`run`](Self::run) to cancel your work
/// if the lock is lost, and to release it afterwards.
///
/// # When a hold is over
///
/// The client treats a lock as lost before the store would grant it to anyone else. It measures the TTL from when the
/// last renewal was *sent*, using a clock that keeps running while the machine is suspended, and subtracts a safety
/// margin of 1% of the TTL plus 2 ms. So [`is_held`](Self::is_held), [`lost`](Self::lost) and
/// [`protect`](Self::protect) report a lost lock in time, unless:
///
/// * The store's clock jumps forward, or gains more than that margin on the client's clock within one TTL.
/// * The store loses a write that it has acknowledged, or someone breaks the lock. The client finds out from a
///   notification, or at its next renewal.
/// * The process is paused between checking the guard and acting on the result. Only a resource that checks the
///   [fencing token](Self::fence) is protected from this.
///
/// # Work that must finish
///
/// Spawn a task that owns the guard, does the work and then releases the lock. That task keeps running if the caller is
/// cancelled, and also if the lock is lost, in which case **the work can run concurrently with the next holder**.
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), tenure::WorkError> {
/// # let client = tenure::testing::builder().build()?;
/// # static IS_SAVED: std::sync::OnceLock<()> = std::sync::OnceLock::new();
/// # async fn save() -> Result<(), tenure::WorkError> {
/// #     tokio::time::sleep(std::time::Duration::from_secs(60)).await;
/// #     IS_SAVED.get_or_init(|| ());
/// #     Ok(())
/// # }
/// let guard = client.lock("report").await?;
/// let saving = tokio::spawn(async move {
///     let saved = save().await;
///     (saved, guard.release().await)
/// });
/// # client.break_lock("report").await?;
/// let (saved, released) = saving.await?;
/// # assert!(IS_SAVED.get().is_some() && released.as_ref().is_err_and(|error| error.is_lost()));
/// if released.is_err_and(|error| error.is_lost()) {
///     eprintln!("another holder may have worked at the same time");
/// }
/// saved
/// # }
/// ```
///
/// # Other ways in which a hold ends
///
/// | If | Then the lock |
/// | --- | --- |
/// | The holder panics | Is released, because the guard is dropped |
/// | The guard is dropped on another runtime, or outside of any runtime | Is released |
/// | Every [`Client`](crate::Client) is dropped | Stays held, because the guard keeps what it needs alive |
/// | The guard is leaked, for example with [`mem::forget`](std::mem::forget), or the program hangs | Is renewed until the process exits, unless you set [`max_hold`](crate::LockBuilder::max_hold) |
/// | The program blocks its runtime, stops driving it, or shuts it down | Stays held, because tenure renews it on its own thread |
/// | The process forks | Stays held by the parent. The child's copy of the guard isn't held, and doesn't release anything |
/// | The process exits | Expires within its TTL |
///
/// The in-memory store, stores that use your own connection, and custom stores don't use tenure's thread. Their locks
/// are renewed and released on the runtime that acquired the client's first lock, and only while that runtime has a
/// free thread. If it shuts down, the next runtime to use the client takes over.
#[must_use = "the lock is released when the guard is dropped"]
#[doc(alias("LockGuard", "MutexGuard", "SemaphorePermit"))]
pub struct Guard {
    pub(crate) held: HeldLock,
    /// Whether this holds a fallback handler's substitute instead of the requested lock.
    holds_substitute: bool,
}

impl Guard {
    pub(crate) fn new(held: HeldLock) -> Self {
        Self { held, holds_substitute: false }
    }

    /// Marks this guard as a fallback handler's substitute for the requested lock.
    pub(crate) fn into_degraded(mut self) -> Self {
        // The substitute may itself have fallen back to no lock at all, in which case it's already degraded.
        let holds_a_lock = !self.held.is_unlocked();
        self.holds_substitute = holds_a_lock;
        self
    }

    /// A second guard for the same hold, which neither keeps it alive nor releases it.
    pub(crate) fn view(&self) -> Self {
        Self { held: self.held.view(), holds_substitute: self.holds_substitute }
    }

    /// Returns the lock's name.
    pub fn name(&self) -> &str {
        self.key().as_str()
    }

    /// Returns the fencing token, which you should send with every access to the protected resource.
    ///
    /// Returns [`Fence::NONE`] if the guard is [degraded](Self::is_degraded). See [`Fence`] for how to use the token.
    #[doc(alias("token", "fencing_token", "get_token"))]
    pub fn fence(&self) -> Fence {
        if self.holds_substitute { Fence::NONE } else { self.held.hold.fence }
    }

    /// Returns `true` if this guard came from a [fallback](crate::LockBuilder::fallback) handler after a store failure,
    /// and so doesn't hold the requested lock.
    ///
    /// **Someone else may hold the lock at the same time.** A resource that checks fencing tokens rejects anything done
    /// under a degraded guard. Without such a check, only do work that is safe to do twice.
    ///
    /// A guard with no lock at all counts as held until [`max_hold`](crate::LockBuilder::max_hold) elapses, or
    /// indefinitely if that isn't set.
    pub fn is_degraded(&self) -> bool {
        self.fence() == Fence::NONE
    }

    /// Returns the ID of the request that acquired the lock.
    pub fn id(&self) -> RequestId {
        self.held.hold.shared.id
    }

    /// Returns the hold's [owner](crate::Client::owner), as others see it in [`Holder::owner`](crate::Holder::owner).
    ///
    /// Returns `None` if the lock was acquired without an owner, in which case only its [`id`](Self::id) identifies the
    /// holder. This method doesn't contact the store.
    pub fn owner(&self) -> Option<&str> {
        self.held.owner.as_ref().map(Owner::as_str)
    }

    /// Returns the time at which the hold ends unless it's renewed, according to this machine's wall clock.
    ///
    /// If the hold has already ended, this returns the current time. It doesn't contact the store.
    ///
    /// Wall clocks can jump, so base any decisions on [`remaining`](Self::remaining) instead.
    pub fn expires_at(&self) -> SystemTime {
        let now = SystemTime::UNIX_EPOCH + Duration::from_micros(self.store().env.wall());
        now + self.remaining()
    }

    /// Returns how long the lock has been held.
    pub fn held_for(&self) -> Duration {
        self.held.held_for()
    }

    /// Returns `true` if the lock is known to still be held.
    ///
    /// This method doesn't contact the store.
    #[doc(alias("valid", "is_valid", "is_owner"))]
    pub fn is_held(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// Returns `true` if the lock is no longer known to be held.
    ///
    /// This is the opposite of [`is_held`](Self::is_held), and doesn't contact the store either. To wait until the lock
    /// is lost, use [`lost`](Self::lost).
    pub fn is_lost(&self) -> bool {
        !self.is_held()
    }

    /// Returns the hold's current state.
    ///
    /// This method doesn't contact the store.
    pub fn state(&self) -> HoldState {
        if self.is_held() { self.held.hold.state(self.store().env.now()) } else { HoldState::Lost }
    }

    /// Returns how much longer the hold is valid without another renewal, or zero if it has ended.
    #[doc(alias("validity_time", "remain_time_to_live"))]
    pub fn remaining(&self) -> Duration {
        // After a fork, the hold belongs to the parent.
        let is_forked_child = self.store().process.has_forked();
        if is_forked_child {
            return Duration::ZERO;
        }

        let left = self.held.hold.remaining(self.store().env.now());
        // A guard without a lock may have no deadline, so cap it at the TTL.
        if self.held.is_unlocked() { left.min(self.held.hold.shared.terms.ttl) } else { left }
    }

    /// Returns a future that completes when the lock is lost.
    ///
    /// The future completes no later than the hold's deadline, which is before the lock expires in the store. It never
    /// completes if the lock is released. It needs a tokio runtime for its timer.
    ///
    /// # Cancel safety
    ///
    /// The future is cancel safe, and may outlive the guard.
    pub fn lost(&self) -> impl Future<Output = Loss> + Send + use<> {
        self.ending(Duration::ZERO)
    }

    /// Like [`lost`](Self::lost), but completes early, once the hold has only `grace` left.
    ///
    /// Use this for work that needs time to stop. It returns the loss that is about to happen, which a renewal may still
    /// prevent. Keep `grace` below a third of the TTL, or it can complete between two ordinary renewals. If someone breaks
    /// the lock, there's no grace period.
    ///
    /// # Cancel safety
    ///
    /// The future is cancel safe, and may outlive the guard.
    pub fn ending(&self, grace: Duration) -> impl Future<Output = Loss> + Send + use<> {
        self.held.client.holds.ending(&self.held.hold, grace)
    }

    /// Returns the host name, process ID and purpose of whoever [broke](crate::Client::break_lock) the lock.
    ///
    /// Returns `None` if the lock wasn't broken, or if the notification never arrived. Treat the string as untrusted:
    /// anyone with write access to the store could have written it.
    pub fn broken_by(&self) -> Option<String> {
        self.held.hold.shared.broken_by()
    }

    /// Runs `work`, and cancels it if the lock is lost.
    ///
    /// If `work` returns its own `Result`, write `.await??`, or its error will be discarded. [`run`](Self::run) only
    /// needs one `?`, and also releases the lock.
    ///
    /// The work runs inside the hold's [span](Self::span), provided that you call this from where the lock was
    /// acquired.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> tenure::Result<()> {
    /// # let client = tenure::open("memory:").await?;
    /// let guard = client.lock("invoice-42").await?;
    /// let paid = guard.protect(async { 42 }).await?;
    /// assert_eq!(paid, 42);
    /// client.break_lock("invoice-42").await?;
    /// assert!(guard.refresh().await.is_err_and(|error| error.is_lost()));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Lost`] if the lock is lost before the work finishes. The work is then cancelled at its next
    /// `.await`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the work.
    pub async fn protect<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let work_while_held = while_held(|| self.is_held(), self.span_for_work().instrument(work));
        // The work comes first, so that no timer is set for work that ends in its first poll.
        tokio::select! {
            biased;
            output = work_while_held => match output {
                Some(output) => Ok(output),
                // The hold has ended, but the renewal task may not have noticed yet.
                None => Err(self.lost().now_or_never().map_or_else(|| self.lost_error(), |loss| self.held.lost_error(loss))),
            },
            loss = async { self.lost().await } => Err(self.held.lost_error(loss)),
        }
    }

    /// Renews the lock now, for a full TTL.
    ///
    /// The watchdog schedules its next renewal relative to this one.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Lost`] if the hold has ended.
    ///
    /// Returns another error if the store didn't respond. In that case, the hold remains valid for as long as it was
    /// before, and the watchdog keeps renewing it unless you've turned it off.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a renewal that was already sent may still take effect.
    #[doc(alias("extend", "renew", "keep_alive"))]
    pub async fn refresh(&self) -> Result<()> {
        self.check_is_held()?;
        if self.held.is_unlocked() {
            return Ok(());
        }

        let renewed = renewing::refresh(&self.held.client.holds, &self.held.hold.shared).await;
        // If the hold was lost in the meantime, report that regardless of the renewal's result.
        self.check_is_held()?;
        renewed
    }

    /// Verifies the lock inside your Postgres transaction, and keeps anyone else from acquiring it until the
    /// transaction ends.
    ///
    /// A verified transaction doesn't need a [fencing token](Self::fence), no matter how long the process is paused
    /// before it commits. For a shared lock, it only retains this guard's own permits.
    ///
    /// The lock must be stored in the same database, using [`store::Postgres`](crate::store::Postgres). You can pass a
    /// `tokio-postgres` transaction or, with the `sqlx` feature, a sqlx transaction.
    ///
    /// ```no_run
    /// # async fn example(client: &tenure::Client, database: &mut tokio_postgres::Client)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let guard = client.lock("account-7").await?;
    /// let mut transaction = database.transaction().await?;
    /// guard.verify(&mut transaction).await?;
    /// transaction.execute("UPDATE account SET balance = balance - 10 WHERE id = 7", &[]).await?;
    /// transaction.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Acquire the lock before you begin the transaction, because tasks that hold a connection while they wait for a
    /// lock can exhaust your pool. Don't roll back to a savepoint that was created before this call, since that undoes
    /// the verification.
    ///
    /// A process that stalls inside the transaction keeps the lock until the server ends the transaction, so set
    /// `idle_in_transaction_session_timeout`. `tenure show` identifies a transaction that has outlived its hold, for up
    /// to 32 of that transaction's locks.
    ///
    /// Under `REPEATABLE READ` and `SERIALIZABLE`, this fails with [`ErrorKind::Unavailable`] if anyone else has held
    /// the lock since the transaction took its snapshot. At those levels, it may also succeed even though the lock has
    /// expired or been broken, but the transaction still keeps others from acquiring the lock.
    ///
    /// # Errors
    ///
    /// * [`ErrorKind::Lost`] if the lock is no longer held.
    /// * [`ErrorKind::Unsupported`] if the lock is in another kind of store.
    /// * Any error from the database.
    ///
    /// Roll back the transaction after any error.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction may or may not have been verified.
    #[cfg(feature = "postgres")]
    pub async fn verify(&self, transaction: &mut impl crate::store::PostgresTransaction) -> Result<()> {
        self.start_verification(transaction)?.await
    }

    /// The returned future doesn't borrow the guard, so a job or a leader can release its lock while the statement hangs.
    #[cfg(feature = "postgres")]
    pub(crate) fn start_verification<'t, T: crate::store::PostgresTransaction>(
        &self,
        transaction: &'t mut T,
    ) -> Result<impl Future<Output = Result<()>> + use<'t, T>> {
        let can_verify = !self.holds_substitute && self.store().properties.verifies_transactions;
        if !can_verify {
            let message = format!(
                "the lock {:?} is not in Postgres, so a transaction cannot verify it. Use its fencing token",
                self.key()
            );
            return Err(Error::new(ErrorKind::Unsupported, message));
        }

        // A local hand-off bypasses the store, but only the store can make the next task wait for the transaction.
        if !self.held.client.holds.try_forbid_passing_on(&self.held.hold) {
            return Err(self.lost_error());
        }

        let key = self.key().clone();
        let id = self.id();
        let hold = self.held.hold.shared.clone();
        Ok(async move {
            let verified = crate::store::verify_transaction(transaction, &key, id).await;
            if verified.as_ref().is_err_and(Error::is_lost) {
                // An exiting process must no longer wait for its releases, since work under the lost hold would keep
                // running.
                hold.exit_limit.note_loss();
            }
            verified
        })
    }

    /// Releases the lock.
    ///
    /// If other tasks in this process are waiting, the lock may be handed to the next one without contacting the store.
    /// If the owner has re-entered the lock, it stays held until the owner's last guard is released.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> tenure::Result<()> {
    /// # let client = tenure::open("memory:").await?;
    /// # async fn work() -> tenure::Result<()> { Ok(()) }
    /// let guard = client.lock("invoice-42").await?;
    /// // If the work fails, `?` returns early and drops the guard, which also releases the lock.
    /// guard.protect(work()).await??;
    /// match guard.release().await {
    ///     Err(error) if error.is_lost() => eprintln!("somebody else may have been at work, too: {error}"),
    ///     released => released?,
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Lost`] if the hold had already ended, which means that someone else may have held the lock
    /// during your work.
    ///
    /// Returns another error if the store didn't respond. The client then keeps retrying in the background until the
    /// release is confirmed or the lock expires. On a quorum or a ring, this can also happen when a node has closed an
    /// idle connection.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the release continues in the background.
    #[doc(alias("unlock"))]
    pub async fn release(self) -> Result<()> {
        self.held.release().await
    }

    /// Returns the hold's `tenure.hold` span, so that you can instrument your own work with it.
    ///
    /// The span is disabled if no subscriber collects `DEBUG` spans, or if the hold has ended. Like any span, it must
    /// only be used and dropped under the subscriber that created it.
    pub fn span(&self) -> Span {
        self.held.hold.shared.span().span().cloned().unwrap_or_else(Span::none)
    }

    pub(crate) fn span_for_work(&self) -> Trace {
        self.held.hold.shared.span_for_work()
    }

    pub(crate) fn check_is_held(&self) -> Result<()> {
        self.store().process.check_not_forked()?;
        if self.is_held() { Ok(()) } else { Err(self.lost_error()) }
    }

    fn lost_error(&self) -> Error {
        self.held.lost_error(self.held.hold.loss())
    }

    pub(crate) fn store(&self) -> &Arc<ClientStore> {
        &self.held.client.store
    }

    pub(crate) fn key(&self) -> &Key {
        self.held.hold.key()
    }
}

/// Runs `work`, checking `is_held` before each poll. Returns `None` if the hold ends first.
///
/// A timer alone isn't enough: after the process is paused, it would fire too late for work that never yields.
pub(crate) async fn while_held<T>(is_held: impl Fn() -> bool, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    poll_fn(|context| if is_held() { work.as_mut().poll(context).map(Some) } else { Poll::Ready(None) }).await
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Guard");
        debug.field("name", &self.name()).field("fence", &self.fence().get()).field("state", &self.state());
        debug.field("remaining", &self.remaining()).finish()
    }
}

/// The guards for several locks, in the order in which the locks were passed in.
#[derive(Debug)]
#[must_use = "the locks are released when the guards are dropped"]
pub struct Guards(pub(crate) Vec<Guard>);

impl Guards {
    /// Returns `true` if all of the locks are known to still be held.
    pub fn are_held(&self) -> bool {
        self.0.iter().all(Guard::is_held)
    }

    /// Completes as soon as any of the locks is lost.
    ///
    /// This never completes if there are no guards.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn lost(&self) -> Loss {
        // `protect` polls this whenever its work wakes up, and `select_all` would then poll every guard.
        let mut losses: FuturesUnordered<_> = self.0.iter().map(Guard::lost).collect();
        match losses.next().await {
            Some(first_loss) => first_loss,
            None => std::future::pending().await,
        }
    }

    /// Runs `work`, and cancels it if any of the locks is lost.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Lost`] if a lock is lost before the work finishes. The work is then cancelled at its next
    /// `.await`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the work.
    pub async fn protect<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        tokio::select! {
            biased;
            loss = self.lost() => Err(self.lost_error(loss)),
            // `None` means that a hold ended before `lost` reported it.
            output = while_held(|| self.are_held(), work) => output.ok_or_else(|| self.lost_error(self.first_loss())),
        }
    }

    fn first_loss(&self) -> Loss {
        let lost = self.0.iter().find(|guard| !guard.is_held());
        lost.map_or(Loss::Expired, |guard| guard.held.hold.loss())
    }

    fn lost_error(&self, loss: Loss) -> Error {
        let mut lost = self.0.iter().filter(|guard| !guard.is_held());
        let broken_by = BrokenBy(lost.find_map(|guard| guard.held.blame_for(loss).0));
        Error::new(ErrorKind::Lost, format!("one of the locks is no longer held: {loss}{broken_by}"))
    }

    /// Releases all of the locks concurrently.
    ///
    /// # Errors
    ///
    /// Returns the first error from [`Guard::release`]. The other locks are still released.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the releases continue in the background.
    pub async fn release(self) -> Result<()> {
        let results = join_all(self.0.into_iter().map(Guard::release)).await;
        results.into_iter().collect()
    }

    /// Converts this into the individual guards.
    pub fn into_vec(self) -> Vec<Guard> {
        self.0
    }
}

impl std::ops::Deref for Guards {
    type Target = [Guard];

    fn deref(&self) -> &[Guard] {
        &self.0
    }
}
