//! Rate limits.

use std::time::{Duration, Instant};

use tenure::{Admission, ErrorKind, Result};

use crate::world::{LONG, World, kind_of, soon};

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

pub(crate) async fn callers_with_different_limits_share_a_rate_limit(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let old = ours.rate_limit(&name, 2, LONG);
    let new = theirs.rate_limit(&name, 4, LONG);
    soon("the old caller is admitted", old.acquire(1)).await?;
    assert!(!new.try_acquire(3).await?.is_admitted());
    soon("the new caller is admitted", new.acquire(2)).await?;
    assert!(!new.try_acquire(1).await?.is_admitted());

    assert_eq!(kind_of(old.try_acquire(3).await), ErrorKind::Invalid);
    assert_eq!(kind_of(ours.rate_limit(&name, 10_001, LONG).try_acquire(1).await), ErrorKind::Invalid);
    Ok(())
}
