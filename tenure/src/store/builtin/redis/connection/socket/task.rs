//! The socket's task, which runs on tenure's own thread. The connection ends with it.
//!
//! The socket's *driver* reads all replies, and writes what the calling tasks haven't written themselves. That is
//! normally this task. During a [loan](Loan), it's a task on the program's runtime, the *borrower*.
//!
//! ```text
//!                            a direct operation uses the socket
//!   the socket's task ────────────────────────────────────────────────▶ the borrower
//!                     ◀────────────────────────────────────────────────
//!                       the loan is over, a reply is overdue by a tick,
//!                       a write would block, an error, or the borrower is dropped
//! ```
//!
//! Ending a loan needs no help from the borrower, and a borrower only moves bytes and wakes tasks. It leaves pushes to
//! the socket's task, because they may reach the application's code.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures_util::FutureExt;
use tokio::runtime;
use tokio::sync::mpsc::UnboundedReceiver;
use tracing::Level;

use super::buffered::Buffered;
use super::{Event, OnEvent, Push, Shared};
use crate::base::env::{self, Loan, TICK};
use crate::base::sync::lendable::{InUse, Turn};
use crate::store::shared::net::tls;

const TICKS_TO_WAIT_FOR_STREAM: u32 = 100;

pub(super) struct Task {
    pub(super) shared: Arc<Shared>,
    pub(super) on_event: OnEvent,
    pub(super) pushes: UnboundedReceiver<Push>,
}

struct Borrower {
    runtime: runtime::Id,
    /// Its task owns this. A `JoinHandle` would keep a dropped runtime's descriptors open.
    is_alive: Weak<()>,
}

/// Why a driver has stopped.
enum Stop {
    /// Its turn is over, or we have closed the connection.
    Dismissed,
    StreamIsInUse,
    /// The stream is full or broken.
    CannotWrite,
    /// [`Buffered::read_error`] says why.
    CannotRead,
}

impl Task {
    pub(super) async fn run(mut self) {
        let deliver_pushes = async {
            while let Some(push) = self.pushes.recv().await {
                (self.on_event)(Event::Pushed(push));
                // A loan makes each notification wake one more thread, which slows down a contended lock.
                let loan = self.shared.state.lock().loan.clone();
                if let Some(loan) = loan {
                    loan.end();
                }
            }
        };
        let result = tokio::select! {
            biased;
            result = drive_or_lend(&self.shared) => result,
            // `shared` keeps the channel open.
            () = deliver_pushes => Ok(()),
            never = self.shared.watch_for_silence() => never,
        };

        while let Ok(push) = self.pushes.try_recv() {
            (self.on_event)(Event::Pushed(push));
        }
        if let Err(error) = result {
            let mut state = self.shared.state.lock();
            state.tls_error = tls::copy_failure(&error);
            // If the connection was already closed, keep the first reason.
            state.ended.get_or_insert(error.kind());
            drop(state);
            env::log(Level::DEBUG, move || tracing::debug!(%error, "a connection to Redis has ended"));
        }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.shared.stream.close();
        // Tell the owner before rejecting requests. Otherwise it would keep handing out this socket, failing requests
        // that could have waited for the next connection.
        (self.on_event)(Event::Ended);
        self.shared.close();
    }
}

/// Runs until the connection ends. Returns `Ok` if we closed it.
async fn drive_or_lend(shared: &Arc<Shared>) -> io::Result<()> {
    let mut last_borrower = None;
    let mut turn = Turn::default();
    loop {
        let loan = tokio::select! {
            biased;
            result = drive_to_the_end(shared, turn) => return result,
            loan = next_loan(shared) => loan,
        };
        // Borrowers would pile up in a runtime that nobody drives.
        let is_still_waiting = |last: &Borrower| last.runtime == loan.runtime.id() && last.is_alive.strong_count() > 0;
        if !loan.is_over() && !last_borrower.as_ref().is_some_and(is_still_waiting) {
            last_borrower = Some(lend(shared, &loan).await);
        }
        loan.end();
        shared.state.lock().loan = None;

        turn = shared.stream.begin_turn();
        loop {
            let Some(mut buffered) = take_or_give_up(shared, turn).await? else { return Ok(()) };
            if buffered.stream.move_to_current_runtime().is_ok() || shared.state.lock().is_closed {
                break;
            }
            // The kernel is short of memory. Until that changes, the connection just looks silent.
            drop(buffered);
            shared.env.sleep(TICK).await;
        }
    }
}

