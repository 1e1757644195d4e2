//! Leader election: of all candidates, one at a time does the work, and another takes over when it is gone.
//!
//! Begin at [`Client::leader`]. The leader is the holder of the lock of that name, so this works on every store. It is
//! a layer above the client.
//!
//! A candidate *campaigns* by waiting for the lock, and then leads for a [`Term`]. A *lasting error* is one that
//! waiting cannot help with, so it ends the campaign.

mod campaign;
mod observe;
pub(crate) mod panics;
pub(crate) mod started;
pub(crate) mod work;

use std::future::pending;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::FusedFuture;
use tenure_fence::Fence;
use tokio::sync::{Notify, watch};

use self::campaign::{Campaign, TermEnd};
pub use self::observe::{Changes, Leader, Leadership};
use self::panics::{BoxedWork, catch_panics};
pub use self::started::Started;
use self::work::log_end;
pub use self::work::{IntoWorkError, WorkError};
use crate::base::duration::check_range;
use crate::base::env::Env;
use crate::base::error::{Error, Result};
use crate::base::one_line::OneLine;
use crate::client::client::Client;
use crate::client::guard::Guard;

/// For the command, which holds the lock and runs the work itself. Any version may change it.
#[cfg(feature = "internals")]
pub mod internals {
    pub use super::campaign::{Campaign, TermEnd};
}

impl Client {
    /// The election of that name, to take part in it or to observe it.
    ///
    /// A leader that hangs stays the leader, because its lock is renewed on another thread.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> tenure::Result<()> {
    /// # let client = tenure::open("memory:").await?;
    /// # let shutdown = tokio::time::sleep(std::time::Duration::from_millis(10));
    /// let election = client.leader("scheduler").address("10.0.0.7:8080");
    /// let leading = election.start(async move |term| {
    ///     println!("leading with fence {}", term.fence());
    ///     term.ending().await;
    ///     Ok::<_, tenure::WorkError>(())
    /// })?;
    /// shutdown.await;
    /// leading.stop().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias("election", "new_election"))]
    pub fn leader(&self, name: impl Into<Arc<str>>) -> Election {
        Election {
            client: self.clone(),
            name: name.into(),
            address: None,
            ttl: self.options.ttl,
            grace: None,
            poll_interval: Duration::from_millis(500),
            step_down: Arc::default(),
        }
    }
}

/// An election. Each call of [`start`](Self::start) or [`run`](Self::run) is a candidate of its own.
///
/// Of the client's options it uses `ttl`, `queue_ttl`, `op_timeout` and `purpose`. It ignores the others, and the
/// owner: they would allow two leaders, end the campaign, or delay the hand-over.
#[derive(Clone, Debug)]
#[must_use = "nobody campaigns before `start` or `run`"]
#[doc(alias("Leader"))]
pub struct Election {
    client: Client,
    name: Arc<str>,
    address: Option<String>,
    ttl: Duration,
    grace: Option<Duration>,
    poll_interval: Duration,
    step_down: Arc<Notify>,
}

impl Election {
    /// Where others reach this candidate while it leads, in any form. Observers get it as [`Leader::address`]. At most
    /// 256 bytes.
    pub fn address(mut self, address: impl Into<String>) -> Self {
        self.address = Some(address.into());
        self
    }

