//! A busy client lends its work to the program's runtime, and nothing depends on that runtime afterwards.
//! `tests/promises` and `tests/chaos` run with loans too.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, Weak, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Instant;

use async_trait::async_trait;
use fork::{Fork, fork, waitpid};
use futures_util::future::join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tenure::internals::Lending;
use tenure::store::{
    Breaker, Capabilities, HoldListener, Lazy, Op, Properties, Reply, RequestId, Snapshot, Store, Watch,
};
use tenure::{Client, ErrorKind, Guard, Key, block_on};
use testkit::child::{self, Role};
use testkit::eventually;
use tokio::runtime::{Builder, Runtime};
use tracing_subscriber::layer::{Layer, SubscriberExt};

use crate::*;

const OWN_THREAD: &str = "tenure";

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn client_of(store: Arc<dyn Store>, lending: Lending) -> Client {
    Client::builder(store).op_timeout(secs(60)).ttl(secs(600)).lending(lending).build().unwrap()
}

async fn lending_client(url: &str) -> Client {
    client_of(Arc::new(connect(url).await), Lending::Always)
}

fn is_on_own_thread() -> bool {
    thread::current().name() == Some(OWN_THREAD)
}

/// Passes wakeups on, and notes whether one came from a thread other than tenure's.
struct WakeSpy {
    task: Waker,
    was_woken_by_program: Arc<AtomicBool>,
}

impl Wake for WakeSpy {
    fn wake(self: Arc<Self>) {
        self.was_woken_by_program.fetch_or(!is_on_own_thread(), SeqCst);
        self.task.wake_by_ref();
    }
}

/// Locks and releases once. Returns whether the program's runtime has read the release's reply.
async fn is_reply_read_by_program(client: &Client) -> bool {
    let mut release = pin!(client.lock("busy").await.unwrap().release());
    let was_woken_by_program = Arc::new(AtomicBool::new(false));
    // tokio itself wakes a task that has used up its budget.
    let spied_release = tokio::task::coop::unconstrained(poll_fn(|context| {
        let spy = WakeSpy { task: context.waker().clone(), was_woken_by_program: was_woken_by_program.clone() };
        release.as_mut().poll(&mut Context::from_waker(&Arc::new(spy).into()))
    }));
    spied_release.await.unwrap();
    was_woken_by_program.load(SeqCst)
}

async fn until_lent(client: &Client) {
    let start = Instant::now();
    while !is_reply_read_by_program(client).await {
        assert!(start.elapsed() < secs(50), "there was no loan within 50 s");
    }
}

async fn assert_never_lent(client: &Client) {
    for _ in 0..500 {
        assert!(!is_reply_read_by_program(client).await);
    }
}

async fn poll_once<F: Future>(mut future: Pin<&mut F>) -> Poll<F::Output> {
    poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await
}

async fn often_renewed(client: &Client) -> Guard {
    client.lock("held").ttl(secs(60)).watchdog_interval(ms(600)).await.unwrap()
}

/// Blocks the thread until a renewal that is sent from now on has been answered.
fn block_until_renewed(guard: &Guard) {
    let end = guard.expires_at() + ms(900);
    eventually("the lock is renewed", || guard.expires_at() > end && guard.is_held());
}

fn block_until_free(server: &testkit::Redis, pattern: &str) {
    eventually("the locks are free", || server.command(&["KEYS", &format!("tenure:{{{pattern}}}")]) == "*0\r\n");
}

#[test]
#[ignore = "ci, weight 16: a client only counts as busy if its round trips are fast"]
fn a_busy_client_lends_to_either_kind_of_runtime() {
    let server = testkit::Redis::start();
    let client = block_on(open(&server.url()));
    runtime().block_on(until_lent(&client));
    let with_workers = Builder::new_multi_thread().worker_threads(4).enable_all().build().unwrap();
    with_workers.block_on(with_workers.spawn(async move { until_lent(&client).await })).unwrap();
}

#[tokio::test]
async fn a_unix_socket_and_our_own_wrappers_are_lent() {
    let server = testkit::Redis::start();
    let url = patient(&server.url());
    until_lent(&lending_client(&format!("redis+unix://{}", server.socket().display())).await).await;
    until_lent(&client_of(Arc::new(Lazy::new(&url).unwrap()), Lending::Always)).await;
    until_lent(&client_of(Arc::new(Breaker::new(Arc::new(Lazy::new(&url).unwrap()))), Lending::Always)).await;
}

