//! tenure's own thread, with wrappers around the store and with code of the program. `tests/promises` has the rest.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::sleep;
use std::time::Duration;

use tenure::store::{Breaker, Lazy, Password, Redis, Store};
use tenure::{Client, Guard, block_on};

const TTL: Duration = Duration::from_secs(3);

async fn hold(store: Arc<dyn Store>, name: &str) -> Guard {
    Client::builder(store).ttl(TTL).build().unwrap().lock(name).await.unwrap()
}

#[tokio::test]
async fn a_wrapped_store_renews_while_the_program_is_blocked() {
    let server = testkit::Redis::start();
    let (url, its_url) = (server.url(), server.url());
    let with = Lazy::with("redis", move || Redis::builder(&its_url).open());
    let guards = [
        hold(Arc::new(Lazy::new(&url).unwrap()), "url").await,
        hold(Arc::new(Redis::builder(&url).lazy().unwrap()), "builder").await,
        hold(Arc::new(with), "function").await,
        hold(Arc::new(Breaker::new(tenure::store::open(&url).await.unwrap())), "breaker").await,
    ];
    sleep(TTL + TTL / 4);
    assert_eq!(guards.iter().filter(|guard| !guard.is_held()).map(Guard::name).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn a_password_provider_that_blocks_stops_no_renewal_of_another_store() {
    let (server, other) = (testkit::Redis::start(), testkit::Redis::start());
    let guard = block_on(async { hold(tenure::store::open(&other.url()).await.unwrap(), "a").await });
    let was_called = Arc::new(AtomicBool::new(false));
    let called = was_called.clone();
    let password = Password::provider(move || {
        called.store(true, SeqCst);
        sleep(TTL + TTL / 4);
        async { std::io::Result::Ok("secret".to_owned()) }
    });
    let _ = block_on(Redis::builder(&server.url()).password(password).open());
    sleep(TTL);
    assert!(was_called.load(SeqCst) && guard.is_held());
}
