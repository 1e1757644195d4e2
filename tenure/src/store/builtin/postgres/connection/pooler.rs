//! Finds out whether a connection leads to Postgres itself or to a pooler, in any pooling mode.
//!
//! At login, Postgres announces the process ID of the connection's backend, for use in cancel requests. A pooler
//! accepts the login before it has chosen a backend, so it announces a made-up ID.

use std::future::{Ready, ready};
use std::io;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::TryStreamExt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::SetOnce;
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};
use tokio_postgres::{CancelToken, Client};

use super::user_connection::first_column_of_batch;
use crate::base::env::Executor;

/// Linux has no higher process IDs, and other systems rarely do. PgBouncer's are random, and nearly always higher.
const PLAUSIBLE_PIDS: RangeInclusive<u32> = 1..=1 << 22;

/// Supavisor takes its IDs from a counter, so they can be plausible. But it reports this `application_name` at login,
/// where Postgres echoes the client's.
const SUPAVISOR: &str = "Supavisor";

/// The check of one connection.
#[derive(Clone)]
pub(crate) enum PoolerCheck {
    ObviousPooler,
    Asked { announced_pid: u32, has_own_backend: Arc<SetOnce<bool>> },
}

impl PoolerCheck {
    /// Asks the server for its process ID, without waiting for the reply. The question is pipelined with the
    /// connection's first statement, so it costs no round trip and is answered before that statement can block.
    ///
    /// `reported_name` is the `application_name` that the server reported at login.
    pub(super) async fn start(client: &Client, reported_name: Option<&str>) -> Self {
        // Not every pooler can handle pipelined transactions, so an obvious pooler isn't asked.
        if reported_name == Some(SUPAVISOR) {
            return Self::ObviousPooler;
        }
        let announced = announced_pid(&client.cancel_token()).await.filter(|pid| PLAUSIBLE_PIDS.contains(pid));
        let Some(announced_pid) = announced else { return Self::ObviousPooler };
        let Ok(reply) = client.simple_query_raw("SELECT pg_catalog.pg_backend_pid()").await else {
            return Self::ObviousPooler;
        };

        let has_own_backend = Arc::new(SetOnce::new());
        let verdict = has_own_backend.clone();
        Executor::OwnThread.spawn(async move {
            let rows = first_column_of_batch(reply.try_collect().await);
            let _ = verdict.set(rows.is_ok_and(|rows| rows == [announced_pid.to_string()]));
        });
        Self::Asked { announced_pid, has_own_backend }
    }

    /// This is also true until the server has replied.
    pub(crate) fn may_be_pooler(&self) -> bool {
        match self {
            Self::ObviousPooler => true,
            Self::Asked { has_own_backend, .. } => has_own_backend.get() != Some(&true),
        }
    }

    /// Waits for the server's reply.
    pub(crate) async fn has_own_backend(&self) -> bool {
        match self {
            Self::ObviousPooler => false,
            Self::Asked { has_own_backend, .. } => *has_own_backend.wait().await,
        }
    }

    /// Restricts a `SELECT` without a `WHERE` to the connection's own backend, so that it can change the session before
    /// the check has finished. Returns `None` if there's no such backend.
    pub(super) fn only_on_own_backend(&self, select: &str) -> Option<String> {
        let Self::Asked { announced_pid, .. } = self else { return None };
        // Pgpool-II may announce a standby's backend, which gets none of our writes.
        Some(format!(
            "{select} WHERE pg_catalog.pg_backend_pid() = {announced_pid} AND NOT pg_catalog.pg_is_in_recovery()"
        ))
    }
}

/// tokio-postgres doesn't expose the ID, so this lets it write a cancel request to memory. The request ends with the
/// ID and a secret key, of four bytes each.
async fn announced_pid(token: &CancelToken) -> Option<u32> {
    let mut request = Vec::new();
    token.cancel_query_raw(Recorder(&mut request), SkipHandshake).await.ok()?;
    let (before_key, _key) = request.split_last_chunk::<4>()?;
    before_key.last_chunk().copied().map(u32::from_be_bytes)
}

/// Stands in for a server that accepts TLS, and keeps what it's sent.
struct Recorder<'a>(&'a mut Vec<u8>);

impl AsyncRead for Recorder<'_> {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        const ACCEPTS_TLS: &[u8] = b"S";
        buffer.put_slice(ACCEPTS_TLS);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Recorder<'_> {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.0.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl TlsStream for Recorder<'_> {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

/// A token with `sslmode=require` insists on a TLS connector. This one leaves the request readable.
struct SkipHandshake;

impl<'a> TlsConnect<Recorder<'a>> for SkipHandshake {
    type Stream = Recorder<'a>;
    type Error = !;
    type Future = Ready<Result<Recorder<'a>, !>>;

    fn connect(self, recorder: Recorder<'a>) -> Self::Future {
        ready(Ok(recorder))
    }
}
