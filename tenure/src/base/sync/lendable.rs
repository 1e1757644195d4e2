//! A value that one task, its *driver*, attends to, and that any task may use briefly. The driver can be replaced
//! without its help.
//!
//! Whoever uses the value takes it out, so nobody ever blocks on a thread that has stopped in the middle of a system
//! call.

use std::ops::{Deref, DerefMut};
use std::task::{Context, Poll, Waker};

use super::modelled::Mutex;

pub(crate) struct Lendable<T>(Mutex<State<T>>);

struct State<T> {
    /// `None` while it's in use, and after [`Lendable::close`].
    value: Option<T>,
    turn: Turn,
    /// `None` if the driver has been woken since it last asked for the value.
    driver: Option<Waker>,
    /// The driver has found the value in use.
    is_awaited: bool,
    is_closed: bool,
}

/// Identifies one driver's time in charge. The default is the first driver's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Turn(u64);

/// Puts the value back when it's dropped.
pub(crate) struct InUse<'a, T> {
    lendable: &'a Lendable<T>,
    /// Only `None` during the drop.
    value: Option<T>,
}

impl<T> Lendable<T> {
    pub(crate) fn new(value: T) -> Self {
        let turn = Turn::default();
        Self(Mutex::new(State { value: Some(value), turn, driver: None, is_awaited: false, is_closed: false }))
    }

    /// Takes the value unless it's in use.
    pub(crate) fn try_take(&self) -> Option<InUse<'_, T>> {
        let value = self.0.lock().value.take()?;
        Some(InUse { lendable: self, value: Some(value) })
    }

    /// Takes the value for a driver, or returns `None` if its turn is over. Otherwise, the driver is woken by the next
    /// [`wake_driver`](Self::wake_driver) or [`begin_turn`](Self::begin_turn).
    pub(crate) fn poll_take(&self, turn: Turn, context: &Context<'_>) -> Poll<Option<InUse<'_, T>>> {
        let mut state = self.0.lock();
        if state.turn != turn || state.is_closed {
            return Poll::Ready(None);
        }
        if !state.driver.as_ref().is_some_and(|driver| driver.will_wake(context.waker())) {
            state.driver = Some(context.waker().clone());
        }

        let value = state.value.take();
        state.is_awaited = value.is_none();
        if value.is_none() { Poll::Pending } else { Poll::Ready(Some(InUse { lendable: self, value })) }
    }

    #[cfg(feature = "redis")]
    pub(crate) async fn take(&self, turn: Turn) -> Option<InUse<'_, T>> {
        std::future::poll_fn(|context| self.poll_take(turn, context)).await
    }

    /// Call this after leaving work for the driver. A driver must take the value before it looks for work.
    pub(crate) fn wake_driver(&self) {
        let driver = self.0.lock().driver.take();
        wake(driver);
    }

    /// Ends the current driver's turn, and returns the next driver's.
    pub(crate) fn begin_turn(&self) -> Turn {
        let mut state = self.0.lock();
        state.turn.0 += 1;
        let turn = state.turn;
        let old_driver = state.driver.take();
        drop(state);
        wake(old_driver);
        turn
    }

    /// Ends the last turn. The value is dropped now, or as soon as it's no longer in use.
    pub(crate) fn close(&self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        let value = state.value.take();
        let driver = state.driver.take();
        drop(state);
        drop(value);
        wake(driver);
    }
}

fn wake(driver: Option<Waker>) {
    if let Some(driver) = driver {
        driver.wake();
    }
}

impl<T> Deref for InUse<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.as_ref().expect("only `drop` removes it")
    }
}

impl<T> DerefMut for InUse<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.value.as_mut().expect("only `drop` removes it")
    }
}

impl<T> Drop for InUse<'_, T> {
    fn drop(&mut self) {
        let mut state = self.lendable.0.lock();
        if state.is_closed {
            return;
        }
        state.value = self.value.take();
        let driver = if std::mem::take(&mut state.is_awaited) { state.driver.take() } else { None };
        drop(state);
        wake(driver);
    }
}

#[cfg(all(test, loom))]
#[path = "../../loom/lendable.rs"]
mod model;
