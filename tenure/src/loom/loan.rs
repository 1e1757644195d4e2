//! A direct operation's step becomes ready while tenure's thread takes the operation back. See `sync/modelled.rs`.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use async_task::Runnable;
use loom::future::block_on;
use loom::thread;

use super::{Direct, Loan, NextStep};
use crate::base::sync::modelled::{Mutex, model};

/// The steps that were left to tenure's thread.
type Queue = Arc<Mutex<Vec<Runnable>>>;

/// Runs `caller` while a reply makes the operation's step ready and the loan ends. `caller` returns the step if it got
/// it. Exactly one of the caller and tenure's thread must have it in the end.
fn model_with_caller(caller: fn(Direct) -> Option<Runnable>) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap().handle().clone();
    model(move || {
        let loan = Arc::new(Loan::new(runtime.clone()));
        let direct = loan.clone().add_operation().unwrap();
        let queue = Queue::default();
        let schedule = {
            let entry = direct.entry();
            let queue = queue.clone();
            move |step| {
                let step_for_thread = entry.offer(step);
                queue.lock().extend(step_for_thread);
            }
        };
        let (step, _task) = async_task::spawn(async {}, schedule);

        let reply = thread::spawn(move || step.schedule());
        let ticks = thread::spawn(move || while loan.tick() {});
        let step_of_caller = caller(direct);
        reply.join().unwrap();
        ticks.join().unwrap();
        let queued_steps = std::mem::take(&mut *queue.lock());
        assert_eq!(queued_steps.len() + usize::from(step_of_caller.is_some()), 1);
    });
}

#[test]
fn model_a_waiting_caller_gets_its_step_or_learns_that_it_was_taken_back() {
    model_with_caller(|direct| {
        block_on(poll_fn(|context| match direct.next_step(context.waker()) {
            NextStep::Ready(step) => Poll::Ready(Some(step)),
            NextStep::TakenBack => Poll::Ready(None),
            NextStep::NotYet => Poll::Pending,
        }))
    });
}

#[test]
fn model_the_step_of_a_blocked_caller_reaches_tenures_thread() {
    model_with_caller(|direct| {
        std::mem::forget(direct);
        None
    });
}

#[test]
fn model_the_step_of_a_caller_that_gives_up_reaches_tenures_thread() {
    model_with_caller(|_dropped| None);
}
