//! A stream and its buffers. These stay together when the socket's driver changes, so no byte is lost.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::store::builtin::redis::connection::stream::Stream;

/// The initial size of the read buffer, which grows as needed.
const READ_BUFFER_BYTES: usize = 16 * 1024;

pub(super) struct Buffered {
    pub(super) stream: Box<dyn Stream>,
    /// Only the first `received_length` bytes count. The rest stay initialised for the next read.
    received: Vec<u8>,
    received_length: usize,
    outgoing: Vec<u8>,
    /// How much of `outgoing` the stream has accepted.
    written_length: usize,
    /// Why reading has failed. A stream may only report that once, and the socket's task has to learn of it.
    pub(super) read_error: Option<io::Error>,
}

impl Buffered {
    pub(super) fn new(stream: Box<dyn Stream>) -> Self {
        let received = vec![0; READ_BUFFER_BYTES];
        Self { stream, received, received_length: 0, outgoing: Vec::new(), written_length: 0, read_error: None }
    }

    /// Reads once. The end of the stream is an error.
    pub(super) fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.received_length == self.received.len() {
            self.received.resize(2 * self.received_length, 0);
        }
        let mut free_space = ReadBuf::new(&mut self.received[self.received_length..]);
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut free_space))?;

        let count = free_space.filled().len();
        self.received_length += count;
        Poll::Ready(if count == 0 { Err(io::Error::from(io::ErrorKind::UnexpectedEof)) } else { Ok(()) })
    }

    pub(super) fn received(&self) -> &[u8] {
        &self.received[..self.received_length]
    }

    pub(super) fn discard_received(&mut self, count: usize) {
        if count > 0 {
            self.received.copy_within(count..self.received_length, 0);
            self.received_length -= count;
        }
    }

    /// Takes all of `bytes`, to write them after the earlier ones.
    pub(super) fn add_outgoing(&mut self, bytes: &mut Vec<u8>) {
        if self.outgoing.is_empty() {
            std::mem::swap(&mut self.outgoing, bytes);
        } else {
            self.outgoing.append(bytes);
        }
    }

    pub(super) fn has_outgoing(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Writes all outgoing bytes.
    pub(super) fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut stream = Pin::new(&mut self.stream);
        while self.written_length < self.outgoing.len() {
            let count = ready!(stream.as_mut().poll_write(context, &self.outgoing[self.written_length..]))?;
            if count == 0 {
                return Poll::Ready(Err(io::Error::from(io::ErrorKind::WriteZero)));
            }
            self.written_length += count;
        }
        // Without a flush, TLS may keep the last bytes in its buffer.
        ready!(stream.poll_flush(context))?;

        self.outgoing.clear();
        self.written_length = 0;
        Poll::Ready(Ok(()))
    }
}
