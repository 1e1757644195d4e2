//! `tenure exporter`: its metrics, and how often it reads the store.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use crate::machines::{start_daemon, store_with_forbidden_roster};
use crate::support::{Running, Store, code, eventually, text};
use prometheus_parse::{Scrape, Value};
use rustix::process::Signal;

/// An exporter that listens.
struct Exporter {
    process: Running,
    address: String,
}

impl Exporter {
    /// An exporter without a cache. It still pauses after each read.
    fn start(store: &Store, options: &[&str]) -> Self {
        Self::start_with(store, &[&["--cache", "0s"], options].concat())
    }

    fn start_with(store: &Store, options: &[&str]) -> Self {
        let mut process = store.start(&[&["exporter", "--listen", "127.0.0.1:0"], options].concat());
        let mut lines = BufReader::new(process.child().stderr.take().expect("it is piped")).lines();
        let line = lines.find_map(|line| Some(line.ok()?).filter(|line| line.contains("http://"))).expect("it listens");
        let address = line.split("http://").nth(1).and_then(|rest| rest.split('/').next()).expect("an address");
        let address = address.to_owned();
        // Its further output must not fill the pipe.
        std::thread::spawn(move || lines.for_each(drop));
        Self { process, address }
    }

    fn get(&self, path: &str) -> (u16, String) {
        self.request(&format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"))
    }

    fn request(&self, request: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(&self.address).expect("it listens");
        stream.write_all(request.as_bytes()).expect("it reads");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("it answers");
        let status = response.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
        (status, response.split_once("\r\n\r\n").expect("a body").1.to_owned())
    }

    fn scrape(&self) -> BTreeMap<String, f64> {
        let (status, body) = self.get("/metrics");
        assert_eq!(status, 200, "{body}");
        let scrape = Scrape::parse(body.lines().map(|line| Ok(line.to_owned()))).expect("Prometheus reads it");
        let lines = body.lines().filter(|line| !line.starts_with('#')).count();
        assert_eq!(scrape.samples.len(), lines, "{body}");
        let of = |sample: &prometheus_parse::Sample| {
            assert!(scrape.docs.contains_key(&sample.metric), "{} has no HELP", sample.metric);
            let Value::Gauge(value) = sample.value else { panic!("{sample:?} has no type") };
            let lock = sample
                .labels
                .get("lock")
                .or(sample.labels.get("name"))
                .map(|lock| format!(" {lock}"))
                .unwrap_or_default();
            (format!("{}{lock}", sample.metric), value)
        };
        scrape.samples.iter().map(of).collect()
    }
}

#[test]
fn the_exporter_counts_holders_and_waiters() {
    for store in [Store::sqlite(), Store::redis()] {
        // This creates the SQLite file.
        assert_eq!(store.code(&["run", "alpha", "--", "true"]), 0);
        let exporter = Exporter::start(&store, &["--max-locks", "2"]);
        assert_eq!(exporter.scrape()["tenure_store_locks"], 0.0);
        let start = std::time::Instant::now();
        let _holders = [store.hold(&["alpha"]), store.hold(&["be\"ta\\"]), store.hold(&["gamma", "-s"])];
        let _waiter = store.start(&["run", "gamma", "--", "true"]);
        eventually("it waits", || store.counts("gamma") == (1, 1));
        eventually("it is seen", || exporter.scrape()["tenure_store_waiters"] == 1.0);
        let figures = exporter.scrape();
        let figure = |name: &str| figures.get(name).copied();
        assert_eq!([figure("tenure_store_up"), figure("tenure_store_locks")], [Some(1.0), Some(3.0)]);
        assert_eq!([figure("tenure_store_holders"), figure("tenure_store_waiters")], [Some(3.0), Some(1.0)]);
        // No hold is older than this, even if its times are rounded.
        let age = start.elapsed().as_secs_f64() + 1.0;
        assert!((0.0..age).contains(&figures["tenure_store_oldest_hold_seconds"]), "{figures:?}");
        assert!((30.0 - age..=30.0).contains(&figures["tenure_store_next_expiry_seconds"]), "{figures:?}");
        // The lock with a waiter, and the one that is held longest.
        assert_eq!([figure("tenure_lock_waiters gamma"), figure("tenure_lock_waiters alpha")], [Some(1.0), Some(0.0)]);
        assert_eq!(figures.keys().filter(|name| name.starts_with("tenure_lock_holders")).count(), 2);
        assert_eq!(figure("tenure_store_locks_unlisted"), Some(1.0));
        let only = Exporter::start(&store, &["--match", "be*"]).scrape();
        assert_eq!(only["tenure_store_locks"], 1.0);
        assert!(only.keys().any(|name| name.starts_with("tenure_lock_holders be")), "{only:?}");
    }
}

#[test]
fn the_exporter_shows_how_much_of_each_semaphore_is_in_use() {
    let store = Store::sqlite();
    let _holders = [
        store.hold(&["fixed", "--slots", "4"]),
        store.hold(&["mixed", "--slots", "2", "--resizable"]),
        store.hold(&["mixed", "--slots", "5", "--resizable"]),
        store.hold(&["mutex"]),
    ];
    let figures = Exporter::start(&store, &[]).scrape();
    let in_use = |lock| figures.get(&format!("tenure_lock_in_use_percent {lock}")).copied();
    assert_eq!(["fixed", "mixed", "mutex"].map(in_use), [Some(25.0), Some(70.0), None]);
    assert_eq!(figures["tenure_lock_holders mixed"], 2.0);
}

#[test]
fn exported_metrics_are_documented() {
    let store = Store::redis();
    let _holder = store.hold(&["x", "--slots", "1"]);
    let _waiter = store.start(&["run", "x", "--slots", "1", "--", "true"]);
    eventually("it waits", || store.counts("x") == (1, 1));
    assert_eq!(store.code(&["run", "--every", "1h", "job", "--", "true"]), 0);
    let _daemon = start_daemon(&store, "shop", "@yearly true\n", &[]);
    let told = Exporter::start(&store, &[]).scrape();
    let mut told: Vec<String> = told.keys().map(|name| name.split(' ').next().unwrap().to_owned()).collect();
    told.dedup();
    let path = format!("{}/../docs/metrics.md", env!("CARGO_MANIFEST_DIR"));
    let page = std::fs::read_to_string(path).unwrap();
    let names = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let mut documented: Vec<_> = names
        .filter(|name| {
            ["tenure_store_", "tenure_lock_", "tenure_job_", "tenure_machine_"].iter().any(|of| name.starts_with(of))
        })
        .collect();
    documented.sort_unstable();
    assert_eq!(told, documented);
}

#[test]
fn machines_are_exported_with_escaped_labels_unless_they_are_disabled() {
    let store = Store::sqlite();
    let _daemon = start_daemon(&store, "a\"b", "@yearly true\n", &["--app=shop"]);
    let (_, metrics) = Exporter::start(&store, &[]).get("/metrics");
    let up = metrics.lines().find(|line| line.starts_with("tenure_machine_up{host=")).expect(&metrics);
    assert!(up.ends_with(r#",application="shop",file="a\"b"} 1"#), "{up}");
    assert!(metrics.contains("\ntenure_store_machines_up 1\n"), "{metrics}");
    assert!(!Exporter::start(&store, &["--disable=machines"]).get("/metrics").1.contains("_machine"));
}

#[test]
fn an_unreadable_roster_leaves_the_other_metrics_alone() {
    let store = store_with_forbidden_roster();
    let figures = Exporter::start(&store, &[]).scrape();
    let values = ["up", "jobs", "lists_machines"].map(|name| figures[&format!("tenure_store_{name}")]);
    assert_eq!(values, [1.0, 1.0, 0.0]);
}

#[test]
fn the_store_is_read_once_per_cache_interval() {
    let store = Store::redis();
    let exporter = Exporter::start_with(&store, &["--cache", "1h"]);
    assert_eq!(exporter.scrape()["tenure_store_locks"], 0.0);
    let _holder = store.hold(&["x"]);
    for _ in 0..20 {
        assert_eq!(exporter.scrape()["tenure_store_locks"], 0.0, "what was seen before");
    }
}

#[test]
fn a_store_that_is_down_has_no_old_figures() {
    let store = Store::redis();
    let exporter = Exporter::start(&store, &["--timeout", "2s"]);
    let _holder = store.hold(&["x"]);
    eventually("it is seen", || exporter.scrape().get("tenure_store_holders") == Some(&1.0));
    let redis = store.redis.as_ref().expect("it is one");
    redis.pause();
    // After the pause between two reads.
    eventually("it is down", || exporter.scrape()["tenure_store_up"] == 0.0);
    let figures = exporter.scrape();
    redis.resume();
    let names: Vec<_> = figures.keys().map(String::as_str).collect();
    assert_eq!(names, ["tenure_store_scrape_duration_seconds", "tenure_store_up"]);
    eventually("it is back", || exporter.scrape()["tenure_store_up"] == 1.0);
}

#[test]
fn a_key_that_is_no_lock_is_counted_and_hides_no_lock() {
    let store = Store::redis();
    let redis = store.redis.as_ref().expect("it is one");
    redis.command(&["SADD", "tenure:{foreign}", "not a lock"]);
    let exporter = Exporter::start(&store, &[]);
    let _holder = store.hold(&["x"]);
    eventually("it is seen", || exporter.scrape().get("tenure_store_holders") == Some(&1.0));
    let figures = exporter.scrape();
    assert_eq!((figures["tenure_store_up"], figures["tenure_store_locks_unread"]), (1.0, 1.0));
}

#[test]
fn a_scrape_continues_when_its_client_disconnects() {
    let store = Store::redis();
    let redis = store.redis.as_ref().expect("it is one");
    let exporter = Exporter::start_with(&store, &["--cache", "1h"]);
    redis.pause();
    let mut stream = TcpStream::connect(&exporter.address).expect("it listens");
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n").expect("it reads");
    stream.shutdown(std::net::Shutdown::Write).expect("it is open");
    // The exporter notices the closed connection before the store answers.
    std::thread::sleep(std::time::Duration::from_millis(300));
    redis.resume();
    let mut response = [0; 12];
    stream.read_exact(&mut response).expect("the look goes on");
    assert_eq!(&response, b"HTTP/1.1 200");
}

#[test]
fn other_paths_and_methods_are_refused() {
    let store = Store::sqlite();
    let exporter = Exporter::start(&store, &[]);
    assert_eq!(exporter.get("/healthz"), (200, "ok\n".to_owned()));
    assert!(exporter.get("/").1.contains("/metrics"));
    assert_eq!(exporter.get("/etc/passwd").0, 404);
    assert_eq!(exporter.request("DELETE /metrics HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").0, 405);
}

#[test]
fn a_port_in_use_is_an_error_and_a_signal_ends_the_exporter_with_0() {
    let store = Store::sqlite();
    let exporter = Exporter::start(&store, &[]);
    let output = store.output(&["exporter", "--listen", &exporter.address]);
    let said = text(&output.stderr);
    assert_eq!(code(output.status), 71, "{said}");
    assert!(said.contains(&exporter.address) && said.contains("choose another one with --listen"), "{said}");
    assert_eq!(store.code(&["exporter", "--listen", "nowhere"]), 64);
    for signal in [Signal::INT, Signal::TERM] {
        let Exporter { process, .. } = Exporter::start(&store, &[]);
        process.signal(signal);
        assert_eq!(process.code(), 0);
    }
}

#[test]
fn the_exporter_has_a_prefix_and_metrics_that_can_be_turned_off() {
    let store = Store::sqlite();
    let _holder = store.hold(&["x"]);
    let figures = Exporter::start(&store, &["--prefix", "shop"]).scrape();
    assert!(figures.keys().all(|name| name.starts_with("shop_") && !name.contains("waiting")), "{figures:?}");
    assert_eq!(figures["shop_lock_holders x"], 1.0);
    let figures = Exporter::start(&store, &["--disable", "locks,jobs"]).scrape();
    assert!(
        figures["tenure_store_up"] == 1.0 && figures.keys().all(|name| !name.contains("lock") && !name.contains("job")),
        "{figures:?}"
    );
    assert_eq!(store.code(&["exporter", "--listen", "127.0.0.1:0", "--prefix", "my-shop"]), 64);
}

#[test]
fn labels_have_no_control_characters_and_stay_distinct() {
    let store = Store::sqlite();
    let names = ["a\x1b", r"a\u{1b}", "a\r", r"a\r", "a\n", r"a\n", "a\t\x7f\u{9b}\u{202e}"];
    let _holders = names.map(|name| store.hold(&[name]));
    let (_, body) = Exporter::start(&store, &[]).get("/metrics");
    assert!(body.chars().all(|c| c == '\n' || (' '..='~').contains(&c)), "{body:?}");
    let series: BTreeSet<_> = body.lines().filter(|line| line.starts_with("tenure_lock_holders")).collect();
    assert_eq!(series.len(), names.len(), "{series:?}");
}

#[test]
fn locks_with_plain_names_are_exported() {
    let redis = testkit::Redis::start();
    let store = Store::at(format!("{}?names=plain", redis.url()));
    let _holder = store.hold(&["x"]);
    let figures = Exporter::start(&store, &[]).scrape();
    assert_eq!((figures["tenure_store_up"], figures["tenure_lock_holders x"]), (1.0, 1.0));
}

#[test]
#[ignore = "ci: a busy machine could miss its time limits"]
fn a_slow_store_is_up_and_its_read_outlasts_the_scrape() {
    let store = Store::redis();
    let redis = store.redis.as_ref().expect("it is one");
    let _holder = store.hold(&["x"]);
    // Among the keys of other programs, a list takes many round trips.
    redis.command(&["EVAL", "for n = 1, 40000 do redis.call('SET', n, n) end", "0"]);
    let link = testkit::Link::to_redis(redis.port());
    let exporter = Exporter::start_with(&Store::at(link.redis_url()), &["--timeout", "2s", "--cache", "1h"]);
    link.delay_each_reply(std::time::Duration::from_millis(200));
    assert_eq!(exporter.scrape(), BTreeMap::from([("tenure_store_up".to_owned(), 1.0)]));
    link.delay_each_reply(std::time::Duration::ZERO);
    eventually("the read ends", || exporter.scrape().get("tenure_store_locks") == Some(&1.0));
    assert!(exporter.scrape()["tenure_store_scrape_duration_seconds"] > 2.0, "it is the same read");
}

#[test]
fn the_exporter_shows_failed_and_overdue_jobs_first() {
    let store = Store::redis();
    for (name, period, program) in [("late", "1s", "true"), ("fine", "8783h", "true"), ("wrong", "8783h", "false")] {
        store.output(&["run", "--wait=1m", "--every", period, name, "--", program]);
    }
    let exporter = Exporter::start(&store, &["--max-jobs", "2", "--disable", "locks"]);
    eventually("it is overdue", || exporter.scrape().get("tenure_job_overdue late") == Some(&1.0));
    let figures = exporter.scrape();
    let totals = ["", "_failed", "_overdue", "_unlisted"].map(|name| figures[&format!("tenure_store_jobs{name}")]);
    assert_eq!(totals, [3.0, 1.0, 1.0, 1.0]);
    let each =
        |metric: &str| ["fine", "late", "wrong"].map(|job| figures.get(&format!("tenure_job_{metric} {job}")).copied());
    assert_eq!(each("failed"), [None, Some(0.0), Some(1.0)]);
    assert_eq!(each("last_success_timestamp_seconds").map(|time| time.is_some()), [false, true, false]);

    assert_eq!(store.code(&["jobs", "pause", "late"]), 0);
    eventually("it is paused", || exporter.scrape()["tenure_store_jobs_paused"] == 1.0);
    let figures = Exporter::start(&store, &[]).scrape();
    assert_eq!([figures["tenure_job_paused late"], figures["tenure_job_overdue late"]], [1.0, 0.0]);
}

#[test]
fn a_job_that_keeps_missing_slots_is_troubled() {
    let store = Store::sqlite();
    let mut clock = testkit::Clock::new();
    for periods_ago in [4, 2, 0] {
        clock.set(-periods_ago * 366 * 86_400_000_000, 1.0);
        let mut run = store.line("run --every 366d --tz UTC x -- true");
        assert!(run.envs(clock.environment()).status().unwrap().success());
    }
    let figures = Exporter::start(&store, &[]).scrape();
    let names = ["tenure_job_missing_slots x", "tenure_store_jobs_troubled", "tenure_job_overdue x"];
    assert_eq!(names.map(|name| figures[name]), [1.0, 1.0, 0.0]);
}

#[test]
fn a_job_is_slow_while_its_attempt_is_over_the_limit() {
    let store = Store::redis();
    let _slow = store.hold(&["--every=366d", "--tz=UTC", "--warn-after=100ms", "slow"]);
    let _fine = store.hold(&["--every=366d", "--tz=UTC", "--warn-after=1h", "fine"]);
    let exporter = Exporter::start(&store, &[]);
    eventually("it is slow", || exporter.scrape().get("tenure_job_slow slow") == Some(&1.0));
    assert_eq!(exporter.scrape()["tenure_job_slow fine"], 0.0);
}

#[test]
fn the_standbys_of_a_leader_have_no_waiting_time_that_could_raise_an_alert() {
    let (store, runtime) = (Store::redis(), tokio::runtime::Runtime::new().unwrap());
    for url in [store.url.clone(), store.url.clone()] {
        runtime.spawn(async move { tenure::open(&url).await?.leader("x").run(|_| std::future::pending()).await });
    }
    eventually("one leads and one waits", || store.counts("x") == (1, 1));
    let figures = Exporter::start(&store, &[]).scrape();
    assert_eq!(figures["tenure_lock_waiters x"], 1.0);
    assert!(!figures.keys().any(|name| name.contains("oldest_wait")), "{figures:?}");
}

/// Waits until `tenure_store_up` has that value. The locks are still exported.
fn becomes(exporter: &Exporter, up: f64, why: &str) {
    eventually(why, || {
        let figures = exporter.scrape();
        figures["tenure_store_up"] == up && figures.contains_key("tenure_store_locks")
    });
}

#[test]
fn a_file_is_down_while_it_does_not_exist() {
    let store = Store::sqlite();
    let exporter = Exporter::start(&store, &[]);
    assert_eq!(exporter.scrape()["tenure_store_up"], 0.0);
    assert_eq!(store.code(&["run", "x", "--", "true"]), 0);
    becomes(&exporter, 1.0, "the file exists");
    std::fs::remove_file(store.path("locks.db")).unwrap();
    eventually("the file is gone", || exporter.scrape()["tenure_store_up"] == 0.0);
    assert_eq!(exporter.scrape()["tenure_store_up"], 0.0);
}

#[test]
fn a_redis_that_answers_but_cannot_grant_is_down() {
    let redis = testkit::Redis::start();
    redis.command(&["ACL", "SETUSER", "reader", "on", ">reader", "~tenure:*", "+@read", "+ping", "+time"]);
    let exporter = Exporter::start(&Store::at(format!("redis://reader:reader@127.0.0.1:{}", redis.port())), &[]);
    becomes(&exporter, 1.0, "it is up");
    redis.command(&["REPLICAOF", "127.0.0.1", &testkit::free_port().to_string()]);
    becomes(&exporter, 0.0, "it is a replica");
    redis.command(&["REPLICAOF", "NO", "ONE"]);
    redis.command(&["ACL", "SETUSER", "reader", "+info"]);
    for setting in ["maxmemory", "min-replicas-to-write"] {
        becomes(&exporter, 1.0, "it is back");
        redis.command(&["CONFIG", "SET", setting, "1"]);
        becomes(&exporter, 0.0, setting);
        redis.command(&["CONFIG", "SET", setting, "0"]);
    }
    becomes(&exporter, 1.0, "it is back");
    redis.break_disk();
    becomes(&exporter, 0.0, "it cannot write to its disk");
}

#[test]
#[ignore = "ci: a busy machine could miss its time limits"]
fn several_redis_are_down_if_those_that_decide_cannot_grant() {
    let fill = |redis: &testkit::Redis| _ = redis.command(&["CONFIG", "SET", "maxmemory", "1"]);
    let nodes = [(); 3].map(|()| testkit::Redis::start_durable());
    let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port())).join(",");
    let store = Store::at(format!("redlock://{hosts}?node_timeout=5s"));
    assert_eq!(store.code(&["quorum", "init"]), 0);
    fill(&nodes[0]);
    let exporter = Exporter::start(&store, &[]);
    becomes(&exporter, 1.0, "a majority grants");
    fill(&nodes[1]);
    becomes(&exporter, 0.0, "no majority grants");

    let group = testkit::SentinelGroup::start();
    let exporter = Exporter::start(&Store::at(group.url()), &[]);
    becomes(&exporter, 1.0, "the master grants");
    fill(&group.nodes[group.master()]);
    becomes(&exporter, 0.0, "the master is out of memory");

    let cluster = testkit::Cluster::start_with_timeout(10_000);
    let exporter = Exporter::start(&Store::at(cluster.url()), &[]);
    becomes(&exporter, 1.0, "all masters grant");
    fill(&cluster.nodes[cluster.master_of(16_000)]);
    becomes(&exporter, 0.0, "one master is out of memory");
}

#[test]
fn a_postgres_that_answers_but_cannot_grant_is_down() {
    let mut postgres = testkit::Postgres::start_fast();
    let store = Store::at(postgres.url());
    assert_eq!(store.code(&["migrate"]), 0);
    postgres.psql("ALTER ROLE CURRENT_USER SET default_transaction_read_only = on");
    let exporter = Exporter::start(&store, &[]);
    becomes(&exporter, 1.0, "only the exporter's user is read-only");
    postgres.psql("BEGIN READ WRITE; ALTER ROLE CURRENT_USER RESET ALL; COMMIT");
    postgres.psql("ALTER DATABASE postgres SET default_transaction_read_only = on");
    becomes(&exporter, 0.0, "the database is read-only");
    postgres.psql("BEGIN READ WRITE; ALTER DATABASE postgres RESET ALL; COMMIT");
    becomes(&exporter, 1.0, "it is back");
    postgres.stop();
    std::fs::write(postgres.dir().join("data/standby.signal"), "").unwrap();
    postgres.restart();
    becomes(&exporter, 0.0, "it is a standby");
}

#[test]
fn after_a_switchover_the_exporter_leaves_the_old_server() {
    let (old, new) = (testkit::Postgres::start_fast(), testkit::Postgres::start_fast());
    new.psql(&format!("ALTER ROLE CURRENT_USER PASSWORD '{}'", old.password()));
    let at_new = Store::at(old.url_through(new.port()));
    let name = testkit::Link::to(old.port());
    let store = Store::at(old.url_through(name.port()));
    assert_eq!((store.code(&["migrate"]), at_new.code(&["migrate"])), (0, 0));
    let _holder = at_new.hold(&["x"]);

    let exporter = Exporter::start(&store, &[]);
    old.psql("ALTER DATABASE postgres SET default_transaction_read_only = on");
    becomes(&exporter, 0.0, "the old server is read-only");
    name.move_to(new.port());
    eventually("the holder at the new server shows", || exporter.scrape()["tenure_store_holders"] == 1.0);
}

#[cfg(feature = "etcd")]
#[test]
fn a_full_etcd_is_down() {
    let etcd = testkit::Etcd::start_small();
    let exporter = Exporter::start(&Store::at(etcd.url()), &[]);
    becomes(&exporter, 1.0, "it is up");
    etcd.fill();
    becomes(&exporter, 0.0, "it is full");
    etcd.make_room();
    becomes(&exporter, 1.0, "it is back");
}
