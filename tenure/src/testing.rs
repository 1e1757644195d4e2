//! For the tests of your own code: locks, jobs and leaders in memory, on a clock that can be paused.

use std::sync::Arc;

use crate::base::env::Env;
use crate::client::client::{Client, ClientBuilder};
use crate::store::Memory;

/// A builder for clients of a new memory store. They follow the clock of the present tokio runtime, so a paused test covers
/// hours in a moment. Their wall clock begins at 2025-01-01 00:00 UTC, and their random numbers are the same in each run.
///
/// Each clone of the builder makes another client of the same store, as another machine would have it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> tenure::Result<()> {
/// let machine = tenure::testing::builder();
/// let (ours, theirs) = (machine.clone().build()?, machine.build()?);
/// let _guard = theirs.lock("invoice-42").await?;
/// let waited = ours.lock("invoice-42").timeout(std::time::Duration::from_secs(600)).await;
/// assert!(waited.is_err_and(|error| error.is_timeout()));
/// # Ok(())
/// # }
/// ```
pub fn builder() -> ClientBuilder {
    let env = Env::steady();
    let mut builder = Client::builder(Arc::new(Memory::on(env.clone())));
    builder.env = env;
    // Otherwise idle jobs would poll the store, and a simulated month would take long.
    builder.note_watch = Some(Arc::new(crate::store::NoteWatch::shared_by_all()));
    builder
}
