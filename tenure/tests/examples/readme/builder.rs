use std::time::Duration;
use tenure::Client;

async fn connect(url: &str) -> tenure::Result<Client> {
    Client::builder(tenure::store::open(url).await?)
        .ttl(Duration::from_secs(10))
        .watchdog(true) // the default
        .retry_every(20, Duration::from_millis(100)) // give up after 20 retries
        .metrics("shop") // the prefix, as in shop_acquired_total
        .build()
}
