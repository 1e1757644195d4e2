//! Releases that arrive while the renewal task goes to sleep, and tasks that wait for the last release. See `sync.rs`. The renewal
//! task does not run: a thread of the model does its work.

use std::time::Duration;

use loom::future::block_on;
use loom::thread;

use crate::base::backoff::Backoff;
use crate::hold::holds::releasing::{self, PendingRelease};
use crate::record::{Outcome, Release, Reply, RequestId, Role};
use crate::world::World;

fn pending_release(world: &World) -> PendingRelease {
    PendingRelease {
        terms: world.request().terms.clone(),
        op: Release { id: RequestId::new(1), tombstone: Duration::ZERO, fence: 0 },
        expires: world.now() + world.request().terms.ttl,
        retry_until: world.now(),
        held: None,
        after: Default::default(),
        backoff: Backoff::default(),
        first_attempt: None,
        hold: None,
    }
}

/// How many releases are due.
fn take(world: &World) -> usize {
    let mut schedule = world.client().holds.schedule();
    schedule.take_due(world.now(), |_| 0);
    schedule.next_work(10).iter().map(|work| work.releases.len()).sum()
}

#[test]
fn model_a_release_wakes_a_task_that_goes_to_sleep() {
    World::model(|world| {
        let holds = &world.client().holds;
        // From the first release on, the task counts as running.
        releasing::release(holds, pending_release(world));
        assert_eq!(take(world), 1);
        let (client, release) = (world.client().clone(), pending_release(world));
        let arriving = thread::spawn(move || releasing::release(&client.holds, release));
        while take(world) == 0 {
            let wakes_at = holds.schedule().plan_sleep(false, world.now());
            if wakes_at.is_some_and(|wakes_at| wakes_at > world.now()) {
                block_on(holds.wake.notified());
            }
        }
        arriving.join().unwrap();
    });
}

#[test]
fn model_closing_a_client_waits_for_every_release() {
    World::model(|world| {
        let releases = [pending_release(world), pending_release(world)];
        world.client().holds.schedule().pending_releases = releases.len();
        world.client().holds.schedule().releases_expire = releases[0].expires;
        let threads = releases.map(|release| {
            let client = world.client().clone();
            let reply = Reply { outcome: Outcome::NotHeld { was: Role::Holder }, now: 1_000_000_000 };
            thread::spawn(move || releasing::answered(&client.holds, release, Ok(reply)))
        });
        block_on(releasing::all_released(&world.client().holds));
        assert_eq!(world.pending_releases(), 0);
        threads.into_iter().for_each(|thread| thread.join().unwrap());
    });
}
