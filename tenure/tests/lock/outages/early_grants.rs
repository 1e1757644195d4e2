//! A store that holds back its grants after a restart, as Redis does. Under a paused clock.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tenure::internals::Env;
use tenure::store::{Capabilities, Op, Outcome, Refusal, Reply, RequestId, Snapshot, Store, Watch};
use tenure::{Client, Fallback, Key, Result};
use tokio::time::{Instant, sleep};

use crate::common::{FaultyStore, crowd, ms, run_ready};

const HOLD_BACK: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct JustStarted {
    store: FaultyStore,
    at: Instant,
}

#[async_trait]
impl Store for JustStarted {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        let mut reply = self.store.apply(key, op).await?;
        let retry_in = HOLD_BACK.saturating_sub(self.at.elapsed());
        if matches!((op, reply.outcome), (Op::Acquire(_), Outcome::Held { .. })) && !retry_in.is_zero() {
            reply.outcome = Outcome::Refused(Refusal::TooEarly { retry_in });
        }
        Ok(reply)
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        self.store.read(key).await
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        self.store.scan().await
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        self.store.watch(key, id)
    }

    fn capabilities(&self) -> Capabilities {
        self.store.capabilities()
    }
}

/// Two clients whose fallback would hide any failure, and their store.
fn just_started() -> ([Client; 2], FaultyStore) {
    let env = Env::simulated(7);
    let store = FaultyStore::new(env.clone());
    let client = |()| {
        let builder = Client::builder(Arc::new(JustStarted { store: store.clone(), at: Instant::now() }));
        builder.env(env.clone()).fallback(|_, _| std::future::ready(Ok(Fallback::Unlocked))).build().unwrap()
    };
    ([(); 2].map(client), store)
}

#[tokio::test(start_paused = true)]
async fn the_first_request_keeps_the_lock_while_it_waits_even_with_a_short_ttl() {
    for is_try in [false, true] {
        let ([first, second], _) = just_started();
        let began = Instant::now();
        let lock = first.lock("a").ttl(ms(600)).build().unwrap();
        let wait = async { if is_try { lock.try_lock().await.unwrap().unwrap() } else { lock.lock().await.unwrap() } };
        let rival = async {
            sleep(ms(1_500)).await;
            assert!(second.lock("a").try_lock().await.unwrap().is_none());
            assert!(began.elapsed() < ms(1_600), "a busy lock is reported at once");
        };

        let (guard, ()) = tokio::join!(wait, rival);
        assert!(guard.is_held() && !guard.is_degraded());
        assert!((HOLD_BACK..HOLD_BACK + ms(10)).contains(&began.elapsed()), "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_shorter_timeout_says_why_and_gives_the_lock_back() {
    let ([with_fallback, _], store) = just_started();
    assert!(with_fallback.lock("a").timeout(ms(500)).await.unwrap().is_degraded());

    let just_started = Arc::new(JustStarted { store: store.clone(), at: Instant::now() });
    let client = Client::builder(just_started).env(Env::simulated(8)).build().unwrap();
    let error = client.lock("a").timeout(ms(500)).await.unwrap_err();
    assert!(error.is_timeout() && error.to_string().contains("has just started"), "{error}");
    run_ready().await;
    assert_eq!(crowd(&store, "a").await, (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_try_gives_the_lock_back() {
    let ([client, _], store) = just_started();
    assert!(tokio::time::timeout(ms(500), client.lock("a").try_lock()).await.is_err());
    run_ready().await;
    assert_eq!(crowd(&store, "a").await, (0, 0));
}
