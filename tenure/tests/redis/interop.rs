//! tenure and redis-py use the same lock. The lock of redis-py is in a Python process.

use std::process::Stdio;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tenure::Client;
use tenure::record::{Acquire, Op, Outcome, Role};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::store::holder::Process;
use crate::*;

/// A process that runs `interop.py`. It is killed when this is dropped.
struct Python {
    process: Child,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Python {
    /// Starts it and waits until it is connected. Its `lock` expires after `timeout`.
    async fn start(server: &testkit::Redis, timeout: Duration) -> Self {
        let mut process = Command::new("/usr/bin/python3")
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/redis/interop.py"))
            .args([server.port().to_string(), timeout.as_secs_f64().to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("python3 starts");
        let answers = BufReader::new(process.stdout.take().expect("it is a pipe")).lines();
        let mut python = Self { process, answers };
        assert_eq!(python.eval("client.ping()").await, "True");
        python
    }

    async fn eval(&mut self, expression: &str) -> String {
        let line = format!("{expression}\n");
        self.process.stdin.as_mut().expect("it is a pipe").write_all(line.as_bytes()).await.unwrap();
        let answer = within(self.answers.next_line()).await.unwrap();
        answer.expect("the Python process ended: `cargo xtask test` installs redis-py if it is missing")
    }
}

#[tokio::test]
async fn redis_py_gets_the_lock_only_after_tenure_has_released_it() {
    let server = testkit::Redis::start();
    let mut python = Python::start(&server, secs(60)).await;
    let client = open(&server.url()).await;
    let guard = client.lock("a").ttl(secs(60)).watchdog_interval(ms(600)).await.unwrap();
    assert_eq!(python.eval("lock.acquire(blocking=False)").await, "False");
    until_renewed(&client).await;
    assert_eq!(python.eval("lock.acquire(blocking=False)").await, "False", "after a renewal");
    guard.release().await.unwrap();
    assert_eq!(python.eval("lock.acquire(blocking=False)").await, "True");
}

#[tokio::test]
async fn tenure_gets_the_lock_only_after_redis_py_has_released_it() {
    let server = testkit::Redis::start();
    let mut python = Python::start(&server, secs(3600)).await;
    let lock = open(&server.url()).await.lock("a").build().unwrap();
    assert_eq!(python.eval("lock.acquire()").await, "True");
    assert!(lock.try_lock().await.unwrap().is_none());
    let waiter = tokio::spawn(lock.lock().into_future());
    tokio::time::sleep(ms(500)).await;
    assert!(!waiter.is_finished());
    assert_eq!(python.eval("lock.release()").await, "None");
    assert!(within(waiter).await.unwrap().unwrap().is_held());
}

#[tokio::test]
async fn tenure_gets_the_lock_of_a_killed_redis_py_process_after_its_timeout() {
    let server = testkit::Redis::start();
    let mut python = Python::start(&server, secs(1)).await;
    let lock = open(&server.url()).await.lock("a").build().unwrap();
    let start = Instant::now();
    assert_eq!(python.eval("lock.acquire()").await, "True");
    python.process.kill().await.unwrap();
    let _guard = within(lock.lock()).await.unwrap();
    assert!(start.elapsed() >= secs(1), "{:?}", start.elapsed());
}

#[tokio::test]
async fn plain_names_are_shared_with_redis_py() {
    let server = testkit::Redis::start();
    let mut python = Python::start(&server, secs(60)).await;
    let client = open(&format!("{}?names=plain", server.url())).await;
    assert_eq!(python.eval("client.lock('job').acquire(blocking=False)").await, "True");
    assert!(client.lock("job").try_lock().await.unwrap().is_none());
    let holder = client.info("job").await.unwrap().holders.remove(0);
    assert_eq!((holder.since, holder.until, holder.fence), (None, None, None), "redis-py says nothing about it");
    server.command(&["DEL", "job"]);
    let guard = client.lock("job").await.unwrap();
    assert_eq!(python.eval("client.lock('job').acquire(blocking=False)").await, "False");
    guard.release().await.unwrap();
    assert_eq!(python.eval("client.lock('job').acquire(blocking=False)").await, "True");
    assert!(client.list().await.unwrap().is_empty(), "the lock of redis-py looks like any other key");
    let quorum = tenure::open("redlock://a,b,c?names=plain").await.map(drop).unwrap_err();
    assert!(quorum.to_string().contains("names=plain"), "{quorum}");
}

#[tokio::test]
async fn redis_py_gets_the_lock_of_a_killed_tenure_process_after_its_ttl() {
    let server = testkit::Redis::start();
    let mut python = Python::start(&server, secs(60)).await;
    let client = open(&server.url()).await;
    let mut holder = Process::start(&server.url());
    holder.hear_number("acquired ").await;
    drop(holder);
    let start = Instant::now();
    let info = client.info("a").await.unwrap();
    let until = info.holders.first().map_or(info.read_at, |holder| holder.until.unwrap());
    let left = until.duration_since(info.read_at).unwrap();
    assert_eq!(python.eval("lock.acquire()").await, "True");
    let after = start.elapsed();
    assert!(after >= left, "granted after {after:?}, the hold had {left:?} left");
}

#[tokio::test]
async fn redis_py_cannot_release_or_extend_a_lock_that_tenure_holds_now() {
    let server = testkit::Redis::start();
    let mut python = Python::start(&server, secs(3600)).await;
    let lock = open(&server.url()).await.lock("a").build().unwrap();
    assert_eq!(python.eval("lock.acquire(), lock.locked(), lock.owned()").await, "(True, True, True)");
    server.command(&["PEXPIRE", "tenure:{a}", "1"]);
    let guard = within(lock.lock()).await.unwrap();
    for call in ["lock.extend(60)", "lock.reacquire()", "lock.release()"] {
        assert_eq!(python.eval(call).await, "LockNotOwnedError", "{call}");
        assert_eq!(python.eval("lock.locked(), lock.owned()").await, "(True, False)", "{call}");
        guard.refresh().await.unwrap();
    }
    guard.release().await.unwrap();
    assert_eq!(python.eval("lock.locked()").await, "False");
}

#[tokio::test]
async fn tenure_cannot_release_or_renew_a_lock_that_redis_py_holds_now() {
    let server = testkit::Redis::start();
    let (mut python, store) = (Python::start(&server, secs(60)).await, connect(&server.url()).await);
    let short = Op::Acquire(Acquire { ttl: ms(100), ..request(1) });
    assert!(is_held(done(&store, "a", short).await));
    assert_eq!(python.eval("lock.acquire()").await, "True");
    for op in [renew(1), release(1)] {
        assert_eq!(done(&store, "a", op).await, Outcome::NotHeld { was: Role::None });
    }
    assert_eq!(python.eval("lock.owned()").await, "True");
}

const ROUNDS: u32 = 50;

/// Adds to a counter in two steps, [`ROUNDS`] times. Two holders at the same time would lose an addition.
async fn count(client: Client, server: &testkit::Redis) {
    let lock = client.lock("a").build().unwrap();
    let mut counter = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    for _ in 0..ROUNDS {
        let guard = within(lock.lock()).await.unwrap();
        let value: Option<u32> = redis::cmd("GET").arg("counter").query(&mut counter).unwrap();
        tokio::time::sleep(ms(1)).await;
        redis::cmd("SET").arg("counter").arg(value.unwrap_or(0) + 1).exec(&mut counter).unwrap();
        guard.release().await.unwrap();
        tokio::time::sleep(ms(10)).await;
    }
}

#[tokio::test]
async fn tenure_and_redis_py_never_hold_the_lock_at_the_same_time() {
    let server = testkit::Redis::start();
    let (first, second) = (open(&server.url()).await, open(&server.url()).await);
    let tasks = join_all([first.clone(), first, second].map(|client| count(client, &server)));
    let mut processes = join_all([(); 3].map(|()| Python::start(&server, secs(60)))).await;
    let call = format!("count({ROUNDS})");
    let (_, answers) = tokio::join!(tasks, join_all(processes.iter_mut().map(|python| python.eval(&call))));
    assert_eq!(answers, ["None"; 3]);
    assert_eq!(server.command(&["GET", "counter"]).lines().last(), Some(&*(6 * ROUNDS).to_string()));
}

#[tokio::test]
async fn only_plain_names_leave_gaps_for_other_libraries() {
    let server = testkit::Redis::start();
    for (options, is_polled) in [("", false), ("?names=plain", true)] {
        let store = tenure::store::open(&(server.url() + options)).await.unwrap();
        assert_eq!(store.capabilities().polled, is_polled);
    }
}
