//! The releases' stored data opens today: a lease with its ticket, two readers, and the permits of a semaphore. From 0.1.1
//! on, the fixtures also have a crowd of readers and a job. From 0.1.2 on, that job has a history and is paused.
//! From 0.1.3 on, they have the jobs of `stored_jobs.rs`, and there is one for Kubernetes. From 0.1.4 on, a mark says
//! which alerts were reported.
//!
//! `cargo xtask compat --record` writes the fixtures of the latest release. The store's clock is a century ahead then, so that the
//! locks do not expire.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tenure::block_on;
use tenure::job::RunResult;
use testkit::{Clock, Etcd, Gateway, Kubernetes, Postgres, Redis};

use crate::fleet::resume;
use crate::releases::{self, LATEST, TODAY, commit};
use crate::stored_jobs;
use crate::version::{Worker, tenure};

/// In microseconds.
const CENTURY: i64 = 100 * 365 * 24 * 3600 * 1_000_000;
/// The bytes of a file in one row of its fixture. Rows of zeros are left out.
const ROW: usize = 64;

/// So many readers are a crowd, which Redis stores in another form.
const CROWD: usize = 40;

#[derive(Serialize, Deserialize)]
struct Fixture {
    #[serde(default)]
    has_crowd_and_job: bool,
    #[serde(default)]
    has_history_and_pause: bool,
    #[serde(default)]
    has_gap_alert_and_trigger: bool,
    #[serde(default)]
    has_marks: bool,
    ticket: String,
    fence: u64,
    /// Each store has a form of its own.
    rows: Vec<String>,
}

fn path(release: &str, store: &str) -> PathBuf {
    format!("{}/../dev/compat/fixtures/{}/{store}.json", env!("CARGO_MANIFEST_DIR"), commit(release)).into()
}

impl Fixture {
    fn read(release: &str, store: &str) -> Self {
        serde_json::from_slice(&fs::read(path(release, store)).unwrap()).unwrap()
    }

    fn record(release: &'static str, store: &str, url: &str, rows: impl FnOnce() -> Vec<String>) {
        for lock in ["read shared", "read shared", "permit semaphore", "permit semaphore", "write held"] {
            Worker::start(release, url).take(&format!("try {lock} 86400"));
        }
        for _ in 0..CROWD {
            Worker::start(release, url).take("try read crowd 86400");
        }
        let worker = Worker::start(release, url);
        let (fence, ticket) = (worker.take("try lease leased 86400"), worker.ask("ticket"));
        drop(worker);
        let fixture = Self {
            has_crowd_and_job: true,
            has_history_and_pause: true,
            has_gap_alert_and_trigger: true,
            has_marks: true,
            ticket,
            fence,
            rows: rows(),
        };
        fs::write(path(release, store), serde_json::to_string_pretty(&fixture).unwrap() + "\n").unwrap();
    }

    fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.rows.iter().map(|row| row.rsplit_once(' ').unwrap())
    }

    fn check(&self, url: &str) {
        let client = block_on(tenure::open(url)).unwrap();
        let locks = block_on(client.list()).unwrap();
        let listed: Vec<_> = locks.iter().map(|lock| (&*lock.name, lock.holders.len(), lock.limit)).collect();
        let mut stored = vec![("held", 1, None), ("leased", 1, None), ("semaphore", 2, Some(2)), ("shared", 2, None)];
        if self.has_crowd_and_job {
            stored.insert(0, ("crowd", CROWD, None));
            let job = block_on(client.job("yearly").info()).unwrap().expect("the job is stored");
            let run = job.last_run.expect("the job has run");
            assert_eq!((&*job.schedule, run.result, run.attempt), ("every 366d in UTC", RunResult::Succeeded, 1));
        }
        if self.has_history_and_pause {
            let job = client.job("yearly");
            let runs = block_on(job.history()).unwrap().expect("the history is stored").runs;
            assert_eq!(runs.iter().map(|run| run.result).collect::<Vec<_>>(), [RunResult::Succeeded]);
            let pause = block_on(job.info()).unwrap().unwrap().paused.expect("the job is paused");
            assert_eq!(pause.reason, "compat");
        }
        if self.has_gap_alert_and_trigger {
            stored_jobs::check(&client);
            if self.has_marks { stored_jobs::check_marks(&client) } else { stored_jobs::check_claim(&client) }
        }
        assert_eq!(listed, stored);
        for holder in locks.iter().flat_map(|lock| &lock.holders) {
            assert_eq!((holder.host.as_deref(), holder.purpose.as_deref()), (Some("fleet"), Some("compat")));
        }
        let worker = Worker::start(TODAY, url);
        for lock in ["read held", "write leased", "permit semaphore", "write shared"] {
            worker.expect(&format!("try {lock} 30"), "busy");
        }
        if self.has_crowd_and_job {
            worker.expect("try write crowd 30", "busy");
            worker.take("try read crowd 30");
            worker.expect("count crowd", &format!("{} 0", CROWD + 1));
            worker.expect("release", "ok");
        }
        resume(&worker, &self.ticket, self.fence);
        assert!(worker.take("try write leased 30") > self.fence);
    }
}

