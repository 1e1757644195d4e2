//! `tenure ui`: what its server answers, and to whom. `page/test` uses the page itself.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use tenure::job::Job;
use tokio::runtime::Runtime;

use crate::machines::{can_name_hosts, start_host, store_with_forbidden_roster};
use crate::support::{Running, Store, code, eventually, text};

const OFTEN: &str = "--interval=50ms";
const ONCE: &str = "--interval=1h";

struct Ui {
    _process: Running,
    address: String,
    /// From the link that it printed.
    token: Option<String>,
}

impl Ui {
    fn command(store: &Store, options: &[&str]) -> Command {
        let mut command = store.tenure(&["--json", "ui", "--listen", "127.0.0.1:0"]);
        command.args(options).env_remove("TENURE_UI_TOKEN");
        command
    }

    fn start(store: &Store, options: &[&str]) -> Self {
        Self::of(&mut Self::command(store, options))
    }

    fn of(command: &mut Command) -> Self {
        let mut process = Running::start(command.stderr(Stdio::piped()));
        let lines = BufReader::new(process.child().stderr.take().expect("it is piped")).lines();
        let mut events = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
        let url = events.find_map(|event| event["url"].as_str().map(str::to_owned)).expect("it listens");
        let token = url.split_once("#token=").map(|(_, token)| token.to_owned());
        Self { _process: process, address: url.split('/').nth(2).unwrap().to_owned(), token }
    }

