//! The history of a scenario: all locks as their holders and the store see them, and the checks of all that happens.
//!
//! The first broken promise is the failure of the scenario. Lines are recorded only when a failed seed is played again.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tenure::Fence;
use tenure::store::Snapshot;
use tokio::time::{Instant, sleep_until};

use crate::hold_view::HoldView;
use crate::judge::evidence::Evidence;
use crate::judge::{FalseAnswer, Reasons, judge};
use crate::lock::{Lock, Method, Requester};
use crate::pending::Pending;
use crate::scenario::{Kind, Scenario, Weather};
use crate::task::TICKS;

pub(crate) struct History {
    pub(crate) start: Instant,
    pub(crate) scenario: Arc<Scenario>,
    recording: bool,
    state: Mutex<State>,
    evidence: Mutex<Evidence>,
}

#[derive(Default)]
pub(crate) struct State {
    lines: Vec<(Duration, String)>,
    failure: Option<String>,
    pub(crate) locks: Vec<Lock>,
    pub(crate) counts: Counts,
    /// How many leases each process acquired. Another process may release them.
    pub(crate) leased: Vec<u64>,
}

/// How often a scenario tested something interesting.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) holds: u64,
    pub(crate) waits: u64,
    pub(crate) lost: u64,
    pub(crate) refused_writes: u64,
    pub(crate) overlaps: u64,
    pub(crate) passed_on: u64,
    /// Holds that their process had kept.
    pub(crate) kept: u64,
    /// Locks that an operator broke.
    pub(crate) broken: u64,
    /// Holds of `lock_all`.
    pub(crate) together: u64,
    /// Leases that were renewed or resumed.
    pub(crate) continued: u64,
}

impl Counts {
    pub(crate) fn add(&mut self, more: &Self) {
        self.holds += more.holds;
        self.waits += more.waits;
        self.lost += more.lost;
        self.refused_writes += more.refused_writes;
        self.overlaps += more.overlaps;
        self.passed_on += more.passed_on;
        self.kept += more.kept;
        self.broken += more.broken;
        self.together += more.together;
        self.continued += more.continued;
    }
}

/// Records a line, if lines are recorded.
macro_rules! log {
    ($history:expr, $($line:tt)*) => {
        if $history.is_recording() {
            $history.line(format_args!($($line)*));
        }
    };
}
pub(crate) use log;

impl History {
    pub(crate) fn new(scenario: Arc<Scenario>, recording: bool) -> Self {
        let locks = scenario.locks.iter().map(|_| Lock::default()).collect();
        let leased = vec![0; scenario.processes.len()];
        let state = Mutex::new(State { locks, leased, ..State::default() });
        Self { start: Instant::now(), scenario, recording, state, evidence: Mutex::default() }
    }

