//! One hold as a state machine: an [`Event`] goes in, and a [`Decision`] may come out. It has no mutex, and reads no
//! clock.
//!
//! ```text
//!                    Offered, Kept                Answer::Failed
//!   ┌───────────┐ ◀──────────────── ┌──────┐ ─────────────────▶ ┌─────────┐
//!   │ passed on │                   │ held │                    │ suspect │
//!   └─────┬─────┘ ────────────────▶ └──┬───┘ ◀───────────────── └────┬────┘
//!         │            Accepted        │           Answer::Held      │
//!         │ Declined, or               └──────────────┬──────────────┘
//!         │ TimePassed                   Finished     │     TimePassed after the deadline,
//!         │             ┌──────────┐ ◀────────────────┴──▶ ┌──────┐   Answer::Gone, or Gone
//!         └───────────▶ │ released │                       │ lost │
//!                       └──────────┘                       └──────┘
//! ```
//!
//! A hold is *certain* until its deadline, which is a little earlier than its expiry in the store. A hold that has ended
//! never becomes valid again.
//!
//! Only the hold of a mutex is *passed on*: the next task of this process gets it with the next fence, and the store is
//! not asked. It is *offered* to a task that waits. If no task waits, the option `keep_for` lets the process *keep* it for
//! a later task. Once another process has asked for the lock, the hold is *wanted*, and is no longer passed on.

use std::time::Duration;

use tenure_fence::Fence;

use crate::base::env::{Moment, NEVER};
use crate::base::health::Estimate;
use crate::base::loss::Loss;
use crate::base::margin::certain_until;
use crate::hold::terms::{Renewal, Terms};
use crate::record::{Micros, Reply, RequestId};

/// How far the fence may be ahead of the store's clock when a hold is passed on, in microseconds: the next task waits
/// until the clock has passed it. It is further ahead if that clock was set back.
const EARLY: Micros = 3_000;

#[derive(Debug)]
pub(super) struct State {
    user: User,
    /// The fence of the present user, and since when that user has the hold.
    fence: Fence,
    since: Moment,
    deadline: Moment,
    end: Option<End>,
    /// When the hold is renewed next: [`NEVER`] if no renewal is planned, and from [`Event::RenewalDue`] to the answer.
    renew_at: Moment,
    /// How many renewals have failed in a row. After one failure the hold is suspect.
    failures: u8,
    /// How many renewals and commits may still reach the store.
    renewals: u32,
    commits: u32,
    store_clock: Option<ClockReading>,
    is_wanted: bool,
    broken_by: Option<Box<str>>,
}

/// The user of a hold. A hold is only renewed while a task uses it. An unused one is released unless a task accepts it in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum User {
    Task,
    Offered { until: Moment },
    Kept { until: Moment },
}

/// How a hold ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Released,
    Lost(Loss),
}

/// A grant from the store, with which a hold begins.
pub(crate) struct Granted {
    pub(crate) id: RequestId,
    pub(crate) fence: Fence,
    pub(crate) now: Moment,
    pub(crate) deadline: Moment,
    /// An operation of the request got no reply, and may still reach the store.
    pub(crate) ambiguous: bool,
    /// `None` if the reply did not have the store's time.
    pub(crate) store_clock: Option<ClockReading>,
    /// Others are queued in the store.
    pub(crate) is_wanted: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Event<'a> {
    /// The schedule has taken the planned renewal, and sends it when the node has room.
    RenewalDue,
    /// A renewal is about to be sent. It is manual if the program has asked for it.
    RenewalBegun {
        is_manual: bool,
    },
    RenewalAnswered(Attempt, Answer),
    /// The runtime of the renewal task has ended, so no answer to its renewals will come.
    Interrupted,
    /// A commit under the hold is about to be sent.
    CommitBegun,
    /// That commit cannot reach the store any more.
    CommitAnswered,
    /// The answer to a commit says that the store no longer has the hold.
    Gone,
    /// A notification says that another process asks for the lock.
    Wanted,
    /// A notification says that somebody broke the lock. It may be false, so only the answer to a renewal ends the hold.
    Broken {
        by: &'a str,
    },
    /// The task has finished, and another one waits. That one has to accept the hold within this time.
    Offered {
        accept_within: Duration,
    },
    /// The task has finished, and no other one waits.
    Kept,
    /// The next task takes a hold that was passed on.
    Accepted,
    /// No task is going to take a hold that was passed on.
    Declined,
    /// The task has finished, and the hold is not passed on.
    Finished,
    TimePassed,
}

