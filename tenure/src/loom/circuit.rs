//! Requests that arrive at an open circuit when the next trial is due. See `sync/modelled.rs`.
//!
//! The models find these bugs: the circuit reads and changes its status under two locks; the next trial waits for one
//! that was cancelled.

use std::sync::Arc;
use std::time::Duration;

use loom::thread;

use super::{Circuit, Open, Pass, Status};
use crate::base::sync::modelled::Mutex;
use crate::store::BreakerState;
use crate::world::World;

const COOL_DOWN: Duration = Duration::from_secs(1);

/// An open circuit whose next trial is due.
fn circuit(world: &World) -> Arc<Circuit> {
    let env = world.client().store.env.clone();
    let open = Some(Open { since: world.now(), trial_at: world.now(), has_trial: false });
    let status = Mutex::new(Status { failures: 1, hang_ups: 0, open, last_error: None });
    Arc::new(Circuit { kind: "memory", failures: 1, cool_down: COOL_DOWN, silence: COOL_DOWN, env, status })
}

#[test]
fn model_only_one_request_is_the_trial() {
    World::model(|world| {
        let circuit = circuit(world);
        let requests = [(); 2].map(|()| {
            let circuit = circuit.clone();
            thread::spawn(move || circuit.admit(Pass::AsTrial).map(std::mem::forget).is_ok())
        });
        let admitted = requests.map(|request| request.join().unwrap());
        assert_eq!(admitted.iter().filter(|admitted| **admitted).count(), 1, "{admitted:?}");
        assert_eq!(circuit.state(), BreakerState::HalfOpen);
    });
}

#[test]
fn model_after_a_cancelled_trial_the_next_request_is_one() {
    World::model(|world| {
        let circuit = circuit(world);
        let other = circuit.clone();
        let cancelled = thread::spawn(move || drop(other.admit(Pass::AsTrial)));
        drop(circuit.admit(Pass::AsTrial));
        cancelled.join().unwrap();
        assert!(circuit.admit(Pass::AsTrial).is_ok());
    });
}
