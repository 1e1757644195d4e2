//! Counts the instructions that Redis runs for tenure, with valgrind. On a single server, other programs on
//! the machine don't affect that count.
//!
//! Each figure is a ratio against *bare* in the same run: `SET NX PX` and a script that compares and deletes, or one that compares
//! and extends. `REDIS_SERVER` selects another server.

#![allow(clippy::disallowed_methods, reason = "benchmarks live in real time")]

#[path = "instructions/callgrind.rs"]
mod callgrind;
#[path = "instructions/quorum.rs"]
mod quorum;

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use redis::aio::MultiplexedConnection;
use tenure::record::{Acquire, Op, Outcome, Owner, Permits, Release, Renew, RequestId, Role};
use tenure::{Client, Guard, Key};
use testkit::bench::{Limit, figure};
use tokio::task::JoinHandle;

use crate::callgrind::Counted;

const RELEASE: &str = "if redis.call('GET',KEYS[1])==ARGV[1] then return redis.call('DEL',KEYS[1]) end return 0";
const RENEW: &str =
    "if redis.call('GET',KEYS[1])==ARGV[1] then return redis.call('PEXPIRE',KEYS[1],ARGV[2]) end return 0";
/// So long that nothing is renewed, and that no waiter asks again, by itself.
const LONG: Duration = Duration::from_secs(3_600);
const HOLDS: usize = 1_000;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    if let Ok(url) = std::env::var(quorum::URL_OF_CHILD) {
        return quorum::serve_orders(&url).await;
    }
    let mut server = Server::start().await;
    let (client, bare) = (server.client().await, Bare::new(&server).await);
    let mut pair = 0.0;
    for (tasks, rounds, limit) in [(128, 10, 1.0), (1, 400, 1.9)] {
        let theirs = async |task| {
            for _ in 0..rounds {
                bare.lock(task).await;
                bare.call(&bare.release, task, None).await;
            }
        };
        let ours = async |task| {
            for _ in 0..rounds {
                client.lock(format!("k{task}")).await.expect("it is free").release().await.expect("it is held");
            }
        };
        pair = server.count(tasks * rounds, async || _ = join_all((0..tasks).map(&theirs)).await).await;
        let ours = server.count(tasks * rounds, async || _ = join_all((0..tasks).map(&ours)).await).await;
        report(&format!("a lock and its release, {tasks} at once"), ours, pair, limit);
    }
    renew(&mut server, &client, &bare).await;
    single_holder(&mut server, &client, pair).await;
    quorum::measure(pair).await;
    // A hand-over runs the general script three times, and each run decodes and encodes the record with its queue. No
    // shortcut applies, so these limits only guard against regressions.
    for (waiters, limit) in [(1, 630_000.0), (8, 1_340_000.0), (100, 1_660_000.0)] {
        let ours = hand_over(&mut server, waiters).await;
        report(&format!("a hand-over with {waiters} waiting"), ours, pair, limit / pair);
    }
}

fn report(what: &str, ours: f64, bare: f64, limit: f64) {
    let absolutes = format!("{:.1} thousand against {:.1} thousand", ours / 1e3, bare / 1e3);
    let limit = (limit * 100.0).round() / 100.0;
    figure(&format!("instructions of Redis, {what}"), ours / bare, Limit::AtMost(limit), &absolutes);
}

/// Renews holds in batches, as the renewal task does. The first renewal also stores the fence, and costs more.
async fn renew(server: &mut Server, client: &Client, bare: &Bare) {
    let (store, mut renewals) = (client.store(), Vec::new());
    // A count does its work twice, and each time needs new holds.
    for n in 0..2 * HOLDS {
        let (key, id) = (Key::new(format!("held{n}")).expect("it is a name"), RequestId::new(n as u128));
        let outcome = store.apply(&key, &Op::Acquire(request(id))).await.expect("the server answers").outcome;
        let Outcome::Held { fence, .. } = outcome else { panic!("it is not free: {outcome:?}") };
        renewals.push((key, Op::Renew(Renew { id, ttl: LONG, fence })));
    }
    let mut halves = renewals.chunks(HOLDS).cycle();
    let mut renew_half = async || {
        for batch in halves.next().expect("it never ends").chunks(100) {
            for reply in store.apply_many(batch).await {
                assert!(matches!(reply.expect("the server answers").outcome, Outcome::Held { .. }));
            }
        }
    };
    let first = server.count(HOLDS, &mut renew_half).await;
    let later = server.count(HOLDS, &mut renew_half).await;
    join_all((0..HOLDS).map(|n| bare.lock(n))).await;
    let theirs = server.count(HOLDS, async || {
        for first in (0..HOLDS).step_by(100) {
            join_all((first..first + 100).map(|n| bare.call(&bare.renew, n, Some(LONG)))).await;
        }
    });
    let theirs = theirs.await;
    report("a first renewal, 100 at once", first, theirs, 90_000.0 / theirs);
    report("a later renewal, 100 at once", later, theirs, 0.8);
}

