//! Runs the programs, several of each at once.

use std::io::{BufRead, BufReader, Write};
use std::net::{Shutdown, TcpStream};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

/// Runs a program five times at once. Returns all lines that they print, sorted.
fn run(program: &str, url: (&str, String)) -> Vec<String> {
    let start = || Command::new(program).env(url.0, &url.1).stdout(Stdio::piped()).spawn().expect("it starts");
    let processes: Vec<_> = (0..5).map(|_| start()).collect();
    let outputs = processes.into_iter().map(|process| process.wait_with_output().expect("it ends"));
    let text: String = outputs
        .map(|output| {
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).expect("it is text")
        })
        .collect();
    let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

/// All five migrate the empty database at once. Each pays, and leads after the one before it has got SIGTERM.
#[test]
fn the_shop_pays_an_order_once_and_hands_its_lead_over() {
    let server = testkit::Postgres::start_fast();
    server.psql(page().split("```sql\n").nth(1).unwrap().split("```").next().unwrap());
    let (sender, lines) = mpsc::channel();
    let start = |_| {
        let mut shop = Command::new(env!("CARGO_BIN_EXE_shop"));
        let mut process = shop
            .env("DATABASE_URL", testkit::patient(&server.url()))
            .stdout(Stdio::piped())
            .spawn()
            .expect("it starts");
        let (output, id, sender) = (BufReader::new(process.stdout.take().unwrap()), process.id(), sender.clone());
        std::thread::spawn(move || output.lines().try_for_each(|line| sender.send((id, line.unwrap()))));
        process
    };
    let processes: Vec<_> = (0..5).map(start).collect();
    let mut paid = 0;
    for _ in 0..10 {
        match lines.recv_timeout(Duration::from_secs(60)).expect("each process prints two lines") {
            (id, line) if line == "this process leads" => terminate(id),
            (_, line) => paid += u32::from(line == "paid by this process: true"),
        }
    }
    assert_eq!(paid, 1);
    assert!(processes.into_iter().all(|mut process| process.wait().unwrap().success()));
}

fn terminate(id: u32) {
    assert!(Command::new("sh").args(["-c", &format!("kill -TERM {id}")]).status().unwrap().success());
}

/// The program `service`, which is killed if its test fails.
struct Service {
    process: std::process::Child,
    address: String,
}

impl Service {
    /// Starts it, and waits until it leads.
    fn start(store: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_service"));
        let mut process = command
            .env("TENURE_STORE", testkit::patient(store))
            .env("LISTEN", "127.0.0.1:0")
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(process.stdout.as_mut().unwrap()).lines().map(Result::unwrap);
        let address = lines.find_map(|line| Some(line.strip_prefix("listening on ")?.to_owned())).unwrap();
        assert!(lines.any(|line| line == "this process leads"));
        Self { process, address }
    }

    /// The status of a request to pay that order.
    fn pay(&self, order: u64) -> u16 {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        write!(stream, "POST /orders/{order}/pay HTTP/1.0\r\n\r\n").unwrap();
        std::io::read_to_string(stream).unwrap().split(' ').nth(1).unwrap().parse().unwrap()
    }

