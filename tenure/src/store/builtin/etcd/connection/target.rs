//! Connects again to the cluster of a URL, after a session has failed or has fallen silent.

use std::sync::Arc;
use std::time::Duration;

use super::dial::{self, Chosen, Cluster};
use super::session::Session;
use crate::base::env::Env;
use crate::base::error::Result;
use crate::base::sync::Mutex;
use crate::store::builtin::etcd::url::Config;
use crate::store::shared::net::dial::HEAD_START;

/// An attempt to connect may hang, however long its limit is. After this time another one begins beside it, and gets as long.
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

    /// Returns a new session, or the last one if its member answers before a new one is open.
    pub(super) async fn connect(&self) -> Result<Arc<Session>> {
        let cluster_before = self.cluster.lock().clone();
        let last_session = self.last_session.lock().clone();
        let last_answers_again = async {
            let session = last_session.as_ref()?;
            session.until_used().await;
            Some(session.clone())
        };
        let Chosen { member, cluster, .. } = tokio::select! {
            biased;
            Some(session) = last_answers_again => return Ok(session),
            chosen = dial::connect(&self.config, Some(&cluster_before), HEAD_START) => chosen?,
            chosen = self.make_further_attempts(&cluster_before) => chosen,
        };
        if let Some(replaced) = self.last_session.lock().take() {
            replaced.leave();
        }
        *self.cluster.lock() = cluster;
        Ok(Session::new(member.client, member.name))
    }

    /// Makes further attempts while the first one goes on. If the cluster is only slow, the first one succeeds first.
    async fn make_further_attempts(&self, cluster_before: &Cluster) -> Chosen {
        let env = Env::system();
        let mut next_at = env.now() + CONNECT_AGAIN;
        loop {
            env.sleep_until(next_at).await;
            next_at = env.now() + CONNECT_AGAIN;
            let attempt = dial::connect(&self.config, Some(cluster_before), HEAD_START);
            if let Some(Ok(chosen)) = env.timeout(CONNECT_AGAIN, attempt).await {
                return chosen;
            }
        }
    }
}