/// The store's answer to a renewal.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Answer {
    Held {
        store_clock: Option<ClockReading>,
        is_wanted: bool,
        estimate: Estimate,
    },
    /// The store no longer has the hold.
    Gone,
    /// The next attempt follows `backoff` after this one was sent, or sooner if the deadline is near.
    Failed {
        may_reach_store: bool,
        backoff: Duration,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    SendRenewal(Attempt),
    SendCommit,
    /// The hold has a new deadline, which is so far away.
    Renewed(Duration),
    /// The first renewal in a row has failed, and the deadline is so far away.
    Suspect(Duration),
    /// The hold has this fence from this time on, and is over for the task that had it.
    PassedOn {
        fence: Fence,
        since: Moment,
    },
    /// The next task has had the hold since this time.
    Taken {
        since: Moment,
    },
    /// The hold has ended, and its task has to release it in the store.
    Release,
    /// The hold has ended because no task accepted it, so the client has to release it.
    Unused,
    Lost(Loss),
}

/// One renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Attempt {
    pub(super) fence: Fence,
    /// The ttl that it asks for.
    pub(super) ttl: Duration,
    sent: Moment,
    /// The deadline of the hold when the renewal was sent.
    deadline: Moment,
}

/// A reading of the store's clock, from its latest reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockReading {
    pub(crate) now: Micros,
    /// When the reply arrived.
    pub(crate) at: Moment,
}

impl State {
    pub(super) fn new(granted: &Granted, terms: &Terms, estimate: Estimate) -> Self {
        let Granted { fence, now, deadline, store_clock, is_wanted, .. } = *granted;
        let mut state = Self {
            user: User::Task,
            fence,
            since: now,
            deadline: deadline.min(terms.end(now)),
            end: None,
            renew_at: NEVER,
            failures: 0,
            renewals: 0,
            commits: 0,
            store_clock,
            is_wanted,
            broken_by: None,
        };
        state.plan_renewal(terms, now, estimate);
        if state.renew_at < NEVER {
            // A hold that was a lease lasts only for the rest of its term.
            state.renew_at = state.renew_at.min(now + (state.deadline - now) / 3);
        }
        state
    }

    /// Changes the hold. No other function does that.
    pub(super) fn handle(&mut self, event: Event<'_>, terms: &Terms, now: Moment) -> Option<Decision> {
        match event {
            // The release needs to know what may still reach the store, so these count also after the end.
            Event::RenewalBegun { is_manual } => return Some(self.begin_renewal(is_manual, terms, now)),
            Event::RenewalAnswered(attempt, answer) => return self.end_renewal(attempt, answer, terms, now),
            Event::CommitAnswered => self.commits -= 1,
            _ if self.end.is_some() => {}

            Event::RenewalDue => self.renew_at = NEVER,
            Event::Interrupted if terms.renewal == Renewal::Off || self.ends_by_max_hold(terms) => {}
            Event::Interrupted if self.renew_at == NEVER => self.renew_at = now,
            Event::Interrupted => {}
            Event::CommitBegun => {
                self.commits += 1;
                return Some(Decision::SendCommit);
            }
            Event::Gone => return self.lose(Loss::Gone),
            Event::Wanted => self.mark_wanted(now),
            Event::Broken { by } => {
                self.renew_at = now;
                self.mark_wanted(now);
                self.broken_by = (!by.is_empty()).then(|| by.into()).or(self.broken_by.take());
            }

            Event::Offered { accept_within } => {
                return self.pass_on(User::Offered { until: now + accept_within }, terms, now);
            }
            Event::Kept => return self.keep(terms, now),
            Event::Accepted if now < self.deadline => return Some(self.accept(now)),
            Event::Accepted => {}
            Event::Declined if self.user != User::Task => return self.release(Decision::Unused),
            Event::Finished if now < self.deadline => return self.release(Decision::Release),
            Event::Declined | Event::Finished | Event::TimePassed => return self.expire(terms, now),
        }
        None
    }

    // -- renewing --------------------------------------------------------------------------------------------------------

    fn begin_renewal(&mut self, is_manual: bool, terms: &Terms, sent: Moment) -> Decision {
        self.renewals += 1;
        let wanted = match terms.renewal {
            _ if is_manual => terms.ttl,
            // This renewal only checks that the hold still exists.
            Renewal::Off => Duration::from_micros(1),
            _ => terms.ttl_after(sent - self.since).min(terms.ttl),
        };
        // Ask only for the time until `max_hold`, plus the margin for clocks that drift apart.
        let left = terms.end(self.since) - sent;
        let ttl = wanted.min(left.saturating_add(left / 50).saturating_add(Duration::from_millis(4)));
        Decision::SendRenewal(Attempt { fence: self.fence, ttl, sent, deadline: self.deadline })
    }

