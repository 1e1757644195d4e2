//! Releases that arrive while the renewal task goes to sleep, and tasks that wait for the last release. See `sync.rs`. The renewal
//! task does not run: a thread of the model does its work.

use std::time::Duration;

use loom::future::block_on;
use loom::thread;

use crate::base::backoff::Backoff;
use crate::hold::renewal_task::pending_release::PendingRelease;
use crate::record::{Outcome, Reply, RequestId, Role};
use crate::world::World;
use tenure_fence::Fence;

fn pending_release(world: &World) -> PendingRelease {
    PendingRelease {
        terms: world.request().terms.clone(),
        id: RequestId::new(1),
        fence: Fence::NONE,
        tombstone: Duration::ZERO,
        expires: world.now() + world.request().terms.ttl,
        give_up: world.now(),
        held: None,
        after: tracing::Span::none(),
        backoff: Backoff::default(),
        first_attempt: None,
    }
}

/// How many releases are due.
fn take(world: &World) -> usize {
    let mut schedule = world.client().renewals.schedule();
    schedule.take_due(world.now(), |_| 0);
    schedule.next_work(10).iter().map(|work| work.releases.len()).sum()
}

#[test]
fn model_a_release_wakes_a_task_that_goes_to_sleep() {
    World::model(|world| {
        let renewals = &world.client().renewals;
        // From the first release on, the task counts as running.
        renewals.release(pending_release(world));
        assert_eq!(take(world), 1);
        let (client, release) = (world.client().clone(), pending_release(world));
        let arriving = thread::spawn(move || client.renewals.release(release));
        while take(world) == 0 {
            if renewals.plan_rest(false).is_some_and(|wakes_at| wakes_at > world.now()) {
                block_on(renewals.wake.notified());
            }
        }
        arriving.join().unwrap();
    });
}

#[test]
fn model_closing_a_client_waits_for_every_release() {
    World::model(|world| {
        let releases = [pending_release(world), pending_release(world)];
        world.client().renewals.schedule().pending_releases = releases.len();
        world.client().renewals.schedule().releases_expire = releases[0].expires;
        let threads = releases.map(|release| {
            let client = world.client().clone();
            let reply = Reply { outcome: Outcome::NotHeld { was: Role::Holder }, now: 1_000_000_000 };
            thread::spawn(move || client.renewals.released(release, Ok(reply)))
        });
        block_on(world.client().renewals.all_released());
        assert_eq!(world.pending_releases(), 0);
        threads.into_iter().for_each(|thread| thread.join().unwrap());
    });
}
