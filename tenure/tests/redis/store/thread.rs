//! tenure's own thread, with wrappers around the store and with code of the program. `tests/promises` has the rest.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use tenure::store::{Breaker, Lazy, Password, Redis, Store};
use tenure::{Client, Guard, block_on};

const TTL: Duration = Duration::from_secs(60);

/// Blocks the thread until renewals have moved the end of each hold by a second.
fn until_renewed(guards: &[Guard]) {
    let ends: Vec<_> = guards.iter().map(|guard| guard.expires_at() + Duration::from_secs(1)).collect();
    for (guard, end) in guards.iter().zip(ends) {
        testkit::eventually(guard.name(), || guard.expires_at() > end && guard.is_held());
    }
}

async fn hold(store: Arc<dyn Store>, name: &str) -> Guard {
    Client::builder(store).ttl(TTL).watchdog_interval(TTL / 100).build().unwrap().lock(name).await.unwrap()
}

#[tokio::test]
async fn a_wrapped_store_renews_while_the_program_is_blocked() {
    let server = testkit::Redis::start();
    let (url, its_url) = (testkit::patient(&server.url()), testkit::patient(&server.url()));
    let with = Lazy::with("redis", move || Redis::builder(&its_url).open());
    let guards = [
        hold(Arc::new(Lazy::new(&url).unwrap()), "url").await,
        hold(Arc::new(Redis::builder(&url).lazy().unwrap()), "builder").await,
        hold(Arc::new(with), "function").await,
        hold(Arc::new(Breaker::new(tenure::store::open(&url).await.unwrap())), "breaker").await,
    ];
    until_renewed(&guards);
}

#[test]
fn a_password_provider_that_blocks_stops_no_renewal_of_another_store() {
    let (server, other) = (testkit::Redis::start(), testkit::Redis::start());
    let guard =
        block_on(async { hold(tenure::store::open(&testkit::patient(&other.url())).await.unwrap(), "a").await });
    let ((called, calls), (unblock, blocked)) = (mpsc::channel(), mpsc::channel::<()>());
    let blocked = Mutex::new(blocked);
    let password = Password::provider(move || {
        let _ = called.send(());
        let _ = blocked.lock().unwrap().recv();
        async { std::io::Result::Ok("secret".to_owned()) }
    });
    let url = testkit::patient(&server.url());
    let opening = std::thread::spawn(move || drop(block_on(Redis::builder(&url).password(password).open())));
    calls.recv_timeout(TTL).expect("the provider is called");
    until_renewed(&[guard]);
    drop(unblock);
    opening.join().unwrap();
}
