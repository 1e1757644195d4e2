//! A granted lock, and how it is released.
//!
//! ```text
//!   release ─▶ another guard shares the hold ─────────────▶ it keeps the hold
//!          ├─▶ the next task of this process may have it ──▶ passed on
//!          └─▶ else the store, in the background if the guard was dropped
//! ```

use std::sync::Arc;
use std::time::Duration;

use crate::acquire::ClientCore;
use crate::base::env::{NEVER, Trace};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::health::Estimate;
use crate::base::loss::Loss;
use crate::hold::hold::Hold;
use crate::hold::holds::releasing;
use crate::hold::state::Granted;
use crate::hold::terms::Terms;
use crate::record::{Op, Outcome, Owner, Reply, RequestId, Role};
use crate::store::ask;
use crate::telemetry::event::EventKind;
use crate::telemetry::span;
use tenure_fence::Fence;

/// A granted lock in the hands of one guard. Dropping it releases the lock in the background.
#[derive(Debug)]
pub(crate) struct HeldLock {
    pub(crate) client: Arc<ClientCore>,
    pub(crate) owner: Option<Owner>,
    pub(crate) hold: Hold,
    /// For a mutex, the number of its task at the front of the local queue.
    task: Option<u64>,
    stage: Stage,
    /// How the hold was lost before it was released.
    lost: Option<Loss>,
    /// The span of the hold, which ends when the store has answered the release.
    span: Trace,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Held,
    /// The hold has ended here, and still has to be released in the store.
    Ended,
    Released,
}

impl HeldLock {
    pub(crate) fn new(client: Arc<ClientCore>, owner: Option<Owner>, hold: Hold, task: Option<u64>) -> Self {
        Self { client, owner, hold, task, stage: Stage::Held, lost: None, span: Trace::default() }
    }

    /// A guard without a lock, as a fallback handler may choose: nothing is renewed or released.
    pub(crate) fn unlocked(client: Arc<ClientCore>, terms: Arc<Terms>) -> Self {
        let env = &client.store.env;
        let (id, now, fence) = (RequestId::new(env.bits()), env.now(), Fence::NONE);
        let granted =
            Granted { id, fence, now, deadline: NEVER, ambiguous: false, store_clock: None, is_wanted: false };
        let hold = Hold::new(env, terms, granted, Estimate::default(), 0, Duration::ZERO);
        Self::new(client, None, hold, None)
    }

    /// The same hold, for a guard that never releases it. That guard sees the end of the hold when this one is released.
    pub(crate) fn view(&self) -> Self {
        let mut view = Self::new(self.client.clone(), self.owner.clone(), self.hold.clone(), None);
        view.stage = Stage::Released;
        view
    }

    pub(crate) fn is_unlocked(&self) -> bool {
        !self.hold.shared.has_lock()
    }

    pub(crate) fn held_for(&self) -> Duration {
        self.client.store.env.now() - self.hold.since
    }

    /// Releases the lock. If it fails, or its future is dropped, the release goes on in the background.
    pub(crate) async fn release(mut self) -> Result<()> {
        self.client.store.process.check()?;
        let Some(op) = self.begin_release() else { return self.result() };
        let (store, terms) = (&self.client.store, &self.hold.shared.terms);
        let span = span::release(&self.span, &terms.key, self.hold.fence, || self.held_for());
        let reply = span.around(ask::release(store, &terms.key, op, terms.op_timeout)).await;
        self.end_release(reply)
    }

    /// Ends the hold here. Returns the operation that releases it in the store, unless another guard or task has it
    /// now.
    pub(crate) fn begin_release(&mut self) -> Option<Op> {
        // After a fork, the lock is the parent's.
        if self.stage == Stage::Released || self.client.store.process.is_inherited() {
            return None;
        }
        let client = &self.client;
        self.stage = Stage::Released;
        if !client.sharing.leave(self.owner.as_ref(), &self.hold) {
            self.lost = client.holds.loss(&self.hold);
            self.report(true);
            return None;
        }
        if self.task.is_some_and(|task| client.queue.release(&client.holds, task, &self.hold)) {
            return None;
        }
        match client.holds.finish(&self.hold) {
            Ok(span) => self.span = span,
            Err(loss) => self.lost = Some(loss),
        }
        if self.is_unlocked() {
            self.hold.shared.exit_limit.lift();
            return None;
        }
        self.stage = Stage::Ended;
        Some(Op::Release(self.hold.release_op()))
    }

    /// What the store's reply to the release means.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`] if the hold was over before; else that of the store.
    pub(crate) fn end_release(&mut self, reply: Result<Reply>) -> Result<()> {
        if reply.is_err() {
            // An earlier loss matters more than a store that is away.
            self.result()?;
        }
        let was_ours = reply?.outcome == Outcome::NotHeld { was: Role::Holder };
        self.stage = Stage::Released;
        self.report(was_ours);
        if was_ours {
            self.hold.shared.exit_limit.lift();
        } else {
            self.lost.get_or_insert(Loss::Gone);
            self.hold.shared.exit_limit.note_loss();
        }
        self.result()
    }

    /// # Errors
    ///
    /// [`ErrorKind::Lost`] if the hold was lost before it was released.
    pub(crate) fn result(&self) -> Result<()> {
        self.lost.map_or(Ok(()), |loss| Err(self.lost_error(loss)))
    }

    pub(crate) fn lost_error(&self, loss: Loss) -> Error {
        if let Err(inherited) = self.client.store.process.check() {
            return inherited;
        }
        Error::new(ErrorKind::Lost, format!("the lock {:?} is no longer held: {loss}", self.hold.key()))
    }

    /// Reports the release, unless the loss was reported before.
    fn report(&self, was_ours: bool) {
        if self.lost.is_none() {
            let event = EventKind::Released { held: self.held_for(), was_ours };
            self.client.holds.report(&self.hold.shared, &self.span, event);
        }
    }

    /// The hold, which nobody renews or releases from now on.
    pub(crate) fn into_hold(mut self) -> Hold {
        self.begin_release();
        self.stage = Stage::Released;
        self.hold.shared.exit_limit.lift();
        self.hold.clone()
    }
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        if self.stage == Stage::Held {
            self.begin_release();
        }
        // One that ended by `max_hold` is being released already.
        if self.stage == Stage::Ended && self.lost != Some(Loss::MaxHold) {
            let held = self.lost.is_none().then(|| self.held_for());
            releasing::release_hold(&self.client.holds, &self.hold, held, self.span.clone());
        }
    }
}