/// Call it before the store's clock is set ahead: a job refuses a clock that differs from the machine's.
fn record_jobs(release: &'static str, url: &str) {
    tenure(release, url, &["run", "--every", "366d", "--tz", "UTC", "yearly", "--", "true"]);
    tenure(release, url, &["jobs", "pause", "yearly", "--reason", "compat"]);
    stored_jobs::record(release, url);
}

#[test]
fn the_redis_keys_of_each_release_open() {
    let restore = "return redis.call('RESTORE', KEYS[1], ARGV[1], \
                   (ARGV[2]:gsub('..', function(byte) return string.char(tonumber(byte, 16)) end)), 'ABSTTL')";
    let mut clock = Clock::new();
    for release in releases::all() {
        let fixture = Fixture::read(release, "redis");
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_micros() as i64;
        // A fence is the time of its grant.
        clock.set(fixture.fence as i64 + 1_000_000 - now, 1.0);
        let server = Redis::start_by_clock(&clock);
        for (key, value) in fixture.pairs() {
            let (key, expires) = key.split_once(' ').unwrap();
            assert_eq!(server.command(&["EVAL", restore, "1", key, expires, value]), "");
        }
        fixture.check(&server.url());
    }
}

fn record_redis(release: &'static str) {
    let dump = "local rows = redis.call('KEYS', '*') table.sort(rows) for n, key in ipairs(rows) do \
                rows[n] = string.format('%s %d ', key, math.max(0, redis.call('PEXPIRETIME', key))) .. \
                redis.call('DUMP', key):gsub('.', function(byte) return string.format('%02x', byte:byte()) end) \
                end return rows";
    let mut clock = Clock::new();
    let server = Redis::start_by_clock(&clock);
    record_jobs(release, &server.url());
    clock.set(CENTURY, 1.0);
    let rows = || server.command(&["EVAL", dump, "0"]).lines().skip(2).step_by(2).map(str::to_owned).collect();
    Fixture::record(release, "redis", &server.url(), rows);
}

#[test]
fn the_sqlite_file_of_each_release_opens() {
    for release in releases::all() {
        let (fixture, folder, mut bytes) = (Fixture::read(release, "sqlite"), tempfile::tempdir().unwrap(), Vec::new());
        for (offset, row) in fixture.pairs() {
            bytes.resize(offset.parse().unwrap(), 0);
            bytes.extend(from_hex(row));
        }
        let (file, url) = sqlite(folder.path());
        fs::write(file, bytes).unwrap();
        fixture.check(&url);
    }
}

fn record_sqlite(release: &'static str) {
    let folder = tempfile::tempdir().unwrap();
    let (file, url) = sqlite(folder.path());
    let execute = |sql: &str| rusqlite::Connection::open(&file).unwrap().execute_batch(sql).unwrap();
    record_jobs(release, &url);
    execute(&format!("UPDATE clock SET zero = zero + {CENTURY}, seen = seen + {CENTURY}"));
    Fixture::record(release, "sqlite", &url, || {
        execute("UPDATE clock SET name = 'an earlier boot', seen = seen + 60000000; VACUUM");
        let bytes = fs::read(&file).unwrap();
        let rows = (0..).step_by(ROW).zip(bytes.chunks(ROW));
        let rows = rows.filter(|(offset, row)| *row != [0; ROW] || offset + ROW == bytes.len());
        rows.map(|(offset, row)| format!("{offset} {}", to_hex(row))).collect()
    });
}

fn sqlite(folder: &Path) -> (PathBuf, String) {
    (folder.join("locks.db"), format!("sqlite:{}/locks.db", folder.display()))
}

