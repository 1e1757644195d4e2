//! Counts the allocations of all threads for one free lock on Redis and its release.

use std::alloc::System;

use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use testkit::bench::{Limit, figure};

const LOCKS: usize = 1_000;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

#[tokio::main(flavor = "current_thread")]
async fn main() -> tenure::Result<()> {
    let server = testkit::Redis::start();
    let lock = tenure::open(&server.url()).await?.lock("a").build()?;
    lock.lock().await?.release().await?;
    let region = Region::new(ALLOCATOR);
    for _ in 0..LOCKS {
        lock.lock().await?.release().await?;
    }
    let (count, bytes) = (region.change().allocations as f64 / LOCKS as f64, region.change().bytes_allocated / LOCKS);
    figure("allocations of a free lock and its release", count, Limit::AtMost(18.0), &format!("{bytes} bytes"));
    Ok(())
}
