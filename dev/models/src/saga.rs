//! A saga: steps with compensations, which the holder of a lock runs.
//!
//! ```text
//!   write: 1 begun ─▶ action 1 ─▶ write: 2 begun ─▶ action 2 ─▶ … ─▶ completed
//!                                       └─▶ compensation 2 ─▶ compensation 1 ─▶ compensated
//! ```
//!
//! | action | code in `tenure-transactions/src/saga/` |
//! | --- | --- |
//! | `take_over` | `Run::take_over` in `run.rs` |
//! | `attempt_step` | `Run::attempt_action` in `run.rs`, `Run::attempt_compensation` in `run.rs` |
//! | `advance` | `finish_action_and_advance` in `status.rs`, `finish_compensation_and_advance` in `status.rs` |
//! | `give_up` | `SagaStatus::give_up` in `status.rs` |
//! | `write_arrives` | `Run::write_status` in `run.rs` |
//! | `action_arrives`, `compensation_arrives` | the user's resource, which gets `Call::action_key` in `call.rs` |
//!
//! **What it models.** A run writes that a step is begun, sends its action, and advances when that has succeeded. It
//! may give up at any moment, without knowing the result of its last action. Then it compensates that step and all
//! earlier ones, the latest first. A run may crash at any moment, or go on after its lock is lost. The next holder
//! takes the record over by writing its later fence. Each write is a compare-and-set. Actions and compensations arrive
//! at any time, any number of times, or never. All runs send an action under the same idempotency key.
//!
//! **What it leaves out.** A third run. The reason for giving up. The real run marks one step as done and the next as
//! begun in one write, which takes two here.
//!
//! **What it assumes.** The resource refuses an action that arrives after its compensation: see `Bug::NoTombstone`.
//!
//! **Bounds.** Three steps, two runs, any number of messages: 2,900 states. The planted bugs are found after 16 to 24
//! steps.

use stateright::{Model, Property};

use self::state::{Effect, RUNS, Record, Run, STEPS, State, Status};
use crate::{must_fail, must_hold};

mod state;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// The run records a step only after its action.
    BegunNotWritten,
    /// Compensations begin with the first step.
    ForwardOrder,
    /// An action with an unknown result is not compensated.
    UnknownLeftOut,
    /// The run does not wait for the result of a compensation.
    NotAwaited,
    /// Each run has idempotency keys of its own.
    NewKey,
    /// A compensation that arrives before its action leaves nothing.
    NoTombstone,
    /// The journal takes every write.
    NoCompare,
}

#[derive(Clone, Debug)]
struct Saga {
    bug: Option<Bug>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::enum_variant_names, reason = "a saga's step has an action too")]
enum Action {
    LoseLock,
    TakeOver(usize),
    AttemptStep(usize),
    Advance(usize),
    GiveUp(usize),
    WriteArrives(usize),
    ActionArrives { step: usize, key: usize },
    CompensationArrives { step: usize, key: usize },
}

/// The actions.
impl Saga {
    fn lose_lock(&self, state: &mut State) {
        state.is_lost = true;
    }

    fn take_over(&self, state: &mut State, run: usize) -> Option<()> {
        let holder = usize::from(state.is_lost);
        if run != holder || state.runs[run] != Run::default() {
            return None;
        }

        let fence = run as u8 + 1;
        state.runs[run] = Run { known: Some(state.record), in_flight: Some(Record { fence, ..state.record }) };
        Some(())
    }

    fn attempt_step(&self, state: &mut State, run: usize) -> Option<()> {
        let key = self.key(run);
        match state.runs[run].confirmed_record()?.status {
            Status::Running { done, is_begun } if done < STEPS && (is_begun || self.has(Bug::BegunNotWritten)) => {
                state.sent_actions[done][key] = true;
            }
            Status::Compensating { left, of } if left > 0 => {
                state.sent_compensations[self.step_to_compensate(left, of)][key] = true;
            }
            _ => return None,
        }
        Some(())
    }

    fn advance(&self, state: &mut State, run: usize) -> Option<()> {
        let key = self.key(run);
        let record = state.runs[run].confirmed_record()?;
        let status = match record.status {
            Status::Running { done: STEPS, .. } => Status::Completed,
            Status::Running { done, is_begun: false } if !self.has(Bug::BegunNotWritten) => {
                Status::Running { done, is_begun: true }
            }
            Status::Running { done, .. } if state.has_acted(done, key) => {
                Status::Running { done: done + 1, is_begun: false }
            }
            Status::Compensating { left: 0, .. } => Status::Compensated,
            Status::Compensating { left, of }
                if self.counts_as_undone(state, self.step_to_compensate(left, of), key) =>
            {
                Status::Compensating { left: left - 1, of }
            }
            _ => return None,
        };

        state.runs[run].in_flight = Some(Record { status, ..record });
        Some(())
    }

    fn give_up(&self, state: &mut State, run: usize) -> Option<()> {
        let record = state.runs[run].confirmed_record()?;
        let Status::Running { done, is_begun } = record.status else { return None };

        let left = if is_begun && !self.has(Bug::UnknownLeftOut) { done + 1 } else { done };
        let of = if self.has(Bug::ForwardOrder) { left } else { 0 };
        state.runs[run].in_flight = Some(Record { status: Status::Compensating { left, of }, ..record });
        Some(())
    }