/// Waits for the stream. Returns `None` if the turn is over.
///
/// # Errors
///
/// Fails if a thread of the program was stopped or starved while using the stream, so that renewals get a new connection.
async fn take_or_give_up(shared: &Shared, turn: Turn) -> io::Result<Option<InUse<'_, Box<Buffered>>>> {
    // Count ticks rather than time, which also passes while the whole process is frozen.
    for _ in 0..TICKS_TO_WAIT_FOR_STREAM {
        if let Some(stream) = shared.env.timeout(TICK, shared.stream.take(turn)).await {
            return Ok(stream);
        }
    }
    Err(io::Error::from(io::ErrorKind::ConnectionReset))
}

/// Drives the socket, and deals with what a borrower can't.
///
/// # Cancel safety
///
/// The next driver continues where this one has stopped.
async fn drive_to_the_end(shared: &Shared, turn: Turn) -> io::Result<()> {
    loop {
        let stop = drive(shared, turn).await;
        let Some(mut stream) = take_or_give_up(shared, turn).await? else { return Ok(()) };
        match stop {
            Stop::Dismissed => return Ok(()),
            Stop::StreamIsInUse => {}
            Stop::CannotRead => return stream.read_error.take().map_or(Ok(()), Err),
            Stop::CannotWrite => finish_writing(shared, &mut stream).await?,
        }
    }
}

async fn finish_writing(shared: &Shared, stream: &mut Buffered) -> io::Result<()> {
    let limit = shared.server.adaptive_timeout(shared.response_timeout);
    let Some(written) = shared.env.timeout(limit, poll_fn(|context| stream.poll_write(context))).await else {
        return Err(io::Error::from(io::ErrorKind::TimedOut));
    };
    if written.is_err() {
        // The server may have said why before it hung up.
        match shared.env.timeout(limit, poll_fn(|context| stream.poll_read(context))).await {
            Some(Err(error)) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
            _ => shared.deliver(stream)?,
        }
    }
    written
}

/// What the socket's task and a borrower both do.
async fn drive(shared: &Shared, turn: Turn) -> Stop {
    loop {
        let under_way = match poll_fn(|context| poll_read_until_unsent(shared, turn, context)).await {
            Ok(under_way) => under_way,
            Err(stop) => return stop,
        };
        // With several requests in flight, more commands are likely to follow. Yield so that they can share this write.
        if under_way > 1 {
            tokio::task::yield_now().await;
        }

        let written = poll_fn(|context| {
            Poll::Ready(take_now(shared, turn, context).map(|mut stream| shared.write_now(&mut stream)))
        });
        match written.await {
            Ok(true) => {}
            Ok(false) => return Stop::CannotWrite,
            Err(stop) => return stop,
        }
    }
}

fn take_now<'a>(shared: &'a Shared, turn: Turn, context: &Context<'_>) -> Result<InUse<'a, Box<Buffered>>, Stop> {
    match shared.stream.poll_take(turn, context) {
        Poll::Ready(Some(stream)) => Ok(stream),
        Poll::Ready(None) => Err(Stop::Dismissed),
        Poll::Pending => Err(Stop::StreamIsInUse),
    }
}

/// Delivers replies until there's something to write, and then returns the number of requests in flight.
fn poll_read_until_unsent(shared: &Shared, turn: Turn, context: &mut Context<'_>) -> Poll<Result<usize, Stop>> {
    let mut stream = take_now(shared, turn, context)?;
    while stream.read_error.is_none()
        && let Poll::Ready(read) = stream.poll_read(context)
    {
        stream.read_error = read.and_then(|()| shared.deliver(&mut stream)).err();
    }

    let state = shared.state.lock();
    if state.is_closed {
        Poll::Ready(Err(Stop::Dismissed))
    } else if stream.read_error.is_some() {
        Poll::Ready(Err(Stop::CannotRead))
    } else if state.has_unsent() || stream.has_outgoing() {
        Poll::Ready(Ok(state.silence.under_way()))
    } else {
        Poll::Pending
    }
}