    fn end_renewal(&mut self, attempt: Attempt, answer: Answer, terms: &Terms, now: Moment) -> Option<Decision> {
        self.renewals -= u32::from(!matches!(answer, Answer::Failed { may_reach_store: true, .. }));
        match answer {
            _ if self.end.is_some() => None,
            Answer::Held { store_clock, is_wanted, estimate } => {
                self.store_clock = store_clock.or(self.store_clock);
                self.is_wanted |= is_wanted;
                // The task may have seen that the deadline has passed, so a late answer must not revive the hold.
                if now >= self.deadline {
                    return None;
                }
                let deadline = certain_until(attempt.sent, attempt.ttl);
                (self.deadline, self.failures) = (self.deadline.max(deadline.min(terms.end(self.since))), 0);
                // The lock may have been broken after this renewal was sent. Then the next one is due already.
                if self.renew_at > now {
                    self.plan_renewal(terms, attempt.sent, estimate);
                }
                Some(Decision::Renewed(self.deadline - now))
            }
            Answer::Gone => self.lose(Loss::Gone),
            // Another renewal has succeeded meanwhile.
            Answer::Failed { .. } if self.deadline > attempt.deadline => None,
            Answer::Failed { backoff, .. } => {
                let remaining = self.deadline - now;
                // An attempt that has waited for long needs no pause. In a pause, the hold could miss a short time in which the store works.
                let rest_of_backoff = backoff.saturating_sub(now - attempt.sent);
                let delay = rest_of_backoff.min(remaining / 4).max(Duration::from_millis(1));
                self.renew_at = if terms.renewal == Renewal::Off { NEVER } else { now + delay };
                self.failures = self.failures.saturating_add(1);
                (self.failures == 1).then_some(Decision::Suspect(remaining))
            }
        }
    }

    /// Plans the renewal after the one that was sent at `sent`.
    fn plan_renewal(&mut self, terms: &Terms, sent: Moment, estimate: Estimate) {
        let ttl = terms.ttl_after(sent - self.since);
        let interval = match terms.renewal {
            _ if self.ends_by_max_hold(terms) => None,
            Renewal::Off => None,
            Renewal::Every(interval) if ttl == terms.ttl => Some(interval),
            _ => Some(estimate.interval(ttl, terms.op_timeout)),
        };
        // An earlier task's `max_hold` may have shortened the last renewal. Then the next one has to come sooner.
        let is_early = |interval: &Duration| sent + *interval < self.deadline;
        let interval = interval.map(|interval| Some(interval).filter(is_early).unwrap_or((self.deadline - sent) / 3));
        self.renew_at = interval.map_or(NEVER, |interval| sent + interval);
    }

    // -- passing on ------------------------------------------------------------------------------------------------------

    /// Passes the hold on under the next fence. In these cases the store has to decide who is next instead:
    ///
    /// * the hold is suspect or over, nobody renews it, or a commit under it may still reach the store;
    /// * others want the lock;
    /// * it ends by `max_hold`, and less than half of its time is left to renew it for the next task;
    /// * the next fence would be far ahead of the store's clock. The store's later grants must have later fences, so
    ///   the next task gets the hold at [`fence_usable_at`](Self::fence_usable_at).
    fn pass_on(&mut self, next: User, terms: &Terms, now: Moment) -> Option<Decision> {
        let is_held = self.failures == 0 && now < self.deadline;
        let is_free = terms.renewal != Renewal::Off && self.commits == 0 && !self.is_wanted;
        let ends_by_max_hold = self.ends_by_max_hold(terms);
        let is_short = ends_by_max_hold && self.deadline - now < now - self.since;
        let fence = Fence::new(self.fence.get() + 1);
        let is_passed = |clock: ClockReading| fence.get() < clock.earliest_at(now) + EARLY;
        if !(is_held && is_free && self.store_clock.is_some_and(is_passed)) || is_short {
            return None;
        }
        if ends_by_max_hold {
            // No renewal was planned, because the hold would have ended by `max_hold`. The next task has its own.
            self.renew_at = now + (self.deadline - now) / 3;
        }
        (self.fence, self.since, self.user) = (fence, now, next);
        Some(Decision::PassedOn { fence, since: now })
    }

    /// Keeps the hold, unless the store would have it for longer than `keep_for` if this process died. A renewal that
    /// is under way may extend it to a whole ttl.
    fn keep(&mut self, terms: &Terms, now: Moment) -> Option<Decision> {
        let left = self.deadline - now;
        // The next task needs the last third to renew the hold.
        let time = left.checked_sub(terms.keep_for / 3).filter(|_| left <= terms.keep_for && self.renewals == 0)?;
        self.pass_on(User::Kept { until: now + time }, terms, now)
    }

    fn accept(&mut self, now: Moment) -> Decision {
        // Nobody held the lock while it was only kept.
        if self.is_kept() {
            self.since = now;
        }
        self.user = User::Task;
        Decision::Taken { since: self.since }
    }

