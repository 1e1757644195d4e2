//! Tasks that join and leave the local queue and hand off a hold, in any order, including during renewals. See
//! `sync/modelled.rs`. The renewal task doesn't run, so one of the model's threads does its work.
//!
//! A lost turn leaves all threads blocked, which loom reports.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::task::Poll;

use loom::future::block_on;
use loom::thread;

use super::{Next, Position};
use crate::acquire::ClientCore;
use crate::acquire::held_lock::HeldLock;
use crate::acquire::request::Request;
use crate::base::loss::Loss;
use crate::hold::hold::Hold;
use crate::hold::holds::{passing, renewing};
use crate::hold::state::{End, Event, RenewalKind};
use crate::record::{Outcome, Reply, Role};
use crate::world::World;

struct Task {
    client: Arc<ClientCore>,
    request: Arc<Request>,
    position: Option<Position>,
}

impl Task {
    fn join(world: &World) -> Self {
        let client = world.client().clone();
        let request = world.request().clone();
        let position = Some(client.queue.join(&request, world.now()));
        Self { client, request, position }
    }

    /// Waits until the task is at the front, and returns its next step.
    async fn turn(&mut self) -> Next {
        let client = &self.client;
        let position = self.position.as_mut().unwrap();
        while position.asks_from().is_none() {
            if let Some(turn) = client.queue.next(&client.holds, &self.request, position).await {
                return turn;
            }
        }
        Next::Ask { inherited: None }
    }

    /// Checks whether it's this task's turn, without waiting.
    fn has_turn(&mut self) -> bool {
        block_on(async {
            let mut turn = pin!(self.turn());
            poll_fn(|context| Poll::Ready(turn.as_mut().poll(context).is_ready())).await
        })
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        let position = self.position.take().unwrap();
        let mut no_request = None;
        self.client.queue.leave(&self.client.holds, self.request.key(), position, &mut no_request);
    }
}

/// Returns a lock that is held by the task at the front.
fn held_lock(world: &World) -> HeldLock {
    let client = world.client();
    let hold = world.hold(world.request());
    let position = client.queue.join(world.request(), world.now());
    assert!(position.asks_from().is_some());
    let mut no_request = None;
    let task = client.queue.note_granted(position, world.request(), &hold, &mut no_request, world.now());
    HeldLock::new(client.clone(), None, hold, task)
}

fn is_empty(world: &World) -> bool {
    world.client().queue.queues.lock().mutexes.is_empty()
}

fn is_over(hold: &Hold) -> bool {
    hold.end().is_some()
}

#[test]
fn model_a_task_that_joins_while_the_front_leaves_gets_its_turn() {
    World::model(|world| {
        let front = Task::join(world);
        let leaving = thread::spawn(move || drop(front));
        let mut task = Task::join(world);
        assert!(matches!(block_on(task.turn()), Next::Ask { .. }));
        leaving.join().unwrap();
        drop(task);
        assert!(is_empty(world));
    });
}

#[test]
fn model_a_task_that_leaves_passes_its_turn_on() {
    World::model(|world| {
        let held = held_lock(world);
        let second = Task::join(world);
        let mut third = Task::join(world);
        let release = thread::spawn(move || drop(held));
        let leaving = thread::spawn(move || drop(second));
        let turn = block_on(third.turn());
        release.join().unwrap();
        leaving.join().unwrap();
        match turn {
            Next::Take(hold) => assert!(!is_over(&hold) && world.pending_releases() == 0),
            Next::Ask { .. } => assert_eq!(world.pending_releases(), 1),
        }
        drop(third);
        assert!(is_empty(world));
    });
}

#[test]
fn model_a_hold_that_was_passed_on_is_accepted_or_released() {
    World::model(|world| {
        let held = held_lock(world);
        let mut next = Task::join(world);
        let client = world.client().clone();
        let shared = held.hold.shared.clone();
        drop(held);
        let too_late = thread::spawn(move || passing::decline(&client.holds, &shared.current()));
        let turn = block_on(next.turn());
        too_late.join().unwrap();
        match turn {
            Next::Take(hold) => assert!(!is_over(&hold) && world.pending_releases() == 0),
            Next::Ask { .. } => assert_eq!(world.pending_releases(), 1),
        }
        drop(next);
        assert!(is_empty(world));
    });
}

#[test]
fn model_a_hold_whose_next_task_leaves_is_passed_on_or_released_once() {
    World::model(|world| {
        let held = held_lock(world);
        let next = Task::join(world);
        let mut behind = Task::join(world);
        let client = world.client().clone();
        let shared = held.hold.shared.clone();
        drop(held);
        let too_late = thread::spawn(move || passing::decline(&client.holds, &shared.current()));
        drop(next);
        let turn = block_on(behind.turn());
        too_late.join().unwrap();
        match turn {
            Next::Take(hold) => assert!(!is_over(&hold) && world.pending_releases() == 0),
            Next::Ask { .. } => assert_eq!(world.pending_releases(), 1),
        }
        drop(behind);
        assert!(is_empty(world));
    });
}

#[test]
fn model_only_one_task_has_the_turn_to_ask() {
    World::model(|world| {
        let front = Task::join(world);
        let mut second = Task::join(world);
        let mut third = Task::join(world);
        drop(front);
        let client = world.client().clone();
        let key = world.request().key().clone();
        let later = world.now() + world.request().queue_ttl;
        let at_front = Arc::new(AtomicU32::new(0));
        let count = at_front.clone();
        // The third task decides that the second is unresponsive, just as the second accepts its turn.
        let impatient = thread::spawn(move || {
            client.queue.remove_stale_front(&key, later);
            if third.has_turn() {
                assert_eq!(count.fetch_add(1, SeqCst), 0, "two are at the front");
                thread::yield_now();
                count.fetch_sub(1, SeqCst);
            }
            drop(third);
        });
        assert!(matches!(block_on(second.turn()), Next::Ask { .. }));
        assert_eq!(at_front.fetch_add(1, SeqCst), 0, "two are at the front");
        impatient.join().unwrap();
    });
}

#[test]
fn model_a_task_that_gets_a_lost_hold_learns_of_the_loss() {
    World::model(|world| {
        let held = held_lock(world);
        let mut next = Task::join(world);
        let client = world.client().clone();
        let shared = held.hold.shared.clone();
        let attempt = renewing::begin(&client.holds, &shared, RenewalKind::Manual);
        let renewal = thread::spawn(move || {
            let reply = Reply { outcome: Outcome::NotHeld { was: Role::None }, now: 1_000_000_001 };
            renewing::handle_reply(&client.holds, &shared, attempt, &Ok(reply));
        });
        let release = thread::spawn(move || drop(held));
        let turn = block_on(next.turn());
        renewal.join().unwrap();
        release.join().unwrap();
        if let Next::Take(hold) = turn {
            assert_eq!(hold.end(), Some(End::Lost(Loss::Gone)));
        }
    });
}

#[test]
fn model_a_task_that_waits_for_a_loss_is_woken() {
    World::model(|world| {
        let held = held_lock(world);
        let client = world.client().clone();
        let shared = held.hold.shared.clone();
        let losing = thread::spawn(move || _ = client.holds.handle(&shared, Event::Gone));
        assert_eq!(block_on(world.client().holds.ending(&held.hold, std::time::Duration::ZERO)), Loss::Gone);
        losing.join().unwrap();
    });
}
