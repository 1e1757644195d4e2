//! Runs `--on-failure` for the failures that no run reports: a job is overdue, was interrupted, or cannot be scheduled.

use std::cell::RefCell;
use std::rc::Rc;

use tokio::sync::{Notify, Semaphore};

use super::crontab::Job;
use super::log::Log;
use super::process;
use crate::shared::hook::FailedAttempt;
use crate::shared::store::Choice;

/// How many hooks run at once. After an outage, all lines of a file may be overdue.
const PARALLEL: usize = 8;

/// The hooks that have yet to start. A job's future only adds to them, so a slow hook delays no slot.
pub(super) struct Alerts<'a> {
    store: &'a Choice,
    log: &'a Log,
    waiting: RefCell<Vec<(Rc<Job>, FailedAttempt)>>,
    pub(super) added: Notify,
    room: Semaphore,
}

impl<'a> Alerts<'a> {
    pub(super) fn new(store: &'a Choice, log: &'a Log) -> Self {
        Self { store, log, waiting: RefCell::default(), added: Notify::new(), room: Semaphore::new(PARALLEL) }
    }

    pub(super) fn add(&self, job: Rc<Job>, failed: FailedAttempt) {
        self.waiting.borrow_mut().push((job, failed));
        self.added.notify_one();
    }

    /// A future for each hook that was added since the last call.
    pub(super) fn take(&self) -> impl Iterator<Item = impl Future<Output = ()>> {
        self.waiting.take().into_iter().map(move |(job, failed)| async move {
            let (name, _room) = (&job.name, self.room.acquire().await);
            if let Err(cause) = process::hook(&job, &failed, self.store, self.log).await {
                self.log.say(
                    "hook-failed",
                    Some(name),
                    &format!("the command of --on-failure for {name} failed: {cause}"),
                );
            }
        })
    }
}