fn request(id: RequestId) -> Acquire {
    Acquire { meta: r#"{"host":"web1","pid":4711}"#.into(), ..Acquire::new(id, Permits::EXCLUSIVE, LONG) }
}

/// The other shortcuts of `single.lua`, one operation at a time. `pair` is the count of a bare lock and its release.
async fn single_holder(server: &mut Server, client: &Client, pair: f64) {
    const ROUNDS: usize = 200;
    let _guard = server.client().await.lock("busy").ttl(LONG).await.expect("it is free");
    let refused = server.count(ROUNDS, async || {
        for _ in 0..ROUNDS {
            assert!(client.try_lock("busy").await.expect("the server answers").is_none());
        }
    });
    report("a refused try", refused.await, pair, 100_000.0 / pair);

    let plain = request(RequestId::new(0));
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("it is after 1970").as_micros() as u64;
    let forms = [
        ("at a node of a quorum", Acquire { retention: Duration::from_secs(60), fence: now, ..plain.clone() }),
        ("with an owner", Acquire { owner: Some(Owner::new("order-7")), owner_limit: 16, ..plain.clone() }),
        ("as the only reader", Acquire { permits: Permits::SHARED, ..plain }),
    ];
    let mut numbers = 0..;
    for (form, acquire) in forms {
        let ours = server.count(ROUNDS, async || {
            for number in numbers.by_ref().take(ROUNDS) {
                let key = Key::new(format!("new{number}")).expect("it is a name");
                let id = RequestId::new(number);
                let apply = async |op| client.store().apply(&key, &op).await.expect("the server answers").outcome;
                apply(Op::Acquire(Acquire { id, ..acquire.clone() })).await;
                let released = apply(Op::Release(Release { fence: acquire.fence, ..Release::new(id) })).await;
                assert_eq!(released, Outcome::NotHeld { was: Role::Holder });
            }
        });
        report(&format!("a new lock and its release, {form}"), ours.await, pair, 265_000.0 / pair);
    }
}

/// The holder releases, the first waiter confirms its grant, and a new waiter queues.
async fn hand_over(server: &mut Server, waiters: usize) -> f64 {
    const ROUNDS: usize = 40;
    let client = server.client().await;
    let lock = client.lock(format!("wanted{waiters}")).ttl(LONG).queue_ttl(LONG).local_queue(false).build();
    let lock = lock.expect("the options are valid");
    let mut holder = Some(lock.lock().await.expect("it is free"));
    let mut events = client.events();
    let mut wait = async |queue: &mut VecDeque<JoinHandle<Guard>>| {
        let lock = lock.clone();
        queue.push_back(tokio::spawn(async move { lock.lock().await.expect("the server answers") }));
        while !matches!(events.recv().await.expect("the client lives").kind, tenure::EventKind::Waiting { .. }) {}
    };
    let mut queue = VecDeque::new();
    while queue.len() < waiters {
        wait(&mut queue).await;
    }
    let count = server.count(ROUNDS, async || {
        for _ in 0..ROUNDS {
            holder.take().expect("there is a holder").release().await.expect("it is held");
            holder = Some(queue.pop_front().expect("somebody waits").await.expect("no task panics"));
            wait(&mut queue).await;
        }
    });
    let count = count.await;
    drop(holder);
    for waiter in queue {
        waiter.await.expect("no task panics").release().await.expect("it is held");
    }
    count
}

/// A lock without a library.
struct Bare {
    connection: MultiplexedConnection,
    release: String,
    renew: String,
}

impl Bare {
    async fn new(server: &Server) -> Self {
        let config = redis::AsyncConnectionConfig::new().set_response_timeout(None).set_connection_timeout(None);
        let client = redis::Client::open(server.url()).expect("it is a URL");
        let mut connection = client.get_multiplexed_async_connection_with_config(&config).await.expect("it is up");
        let mut load = async |script| {
            redis::cmd("SCRIPT").arg("LOAD").arg(script).query_async(&mut connection).await.expect("it is Lua")
        };
        Self { release: load(RELEASE).await, renew: load(RENEW).await, connection }
    }

    async fn lock(&self, n: usize) {
        let set =
            redis::cmd("SET").arg(format!("bare:{n}")).arg(format!("{n:034}")).arg(&["NX", "PX", "600000"]).take();
        assert!(set.query_async::<bool>(&mut self.connection.clone()).await.expect("it is up"), "it is free");
    }

    async fn call(&self, script: &str, n: usize, ttl: Option<Duration>) {
        let mut call = redis::cmd("EVALSHA");
        call.arg(script)
            .arg(1)
            .arg(format!("bare:{n}"))
            .arg(format!("{n:034}"))
            .arg(ttl.map(|ttl| ttl.as_secs() * 1_000));
        assert!(call.query_async::<bool>(&mut self.connection.clone()).await.expect("it is up"), "it is held");
    }
}

/// A single Redis server under callgrind.
struct Server(Counted);

impl Server {
    async fn start() -> Self {
        Self(Counted::redis(0).await)
    }

    fn url(&self) -> String {
        format!("unix://{}/socket", self.0.folder().display())
    }

    async fn client(&self) -> Client {
        let url = format!("{}?connect_timeout=60s&response_timeout=60s", self.url());
        tenure::open(&url).await.expect("the server can be connected to")
    }

    /// The instructions for each of the `operations` of `work`, when it runs for the second time.
    async fn count(&mut self, operations: usize, mut work: impl AsyncFnMut()) -> f64 {
        work().await;
        self.0.reset();
        work().await;
        self.0.instructions() / operations as f64
    }
}