    /// The status, and the whole response.
    fn send(&self, request: &str, headers: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(&self.address).expect("it listens");
        stream.write_all(format!("{request} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes()).expect("it reads");
        let mut response = String::new();
        // If the server has not read the whole request, a reset follows its answer.
        let _ = stream.read_to_string(&mut response);
        (response[9..12].parse().expect("a status"), response)
    }

    fn send_with(&self, request: &str, token: &str) -> (u16, String) {
        self.send(request, &format!("Host: localhost\r\nAuthorization: Bearer {token}"))
    }

    /// Sends a request as the page does, and again if the test was too fast.
    fn call(&self, request: &str) -> (u16, String) {
        let mut answer = (0, String::new());
        eventually("the limit allows it", || {
            answer = self.send_with(request, self.token.as_deref().unwrap_or_default());
            answer.0 != 429
        });
        answer
    }

    fn state(&self, query: &str) -> Value {
        let (_, response) = self.call(&format!("GET /api/state?{query}"));
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).expect(&response)
    }

    fn picture(&self, query: &str) -> Value {
        eventually("the store was read", || self.state("rows=0")["picture"].is_object());
        self.state(query)["picture"].take()
    }

    /// The server rests four times as long as a sample took, so the time limit counts from the end of that rest.
    fn wait_for_second_sample(&self) {
        loop {
            let picture = self.picture("rows=0");
            let time = |field: &str| Duration::from_millis(picture[field].as_u64().unwrap());
            // This field adds up the times between samples.
            if !time("sampled").is_zero() {
                return;
            }
            assert!(time("age") < time("interval") + Duration::from_secs(60), "no sample follows: {picture}");
            // Frequent requests would slow the samples down.
            std::thread::sleep(Duration::from_millis(500));
        }
    }

    fn job(&self, name: &str) -> Value {
        self.picture(&format!("lock={name}"))["jobs"]["rows"][0].take()
    }

    fn resume_request(&self, name: &str) -> String {
        let job = self.job(name);
        format!("POST /api/resume?job={name}&since={}", job["paused"]["since"].as_str().expect("it is paused"))
    }

    /// The request that breaks one holder of the lock `x`.
    fn break_request(&self, holder: usize) -> String {
        let handle = &self.picture("lock=x")["locks"]["rows"][0]["holders"]["rows"][holder]["handle"];
        format!("POST /api/break?lock=x&handle={}", handle.as_str().expect("it holds the lock"))
    }
}

/// Runs the job once, in a slot that no test outlasts.
fn run_job(store: &Store, name: &str, script: &str) -> i32 {
    store.code(&["run", "--every=365d", "--tz=UTC", "--keep-output", name, "--", "sh", "-c", script])
}

fn names(rows: &Value) -> Vec<&str> {
    rows.as_array().unwrap().iter().map(|row| row["name"].as_str().unwrap()).collect()
}

/// On the page, a slot is a time of a schedule.
#[test]
fn the_page_counts_the_permits_of_a_semaphore() {
    let store = Store::sqlite();
    let _holder = store.hold(&["x", "--slots=3"]);
    assert_eq!(Ui::start(&store, &[ONCE]).picture("")["locks"]["rows"][0]["kind"], "1 of 3 permits");
}

#[test]
fn the_page_shows_who_blocks_whom_and_remembers_it() {
    let store = Store::sqlite();
    let started = std::time::Instant::now();
    let ui = Ui::start(&store, &[OFTEN]);
    let (_calm, holder) = (store.hold(&["calm"]), store.hold(&["deploy", "--purpose", "Release 41"]));
    let _waiter = store.start(&["run", "deploy", "--", "true"]);
    eventually("it waits", || names(&ui.picture("")["contended"]) == ["deploy"]);
    let picture = ui.picture("");
    assert_eq!(picture["totals"], json!({ "held": 2, "waiters": 1, "leaders": 0, "troubled": 0 }));
    assert_eq!(names(&picture["locks"]["rows"]), ["deploy", "calm"]);
    let sampled = u128::from(picture["sampled"].as_u64().unwrap());
    assert!((1..=started.elapsed().as_millis()).contains(&sampled), "{sampled}");
    assert!(!picture.to_string().contains(store.show("calm")["holders"][0]["id"].as_str().unwrap()), "ids are secret");
    for (query, name) in [("q=rELEASE+41", "deploy"), ("rows=1", "deploy"), ("lock=c%61lm", "calm")] {
        assert_eq!(names(&ui.picture(query)["locks"]["rows"]), [name], "{query}");
    }
    holder.signal(rustix::process::Signal::TERM);
    eventually("both have ended", || ui.picture("")["totals"]["held"] == 1);
    assert!(ui.picture("q=release+41")["timeline"][0]["holds"][0]["ended"].is_u64());
    assert_eq!(names(&ui.picture("")["contended"]), ["deploy"]);
}

#[test]
fn the_search_for_the_receipt_of_a_lease_is_no_lock_on_the_page() {
    let store = Store::sqlite();
    let ticket = text(&store.output(&["acquire", "x", "--for", "5m"]).stdout);
    assert_eq!(store.code(&["break", "x", "--yes"]), 0);
    let ui = Ui::start(&store, &[OFTEN]);
    ui.picture("");
    assert_eq!(code(store.line("release").env("TENURE_TICKET", ticket.trim()).output().unwrap().status), 76);
    let _of_a_user = store.hold(&["released:1:mine"]);
    eventually("it is shown", || names(&ui.picture("")["timeline"]).contains(&"released:1:mine"));
    assert_eq!(names(&ui.picture("")["timeline"]), ["released:1:mine"]);
}

/// Lets two candidates campaign until the runtime is dropped.
fn election(redis: &testkit::Redis) -> Runtime {
    let runtime = Runtime::new().unwrap();
    for url in [redis.url(), redis.url()] {
        runtime.spawn(async move {
            tenure::open(&url).await?.leader("scheduler").address("web1:80").run(|_| std::future::pending()).await
        });
    }
    runtime
}

#[test]
fn the_page_shows_a_leader_and_does_not_count_its_candidates_as_blocked() {
    let store = Store::redis();
    let (ui, _election) = (Ui::start(&store, &[OFTEN]), election(store.redis.as_ref().unwrap()));
    eventually("one leads and one waits", || ui.picture("")["leaders"]["rows"][0]["waiters"]["total"] == 1);
    let picture = ui.picture("");
    assert_eq!(picture["leaders"]["rows"][0]["address"], "web1:80");
    assert_eq!(picture["totals"], json!({ "held": 0, "waiters": 0, "leaders": 1, "troubled": 0 }));
}

#[test]
fn the_standbys_of_tenure_lead_do_not_count_as_blocked() {
    let store = Store::sqlite();
    let ui = Ui::start(&store, &[OFTEN]);
    let _candidates = [(); 2].map(|()| store.start(&["lead", "x", "--", "sleep", "60"]));
    eventually("one leads and one waits", || ui.picture("")["leaders"]["rows"][0]["waiters"]["total"] == 1);
    let picture = ui.picture("");
    assert_eq!(picture["totals"], json!({ "held": 0, "waiters": 0, "leaders": 1, "troubled": 0 }));
    assert_eq!(picture["contended"], json!([]));
}

#[test]
fn a_failure_stays_on_the_page_with_its_output_after_a_success() {
    let store = Store::sqlite();
    assert_eq!(
        [run_job(&store, "calm", "true"), run_job(&store, "report", r"printf '\033[31mdisk\033[0m full\n'; exit 3")],
        [0, 3]
    );
    let ui = Ui::start(&store, &[OFTEN, "--allow-job-changes"]);
    let retry = format!("POST /api/retry?job=report&after={}", ui.job("report")["fence"].as_str().unwrap());
    assert_eq!((ui.call(&retry).0, ui.call(&retry).0), (200, 200));
    assert_eq!(run_job(&store, "report", "true"), 0);
    assert_eq!(ui.call(&retry).0, 409, "a page that shows the old run allows no further attempt");
    eventually("both runs are shown", || ui.job("report")["strip"][1][0] == "succeeded");
    // The job's state and its history are read at different moments.
    eventually("the job is no longer troubled", || ui.picture("")["totals"]["troubled"] == 0);
    let (job, overview) = (ui.job("report"), ui.picture(""));
    assert_eq!([&job["strip"][0][0], &job["last_failure"]["cause"]], ["failed", "exit code 3"]);
    assert_eq!((&job["retry_pending"], &overview["totals"]["troubled"]), (&json!(false), &json!(0)));
    assert_eq!(names(&overview["jobs"]["rows"]), ["report", "calm"]);
    assert_eq!(names(&ui.picture("q=code+3")["jobs"]["rows"]), ["report"]);
    let failure = || ui.picture("lock=report")["history"]["outputs"][1].take();
    eventually("its own page has the output", || failure()["log"]["lines"][0]["text"] == "disk full");
    assert_eq!(names(&ui.picture("q=Disk+full")["jobs"]["rows"]), ["report"]);
    assert_eq!(ui.picture("lock=report")["latest_slot"], job["last_run"]["slot"]);
    assert!(!overview.to_string().contains("disk full"));
}

#[test]
fn the_search_finds_locks_by_their_kind() {
    let store = Store::sqlite();
    let _holders = [&["a"][..], &["b", "--shared"], &["c", "--slots=3"]].map(|options| store.hold(options));
    let _leader = store.start(&["lead", "d", "--", "sleep", "600"]);
    let ui = Ui::start(&store, &[OFTEN]);
    eventually("it leads", || ui.picture("")["leaders"]["total"] == 1);

    for (query, list, name) in
        [("exclusive", "locks", "a"), ("shared", "locks", "b"), ("3+permits", "locks", "c"), ("leader", "leaders", "d")]
    {
        assert_eq!(names(&ui.picture(&format!("q={query}"))[list]["rows"]), [name], "{query}");
    }
}

#[test]
fn the_search_finds_machines_by_their_crontab() {
    if !can_name_hosts() {
        return;
    }
    let store = Store::sqlite();
    let shop = [("web1", "true"), ("web2", "true"), ("web3", "date")];
    let _shop = shop.map(|(host, command)| start_host(&store, host, "shop", command));
    let _wiki = [("web4", "id"), ("web5", "pwd")].map(|(host, command)| start_host(&store, host, "wiki", command));

    let ui = Ui::start(&store, &[ONCE]);
    let found = |query: &str| ui.picture(&format!("q={query}"))["machines"]["rows"].take();
    let hosts = |query: &str| Value::from_iter(found(query).as_array().unwrap().iter().map(|row| row["host"].clone()));
    assert_eq!(hosts("crontab+differs"), json!(["web3"]));
    assert_eq!(hosts("crontabs+disagree"), json!(["web4", "web5"]));
    assert_eq!(hosts(found("web1")[0]["crontab_digest"].as_str().unwrap()), json!(["web1", "web2"]));
}

#[test]
fn failing_jobs_keep_their_order_whichever_has_failed_last() {
    let store = Store::sqlite();
    assert_eq!(["b", "a", "c"].map(|name| run_job(&store, name, "exit 3")), [3; 3]);
    assert_eq!(names(&Ui::start(&store, &[ONCE]).picture("")["jobs"]["rows"]), ["a", "b", "c"]);
}

#[test]
fn jobs_change_only_with_the_flag_and_the_token_and_by_a_post_of_the_page() {
    let store = Store::sqlite();
    assert_eq!(["x", "hidden"].map(|name| run_job(&store, name, "true")), [0, 0]);
    let (other, ui) =
        (Ui::start(&store, &[ONCE, "--allow-break"]), Ui::start(&store, &[ONCE, "--allow-job-changes", "--match=x"]));
    let token = format!("Host: localhost\r\nAuthorization: Bearer {}", ui.token.as_ref().unwrap());
    let fence = ui.job("x")["fence"].as_str().unwrap().to_owned();
    for action in ["trigger", "stop", "retry", "pause", "resume"] {
        let request = format!("POST /api/{action}?job=x&reason=why&after={fence}");
        assert_eq!(other.call(&request).0, 403);
        assert_eq!(ui.send(&request, "Host: localhost").0, 401);
        assert_eq!(ui.send(&request, &format!("{token}\r\nOrigin: http://other.example")).0, 403);
        assert_eq!(ui.send(&request, &format!("{token}\r\nSec-Fetch-Site: same-site")).0, 403);
        assert_eq!(ui.call(&request.replace("POST", "GET")).0, 405);
        assert_eq!(ui.call(&request.replace("job=x", "job=hidden")).0, 404);
    }
    for query in
        ["pause?for=soon", "pause?for=0", &format!("pause?reason={}", "a".repeat(201)), "retry?after=-1", "stop?fence="]
    {
        assert_eq!(ui.call(&format!("POST /api/{query}&job=x")).0, 400, "{query}");
    }
    assert_eq!(ui.call("POST /api/break?lock=x").0, 403);
    let jobs: Value = serde_json::from_slice(&store.output(&["jobs", "--json"]).stdout).unwrap();
    assert!(
        jobs.as_array().unwrap().iter().all(|job| job["paused"].is_null() && job["retry_pending"] == false),
        "{jobs}"
    );

    // The page shows a change at once, even with a long interval.
    assert_eq!(ui.call("POST /api/pause?job=x&reason=new+disk&for=1h").0, 200);
    eventually("it is paused", || ui.job("x")["paused"]["reason"] == "new disk");
    assert!(ui.job("x")["paused"]["until"].is_string());
    assert_eq!(ui.call("POST /api/trigger?job=x").0, 400);
    let resume = ui.resume_request("x");
    for expected in ["Resumed “x”", "“x” is already resumed"] {
        let (status, said) = ui.call(&resume);
        assert!(status == 200 && said.contains(expected), "{said}");
    }
    eventually("it is resumed", || ui.job("x")["paused"].is_null());
}

#[test]
fn the_page_neither_replaces_nor_ends_a_pause_that_it_has_not_shown() {
    let store = Store::sqlite();
    assert_eq!(run_job(&store, "x", "true"), 0);
    let ui = Ui::start(&store, &[ONCE, "--allow-job-changes"]);
    assert!(ui.job("x")["paused"].is_null());

    assert_eq!(store.code(&["jobs", "pause", "x", "--reason=migration"]), 0);
    assert_eq!(ui.call("POST /api/pause?job=x&reason=mine&for=1h").0, 409);
    eventually("the page shows the other pause", || ui.job("x")["paused"]["reason"] == "migration");
    assert!(ui.job("x")["paused"]["until"].is_null());

    let resume = ui.resume_request("x");
    assert_eq!(store.code(&["jobs", "pause", "x", "--reason=wrong totals"]), 0);
    assert_eq!(ui.call(&resume).0, 409);
    eventually("the page shows the new pause", || ui.job("x")["paused"]["reason"] == "wrong totals");
    assert_eq!(ui.call(&ui.resume_request("x")).0, 200);
}

#[test]
fn a_store_user_who_may_only_read_sees_the_history_and_learns_why_changes_fail() {
    let store = Store::redis();
    let redis = store.redis.as_ref().unwrap();
    assert_eq!(run_job(&store, "x", "exit 3"), 3);
    redis.command(&["ACL", "SETUSER", "viewer", "on", ">hunter2", "~*", "&*", "+@all", "-@write"]);
    let url = format!("--store=redis://viewer:hunter2@127.0.0.1:{}", redis.port());
    let ui = Ui::start(&store, &[OFTEN, "--allow-job-changes", &url]);
    let job = ui.job("x");
    assert_eq!(job["strip"][0][0], "failed", "{job}");
    for action in ["retry", "pause"] {
        let (status, said) = ui.call(&format!("POST /api/{action}?job=x&after={}", job["fence"].as_str().unwrap()));
        assert!(status == 403 && said.contains("with write permission") && !said.contains("hunter2"), "{said}");
    }
}

/// Of that many jobs, the last one by name has failed and then succeeded. The page must lead to it.
fn finds_one_failure_among(jobs: usize) -> Store {
    let store = Store::redis();
    Runtime::new().unwrap().block_on(async {
        let client = tenure::open(&store.url).await.unwrap();
        let job = |name: String| client.job(name).every(Duration::from_secs(365 * 86_400)).time_zone("UTC");
        let succeed = |job: Job| async move { job.run_once(async |_| Ok(())).await.map(drop).unwrap() };
        stream::iter(1..jobs).for_each_concurrent(16, |number| succeed(job(format!("job-{number}")))).await;
        let last = job("report".into()).attempts(2);
        let _ = last.run_once(async |_| Err("disk full".into())).await.unwrap();
        succeed(last).await;
    });
    // The one sample leaves out the runs of this job.
    let ui = Ui::start(&store, &[ONCE]);
    assert_eq!(ui.picture("q=disk+full")["jobs"]["total"], 0);
    eventually("the job's own page has its runs", || ui.picture("lock=report")["history"]["runs"]["total"] == 2);
    assert_eq!(names(&ui.picture("q=disk+full")["jobs"]["rows"]), ["report"]);
    let listed = ui.picture("")["jobs"].take();
    assert_eq!((&listed["total"], names(&listed["rows"]).len()), (&json!(jobs), jobs.min(1_000)));
    store
}

#[test]
fn the_page_finds_a_failure_among_more_jobs_than_one_sample_reads_the_runs_of() {
    let store = finds_one_failure_among(250);
    // No timeout cuts a sample short, so two samples read the runs of all jobs.
    let ui = Ui::start(&store, &[OFTEN, "--timeout=1h"]);
    ui.wait_for_second_sample();
    assert_eq!(names(&ui.picture("rows=1")["jobs"]["rows"]), ["report"]);
}

#[test]
#[ignore = "long, weight 16"]
fn long_the_page_finds_a_failure_among_ten_thousand_jobs() {
    finds_one_failure_among(10_000);
}

#[test]
fn more_browsers_add_no_load_on_the_store() {
    let store = Store::redis();
    let redis = store.redis.as_ref().unwrap();
    let ui = Ui::start(&store, &[ONCE]);
    ui.picture("");
    redis.command(&["CONFIG", "RESETSTAT"]);
    for number in 0..10 {
        ui.state(&format!("q={number}"));
        ui.state(&format!("lock={number}"));
    }
    let stats = redis.command(&["INFO", "commandstats"]);
    let mut commands = stats.split("cmdstat_").skip(1);
    assert!(commands.all(|command| command.starts_with("config") || command.starts_with("ping")), "{stats}");
}

#[test]
fn the_last_picture_stays_while_the_store_is_down() {
    let mut store = Store::redis();
    let _holder = store.hold(&["x"]);
    let ui = Ui::start(&store, &[OFTEN, "--allow-break"]);
    let request = ui.break_request(0);
    store.redis.as_mut().unwrap().kill();
    eventually("it is down", || ui.state("")["down"].is_string());
    eventually("the picture ages", || ui.picture("")["age"].as_u64() > Some(500));
    assert_eq!(names(&ui.picture("")["locks"]["rows"]), ["x"]);
    assert_eq!(ui.call(&request).0, 503);
    store.redis.as_mut().unwrap().restart();
    eventually("it is back", || ui.state("")["down"].is_null());
}

#[test]
fn the_page_breaks_only_if_allowed_and_only_the_holder_that_it_showed() {
    let store = Store::sqlite();
    let (first, _second) = (store.hold(&["x", "-s", "--purpose=1"]), store.hold(&["x", "-s", "--purpose=2"]));
    let read_only = Ui::start(&store, &[ONCE]);
    assert_eq!(read_only.call(&read_only.break_request(0)).0, 403);
    let ui = Ui::start(&store, &[ONCE, "--allow-break"]);
    let request = ui.break_request(0);
    assert_eq!(ui.send(&request, "Host: localhost").0, 401);
    assert_eq!(ui.call(&request.replace("POST", "GET")).0, 405);
    assert_eq!(ui.call("POST /api/break?lock=x").0, 409);
    assert_eq!(store.counts("x"), (2, 0));
    assert_eq!(ui.call(&request).0, 200);
    assert_eq!(first.code(), 76);
    assert_eq!(ui.call(&request).0, 409);
    assert_eq!(store.show("x")["holders"][0]["purpose"], "2");
}

#[test]
fn requests_of_other_sites_and_long_requests_are_refused() {
    let store = Store::sqlite();
    let ui = Ui::start(&store, &[ONCE]);
    let token = ui.token.as_ref().unwrap();
    for (headers, expected) in [
        ("Host: LOCALHOST:8000", 200),
        ("Host: [::1]:80\r\nOrigin: http://[::1]:80", 200),
        ("Accept: */*", 403),
        ("Host: localhost.example", 403),
        ("Host: 127.0.0.1.example\r\nOrigin: http://127.0.0.1.example", 403),
        ("Host: localhost:1\r\nOrigin: http://localhost:2", 403),
        ("Host: localhost\r\nOrigin: null", 403),
        ("Host: localhost\r\nSec-Fetch-Site: cross-site", 403),
    ] {
        let (status, response) = ui.send("GET /api/state", &format!("{headers}\r\nAuthorization: Bearer {token}"));
        assert_eq!(status, expected, "{headers}");
        assert!(response.contains("content-security-policy: default-src 'none';"), "{response}");
    }
    assert_eq!(ui.call(&format!("GET /api/state?q={}", "a".repeat(40_000))).0, 431);
    assert_eq!(ui.call("GET /package.json").0, 404);
}

#[test]
fn a_read_only_dashboard_on_localhost_requires_its_token() {
    let store = Store::sqlite();
    assert_eq!(run_job(&store, "x", "echo hunter2; exit 3"), 3);
    let (ui, other) = (Ui::start(&store, &[OFTEN]), Ui::start(&store, &[ONCE]));
    eventually("the token shows the output", || ui.state("lock=x").to_string().contains("hunter2"));

    let request = "GET /api/state?lock=x";
    for (status, response) in
        [ui.send(request, "Host: localhost"), ui.send_with(request, other.token.as_ref().unwrap())]
    {
        assert!(status == 401 && !response.contains("hunter2"), "{response}");
    }
}

#[test]
fn a_given_token_is_required_and_never_printed() {
    const TOKEN: &str = "0123456789abcdef";
    let store = Store::sqlite();
    let ui = Ui::of(Ui::command(&store, &["--host", "locks.example"]).env("TENURE_UI_TOKEN", TOKEN));
    assert_eq!(ui.token, None);
    let statuses = ["", &TOKEN[..15], "0123456789abcdeF", TOKEN].map(|token| ui.send_with("GET /api/state", token).0);
    assert_eq!(statuses, [401, 401, 401, 200]);
    assert_eq!(ui.send("GET /", "Host: locks.example").0, 200);
    for weak in ["", "short"] {
        assert_eq!(code(Ui::command(&store, &[]).env("TENURE_UI_TOKEN", weak).output().unwrap().status), 64);
    }
}

/// The command that runs one file of `page/test` against the store at `url`.
fn browser_tests(file: &str, url: &str) -> Command {
    let mut node = Command::new("node");
    node.arg(format!("{}/page/test/{file}", env!("CARGO_MANIFEST_DIR"))).env_remove("TENURE_UI_TOKEN");
    node.env("TENURE", env!("CARGO_BIN_EXE_tenure")).env("TENURE_STORE", url);
    node
}

fn passes(node: &mut Command) -> bool {
    node.status().expect("Node is installed").success()
}

#[test]
#[ignore = "page: it needs Node and Chromium"]
fn the_page_works_in_chromium() {
    let redis = testkit::Redis::start();
    let _election = election(&redis);
    assert!(passes(browser_tests("page.test.js", &redis.url()).env("REDIS_PID", redis.pid().to_string())));
}

#[test]
#[ignore = "page: it needs Node and Chromium"]
fn the_page_explains_and_controls_jobs_in_chromium() {
    let redis = testkit::Redis::start();
    assert!(passes(&mut browser_tests("jobs.test.js", &testkit::patient(&redis.url()))));
}

#[test]
#[ignore = "page: it needs Node and Chromium"]
fn the_page_lists_machines_in_chromium() {
    let redis = testkit::Redis::start();
    assert!(passes(&mut browser_tests("machines.test.js", &testkit::patient(&redis.url()))));
}

#[test]
#[ignore = "page: it needs Node and Chromium"]
fn the_page_copes_with_long_lists_long_output_and_a_hidden_tab_in_chromium() {
    let redis = testkit::Redis::start();
    let url = testkit::patient(&redis.url());
    let runtime = Runtime::new().unwrap();
    let _guards = runtime.block_on(async {
        let client = tenure::open(&url).await.unwrap();
        let mut guards = Vec::new();
        for number in 0..1_050 {
            guards.push(client.lock(format!("order-{number:04}")).ttl(Duration::from_secs(600)).await.unwrap());
        }
        guards
    });
    assert!(passes(&mut browser_tests("limits.test.js", &url)));
}

#[test]
#[ignore = "page: it needs Node and Chromium"]
fn the_page_follows_output_on_redis_in_chromium() {
    let redis = testkit::Redis::start();
    assert!(passes(browser_tests("output.test.js", &testkit::patient(&redis.url())).env("TAIL_BYTES", "16384")));
}

#[test]
#[ignore = "page: it needs Node and Chromium"]
fn the_page_follows_the_small_tail_of_a_ring_in_chromium() {
    let nodes = [(); 2].map(|()| testkit::Redis::start());
    let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port())).join(",");
    let store = Store::at(testkit::patient(&format!("ring://{hosts}?node_timeout=5s")));
    assert_eq!(store.code(&["quorum", "init"]), 0);
    assert!(passes(browser_tests("output.test.js", &store.url).env("TAIL_BYTES", "1024")));
}