/// A wrapper that asks for tenure's thread.
#[derive(Debug)]
struct OnOwnThread(Redis);

#[async_trait]
impl Store for OnOwnThread {
    async fn apply(&self, key: &Key, op: &Op) -> tenure::Result<Reply> {
        self.0.apply(key, op).await
    }

    async fn read(&self, key: &Key) -> tenure::Result<Snapshot> {
        self.0.read(key).await
    }

    async fn scan(&self) -> tenure::Result<Vec<Key>> {
        self.0.scan().await
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        self.0.watch(key, id)
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn properties(&self) -> Option<Properties> {
        self.0.properties()
    }
}

#[test]
fn the_programs_wrapper_and_block_on_get_no_loan() {
    let server = testkit::Redis::start();
    let store = block_on(connect(&server.url()));
    let wrapped = Breaker::new(Arc::new(OnOwnThread(store.clone())));
    runtime().block_on(assert_never_lent(&client_of(Arc::new(wrapped), Lending::Always)));
    block_on(assert_never_lent(&client_of(Arc::new(store), Lending::Always)));
}

#[tokio::test]
async fn a_blocked_borrower_stops_no_renewal_release_or_notification() {
    let server = testkit::Redis::start();
    let (client, other) = (lending_client(&server.url()).await, open(&server.url()).await);

    let guard = often_renewed(&client).await;
    until_lent(&client).await;
    block_until_renewed(&guard);

    let guards = join_all((0..20).map(|n| client.lock(format!("dropped-{n}")).into_future())).await;
    until_lent(&client).await;
    drop(guards);
    block_until_free(&server, "dropped-*");

    let guard = subscribed_holder(&client, &other).await;
    until_lent(&client).await;
    thread::spawn(move || block_on(other.break_lock("broken")).unwrap());
    eventually("the holder is notified", || !guard.is_held());
}

/// Returns a guard for the lock "broken" that had to wait, so that its client gets notifications.
async fn subscribed_holder(client: &Client, other: &Client) -> Guard {
    let first = other.lock("broken").await.unwrap();
    let release_for_waiter = async {
        until("it is queued", async || other.info("broken").await.unwrap().waiters.len() == 1).await;
        first.release().await.unwrap();
    };
    tokio::join!(within(client.lock("broken")), release_for_waiter).0.unwrap()
}

#[tokio::test]
async fn an_operation_that_is_polled_once_takes_its_further_steps_without_its_caller() {
    let server = testkit::Redis::start();
    let client = lending_client(&server.url()).await;
    for is_runtime_blocked in [true, false] {
        // Readers always use the script.
        let mut release = pin!(client.read("flushed").await.unwrap().release());
        until_lent(&client).await;
        server.command(&["SCRIPT", "FLUSH"]);
        let _ = poll_once(release.as_mut()).await;

        if is_runtime_blocked {
            block_until_free(&server, "flushed");
        } else {
            // Other operations keep the loan going, and don't load the script.
            let is_free = async { while !client.info("flushed").await.unwrap().holders.is_empty() {} };
            within(is_free).await;
        }
    }
}

#[tokio::test]
async fn the_timeout_of_an_operation_that_nobody_polls_counts_from_its_send() {
    let server = testkit::Redis::start();
    let client = lending_client(&server.url()).await;
    until_lent(&client).await;
    server.pause();
    let mut request = pin!(client.lock("a").op_timeout(ms(200)).try_lock());
    assert!(poll_once(request.as_mut()).await.is_pending());

    eventually("the failure is recorded", || client.health()[0].failure_rate > 0.0);
    let Poll::Ready(Err(error)) = poll_once(request).await else { panic!("the request has not failed") };
    assert_eq!(error.kind(), ErrorKind::NoReply);
}

#[tokio::test]
async fn a_request_that_is_cancelled_at_any_stage_leaves_no_lock() {
    let server = testkit::Redis::start();
    let client = lending_client(&server.url()).await;
    for polls in 1..=40 {
        until_lent(&client).await;
        let mut run = pin!(client.lock(format!("cancelled-{polls}")).run(async |_| Ok::<_, tenure::Error>(())));
        for _ in 0..polls {
            if poll_once(run.as_mut()).await.is_ready() {
                break;
            }
            tokio::task::yield_now().await;
        }
    }
    // A cancelled request may leave a tombstone, so the keys don't tell.
    let other = open(&server.url()).await;
    for polls in 1..=40 {
        within(other.lock(format!("cancelled-{polls}"))).await.unwrap().release().await.unwrap();
    }
}

#[tokio::test]
async fn a_connection_that_ends_during_a_loan_is_replaced() {
    let server = testkit::Redis::start();
    let client = lending_client(&server.url()).await;
    let guard = often_renewed(&client).await;
    for _ in 0..5 {
        until_lent(&client).await;
        server.command(&["CLIENT", "KILL", "TYPE", "normal"]);
        within(client.lock("a")).await.unwrap().release().await.unwrap();
    }
    block_until_renewed(&guard);
}

#[tokio::test]
async fn a_write_that_fills_the_send_buffer_is_finished_without_the_borrower() {
    let server = testkit::TlsRedis::start();
    for url in [format!("{}?ca={}", server.url(), server.ca().display()), server.redis().url()] {
        let client = lending_client(&url).await;
        let guard = client.lock("large").await.unwrap();
        let mut writes = guard.begin_transaction().unwrap();
        for n in 0..3 {
            writes.set(format!("value-{n}"), vec![b'x'; 1 << 20]);
        }

        until_lent(&client).await;
        server.redis().pause();
        let mut commit = pin!(writes.commit());
        assert!(poll_once(commit.as_mut()).await.is_pending());
        tokio::task::yield_now().await;
        server.redis().resume();
        eventually("the commit arrives", || server.redis().command(&["STRLEN", "value-2"]) == ":1048576\r\n");

        within(commit).await.unwrap();
        server.redis().command(&["DEL", "value-2"]);
    }
}

#[test]
fn a_borrowers_runtime_may_shut_down() {
    let server = testkit::Redis::start();
    let client = block_on(lending_client(&server.url()));
    let guard = block_on(often_renewed(&client));
    let accepted_before = info(&server, "total_connections_received");
    for _ in 0..50 {
        runtime().block_on(until_lent(&client));
    }
    block_until_renewed(&guard);
    // The one that asks.
    assert_eq!(info(&server, "total_connections_received"), accepted_before + 1);
}

#[tokio::test(start_paused = true)]
async fn a_runtime_with_a_paused_clock_can_borrow_and_stall() {
    let server = testkit::Redis::start();
    let store = tenure::store::open(&patient(&server.url())).await.unwrap();
    let client = client_of(store, Lending::Always);
    let guard = often_renewed(&client).await;
    until_lent(&client).await;
    block_until_renewed(&guard);
}

#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_tasks_may_arrive_during_a_loan() {
    let server = testkit::Redis::start();
    let client = lending_client(&server.url()).await;
    until_lent(&client).await;
    let lock_once = |n| tokio::spawn(client.lock(format!("many-{n}")).run(async |_| Ok::<_, tenure::Error>(())));
    for result in within(join_all((0..3_000).map(lock_once))).await {
        result.unwrap().unwrap();
    }
    block_until_free(&server, "many-*");
}