    /// From now on the store decides who is next. If the process only keeps the hold, its release is due.
    fn mark_wanted(&mut self, now: Moment) {
        self.is_wanted = true;
        if self.is_kept() {
            self.user = User::Kept { until: now };
        }
    }

    // -- ending ----------------------------------------------------------------------------------------------------------

    fn expire(&mut self, terms: &Terms, now: Moment) -> Option<Decision> {
        match self.accept_by() {
            Some(accept_by) if accept_by.min(self.deadline) <= now => self.release(Decision::Unused),
            None if self.deadline <= now => self.lose(self.loss(terms)),
            _ => None,
        }
    }

    fn release(&mut self, decision: Decision) -> Option<Decision> {
        self.end = Some(End::Released);
        Some(decision)
    }

    fn lose(&mut self, loss: Loss) -> Option<Decision> {
        self.end = Some(End::Lost(loss));
        Some(Decision::Lost(loss))
    }

    // -- questions -------------------------------------------------------------------------------------------------------

    /// The fence of the present user, and since when that user has the hold.
    pub(super) fn user(&self) -> (Fence, Moment) {
        (self.fence, self.since)
    }

    pub(super) fn end(&self) -> Option<End> {
        self.end
    }

    /// How the hold has ended for the task with this fence. To a task that has passed it on, it is released.
    pub(super) fn end_for(&self, fence: Fence) -> Option<End> {
        if self.fence == fence { self.end } else { Some(End::Released) }
    }

    /// How the hold was lost, or else how it will be lost when its deadline passes.
    pub(super) fn loss(&self, terms: &Terms) -> Loss {
        match self.end {
            Some(End::Lost(loss)) => loss,
            _ if self.ends_by_max_hold(terms) => Loss::MaxHold,
            _ => Loss::Expired,
        }
    }

    pub(super) fn deadline(&self) -> Moment {
        self.deadline
    }

    pub(super) fn failures(&self) -> u8 {
        self.failures
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.is_wanted
    }

    pub(super) fn is_kept(&self) -> bool {
        matches!(self.user, User::Kept { .. })
    }

    pub(super) fn store_clock(&self) -> Option<ClockReading> {
        self.store_clock
    }

    /// Who broke the lock, if it was lost in that way.
    pub(super) fn broken_by(&self) -> Option<&str> {
        self.broken_by.as_deref().filter(|_| self.end == Some(End::Lost(Loss::Gone)))
    }

    /// Whether a renewal is under way, or got no reply.
    pub(super) fn may_be_renewed(&self) -> bool {
        self.renewals > 0
    }

    /// Whether the answer to that attempt could still save the hold: no other attempt has extended it meanwhile.
    pub(super) fn needs(&self, attempt: &Attempt, now: Moment) -> bool {
        self.end.is_none() && now < self.deadline && self.deadline == attempt.deadline
    }

    /// When the renewal task has to look at the hold; `None` once it has ended.
    pub(super) fn next_look(&self) -> Option<Moment> {
        self.end.is_none().then(|| self.accept_by().unwrap_or(self.renew_at).min(self.deadline))
    }

    /// Whether a look at this time is for a renewal. Otherwise it is for the end of the hold.
    pub(super) fn is_renewed_at(&self, look: Moment) -> bool {
        self.user == User::Task && look < self.deadline
    }

    /// Whether a renewal that was due is still needed: the hold has not ended, and no manual renewal has replaced it.
    pub(super) fn awaits_renewal(&self) -> bool {
        self.end.is_none() && self.renew_at == NEVER
    }

    /// When the store's clock is certainly later than the fence.
    pub(super) fn fence_usable_at(&self) -> Moment {
        let ahead = |clock: ClockReading| Duration::from_micros((self.fence.get() + 1_000).saturating_sub(clock.now));
        self.store_clock.map_or(NEVER, |clock| clock.at + ahead(clock).mul_f64(1.02))
    }

    fn accept_by(&self) -> Option<Moment> {
        match self.user {
            User::Task => None,
            User::Offered { until } | User::Kept { until } => Some(until),
        }
    }

    /// Whether the hold ends by `max_hold`, so that no renewal can extend it.
    fn ends_by_max_hold(&self, terms: &Terms) -> bool {
        self.deadline == terms.end(self.since)
    }
}

impl ClockReading {
    /// From a reply that arrived at `at`. `None` if the store did not tell its time.
    pub(crate) fn of(reply: &Reply, at: Moment) -> Option<Self> {
        (reply.now > 0).then_some(Self { now: reply.now, at })
    }

    /// The earliest time that the store's clock can show at `now`.
    fn earliest_at(&self, now: Moment) -> Micros {
        // Two clocks may drift apart by a hundredth. A store may count in milliseconds.
        let since = now - self.at;
        let clock = self.now + (since - since / 100).as_micros() as Micros;
        clock - clock % 1_000
    }
}

#[cfg(test)]
mod tests;