#[test]
fn the_postgres_tables_of_each_release_open_with_and_without_a_migration() {
    let server = Postgres::start_fast();
    for (release, migrates) in releases::since("0.1.0").flat_map(|one| [(one, false), (one, true)]) {
        let fixture = Fixture::read(release, "postgres");
        server.psql("DROP SCHEMA public CASCADE; CREATE SCHEMA public");
        server.psql(&fixture.rows.join("\n"));
        if migrates {
            block_on(tenure::store::Postgres::migrate(&server.url())).unwrap();
        }
        fixture.check(&server.url());
    }
}

fn record_postgres(release: &'static str) {
    let server = Postgres::start_fast();
    let schema = tenure(release, &server.url(), &["migrate", "--print"]);
    server.psql(&schema);
    record_jobs(release, &server.url());
    server.psql(&schema.replace("clock_timestamp()", "clock_timestamp() + interval '100 years'"));
    Fixture::record(release, "postgres", &server.url(), || {
        let dump = |table: &str| {
            server.psql(&format!(
                "SELECT format('INSERT INTO {table} SELECT (%L::{table}).*;', entry) FROM {table} entry"
            ))
        };
        let rows = ["tenure_lock", "tenure_request", "tenure_note"].map(dump).join("\n");
        schema.lines().chain(rows.lines()).map(str::to_owned).collect()
    });
}

#[test]
fn the_etcd_keys_of_each_release_open() {
    for release in releases::since("0.1.0") {
        let (fixture, server) = (Fixture::read(release, "etcd"), Etcd::start());
        let mut client = etcd(&server);
        for (key, value) in fixture.pairs() {
            // A request counts for as long as its key exists.
            let lease = key.contains("/lock/").then(|| block_on(client.lease_grant(86_400, None)).unwrap().id());
            let options = lease.map(|lease| etcd_client::PutOptions::new().with_lease(lease));
            block_on(client.put(key, from_hex(value), options)).unwrap();
        }
        fixture.check(&server.url());
    }
}

fn record_etcd(release: &'static str) {
    let server = Etcd::start();
    record_jobs(release, &server.url());
    Fixture::record(release, "etcd", &server.url(), || {
        let found = block_on(etcd(&server).get("tenure/", Some(etcd_client::GetOptions::new().with_prefix()))).unwrap();
        found.kvs().iter().map(|one| format!("{} {}", one.key_str().unwrap(), to_hex(one.value()))).collect()
    });
}

fn etcd(server: &Etcd) -> etcd_client::Client {
    block_on(etcd_client::Client::connect([format!("127.0.0.1:{}", server.port())], None)).unwrap()
}

#[test]
#[cfg(feature = "kubernetes")]
#[ignore = "kubernetes"]
fn the_kubernetes_leases_of_each_release_open() {
    let server = Kubernetes::shared();
    for release in releases::since("0.1.3") {
        let fixture = Fixture::read(release, "kubernetes");
        let account = server.account(&format!("restored-{}", commit(release)));
        server.apply(&account.namespace, &fixture.rows.join("\n"));
        fixture.check(&account.url());
    }
}

fn record_kubernetes(release: &'static str) {
    let server = Kubernetes::shared();
    let account = server.account("recorded");
    record_jobs(release, &account.url());
    // The store's clock is the header `Date` of the replies.
    let proxy = server.proxy(&account);
    let ahead = Gateway::http(move |request| Gateway::shift_date(&proxy.send(request), CENTURY / 1_000_000));
    let url = format!("kubernetes://recorded?server=http://127.0.0.1:{}", ahead.port());
    Fixture::record(release, "kubernetes", &url, || {
        let list: Value =
            serde_json::from_str(&server.kubectl(&["-n", "recorded", "get", "leases", "-o=json"])).unwrap();
        let row = |mut lease: Value| {
            // The server sets the other fields when the Lease is restored.
            let metadata = lease["metadata"].as_object_mut().unwrap();
            metadata.retain(|field, _| ["name", "labels", "annotations"].contains(&&**field));
            lease.to_string()
        };
        list["items"].as_array().unwrap().iter().cloned().map(row).collect()
    });
}

#[test]
#[ignore = "record: `cargo xtask compat --record` runs it"]
fn record_fixtures() {
    fs::create_dir_all(path(LATEST, "redis").parent().unwrap()).unwrap();
    record_redis(LATEST);
    record_sqlite(LATEST);
    record_postgres(LATEST);
    record_etcd(LATEST);
    record_kubernetes(LATEST);
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}