    fn write_arrives(&self, state: &mut State, run: usize) -> Option<()> {
        let me = &mut state.runs[run];
        let expected = me.known?;
        let written = me.in_flight.take()?;

        if state.record == expected || self.has(Bug::NoCompare) {
            state.record = written;
            me.known = Some(written);
        } else {
            me.known = None;
        }
        Some(())
    }

    fn action_arrives(&self, state: &mut State, step: usize, key: usize) -> Option<()> {
        if !state.sent_actions[step][key] || state.effects[step][key] != Effect::None {
            return None;
        }

        state.effects[step][key] = Effect::Done;
        Some(())
    }

    fn compensation_arrives(&self, state: &mut State, step: usize, key: usize) -> Option<()> {
        let is_ignored = self.has(Bug::NoTombstone) && state.effects[step][key] == Effect::None;
        if !state.sent_compensations[step][key] || is_ignored {
            return None;
        }

        state.effects[step][key] = Effect::Undone;
        Some(())
    }
}

impl Saga {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// The idempotency key under which a run sends a step's action.
    fn key(&self, run: usize) -> usize {
        if self.has(Bug::NewKey) { run } else { 0 }
    }

    fn step_to_compensate(&self, left: usize, of: usize) -> usize {
        if self.has(Bug::ForwardOrder) { of - left } else { left - 1 }
    }

    fn counts_as_undone(&self, state: &State, step: usize, key: usize) -> bool {
        match state.effects[step][key] {
            Effect::Undone => true,
            Effect::None if self.has(Bug::NoTombstone) => state.sent_compensations[step][key],
            Effect::None | Effect::Done => self.has(Bug::NotAwaited),
        }
    }

    /// Whether the next holder ends the saga, if nothing fails from now on.
    fn ends(&self, state: &State) -> bool {
        let mut actions = vec![Action::LoseLock];
        actions.extend(arrivals_at_resource());
        actions.extend([Action::TakeOver(1), Action::WriteArrives(1), Action::AttemptStep(1), Action::Advance(1)]);

        let mut after = *state;
        while let Some(next) = actions.iter().find_map(|action| self.next_state(&after, *action)) {
            after = next;
        }
        matches!(after.record.status, Status::Completed | Status::Compensated)
    }
}

fn arrivals_at_resource() -> impl Iterator<Item = Action> {
    let calls = (0..STEPS).flat_map(|step| (0..RUNS).map(move |key| (step, key)));
    calls.flat_map(|(step, key)| [Action::ActionArrives { step, key }, Action::CompensationArrives { step, key }])
}

impl Model for Saga {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::new()]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        actions.push(Action::LoseLock);
        for run in 0..RUNS {
            let own = [Action::TakeOver, Action::AttemptStep, Action::Advance, Action::GiveUp, Action::WriteArrives];
            actions.extend(own.map(|action| action(run)));
        }
        actions.extend(arrivals_at_resource());
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        match action {
            Action::LoseLock => self.lose_lock(&mut next),
            Action::TakeOver(run) => self.take_over(&mut next, run)?,
            Action::AttemptStep(run) => self.attempt_step(&mut next, run)?,
            Action::Advance(run) => self.advance(&mut next, run)?,
            Action::GiveUp(run) => self.give_up(&mut next, run)?,
            Action::WriteArrives(run) => self.write_arrives(&mut next, run)?,
            Action::ActionArrives { step, key } => self.action_arrives(&mut next, step, key)?,
            Action::CompensationArrives { step, key } => self.compensation_arrives(&mut next, step, key)?,
        }

        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("the done steps are a prefix", |_, state: &State| {
                let done: Vec<bool> = (0..STEPS).map(|step| state.times_done(step) > 0).collect();
                done.is_sorted_by(|before, after| before >= after)
            }),
            Property::always("no step is done twice", |_, state: &State| {
                (0..STEPS).all(|step| state.times_done(step) <= 1)
            }),
            Property::always("the record covers each effect", |_, state: &State| {
                let known = match state.record.status {
                    Status::Running { done, is_begun } => done + usize::from(is_begun),
                    Status::Compensating { left, .. } => left,
                    Status::Completed => STEPS,
                    Status::Compensated => 0,
                };
                (known..STEPS).all(|step| state.times_done(step) == 0)
            }),
            Property::always("a completed saga has all effects", |_, state: &State| {
                state.record.status != Status::Completed || (0..STEPS).all(|step| state.times_done(step) == 1)
            }),
            Property::always("the next holder can end it", |model: &Self, state: &State| model.ends(state)),
            Property::sometimes("completed by the next holder", |_, state: &State| {
                state.record == Record { fence: 2, status: Status::Completed }
            }),
            Property::sometimes("compensated before its last action came", |_, state: &State| {
                let late = |step: usize| state.sent_actions[step][0] && state.sent_compensations[step][0];
                state.record.status == Status::Compensated && late(0) && late(STEPS - 1)
            }),
        ]
    }
}

#[test]
fn a_saga_is_completed_or_compensated_by_a_holder_of_its_lock() {
    must_hold("saga, 3 steps", Saga { bug: None });
}

#[test]
fn every_planted_bug_is_found() {
    for bug in [
        Bug::BegunNotWritten,
        Bug::ForwardOrder,
        Bug::UnknownLeftOut,
        Bug::NotAwaited,
        Bug::NewKey,
        Bug::NoTombstone,
        Bug::NoCompare,
    ] {
        must_fail(&format!("saga, {bug:?}"), Saga { bug: Some(bug) });
    }
}