    /// How long nobody leads after the leader has crashed: the client's [`ttl`](crate::ClientBuilder::ttl) by default.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// How long the work has between [`Term::ending`] and being dropped: a fifth of the ttl by default, and at most
    /// half of it.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = Some(grace);
        self
    }

    /// How often [`changes`](Self::changes) reads the store: every 500 ms by default, and at most every 10 ms.
    pub fn poll_interval(mut self, interval: Duration) -> Self {
        self.poll_interval = interval.max(Duration::from_millis(10));
        self
    }

    /// Campaigns in the background, also through outages of the store, and runs `work` in each term.
    ///
    /// The work has ended or was dropped before the lock is released or expires. If it returns by itself, the candidate
    /// steps down, and campaigns again after about a second. With each failure in a row, that pause doubles, up to a
    /// minute. An error or a panic of the work is a failure, and is logged by `tracing`.
    ///
    /// Each term calls a clone of `work`. [`Job::start`](crate::job::Job::start) says how to write the closure, and in
    /// which runtime it runs. [`Client::leader`] has an example.
    ///
    /// # Errors
    ///
    /// [`Invalid`](crate::ErrorKind::Invalid) for a wrong name or option, and [`Closed`](crate::ErrorKind::Closed) if
    /// the client is closed. It does not ask the store. If a [lasting error](Self::run) ends the campaign later, it is
    /// logged, and [`Started::wait`] returns it.
    #[doc(alias("campaign"))]
    pub fn start<W, F, E>(&self, work: W) -> Result<Started>
    where
        W: FnOnce(Term) -> F + Clone + Send + 'static,
        F: Future<Output = Result<(), E>> + Send,
        E: Into<WorkError>,
    {
        self.start_boxed(catch_panics(work))
    }

    fn start_boxed(&self, mut work: BoxedWork<Term>) -> Result<Started> {
        // We call `build` here only to return the error for a wrong option. The task calls it again.
        self.build()?;

        let election = self.clone();
        // The handle learns of each term, so that it can say whether this candidate leads.
        let (term_sender, latest_term) = watch::channel(None);
        let announce_and_work = move |term: Term| {
            term_sender.send_replace(Some(term.clone()));
            work(term)
        };

        let campaign_until = move |shutdown| async move { election.campaign(shutdown, announce_and_work).await };
        let mut started = Started::spawn(&self.client, "candidate", &self.name, campaign_until)?;
        started.term = Some(latest_term);
        Ok(started)
    }

    /// Campaigns as [`start`](Self::start) does, but in the caller's task, so that the work can borrow local variables.
    ///
    /// Write the closure as `async |term| { …; Ok(()) }`, without `move`. If it has to own its values, use `start`.
    ///
    /// # Errors
    ///
    /// Only lasting errors, which it also logs, such as [`Invalid`](crate::ErrorKind::Invalid) and
    /// [`Closed`](crate::ErrorKind::Closed). [`Denied`](crate::ErrorKind::Denied) at once if the store has never
    /// accepted this client, and otherwise after a minute: a new password may be on its way. The same is true of the
    /// errors for a bad or missing certificate or password file. [`Unsupported`](crate::ErrorKind::Unsupported) after a
    /// minute if Redis has been a replica since the store was opened: a failover may be under way.
    ///
    /// # Panics
    ///
    /// If the work panics. The lock is released in the background.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the work without a grace, and then releases the lock in the background.
    pub async fn run<F>(&self, work: impl FnMut(Term) -> F) -> Result<()>
    where
        F: Future<Output = Result<(), WorkError>>,
    {
        self.run_until(pending::<()>(), work).await
    }

    /// Like [`run`](Self::run), until `shutdown` completes. Then a leader ends its work, hands over at once, and
    /// returns.
    ///
    /// # Errors
    ///
    /// As [`run`](Self::run).
    ///
    /// # Cancel safety
    ///
    /// As [`run`](Self::run).
    pub async fn run_until<F>(&self, shutdown: impl Future, work: impl FnMut(Term) -> F) -> Result<()>
    where
        F: Future<Output = Result<(), WorkError>>,
    {
        let result = self.campaign(shutdown, work).await;
        if let Err(error) = &result {
            log_end(&self.client, "candidate", &self.name, error);
        }
        result
    }

    fn env(&self) -> &Env {
        &self.client.core.store.env
    }

    /// Checks the options, and returns the candidate and its grace.
    fn build(&self) -> Result<(Campaign<'_>, Duration)> {
        let no_details = [];
        let campaign = Campaign::new(self, &no_details)?;
        let grace = self.grace.unwrap_or(self.ttl / 5);
        check_range("grace", grace, (Duration::ZERO, self.ttl / 2))?;
        Ok((campaign, grace))
    }

    /// Wins the lock, leads, and releases the lock, again and again until the shutdown or a lasting error.
    async fn campaign<F>(&self, shutdown: impl Future, mut work: impl FnMut(Term) -> F) -> Result<()>
    where
        F: Future<Output = Result<(), WorkError>>,
    {
        let (mut campaign, grace) = self.build()?;
        // The future is fused, so that the loop can ask whether it has completed during a term.
        let mut shutdown = pin!(shutdown.map(drop).fuse());
        let op_timeout = self.client.options.op_timeout;
        let closing = &self.client.core.closing;
        let _delays_close = closing.wait_for(op_timeout);
        let warn = |error: &Error| tracing::warn!(lock = &*self.name, error = %OneLine(error), "the candidate waits");

        while !shutdown.is_terminated() {
            let guard = tokio::select! {
                biased;
                () = &mut shutdown => break,
                guard = campaign.win(warn) => Arc::new(guard?),
            };

            // During a term, `Client::close` must also allow for the work's grace. Of the two limits, the longer one
            // counts.
            let _term_delays_close = closing.wait_for(grace + op_timeout);
            let end = self.lead(&guard, grace, shutdown.as_mut(), &mut work).await;
            campaign.end_term(end, guard.held_for());

            // `into_inner` fails if another thread is using the guard in `Term::is_leader` at this moment. The lock is
            // then released in the background when the guard is dropped. The release also goes on in the background if
            // the store fails.
            if let Some(guard) = Arc::into_inner(guard) {
                let _ = guard.release().await;
            }
        }
        Ok(())
    }

    /// Runs the work of one term, until the work returns or the term has to end. In the second case, the work gets its
    /// `grace`. The work has ended or was dropped when this returns.
    async fn lead<F>(
        &self,
        guard: &Arc<Guard>,
        grace: Duration,
        shutdown: Pin<&mut impl Future<Output = ()>>,
        work: &mut impl FnMut(Term) -> F,
    ) -> TermEnd
    where
        F: Future<Output = Result<(), WorkError>>,
    {
        let env = self.env();
        // The work learns that it has to end when the sender is dropped.
        let (ending_sender, ending) = watch::channel(());
        let term = Term { fence: guard.fence(), guard: Arc::downgrade(guard), ending };
        let mut protected_work = pin!(guard.protect(async { work(term).await }));

        // A renewal may extend the lock during the sleep.
        let expires_soon = async {
            while guard.remaining() > grace {
                env.sleep(guard.remaining().saturating_sub(grace)).await;
            }
        };
        let ended_by_itself = tokio::select! {
            biased;
            () = shutdown => None,
            () = self.step_down.notified() => None,
            () = self.client.core.closed() => None,
            () = expires_soon => None,
            result = &mut protected_work => Some(result),
        };
        drop(ending_sender);

        if let Some(result) = ended_by_itself {
            return self.term_end_if_failed_or_lost(result).unwrap_or(TermEnd::Returned);
        }
        match env.timeout(grace, protected_work).await {
            Some(result) => self.term_end_if_failed_or_lost(result).unwrap_or(TermEnd::Stopped),
            None => {
                let name: &str = &self.name;
                tracing::warn!(lock = name, "the leader's work did not end within {grace:?}, so it was dropped");
                TermEnd::Stopped
            }
        }
    }

    /// Says how the term has ended if its work has failed or has lost the lock. `None` if the work has succeeded. Logs
    /// an error of the work.
    ///
    /// `protected` comes from [`Guard::protect`]. Its outer error means that the lock was lost, and its inner result is
    /// that of the work.
    fn term_end_if_failed_or_lost(&self, protected: Result<Result<(), WorkError>>) -> Option<TermEnd> {
        let Ok(result_of_work) = protected else {
            // The lock was lost. The client reports that.
            return Some(TermEnd::Stopped);
        };
        match result_of_work {
            Ok(()) => None,
            Err(error) => {
                let name: &str = &self.name;
                tracing::warn!(lock = name, error = %OneLine(error), "the leader's work failed, so it steps down");
                Some(TermEnd::Failed)
            }
        }
    }

    /// Ends the term of the candidate that runs on this value or on a clone of it, if it leads. It then queues behind
    /// the other candidates. This does not wait for the end of the work.
    #[doc(alias("resign"))]
    pub fn step_down(&self) {
        self.step_down.notify_waiters();
    }

    /// The leader, as the store has it now. A leader that has crashed is still there until its ttl has passed.
    ///
    /// # Errors
    ///
    /// If the name is invalid, or the store does not answer.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn current(&self) -> Result<Option<Leader>> {
        Ok(Leader::of(&self.client.info(&self.name).await?))
    }

    /// The present leader, and then each change. It polls, so it can miss a term that is shorter than the
    /// [`poll_interval`](Self::poll_interval).
    #[doc(alias("observe"))]
    pub fn changes(&self) -> Changes {
        Changes::new(self.clone())
    }
}

/// The time for which one candidate leads. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct Term {
    fence: Fence,
    guard: Weak<Guard>,
    /// Its sender is dropped when the work has to end.
    ending: watch::Receiver<()>,
}

impl Term {
    /// The fence, which rises with each term. Send it with every access to what the leader changes.
    pub fn fence(&self) -> Fence {
        self.fence
    }

    /// Whether this candidate certainly still leads, also during the grace. Work on other threads or tasks is not
    /// dropped, so it has to check this before each step. Does not ask the store.
    pub fn is_leader(&self) -> bool {
        self.guard.upgrade().is_some_and(|guard| guard.is_held())
    }

    /// Whether the work has to end; see [`ending`](Self::ending).
    pub fn is_ending(&self) -> bool {
        self.ending.has_changed().is_err() || !self.is_leader()
    }

    /// Completes when the work has to end: at a shutdown, after [`Election::step_down`], or when renewals have failed
    /// and only the [grace](Election::grace) is left. If somebody breaks the lock, there is no grace.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost when the future is dropped.
    pub async fn ending(&self) {
        let _ = self.ending.clone().changed().await;
    }
}
