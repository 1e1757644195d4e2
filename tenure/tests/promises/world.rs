//! What a check gets: clients of one store, names that nobody has used, and ways to wait.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use tenure::internals::Lending;
use tenure::store::{Quorum, Store};
use tenure::{Client, ClientBuilder, EventKind, Key, Result};
use testkit::Link;
use tokio::task::JoinHandle;
use tokio::time::{sleep, sleep_until};

use crate::catalog::Effect;
use crate::deployment::incident::Incident;
use crate::deployment::{Deployment, Kind, Limits};

/// How long a check waits for something that must happen.
pub(crate) const PATIENCE: Duration = Duration::from_secs(15);
/// As a ttl, it outlasts a check. As a `queue_ttl`, it makes a waiter ask again only after [`PATIENCE`] has run out.
pub(crate) const LONG: Duration = Duration::from_secs(60);
/// For clocks that count in milliseconds, and for a server of a quorum that answers later than the majority.
const CLOCK_ERROR: Duration = Duration::from_millis(250);

pub(crate) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(crate) struct World {
    pub(crate) deployment: Arc<Deployment>,
    /// The exception that the catalog declares for this promise on this store.
    effect: Option<Effect>,
    pub(crate) lending: Lending,
}

/// A client, and its link to each server.
pub(crate) struct FarClient {
    pub(crate) client: Client,
    pub(crate) links: Vec<Link>,
}

impl World {
    pub(crate) fn new(deployment: Arc<Deployment>, effect: Option<Effect>) -> Self {
        Self { deployment, effect, lending: Lending::default() }
    }

    /// The world of a check that needs servers of its own.
    pub(crate) fn apart(deployment: Deployment) -> Self {
        Self::new(Arc::new(deployment), None)
    }

    /// A client as in another process. Its locks have a [`LONG`] ttl and `queue_ttl`, so nothing heals by expiry.
    pub(crate) async fn client(&self) -> Client {
        self.builder().await.build().unwrap()
    }

    pub(crate) async fn builder(&self) -> ClientBuilder {
        builder(patiently(async || self.deployment.open().await).await.unwrap()).lending(self.lending)
    }

    pub(crate) async fn far_client(&self) -> FarClient {
        self.far_client_with(Limits::Long).await
    }

    pub(crate) async fn far_client_with(&self, limits: Limits) -> FarClient {
        let links = self.deployment.links();
        let store = patiently(async || self.deployment.open_through(&links, limits).await).await.unwrap();
        FarClient { client: builder(store).lending(self.lending).build().unwrap(), links }
    }

    /// Runs an incident or other work that blocks its thread.
    pub(crate) async fn blocking(&self, work: impl FnOnce(&Deployment) + Send + 'static) {
        let (deployment, (done, is_done)) = (self.deployment.clone(), tokio::sync::oneshot::channel());
        // The threads of `spawn_blocking` belong to a runtime, where `block_on` may not be called.
        std::thread::spawn(move || {
            work(&deployment);
            done.send(())
        });
        is_done.await.expect("the work has succeeded");
    }

    /// Two clients, and a name.
    pub(crate) async fn pair(&self) -> (Client, Client, Arc<str>) {
        (self.client().await, self.client().await, self.name())
    }

    /// A name that nobody has used. All of them have one length, so a check can append text without making the name of another.
    pub(crate) fn name(&self) -> Arc<str> {
        self.name_with(|unique| format!("lock-{unique:07}"))
    }

    /// The same in a form of the caller's choice. A ring only keeps its promises for locks whose server is up.
    pub(crate) fn name_with(&self, form: impl Fn(u64) -> String) -> Arc<str> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let mut names = std::iter::repeat_with(|| form(NEXT.fetch_add(1, Relaxed)));
        names.find(|name| !self.is_on_a_dead_server(name)).unwrap().into()
    }

    fn is_on_a_dead_server(&self, name: &str) -> bool {
        let deployment = &self.deployment;
        if (deployment.kind, deployment.incident) != (Kind::Ring, Some(Incident::MinorityDown)) {
            return false;
        }
        // Only the names of the members decide where a lock is.
        let member = |ring: tenure::store::QuorumBuilder, n| {
            ring.node(deployment.member_name(n), Arc::new(tenure::store::Memory::new()))
        };
        let ring = (0..3).fold(Quorum::ring(), member).build().unwrap();
        ring.nodes_of(&Key::new(name).unwrap()) == [deployment.member_name(0)]
    }

    /// Sleeps until a hold that ends at `end` must be gone from the store.
    pub(crate) async fn until_expired(&self, end: Instant) {
        sleep_until(self.gone_at(end).into()).await;
    }

    /// Brings the next renewal forward, if only that tells the holder of a break.
    pub(crate) async fn after_break(&self, guard: &tenure::Guard) {
        if self.effect == Some(Effect::AtRenewal) {
            assert_eq!(kind_of(guard.refresh().await), tenure::ErrorKind::Lost);
        }
    }

    /// Whether a request that began at `asked`, and is answered now, was slow enough to overtake the waiters on this store.
    pub(crate) fn may_overtake(&self, asked: Instant) -> bool {
        matches!(self.effect, Some(Effect::OvertakesAfter(slow)) if asked.elapsed() >= slow)
    }

    pub(crate) fn gone_at(&self, end: Instant) -> Instant {
        match self.effect {
            Some(Effect::Late(delay)) => end + delay + CLOCK_ERROR,
            _ => end + CLOCK_ERROR,
        }
    }
}

