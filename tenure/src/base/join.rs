//! A `join_all` that is compiled once, at the cost of an allocation for each future.

use std::pin::Pin;

use futures_util::future::{self, BoxFuture, FutureExt, MaybeDone};

type Unfinished<'a> = &'a mut (dyn Future<Output = ()> + Send + Unpin);

/// Awaits all `futures` concurrently, and returns their outputs in the order of the futures.
pub(crate) fn join_all<'a, F>(futures: impl IntoIterator<Item = F>) -> BoxFuture<'a, Vec<F::Output>>
where
    F: Future<Output: Send> + Send + 'a,
{
    let mut boxed = Vec::new();
    for future in futures {
        boxed.push(MaybeDone::Future(future.boxed()));
    }
    Box::pin(collect_outputs(boxed))
}

async fn collect_outputs<T: Send>(mut futures: Vec<MaybeDone<BoxFuture<'_, T>>>) -> Vec<T> {
    let mut unfinished = Vec::<Unfinished<'_>>::new();
    for future in &mut futures {
        unfinished.push(future);
    }
    finish_all(unfinished).await;

    let mut outputs = Vec::with_capacity(futures.len());
    for future in &mut futures {
        outputs.push(Pin::new(future).take_output().expect("each future has ended"));
    }
    outputs
}

fn finish_all(futures: Vec<Unfinished<'_>>) -> BoxFuture<'_, Vec<()>> {
    Box::pin(future::join_all(futures))
}