/// The borrower's task.
async fn borrow(shared: Arc<Shared>, turn: Turn, _is_alive: Arc<()>) {
    let mut work = pin!(async {
        while let Some(mut buffered) = shared.stream.take(turn).await
            && buffered.stream.move_to_current_runtime().is_ok()
        {
            drop(buffered);
            let Stop::StreamIsInUse = drive(&shared, turn).await else { return };
        }
    });
    // A forked child may keep running its parent's runtime, but the connection belongs to the parent.
    poll_fn(|context| if shared.process.has_forked() { Poll::Pending } else { work.poll_unpin(context) }).await;
}

async fn next_loan(shared: &Shared) -> Arc<Loan> {
    loop {
        shared.wake_lender.notified().await;
        if let Some(loan) = &shared.state.lock().loan {
            return loan.clone();
        }
    }
}

/// Makes a new task on the loan's runtime the driver. Returns when its turn should end.
async fn lend(shared: &Arc<Shared>, loan: &Loan) -> Borrower {
    let turn = shared.stream.begin_turn();
    let is_alive = Arc::new(());
    let borrower = Borrower { runtime: loan.runtime.id(), is_alive: Arc::downgrade(&is_alive) };
    let mut task = loan.runtime.spawn(borrow(shared.clone(), turn, is_alive).boxed());
    loop {
        let has_stopped = shared.env.timeout(TICK, &mut task).await.is_some();
        // We can't tell a blocked borrower from a slow server, but a slow server gains nothing from a loan anyway.
        let is_stalled = shared.state.lock().silence.quiet_for(shared.env.now()) >= TICK;
        if has_stopped || is_stalled || loan.is_over() {
            return borrower;
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::pin::Pin;
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
    use tokio::sync::Notify;

    use super::*;
    use crate::base::env::{Env, Executor, Lender, Lending};
    use crate::store::builtin::redis::connection::socket::Socket;
    use crate::store::builtin::redis::connection::stream::Stream;

    const PATIENCE: Duration = Duration::from_secs(60);

    /// Stops the thread that writes to it until the connection has ended.
    struct StopsWriter {
        has_stopped: Arc<Notify>,
        has_ended: mpsc::Receiver<()>,
        has_ended_in_time: mpsc::Sender<bool>,
    }

    impl Stream for StopsWriter {
        fn move_to_current_runtime(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl AsyncRead for StopsWriter {
        fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    impl AsyncWrite for StopsWriter {
        fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            if !env::is_own_thread() {
                self.has_stopped.notify_one();
                self.has_ended_in_time.send(self.has_ended.recv_timeout(PATIENCE).is_ok()).unwrap();
            }
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// Returns whether the connection has ended while the caller was stopped, or `None` if the socket's task happened to
    /// have the stream and wrote the command itself.
    async fn ends_during_stopped_write(lending: Lending) -> Option<bool> {
        let (end, has_ended) = mpsc::channel();
        let (has_ended_in_time, result) = mpsc::channel();
        let has_stopped = Arc::new(Notify::new());
        let on_event = Box::new(move |_| _ = end.send(()));
        let stream = Box::new(StopsWriter { has_stopped: has_stopped.clone(), has_ended, has_ended_in_time });
        let socket = Arc::new(Socket::new(Env::system(), "", stream, 2 * PATIENCE, on_event));
        let send = async move || Ok(socket.send(&[redis::cmd("PING")]).await);
        Env::system().sleep(Duration::from_millis(10)).await;

        let renew = send.clone();
        Executor::OwnThread.spawn(async move {
            has_stopped.notified().await;
            let _ = renew().await;
        });
        let direct = Arc::new(Lender::new(lending)).note_operation();
        let _sending = Executor::OwnThread.start_with(direct, || async move { send().await });
        result.try_recv().ok()
    }

    #[tokio::test]
    async fn a_connection_is_given_up_if_the_programs_thread_stops_in_a_write() {
        for lending in [Lending::Always, Lending::Never] {
            let mut has_ended = None;
            for _ in 0..100 {
                if has_ended.is_none() {
                    has_ended = ends_during_stopped_write(lending).await;
                }
            }
            assert_eq!(has_ended, Some(true), "{lending:?}");
        }
    }
}
