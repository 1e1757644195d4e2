//! Whether a server's grants may be used: never if it's [unfit](Fitness), and not yet if it has just restarted.
//!
//! Every request for a lock asks both questions, so the usual answer costs one atomic load each.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use redis::Value;

use crate::base::env::{Env, Moment, NEVER};
use crate::base::error::Error;
use crate::base::sync::Mutex;
use crate::store::builtin::redis::connection::fitness::Fitness;
use crate::store::builtin::redis::url::AcceptedRisks;

const NOT_HELD_BACK: u64 = 0;
/// How often a client that uses locks checks whether its server is still fit.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);

pub(crate) struct Grants {
    accepted_risks: AcceptedRisks,
    fitness: Mutex<Fitness>,
    /// Whether `fitness` has a refusal.
    is_refused: AtomicBool,
    /// The [`Moment`] from which a lock operation triggers another check of `fitness`.
    next_check: AtomicU64,
    /// A [`Moment`], or [`NOT_HELD_BACK`].
    held_back_until: AtomicU64,
}

impl Grants {
    pub(super) fn new(server: &str, accepted_risks: AcceptedRisks) -> Self {
        Self {
            accepted_risks,
            fitness: Mutex::new(Fitness::of(server)),
            is_refused: AtomicBool::new(false),
            next_check: AtomicU64::new(NEVER.0),
            held_back_until: AtomicU64::new(NOT_HELD_BACK),
        }
    }

    /// The address at which the server was last reached.
    pub(super) fn server(&self) -> String {
        self.fitness.lock().server.clone()
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Acquire)
    }

    pub(crate) fn refusal(&self) -> Option<Error> {
        self.fitness.lock().refusal(self.accepted_risks)
    }

    pub(crate) fn update_fitness(&self, change: impl FnOnce(&mut Fitness)) {
        let mut fitness = self.fitness.lock();
        change(&mut fitness);
        self.is_refused.store(fitness.refusal(self.accepted_risks).is_some(), Ordering::Release);
    }

    /// Records the replies to [`Fitness::questions`].
    pub(crate) fn record_check(&self, memory_info: &Value, replication_info: &Value, now: Moment) {
        self.update_fitness(|fitness| {
            fitness.record(memory_info, replication_info);
            self.schedule_check(fitness, now);
        });
    }

    /// Schedules the check after the one that has just found `fitness`.
    pub(super) fn schedule_check(&self, fitness: &Fitness, now: Moment) {
        // Each denied command would show up in the server's `ACL LOG`.
        let Moment(next) = if fitness.is_question_rejected { NEVER } else { now + CHECK_INTERVAL };
        self.next_check.store(next, Ordering::Relaxed);
    }

    /// Returns `true` to just one caller when a check is due.
    pub(crate) fn claim_check(&self, now: Moment) -> bool {
        let Moment(next) = now + CHECK_INTERVAL;
        let claim = |due| (now >= Moment(due)).then_some(next);
        self.next_check.try_update(Ordering::Relaxed, Ordering::Relaxed, claim).is_ok()
    }

    pub(super) fn hold_back_until(&self, Moment(until): Moment) {
        self.held_back_until.fetch_max(until, Ordering::AcqRel);
    }

    /// How much longer grants are held back. If this is asked after a reply, it's valid for that reply.
    pub(crate) fn held_back_for(&self, env: &Env) -> Option<Duration> {
        let until = self.held_back_until.load(Ordering::Acquire);
        if until == NOT_HELD_BACK {
            return None;
        }

        let now = env.now();
        if now < Moment(until) {
            return Some(Moment(until) - now);
        }
        // Later grants needn't read the clock, unless the server has just restarted again.
        let _ = self.held_back_until.compare_exchange(until, NOT_HELD_BACK, Ordering::AcqRel, Ordering::Acquire);
        None
    }
}
