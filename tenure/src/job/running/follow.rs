//! The loop that follows a job's schedule, in a program and in `tenure cron`.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::mpsc::unbounded_channel;
use tokio::sync::watch;
use tokio::task::coop::unconstrained;

use super::head_start::Mode;
use super::notice::{Notice, Notices};
use super::scheduler::{Launch, Order, Scheduler};
use super::slot::Slot;
use crate::base::error::Result;
use crate::job::stored::gaps::GapReason;

/// Starts the attempts of one job.
pub trait Launcher {
    /// How it takes the job's lock, and what a permanent error does.
    const MODE: Mode;
    /// What a launch needs besides a slot that is due: the job's lock in a program, and room for a process in a daemon.
    type Turn;

    /// Waits for the turn. A timeout makes the scheduler read the job again.
    fn wait_for_turn(&self, slot: &Slot) -> impl Future<Output = Result<Self::Turn>>;

    /// Tries to make an attempt, and waits until it has ended.
    fn launch(&self, slot: Slot, turn: Self::Turn) -> impl Future<Output = Launch>;

    /// Reports something that the scheduler has noticed.
    fn notify(&self, notice: Notice);
}

/// The job's latest order. `None` suspends the schedule, and dropping the sender ends it.
type Orders = watch::Receiver<Option<Order>>;

/// Launches each slot that is due, one at a time, until `orders` is closed and the last run has ended.
///
/// A new order never affects a run in progress. Sending the same one again makes the scheduler read the job.
///
/// # Errors
///
/// In a program, those that waiting cannot help with, as for [`Job::run`](crate::job::Job::run).
///
/// # Cancel safety
///
/// Dropping the future drops the launch that is in progress.
pub async fn follow(orders: watch::Receiver<Option<Order>>, launcher: &impl Launcher) -> Result<()> {
    let (sender, mut notices) = unbounded_channel();
    let pass_on_notices = async {
        while let Some(notice) = notices.recv().await {
            launcher.notify(notice);
        }
        pending::<!>().await
    };
    let result = tokio::select! {
        biased;
        result = launch_due_slots(orders, launcher, Notices(sender)) => result,
        never = pass_on_notices => never,
    };
    while let Ok(notice) = notices.try_recv() {
        launcher.notify(notice);
    }
    result
}

async fn launch_due_slots<L: Launcher>(mut orders: Orders, launcher: &L, notices: Notices) -> Result<()> {
    let Some(order) = current_order(&mut orders).await else { return Ok(()) };
    let mut scheduler = Scheduler::new(order, L::MODE, notices);

    while let Some(order) = current_order(&mut orders).await {
        scheduler.obey(order);
        let (slot, turn) = tokio::select! {
            biased;
            _ = orders.changed() => continue,
            due = next_turn(&mut scheduler, launcher) => due?,
        };
        let launch = tokio::select! {
            biased;
            launch = launcher.launch(slot.clone(), turn) => launch,
            never = watch_during_run(&mut scheduler, &mut orders, slot.until_next()) => never,
        };
        scheduler.note_launch(&slot, launch)?;
    }
    Ok(())
}

/// Waits while the schedule is suspended. Returns `None` if it has ended.
async fn current_order(orders: &mut Orders) -> Option<Order> {
    loop {
        orders.has_changed().ok()?;
        if let Some(order) = orders.borrow_and_update().clone() {
            return Some(order);
        }
        orders.changed().await.ok()?;
    }
}

/// Records the slots that come due while our run holds the lock, the first of them after `delay`.
///
/// Nothing is recorded once the schedule has ended, because an operator may then delete the job or change it.
async fn watch_during_run(scheduler: &mut Scheduler, orders: &mut Orders, mut delay: Duration) -> ! {
    while let Some(order) = current_order(orders).await {
        scheduler.obey(order);
        tokio::select! {
            biased;
            _ = orders.changed() => delay = Duration::ZERO,
            never = scheduler.watch(delay, GapReason::Busy) => never,
        }
    }
    pending().await
}

/// Waits, even through outages, until a slot is due and it's our turn.
async fn next_turn<L: Launcher>(scheduler: &mut Scheduler, launcher: &L) -> Result<(Slot, L::Turn)> {
    loop {
        let slot = scheduler.due().await?;
        let ready = match L::MODE {
            Mode::Program => queue_for_lock(scheduler, launcher, slot).await?,
            Mode::Daemon => poll_lock(scheduler, launcher, slot).await?,
        };
        if let Some(ready) = ready {
            return Ok(ready);
        }
    }
}

async fn queue_for_lock<L: Launcher>(
    scheduler: &mut Scheduler,
    launcher: &L,
    slot: Slot,
) -> Result<Option<(Slot, L::Turn)>> {
    let asked_at = slot.plan.env().now();
    let turn = launcher.wait_for_turn(&slot).await;
    scheduler.note_wait_for_lock(asked_at);
    match turn {
        Ok(turn) => return Ok(Some((slot, turn))),
        Err(error) if error.is_timeout() => {
            // The scheduler notes who holds the lock, in case the slot is missed.
            scheduler.is_lock_free(&slot, asked_at).await?;
        }
        Err(error) => scheduler.back_off(error, asked_at)?,
    }
    Ok(None)
}

async fn poll_lock<L: Launcher>(
    scheduler: &mut Scheduler,
    launcher: &L,
    slot: Slot,
) -> Result<Option<(Slot, L::Turn)>> {
    if !scheduler.is_lock_free(&slot, slot.plan.env().now()).await? {
        return Ok(None);
    }
    let mut waiting = pin!(launcher.wait_for_turn(&slot));
    if let Some(turn) = unconstrained(waiting.as_mut()).now_or_never() {
        return Ok(Some((slot.clone(), turn?)));
    }

    let turn = tokio::select! {
        biased;
        turn = waiting => turn?,
        never = scheduler.watch(Duration::ZERO, GapReason::NoRoom) => never,
    };
    // Another machine has often run the slot by now, and asking the store is cheaper than starting a process.
    Ok(scheduler.look().await?.map(|slot| (slot, turn)))
}