#[test]
fn a_file_that_does_not_exist_is_no_healthy_store() {
    let store = Store::sqlite();
    let ui = Ui::start(&store, &[OFTEN]);
    eventually("the page says so", || ui.state("")["down"].as_str().is_some_and(|why| why.contains("does not exist")));
    assert_eq!(store.code(&["run", "x", "--", "true"]), 0);
    eventually("the store is there", || ui.state("")["down"].is_null());
}

#[test]
#[ignore = "ci: it waits for ten seconds"]
fn the_store_is_only_read_while_somebody_looks() {
    let server = testkit::Redis::start();
    let store = Store::at(testkit::patient(&server.url()));
    let ui = Ui::start(&store, &[OFTEN]);
    assert_eq!(ui.picture("")["totals"]["held"], 0);
    eventually("the reads have stopped", || {
        server.command(&["CONFIG", "RESETSTAT"]);
        std::thread::sleep(Duration::from_secs(2));
        !server.command(&["INFO", "commandstats"]).contains("cmdstat_scan")
    });
    let _holder = store.hold(&["deploy"]);
    assert_eq!(ui.state("")["picture"]["totals"]["held"], 1);
}

#[test]
fn a_resizable_semaphore_shows_its_holders_and_the_percentage_in_use() {
    let store = Store::sqlite();
    let _holders = ["2", "5"].map(|slots| store.hold(&["x", "--slots", slots, "--resizable"]));
    let lock = &Ui::start(&store, &[ONCE]).picture("lock=x")["locks"]["rows"][0];
    assert_eq!(lock["kind"], "resizable, 70% in use");
    assert_eq!(lock["holders"]["rows"].as_array().map(Vec::len), Some(2));
}

#[test]
fn an_unreadable_roster_leaves_the_rest_of_the_dashboard_alone() {
    let store = store_with_forbidden_roster();
    let picture = Ui::start(&store, &[OFTEN]).picture("");
    assert!(picture["jobs"]["total"] == 1 && picture["machines"]["error"].is_string(), "{picture}");
}
