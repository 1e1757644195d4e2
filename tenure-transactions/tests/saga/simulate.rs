//! Sagas in simulated processes that fail and die at every point. The clock is paused, and a seed decides what fails.

use std::time::Duration;

use super::checker::check;
use super::process::{DeathAt, Process, Shared};
use super::world::{Entry, Fate, STEPS};

/// The longest simulated time that a saga may take.
const LIMIT: Duration = Duration::from_secs(3600);

/// Runs `crowd` processes at a time until the saga has ended. The first one dies at the given write.
async fn run(shared: &Shared, crowd: usize, mut death_at: DeathAt) {
    let crowd = (0..crowd).map(|_| {
        let (shared, mut death_at) = (shared.clone(), death_at.take());
        async move { while !Process::new(&shared, death_at.take()).run().await {} }
    });
    let all = futures_util::future::join_all(crowd);
    tokio::time::timeout(LIMIT, all).await.expect("the saga ends within an hour");
}

async fn verify(shared: &Shared, what: &str) -> tenure_transactions::saga::SagaState {
    let (history, ended) = (shared.world.history(), shared.status().await);
    if let Err(wrong) = check(&history, &ended) {
        let lines: Vec<String> = history.iter().map(|entry| format!("{entry:?}")).collect();
        panic!("{what}: {wrong}\n{ended:?}\n{}", lines.join("\n"));
    }
    ended.state
}

#[test]
#[ignore = "ci, weight 4"]
fn whatever_fails_a_saga_is_completed_or_compensated() {
    let given = |name: &str| std::env::var(name).ok().and_then(|value| value.parse::<u64>().ok());
    let seeds = match given("TENURE_SAGA_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..given("TENURE_SAGA_SEEDS").unwrap_or(500),
    };
    let (mut ended, mut deaths, mut takeovers) = ([0, 0], 0, 0);
    for seed in seeds.clone() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let (state, history) = runtime.block_on(async {
            let shared = Shared::new(seed, 12);
            run(&shared, 2, None).await;
            (verify(&shared, &format!("TENURE_SAGA_SEED={seed}")).await, shared.world.history())
        });
        ended[usize::from(state == tenure_transactions::saga::SagaState::Completed)] += 1;
        deaths += history.iter().filter(|entry| matches!(entry, Entry::Died)).count();
        takeovers += history.iter().filter(|entry| matches!(entry, Entry::Granted { .. })).count();
    }
    println!("{} compensated, {} completed, {deaths} deaths, {takeovers} grants", ended[0], ended[1]);
    if seeds.end - seeds.start >= 100 {
        // Check that everything really happened.
        assert!(ended.iter().all(|n| *n > 10) && deaths > 100 && takeovers > 200, "{ended:?} {deaths} {takeovers}");
    }
}

/// Dies before and after each write, both of sagas that succeed and of those that fail at each step.
#[tokio::test(start_paused = true)]
async fn the_next_process_continues_after_a_death_at_any_write() {
    let last = STEPS.len() - 1;
    let failing = [Fate::Refuse { worked: false }, Fate::Refuse { worked: true }];
    let plans = (0..=last).flat_map(|step| failing.map(|fate| Some((step, fate)))).chain([None]);
    for plan in plans {
        let mut writes = 0;
        for (at, before) in (0..).flat_map(|at| [(at, true), (at, false)]) {
            let shared = Shared::new(1, 0);
            if let Some((step, fate)) = plan {
                // The next process fails at the same step.
                shared.world.fix(step, false, &[fate; 5]);
            }
            run(&shared, 1, Some((at, before))).await;
            verify(&shared, &format!("{plan:?}, death at {at}, before: {before}")).await;
            if !shared.world.history().iter().any(|entry| matches!(entry, Entry::Died)) {
                break;
            }
            writes += 1;
        }
        let undone = plan.map_or(0, |(step, _)| step + 1);
        let done = plan.map_or(STEPS.len(), |(step, _)| step);
        // The writes: the first one, and one after each action, failure and compensation. A process dies before and
        // after each.
        assert_eq!(writes, 2 * (1 + done + usize::from(plan.is_some()) + undone), "{plan:?}");
    }
}

/// A process dies, or loses its lock, in the middle of each action and each compensation.
#[tokio::test(start_paused = true)]
async fn the_next_process_continues_after_a_death_in_any_step() {
    for worked in [false, true] {
        for fate in [Fate::Die { worked }, Fate::CutOff { worked }, Fate::Fail { worked }, Fate::Hang] {
            for (step, undo) in (0..STEPS.len()).flat_map(|step| [(step, false), (step, true)]) {
                let shared = Shared::new(1, 0);
                shared.world.fix(step, undo, &[fate]);
                if undo {
                    shared.world.fix(STEPS.len() - 1, false, &[Fate::Refuse { worked: true }]);
                }
                run(&shared, 2, None).await;
                verify(&shared, &format!("{fate:?} at {step}, undo: {undo}")).await;
            }
        }
    }
}
