//! The thread on which a store talks to etcd.
//!
//! An operation takes several round trips. On the caller's runtime, the release of a dropped guard would stand still for as long as
//! the task blocks its thread, and the connection would end with that runtime.

use std::convert::Infallible;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::base::env::{Env, spawn, spawn_thread};
use crate::base::error::{Error, ErrorKind, Result};

/// How long the thread outlives its store, so that it can still revoke leases and grant the lock to waiters.
const LINGER: Duration = Duration::from_secs(1);

pub(super) enum Worker {
    Thread {
        runtime: Handle,
        /// The thread ends when this is dropped.
        _alive: oneshot::Sender<Infallible>,
    },
    /// The program's own client has its connection in the program's runtime, so a thread would gain nothing.
    Caller,
}

impl Worker {
    pub(super) async fn start() -> Result<Self> {
        let ((_alive, dropped), (started, runtime)) = (oneshot::channel(), oneshot::channel());
        let run = move || match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(async {
                let _ = started.send(Ok(Handle::current()));
                let _ = dropped.await;
                Env::system().sleep(LINGER).await;
            }),
            Err(error) => _ = started.send(Err(error)),
        };
        let refused = |error| {
            let message =
                format!("the thread for etcd cannot start: {error}. Raise the limits on threads and open files");
            Error::with_source(ErrorKind::Unavailable, message, error)
        };
        spawn_thread("tenure-etcd", run).map_err(refused)?;
        let runtime = runtime.await.unwrap_or_else(|ended| Err(std::io::Error::other(ended))).map_err(refused)?;
        Ok(Self::Thread { runtime, _alive })
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Option<JoinHandle<()>> {
        let _entered = if let Self::Thread { runtime, .. } = self { Some(runtime.enter()) } else { None };
        spawn(task)
    }

    /// Begins `work` at the first poll. It goes on without further polls, and stops when this future is dropped.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        if let Self::Caller = self {
            return work.await;
        }
        let (mut done, result) = oneshot::channel();
        self.spawn(async move {
            tokio::select! {
                biased;
                () = done.closed() => {}
                result = work => drop(done.send(result)),
            }
        });
        let panicked = |_| Err(Error::new(ErrorKind::NoReply, "the task that asked etcd has panicked. Try again"));
        result.await.unwrap_or_else(panicked)
    }
}
