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
use std::task::{Context, Poll, ready};

use futures_util::FutureExt;
use tokio::runtime;
use tokio::sync::mpsc::UnboundedReceiver;
use tracing::Level;

use super::buffered::Buffered;
use super::lendable::Turn;
use super::{Event, OnEvent, Push, Shared};
use crate::base::env::{self, Loan, TICK};
use crate::store::shared::net::tls;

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
        if !last_borrower.as_ref().is_some_and(is_still_waiting) {
            last_borrower = Some(lend(shared, &loan).await);
        }
        loan.end();
        shared.state.lock().loan = None;

        turn = shared.stream.begin_turn();
        // This fails if the kernel is short of memory. Until it works, the connection just looks silent.
        while let Some(Err(_)) = move_stream_here(shared, turn).await {
            if shared.state.lock().is_closed {
                return Ok(());
            }
            shared.env.sleep(TICK).await;
        }
    }
}

/// Drives the socket, and deals with what a borrower can't.
///
/// # Cancel safety
///
/// The next driver continues where this one has stopped.
async fn drive_to_the_end(shared: &Shared, turn: Turn) -> io::Result<()> {
    loop {
        let stop = drive(shared, turn).await;
        let Some(mut stream) = shared.stream.take(turn).await else { return Ok(()) };
        match stop {
            Stop::Dismissed => return Ok(()),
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

        let Some(mut stream) = shared.stream.take(turn).await else { return Stop::Dismissed };
        if !shared.write_now(&mut stream) {
            return Stop::CannotWrite;
        }
    }
}

/// Delivers replies until there's something to write, and then returns the number of requests in flight.
fn poll_read_until_unsent(shared: &Shared, turn: Turn, context: &mut Context<'_>) -> Poll<Result<usize, Stop>> {
    let Some(mut stream) = ready!(shared.stream.poll_take(turn, context)) else {
        return Poll::Ready(Err(Stop::Dismissed));
    };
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

/// Returns `None` if the turn is over.
async fn move_stream_here(shared: &Shared, turn: Turn) -> Option<io::Result<()>> {
    let mut buffered = shared.stream.take(turn).await?;
    Some(buffered.stream.move_to_current_runtime())
}

/// The borrower's task.
async fn borrow(shared: Arc<Shared>, turn: Turn, _is_alive: Arc<()>) {
    let mut work = pin!(async {
        if let Some(Ok(())) = move_stream_here(&shared, turn).await {
            drive(&shared, turn).await;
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
