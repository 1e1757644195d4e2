//! A `join_all` that is compiled once. It costs two allocations for each future, and its own future is not `Sync`.

use futures_util::future::{self, BoxFuture, FutureExt};

/// Awaits all `futures` concurrently, and returns their outputs in the order of the futures.
pub(crate) fn join_all<'a, F>(futures: impl IntoIterator<Item = F>) -> BoxFuture<'a, Vec<F::Output>>
where
    F: Future<Output: Send> + Send + 'a,
{
    let mut boxed = Vec::new();
    for future in futures {
        boxed.push(future.boxed());
    }
    Box::pin(collect_outputs(boxed))
}

async fn collect_outputs<T: Send>(futures: Vec<BoxFuture<'_, T>>) -> Vec<T> {
    let mut slots = Vec::new();
    slots.resize_with(futures.len(), || None);
    let mut filling = Vec::new();
    for (future, slot) in futures.into_iter().zip(&mut slots) {
        filling.push(async move { *slot = Some(future.await) }.boxed());
    }
    finish_all(filling).await;

    let mut outputs = Vec::with_capacity(slots.len());
    for slot in &mut slots {
        outputs.push(slot.take().expect("each future has ended"));
    }
    outputs
}

fn finish_all(futures: Vec<BoxFuture<'_, ()>>) -> BoxFuture<'_, Vec<()>> {
    Box::pin(future::join_all(futures))
}
