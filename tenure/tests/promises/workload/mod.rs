//! One random workload for every store. Unlike the simulation, it runs the stores' own code under delays and cuts.
//!
//! * `round.rs` draws what three clients do with one lock, and what their networks do to them.
//! * `repeats.rs` sends some operations twice.
//! * `judge.rs` has the promises.
//!
//! `TENURE_CASES` is the number of rounds, and `TENURE_SEED` the seed of the first. A seed repeats the choices of a round, but not its
//! timing.

mod judge;
mod repeats;
mod round;

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use tenure::internals::Lending;

use crate::catalog::EXPIRES_LATE;
use crate::deployment::{Deployment, Kind};
use crate::world::World;

/// Rounds wait more than they work.
const AT_ONCE: usize = 4;

pub(crate) async fn play(kind: Kind, lending: Lending) {
    let mut world =
        World::new(Arc::new(Deployment::start_with_long_retention(kind)), EXPIRES_LATE.effect_on(kind, None));
    world.lending = lending;
    // Two stores play all mixes. The others play the first four, to save time.
    let usual = if matches!(kind, Kind::Redis | Kind::Postgres) { round::MIXES.len() as u64 } else { 4 };
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let (first, rounds) = (number("TENURE_SEED").unwrap_or(0), number("TENURE_CASES").unwrap_or(usual));
    let played = stream::iter(first..first + rounds).map(|seed| round::play(&world, seed));
    let broken = played.buffer_unordered(AT_ONCE).concat().await;
    assert!(broken.is_empty(), "\n{}\nTo repeat a round, set its TENURE_SEED and TENURE_CASES=1", broken.join("\n"));
}
