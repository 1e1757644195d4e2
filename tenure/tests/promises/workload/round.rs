//! One round: nine tasks of three clients use one lock, while their networks fail. Then the networks heal. Each client must get the
//! lock, the lock must be free when they have closed, and no lease that has ended may come back.
//!
//! A round has only some actions and faults, because a rare order of a few hardly ever comes up among all. And tasks start the
//! faults themselves, between their steps, because a fault at a random time seldom hits a request.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tenure::store::Postgres;
use tenure::{Client, Guard, LockBuilder, Wait};
use testkit::Link;
use tokio::time::{sleep, sleep_until, timeout};

use self::Action::{Abandon, Downgrade, HandOver, Hold, Lease, Outstay, Relock, Try, Verify};
use self::Fault::{LateRequest, LostReply, Outage};
use super::judge::{Holder, Judge};
use super::repeats::Repeats;
use crate::deployment::{Kind, Limits};
use crate::world::{World, is_free, patiently};
use crate::wrapper::Wrapper;

/// Far longer than any fault, so all holds with this ttl are healthy.
const TTL: Duration = Duration::from_secs(60);
/// Shorter than the ttl, so a hold that was left behind in the store is found.
const PATIENCE: Duration = Duration::from_secs(40);
const SHORT_TTL: Duration = Duration::from_millis(200);
const LONGEST_FAULT: Duration = Duration::from_millis(400);
/// The actions of each task.
const STEPS: usize = 6;
/// For the judge, a reader has one permit and a writer this many.
const WRITER: u32 = 100;

#[derive(Clone, Copy)]
enum Action {
    Hold,
    Try,
    Lease,
    /// Keeps a guard beyond its ttl, without renewals.
    Outstay,
    /// Drops a guard of an owner, and takes the lock again at once.
    Relock,
    /// An owner takes all permits, then one, and releases the first guard.
    Downgrade,
    /// Takes a lease, which another client resumes and releases.
    HandOver,
    /// Takes a short lease, and leaves it to expire.
    Abandon,
    /// Verifies a transaction, which may outlast the guard. Only Postgres has that.
    Verify,
}

#[derive(Clone, Copy)]
enum Fault {
    LostReply,
    /// The client sees an error, and the request arrives later.
    LateRequest,
    /// Requests fail for a while, and notifications still arrive.
    Outage,
}

/// What the tasks of a round choose from.
pub(super) struct Mix {
    /// The last number is the limit of the lock.
    permits: &'static [u32],
    actions: &'static [Action],
    faults: &'static [Fault],
    /// A wait lasts for about one of these times.
    patience_ms: &'static [u64],
    /// For each client: the delay of its network in milliseconds, and how likely a fault is between two steps.
    networks: [(u64, f64); 3],
}

const ALL: Mix = Mix {
    permits: &[1, WRITER],
    actions: &[Hold, Hold, Try, Lease, Outstay, Verify, HandOver, Downgrade],
    faults: &[LostReply, LateRequest, LateRequest, Outage],
    patience_ms: &[3, 30, 300, 300, 1_000],
    networks: [(0, 0.0), (1, 0.5), (5, 0.3)],
};
const FRAIL: [(u64, f64); 3] = [(0, 0.8); 3];

/// The seeds take these in turn.
pub(super) const MIXES: [Mix; 7] = [
    ALL,
    Mix {
        permits: &[WRITER],
        actions: &[Hold, Lease, Lease],
        faults: &[LateRequest],
        patience_ms: &[700],
        networks: FRAIL,
    },
    Mix { permits: &[1, 1, 2, 3], ..ALL },
    Mix { actions: &[Relock, Downgrade, HandOver, HandOver, Abandon], patience_ms: &[2_000], ..ALL },
    Mix { permits: &[WRITER], actions: &[Verify], faults: &[Outage], patience_ms: &[700], networks: FRAIL },
    Mix { permits: &[1, 1, 1, WRITER], actions: &[Hold, Try, Lease], ..ALL },
    Mix {
        permits: &[WRITER],
        actions: &[Hold, Verify, Verify],
        faults: &[Outage, Outage, LostReply],
        patience_ms: &[600],
        networks: FRAIL,
    },
];

/// How a client reaches the store.
#[derive(Clone, Copy, PartialEq)]
enum Way {
    Plain,
    /// On Postgres, it uses a pool without notifications.
    Polling,
    /// It sends half of its operations twice.
    Repeating {
        seed: u64,
    },
}