    pub(crate) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub(crate) fn evidence(&self) -> MutexGuard<'_, Evidence> {
        self.evidence.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Judges all answers. After a false one, the lines end with it.
    pub(crate) fn judge(&self) -> Reasons {
        judge(&self.scenario, &self.evidence()).unwrap_or_else(|FalseAnswer { at, what }| {
            self.state().lines.retain(|(time, _)| *time <= at);
            self.fail(what);
            Reasons::new()
        })
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    pub(crate) fn is_recording(&self) -> bool {
        self.recording
    }

    pub(crate) fn line(&self, line: fmt::Arguments<'_>) {
        self.state().lines.push((self.now(), line.to_string()));
    }

    /// A promise was broken.
    pub(crate) fn fail(&self, what: impl Into<String>) {
        let what = what.into();
        log!(self, "BROKEN: {what}");
        self.state().failure.get_or_insert(what);
    }

    pub(crate) fn check(&self, kept: bool, what: impl FnOnce() -> String) {
        if !kept {
            self.fail(what());
        }
    }

    pub(crate) fn count(&self, count: impl FnOnce(&mut Counts)) {
        count(&mut self.state().counts);
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.state().failure.is_some()
    }

    /// The lines, the failure, and the counts.
    pub(crate) fn close(&self) -> (Vec<String>, Option<String>, Counts) {
        let mut state = self.state();
        let lines = state.lines.iter().map(|(at, line)| format!("{:9.3} {line}", at.as_secs_f64())).collect();
        (lines, state.failure.take(), state.counts)
    }

    /// Whether a storm, or what it left behind, could disturb a request at that time.
    pub(crate) fn is_troubled(&self, at: Instant) -> bool {
        self.scenario.weather >= Weather::Storm && at < self.start + self.scenario.clear_at + self.scenario.aftermath()
    }

    /// Waits until nothing is left of a storm.
    pub(crate) async fn storm_over(&self) {
        sleep_until(self.start + self.scenario.clear_at + self.scenario.aftermath()).await;
    }

    /// Begins a request, which lasts until the result is dropped.
    pub(crate) fn request(self: &Arc<Self>, who: Requester) -> Pending {
        Pending::new(self, who)
    }

    /// A holder writes to the protected resource, which checks the fence.
    pub(crate) fn write(&self, lock: usize, fence: Fence) {
        let mut state = self.state();
        let State { locks, counts, .. } = &mut *state;
        let lock = &mut locks[lock];
        let order = lock.order.get(&fence.get()).copied();
        if fence.get() < lock.written.0 || fence == Fence::NONE {
            counts.refused_writes += 1;
            return;
        }
        let last = lock.written.1;
        lock.written = (fence.get(), order.unwrap_or(last).max(last));
        drop(state);
        // Holders that share a lock of a quorum learn of their grants in any order.
        self.check(self.scenario.is_quorum() || order.is_none_or(|order| order >= last), || {
            format!("the resource accepted a write with fence {fence} after one with a later grant")
        });
    }

    /// A guard was released, whether its hold was still valid or not.
    pub(crate) fn released(&self, lock: usize) {
        let mut state = self.state();
        let lock = &mut state.locks[lock];
        lock.check_holds();
        lock.set_idle();
    }

    /// A lease expired. The store may keep its entry a little longer.
    pub(crate) fn expired(&self, lock: usize) {
        self.state().locks[lock].abandoned = true;
        self.released(lock);
    }

    /// Changes [`Lock::unseen`] of a lock.
    pub(crate) fn unseen(&self, lock: usize, more: i32) {
        self.state().locks[lock].unseen += more;
    }

    /// A lease was renewed, resumed, or made a guard.
    pub(crate) fn continued(&self, lock: usize, call: u64, view: HoldView) {
        let mut state = self.state();
        let State { locks, counts, .. } = &mut *state;
        counts.continued += 1;
        let lock = &mut locks[lock];
        let Some(held) = lock.holds.iter_mut().find(|held| held.call == call) else { return };
        (held.over, held.view) = (!view.is_held(), view);
        let (weight, limit) = (lock.weight(), u64::from(held_limit(lock, call)));
        drop(state);
        let overlap = weight > limit && !self.scenario.may_overlap();
        self.check(!overlap, || {
            format!("a lease was continued beside other holds: {weight} permits of {limit} are held")
        });
    }

    /// A hold was reported as lost. The store may keep its entry a little longer.
    pub(crate) fn lost(&self, lock: usize) {
        let mut state = self.state();
        state.counts.lost += 1;
        state.locks[lock].abandoned = true;
        drop(state);
        self.released(lock);
    }

    /// A release of that process has ended its hold at that node.
    pub(crate) fn ended_by_release(&self, lock: usize, process: usize, node: usize, fence: u64) {
        self.state().locks[lock].released_at.entry((process, fence)).or_default().insert(node);
    }

    /// A process reports that the store no longer had its hold. That is false if its own release has ended the hold.
    pub(crate) fn check_gone(&self, lock: usize, process: usize, fence: Fence) {
        let nodes = self.state().locks[lock].released_at.get(&(process, fence.get())).map_or(0, BTreeSet::len);
        let needed = match self.scenario.locks[lock].kind {
            _ if self.scenario.is_ring => 1,
            Kind::Semaphore(_) => self.scenario.nodes,
            Kind::Mutex | Kind::ReadWrite => self.scenario.nodes / 2 + 1,
        };
        self.check(nodes < needed, || {
            format!("p{process} reports a loss of fence {fence}, which it has released itself")
        });
    }

    /// The clocks of all processes are about to jump ahead by `time`.
    pub(crate) fn suspend(&self, time: Duration) {
        for held in self.state().locks.iter_mut().flat_map(|lock| &mut lock.holds) {
            held.over |= held.view.remaining() <= time;
        }
    }

    /// An operator breaks a lock just now. Later grants have that fence at least.
    pub(crate) fn broken(&self, lock: usize, fence: u64) {
        let (mut state, now) = (self.state(), Instant::now());
        state.counts.broken += 1;
        let lock = &mut state.locks[lock];
        lock.broken = Some((now, fence));
        for held in lock.holds.iter_mut().filter(|held| !held.over) {
            held.over_by.get_or_insert(now + self.learns_within(&held.who, true));
        }
    }

    /// How long a holder may work on after its lock was broken: until it has asked the store after its notification, or until its
    /// hold expires.
    pub(crate) fn learns_within(&self, who: &Requester, is_notified: bool) -> Duration {
        let scenario = &self.scenario;
        let is_notified = is_notified && who.method != Method::Lease && scenario.holders_miss == 0;
        if is_notified && scenario.weather < Weather::Storm {
            3 * scenario.trip() + TICKS
        } else {
            // A request that waited may hold the lock for as long as it would have stayed queued.
            let options = &scenario.locks[who.lock];
            options.ttl.max(options.queue_ttl)
        }
    }

    /// Checks the record that an operation left in the store.
    pub(crate) fn check_record(&self, lock: usize, seen: &Snapshot) {
        let broken = self.state().locks[lock].check_record(&seen.record);
        if let Some(broken) = broken {
            self.fail(broken);
        }
        let options = &self.scenario.locks[lock];
        // The store grants the lock to a waiter for as long as it would have stayed queued.
        let most = options.keep_for.max(options.queue_ttl).mul_f64(1.02) + 3 * TICKS;
        let kept = self.kept(lock, seen);
        self.check(kept <= most, || {
            format!(
                "if its process died now, a lock that nobody uses would be blocked for {kept:?}, longer than {most:?}"
            )
        });
    }

    /// For how long the store has a hold that was released, because its process keeps it. Zero if that is not certain: a release
    /// may be under way.
    fn kept(&self, lock: usize, seen: &Snapshot) -> Duration {
        let (scenario, state) = (&self.scenario, self.state());
        let lock = &state.locks[lock];
        let is_idle = lock.idle_since.is_some_and(|since| since.elapsed() > 3 * scenario.trip() + TICKS);
        if !is_idle || lock.abandoned || scenario.has_break() || scenario.weather >= Weather::Storm {
            return Duration::ZERO;
        }
        let released = seen.record.holders.iter().filter(|entry| lock.given.contains_key(&entry.fence));
        released.map(|entry| Duration::from_micros(entry.until - seen.now)).max().unwrap_or_default()
    }

    /// Checks that no lost hold is valid again.
    pub(crate) fn check_holds(&self) {
        let revived = self.state().locks.iter_mut().any(Lock::check_holds);
        self.check(!revived, || "a lost hold is valid again".to_owned());
        let unnoticed = self.state().locks.iter().any(Lock::is_break_unnoticed);
        self.check(!unnoticed, || "a holder did not learn in time that its lock was broken".to_owned());
    }
}

fn held_limit(lock: &Lock, call: u64) -> u32 {
    lock.holds.iter().find(|held| held.call == call).map_or(u32::MAX, |held| held.who.limit)
}
