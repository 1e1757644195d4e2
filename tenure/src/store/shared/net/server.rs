//! The measured slowness of a server, and the time limit for connecting to it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use crate::base::env::{Env, Executor};
use crate::base::error::Result;
use crate::base::health::Health;
use crate::base::process::PerProcess;
use crate::base::sync::Mutex;
use crate::base::time_limit::{self, LateAnswerWaiter, Timed};

/// This process's measurements of a server. All its stores share them, so the next attempt to open a store learns from
/// the last one.
#[derive(Debug, Default)]
pub(crate) struct KnownServer {
    pub(crate) health: Arc<Health>,
    /// An attempt to connect that has passed its limit.
    pub(crate) late_answer_waiter: LateAnswerWaiter,
}

impl KnownServer {
    /// Finds or creates the entry of a server. It also removes the entries that nobody uses. But it keeps an unused
    /// entry that knows how slow its server was lately, or that is still measuring this.
    pub(crate) fn find_or_create(name: &str) -> Arc<Self> {
        static SERVERS: PerProcess<Mutex<HashMap<String, Arc<KnownServer>>>> = PerProcess::new();
        let mut servers = SERVERS.get().lock();
        let now = Env::system().now();
        servers.retain(|_, server| {
            let is_used = Arc::strong_count(server) > 1;
            // An attempt to connect goes on in the background after its time limit. It holds a clone of `health` until
            // it ends.
            let has_overdue_attempt = Arc::strong_count(&server.health) > 1;
            is_used || has_overdue_attempt || server.health.slowest_recent_answer(now) > Duration::ZERO
        });

        servers.entry(name.to_owned()).or_default().clone()
    }

    /// The time limit to use in place of `usual`.
    pub(crate) fn grown_limit(&self, usual: Duration) -> Duration {
        self.health.grown_limit(usual, Env::system().now())
    }

    /// Runs an attempt to connect, and returns its result; `None` if its time limit passes first. The limit is `usual`,
    /// or [longer](Self::grown_limit) while the server is slow.
    pub(crate) async fn connect<T: Send + 'static>(
        &self,
        usual: Duration,
        attempt: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Option<Result<T>> {
        let env = Env::system();
        let begun = env.now();
        let due = || begun + self.grown_limit(usual);

        // Tenure's thread finishes an overdue attempt, and the caller's runtime may have ended by then.
        let attempt = Executor::OwnThread.with_own_timers(attempt);
        match time_limit::wait(&env, Some(&self.health), due, attempt).await {
            Timed::InTime(result) => Some(result),
            Timed::Overdue(late) => {
                // The late attempt records how long it took, so that the next one gets a longer limit.
                self.late_answer_waiter.wait_in_background(&env, Executor::OwnThread, late.map(drop).boxed());
                None
            }
        }
    }
}