/// A client, and its link to each server.
struct Machine {
    client: Client,
    links: Vec<Link>,
    /// No further fault begins before, so that the client gets some work done.
    calm_until: Cell<Instant>,
}

struct Round<'a> {
    world: &'a World,
    machines: &'a [Machine],
    /// A client whose network never fails.
    observer: Client,
    name: Arc<str>,
    mix: &'a Mix,
    limit: u32,
    judge: Judge,
}

struct Task<'a> {
    round: &'a Round<'a>,
    machine: &'a Machine,
    /// How likely a fault is between two steps.
    faults: f64,
    random: StdRng,
}

/// Returns the broken promises.
pub(super) async fn play(world: &World, seed: u64) -> Vec<String> {
    let mut random = StdRng::seed_from_u64(seed);
    let first = if seed.is_multiple_of(4) { Way::Polling } else { Way::Plain };
    let ways = [first, Way::Plain, Way::Repeating { seed }];
    let machines = join_all(ways.map(|way| connect(world, way))).await;
    let mix = &MIXES[seed as usize % MIXES.len()];
    let limit = mix.permits[mix.permits.len() - 1];
    let (observer, judge) = (world.client().await, Judge::new(seed, limit));
    let round = Round { world, machines: &machines, observer, name: world.name(), mix, limit, judge };
    let mut tasks = Vec::new();
    for (machine, (millis, faults)) in machines.iter().zip(mix.networks) {
        machine.links.iter().for_each(|link| link.delay(Duration::from_millis(millis)));
        for _ in 0..3 {
            let task = Task { round: &round, machine, faults, random: StdRng::seed_from_u64(random.random()) };
            tasks.push(task.run());
        }
    }
    if timeout(2 * PATIENCE, join_all(tasks)).await.is_err() {
        round.judge.blame("progress", "a task hangs".to_owned());
    }
    machines.iter().flat_map(|machine| &machine.links).for_each(Link::heal);
    join_all(machines.iter().map(|machine| round.finish(machine))).await;
    join_all(machines.iter().map(|machine| machine.client.close())).await;
    round.check_the_end().await;
    round.judge.verdict()
}

async fn connect(world: &World, way: Way) -> Machine {
    let (deployment, links) = (&world.deployment, world.deployment.links());
    let open = async || match deployment.kind {
        Kind::Postgres if way == Way::Polling => {
            let pool = sqlx_postgres::PgPool::connect_lazy(&deployment.server_url(links[0].port())).unwrap();
            Ok(Arc::new(Postgres::over(pool).open().await?) as _)
        }
        _ => deployment.open_through(&links, Limits::Long).await,
    };
    let mut store = patiently(open).await.unwrap();
    if let Way::Repeating { seed } = way {
        store = Arc::new(Wrapper { store, intercept: Repeats::new(seed) });
    }
    let client = Client::builder(store).lending(world.lending).build().unwrap();
    Machine { client, links, calm_until: Cell::new(Instant::now()) }
}

impl Round<'_> {
    fn lock(&self, client: &Client, permits: u32) -> LockBuilder {
        let lock = match (permits, self.limit) {
            (WRITER, _) => client.lock(&*self.name),
            (_, WRITER) => client.read(&*self.name),
            _ => client.semaphore(&*self.name, self.limit).permits(permits),
        };
        lock.ttl(TTL).watchdog_interval(TTL / 100)
    }

    fn count(&self, guard: &Guard, permits: u32, ttl: Duration) -> Rc<Holder> {
        self.judge.grant(permits, guard.fence(), ttl, || guard.remaining())
    }

    async fn finish(&self, machine: &Machine) {
        match self.lock(&machine.client, self.limit).timeout(PATIENCE).await {
            Ok(guard) => _ = self.count(&guard, self.limit, TTL),
            Err(error) => self.judge.blame("progress", format!("{error}: {:?}", machine.client.info(&self.name).await)),
        }
    }

    /// All clients have closed, so each guard that was dropped is released.
    async fn check_the_end(&self) {
        sleep_until(self.judge.expired_at().into()).await;
        for ticket in self.judge.ended_leases() {
            self.judge.resumed_after_its_end(self.observer.resume(ticket).await);
        }
        let is_free = patiently(async || is_free(&self.observer, &self.name).await).await;
        if !matches!(is_free, Ok(true)) {
            let info = self.observer.info(&self.name).await;
            self.judge.blame("a lock is free on time", format!("at the end: {is_free:?}, {info:?}"));
        }
    }

    /// When the store must have dropped a hold with a short ttl that was granted now. A late request may have renewed it.
    fn short_hold_is_gone_at(&self) -> Instant {
        let time = self.world.gone_at(Instant::now() + 2 * LONGEST_FAULT + SHORT_TTL);
        self.judge.expires_by(time);
        time
    }
}

