//! Connects again to the cluster of a URL, after a session has failed or has fallen silent.

use std::sync::Arc;
use std::time::Duration;

use super::dial::{self, Chosen, Cluster, WAIT_FOR_OTHER_MEMBERS};
use super::session::Session;
use crate::base::env::Env;
use crate::base::error::Result;
use crate::base::sync::Mutex;
use crate::store::builtin::etcd::url::Config;

/// An attempt to connect may hang for long. So after this time, a further attempt begins beside it, with this time as
/// its limit.
const CONNECT_AGAIN: Duration = Duration::from_secs(5);

/// Where to connect again.
pub(super) struct Target {
    pub(super) config: Config,
    /// The cluster of the last session.
    cluster: Mutex<Cluster>,
    /// The last session, until a new one is open.
    pub(super) last_session: Mutex<Option<Arc<Session>>>,
}

impl Target {
    pub(super) fn new(config: Config, cluster: Cluster) -> Self {
        Self { config, cluster: Mutex::new(cluster), last_session: Mutex::default() }
    }

    /// Opens a new session and abandons the last one. But if the last session was only silent, and its member answers
    /// before the new one is open, this returns the last session.
    pub(super) async fn connect(&self) -> Result<Arc<Session>> {
        let cluster_before = self.cluster.lock().clone();
        let last_session = self.last_session.lock().clone();
        let last_session_recovers = async {
            let session = last_session.as_ref()?;
            session.until_usable().await;
            Some(session.clone())
        };

        let Chosen { member, cluster, .. } = tokio::select! {
            biased;
            Some(session) = last_session_recovers => return Ok(session),
            chosen = dial::connect(&self.config, Some(&cluster_before), WAIT_FOR_OTHER_MEMBERS) => chosen?,
            chosen = self.make_further_attempts(&cluster_before) => chosen,
        };

        if let Some(replaced) = self.last_session.lock().take() {
            replaced.abandon();
        }
        *self.cluster.lock() = cluster;
        Ok(Session::new(member.client, member.name))
    }

    /// Tries to connect once in each [`CONNECT_AGAIN`], until an attempt succeeds. It begins with a pause, because the
    /// caller makes the first attempt itself. That first attempt goes on meanwhile, so it can still succeed if the
    /// cluster is too slow for the time limit here.
    async fn make_further_attempts(&self, cluster_before: &Cluster) -> Chosen {
        let env = Env::system();
        let mut next_at = env.now() + CONNECT_AGAIN;
        loop {
            env.sleep_until(next_at).await;
            next_at = env.now() + CONNECT_AGAIN;
            let attempt = dial::connect(&self.config, Some(cluster_before), WAIT_FOR_OTHER_MEMBERS);
            if let Some(Ok(chosen)) = env.timeout(CONNECT_AGAIN, attempt).await {
                return chosen;
            }
        }
    }
}