/// A client like [`World::client`] with another URL.
pub(crate) async fn client_at(url: &str) -> Result<Client> {
    builder(patiently(async || tenure::store::open(url).await).await?).build()
}

pub(crate) fn builder(store: Arc<dyn Store>) -> ClientBuilder {
    Client::builder(store).ttl(LONG).queue_ttl(LONG).op_timeout(PATIENCE)
}

/// Tries again while the store fails.
pub(crate) async fn patiently<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    loop {
        match attempt().await {
            Err(error) if error.is_transient() && begun.elapsed() < PATIENCE => sleep(ms(50)).await,
            result => return result,
        }
    }
}

/// Sets up a situation that must arise within the term of a hold. If the hold was lost and its term has really passed, the machine
/// was too slow, and the set-up gets a longer term. The check's assertions come afterwards, and are made once.
pub(crate) async fn arrange<T>(term: Duration, set_up: impl AsyncFn(Duration) -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    match set_up(term).await {
        Err(error) if error.is_lost() && begun.elapsed() >= term - term / 50 => set_up(4 * term).await,
        result => result,
    }
}

/// The error of a wait for a busy lock with that timeout. If the store had not answered by then, the wait gets a longer one.
pub(crate) async fn timed_out(timeout: Duration, wait: impl AsyncFn(Duration) -> Result<()>) -> tenure::ErrorKind {
    let begun = Instant::now();
    let result = wait(timeout).await;
    assert!(begun.elapsed() >= timeout, "{result:?}");
    match result {
        Err(error) if error.to_string().contains("did not answer within") => kind_of(wait(PATIENCE / 2).await),
        result => kind_of(result),
    }
}

/// Waits for something that must happen.
pub(crate) async fn soon<T>(what: &str, future: impl IntoFuture<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, future).await.unwrap_or_else(|_| panic!("not within {PATIENCE:?}: {what}"))
}

pub(crate) async fn eventually(what: &str, mut is_so: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    soon(what, async {
        while !is_so().await? {
            sleep(ms(20)).await;
        }
        Ok(())
    })
    .await
}

/// Starts a wait of `client` in a task, and returns when the client reports that it waits.
pub(crate) async fn queued<T: Send + 'static>(
    client: &Client,
    wait: impl IntoFuture<Output = T, IntoFuture: Send + 'static>,
) -> JoinHandle<T> {
    let mut events = client.events();
    let task = tokio::spawn(wait.into_future());
    let waits = pin!(async { while !matches!(events.recv().await.unwrap().kind, EventKind::Waiting { .. }) {} });
    soon("the request is queued", waits).await;
    task
}

/// The result of a task that must end.
pub(crate) async fn ended<T>(what: &str, task: JoinHandle<T>) -> T {
    soon(what, task).await.unwrap()
}

/// Whether this client gets the whole lock at once. It releases the lock again.
pub(crate) async fn is_free(client: &Client, name: &str) -> Result<bool> {
    match client.lock(name).try_lock().await? {
        Some(guard) => guard.release().await.map(|()| true),
        None => Ok(false),
    }
}

/// The kind of the error that a call must end with.
#[track_caller]
pub(crate) fn kind_of<T: std::fmt::Debug>(result: Result<T>) -> tenure::ErrorKind {
    result.expect_err("it must fail").kind()
}

/// Prints the events that explain a lost hold.
pub(crate) fn report_trouble(event: &tenure::Event) {
    if matches!(event.kind, tenure::EventKind::Suspect { .. } | tenure::EventKind::Lost { .. }) {
        eprintln!("{event}");
    }
}
