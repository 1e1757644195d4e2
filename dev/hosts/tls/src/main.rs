//! Takes a lock in the store `STORE`, and meanwhile opens its own connection to the Redis `CACHE`.

use std::env;
use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), tenure::WorkError> {
    if env::args().any(|arg| arg == "--install-default") {
        rustls::crypto::aws_lc_rs::default_provider().install_default().unwrap();
    }

    let client = tenure::open(&env::var("STORE")?).await?;
    let _guard = client.lock("a").timeout(Duration::from_secs(60)).await?;
    println!("locked");

    let mut cache = redis::Client::open(env::var("CACHE")?)?.get_connection()?;
    println!("{}", redis::cmd("PING").query::<String>(&mut cache)?);
    Ok(())
}
