//! The simulation: several processes with several tasks use a few locks, with every method of the client, over an unreliable
//! network, under a paused clock. One seed decides everything.
//!
//! | file | |
//! | --- | --- |
//! | `scenario.rs` | what is drawn from a seed, from calm weather to disaster |
//! | `aimed/` | a second scenario for some seeds, which aims at a rare situation |
//! | `play.rs` | plays a scenario to its end |
//! | `task.rs`, `lock_all.rs`, `leases.rs`, `late_caller.rs` | what the tasks do |
//! | `network.rs`, `store.rs`, `lazy.rs` | the network between the clients and the store, which is the real [`Memory`](tenure::store::Memory) or a quorum or a ring of them |
//! | `history.rs`, `lock.rs`, `pending.rs`, `hold_view.rs` | check all that happens |
//! | `ledger.rs`, `judge/` | note each call, and afterwards demand a witness for each answer |
//!
//! The promises, and the weather in which they are checked:
//!
//! | promise | weather |
//! | --- | --- |
//! | two holders that exclude each other never both see their lock as valid, unless an operator broke the lock of one | all but disaster, where overlaps are counted |
//! | a holder learns within three trips and 3 ms that its lock was broken | calm and breeze, unless notifications to holders are lost |
//! | the same before its hold expires | all |
//! | a resource that checks fences accepts no older fence after a newer one | all |
//! | fences rise with each grant, and no two holds have the same | all |
//! | a new guard's deadline comes before its expiry in the store | all but disaster, unless an operator breaks locks |
//! | the store never grants more permits than the limit | all |
//! | a returned guard is valid; a lost hold never becomes valid again; `lost` reports a loss within 3 ms, and nothing else | all |
//! | a wait ends at its timeout, and a try at the time limit of a reply | all without a pause |
//! | a waiter gets a free lock within six trips and 8 ms, also if another process keeps it | all; after a storm, when it has no effects any more |
//! | a task that polls its requests late does not delay that waiter | calm |
//! | a hold that is renewed is not lost | calm and breeze, and while a slow store answers within a quarter of the ttl |
//! | a waiter gets a free lock within four round trips and 1 s; on a quorum or a ring, within 8, or 16 for its first grant | on such a slow store |
//! | if notifications to holders are lost, a kept lock delays a waiter by `keep_for` more | all; after a storm, when it has no effects any more |
//! | if its process died, a kept lock would be free in the store after `keep_for`, or after `queue_ttl` if that is longer | calm and breeze |
//! | a waiter is not overtaken, except as `pending.rs` describes | calm |
//! | the store knows each hold that is released | calm and breeze |
//! | "busy", an outage, a refused re-entry and the metrics are true, except as `judge/mod.rs` describes | all |
//! | `lock_all` returns all locks or none, and never waits for ever | all |
//! | a lease keeps its fence in each process, and lasts until its deadline | all but disaster |
//! | the ticket of a released lease is refused | calm and breeze |
//! | every task ends, and `close` returns | all |
//! | at the end, the store has no holder, no waiter and no subscription; after the retention, no record | all |
//! | the same seed does the same | all |
//!
//! A paused process sends and receives nothing, but its timers are on time. Only a suspend, of all processes at once, delays them.
//!
//! `TENURE_CASES` is the number of seeds, and `TENURE_SEED` the first of them: see `cargo xtask simulate`. A failure prints its
//! scenario, the last lines of its history, and the command to repeat it.
//!
//! `bugs/` has bugs that the simulation must find. `cargo xtask simulate --bugs` plants one after the other.
//!
//! Tier: ci, weight 16. It uses all processors.

#![allow(missing_docs, reason = "a test")]
#![allow(clippy::disallowed_methods, reason = "tests have their time and their tasks from tokio")]

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

mod aimed;
mod history;
mod hold_view;
mod judge;
mod late_caller;
mod lazy;
mod leases;
mod ledger;
mod lock;
mod lock_all;
mod network;
mod pending;
mod play;
mod scenario;
mod store;
mod task;

use history::Counts;
use play::{Played, play};

/// How many lines of its history are printed if a seed fails.
const SHOWN: usize = 60;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

#[test]
fn every_promise_is_kept_in_every_weather() {
    let seeds = number("TENURE_CASES").unwrap_or(500);
    let first = number("TENURE_SEED").unwrap_or(0);
    let next = AtomicU64::new(0);
    let (failed, total) = (Mutex::new(None::<u64>), Mutex::new(Counts::default()));
    let reasons = Mutex::new(judge::Reasons::new());
    let work = || {
        let mut counts = Counts::default();
        loop {
            let n = next.fetch_add(1, SeqCst);
            if n >= seeds || failed.lock().unwrap().is_some() {
                break;
            }
            let played: Vec<_> = play(first + n, false).collect();
            // The drawn scenarios must be interesting without the aimed ones.
            counts.add(&played[0].counts);
            for (reason, count) in played.iter().flat_map(|played| &played.reasons) {
                *reasons.lock().unwrap().entry(*reason).or_default() += count;
            }
            if played.iter().any(|played| played.failure.is_some()) {
                let mut failed = failed.lock().unwrap();
                *failed = Some(failed.map_or(first + n, |other| other.min(first + n)));
            }
        }
        total.lock().unwrap().add(&counts);
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    let total = *total.lock().unwrap();
    println!("{seeds} seeds from {first}: {total:?}");
    println!("answers by reason: {:?}", reasons.lock().unwrap());
    let failed = *failed.lock().unwrap();
    if let Some(seed) = failed {
        let played: Vec<_> = play(seed, true).collect();
        panic!("{}", report(played.iter().find(|played| played.failure.is_some()).unwrap_or(&played[0]), seed));
    }
    // The scenarios must test the interesting cases often enough.
    let Counts { waits, lost, passed_on, refused_writes, kept, broken, together, continued, .. } = total;
    let rarest = [waits, lost, passed_on, refused_writes, kept, broken, together, continued].into_iter().min();
    assert!(seeds < 2_000 || (rarest > Some(seeds / 20) && total.overlaps > 0), "too tame: {total:?}");
}

#[test]
fn the_same_seed_does_the_same() {
    for (one, two) in (0..50).flat_map(|seed| play(seed, true).zip(play(seed, true))) {
        let seed = one.scenario.seed;
        let differ = one.lines.iter().zip(&two.lines).position(|(one, two)| one != two);
        if let Some(line) = differ {
            panic!("seed {seed}, line {line}:\n{}\n{}", one.lines[line], two.lines[line]);
        }
        assert_eq!(one.lines.len(), two.lines.len(), "seed {seed}");
    }
}

fn report(played: &Played, seed: u64) -> String {
    let failure =
        played.failure.as_deref().unwrap_or("it failed only once, so it depends on something other than its seed");
    let lines = &played.lines;
    let end = lines.iter().position(|line| line.contains("BROKEN")).map_or(lines.len(), |line| line + 1);
    let shown = lines[end.saturating_sub(SHOWN)..end].join("\n");
    format!(
        "{failure}\n\n{:#?}\n\n{shown}\n\nto play it again: cargo xtask simulate --seeds 1 --seed {seed}",
        played.scenario
    )
}