impl Task<'_> {
    async fn run(mut self) {
        for _ in 0..STEPS {
            self.pause(300).await;
            let (permits, action) = (self.choose(self.round.mix.permits), self.choose(self.round.mix.actions));
            self.act(action, permits).await;
        }
    }

    /// `None` if the task did not get the lock.
    async fn act(&mut self, action: Action, permits: u32) -> Option<()> {
        let (round, lock) = (self.round, self.round.lock(&self.machine.client, permits));
        match (action, round.world.deployment.kind) {
            (Verify, Kind::Postgres) => {
                let guard = self.wait(lock.build().unwrap().lock()).await?;
                self.verify(guard, permits, &round.world.deployment.url()).await;
            }
            (Hold | Verify, _) => {
                let guard = self.wait(lock.build().unwrap().lock()).await?;
                self.hold(guard, permits).await;
            }
            (Try, _) => {
                self.disturb();
                let guard = round.judge.step("try_lock", lock.try_lock().await)??;
                self.hold(guard, permits).await;
            }
            (Lease, _) => {
                let lease = self.wait(lock.build().unwrap().lease(TTL)).await?;
                self.lease(lease, permits).await;
            }
            (Outstay, _) => {
                let guard = self.wait(lock.ttl(SHORT_TTL).watchdog(false).build().unwrap().lock()).await?;
                let _holder = round.count(&guard, permits, SHORT_TTL);
                sleep(2 * SHORT_TTL).await;
            }
            (Relock, _) => self.relock(permits).await?,
            (Downgrade, _) => self.downgrade().await?,
            (HandOver, _) => {
                let lease = self.wait(lock.build().unwrap().lease(TTL)).await?;
                self.hand_over(lease, permits).await;
            }
            (Abandon, _) => {
                let lease = self.wait(lock.build().unwrap().lease(SHORT_TTL)).await?;
                let _holder = round.judge.grant(permits, lease.fence(), SHORT_TTL, || lease.remaining());
                sleep_until(round.short_hold_is_gone_at().into()).await;
                self.has_ended(lease.ticket().clone()).await;
            }
        }
        Some(())
    }

    /// Gives up by the timeout of the wait, or drops it.
    async fn wait<T>(&mut self, wait: Wait<T>) -> Option<T> {
        let patience = Duration::from_millis(self.choose(self.round.mix.patience_ms));
        let patience = patience.mul_f64(self.random.random_range(0.8..1.2));
        let result = match self.random.random() {
            true => Ok(wait.timeout(patience).await),
            false => timeout(patience, wait).await,
        };
        let held = result.ok().and_then(|result| self.round.judge.step("wait", result));
        if held.is_none() {
            self.disturb();
        }
        held
    }

    async fn hold(&mut self, guard: Guard, permits: u32) {
        let (judge, holder) = (&self.round.judge, self.round.count(&guard, permits, TTL));
        let longest = if self.random.random_bool(0.04) { 1_000 } else { 20 };
        judge.step("protect", guard.protect(self.pause(longest)).await);
        self.disturb();
        if self.random.random_bool(0.3) {
            judge.step("refresh", guard.refresh().await);
        }
        drop(holder);
        if self.random.random() {
            judge.step("release", guard.release().await);
        }
    }

    async fn lease(&mut self, mut lease: tenure::Lease, permits: u32) {
        let judge = &self.round.judge;
        let holder = judge.grant(permits, lease.fence(), TTL, || lease.remaining());
        self.pause(20).await;
        drop(holder);
        self.disturb();
        if judge.step("release of a lease", lease.release().await).is_some() {
            return self.has_ended(lease.ticket().clone()).await;
        }
        // The holder changes its mind. The lease may be over, but if it says that it is held, that must be true.
        while lease.refresh().await.is_err_and(|error| error.is_transient()) && self.random.random_bool(0.8) {
            self.pause(40).await;
        }
        if lease.is_held() {
            let _holder = judge.enter("a lease whose release failed".to_owned(), permits, || lease.remaining());
            sleep(LONGEST_FAULT).await;
            judge.step("refresh of a lease whose release failed", lease.refresh().await);
        }
        while lease.release().await.is_err_and(|error| error.is_transient()) {
            self.pause(80).await;
        }
    }

    async fn hand_over(&mut self, lease: tenure::Lease, permits: u32) {
        let (judge, other) = (&self.round.judge, &self.round.machines.choose(&mut self.random).unwrap().client);
        let first = judge.grant(permits, lease.fence(), TTL, || lease.remaining());
        self.disturb();
        let Some(mut resumed) =
            judge.step("resume", patiently(async || other.resume(lease.ticket().clone()).await).await)
        else {
            return;
        };
        drop(first);
        let second = judge.enter("a resumed lease".to_owned(), permits, || resumed.remaining());
        judge.step("refresh of a resumed lease", resumed.refresh().await);
        self.pause(20).await;
        drop(second);
        self.disturb();
        if judge.step("release of a resumed lease", patiently(async || resumed.release().await).await).is_some() {
            self.has_ended(lease.ticket().clone()).await;
        }
    }

    /// Tries to bring a lease back, now and at the end of the round.
    async fn has_ended(&mut self, ticket: tenure::Ticket) {
        let other = &self.round.machines.choose(&mut self.random).unwrap().client;
        self.round.judge.resumed_after_its_end(other.resume(ticket.clone()).await);
        self.round.judge.has_ended(ticket);
    }

    fn owner(&mut self) -> Client {
        self.machine.client.owner(format!("owner-{}", self.random.random::<u64>()))
    }

    async fn relock(&mut self, permits: u32) -> Option<()> {
        let owner = self.owner();
        let lock = self.round.lock(&owner, permits).build().unwrap();
        let guard = self.wait(lock.lock()).await?;
        drop((self.round.count(&guard, permits, TTL), guard));
        // If the release fails, the owner may enter its old hold again, and gets the old fence.
        if self.faults == 0.0 {
            let guard = self.wait(lock.lock()).await?;
            self.hold(guard, permits).await;
        }
        Some(())
    }

    async fn downgrade(&mut self) -> Option<()> {
        let (round, owner) = (self.round, self.owner());
        let all = self.wait(round.lock(&owner, round.limit).build().unwrap().lock()).await?;
        let first = round.count(&all, round.limit, TTL);
        let one = self.wait(round.lock(&owner, 1).build().unwrap().lock()).await?;
        drop(first);
        let _holder = round.judge.enter("a downgraded hold".to_owned(), 1, || one.remaining());
        self.disturb();
        round.judge.step("release before a downgrade", all.release().await)?;
        let info = round.judge.step("info", round.observer.info(&round.name).await)?;
        if info.holders.iter().any(|holder| holder.owner.as_deref() == one.owner() && holder.permits > 1) {
            round.judge.blame("a lock is free on time", format!("after a downgrade: {info:?}"));
        }
        self.pause(50).await;
        Some(())
    }

    async fn verify(&mut self, guard: Guard, permits: u32, url: &str) {
        let (judge, holder) = (&self.round.judge, self.round.count(&guard, permits, TTL));
        let (mut database, connection) = tokio_postgres::connect(url, tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        let mut transaction = database.transaction().await.unwrap();
        if judge.step("verify", guard.verify(&mut transaction).await).is_some() {
            holder.until.set(None);
            self.pause(500).await;
            if self.random.random_bool(0.9) {
                drop(guard);
            }
            self.pause(400).await;
        }
        drop(holder);
        transaction.rollback().await.unwrap();
    }

    /// May start a fault of the client's network, on the way to all servers or to some.
    fn disturb(&mut self) {
        if !self.random.random_bool(self.faults) || Instant::now() < self.machine.calm_until.get() {
            return;
        }
        let (fault, time) =
            (self.choose(self.round.mix.faults), LONGEST_FAULT.mul_f64(self.random.random_range(0.3..1.0)));
        self.machine.calm_until.set(Instant::now() + 2 * time);
        let share = if self.machine.links.len() > 1 && self.random.random() { 0.5 } else { 1.0 };
        for link in self.machine.links.iter().filter(|_| self.random.random_bool(share)) {
            match fault {
                LostReply => link.lose(1),
                Outage => link.drop_requests(time),
                LateRequest => link.strand(time),
            }
        }
    }

    fn choose<T: Copy>(&mut self, all: &[T]) -> T {
        *all.choose(&mut self.random).unwrap()
    }

    async fn pause(&mut self, longest_ms: u64) {
        sleep(Duration::from_millis(self.random.random_range(0..=longest_ms))).await;
    }
}
