//! A stream that moves between runtimes without a second descriptor, so that a process that has run out of them keeps
//! its locks. tokio's own streams won't do: they close the connection if the new runtime refuses it.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::unix::{AsyncFd, AsyncFdReadyGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime;

use super::Stream;
use crate::base::env;

/// A Unix socket takes the same system calls as a TCP one.
type Socket = Arc<TcpStream>;

struct Movable {
    watched: AsyncFd<Socket>,
    runtime: Option<runtime::Id>,
}

pub(crate) fn from_tcp(stream: tokio::net::TcpStream) -> io::Result<impl Stream> {
    Movable::new(Arc::new(stream.into_std()?))
}

pub(crate) fn from_unix(stream: tokio::net::UnixStream) -> io::Result<impl Stream> {
    Movable::new(Arc::new(OwnedFd::from(stream.into_std()?).into()))
}

impl Movable {
    fn new(socket: Socket) -> io::Result<Self> {
        #[expect(
            deprecated,
            reason = "its successor is unsafe, and the `Arc` keeps the descriptor open as both require"
        )]
        let watched = AsyncFd::new(socket)?;
        Ok(Self { watched, runtime: env::runtime_id() })
    }

    fn socket(&self) -> &TcpStream {
        self.watched.get_ref()
    }
}

impl Stream for Movable {
    fn move_to_current_runtime(&mut self) -> io::Result<()> {
        // A new registration reports what is ready already, so no event is lost.
        if self.runtime != env::runtime_id() {
            *self = Self::new(self.watched.get_ref().clone())?;
        }
        Ok(())
    }
}

/// Waiting only fails if the runtime is shutting down. The connection is fine then, and will move to another runtime.
fn unless_shut_down(event: Poll<io::Result<AsyncFdReadyGuard<'_, Socket>>>) -> Poll<AsyncFdReadyGuard<'_, Socket>> {
    match event {
        Poll::Ready(Ok(event)) => Poll::Ready(event),
        Poll::Ready(Err(_)) | Poll::Pending => Poll::Pending,
    }
}

impl AsyncRead for Movable {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            let mut event = ready!(unless_shut_down(self.watched.poll_read_ready(context)));
            match self.socket().read(buffer.initialize_unfilled()) {
                Ok(count) => {
                    // A short read has emptied the socket, so save the system call that would confirm it.
                    if 0 < count && count < buffer.remaining() {
                        event.clear_ready();
                    }
                    buffer.advance(count);
                    return Poll::Ready(Ok(()));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => event.clear_ready(),
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }
}

impl AsyncWrite for Movable {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // Write before asking the runtime, which doesn't know yet that a stream it has just been given has room.
        let mut event: Option<AsyncFdReadyGuard<'_, Socket>> = None;
        loop {
            match self.socket().write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result),
            }
            if let Some(mut outdated_event) = event {
                outdated_event.clear_ready();
            }
            event = Some(ready!(unless_shut_down(self.watched.poll_write_ready(context))));
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.socket().shutdown(Shutdown::Write))
    }
}
