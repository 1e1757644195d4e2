//! The byte stream underneath a socket. On Linux, it can move from one runtime to another.

use std::io;

use tokio::io::{AsyncRead, AsyncWrite};

/// A TCP or Unix connection, perhaps with TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {
    /// Makes the current runtime watch the stream, instead of the one that has so far. An error changes nothing.
    fn move_to_current_runtime(&mut self) -> io::Result<()> {
        Err(io::Error::from(io::ErrorKind::Unsupported))
    }
}

#[cfg(feature = "tls")]
impl<S: Stream> Stream for crate::store::shared::net::tls::Encrypted<S> {
    fn move_to_current_runtime(&mut self) -> io::Result<()> {
        let (stream, _tls_state) = self.get_mut();
        stream.move_to_current_runtime()
    }
}

#[cfg(target_os = "linux")]
mod movable;
#[cfg(target_os = "linux")]
pub(super) use self::movable::{from_tcp, from_unix};

#[cfg(not(target_os = "linux"))]
impl Stream for tokio::net::TcpStream {}

#[cfg(not(target_os = "linux"))]
pub(super) fn from_tcp(stream: tokio::net::TcpStream) -> io::Result<impl Stream> {
    Ok(stream)
}

#[cfg(all(unix, not(target_os = "linux")))]
impl Stream for tokio::net::UnixStream {}

#[cfg(all(unix, not(target_os = "linux")))]
pub(super) fn from_unix(stream: tokio::net::UnixStream) -> io::Result<impl Stream> {
    Ok(stream)
}
