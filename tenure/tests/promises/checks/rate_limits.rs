//! Rate limits.

use std::time::{Duration, Instant};

use tenure::{Admission, Result};

use crate::world::{World, soon};

pub(crate) async fn a_rate_limit_admits_no_more_than_its_limit_in_a_window(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let window = Duration::from_secs(3);
    let start = Instant::now();
    soon("the first call is admitted", ours.rate_limit(&name, 3, window).acquire(2)).await?;

    let limit = theirs.rate_limit(&name, 3, window);
    match limit.try_acquire(2).await? {
        Admission::Refused { retry_after } => {
            assert!(Instant::now() + retry_after <= world.gone_at(Instant::now() + window), "{retry_after:?}");
            soon("the second call is admitted", limit.acquire(2)).await?;
        }
        // The machine has stalled for a whole window.
        Admission::Admitted => {}
    }
    assert!(start.elapsed() >= window, "{:?}", start.elapsed());
    Ok(())
}
