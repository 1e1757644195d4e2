//! Work under a lock in one call.

use std::future::pending;

use tenure::{Error, ErrorKind, Result};

use crate::world::{World, is_free, ms, soon, timed_out};

/// The error type of a program.
#[derive(Debug, PartialEq)]
enum Own {
    Declined,
    Lock(ErrorKind),
}

impl From<Error> for Own {
    fn from(error: Error) -> Self {
        Self::Lock(error.kind())
    }
}

pub(crate) async fn run_returns_the_result_of_the_work_and_always_releases_the_lock(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let (lock, other) = (ours.lock(&*name).build()?, theirs.lock(&*name).build()?);
    let fence = lock.run(async |guard| {
        assert_eq!(other.try_run(async |_| Err::<(), _>(Own::Declined)).await, Ok(None));
        let wait = async |timeout| other.lock().timeout(timeout).run(async |_| Ok(())).await;
        assert_eq!(timed_out(ms(300), wait).await, ErrorKind::Timeout);
        Ok::<_, Error>(guard.fence())
    });
    let fence = fence.await?;
    assert!(other.try_run(async |guard| Ok::<_, Error>(guard.fence())).await? > Some(fence));

    assert_eq!(lock.run(async |_| Err::<(), _>(Own::Declined)).await, Err(Own::Declined));
    assert!(is_free(&theirs, &name).await?);

    let broken = lock.run(async |guard| {
        theirs.break_lock(&name).await?;
        world.after_break(&guard).await;
        pending::<Result<(), Own>>().await
    });
    assert_eq!(soon("the work is stopped", broken).await, Err(Own::Lock(ErrorKind::Lost)));
    assert!(is_free(&theirs, &name).await?);
    Ok(())
}
