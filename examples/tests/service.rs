//! The program of `docs/service.md` on Redis and on Postgres, with curl as its caller.
//!
//! The test is the payment provider. The file of a charge is a named pipe, so each charge is in flight until the test
//! opens the pipe.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use tempfile::TempDir;
use tenure::{Client, block_on};
use testkit::eventually;

enum Server {
    Redis(testkit::Redis),
    Postgres(testkit::Postgres),
}

impl Server {
    fn redis() -> Self {
        Self::Redis(testkit::Redis::start())
    }

    fn postgres() -> Self {
        let postgres = testkit::Postgres::start_fast();
        postgres.psql(tenure::store::Postgres::MIGRATION);
        Self::Postgres(postgres)
    }

    fn url(&self) -> String {
        match self {
            Self::Redis(server) => testkit::patient(&server.url()),
            Self::Postgres(server) => testkit::patient(&server.url()),
        }
    }

    /// The store loses the lock of order 1, and notifies nobody.
    fn lose_the_lock(&self) {
        match self {
            Self::Redis(server) => assert_eq!(server.command(&["DEL", "tenure:{order-1}"]), ":1\r\n"),
            Self::Postgres(server) => {
                server.psql(
                    "DELETE FROM tenure_request WHERE name = 'order-1'; DELETE FROM tenure_lock WHERE name = 'order-1'",
                );
            }
        }
    }

    fn kill(&mut self) {
        match self {
            Self::Redis(server) => server.kill(),
            Self::Postgres(server) => server.kill(),
        }
    }
}

/// One process of the program, which is killed if its test fails.
struct Process {
    child: Child,
    address: String,
}

impl Process {
    /// Starts it, and waits until it listens. Processes in one directory share the receipts, the provider and the log.
    fn start(server: &Server, directory: &Path) -> Self {
        let log_path = directory.join("log");
        let log = File::options().create(true).append(true).open(&log_path).unwrap();
        let address = format!("127.0.0.1:{}", testkit::free_port());
        let listening = format!("listening on {address}");

        let mut command = Command::new(env!("CARGO_BIN_EXE_service"));
        command.current_dir(directory).env("TENURE_STORE", server.url()).env("LISTEN", &address);
        let child = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        let process = Self { child, address };
        eventually(&listening, || fs::read_to_string(&log_path).unwrap().contains(&listening));
        process
    }

