//! Tells a slow server from a dead one. Both miss a time limit, but only a slow one answers afterwards.
//!
//! So a time limit only grows after a late answer. A server that dies without one is noticed within the usual limit.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::base::env::{Env, Executor, Moment};
use crate::base::error::{Error, Result};
use crate::base::process::PerProcess;

/// How far a limit grows, and for how long a late answer is awaited and remembered.
const LONGEST: Duration = Duration::from_secs(60);

tokio::task_local! {
    static IS_PATIENT: bool;
}

/// If `is_patient`, the caller of `work` uses a late answer, and sets its own limit. A connection then waits for a silent server.
pub(crate) fn patiently<F: Future>(is_patient: bool, work: F) -> impl Future<Output = F::Output> {
    IS_PATIENT.scope(is_patient, work)
}

#[cfg(feature = "redis")]
pub(crate) fn is_patient() -> bool {
    IS_PATIENT.try_with(|is_patient| *is_patient).unwrap_or(false)
}

/// How long the answers of one server have taken lately.
#[derive(Debug, Default)]
pub(crate) struct Lateness {
    /// The time of the slowest answer, and when it was noted.
    slowest: Mutex<(Duration, Moment)>,
    /// Locked while an attempt goes on beyond its limit.
    listening: Arc<tokio::sync::Mutex<()>>,
    is_lasting: bool,
}

impl Lateness {
    /// One that allows more and forgets slowly, because quick reads must not hide slow writes. It suits a caller that cannot use
    /// a late answer, and has no connection to replace.
    pub(crate) fn lasting() -> Arc<Self> {
        Arc::new(Self { is_lasting: true, ..Self::default() })
    }

    /// The one that the whole process shares for a server. So the next attempt to open a store learns from the last one.
    #[allow(dead_code, reason = "only stores on a network use it")]
    pub(crate) fn of(server: &str) -> Arc<Self> {
        static SERVERS: PerProcess<Mutex<HashMap<String, Arc<Lateness>>>> = PerProcess::new();
        let (mut servers, now) = (SERVERS.get().lock().unwrap_or_else(PoisonError::into_inner), Env::system().now());
        servers.retain(|_, known| Arc::strong_count(known) > 1 || !known.slowest(now).is_zero());
        servers.entry(server.to_owned()).or_default().clone()
    }

    /// Notes an answer. A quicker one halves the remembered time for each period that has passed.
    pub(crate) fn answered(&self, sent: Moment, now: Moment) {
        let (slowest, noted) = &mut *self.slowest.lock().unwrap_or_else(PoisonError::into_inner);
        let period = if self.is_lasting { (4 * *slowest).as_secs().max(1) } else { 1 };
        let (took, periods) = (now - sent, ((now - *noted).as_secs() / period).min(31));
        if took >= *slowest || periods > 0 {
            (*slowest, *noted) = (took.max(*slowest / (1 << periods)).min(LONGEST), now);
        }
    }

    pub(crate) fn slowest(&self, now: Moment) -> Duration {
        let (slowest, noted) = *self.slowest.lock().unwrap_or_else(PoisonError::into_inner);
        if now - noted < LONGEST { slowest } else { Duration::ZERO }
    }

    /// The time limit to use in place of `usual`.
    pub(crate) fn limit(&self, usual: Duration, now: Moment) -> Duration {
        let slowest = self.slowest(now);
        // If the connection dies next, a hold must have the time for another attempt.
        let wanted = if self.is_lasting && slowest > usual / 2 { 4 * slowest } else { slowest * 3 / 2 };
        wanted.min(LONGEST).max(usual)
    }

    /// The result of `attempt`, unless `limit` passes first. One attempt at a time then goes on in the background, to learn how
    /// long the answers take.
    pub(crate) async fn within<T: Send + 'static>(
        self: &Arc<Self>,
        (env, executor): (&Env, Executor),
        limit: impl Fn() -> Duration,
        mut attempt: BoxFuture<'static, Result<T>>,
    ) -> Option<Result<T>> {
        let sent = env.now();
        // The limit may grow meanwhile.
        while let Some(left) = Some((sent + limit()) - env.now()).filter(|left| !left.is_zero()) {
            if let Some(result) = env.timeout(left, executor.bind(&mut attempt)).await {
                self.ended(result.as_ref().err(), sent, env.now());
                return Some(result);
            }
        }
        let (listening, lateness, env) = (self.listening.clone().try_lock_owned().ok()?, self.clone(), env.clone());
        executor.spawn(async move {
            if let Some(result) = env.timeout(LONGEST, attempt).await {
                lateness.ended(result.as_ref().err(), sent, env.now());
            }
            drop(listening);
        });
        None
    }

    /// The same for an attempt to connect to a server.
    #[allow(dead_code, reason = "only stores on a network use it")]
    pub(crate) async fn connect<T: Send + 'static>(
        server: &str,
        usual: Duration,
        attempt: BoxFuture<'static, Result<T>>,
    ) -> Option<Result<T>> {
        let (lateness, env) = (Self::of(server), Env::system());
        lateness.within((&env, Executor::Thread), || lateness.limit(usual, env.now()), attempt).await
    }

    fn ended(&self, error: Option<&Error>, sent: Moment, now: Moment) {
        if !error.is_some_and(Error::is_transient) {
            self.answered(sent, now);
        }
    }
}