/// Records for each notification whether it came on tenure's thread.
#[derive(Default)]
struct ThreadsOfNotifications(Mutex<Vec<bool>>);

impl HoldListener for ThreadsOfNotifications {
    fn broken(&self, _: RequestId, _: &str) {
        self.0.lock().unwrap().push(is_on_own_thread());
    }

    fn wanted(&self, _: RequestId) {}
}

#[tokio::test]
async fn a_borrower_calls_no_listener() {
    const NOTIFICATIONS: usize = 50;
    let server = testkit::Redis::start();
    let (client, other) = (lending_client(&server.url()).await, open(&server.url()).await);
    let _guard = subscribed_holder(&client, &other).await;
    let listener = Arc::new(ThreadsOfNotifications::default());
    client.store().listen(Arc::downgrade(&listener) as Weak<dyn HoldListener>);
    let value = server.command(&["GET", "tenure:{broken}"]);
    let inbox = value.split(' ').find(|word| word.contains(":inbox:")).unwrap();

    let mut connection = own_connection(&server.url()).await;
    let message = format!("broken {} test", RequestId::new(1));
    for _ in 0..NOTIFICATIONS {
        until_lent(&client).await;
        redis::cmd("PUBLISH").arg(inbox).arg(&message).exec_async(&mut connection).await.unwrap();
    }
    until("all have arrived", async || listener.0.lock().unwrap().len() == NOTIFICATIONS).await;
    assert_eq!(*listener.0.lock().unwrap(), [true; NOTIFICATIONS]);
}

