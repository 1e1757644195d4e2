//! The change of a socket's driver. See `sync/modelled.rs`. The value stands for the stream, and counts what has been
//! written to it.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use loom::future::block_on;
use loom::thread;

use super::{Lendable, Turn};
use crate::base::sync::modelled::{Mutex, model};

struct Socket {
    unsent: Mutex<usize>,
    stream: Lendable<usize>,
}

impl Socket {
    fn new() -> Arc<Self> {
        Arc::new(Self { unsent: Mutex::new(0), stream: Lendable::new(0) })
    }

    fn submit(&self, may_write_now: bool) {
        *self.unsent.lock() += 1;
        if may_write_now && let Some(mut written) = self.stream.try_take() {
            *written += std::mem::take(&mut *self.unsent.lock());
            // In place of the reply, which would wake the driver.
            drop(written);
        }
        self.stream.wake_driver();
    }

    /// Returns `true` once `count` commands have been written, or `false` if the turn ends first.
    fn poll_drive(&self, turn: Turn, count: usize, context: &Context<'_>) -> Poll<bool> {
        let Some(mut written) = ready!(self.stream.poll_take(turn, context)) else { return Poll::Ready(false) };
        *written += std::mem::take(&mut *self.unsent.lock());
        if *written == count { Poll::Ready(true) } else { Poll::Pending }
    }

    /// loom reports a deadlock if a wakeup is lost.
    fn drive(&self, turn: Turn, count: usize) -> bool {
        block_on(poll_fn(|context| self.poll_drive(turn, count, context)))
    }
}

#[test]
fn model_a_command_is_written_although_the_borrower_never_runs_again() {
    for may_write_now in [false, true] {
        model(move || {
            let socket = Socket::new();
            let lent_turn = socket.stream.begin_turn();
            let borrower = thread::spawn({
                let socket = socket.clone();
                move || _ = socket.poll_drive(lent_turn, usize::MAX, &Context::from_waker(Waker::noop()))
            });
            let caller = thread::spawn({
                let socket = socket.clone();
                move || socket.submit(may_write_now)
            });

            assert!(socket.drive(socket.stream.begin_turn(), 1));
            borrower.join().unwrap();
            caller.join().unwrap();
        });
    }
}

#[test]
fn model_a_borrower_stops_once_its_turn_is_over_and_leaves_the_stream_behind() {
    model(|| {
        let socket = Socket::new();
        let lent_turn = socket.stream.begin_turn();
        let borrower = thread::spawn({
            let socket = socket.clone();
            move || socket.drive(lent_turn, usize::MAX)
        });

        socket.submit(false);
        assert!(socket.drive(socket.stream.begin_turn(), 1));
        assert!(!borrower.join().unwrap());
    });
}

#[test]
fn model_closing_drops_a_stream_that_is_in_use() {
    model(|| {
        let stream = Arc::new(());
        let lendable = Arc::new(Lendable::new(stream.clone()));
        let caller = thread::spawn({
            let lendable = lendable.clone();
            move || drop(lendable.try_take())
        });

        lendable.close();
        caller.join().unwrap();
        assert_eq!(Arc::strong_count(&stream), 1);
    });
}