    fn request(&self, order: u64) -> Child {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--max-time", "60", "--request", "POST"]);
        curl.args(["--output", "/dev/null", "--write-out", "%{http_code}"]);
        curl.arg(format!("http://{}/orders/{order}/pay", self.address)).stdout(Stdio::piped()).spawn().unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

enum Provider {
    IgnoresTheKey,
    HonoursTheKey,
}

struct Service {
    process: Process,
    /// The idempotency key of each call for order 1 that has reached the provider.
    keys: Arc<Mutex<Vec<String>>>,
    directory: TempDir,
    client: Client,
    server: Server,
}

const STORES: [fn() -> Server; 2] = [Server::redis, Server::postgres];

/// Runs the test once for each store.
fn on_each_store(test: impl Fn(Service)) {
    for start_server in STORES {
        test(Service::start(start_server()));
    }
}

impl Service {
    /// Starts it, and waits until it leads.
    fn start(server: Server) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let process = Process::start(&server, directory.path());
        let client = block_on(tenure::open(&server.url())).unwrap();
        let service = Self { process, keys: Arc::default(), directory, client, server };
        service.wait_for_line("elected leader");
        service
    }

    fn count_lines(&self, words: &str) -> usize {
        fs::read_to_string(self.directory.path().join("log")).unwrap().matches(words).count()
    }

    fn wait_for_line(&self, words: &str) {
        eventually(words, || self.count_lines(words) > 0);
    }

    fn request(&self, order: u64) -> Child {
        self.process.request(order)
    }

    /// Sends a further request for order 1, and returns when its handler has begun.
    fn begin_retry(&self) -> Child {
        let earlier = self.count_lines("a request for order 1");
        let retry = self.request(1);
        eventually("the retry arrives", || self.count_lines("a request for order 1") > earlier);
        retry
    }

    /// The status of a retry. On a busy machine its timeout may have passed, and then the caller tries once more.
    fn final_status(&self, retry: Child) -> u16 {
        match status(retry) {
            409 => status(self.request(1)),
            other => other,
        }
    }

    /// Sends a request for order 1, and returns when its work has begun. The work lasts until `end_payment`.
    fn begin_payment(&self) -> Child {
        assert!(Command::new("mkfifo").arg("charge-1.txt").current_dir(&self.directory).status().unwrap().success());
        let request = self.request(1);
        self.wait_for_line("charging order 1");
        request
    }

    /// Lets all charges for order 1 reach the provider, and waits for the first.
    fn end_payment(&self) {
        let pipe = self.directory.path().join("charge-1.txt");
        // An open end for writing keeps the opening from blocking, and the pipe from ending between two charges.
        let pipe = File::options().read(true).write(true).open(pipe).unwrap();
        let keys = self.keys.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(pipe).lines() {
                let key = line.unwrap().strip_prefix("Idempotency-Key: ").expect("a charge has a key").to_owned();
                keys.lock().unwrap().push(key);
            }
        });
        eventually("a charge reaches the provider", || !self.keys.lock().unwrap().is_empty());
    }

    /// How often such a provider has charged for order 1, once no call is in flight.
    fn charges(&self, provider: Provider) -> usize {
        let calls = self.count_lines("charging order 1");
        eventually("all calls reach the provider", || self.keys.lock().unwrap().len() == calls);
        let keys = self.keys.lock().unwrap();
        match provider {
            Provider::IgnoresTheKey => keys.len(),
            Provider::HonoursTheKey => keys.iter().collect::<HashSet<_>>().len(),
        }
    }

    fn is_locked(&self) -> bool {
        block_on(self.client.info("order-1")).unwrap().is_locked()
    }

    fn terminate(&self) {
        let kill = format!("kill -TERM {}", self.process.child.id());
        assert!(Command::new("sh").args(["-c", &kill]).status().unwrap().success());
    }
}

fn status(request: Child) -> u16 {
    String::from_utf8(request.wait_with_output().unwrap().stdout).unwrap().parse().unwrap()
}

fn hang_up(mut request: Child) {
    request.kill().unwrap();
    request.wait().unwrap();
}

#[test]
fn a_retry_gets_409_until_the_payment_of_a_caller_that_hung_up_has_ended() {
    on_each_store(|service| {
        hang_up(service.begin_payment());
        assert_eq!(status(service.request(1)), 409);
        assert_eq!(service.count_lines("charging order 1"), 1);
        assert_eq!(status(service.request(2)), 200);

        service.end_payment();
        eventually("the lock is released", || !service.is_locked());
        assert_eq!(status(service.request(1)), 200);
        assert_eq!(service.charges(Provider::IgnoresTheKey), 1);
    });
}

#[test]
fn a_lock_that_the_store_loses_during_the_work_gives_500_and_a_warning() {
    on_each_store(|service| {
        let request = service.begin_payment();
        service.server.lose_the_lock();
        service.end_payment();
        assert_eq!(status(request), 500);
        service.wait_for_line("order-1: lost with fence");
    });
}

#[test]
fn a_loss_gives_500_also_while_another_request_of_the_process_waits() {
    on_each_store(|service| {
        let first = service.begin_payment();
        let retry = service.begin_retry();
        service.server.lose_the_lock();
        service.end_payment();

        assert_eq!(status(first), 500);
        assert_eq!(service.final_status(retry), 200);
    });
}