/// Once it has a guard, it blocks the program's thread at the next span until that guard is renewed.
struct BlockingSubscriber(Mutex<mpsc::Receiver<Arc<Guard>>>);

impl<S: tracing::Subscriber> Layer<S> for BlockingSubscriber {
    fn on_enter(&self, _: &tracing::span::Id, _: tracing_subscriber::layer::Context<'_, S>) {
        let guard = if is_on_own_thread() { None } else { self.0.lock().unwrap().try_recv().ok() };
        guard.inspect(|guard| block_until_renewed(guard));
    }
}

#[tokio::test]
async fn a_subscriber_that_blocks_in_a_direct_operation_stops_no_renewal() {
    let server = testkit::Redis::start();
    let client = lending_client(&server.url()).await;
    let guard = Arc::new(often_renewed(&client).await);
    let (block_next_spans, guards) = mpsc::channel();
    let subscriber = tracing_subscriber::registry().with(BlockingSubscriber(Mutex::new(guards)));
    let _default = tracing::subscriber::set_default(subscriber);

    until_lent(&client).await;
    let mut request = pin!(client.lock("a").into_future());
    let _ = poll_once(request.as_mut()).await;
    // One for the caller's span, and one for the operation's.
    for _ in 0..2 {
        block_next_spans.send(guard.clone()).unwrap();
    }
    until_lent(&client).await;
    assert_eq!(Arc::strong_count(&guard), 1, "the subscriber has blocked twice");
}

#[test]
fn a_process_may_run_out_of_files_fork_or_exit_during_a_loan() {
    let server = testkit::Redis::start();
    for program in ["no files", "fork", "exit", "no I/O driver"] {
        let mut process = Role::new(program).arg(server.url()).in_test("store::loans::programs").start();
        assert!(process.wait().success(), "{program}");
        assert_eq!(server.command(&["KEYS", "tenure:{*}"]), "*0\r\n", "{program}");
    }
}

#[test]
#[ignore = "child: another test starts it"]
fn programs() {
    let Some((program, args)) = child::role() else { return };
    let url = &args[0];
    match &*program {
        "no files" => runtime().block_on(lends_without_free_files(url)),
        "fork" => forks_during_a_loan(url),
        "exit" => runtime().block_on(exits_during_a_loan(url)),
        _ => is_busy_without_an_io_driver(url),
    }
}

async fn lends_without_free_files(url: &str) {
    let client = lending_client(url).await;
    let guard = often_renewed(&client).await;
    until_lent(&client).await;
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..getrlimit(Resource::Nofile) }).unwrap();
    for _ in 0..3 {
        block_until_renewed(&guard);
        until_lent(&client).await;
    }
    guard.release().await.unwrap();
}

fn forks_during_a_loan(url: &str) {
    let runtime = runtime();
    let client = runtime.block_on(lending_client(url));
    let guard = runtime.block_on(often_renewed(&client));
    let mut request = Box::pin(client.lock("in flight").into_future());
    let early_result = runtime.block_on(async {
        until_lent(&client).await;
        poll_once(request.as_mut()).await
    });

    let Fork::Parent(child) = fork().unwrap() else {
        // The runtime has the borrower, and shares its epoll instance with the parent.
        drop((request, early_result, runtime, guard));
        assert_eq!(block_on(client.lock("other")).unwrap_err().kind(), ErrorKind::Unsupported);
        drop(client);
        std::process::exit(0);
    };
    assert_eq!(waitpid(child).unwrap(), 0);
    runtime.block_on(async {
        let second_guard = if let Poll::Ready(result) = early_result { result } else { within(request).await };
        second_guard.unwrap().release().await.unwrap();
        until_lent(&client).await;
        block_until_renewed(&guard);
        guard.release().await.unwrap();
    });
}

async fn exits_during_a_loan(url: &str) {
    let client = lending_client(url).await;
    let guards = join_all((0..20).map(|n| client.lock(format!("exit-{n}")).into_future())).await;
    until_lent(&client).await;
    drop(guards);
    std::process::exit(0);
}

fn is_busy_without_an_io_driver(url: &str) {
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        std::process::exit(1);
    }));
    for mut builder in [Builder::new_current_thread(), Builder::new_multi_thread()] {
        let client = block_on(open(url));
        builder.enable_time().build().unwrap().block_on(assert_never_lent(&client));
    }
}