    /// The error that the handler has printed for a request whose work had begun.
    fn failure(&mut self) -> String {
        let mut lines = BufReader::new(self.process.stderr.as_mut().unwrap()).lines().map(Result::unwrap);
        lines.find_map(|line| Some(line.strip_prefix("the work has failed: ")?.to_owned())).unwrap()
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[tokio::test]
async fn the_service_answers_409_for_a_busy_lock_and_gives_up_its_lead_at_sigterm() {
    let server = testkit::Redis::start();
    let (mut service, client) =
        (Service::start(&server.url()), tenure::open(&testkit::patient(&server.url())).await.unwrap());
    let _busy = client.lock("order-2").await.unwrap();
    assert_eq!((service.pay(1), service.pay(2)), (200, 409));
    terminate(service.process.id());
    assert!(service.process.wait().unwrap().success());
    assert_eq!(client.leader("mailer").current().await.unwrap(), None);
}

#[test]
fn the_service_answers_503_in_an_outage() {
    let mut server = testkit::Redis::start();
    let service = Service::start(&server.url());
    server.kill();
    assert_eq!(service.pay(1), 503);
}

#[tokio::test]
async fn the_service_answers_500_if_a_second_lock_is_busy_after_the_charge() {
    let server = testkit::Redis::start();
    let mut service = Service::start(&server.url());
    let client = tenure::open(&testkit::patient(&server.url())).await.unwrap();
    let _busy = client.lock("ledger").await.unwrap();
    assert_eq!(service.pay(1), 500);
    let failure = service.failure();
    assert!(failure.contains("ledger"), "{failure}");
}

#[test]
fn the_service_stops_the_work_and_answers_500_if_its_lock_is_lost() {
    let server = testkit::Redis::start();
    let mut service = Service::start(&server.url());
    let client = tenure::block_on(tenure::open(&testkit::patient(&server.url()))).unwrap();
    let _busy = tenure::block_on(client.lock("ledger")).unwrap();
    std::thread::scope(|threads| {
        let request = threads.spawn(|| service.pay(1));
        // The work has begun once it waits for the ledger.
        while tenure::block_on(client.info("ledger")).unwrap().waiters.is_empty() {
            assert!(!request.is_finished(), "the request has ended before it waited for the ledger");
            std::thread::sleep(Duration::from_millis(10));
        }
        tenure::block_on(client.break_lock("order-1")).unwrap();
        assert_eq!(request.join().unwrap(), 500);
    });
    let failure = service.failure();
    assert!(failure.contains("order-1") && failure.contains("no longer held"), "{failure}");
}

#[test]
fn the_service_ends_the_work_under_its_lock_if_the_caller_hangs_up_and_sigterm_follows() {
    let server = testkit::Redis::start();
    let mut service = Service::start(&server.url());
    let client = tenure::block_on(tenure::open(&testkit::patient(&server.url()))).unwrap();
    let info = |name| tenure::block_on(client.info(name)).unwrap();
    let _busy = tenure::block_on(client.lock("ledger")).unwrap();
    let mut stream = TcpStream::connect(&service.address).unwrap();
    write!(stream, "POST /orders/1/pay HTTP/1.1\r\nHost: shop\r\n\r\n").unwrap();
    testkit::eventually("the work waits for the ledger", || !info("ledger").waiters.is_empty());

    // The server closes its side when it drops the handler.
    stream.shutdown(Shutdown::Write).unwrap();
    std::io::read_to_string(stream).unwrap();
    terminate(service.process.id());

    // Only work that was neither dropped, nor stopped by a lost lock or a closed client, reaches its own timeout.
    let failure = service.failure();
    assert!(failure.contains("ledger") && failure.contains("was busy"), "{failure}");
    assert!(service.process.wait().unwrap().success());
}

#[test]
fn the_page_on_the_service_shows_the_whole_program() {
    let program = format!("```rust\n{}```", include_str!("../src/bin/service.rs"));
    assert!(include_str!("../../docs/service.md").contains(&program));
}

fn page() -> &'static str {
    include_str!("../../docs/sqlx.md")
}

#[test]
fn the_page_on_sqlx_shows_the_whole_shop() {
    assert!(page().contains(&format!("```rust\n{}```", include_str!("../src/bin/shop.rs"))));
}

#[test]
fn each_report_is_written_once() {
    let server = testkit::Redis::start();
    let lines = run(env!("CARGO_BIN_EXE_workers"), ("REDIS_URL", server.url()));
    assert_eq!(lines, ["wrote the report returns", "wrote the report sales", "wrote the report stock"]);
}

#[test]
fn the_prices_are_computed_once() {
    let server = testkit::Redis::start();
    let lines = run(env!("CARGO_BIN_EXE_cache"), ("REDIS_URL", server.url()));
    assert_eq!(lines.iter().filter(|line| *line == "computing the prices").count(), 1, "{lines:?}");
    assert_eq!(lines.iter().filter(|line| *line == "tea 3, coffee 4").count(), 5, "{lines:?}");
}
