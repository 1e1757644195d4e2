#[tokio::main]
async fn main() -> Result<(), tenure::WorkError> {
    let client = tenure::open("redis://127.0.0.1").await?;
    // `run` waits for the lock, renews it and releases it. If it notices a loss, it stops the work at an `await`.
    client.lock("search-index").run(async |guard| {
        // The fence is a number that rises with each holder, so your database can refuse a late one.
        println!("rebuilding the index with fence {}", guard.fence());
        Ok::<_, tenure::WorkError>(()) // a boxed error; your own type needs `From<tenure::Error>`
    }).await
}