#[test]
fn a_retry_in_the_same_process_does_not_repeat_a_short_charge_whose_lock_is_lost() {
    'stores: for start_server in STORES {
        for _ in 0..3 {
            let service = Service::start(start_server());
            let first = service.begin_payment();
            service.server.lose_the_lock();

            // The store would grant the lock to this retry during all of its timeout.
            let mut early_retry = service.request(1);
            eventually("the retry gives up or charges", || {
                early_retry.try_wait().unwrap().is_some() || service.count_lines("charging order 1") > 1
            });
            let retry = service.begin_retry();

            // On a busy machine, the charge can last until a renewal. Then it is a long one.
            if service.count_lines("order-1: lost with fence") > 0 {
                for request in [first, early_retry, retry] {
                    hang_up(request);
                }
                continue;
            }
            service.end_payment();

            let statuses = [status(first), status(early_retry), service.final_status(retry)];
            assert_eq!(service.charges(Provider::IgnoresTheKey), 1);
            assert_eq!(statuses, [500, 409, 200]);
            continue 'stores;
        }
        panic!("no charge ended before its first renewal");
    }
}

#[test]
fn only_the_key_prevents_a_second_charge_if_a_renewal_finds_the_loss_during_a_long_one() {
    on_each_store(|service| {
        let first = service.begin_payment();
        service.server.lose_the_lock();
        assert_eq!(status(first), 500);

        let retry = service.request(1);
        eventually("the retry charges too", || service.count_lines("charging order 1") == 2);
        service.end_payment();

        assert_eq!(status(retry), 200);
        assert_eq!(service.charges(Provider::HonoursTheKey), 1);
        assert_eq!(service.charges(Provider::IgnoresTheKey), 2);
    });
}

#[test]
fn only_the_key_prevents_a_second_charge_if_the_retry_after_a_loss_reaches_another_process() {
    on_each_store(|service| {
        let other = Process::start(&service.server, service.directory.path());
        let first = service.begin_payment();
        service.server.lose_the_lock();

        let retry = other.request(1);
        eventually("the retry charges too", || service.count_lines("charging order 1") == 2);
        service.end_payment();

        assert_eq!([status(first), status(retry)], [500, 200]);
        assert_eq!(service.charges(Provider::HonoursTheKey), 1);
        assert_eq!(service.charges(Provider::IgnoresTheKey), 2);
    });
}

#[test]
fn sigterm_lets_a_payment_end_under_its_lock_also_after_its_caller_hung_up() {
    for hangs_up in [false, true] {
        on_each_store(|mut service| {
            let mut request = service.begin_payment();
            if hangs_up {
                request.kill().unwrap();
            }
            service.terminate();
            eventually("it takes no further requests", || status(service.request(2)) == 0);
            assert!(service.is_locked() && service.process.child.try_wait().unwrap().is_none());

            service.end_payment();
            if hangs_up {
                hang_up(request);
            } else {
                assert_eq!(status(request), 200);
            }
            assert!(service.process.child.wait().unwrap().success());
            assert!(!service.is_locked());
            assert_eq!(block_on(service.client.leader("mailer").current()).unwrap(), None);
        });
    }
}

#[test]
fn an_outage_gives_503_but_leaves_a_paid_order_its_200() {
    on_each_store(|mut service| {
        let request = service.begin_payment();
        service.server.kill();
        service.end_payment();
        assert_eq!(status(request), 200);

        assert_eq!(status(service.request(2)), 503);
        assert_eq!(service.count_lines("charging order 2"), 0);
    });
}

#[test]
fn an_error_of_the_work_gives_500_and_releases_the_lock() {
    on_each_store(|service| {
        fs::create_dir(service.directory.path().join("charge-1.txt")).unwrap();
        assert_eq!(status(service.request(1)), 500);
        assert!(!service.is_locked());
    });
}

#[test]
fn the_page_shows_the_whole_program() {
    let program = format!("```rust\n{}```", include_str!("../src/bin/service.rs"));
    assert!(include_str!("../../docs/service.md").contains(&program));
}
